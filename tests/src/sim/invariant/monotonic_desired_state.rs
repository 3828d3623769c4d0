//! Simulator invariant: a node never returns to an older desired state.

use orca_model::id::{DesiredStateVersion, NodeId};

use crate::sim::World;

/// The version of a node's desired state only increases.
pub fn check(world: &World, node: NodeId, before: DesiredStateVersion, after: DesiredStateVersion) {
    if after < before {
        world.fail(&format!("{node} went back from goal {before} to {after}"));
    }
}
