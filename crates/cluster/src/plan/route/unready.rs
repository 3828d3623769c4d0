//! Lists the containers that run but receive no requests. The members of a database cluster must reach each other
//! before any of them becomes ready, so service discovery needs these too.

use std::net::SocketAddr;

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::route::{Backend, BackendLocation};
use orca_model::spec::Protocol;
use orca_model::state::{Placement, PlacementState};

use super::is_routed;
use crate::view::View;

/// The running containers of a service, except for its `backends` and those on `hidden` nodes, which the node that
/// receives the tables cannot reach.
pub(super) fn replicas(view: View<'_>, name: &ServiceName, backends: &[Backend], hidden: &[NodeId]) -> Vec<Backend> {
    let mut unready = Vec::new();

    for (replica, placement) in view.state.placements_of(name) {
        if hidden.contains(&placement.node) || backends.iter().any(|backend| backend.replica == replica) {
            continue;
        }

        let Some(address) = running_address(view, replica, placement) else { continue };
        unready.push(Backend {
            replica,
            revision: placement.revision,
            location: BackendLocation::Remote(placement.node),
            overlay_address: is_routed(view.state, placement, address).then_some(address),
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
    let is_reachable = !view.is_suspect(placement.node) || view.is_reached_by_peer(placement.node);

    report.address.filter(|_| placement.state == PlacementState::Serve && is_running && is_reachable)
}
