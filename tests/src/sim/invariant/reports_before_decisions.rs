//! Simulator invariant: a new leader learns the state of the nodes before it acts.

use orca_cluster::inventory::{FIRST_REPORT_TIMEOUT, SUSPECT_AFTER};
use orca_model::id::NodeId;

use crate::sim::World;

/// The leader of a new Raft term acts only when every node has reported, is unreachable or has had time to report, and
/// never while most nodes are unreachable.
pub fn check(world: &mut World, action_count: usize) {
    let Some(leader) =
        world.leader.as_ref().filter(|_| action_count > 0 && world.invariants.last_deciding_term != world.term)
    else {
        return;
    };

    let inventory = leader.inventory();
    let live_nodes: Vec<NodeId> =
        leader.state().nodes.iter().filter(|(_, node)| !node.dead).map(|(id, _)| *id).collect();
    let unreported: Vec<_> = live_nodes.iter().filter(|node| inventory.last_report_at(**node).is_none()).collect();
    let is_unreachable = |node: &&NodeId| inventory.time_since_contact(**node, world.now) >= SUSPECT_AFTER;
    let has_enough_reports = unreported.iter().all(is_unreachable) && unreported.len() * 2 <= live_nodes.len();
    if !has_enough_reports && world.now.since(inventory.term_started_at()) < FIRST_REPORT_TIMEOUT {
        world.fail("a term begins with orders before all nodes were heard");
    }

    world.invariants.last_deciding_term = world.term;
}
