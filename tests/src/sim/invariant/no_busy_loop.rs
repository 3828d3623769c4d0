//! Simulator invariant: a reconciler does not retry failed actions in a tight loop.

use orca_model::id::NodeId;

use crate::sim::World;

/// Far more than a dozen replicas need, even while they are probed every 50 ms.
const ACTIONS_MAX: usize = 500;

/// Failures are not retried in a tight loop: a state machine performs a bounded number of actions per second.
pub fn check(world: &mut World, node: NodeId, actions: usize) {
    let second = world.now.0 / 1_000;
    let (counted_second, count) = world.invariants.actions_this_second.entry(node).or_default();
    if *counted_second != second {
        *counted_second = second;
        *count = 0;
    }

    *count += actions;
    if *count > ACTIONS_MAX {
        world.fail(&format!("{node} does the same again and again"));
    }
}
