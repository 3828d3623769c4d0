//! Lists the containers that run but receive no requests. The members of a database cluster must reach each other
//! before any of them becomes ready, so service discovery needs these too.

use std::net::SocketAddr;

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::route::{Backend, BackendLocation};
use orca_model::spec::Protocol;
use orca_model::state::{Placement, PlacementState};

use crate::view::View;

/// The running containers of a service, except for its `backends` and those that are hidden from `recipient`.
pub(super) fn replicas(
    view: View<'_>,
    name: &ServiceName,
    backends: &[Backend],
    recipient: Option<NodeId>,
) -> Vec<Backend> {
    let mut unready = Vec::new();

    for (replica, placement) in view.state.placements_of(name) {
        if backends.iter().any(|backend| backend.replica == replica) {
            continue;
        }

        let Some(address) = running_address(view, replica, placement) else { continue };
        if recipient.is_some_and(|node| view.is_hidden_from(placement, Some(address), node)) {
            continue;
        }

        unready.push(Backend {
            replica,
            revision: placement.revision,
            location: BackendLocation::Remote(placement.node),
            overlay_address: view.is_overlay_address(placement, address).then_some(address),
            weight: 1,
            protocol: Protocol::default(),
        });
    }

    unready
}

/// The address of a container that runs on a reachable node and is not terminating.
pub(super) fn running_address(view: View<'_>, replica: ReplicaId, placement: &Placement) -> Option<SocketAddr> {
    let report = view.inventory.replica(placement.node, replica)?;
    let is_running = matches!(report.phase, Phase::Starting | Phase::Ready | Phase::Unready);
    let is_reachable = view.is_replica_reachable(placement, report.address);

    report.address.filter(|_| placement.state == PlacementState::Serve && is_running && is_reachable)
}
