//! The invariants of long operations:
//!
//! - (31) Two operations never work on one volume, and nothing uses a repository while it is pruned.
//! - (32) Every operation ends. The workload checks this when it waits for them.
//! - (33) The services that an operation has stopped start again.
//! - (34) An incomplete copy never becomes current, and is deleted, as is staged data.

use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, OperationId};
use orca_model::operation::{Operation, OperationStep, Operations};
use orca_model::volume::Location;

use crate::sim::World;

/// Compares the steps that run, so that it does not depend on the locks being right.
pub fn check_locks(world: &World, operations: &Operations) {
    let running: Vec<&Operation> = operations.active().filter(|operation| !operation.is_waiting).collect();
    for first in &running {
        for second in running.iter().filter(|second| second.id != first.id) {
            if uses_volumes(first.step) && uses_volumes(second.step) && !first.volumes().is_disjoint(&second.volumes())
            {
                world.fail(&format!("{} and {} work on one volume", first.id, second.id));
            }
            if first.step == OperationStep::Prune && uses_repository(second.step) {
                world.fail(&format!("{} prunes the repository while {} uses it", first.id, second.id));
            }
        }
    }
}

pub fn check_current_copies(world: &World, incomplete_copies: &SortedSet<(NodeId, Location)>) {
    for volume in world.state.volumes.keys() {
        if let Some(record) = world.state.current_volume(volume)
            && incomplete_copies.contains(&(record.node, record.location.clone()))
        {
            world.fail(&format!("an incomplete copy of {volume} is current"));
        }
    }
}

pub fn check_settled(
    world: &World,
    incomplete_copies: &SortedSet<(NodeId, Location)>,
    staged: &SortedSet<OperationId>,
) {
    if let Some((name, _)) = world.state.services.iter().find(|(_, deployed)| deployed.stopped) {
        world.fail(&format!("{name} was not started again"));
    }
    if !world.state.backups.stopped.is_empty() || world.state.active_move().is_some() {
        world.fail("the record of a restore or a move remains");
    }

    for (node, location) in incomplete_copies {
        if world.nodes[node].runtime.storage.read(location).is_some() {
            world.fail(&format!("the incomplete copy in the {location} remains on {node}"));
        }
    }
    if let Some(id) = staged.first() {
        world.fail(&format!("the staged data of {id} remains"));
    }
}

fn uses_volumes(step: OperationStep) -> bool {
    use OperationStep as Step;

    matches!(
        step,
        Step::BackUpVolumes
            | Step::Stage
            | Step::Copy
            | Step::StopServices
            | Step::FinalCopy
            | Step::Switch
            | Step::StartServices
            | Step::DiscardStaged
            | Step::AbortMove
            | Step::TestUpgrade
            | Step::ConvertData
    )
}

fn uses_repository(step: OperationStep) -> bool {
    use OperationStep as Step;

    matches!(
        step,
        Step::BackUpVolumes
            | Step::BackUpImages
            | Step::DrillImages
            | Step::LoadImage
            | Step::BackUpState
            | Step::Prune
            | Step::DrillVolumes
            | Step::DrillState
            | Step::Stage
    )
}
