use orca_model::desired::{DesiredReplica, Workload};
use orca_model::id::{DesiredStateVersion, Label, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::route::RouteKey;
use orca_model::spec::Deploy;

use super::*;
use crate::reconciler::tests::{add_serving_replica, container};
use crate::reconciler::{ActionResult, Condition, DiscoveredReplica, Exited, RuntimeEvent};

const START: Timestamp = Timestamp(1_000_000);
const FIRST: ReplicaId = ReplicaId(1);
const SECOND: ReplicaId = ReplicaId(2);

/// A node whose replicas are running when its machine begins to shut down.
struct Fixture {
    node: Reconciler,
    now: Timestamp,
    has_leader: bool,
    in_flight: SortedMap<ReplicaId, InFlight>,
    stopped: Vec<ReplicaId>,
}

impl Fixture {
    fn new(desired: DesiredState) -> Fixture {
        let running = Condition::Running { address: "10.0.0.2:80".parse().ok(), since: START, has_healthcheck: false };
        let node = start_node(desired, &running);
        let now = START + Duration::from_secs(10);

        let mut fixture = Fixture { node, now, has_leader: true, in_flight: SortedMap::new(), stopped: Vec::new() };
        fixture.node.handle_timeout(now);
        fixture.finish_actions();
        fixture.node.handle_shutdown(now);
        fixture
    }

    /// Lets this time pass, and returns the replicas that have been stopped so far.
    fn advance(&mut self, duration: Duration) -> Vec<ReplicaId> {
        self.now = self.now + duration;
        // A withdrawal, its tables and the stop each take one round.
        for _ in 0..3 {
            self.node.handle_shutdown_progress(self.has_leader, &self.in_flight, self.now);
            self.finish_actions();
        }
        self.stopped.clone()
    }

    fn finish_actions(&mut self) {
        while let Some(action) = self.node.poll_action() {
            let result = match action.task {
                Task::Apply { tables, generation, .. } => ActionResult::Applied { number: tables.number, generation },
                Task::Stop { replica, .. } => {
                    self.stopped.push(replica);
                    ActionResult::Stopped
                }
                Task::Probe { .. } if !self.node.is_shutting_down() => ActionResult::Probed(Ok(())),
                other => panic!("{other:?}"),
            };
            self.node.handle_results([(action.id, result)], self.now);
        }
    }

    fn send_step(&mut self, id: ReplicaId, step: ShutdownStep) {
        let mut desired = self.node.desired().clone();
        desired.number.count += 1;
        Arc::make_mut(desired.replicas.get_mut(&id).unwrap()).shutdown_step = Some(step);
        self.node.handle_desired_state(desired, self.now);
    }

    fn phase(&self, id: ReplicaId) -> Phase {
        self.node.observed().0[&id].phase
    }
}

fn start_node(desired: DesiredState, condition: &Condition) -> Reconciler {
    let discovered = desired.replicas.iter().map(|(id, replica)| DiscoveredReplica {
        replica: *id,
        service: replica.service.clone(),
        revision: replica.revision,
        digest: None,
        condition: condition.clone(),
    });
    let event = RuntimeEvent::ReplicaList(discovered.collect());

    let mut node = Reconciler::new(Some(desired), START);
    node.handle_clock(START, START);
    node.handle_runtime_event(event, START);
    node
}

fn name(service: &str) -> ServiceName {
    format!("shop/{service}").parse().unwrap()
}

fn with_data(service: &str) -> DesiredReplica {
    DesiredReplica { service: name(service), port: Some(80), ..container() }
}

fn without_data(service: &str, depends_on: &[&str]) -> DesiredReplica {
    let mut replica = with_data(service);
    replica.depends_on = depends_on.iter().map(|dependency| Label::new(dependency).unwrap()).collect();
    if let Workload::Container(container) = &mut replica.workload {
        container.volumes.clear();
    }
    replica
}

fn job(depends_on: &[&str]) -> DesiredReplica {
    DesiredReplica { phase: DesiredPhase::RunOnce, port: None, ..without_data("report", depends_on) }
}

fn has_ended_by_reboot(node: &Reconciler) -> bool {
    node.observed().0[&FIRST].last_exit.as_ref().unwrap().ended_by_reboot
}

/// A desired state with these replicas, numbered from 1.
fn desired(replicas: Vec<DesiredReplica>) -> DesiredState {
    let replicas = (1..).map(ReplicaId).zip(replicas.into_iter().map(Arc::new)).collect();
    DesiredState { number: DesiredStateVersion { term: 1, count: 1 }, replicas, ..DesiredState::default() }
}

#[test]
fn a_database_serves_until_its_caller_has_drained_and_stopped() {
    let mut fixture = Fixture::new(desired(vec![without_data("web", &[]), with_data("db")]));
    fixture.send_step(FIRST, ShutdownStep::Drain);
    fixture.send_step(SECOND, ShutdownStep::Drain);
    assert_eq!(fixture.advance(Duration::from_secs(10)), []);
    assert_eq!([fixture.phase(FIRST), fixture.phase(SECOND)], [Phase::Stopping, Phase::Ready]);

    fixture.send_step(FIRST, ShutdownStep::Stop);
    assert_eq!(fixture.advance(Duration::ZERO), [FIRST]);
    assert_eq!(fixture.phase(SECOND), Phase::Stopping);
    assert!(!fixture.node.is_shutdown_complete());

    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT), [FIRST, SECOND]);
    assert!(fixture.node.is_shutdown_complete());
    assert_eq!(fixture.node.poll_timeout(), None);
}

#[test]
fn a_replica_without_a_port_also_waits_for_its_drain() {
    let mut fixture = Fixture::new(desired(vec![DesiredReplica { port: None, ..without_data("api", &[]) }]));
    fixture.send_step(FIRST, ShutdownStep::Drain);
    assert_eq!(fixture.advance(Duration::from_secs(10)), []);

    fixture.send_step(FIRST, ShutdownStep::Stop);
    assert_eq!(fixture.advance(Duration::ZERO), [FIRST]);
}

#[test]
fn the_wait_for_a_successor_is_limited() {
    let mut fixture = Fixture::new(desired(vec![without_data("web", &[])]));
    fixture.send_step(FIRST, ShutdownStep::AwaitSuccessor);
    fixture.advance(SUCCESSOR_WAIT_MAX / 2);
    assert_eq!(fixture.phase(FIRST), Phase::Ready);

    fixture.advance(SUCCESSOR_WAIT_MAX / 2);
    assert_eq!(fixture.phase(FIRST), Phase::Stopping);
}

#[test]
fn without_a_leader_only_the_requests_of_the_local_proxy_delay_the_stop() {
    let mut fixture = Fixture::new(desired(vec![without_data("web", &[])]));
    fixture.send_step(FIRST, ShutdownStep::AwaitSuccessor);
    fixture.has_leader = false;
    fixture.in_flight.insert(FIRST, InFlight { requests: 3, connections: 2, ..InFlight::default() });
    assert_eq!(fixture.advance(LEADER_WAIT_MAX), []);

    fixture.in_flight.insert(FIRST, InFlight { requests: 2, connections: 2, ..InFlight::default() });
    assert_eq!(fixture.advance(Duration::ZERO), [FIRST]);
}

#[test]
fn a_leader_that_sends_no_steps_gets_the_whole_drain_timeout() {
    let mut fixture = Fixture::new(desired(vec![without_data("web", &[])]));
    fixture.advance(LEADER_WAIT_MAX);
    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT / 2), []);
    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT / 2), [FIRST]);
}

#[test]
fn a_job_has_its_drain_timeout_to_finish_and_its_exit_is_reported() {
    let mut fixture = Fixture::new(desired(vec![job(&[])]));
    fixture.send_step(FIRST, ShutdownStep::Drain);
    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT / 2), []);
    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT / 2), [FIRST]);
    assert!(fixture.node.is_shutdown_complete());

    fixture.node.handle_runtime_event(RuntimeEvent::Exited { replica: FIRST, exited: Exited::default() }, fixture.now);
    assert_eq!(fixture.phase(FIRST), Phase::Ended);
    assert!(has_ended_by_reboot(&fixture.node));
}

#[test]
fn a_job_that_finishes_before_its_stop_is_not_interrupted() {
    let mut fixture = Fixture::new(desired(vec![job(&[])]));
    fixture.send_step(FIRST, ShutdownStep::Drain);
    assert_eq!(fixture.advance(Deploy::DRAIN_TIMEOUT / 2), []);

    fixture.node.handle_runtime_event(RuntimeEvent::Exited { replica: FIRST, exited: Exited::default() }, fixture.now);
    assert!(!has_ended_by_reboot(&fixture.node));
}

#[test]
fn a_job_whose_exit_is_found_after_the_boot_is_interrupted() {
    let uptime_before_reboot = Some(Duration::from_secs(40));
    let exited = Exited { is_interrupted: true, uptime_before_reboot, ..Exited::default() };

    assert!(has_ended_by_reboot(&start_node(desired(vec![job(&[])]), &Condition::Exited(exited))));
}

#[test]
fn a_service_with_routes_stops_after_a_job_that_depends_on_it() {
    let mut desired = desired(vec![job(&["api"]), without_data("api", &[])]);
    desired.tables.routes.insert(RouteKey::try_from("api.test/".to_owned()).unwrap(), name("api"));

    assert!(order::ranks(&desired)[&SECOND] > StopRank::default());
}

#[test]
fn dependencies_take_precedence_over_routes_and_data() {
    let services = ["db", "cache", "web", "worker", "api"];
    let mut desired = desired(vec![
        with_data("db"),
        without_data("cache", &[]),
        without_data("web", &[]),
        without_data("worker", &["api"]),
        without_data("api", &["cache"]),
    ]);
    for service in ["web", "api"] {
        desired.tables.routes.insert(RouteKey::try_from(format!("{service}.test/")).unwrap(), name(service));
    }

    let ranks = order::ranks(&desired);
    let ordered: SortedMap<&StopRank, &str> = ranks.values().zip(services).collect();
    assert_eq!(ordered.into_values().collect::<Vec<_>>(), ["web", "worker", "api", "cache", "db"]);
}

#[test]
fn the_checkpoint_keeps_the_routes_of_withdrawn_replicas_but_not_of_those_that_the_leader_stopped() {
    let mut before = desired(Vec::new());
    add_serving_replica(&mut before, FIRST.0, "10.0.0.2:8080");
    add_serving_replica(&mut before, SECOND.0, "10.0.0.3:8080");

    let mut withdrawn = before.clone();
    Arc::make_mut(withdrawn.replicas.get_mut(&SECOND).unwrap()).phase = DesiredPhase::Stop;
    for upstream in withdrawn.tables.services.values_mut().map(Arc::make_mut) {
        upstream.leaving = upstream.backends.drain(..).map(|backend| (backend.replica, Duration::ZERO)).collect();
    }

    let stored = checkpoint_for_next_boot(&withdrawn, &before.tables).tables.services;
    assert_eq!(stored[&name("web-r1")], before.tables.services[&name("web-r1")]);
    assert!(stored[&name("web-r2")].backends.is_empty());
}
