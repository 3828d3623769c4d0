//! Simulator invariant: the routing tables list only replicas that can serve requests.

use orca_model::report::peers::LinkStatus;
use orca_model::report::replica::Phase;
use orca_model::route::BackendLocation;
use orca_model::state::PlacementState;

use crate::sim::World;

/// The leader's newest routing tables list only replicas that serve and were last reported ready.
pub fn check(world: &World) {
    let Some(leader) = &world.leader else { return };
    // Decisions based on an older state are corrected when the leader receives the newer one.
    if leader.state().generation != world.state.generation {
        return;
    }

    for (node, desired) in leader.desired_states() {
        for (name, upstream) in &desired.tables.services {
            for id in upstream.unready.iter().map(|backend| backend.replica) {
                let placement = world.state.placements.get(&id);
                if placement
                    .is_none_or(|placement| placement.service != *name || placement.state != PlacementState::Serve)
                {
                    world.fail(&format!("tables of {node} list {id} as unready, but it does not serve {name}"));
                }
            }

            for backend in &upstream.backends {
                let id = backend.replica;
                let Some(placement) = world.state.placements.get(&id) else {
                    world.fail(&format!("tables of {node} send {name} to {id}, which is no more"));
                };
                if placement.state != PlacementState::Serve {
                    world.fail(&format!("tables of {node} send {name} to {id}, which leaves"));
                }

                let is_ready =
                    leader.inventory().replica(placement.node, id).is_some_and(|report| report.phase == Phase::Ready);
                if !is_ready && leader.inventory().inherited_address(placement.node, id).is_none() {
                    world.fail(&format!("tables of {node} send {name} to {id}, which was not reported ready"));
                }
            }
        }
    }
}

/// A proxy uses replicas on a node that is cut off from the leader only while it reaches that node. This holds once
/// the leader suspects that the node has failed, and the results of the probes between nodes have propagated.
pub fn check_suspects(world: &World) {
    for node in world.nodes.values().filter(|node| !node.cut_off) {
        for backend in node.tables.services.values().flat_map(|upstream| upstream.replicas()) {
            let BackendLocation::Remote(peer) = backend.location else { continue };
            let is_reached = node.peers.iter().any(|link| link.node == peer && link.status == LinkStatus::Reachable);
            if world.nodes[&peer].cut_off && !is_reached {
                world.fail(&format!("tables of {} list {} on {peer}, which it cannot reach", node.id, backend.replica));
            }
        }
    }
}
