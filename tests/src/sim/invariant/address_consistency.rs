//! Simulator invariant: addresses of the overlay network are allocated and routed consistently.

use std::net::IpAddr;

use orca_model::collections::SortedSet;
use orca_model::network::overlay::subnet;
use orca_model::route::BackendLocation;
use orca_model::state::overlay::OverlayState;

use crate::sim::World;

/// Each node has a unique address block, each project a unique subnet index within those blocks, and a routed address
/// is in the subnet of its replica's node and project.
pub fn check(world: &World) {
    let OverlayState { blocks, projects, .. } = &world.state.overlay;
    if blocks.values().collect::<SortedSet<_>>().len() < blocks.len() {
        world.fail(&format!("two nodes have the same block: {blocks:?}"));
    }
    if projects.values().filter(|index| **index > 0).collect::<SortedSet<_>>().len() < projects.len() {
        world.fail(&format!("project indexes are zero or not unique: {projects:?}"));
    }

    // Decisions based on an older state are corrected when the leader receives the newer one.
    let leader = world.leader.as_ref().filter(|leader| leader.state().generation == world.state.generation);
    for (node, desired) in leader.into_iter().flat_map(|leader| leader.desired_states()) {
        for backend in desired.tables.services.values().flat_map(|upstream| upstream.replicas()) {
            let replica = backend.replica;
            let Some(address) = backend.overlay_address else { continue };
            // `only_ready_backends` reports a backend without a placement.
            let Some(placement) = world.state.placements.get(&replica) else { continue };

            let allocation = blocks.get(&placement.node).zip(projects.get(&placement.service.project));
            let is_in_subnet = allocation.is_some_and(
                |(block, index)| matches!(address.ip(), IpAddr::V4(ip) if subnet(*block, *index).contains(&ip)),
            );
            if !is_in_subnet || backend.location != BackendLocation::Remote(placement.node) {
                world.fail(&format!("tables of {node} route {replica} to {address}, which is not in its subnet"));
            }
        }
    }
}
