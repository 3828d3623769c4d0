use std::sync::Arc;

use orca_config::toml::{SourceFile, project};
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, CommandResult, Entry, NewNode};
use orca_model::event::{Actor, EventKind};
use orca_model::id::{Label, NodeId};
use orca_model::report::replica::{HostFacts, NodeReport, ReplicaReport, RunReport};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::{LastRun, Placement, State};

use super::*;
use crate::apply::Apply as _;
use crate::inventory::{DEAD_AFTER, Inventory};
use crate::plan::{plan, route};

const CRON: &str = "*/10 * * * *";
const R1: ReplicaId = ReplicaId(1);
const R2: ReplicaId = ReplicaId(2);

fn minute(minute: u64) -> Timestamp {
    Timestamp(minute * 60_000)
}

fn job() -> ServiceName {
    ServiceName::new(Label::new("app").unwrap(), Label::new("job").unwrap())
}

/// A cluster as its leader sees it. The service `app/job` has r1 on node 1 and r2 on node 2. Time starts at minute 1.
struct TestCluster {
    state: State,
    inventory: Inventory,
    now: Timestamp,
    index: u64,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut cluster =
            TestCluster { state: State::default(), inventory: Inventory::new(minute(1)), now: minute(1), index: 0 };
        for name in ["n1", "n2"] {
            cluster.apply(Command::Admit(NewNode::server(name, "", SealingPublicKey(OpaqueBytes(Vec::new())))));
        }

        cluster.deploy(CRON);
        cluster.report_all(Phase::Ready, &[]);
        while cluster.state.placements.len() < 2 {
            cluster.decide();
            cluster.report_all(Phase::Ready, &[]);
        }

        for _ in 0..5 {
            cluster.decide();
        }

        assert!(cluster.state.services[&job()].rollout.is_none(), "the rollout has finished");
        cluster
    }

    fn deploy(&mut self, cron: &str) {
        let text = format!(
            "[[service]]\nname = \"job\"\nmodule = \"a.wasm\"\nreplicas = 2\ntriggers = [\"cron:{cron}\"]\n\
                 [service.deploy]\nmax_surge = 2"
        );

        let file = SourceFile { name: "service.toml".to_owned(), text };
        let mut project = project(&file, &Label::new("app").unwrap()).unwrap_or_else(|errors| panic!("{errors:?}"));
        for service in project.services.values_mut() {
            if let orca_model::spec::Source::Module(module) = &mut service.source {
                module.digest = Some("0".repeat(64));
            }
        }

        self.apply(Command::PutServices(PutServices {
            project: project.name,
            services: project.services,
            prune: false,
            replace: true,
            if_generation: None,
            settings: None,
            cancels_removal: true,
            allocates_addresses: false,
            record: None,
            secrets: None,
            images: SortedMap::new(),
            built_images: SortedMap::new(),
            resolved_images: SortedMap::new(),
            may_move_data: false,
            host_nodes: Default::default(),
        }));
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        let entry = Entry { at: self.now, actor: Actor::Orca, source: None, command };
        let applied = self.state.apply(self.index, entry);
        assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
    }

    /// Makes every node report this phase for all its replicas, and these run states.
    fn report_all(&mut self, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        for node in nodes {
            self.report_node(node, phase, runs);
        }
    }

    fn report_node(&mut self, node: NodeId, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
        let placements = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
        let replicas = placements
            .map(|(id, placement)| (*id, Arc::new(self.replica_report(*id, placement, phase, runs))))
            .collect();
        let facts = HostFacts { memory: orca_model::resource::Memory(1 << 30), ..HostFacts::default() };
        self.inventory.record(node, NodeReport { at: self.now, replicas, facts, ..NodeReport::default() }, self.now);
    }

    fn replica_report(
        &self,
        id: ReplicaId,
        placement: &Placement,
        phase: Phase,
        runs: &[(ReplicaId, Timestamp, RunState)],
    ) -> ReplicaReport {
        ReplicaReport {
            runs: runs
                .iter()
                .filter(|(replica, ..)| *replica == id)
                .map(|(_, due, state)| (CRON.to_owned(), RunReport { due: *due, state: state.clone() }))
                .collect(),
            ..ReplicaReport::minimal(placement.service.clone(), placement.revision, phase, self.now)
        }
    }

    fn next_wakeup(&self) -> Option<Timestamp> {
        self.with_view(|view| deadline(view, &view.state.services.iter().collect::<Vec<_>>())).map(|(at, _)| at)
    }

    fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
        let sent = self.state.nodes.keys().map(|node| (*node, Default::default())).collect();
        let state = &self.state;
        let inventory = &self.inventory;
        let recent = &SortedMap::new();
        read(View { state, inventory, sent_versions: &sent, recent_traffic: recent, now: self.now })
    }

    /// Runs the planner, applies its steps, and returns a summary of those that concern schedules.
    fn decide(&mut self) -> Vec<String> {
        let planned = self
            .with_view(|view| plan(view, &route::tables(view), crate::plan::cause::debug_explanation, Duration::ZERO));
        let decisions = planned.steps.iter().filter_map(|step| match step {
            Step::Schedule { next, .. } => Some(format!("schedules {next:?}")),
            Step::Run { due, replica, .. } => Some(format!("{replica} runs minute {}", due.0 / 60_000)),
            Step::FinishRun { due, end_reason, .. } => Some(format!("run of minute {} {end_reason:?}", due.0 / 60_000)),
            Step::ResetSchedule { next, .. } => Some(format!("next run at minute {}", next.0 / 60_000)),
            Step::Skip { due, reason, .. } => Some(format!("skipped from minute {}: {reason}", due.0 / 60_000)),
            _ => None,
        });

        let decisions = decisions.collect();
        let has_changes = planned.steps.iter().any(|step| !matches!(step, Step::Complete { .. }));
        if has_changes {
            let command =
                Command::ApplyPlan { parent: planned.parent, steps: planned.steps, announcements: Vec::new() };
            self.apply(command);
        }

        decisions
    }

    /// Sets the monotonic time.
    fn at(&mut self, now: Timestamp) -> &mut TestCluster {
        self.now = now;
        self
    }

    fn set_wall_clock(&mut self, wall_time: Timestamp) -> &mut TestCluster {
        self.inventory.record_clock(wall_time, self.now);
        self
    }

    /// Starts a new leader, which has no reports from the nodes yet.
    fn change_leader(&mut self) {
        self.inventory = Inventory::new(self.now);
    }

    fn last_run(&self) -> Option<LastRun> {
        self.state.services[&job()].schedules[CRON].last.clone()
    }
}

#[test]
fn a_due_time_runs_on_one_replica_and_the_next_waits_for_it() {
    let mut cluster = TestCluster::new();
    assert_eq!(cluster.at(minute(9)).decide(), [""; 0]);

    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.at(minute(11)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Running)]);
    assert_eq!(cluster.decide(), [""; 0]);

    // The run lasts beyond the next due time.
    cluster.at(minute(20)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Running)]);
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.at(minute(22)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    assert_eq!(cluster.decide(), ["run of minute 10 Done"]);
    assert_eq!(cluster.decide(), ["r1 runs minute 20"]);

    cluster.at(minute(35)).report_all(Phase::Ready, &[(R1, minute(20), RunState::Running)]);
    assert_eq!(cluster.decide(), ["skipped from minute 30: the previous run was still running on r1"]);
}

#[test]
fn a_new_leader_does_not_reassign_a_run() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);

    cluster.change_leader();
    cluster.report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), [""; 0]);

    // Reports of an older or unassigned run are ignored.
    cluster.report_all(Phase::Ready, &[(R1, minute(0), RunState::Done)]);
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.report_all(Phase::Ready, &[(R1, minute(10), RunState::Unknown)]);
    assert_eq!(
        cluster.decide(),
        [r#"run of minute 10 Unknown { reason: "the agent of n1 restarted in the meantime" }"#]
    );
    assert_eq!(cluster.decide(), [""; 0]);
}

#[test]
fn a_run_that_a_busy_replica_could_not_start_is_skipped_and_not_failed() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);
    let busy = RunState::NotStarted { reason: "all 1 instances are busy".to_owned() };
    cluster.at(minute(15)).report_all(Phase::Ready, &[(R1, minute(10), busy)]);
    assert_eq!(cluster.decide(), [r#"run of minute 10 Skipped { reason: "r1: all 1 instances are busy" }"#]);
}

#[test]
fn a_run_avoids_unready_replicas_and_waits_if_none_is_ready() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    cluster.report_node(NodeId(1), Phase::Unready, &[]);
    assert_eq!(cluster.decide(), ["r2 runs minute 10"]);

    cluster.report_all(Phase::Unready, &[(R2, minute(10), RunState::Failed { reason: "trap".to_owned() })]);
    assert_eq!(cluster.decide(), [r#"run of minute 10 Failed { reason: "trap" }"#]);

    cluster.at(minute(20)).report_all(Phase::Unready, &[]);
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.at(minute(24)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 20"]);

    cluster.report_all(Phase::Ready, &[(R1, minute(20), RunState::Done)]);
    cluster.decide();
    cluster.at(minute(30)).report_all(Phase::Unready, &[]);
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.at(minute(35)).report_all(Phase::Unready, &[]);
    assert_eq!(cluster.decide(), ["skipped from minute 30: NoReadyReplica"]);

    cluster.report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), [""; 0]);
    assert_eq!(cluster.last_run().map(|last| last.due), Some(minute(30)));
}

#[test]
fn only_the_newest_run_that_was_due_without_a_leader_starts_late() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(13)).change_leader();
    cluster.report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);

    cluster.report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    cluster.decide();
    cluster.at(minute(43)).change_leader();
    cluster.report_all(Phase::Ready, &[]);
    assert_eq!(
        cluster.decide(),
        ["skipped from minute 20: the cluster had no leader at that time", "r1 runs minute 40"]
    );

    cluster.report_all(Phase::Ready, &[(R1, minute(40), RunState::Done)]);
    cluster.decide();
    cluster.at(minute(59)).change_leader();
    cluster.report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["skipped from minute 50: the cluster had no leader at that time"]);

    let skipped = cluster.state.events.iter().filter(|event| event.kind == EventKind::ScheduleSkipped).count();
    assert_eq!(skipped, 2);
}

#[test]
fn a_run_on_a_dead_node_is_not_reassigned() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);
    cluster.at(minute(10) + DEAD_AFTER).report_node(NodeId(2), Phase::Ready, &[]);
    assert_eq!(cluster.decide(), [""; 0], "the node is declared dead first");
    assert_eq!(cluster.decide(), [r#"run of minute 10 Unknown { reason: "n1 became unreachable" }"#]);
    cluster.report_node(NodeId(2), Phase::Ready, &[]);
    assert_eq!(cluster.decide(), [""; 0]);
}

#[test]
fn a_run_interrupted_by_the_removal_of_its_service_is_reported() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);

    cluster.apply(Command::Remove { service: job(), volumes: false });
    assert_eq!(cluster.decide(), ["schedules {}"]);

    // The drain timeout expires, and the replicas are removed.
    cluster.state.placements.clear();
    assert_eq!(cluster.decide(), [r#"run of minute 10 Unknown { reason: "r1 no longer exists" }"#]);

    let events: Vec<_> = cluster.state.events.iter().rev().take(2).map(|event| event.kind).collect();
    assert_eq!(events, [EventKind::ServiceRemoved, EventKind::ScheduleFailed]);
}

#[test]
fn an_active_run_counts_as_a_request_in_flight() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(10)).report_all(Phase::Ready, &[]);
    cluster.decide();
    assert_eq!(cluster.with_view(|view| (view.in_flight(R1), view.in_flight(R2))), (1, 0));
}

#[test]
fn the_first_run_is_due_after_the_schedule_was_deployed_or_started() {
    let mut cluster = TestCluster::new();
    cluster.at(minute(15)).deploy("*/20 * * * *");
    assert_eq!(cluster.decide(), [r#"schedules {"*/20 * * * *": Some(1200.000s)}"#]);
    cluster.at(minute(17)).apply(Command::Stop { service: job() });
    assert_eq!(cluster.decide(), ["schedules {}"]);
    cluster.at(minute(61)).apply(Command::Start { service: job() });
    assert_eq!(cluster.decide(), [r#"schedules {"*/20 * * * *": Some(4800.000s)}"#]);
}

#[test]
fn the_leader_wakes_when_a_run_is_due_and_when_its_start_deadline_passes() {
    let mut cluster = TestCluster::new();
    assert_eq!(cluster.next_wakeup(), Some(minute(10)));
    cluster.at(minute(10)).report_all(Phase::Unready, &[]);
    assert_eq!(cluster.next_wakeup(), Some(minute(15)));
    cluster.at(minute(10) + Duration::from_secs(1)).report_all(Phase::Ready, &[]);
    cluster.decide();
    assert_eq!(cluster.next_wakeup(), Some(minute(20)));
}

#[test]
fn the_next_due_time_is_strictly_after_the_given_time() {
    assert_eq!(next_after("* * * * *", Timestamp(0)), Some(minute(1)));
    assert_eq!(next_after("* * * * *", Timestamp(60_000 - 1)), Some(minute(1)));
    assert_eq!(next_after("0 9 * * *", Timestamp(0)), Some(minute(9 * 60)));
    assert_eq!(next_after("0 0 30 2 *", Timestamp(0)), None);
}

#[test]
fn a_clock_change_neither_suspends_a_schedule_nor_repeats_a_run() {
    let mut cluster = TestCluster::new();
    cluster.set_wall_clock(minute(1)).at(minute(300)).set_wall_clock(minute(300)).report_all(Phase::Ready, &[]);
    cluster.decide();
    cluster.decide();
    cluster.report_all(Phase::Ready, &[(R1, minute(300), RunState::Done)]);
    assert_eq!(cluster.decide(), ["run of minute 300 Done"]);

    // The clock is set back by hours, so nothing would run until it catches up.
    cluster.at(minute(301)).set_wall_clock(minute(121)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["next run at minute 130"]);

    assert_eq!(cluster.next_wakeup(), Some(minute(310)), "the leader sleeps by the monotonic clock");
    assert_eq!(cluster.decide(), [""; 0]);

    cluster.at(minute(310)).set_wall_clock(minute(130)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 130"]);

    cluster.report_all(Phase::Ready, &[(R1, minute(130), RunState::Done)]);
    assert_eq!(cluster.decide(), ["run of minute 130 Done"]);

    // The clock is set forward again. Due times that were already decided do not run again.
    cluster.at(minute(312)).set_wall_clock(minute(302)).report_all(Phase::Ready, &[]);
    let skipped = "skipped from minute 140: the clock was set forward past this time, from 1970-01-01 02:12 UTC to \
                    1970-01-01 05:02 UTC";
    assert_eq!(cluster.decide(), [skipped]);

    cluster.at(minute(320)).set_wall_clock(minute(310)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 310"]);

    cluster.report_all(Phase::Ready, &[(R1, minute(310), RunState::Done)]);
    cluster.decide();
    // The clock jumps past undecided due times. The newest runs, and the first records why it was skipped.
    cluster.at(minute(321)).set_wall_clock(minute(402)).report_all(Phase::Ready, &[]);
    let skipped = "skipped from minute 320: the clock was set forward past this time, from 1970-01-01 05:11 UTC to \
                    1970-01-01 06:42 UTC";
    assert_eq!(cluster.decide(), [skipped, "r1 runs minute 400"]);

    let events = cluster.state.events.iter().filter(|event| event.kind == EventKind::ClockSet);
    assert_eq!(events.count(), 3, "each clock change is an event");
}

#[test]
fn a_clock_that_is_set_back_a_little_runs_nothing_twice() {
    let mut cluster = TestCluster::new();
    cluster.set_wall_clock(minute(1)).at(minute(10)).set_wall_clock(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), ["r1 runs minute 10"]);

    cluster.report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    cluster.decide();
    cluster.at(minute(11)).set_wall_clock(minute(5)).report_all(Phase::Ready, &[]);
    assert_eq!(cluster.decide(), [""; 0], "the run at minute 20 is not far away");

    for (cron, due, wall_time, next) in [
        ("0 3 * * *", 27 * 60, 2 * 60 + 50, None),
        ("0 3 * * *", 51 * 60, 2 * 60 + 50, Some(3 * 60)),
        ("0 3 * * *", 27 * 60, 3 * 60 + 10, None),
        ("* * * * *", 302, 299, Some(300)),
        ("* * * * *", 302, 300, None),
        ("0 * * * *", 600, 470, Some(480)),
        ("0 * * * *", 600, 481, None),
    ] {
        let record = ScheduleRecord { next: Some(minute(due)), ..ScheduleRecord::default() };
        assert_eq!(due_after_clock_reset(cron, &record, minute(wall_time)), next.map(minute), "{cron} {wall_time}");
    }
}
