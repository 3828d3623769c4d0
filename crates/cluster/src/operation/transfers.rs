//! Decisions for the operations that copy live data: volume moves, copies for previews, and seeds.

use orca_model::backup::VolumeName;
use orca_model::operation::{Lock, Operation, OperationKind, Operations};
use orca_model::state::State;

/// The ID of an active move that no operation will finish or abort.
pub fn abandoned_move(state: &State, operations: &Operations) -> Option<u64> {
    let id = state.active_move()?.id;
    let mut kinds = operations.active().map(|operation| &operation.kind);
    let has_operation = kinds.any(|kind| matches!(kind, OperationKind::Move { move_id, .. } if *move_id == id));
    (!has_operation).then_some(id)
}

/// One of these volumes that the operation has not locked, and must therefore not copy.
pub fn unlocked_volume<'a>(
    operation: &Operation,
    volumes: impl IntoIterator<Item = &'a VolumeName>,
) -> Option<&'a VolumeName> {
    volumes.into_iter().find(|volume| !operation.locks.contains(&Lock::Volume(VolumeName::clone(volume))))
}

#[cfg(test)]
mod tests {

    use orca_model::collections::{SortedMap, SortedSet};
    use orca_model::event::Actor;
    use orca_model::id::{NodeId, OperationId};
    use orca_model::operation::{OperationStatus, OperationStep, OperationUpdate, PendingCopy};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::moving::{VolumeMove, VolumeMovePhase};
    use orca_model::volume::{Location, VolumeKind, VolumeStatus};

    use super::*;
    use crate::operation::{CancelError, OperationPlanner, OperationRequest, StepOutcome, cancel};

    const MOVE_ID: u64 = 7;
    const TARGET: NodeId = NodeId(2);

    struct Fixture {
        state: State,
        operations: Operations,
    }

    impl Fixture {
        fn new() -> Fixture {
            let state = State { version: ClusterVersion::V3, ..State::default() };
            Fixture { state, operations: Operations::default() }
        }

        fn planner(&self) -> OperationPlanner<'_> {
            OperationPlanner { state: &self.state, operations: &self.operations, now: Timestamp(1) }
        }

        fn submit(&mut self, kind: OperationKind, locked: &str) -> Operation {
            let volume_sets = vec![SortedSet::from([volume(locked)])];
            let id = OperationId(self.operations.last_id.0 + 1);
            let operation = self.planner().submit(id, OperationRequest { kind, caller: Actor::Orca, volume_sets });
            self.operations.apply(OperationUpdate { parent: self.operations.revision, operation: operation.clone() });
            operation
        }

        fn advance_to(&self, mut operation: Operation, step: OperationStep) -> Operation {
            while operation.step != step {
                assert!(!operation.status.is_finished(), "there is no step {step:?}");
                operation = self.planner().advance(&operation, StepOutcome::Completed);
            }
            operation
        }

        /// The steps that run until the operation finishes, and its result.
        fn finish(&self, mut operation: Operation) -> (Vec<OperationStep>, OperationStatus) {
            let mut steps = Vec::new();
            while !operation.status.is_finished() {
                steps.push(operation.step);
                operation = self.planner().advance(&operation, StepOutcome::Completed);
            }
            (steps, operation.status)
        }

        /// Commits the switch of every kind.
        fn make_copy_current(&mut self) {
            let PendingCopy { volume, node, location } = pending_copy();
            self.state.put_volume(&volume, (node, location), VolumeKind::Named, VolumeStatus::Ready, Timestamp(1));
        }
    }

    fn volume(name: &str) -> VolumeName {
        name.parse().unwrap()
    }

    fn move_of(name: &str) -> OperationKind {
        OperationKind::Move { volume: volume(name), to: TARGET, move_id: MOVE_ID }
    }

    fn preview_copy() -> OperationKind {
        OperationKind::PreviewCopy { project: "shop".parse().unwrap(), preview: "pr-1".parse().unwrap() }
    }

    fn seed_of(name: &str) -> OperationKind {
        OperationKind::Seed { volume: volume(name) }
    }

    fn pending_copy() -> PendingCopy {
        PendingCopy { volume: volume("shop/data"), node: TARGET, location: Location::Docker("copy".to_owned()) }
    }

    /// Each kind in each step before its switch, with the step that must undo it.
    fn steps_before_switch() -> Vec<(OperationKind, OperationStep, OperationStep)> {
        vec![
            (move_of("shop/data"), OperationStep::Copy, OperationStep::AbortMove),
            (move_of("shop/data"), OperationStep::StopServices, OperationStep::AbortMove),
            (move_of("shop/data"), OperationStep::FinalCopy, OperationStep::AbortMove),
            (preview_copy(), OperationStep::Copy, OperationStep::DiscardCopies),
            (seed_of("shop/data"), OperationStep::Copy, OperationStep::DiscardCopies),
        ]
    }

    /// An operation that has recorded its target. That of a move is in the move's own record.
    fn start(fixture: &mut Fixture, kind: OperationKind, step: OperationStep) -> Operation {
        let mut operation = fixture.submit(kind, "shop/data");
        if !matches!(operation.kind, OperationKind::Move { .. }) {
            operation.new_copies.push(pending_copy());
        }
        fixture.advance_to(operation, step)
    }

    #[test]
    fn a_cancellation_or_a_lost_leader_before_the_switch_deletes_the_copies() {
        for (kind, step, cleanup) in steps_before_switch() {
            let mut fixture = Fixture::new();
            let operation = start(&mut fixture, kind, step);

            let cancelled = fixture.planner().clean_up(&cancel(&operation, "by alice").unwrap());
            assert_eq!(fixture.finish(cancelled), (vec![cleanup], OperationStatus::Cancelled), "{operation:?}");

            let interrupted = fixture.planner().interrupt(&operation);
            assert_eq!(fixture.finish(interrupted), (vec![cleanup], OperationStatus::Failed), "{operation:?}");
        }
    }

    #[test]
    fn a_switch_cannot_be_cancelled_and_is_undone_only_if_it_was_not_committed() {
        for (kind, _, cleanup) in steps_before_switch() {
            let mut fixture = Fixture::new();
            let operation = start(&mut fixture, kind, OperationStep::Switch);
            assert_eq!(cancel(&operation, "by alice"), Err(CancelError::TooLate(OperationStep::Switch)));

            let uncommitted = fixture.planner().interrupt(&operation);
            assert_eq!(fixture.finish(uncommitted), (vec![cleanup], OperationStatus::Failed), "{operation:?}");

            fixture.make_copy_current();
            let committed = fixture.planner().interrupt(&operation);
            assert_eq!(fixture.finish(committed), (Vec::new(), OperationStatus::Succeeded), "{operation:?}");
        }
    }

    #[test]
    fn a_move_delays_only_other_moves_and_operations_on_its_volumes() {
        for (kind, locked, expected) in [
            (seed_of("blog/pages"), "blog/pages", OperationStatus::Running),
            (preview_copy(), "shop/cache", OperationStatus::Running),
            (preview_copy(), "shop/data", OperationStatus::Queued),
            (move_of("blog/pages"), "blog/pages", OperationStatus::Queued),
        ] {
            let mut fixture = Fixture::new();
            fixture.submit(move_of("shop/data"), "shop/data");
            let second = fixture.submit(kind, locked);
            assert_eq!(second.status, expected, "{second:?}");
        }
    }

    #[test]
    fn a_volume_that_was_added_after_the_submission_is_not_locked() {
        let operation = Fixture::new().submit(move_of("shop/data"), "shop/data");
        let volumes = [volume("shop/data"), volume("shop/wal")];
        assert_eq!(unlocked_volume(&operation, &volumes[..1]), None);
        assert_eq!(unlocked_volume(&operation, &volumes), Some(&volumes[1]));
    }

    #[test]
    fn only_an_active_move_without_an_operation_is_abandoned() {
        let mut fixture = Fixture::new();
        assert_eq!(abandoned_move(&fixture.state, &fixture.operations), None);

        fixture.state.volume_move = Some(VolumeMove {
            id: MOVE_ID,
            to: TARGET,
            destinations: SortedMap::new(),
            phase: VolumeMovePhase::FinalCopy,
            stopped: SortedSet::new(),
            interrupted_by: None,
        });
        let other_move = OperationKind::Move { volume: volume("shop/data"), to: TARGET, move_id: MOVE_ID + 1 };
        fixture.submit(other_move, "shop/data");
        assert_eq!(abandoned_move(&fixture.state, &fixture.operations), Some(MOVE_ID));

        fixture.submit(move_of("shop/data"), "shop/data");
        assert_eq!(abandoned_move(&fixture.state, &fixture.operations), None);
    }
}
