use std::collections::BTreeMap;
use std::sync::Arc;

use orca_config::toml::{SourceFile, project};
use orca_model::command::put::PutServices;
use orca_model::command::{Applied, Command, Entry, NewNode};
use orca_model::event::{Actor, EventKind};
use orca_model::id::{Label, NodeId};
use orca_model::report::replica::{HostFacts, Observed, ReplicaReport, RunReport};
use orca_model::secret::{Opaque, SealingPublicKey};
use orca_model::state::{LastRun, State};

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

/// `app/job` with r1 on node 1 and r2 on node 2, starting at minute 1, and the current leader.
struct World {
    state: State,
    inventory: Inventory,
    now: Timestamp,
    index: u64,
}

impl World {
    fn new() -> World {
        let mut world =
            World { state: State::default(), inventory: Inventory::new(minute(1)), now: minute(1), index: 0 };
        for name in ["n1", "n2"] {
            world.apply(Command::Admit(NewNode::server(name, "", SealingPublicKey(Opaque(Vec::new())))));
        }

        world.put(CRON);
        world.report_all(Phase::Ready, &[]);
        while world.state.placements.len() < 2 {
            world.decide();
            world.report_all(Phase::Ready, &[]);
        }

        for _ in 0..5 {
            world.decide();
        }

        assert!(world.state.services[&job()].rollout.is_none(), "it has settled");
        world
    }

    fn put(&mut self, cron: &str) {
        let text = format!(
            "[[service]]\nname = \"job\"\nmodule = \"a.wasm\"\nreplicas = 2\ntriggers = [\"cron:{cron}\"]\n\
                 [service.deploy]\nmax_surge = 2"
        );

        let file = SourceFile { name: "service.toml".to_owned(), text };
        let mut project = project(&file, &Label::new("app").unwrap()).unwrap_or_else(|found| panic!("{found:?}"));
        for service in project.services.values_mut() {
            if let orca_model::spec::Source::Module(module) = &mut service.source {
                module.digest = Some("0".repeat(64));
            }
        }

        let prune = false;
        let replace = true;
        let if_generation = None;

        self.apply(Command::PutServices(PutServices {
            project: project.name,
            services: project.services,
            prune,
            replace,
            if_generation,
            settings: None,
            cancels_removal: true,
            addresses: false,
            images: BTreeMap::new(),
            built: BTreeMap::new(),
            resolved: BTreeMap::new(),
        }));
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        let entry = Entry { at: self.now, actor: Actor::Orca, source: None, command };
        let applied = self.state.apply(self.index, entry);
        assert!(matches!(applied, Applied::Done { .. }), "{applied:?}");
    }

    /// Makes every node report this phase for all its replicas, and these run states.
    fn report_all(&mut self, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        for node in nodes {
            self.report_node(node, phase, runs);
        }
    }

    fn report_node(&mut self, node: NodeId, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
        let report = |id: ReplicaId, placement: &orca_model::state::Placement| ReplicaReport {
            runs: runs
                .iter()
                .filter(|(replica, ..)| *replica == id)
                .map(|(_, due, state)| (CRON.to_owned(), RunReport { due: *due, state: state.clone() }))
                .collect(),
            ..ReplicaReport::minimal(placement.service.clone(), placement.revision, phase, self.now)
        };

        let placements = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
        let replicas = placements.map(|(id, placement)| (*id, Arc::new(report(*id, placement)))).collect();
        let facts = HostFacts { memory: orca_model::resource::Memory(1 << 30), ..HostFacts::default() };
        self.inventory.record(node, Observed { at: self.now, replicas, facts, ..Observed::default() }, self.now);
    }

    fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
        let sent = self.state.nodes.keys().map(|node| (*node, Default::default())).collect();
        let state = &self.state;
        let inventory = &self.inventory;
        let recent = &BTreeMap::new();
        read(View { state, inventory, sent: &sent, recent, now: self.now })
    }

    /// Applies and returns the leader's current decisions about schedules only.
    fn decide(&mut self) -> Vec<String> {
        let planned = self
            .with_view(|view| plan(view, &route::tables(view), crate::plan::cause::explain_by_debug, Duration::ZERO));
        let decisions = planned.steps.iter().filter_map(|step| match step {
            Step::Schedule { next, .. } => Some(format!("schedules {next:?}")),
            Step::Run { due, replica, .. } => Some(format!("{replica} runs that of {}", due.0 / 60_000)),
            Step::FinishRun { due, end_reason, .. } => Some(format!("that of {} {end_reason:?}", due.0 / 60_000)),
            Step::Reset { next, .. } => Some(format!("next is that of {}", next.0 / 60_000)),
            Step::Skip { due, reason, .. } => Some(format!("from {} skipped: {reason}", due.0 / 60_000)),
            _ => None,
        });

        let decisions = decisions.collect();
        let has_changes = planned.steps.iter().any(|step| !matches!(step, Step::Complete { .. }));
        if has_changes {
            let command = Command::Adopt { parent: planned.parent, steps: planned.steps, announcements: Vec::new() };
            self.apply(command);
        }

        decisions
    }

    fn at(&mut self, now: Timestamp) -> &mut World {
        self.now = now;
        self
    }

    /// Sets the wall clock.
    fn clock(&mut self, wall: Timestamp) -> &mut World {
        self.inventory.read_clock(wall, self.now);
        self
    }

    /// Starts a new leader, which receives the nodes' reports.
    fn change_leader(&mut self) {
        self.inventory = Inventory::new(self.now);
    }

    fn last(&self) -> Option<LastRun> {
        self.state.services[&job()].schedules[CRON].last.clone()
    }
}

#[test]
fn a_due_time_runs_on_one_replica_and_the_next_waits_for_it() {
    let mut world = World::new();
    assert_eq!(world.at(minute(9)).decide(), [""; 0]);

    world.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);
    assert_eq!(world.decide(), [""; 0]);

    world.at(minute(11)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Running)]);
    assert_eq!(world.decide(), [""; 0]);

    // The run lasts beyond the next due time.
    world.at(minute(20)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Running)]);
    assert_eq!(world.decide(), [""; 0]);

    world.at(minute(22)).report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    assert_eq!(world.decide(), ["that of 10 Done"]);
    assert_eq!(world.decide(), ["r1 runs that of 20"]);

    world.at(minute(35)).report_all(Phase::Ready, &[(R1, minute(20), RunState::Running)]);
    assert_eq!(world.decide(), ["from 30 skipped: the previous run was still running on r1"]);
}

#[test]
fn a_new_leader_does_not_reassign_a_run() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);

    world.change_leader();
    world.report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), [""; 0]);

    // Reports of an older or unassigned run are ignored.
    world.report_all(Phase::Ready, &[(R1, minute(0), RunState::Done)]);
    assert_eq!(world.decide(), [""; 0]);

    world.report_all(Phase::Ready, &[(R1, minute(10), RunState::Unknown)]);
    assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "the agent of n1 restarted in the meantime" }"#]);
    assert_eq!(world.decide(), [""; 0]);
}

#[test]
fn a_run_for_which_a_ready_replica_had_no_time_is_skipped_and_has_not_failed() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);
    let busy = RunState::NotStarted { reason: "all 1 instances are busy".to_owned() };
    world.at(minute(15)).report_all(Phase::Ready, &[(R1, minute(10), busy)]);
    assert_eq!(world.decide(), [r#"that of 10 Skipped { reason: "r1: all 1 instances are busy" }"#]);
}

#[test]
fn a_run_avoids_unready_replicas_and_waits_if_none_is_ready() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    world.report_node(NodeId(1), Phase::Unready, &[]);
    assert_eq!(world.decide(), ["r2 runs that of 10"]);

    world.report_all(Phase::Unready, &[(R2, minute(10), RunState::Failed { reason: "trap".to_owned() })]);
    assert_eq!(world.decide(), [r#"that of 10 Failed { reason: "trap" }"#]);

    world.at(minute(20)).report_all(Phase::Unready, &[]);
    assert_eq!(world.decide(), [""; 0]);

    world.at(minute(24)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 20"]);

    world.report_all(Phase::Ready, &[(R1, minute(20), RunState::Done)]);
    world.decide();
    world.at(minute(30)).report_all(Phase::Unready, &[]);
    assert_eq!(world.decide(), [""; 0]);

    world.at(minute(35)).report_all(Phase::Unready, &[]);
    assert_eq!(world.decide(), ["from 30 skipped: NoReadyReplica"]);

    world.report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), [""; 0]);
    assert_eq!(world.last().map(|last| last.due), Some(minute(30)));
}

#[test]
fn only_the_newest_run_that_was_due_without_a_leader_starts_late() {
    let mut world = World::new();
    world.at(minute(13)).change_leader();
    world.report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);

    world.report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    world.decide();
    world.at(minute(43)).change_leader();
    world.report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["from 20 skipped: the cluster had no leader at that time", "r1 runs that of 40"]);

    world.report_all(Phase::Ready, &[(R1, minute(40), RunState::Done)]);
    world.decide();
    world.at(minute(59)).change_leader();
    world.report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["from 50 skipped: the cluster had no leader at that time"]);

    let skipped = world.state.events.iter().filter(|event| event.kind == EventKind::ScheduleSkipped).count();
    assert_eq!(skipped, 2);
}

#[test]
fn a_run_on_a_dead_node_is_not_reassigned() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);
    world.at(minute(10) + DEAD_AFTER).report_node(NodeId(2), Phase::Ready, &[]);
    assert_eq!(world.decide(), [""; 0], "the node is declared dead first");
    assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "n1 became unreachable" }"#]);
    world.report_node(NodeId(2), Phase::Ready, &[]);
    assert_eq!(world.decide(), [""; 0]);
}

#[test]
fn a_run_interrupted_by_the_removal_of_its_service_is_reported() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);

    world.apply(Command::Remove { service: job(), volumes: false });
    assert_eq!(world.decide(), ["schedules {}"]);

    // Its drain time is over.
    world.state.placements.clear();
    assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "r1 no longer exists" }"#]);

    let events: Vec<_> = world.state.events.iter().rev().take(2).map(|event| event.kind).collect();
    assert_eq!(events, [EventKind::ServiceRemoved, EventKind::ScheduleFailed]);
}

#[test]
fn an_active_run_counts_as_a_request_in_flight() {
    let mut world = World::new();
    world.at(minute(10)).report_all(Phase::Ready, &[]);
    world.decide();
    assert_eq!(world.with_view(|view| (view.in_flight(R1), view.in_flight(R2))), (1, 0));
}

#[test]
fn a_schedule_counts_from_its_activation() {
    let mut world = World::new();
    world.at(minute(15)).put("*/20 * * * *");
    assert_eq!(world.decide(), [r#"schedules {"*/20 * * * *": Some(1200.000s)}"#]);
    world.at(minute(17)).apply(Command::Stop { service: job() });
    assert_eq!(world.decide(), ["schedules {}"]);
    world.at(minute(61)).apply(Command::Start { service: job() });
    assert_eq!(world.decide(), [r#"schedules {"*/20 * * * *": Some(4800.000s)}"#]);
}

#[test]
fn the_leader_is_woken_when_the_next_is_due_and_when_it_is_too_late() {
    let mut world = World::new();
    let next_wakeup = |world: &World| world.with_view(deadline).map(|(at, _)| at);
    assert_eq!(next_wakeup(&world), Some(minute(10)));
    world.at(minute(10)).report_all(Phase::Unready, &[]);
    assert_eq!(next_wakeup(&world), Some(minute(15)));
    world.at(minute(10) + Duration::from_secs(1)).report_all(Phase::Ready, &[]);
    world.decide();
    assert_eq!(next_wakeup(&world), Some(minute(20)));
}

#[test]
fn the_next_time_is_after_now() {
    assert_eq!(next_after("* * * * *", Timestamp(0)), Some(minute(1)));
    assert_eq!(next_after("* * * * *", Timestamp(60_000 - 1)), Some(minute(1)));
    assert_eq!(next_after("0 9 * * *", Timestamp(0)), Some(minute(9 * 60)));
    assert_eq!(next_after("0 0 30 2 *", Timestamp(0)), None);
}

#[test]
fn a_clock_change_neither_suspends_a_schedule_nor_repeats_a_run() {
    let mut world = World::new();
    world.clock(minute(1)).at(minute(300)).clock(minute(300)).report_all(Phase::Ready, &[]);
    world.decide();
    world.decide();
    world.report_all(Phase::Ready, &[(R1, minute(300), RunState::Done)]);
    assert_eq!(world.decide(), ["that of 300 Done"]);

    // The clock is set back by hours, so nothing would run until it catches up.
    world.at(minute(301)).clock(minute(121)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["next is that of 130"]);

    let next_wakeup = |world: &World| world.with_view(deadline).map(|(at, _)| at);
    assert_eq!(next_wakeup(&world), Some(minute(310)), "the leader sleeps by the steady time");
    assert_eq!(world.decide(), [""; 0]);

    world.at(minute(310)).clock(minute(130)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 130"]);

    world.report_all(Phase::Ready, &[(R1, minute(130), RunState::Done)]);
    assert_eq!(world.decide(), ["that of 130 Done"]);

    // The clock is set forward again. Due times that were already decided do not run again.
    world.at(minute(312)).clock(minute(302)).report_all(Phase::Ready, &[]);
    let past = "from 140 skipped: the clock was set forward past this time, from 1970-01-01 02:12 UTC to \
                    1970-01-01 05:02 UTC";
    assert_eq!(world.decide(), [past]);

    world.at(minute(320)).clock(minute(310)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 310"]);

    world.report_all(Phase::Ready, &[(R1, minute(310), RunState::Done)]);
    world.decide();
    // The clock jumps past undecided due times. The newest runs, and the first records why it was skipped.
    world.at(minute(321)).clock(minute(402)).report_all(Phase::Ready, &[]);
    let past = "from 320 skipped: the clock was set forward past this time, from 1970-01-01 05:11 UTC to \
                    1970-01-01 06:42 UTC";
    assert_eq!(world.decide(), [past, "r1 runs that of 400"]);

    let events = world.state.events.iter().filter(|event| event.kind == EventKind::ClockSet);
    assert_eq!(events.count(), 3, "each clock change is an event");
}

#[test]
fn a_clock_that_is_set_back_a_little_runs_nothing_twice() {
    let mut world = World::new();
    world.clock(minute(1)).at(minute(10)).clock(minute(10)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), ["r1 runs that of 10"]);

    world.report_all(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
    world.decide();
    world.at(minute(11)).clock(minute(5)).report_all(Phase::Ready, &[]);
    assert_eq!(world.decide(), [""; 0], "that of 20 is not far away");

    for (cron, due, wall, next) in [
        ("0 3 * * *", 27 * 60, 2 * 60 + 50, None),
        ("0 3 * * *", 51 * 60, 2 * 60 + 50, Some(3 * 60)),
        ("0 3 * * *", 27 * 60, 3 * 60 + 10, None),
        ("* * * * *", 302, 299, Some(300)),
        ("* * * * *", 302, 300, None),
        ("0 * * * *", 600, 470, Some(480)),
        ("0 * * * *", 600, 481, None),
    ] {
        let record = ScheduleRecord { next: Some(minute(due)), ..ScheduleRecord::default() };
        assert_eq!(due_after_clock_reset(cron, &record, minute(wall)), next.map(minute), "{cron} {wall}");
    }
}
