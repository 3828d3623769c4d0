//! Simulator invariant: the replicated state is a deterministic function of the log.

use orca_cluster::apply::Apply as _;
use orca_model::state::State;

use crate::sim::World;

/// Replaying the log gives the current state, also when the state is serialized and restored halfway.
pub fn check(world: &World) {
    let mut state = State::default();
    let middle = world.log.len() / 2;
    for (index, entry) in world.log.iter().enumerate() {
        state.apply(index as u64 + 1, entry.clone());
        if index == middle {
            let stored = serde_json::to_vec(&state).expect("states can be stored");
            let restored: State = serde_json::from_slice(&stored).expect("stored states can be read");
            assert!(restored == state, "the state changes by being stored (seed {:#x})", world.seed);
            state = restored;
        }
    }

    if state != *world.state {
        world.fail("the same log gave another state");
    }
}
