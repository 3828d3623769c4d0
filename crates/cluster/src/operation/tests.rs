use orca_model::operation::{FINISHED_OPERATIONS_KEPT, Lock, OperationUpdate};
use orca_model::version::ClusterVersion;

use super::*;

struct Fixture {
    state: State,
    operations: Operations,
}

impl Fixture {
    fn new(version: ClusterVersion) -> Fixture {
        let mut state = State { version, ..State::default() };
        let settings = r#"{"repository":"/backups","keep":{"last":1,"daily":0,"weekly":0,"monthly":0,"yearly":0}}"#;
        state.settings.backup = Some(serde_json::from_str(settings).unwrap());
        Fixture { state, operations: Operations::default() }
    }

    fn planner(&self) -> OperationPlanner<'_> {
        OperationPlanner { state: &self.state, operations: &self.operations, now: Timestamp(self.operations.revision) }
    }

    fn store(&mut self, operation: Operation) -> Operation {
        let update = OperationUpdate { parent: self.operations.revision, operation: operation.clone() };
        assert!(self.operations.apply(update));
        operation
    }

    fn submit(&mut self, kind: OperationKind, caller: Actor, volumes: &[&str]) -> Operation {
        let volume_sets = volumes.iter().map(|volume| SortedSet::from([volume.parse().unwrap()])).collect();
        let id = OperationId(self.operations.last_id.0 + 1);
        self.store(self.planner().submit(id, OperationRequest { kind, caller, volume_sets }))
    }

    fn backup(&mut self, caller: Actor, volumes: &[&str]) -> Operation {
        self.submit(OperationKind::Backup { service: None, includes_state: false, is_retry: false }, caller, volumes)
    }

    fn drill(&mut self, volume: &str) -> Operation {
        self.submit(OperationKind::Drill { service: None }, user(), &[volume])
    }

    fn restore(&mut self, volume: &str) -> Operation {
        self.submit(
            OperationKind::Restore { service: db(), snapshot: None, node: Default::default() },
            user(),
            &[volume],
        )
    }

    /// A restore that has stopped its service, in this step.
    fn restore_in(&mut self, step: OperationStep) -> Operation {
        let mut operation = Operation { stopped_services: [db()].into(), ..self.restore("shop/data") };
        while operation.step != step {
            operation = self.complete(&operation);
        }
        operation
    }

    fn complete(&mut self, operation: &Operation) -> Operation {
        self.store(self.planner().advance(operation, StepOutcome::Completed))
    }

    fn blocker(&self, operation: &Operation) -> Option<OperationId> {
        self.planner().blocker(operation).map(|blocker| blocker.id)
    }

    /// The steps that run until the operation finishes, and its result.
    fn finish(&mut self, mut operation: Operation) -> (Vec<OperationStep>, OperationStatus) {
        let mut steps = Vec::new();
        while !operation.status.is_finished() {
            steps.push(operation.step);
            operation = self.complete(&operation);
        }
        (steps, operation.status)
    }
}

fn user() -> Actor {
    Actor::Token { id: "t".to_owned(), name: "alice".to_owned() }
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn failure(message: &str) -> StepOutcome {
    StepOutcome::Failed(OperationError { message: message.to_owned(), hint: None })
}

#[test]
fn a_restore_waits_only_for_the_set_that_a_backup_is_copying() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let backup = fixture.backup(user(), &["blog/pages", "shop/data"]);
    fixture.drill("shop/data");

    assert_eq!(fixture.restore("shop/data").status, OperationStatus::Running);
    let queued = fixture.restore("blog/pages");
    assert_eq!((queued.status, fixture.blocker(&queued)), (OperationStatus::Queued, Some(backup.id)));

    let backup = fixture.complete(&backup);
    assert!(backup.is_waiting && backup.locks.is_empty(), "{backup:?}");
    assert_eq!(fixture.planner().admit(&queued).unwrap().status, OperationStatus::Running);
}

#[test]
fn a_prune_that_waits_for_a_drill_delays_no_restore() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let drill = fixture.drill("blog/pages");
    let scheduled = fixture.backup(Actor::Orca, &["blog/pages"]);
    let prune = fixture.complete(&scheduled);
    assert_eq!((prune.step, fixture.blocker(&prune)), (OperationStep::Prune, Some(drill.id)));

    let restore = fixture.restore("shop/data");
    assert_eq!(restore.status, OperationStatus::Running);
    let manual = fixture.backup(user(), &["blog/pages"]);
    assert_eq!(fixture.finish(manual), (vec![OperationStep::BackUpVolumes], OperationStatus::Succeeded));

    fixture.finish(drill);
    assert_eq!(fixture.blocker(&prune), Some(restore.id));
    fixture.complete(&restore);
    assert_eq!(fixture.planner().admit(&prune).unwrap().locks, SortedSet::from([Lock::RepositoryExclusive]));
}

#[test]
fn operations_on_one_volume_start_in_the_order_of_their_submission() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let first = fixture.restore("shop/data");
    let second = fixture.restore("shop/data");
    let third = fixture.restore("shop/data");

    fixture.finish(first);
    assert_eq!(fixture.blocker(&third), Some(second.id));
    assert_eq!(fixture.blocker(&second), None);
}

#[test]
fn only_one_backup_can_create_the_repository() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let first = fixture.backup(user(), &["blog/pages"]);
    let second = fixture.backup(user(), &["shop/data"]);
    assert_eq!(fixture.blocker(&second), Some(first.id));
}

#[test]
fn a_restore_starts_its_services_after_a_failure_a_cancellation_or_a_lost_leader() {
    let cleanup = vec![OperationStep::DiscardStaged, OperationStep::StartServices];
    let mut fixture = Fixture::new(ClusterVersion::V3);

    let stopping = fixture.restore_in(OperationStep::StopServices);
    let cancelled = fixture.planner().clean_up(&cancel(&stopping, "by alice").unwrap());
    assert_eq!(fixture.finish(cancelled), (cleanup.clone(), OperationStatus::Cancelled));

    let switching = fixture.restore_in(OperationStep::Switch);
    assert_eq!(cancel(&switching, "by alice"), Err(CancelError::TooLate(OperationStep::Switch)));
    let interrupted = fixture.planner().interrupt(&switching);
    assert_eq!(fixture.finish(interrupted), (cleanup, OperationStatus::Failed));

    let switching = fixture.restore_in(OperationStep::Switch);
    let discarding = fixture.planner().advance(&switching, failure("disk full"));
    let starting = fixture.planner().advance(&discarding, failure("node lost"));
    assert_eq!(starting.error.as_ref().unwrap().message, "disk full; node lost");
    assert_eq!(fixture.finish(starting), (vec![OperationStep::StartServices], OperationStatus::Failed));

    let starting = fixture.restore_in(OperationStep::StartServices);
    let resumed = fixture.planner().interrupt(&starting);
    assert_eq!(fixture.finish(resumed).1, OperationStatus::Succeeded);
}

#[test]
fn a_users_backup_resumes_once_and_a_scheduled_one_is_left_to_the_schedule() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let backup = fixture.backup(user(), &["blog/pages", "shop/data"]);
    let second_set = fixture.complete(&backup);

    let resumed = fixture.planner().interrupt(&second_set);
    assert_eq!((resumed.status, resumed.volumes()), (OperationStatus::Running, second_set.volumes()));
    assert_eq!(fixture.planner().interrupt(&resumed).status, OperationStatus::Failed);

    let scheduled = fixture.backup(Actor::Orca, &["blog/pages"]);
    assert_eq!(fixture.planner().interrupt(&scheduled).status, OperationStatus::Failed);
}

#[test]
fn services_that_an_earlier_release_stopped_are_adopted_once() {
    let mut fixture = Fixture::new(ClusterVersion::V1);
    fixture.state.backups.stopped.insert(db());

    let adopted = fixture.store(fixture.planner().adopt_stopped_services(OperationId(1)).unwrap());
    assert_eq!(fixture.planner().adopt_stopped_services(OperationId(2)), None);
    assert_eq!(fixture.finish(adopted).0, [OperationStep::DiscardStaged, OperationStep::StartServices]);
}

#[test]
fn a_restored_cluster_does_not_resume_the_backup_that_saved_its_state() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    fixture.backup(user(), &["blog/pages"]);
    let restore = fixture.restore_in(OperationStep::Switch);

    fixture.state.operations = fixture.operations;
    fixture.state.mark_all_volumes_lost(Timestamp(1));
    assert_eq!(Vec::from_iter(fixture.state.operations.active()), [&restore]);
}

#[test]
fn the_history_is_bounded_and_an_outdated_update_is_ignored() {
    let mut fixture = Fixture::new(ClusterVersion::V3);
    let active = fixture.restore("shop/data");
    for _ in 0..=FINISHED_OPERATIONS_KEPT {
        let drill = fixture.drill("shop/data");
        fixture.finish(drill);
    }

    let ids = Vec::from_iter(fixture.operations.records.keys().map(|id| id.0));
    assert_eq!((ids.len(), ids[0], ids[1]), (FINISHED_OPERATIONS_KEPT + 1, 1, 3));
    assert!(!fixture.operations.apply(OperationUpdate { parent: 1, operation: active }));
}
