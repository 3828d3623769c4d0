use orca_model::id::Label;
use orca_model::report::replica::{Cause, ExitReason, ProbeFailure};

use super::*;
use crate::reconciler::{ActionResult, Condition};

const START: Timestamp = Timestamp(1_000_000);

/// A replica that has run for a minute and has been ready for nearly as long.
fn serving_replica() -> Replica {
    let label = Label::new("web").unwrap();
    let service = ServiceName::new(label.clone(), label);
    let mut replica = Replica::new(ReplicaId(1), service, Revision(1), Stage::Stopped, START);
    replica.desired = Some(Arc::new(crate::reconciler::run::tests::module_replica(&[])));
    replica.mark_running(None, START, START);
    replica
}

fn exited(code: i64) -> Condition {
    Condition::Exited(Exited { code, last_lines: vec!["bye".to_owned()], ..Exited::default() })
}

fn fail_probes(replica: &mut Replica, times: u32) {
    for _ in 0..times {
        replica.start_probe(ProbeKind::Readiness, ActionId(1), START);
        replica.handle_probe_result(ActionId(1), Some(&Err(ProbeFailure::Refused)), START);
    }
}

fn inspect_sockets(replica: &mut Replica, sockets: &[&str]) {
    assert_eq!(replica.next_operation(START), Some(NextOperation::Inspect));
    let Stage::Running(running) = &mut replica.stage else { panic!("the replica is running") };
    running.inspecting = Some(ActionId(9));
    let sockets = sockets.iter().map(|socket| socket.parse().unwrap()).collect();
    assert!(replica.handle_inspection(ActionId(9), Some(sockets), None));
    assert_eq!(replica.next_operation(START), None);
}

fn set_busy(replica: &mut Replica, pending: PendingOperation) {
    replica.stage = Stage::Busy(ActionId(9), pending);
}

fn exit_reason_and_failures(replica: &Replica) -> (Option<ExitReason>, u32) {
    (replica.last_exit.as_ref().map(|exit| exit.end_reason.clone()), replica.failures)
}

fn container_with_policy(policy: &str, stage: Stage) -> Replica {
    let mut desired = crate::reconciler::tests::container();
    let Workload::Container(container) = &mut desired.workload else { panic!("it is a container") };
    container.options.restart = policy.parse().unwrap();

    Replica { desired: Some(Arc::new(desired)), stage, ..serving_replica() }
}

#[test]
fn an_exit_is_final_by_the_restart_policy_unless_the_process_was_interrupted() {
    for (policy, code, is_interrupted, expected) in [
        ("always", 0, false, Phase::BackOff),
        ("on-failure", 0, false, Phase::Ended),
        ("on-failure", 1, false, Phase::BackOff),
        ("on-failure", 0, true, Phase::BackOff),
        ("no", 1, false, Phase::Ended),
        ("no", SIGTERMED, true, Phase::BackOff),
        ("no", SIGTERMED, false, Phase::BackOff),
        ("no", SIGKILLED, false, Phase::BackOff),
        ("no", EXIT_BY_POWER_LOSS, false, Phase::BackOff),
    ] {
        let mut replica = container_with_policy(policy, Stage::Unknown);
        replica.handle_discovery(None, Condition::Exited(Exited { code, is_interrupted, ..Exited::default() }), START);

        assert_eq!(replica.phase(), expected, "{policy} {code} {is_interrupted}");
        assert_eq!(replica.next_operation(START).is_none(), expected == Phase::Ended);
    }
}

#[test]
fn a_server_that_exits_cleanly_during_an_engine_outage_has_not_completed() {
    let mut replica = container_with_policy("on-failure", serving_replica().stage);
    replica.handle_discovery(None, exited(0), START);

    assert_eq!(replica.next_operation(START), Some(NextOperation::Start));
}

#[test]
fn a_server_whose_exit_was_not_observed_is_started_again_after_any_code() {
    for (policy, code) in [("on-failure", 0), ("no", 0), ("no", 1), ("no", 130)] {
        let mut replica = container_with_policy(policy, Stage::Unknown);
        Arc::make_mut(replica.desired.as_mut().unwrap()).port = Some(8080);
        replica.handle_discovery(None, exited(code), START);

        assert_eq!(replica.phase(), Phase::BackOff, "{policy} {code}");
    }
}

#[test]
fn a_replica_that_has_ended_is_not_recreated_after_its_container_is_pruned() {
    let mut replica = container_with_policy("no", serving_replica().stage);
    replica.handle_exit(Exited::default(), START);
    replica.handle_vanished(START);

    assert_eq!((replica.phase(), replica.next_operation(START)), (Phase::Ended, None));
}

#[test]
fn the_wait_for_an_exit_status_does_not_count_as_uptime() {
    let mut replica = serving_replica();
    let Stage::Running(running) = &mut replica.stage else { panic!("the replica is running") };
    running.ready = false;
    running.ready_since = None;
    replica.ready_after_ms = None;
    replica.failures = 2;
    replica.handle_exiting(START);
    assert_eq!(replica.deadline(), None);
    assert!(!replica.mark_ready_after_uptime(START + backoff::READY_WITHOUT_PROBE_AFTER));
    assert_eq!((replica.phase(), replica.ready_after_ms), (Phase::Starting, None));

    replica.handle_exit(Exited::default(), START + backoff::READY_WITHOUT_PROBE_AFTER + backoff::RESET_FAILURES_AFTER);
    assert_eq!(replica.failures, 3);
}

#[test]
fn a_process_that_listens_late_is_inspected_again() {
    let mut replica = serving_replica();
    replica.desired = Some(Arc::new(DesiredReplica {
        readiness: Some(crate::reconciler::health::default_readiness()),
        ..crate::reconciler::run::tests::module_replica(&[])
    }));

    replica.mark_running(None, START, START);
    fail_probes(&mut replica, 3);
    inspect_sockets(&mut replica, &[]);
    fail_probes(&mut replica, 3);
    inspect_sockets(&mut replica, &["127.0.0.1:8000"]);
    let Some(ReplicaError { cause: Cause::ProbeFailing { listening, .. }, .. }) = &replica.error else {
        panic!("{:?}", replica.error)
    };
    assert_eq!(listening.as_deref(), Some(&["127.0.0.1:8000".parse().unwrap()][..]));
}

#[test]
fn a_restart_that_the_engine_refuses_is_tried_again() {
    let mut replica = serving_replica();
    replica.stage = Stage::Busy(ActionId(9), PendingOperation::Restarting);
    let no_engine = Cause::NoEngine { reason: "connection refused".to_owned() };
    replica.handle_result(ActionId(9), ActionResult::Failed(no_engine.clone()), START);
    assert_eq!(replica.phase(), Phase::BackOff);
    assert!(replica.holds_volumes(), "it may be running");
    assert_eq!(replica.next_operation(START), None);

    let (due, _) = replica.deadline().unwrap();
    assert_eq!(replica.next_operation(due), Some(NextOperation::Restart));
    assert_eq!(replica.error.map(|error| error.cause), Some(no_engine));
}

#[test]
fn an_exit_during_an_engine_outage_is_a_failure_only_with_an_error_code() {
    let later = START + Duration::from_secs(60);
    for (code, expected) in [
        (SIGTERMED, (Some(ExitReason::WithEngine), 0)),
        (0, (Some(ExitReason::WithEngine), 0)),
        (1, (Some(ExitReason::ProcessExited), 1)),
    ] {
        let mut replica = serving_replica();
        replica.handle_discovery(None, exited(code), later);
        assert_eq!(exit_reason_and_failures(&replica), expected, "{code}");
    }

    // The very first list implies nothing about when or why the replica exited.
    let mut replica = serving_replica();
    replica.stage = Stage::Unknown;
    replica.handle_discovery(None, exited(SIGTERMED), later);
    assert_eq!(exit_reason_and_failures(&replica), (Some(ExitReason::ProcessExited), 1));
}

#[test]
fn an_exit_before_the_boot_is_no_failure_whatever_its_code() {
    let uptime_before_reboot = Some(Duration::from_secs(90));
    for code in [0, 1, SIGKILLED, EXIT_BY_POWER_LOSS] {
        let mut replica = container_with_policy("always", Stage::Unknown);
        let exited = Exited { code, is_interrupted: true, uptime_before_reboot, ..Exited::default() };
        replica.handle_discovery(None, Condition::Exited(exited), START);

        assert_eq!(exit_reason_and_failures(&replica), (Some(ExitReason::WithEngine), 0), "{code}");
        assert!(matches!(replica.last_exit, Some(Exit { ended_by_reboot: true, after_ms: 90_000, .. })), "{code}");
        assert!(matches!(replica.stage, Stage::BackOff { until: START, .. }), "{code}");
    }
}

#[test]
fn the_age_of_a_replica_survives_a_restart_of_orca_but_not_of_its_process() {
    let ready_since = START + Duration::from_secs(5);
    let now = START + Duration::from_secs(600);
    for (started_at, expected) in [(START, ready_since), (START + Duration::from_secs(300), now)] {
        let mut replica = serving_replica();
        replica.stage = Stage::Unknown;
        replica.previous_ready_since = Some(ready_since);
        replica.mark_running(None, started_at, now);

        assert_eq!(replica.phase(), Phase::Ready);
        assert_eq!(replica.report().since, expected);
    }
}

#[test]
fn setup_errors_are_cleared_when_the_replica_starts() {
    let mut replica = serving_replica();

    set_busy(&mut replica, PendingOperation::Fetching);
    let cause = Cause::PullFailed { image: "web:1".to_owned(), reason: "EOF".to_owned(), present: false };
    replica.handle_result(ActionId(9), ActionResult::Failed(cause), START);
    set_busy(&mut replica, PendingOperation::Fetching);
    assert!(replica.error.is_some());
    let fetched = ActionResult::Fetched { image: "web:1".to_owned(), digest: None, pulled: None };
    replica.handle_result(ActionId(9), fetched, START);
    assert_eq!(replica.error, None);

    replica.wait_for_volume("web/data".to_owned(), ReplicaId(7), START);
    set_busy(&mut replica, PendingOperation::Starting);
    assert!(replica.error.is_some());
    replica.handle_result(ActionId(9), ActionResult::Started { address: None, has_healthcheck: false }, START);
    assert_eq!(replica.error, None);
    // The previous exit is reported until the replica is ready.
    replica.handle_exit(Exited { code: 1, ..Exited::default() }, START);
    replica.desired = Some(Arc::new(DesiredReplica {
        readiness: Some(crate::reconciler::health::default_readiness()),
        ..crate::reconciler::run::tests::module_replica(&[])
    }));
    set_busy(&mut replica, PendingOperation::Starting);
    replica.handle_result(ActionId(9), ActionResult::Started { address: None, has_healthcheck: false }, START);
    assert_eq!(replica.error.map(|error| error.cause), Some(Cause::Exited));
}

fn engine_unavailable() -> ActionResult {
    ActionResult::Failed(Cause::NoEngine { reason: "connection refused".to_owned() })
}

#[test]
fn an_exit_just_before_an_engine_outage_is_attributed_to_the_engine() {
    for (pause, expected) in [
        (Duration::from_secs(2), (Some(ExitReason::WithEngine), 0)),
        (ENGINE_STOP_MAX * 2, (Some(ExitReason::ProcessExited), 1)),
    ] {
        let mut replica = serving_replica();
        replica.handle_exit(Exited { code: SIGTERMED, ..Exited::default() }, START + Duration::from_secs(60));
        assert_eq!(exit_reason_and_failures(&replica), (Some(ExitReason::ProcessExited), 1));
        let now = START + Duration::from_secs(60) + pause;
        replica.stage = Stage::Busy(ActionId(9), PendingOperation::Starting);
        replica.handle_result(ActionId(9), engine_unavailable(), now);
        assert_eq!(exit_reason_and_failures(&replica), expected);
    }
}
