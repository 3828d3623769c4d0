//! The locks of each step, and the order in which waiting operations get them.
//!
//! A step gets all of its locks together, and a waiting operation blocks others only if it could start now. A prune that
//! waits for a drill therefore does not delay a restore. An operation takes its volumes in its first step, or releases
//! them before it takes others, so operations cannot wait for each other.

use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::operation::{Lock, Operation, OperationKind, OperationStep, Operations};
use orca_model::state::{NodeRole, State};

use super::steps;

/// The locks that the operation's current step needs.
pub fn required(state: &State, operation: &Operation) -> SortedSet<Lock> {
    let mut locks = SortedSet::new();
    if uses_live_volumes(operation.step) {
        locks.extend(operation.volumes().into_iter().map(Lock::Volume));
    }
    locks.extend(repository_lock(operation.step));

    if may_create_repository(state, operation) {
        locks.insert(Lock::RepositoryCreation);
    }
    if matches!(operation.kind, OperationKind::Move { .. }) {
        locks.insert(Lock::VolumeMove);
    }
    locks
}

/// The operation that holds a lock that `operation` needs, or an older one that is about to take it.
pub fn blocker<'a>(state: &State, operations: &'a Operations, operation: &Operation) -> Option<&'a Operation> {
    let mut missing = required(state, operation);
    missing.retain(|lock| !operation.locks.contains(lock));
    if let Some(holder) = holder(operations, operation, &missing) {
        return Some(holder);
    }

    // An operation does not yield between two of its steps, unless it has released its volumes.
    if operation.locks.iter().any(|lock| matches!(lock, Lock::Volume(_))) {
        return None;
    }
    operations.active().filter(|other| other.is_waiting && other.id < operation.id).find(|other| {
        let requested = required(state, other);
        conflict(&missing, &requested) && holder(operations, other, &requested).is_none()
    })
}

/// A waiting step does not use the repository yet, so it must not exclude others from it.
pub fn is_kept_while_waiting(lock: &Lock) -> bool {
    match lock {
        Lock::Volume(_) | Lock::VolumeMove | Lock::Staging => true,
        Lock::RepositoryShared | Lock::RepositoryExclusive | Lock::RepositoryCreation => false,
    }
}

pub fn uses_repository(kind: &OperationKind) -> bool {
    steps::of_kind(kind).into_iter().any(|step| repository_lock(step).is_some())
}

fn holder<'a>(operations: &'a Operations, requester: &Operation, locks: &SortedSet<Lock>) -> Option<&'a Operation> {
    operations.active().find(|other| other.id != requester.id && conflict(locks, &other.locks))
}

fn conflict(first: &SortedSet<Lock>, second: &SortedSet<Lock>) -> bool {
    first.iter().any(|lock| second.iter().any(|other| lock.conflicts_with(other)))
}

/// A drill restores into temporary volumes, so it does not use the live ones. The backup after an upgrade is another
/// operation, which takes the locks itself.
fn uses_live_volumes(step: OperationStep) -> bool {
    !matches!(
        step,
        OperationStep::DrillVolumes
            | OperationStep::DrillState
            | OperationStep::BackUpState
            | OperationStep::BackUpImages
            | OperationStep::DrillImages
            | OperationStep::LoadImage
            | OperationStep::Prune
            | OperationStep::RepairRepository
            | OperationStep::WaitUntilReady
            | OperationStep::BackUpNewData
    )
}

/// The repository has its own locks, but a process that waits for those gives up after a short time.
fn repository_lock(step: OperationStep) -> Option<Lock> {
    match step {
        OperationStep::BackUpVolumes
        | OperationStep::BackUpState
        | OperationStep::DrillVolumes
        | OperationStep::DrillState
        | OperationStep::BackUpImages
        | OperationStep::DrillImages
        | OperationStep::LoadImage
        | OperationStep::Stage => Some(Lock::RepositoryShared),
        OperationStep::Prune | OperationStep::RepairRepository => Some(Lock::RepositoryExclusive),
        OperationStep::Copy
        | OperationStep::StopServices
        | OperationStep::FinalCopy
        | OperationStep::Switch
        | OperationStep::StartServices
        | OperationStep::WaitUntilReady
        | OperationStep::DiscardStaged
        | OperationStep::DiscardCopies
        | OperationStep::TestUpgrade
        | OperationStep::ConvertData
        | OperationStep::BackUpNewData
        | OperationStep::PullImage
        | OperationStep::BackUpOldData
        | OperationStep::StartRollouts
        | OperationStep::AbortMove => None,
    }
}

/// Whether the step writes from a node that has not written to the repository before.
fn may_create_repository(state: &State, operation: &Operation) -> bool {
    let writers: Vec<NodeId> = if operation.step == OperationStep::BackUpVolumes {
        operation.volumes().iter().filter_map(|volume| state.node_of_volume(&volume.project, &volume.volume)).collect()
    } else if matches!(operation.step, OperationStep::BackUpState | OperationStep::BackUpImages) {
        let servers = state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server && !node.witness);
        servers.map(|(id, _)| *id).collect()
    } else {
        return false;
    };

    let Some(settings) = &state.settings.backup else { return false };
    state.backups.key.is_none()
        || writers.iter().any(|node| !state.backups.expects_repository(*node, &settings.repository))
}
