//! Builds one service's entry in the routing tables: its backends, their weights, and its proxy settings.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, Revision, ServiceName};
use orca_model::network;
use orca_model::route::{Backend, BackendLocation, Endpoint, NoBackendReason, RevisionOverrides, Upstream};
use orca_model::spec::{Service, Strategy};
use orca_model::state::sleep::SleepPhase;
use orca_model::state::{DeployedService, Direction, Placement, PlacementState, Rollout, State};

use super::unready;
use crate::view::View;

/// The approximate sum of a service's backend weights when they are unequal.
const WEIGHT_TOTAL: u32 = 1000;
/// The port at which containers reach a module, as in `http://name`.
const MODULE_PORT: u16 = 80;
/// The approximate duration of a graceful WebSocket close.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// A service's entry in the tables, without the replicas that are hidden from `recipient`. It may depend only on the
/// inputs that [`changes`](crate::plan::changes) compares.
pub(super) fn upstream(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    recipient: Option<NodeId>,
) -> Upstream {
    let spec = deployed.spec();

    let template = deployed.template();
    let mut old = Vec::new();
    let mut new = Vec::new();
    let mut has_placement = false;
    let lists_portless_replicas = lists_portless_replicas(view.state, name, deployed);

    let sleep_phase = deployed.sleep_phase();
    let is_falling_asleep = matches!(sleep_phase, Some(SleepPhase::Pending | SleepPhase::Asleep));

    for (replica, placement) in view.state.placements_of(name) {
        if placement.state != PlacementState::Serve || is_falling_asleep {
            continue;
        }
        has_placement = true;

        let address = match view.serving_report(replica, placement) {
            Some(report) => report.address,
            None => {
                let Some(inherited) = view.inherited_address(replica, placement) else { continue };
                Some(inherited)
            }
        };
        let address = address.filter(|address| lists_portless_replicas || address.port() != 0);
        let reachable = is_module(deployed, placement.revision) || address.is_some();
        if !reachable || recipient.is_some_and(|node| view.is_hidden_from(placement, address, node)) {
            continue;
        }

        let Placement { revision, node, .. } = *placement;
        let protocol =
            deployed.revision_for_template(revision).map_or(spec.edge.protocol, |record| record.spec.edge.protocol);
        let routed = address.filter(|address| view.is_overlay_address(placement, *address));
        let backend = Backend {
            replica,
            revision,
            location: BackendLocation::Remote(node),
            overlay_address: routed,
            weight: 1,
            protocol,
        };
        if placement.revision == template { new.push(backend) } else { old.push(backend) }
    }

    if let Some(rollout) = &deployed.rollout {
        split_traffic(deployed, rollout, &mut old, &mut new);
    }

    let mut backends = old;
    backends.append(&mut new);

    let is_abandoned = deployed.settled.is_none() && deployed.rollout.is_none();
    let stops_before_replacement = deployed.rollout.as_ref().is_some_and(|rollout| rollout.downtime_start.is_some());
    let is_switching = deployed.desired_replicas() > 0 && view.state.is_switching_copy(name);
    let is_stopped_for_move = (view.state.is_stopped_for_move(name) || is_switching) && deployed.removal.is_none();
    let no_backend_reason = match deployed.desired_replicas() {
        _ if is_stopped_for_move => NoBackendReason::Failing,
        _ if deployed.stopped || deployed.removal.is_some() => NoBackendReason::Stopped,
        _ if sleep_phase.is_some() => NoBackendReason::Starting,
        0 => NoBackendReason::ScaledToZero,
        _ if stops_before_replacement || is_abandoned || has_placement && deployed.settled.is_some() => {
            NoBackendReason::Failing
        }
        _ => NoBackendReason::Starting,
    };

    let module = match backends.as_slice() {
        [] => spec.is_module(),
        backends => backends.iter().any(|backend| is_module(deployed, backend.revision)),
    };

    // With replicas of two revisions, use the longest timeout so that neither is cut short by the other's setting.
    let records = backends.iter().filter_map(|backend| deployed.revision_for_template(backend.revision));
    let response_timeout =
        records.clone().map(|record| record.spec.response_timeout()).max().unwrap_or_else(|| spec.response_timeout());
    let response_head_max = records.filter_map(|record| record.spec.response_head_max).max().or(spec.response_head_max);

    let deploy = &spec.deploy;
    let awaits_primary = backends.is_empty()
        && view.state.standby_record(name).is_some_and(|(_, record)| record.standby.system_id.is_some());
    let hold = (stops_before_replacement || is_stopped_for_move || awaits_primary).then_some(deploy.hold);
    let hold = hold.max(sleep_phase.map(|_| deployed.wake_timeout()));
    let websocket_drain = match stops_before_replacement {
        // The backend stops now, and no replacement is available in the meantime.
        true => Duration::ZERO,
        // Leave clients time to respond before the drain timeout.
        false => deploy.websocket_drain.min(deploy.drain_timeout.saturating_sub(CLOSE_TIME)),
    };

    let leaving = view
        .state
        .placements_of(name)
        .filter_map(|(replica, placement)| match placement.state {
            PlacementState::Serve if view.inventory.is_withdrawn(placement.node, replica) => {
                Some((replica, if backends.is_empty() { Duration::ZERO } else { websocket_drain }))
            }
            PlacementState::Serve
            | PlacementState::Standby
            | PlacementState::Prepare
            | PlacementState::RunOnce { .. } => None,
            PlacementState::Drain { .. } => Some((replica, websocket_drain)),
            PlacementState::Stop { .. } => Some((replica, Duration::ZERO)),
        })
        .collect();

    let edge = spec.edge.clone();
    let revision_overrides = revision_overrides(deployed, &backends);
    let secrets = edge
        .secrets()
        .filter_map(|secret| Some((secret.to_owned(), view.state.secret(&name.project, secret)?.0)))
        .collect();

    let endpoint = Endpoint {
        address: deployed.address_index.and_then(|index| network::address(view.state.settings.service_cidr(), index)),
        port: if module { Some(spec.port.unwrap_or(MODULE_PORT)) } else { spec.main_port().map(|(port, _)| port) },
        internal: spec.internal,
        can_sleep: spec.sleep_after.is_some(),
    };

    Upstream {
        unready: if is_falling_asleep { Vec::new() } else { unready::replicas(view, name, &backends, recipient) },
        backends,
        no_backend_reason,
        response_timeout,
        response_head_max,
        module,
        hold,
        leaving,
        edge,
        revision_overrides,
        secrets,
        endpoint,
        dotted_aliases: spec.dotted_aliases.iter().filter(|_| deployed.removal.is_none()).cloned().collect(),
        is_canary_measured: is_measured(deployed),
        honors_grpc_deadlines: spec.honors_grpc_deadlines(),
        is_pinned: view.state.waits_for_node(name),
        has_standby: spec.standby,
    }
}

/// Whether this revision runs a WebAssembly module. A service may be switching between a container and a module.
fn is_module(deployed: &DeployedService, revision: Revision) -> bool {
    deployed.revisions.get(&revision).map_or(deployed.spec(), |record| &record.spec).is_module()
}

fn has_port(spec: &Service) -> bool {
    spec.is_module() || spec.main_port().is_some()
}

/// Removes or weights backends according to the rollout's strategy. `new` has those of the current template.
fn split_traffic(deployed: &DeployedService, rollout: &Rollout, old: &mut Vec<Backend>, new: &mut Vec<Backend>) {
    // During a rollback, the replicas of the new revision leave.
    let is_forward = rollout.direction == Direction::Forward;
    let is_complete = new.len() >= deployed.desired_replicas() as usize;
    let (candidates, previous) = if is_forward { (new, old) } else { (old, new) };

    match deployed.revisions.get(&rollout.to).map(|record| record.spec.deploy.strategy) {
        // An aborted revision gets no more requests once there are enough replicas without it.
        _ if !is_forward && is_complete => candidates.clear(),
        // During `min_healthy_secs` the old replicas run without requests, unless no new one is ready.
        Some(Strategy::BlueGreen) if is_forward && rollout.verification.is_some() && !candidates.is_empty() => {
            previous.clear()
        }
        // All traffic switches together, provided that the old replicas still serve.
        Some(Strategy::BlueGreen) if is_forward && !previous.is_empty() => candidates.clear(),
        Some(Strategy::Canary { weight }) if !rollout.promoted && !previous.is_empty() && !candidates.is_empty() => {
            distribute_weight(candidates, u32::from(weight));
            distribute_weight(previous, 100 - u32::from(weight));
        }
        _ => {}
    }
}

/// The share of requests that an unpromoted canary receives.
pub(super) fn canary_weight(deployed: &DeployedService) -> Option<u8> {
    let rollout = deployed.rollout.as_ref().filter(|rollout| rollout.direction == Direction::Forward)?;
    match deployed.revisions.get(&rollout.to)?.spec.deploy.strategy {
        Strategy::Canary { weight } if !rollout.promoted => Some(weight),
        Strategy::Canary { .. } | Strategy::Rolling | Strategy::Recreate | Strategy::BlueGreen => None,
    }
}

/// Whether requests must be counted for a canary with `auto_promote`. Counting begins before the canary is ready, so
/// that connections opened in the meantime are included.
fn is_measured(deployed: &DeployedService) -> bool {
    canary_weight(deployed).is_some()
        && deployed.spec().deploy.auto_promote.is_some()
        && deployed.settled_record().is_some_and(|settled| settled.template != deployed.template())
}

/// Whether the replicas of a service without a port are listed, with port 0, so that its name works on every node. They
/// are not while a port is being added or removed, because routes and exposed ports could then be routed to them.
fn lists_portless_replicas(state: &State, name: &ServiceName, deployed: &DeployedService) -> bool {
    if has_port(deployed.spec()) {
        return false;
    }

    let serves_port = state.placements_of(name).any(|(_, placement)| {
        let record = deployed.revisions.get(&placement.revision);
        placement.state == PlacementState::Serve && record.is_some_and(|record| has_port(&record.spec))
    });

    let has_route = deployed.settled_record().is_some_and(|record| !record.spec.routes.is_empty())
        || state.routes.values().any(|holder| holder == name);
    !serves_port && !has_route
}

/// For each old revision among the backends, the request settings in which it differs from the target.
fn revision_overrides(deployed: &DeployedService, backends: &[Backend]) -> SortedMap<Revision, RevisionOverrides> {
    let others = backends.iter().map(|backend| backend.revision).filter(|revision| *revision != deployed.template());
    others
        .filter_map(|revision| {
            Some((
                revision,
                RevisionOverrides::between(&deployed.revision_for_template(revision)?.spec, deployed.spec())?,
            ))
        })
        .collect()
}

/// Sets equal weights, so that these backends together receive this percentage of the requests.
fn distribute_weight(backends: &mut [Backend], percent: u32) {
    let weight = WEIGHT_TOTAL * percent / 100 / u32::try_from(backends.len()).unwrap_or(u32::MAX).max(1);
    for backend in backends {
        backend.weight = u16::try_from(weight).unwrap_or(u16::MAX).max(1);
    }
}
