//! Scheduled runs. Each due time runs at most once in the cluster, on a ready replica. A step records the decision, so
//! no later leader repeats it. A run that was assigned to a replica is never reassigned, because it may have started.
//!
//! A run may start up to [`RUN_WITHIN`] late if there is no ready replica or no leader, or if the previous run is still
//! active. If several due times are pending, only the newest runs. A run that does not start is recorded as skipped,
//! with the reason.
//!
//! Due times are wall-clock times. If the clock is set back, a schedule would pause until the clock catches up, so the
//! next due time is recomputed. Small delays are exempt, so that a daily job does not run twice because the clock was
//! an hour ahead. If the clock is set forward, the due times in between are skipped, except for the newest one that may
//! still start. That one is skipped too if it was already decided before the clock was set back.

use std::collections::BTreeSet;
use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::desired::RUN_WITHIN;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::{Phase, RunState};
use orca_model::spec::cron::{last_before, next_after};
use orca_model::state::{Deployed, PlacementState, Run, RunOutcome, ScheduleRecord};
use orca_model::time::Timestamp;

use super::cause::{Explain, FailureCause};
use crate::attempts;
use crate::view::View;

/// The next steps for the schedules of one service. Replicas in `leaving` are about to be drained.
pub fn next(
    view: View<'_>,
    name: &ServiceName,
    deployed: &Deployed,
    leaving: &BTreeSet<ReplicaId>,
    explain: Explain,
) -> Vec<Step> {
    let wanted: BTreeSet<&str> = match deployed.is_scheduled() {
        false => BTreeSet::new(),
        true => deployed.spec().schedules.iter().map(|schedule| schedule.cron.as_str()).collect(),
    };
    // A removed schedule is kept until its active run finishes, because it may be added again.
    let lingers = |cron: &str, record: &ScheduleRecord| {
        record.run.is_some() && record.next.is_none() && next_after(cron, view.wall()).is_some()
    };
    let known = deployed.schedules.iter().filter(|(cron, record)| !lingers(cron, record));
    if !known.map(|(cron, _)| cron.as_str()).eq(wanted.iter().copied()) {
        let next = wanted.into_iter().map(|cron| (cron.to_owned(), next_after(cron, view.wall()))).collect();
        return vec![Step::Schedule { service: name.clone(), next }];
    }
    let pass = Pass { view, name, deployed, leaving, explain };
    deployed.schedules.iter().flat_map(|(cron, record)| pass.decide(cron, record)).collect()
}

struct Pass<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a Deployed,
    leaving: &'a BTreeSet<ReplicaId>,
    explain: Explain,
}

impl Pass<'_> {
    fn decide(&self, cron: &str, record: &ScheduleRecord) -> Vec<Step> {
        let service = self.name.clone();
        let now = self.view.wall();
        if let Some(run) = record.run
            && let Some(ending) = self.ending(cron, run)
        {
            return vec![Step::Ran { service, cron: cron.to_owned(), due: run.due, ending }];
        }
        if let Some(next) = silenced(cron, record, now) {
            return vec![Step::Reset { service, cron: cron.to_owned(), next }];
        }
        let Some(first) = record.next.filter(|at| *at <= now) else { return Vec::new() };
        // Find the newest due time that may still start, and the one after it. The search is short, because no schedule
        // is due more than once a minute.
        let (mut due, mut next) = (None, Some(first));
        if now.since(first) >= RUN_WITHIN {
            next = next_after(cron, now - RUN_WITHIN);
        }
        while let Some(at) = next.filter(|at| *at <= now) {
            (due, next) = (Some(at), next_after(cron, at));
        }
        let clock = self.view.inventory.clock();
        let is_decided = |at: Timestamp| record.decided.is_some_and(|decided| at < decided);
        let due = due.filter(|at| !(is_decided(*at) && clock.jumped_past(*at).is_some()));
        let mut steps = Vec::new();
        if due != Some(first) {
            let reason = self.obstacle(first, record);
            let (service, cron) = (service.clone(), cron.to_owned());
            steps.push(Step::Skip { service, cron, due: first, reason, next: due.or(next) });
        }
        if self.deployed.spec().job.is_some() {
            let due = due.filter(|_| !attempts::is_busy(self.deployed));
            steps.extend(due.map(|due| Step::RunDue { service, cron: cron.to_owned(), due, next }));
            return steps;
        }
        if let (Some(due), None) = (due, record.run)
            && let Some(replica) = self.ready(cron)
        {
            steps.push(Step::Run { service, cron: cron.to_owned(), due, replica, next });
        }
        steps
    }

    /// The outcome of a run, or `None` while it may still be active.
    fn ending(&self, cron: &str, run: Run) -> Option<RunOutcome> {
        let unknown = |reason: String| Some(RunOutcome::Unknown { reason });
        let Some(placement) = self.view.state.placements.get(&run.replica) else {
            return unknown(format!("{} no longer exists", run.replica));
        };
        let node_name = self.view.state.node_name(placement.node);
        if self.view.state.nodes.get(&placement.node).is_none_or(|node| node.dead) {
            return unknown(format!("{node_name} became unreachable"));
        }
        let report = self.view.inventory.replica(placement.node, run.replica)?.runs.get(cron)?;
        match &report.state {
            _ if report.due != run.due => None,
            RunState::Waiting | RunState::Going => None,
            RunState::Done => Some(RunOutcome::Done),
            RunState::Failed { reason } => Some(RunOutcome::Failed { reason: reason.clone() }),
            RunState::TooLate => Some(RunOutcome::Skipped { reason: format!("{} was not ready in time", run.replica) }),
            RunState::NotBegun { reason } => Some(RunOutcome::Skipped { reason: format!("{}: {reason}", run.replica) }),
            RunState::Unknown => unknown(format!("the agent of {node_name} restarted in the meantime")),
        }
    }

    /// A ready replica that has the schedule. The settled revision is preferred, because a revision in rollout is
    /// unproven.
    fn ready(&self, cron: &str) -> Option<ReplicaId> {
        let settled = self.deployed.settled_record();
        let ready = self.view.state.placements_of(self.name).filter(|(id, placement)| {
            let record = self.deployed.record_for(placement.revision);
            let report = self.view.inventory.replica(placement.node, *id);
            placement.state == PlacementState::Serve
                && !self.leaving.contains(id)
                && record.is_some_and(|record| record.spec.schedules.iter().any(|schedule| schedule.cron == cron))
                && report.is_some_and(|report| report.phase == Phase::Ready)
                && !self.view.inventory.is_silent(placement.node, self.view.now)
        });
        let is_new = |revision| settled.is_some_and(|record| record.template != revision);
        ready.min_by_key(|(id, placement)| (is_new(placement.revision), *id)).map(|(id, _)| id)
    }

    /// Why this due time was not assigned to a replica.
    fn obstacle(&self, due: Timestamp, record: &ScheduleRecord) -> String {
        if let Some(run) = record.run {
            return format!("the previous run was still running on {}", run.replica);
        }
        if attempts::is_busy(self.deployed) {
            return "the previous run had not finished".to_owned();
        }
        let clock = self.view.inventory.clock();
        if let Some((from, to)) = clock.jumped_past(due) {
            return format!(
                "the clock was set forward past this time, from {} to {}",
                from.to_minute(),
                to.to_minute()
            );
        }
        if clock.at(self.view.inventory.began()) >= due + RUN_WITHIN {
            return "the cluster had no leader at that time".to_owned();
        }
        (self.explain)(self.view, self.name, FailureCause::NoReadyReplica).cause
    }
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let wall = view.wall();
    let records = view.state.services.values().flat_map(|deployed| &deployed.schedules);
    let moments = records.filter_map(|(cron, record)| match record.next? {
        due if due > wall => Some(due),
        // The run waits for a replica, at most until the next run is due.
        due => [Some(due + RUN_WITHIN), next_after(cron, due)].into_iter().flatten().filter(|at| *at > wall).min(),
    });
    moments.min().map(|at| (view.inventory.clock().when(at), "a schedule is due"))
}

/// The longest tolerated delay of a schedule after the clock was set back. It is shorter for schedules that are due
/// more than once an hour.
const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);

/// The new due time of a schedule, if the clock was set back far enough to suspend it for long.
fn silenced(cron: &str, record: &ScheduleRecord, wall: Timestamp) -> Option<Timestamp> {
    let due = record.next.filter(|due| *due > wall)?;
    let next = next_after(cron, wall).filter(|next| *next < due)?;
    let interval = due.since(last_before(cron, due)?);
    (due.since(wall) > interval + interval.min(WAIT_TIMEOUT_MAX)).then_some(next)
}

#[cfg(test)]
mod tests {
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
            world.say(Phase::Ready, &[]);
            while world.state.placements.len() < 2 {
                world.decide();
                world.say(Phase::Ready, &[]);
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
            let (prune, replace, if_generation) = (false, true, None);
            self.apply(Command::PutServices(PutServices {
                project: project.name,
                services: project.services,
                prune,
                replace,
                if_generation,
                settings: None,
                recalls: true,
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
        fn say(&mut self, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
            let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
            for node in nodes {
                self.say_of(node, phase, runs);
            }
        }

        fn say_of(&mut self, node: NodeId, phase: Phase, runs: &[(ReplicaId, Timestamp, RunState)]) {
            let report = |id: ReplicaId, placement: &orca_model::state::Placement| ReplicaReport {
                runs: runs
                    .iter()
                    .filter(|(replica, ..)| *replica == id)
                    .map(|(_, due, state)| (CRON.to_owned(), RunReport { due: *due, state: state.clone() }))
                    .collect(),
                ..ReplicaReport::bare(placement.service.clone(), placement.revision, phase, self.now)
            };
            let here = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
            let replicas = here.map(|(id, placement)| (*id, Arc::new(report(*id, placement)))).collect();
            let facts = HostFacts { memory: orca_model::resource::Memory(1 << 30), ..HostFacts::default() };
            self.inventory.record(node, Observed { at: self.now, replicas, facts, ..Observed::default() }, self.now);
        }

        fn look<T>(&self, look: impl FnOnce(View<'_>) -> T) -> T {
            let sent = self.state.nodes.keys().map(|node| (*node, Default::default())).collect();
            let (state, inventory, recent) = (&self.state, &self.inventory, &BTreeMap::new());
            look(View { state, inventory, sent: &sent, recent, now: self.now })
        }

        /// Applies and returns the leader's current decisions about schedules only.
        fn decide(&mut self) -> Vec<String> {
            let made = self
                .look(|view| plan(view, &route::tables(view), crate::plan::cause::explain_by_debug, Duration::ZERO));
            let told = made.steps.iter().filter_map(|step| match step {
                Step::Schedule { next, .. } => Some(format!("schedules {next:?}")),
                Step::Run { due, replica, .. } => Some(format!("{replica} runs that of {}", due.0 / 60_000)),
                Step::Ran { due, ending, .. } => Some(format!("that of {} {ending:?}", due.0 / 60_000)),
                Step::Reset { next, .. } => Some(format!("next is that of {}", next.0 / 60_000)),
                Step::Skip { due, reason, .. } => Some(format!("from {} skipped: {reason}", due.0 / 60_000)),
                _ => None,
            });
            let told = told.collect();
            let moves = made.steps.iter().any(|step| !matches!(step, Step::Complete { .. }));
            if moves {
                let command = Command::Adopt { parent: made.parent, steps: made.steps, announcements: Vec::new() };
                self.apply(command);
            }
            told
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
    fn a_due_time_is_one_replicas_and_the_next_begins_when_it_is_over() {
        let mut world = World::new();
        assert_eq!(world.at(minute(9)).decide(), [""; 0]);
        world.at(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        assert_eq!(world.decide(), [""; 0]);
        world.at(minute(11)).say(Phase::Ready, &[(R1, minute(10), RunState::Going)]);
        assert_eq!(world.decide(), [""; 0]);
        // The run lasts beyond the next due time.
        world.at(minute(20)).say(Phase::Ready, &[(R1, minute(10), RunState::Going)]);
        assert_eq!(world.decide(), [""; 0]);
        world.at(minute(22)).say(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
        assert_eq!(world.decide(), ["that of 10 Done"]);
        assert_eq!(world.decide(), ["r1 runs that of 20"]);
        world.at(minute(35)).say(Phase::Ready, &[(R1, minute(20), RunState::Going)]);
        assert_eq!(world.decide(), ["from 30 skipped: the previous run was still running on r1"]);
    }

    #[test]
    fn another_leader_gives_nothing_out_again() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        world.change_leader();
        world.say(Phase::Ready, &[]);
        assert_eq!(world.decide(), [""; 0]);
        // Reports of an older or unassigned run are ignored.
        world.say(Phase::Ready, &[(R1, minute(0), RunState::Done)]);
        assert_eq!(world.decide(), [""; 0]);
        world.say(Phase::Ready, &[(R1, minute(10), RunState::Unknown)]);
        assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "the agent of n1 restarted in the meantime" }"#]);
        assert_eq!(world.decide(), [""; 0]);
    }

    #[test]
    fn a_run_for_which_a_ready_replica_had_no_time_is_skipped_and_has_not_failed() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        let busy = RunState::NotBegun { reason: "all 1 instances are busy".to_owned() };
        world.at(minute(15)).say(Phase::Ready, &[(R1, minute(10), busy)]);
        assert_eq!(world.decide(), [r#"that of 10 Skipped { reason: "r1: all 1 instances are busy" }"#]);
    }

    #[test]
    fn a_replica_that_is_not_ready_is_passed_by_and_when_none_is_the_run_waits() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        world.say_of(NodeId(1), Phase::Unready, &[]);
        assert_eq!(world.decide(), ["r2 runs that of 10"]);
        world.say(Phase::Unready, &[(R2, minute(10), RunState::Failed { reason: "trap".to_owned() })]);
        assert_eq!(world.decide(), [r#"that of 10 Failed { reason: "trap" }"#]);
        world.at(minute(20)).say(Phase::Unready, &[]);
        assert_eq!(world.decide(), [""; 0]);
        world.at(minute(24)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 20"]);
        world.say(Phase::Ready, &[(R1, minute(20), RunState::Done)]);
        world.decide();
        world.at(minute(30)).say(Phase::Unready, &[]);
        assert_eq!(world.decide(), [""; 0]);
        world.at(minute(35)).say(Phase::Unready, &[]);
        assert_eq!(world.decide(), ["from 30 skipped: NoReadyReplica"]);
        world.say(Phase::Ready, &[]);
        assert_eq!(world.decide(), [""; 0]);
        assert_eq!(world.last().map(|last| last.due), Some(minute(30)));
    }

    #[test]
    fn what_was_due_while_nobody_led_runs_late_or_is_skipped_and_of_several_the_newest_runs() {
        let mut world = World::new();
        world.at(minute(13)).change_leader();
        world.say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        world.say(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
        world.decide();
        world.at(minute(43)).change_leader();
        world.say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["from 20 skipped: the cluster had no leader at that time", "r1 runs that of 40"]);
        world.say(Phase::Ready, &[(R1, minute(40), RunState::Done)]);
        world.decide();
        world.at(minute(59)).change_leader();
        world.say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["from 50 skipped: the cluster had no leader at that time"]);
        let skipped = world.state.events.iter().filter(|e| e.kind == EventKind::ScheduleSkipped).count();
        assert_eq!(skipped, 2);
    }

    #[test]
    fn a_run_whose_node_is_given_up_is_not_given_to_another() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        world.at(minute(10) + DEAD_AFTER).say_of(NodeId(2), Phase::Ready, &[]);
        assert_eq!(world.decide(), [""; 0], "the node is given up first");
        assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "n1 became unreachable" }"#]);
        world.say_of(NodeId(2), Phase::Ready, &[]);
        assert_eq!(world.decide(), [""; 0]);
    }

    #[test]
    fn a_run_that_the_removal_of_its_service_cuts_off_is_told_of() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        world.apply(Command::Remove { service: job(), volumes: false });
        assert_eq!(world.decide(), ["schedules {}"]);
        // Its drain time is over.
        world.state.placements.clear();
        assert_eq!(world.decide(), [r#"that of 10 Unknown { reason: "r1 no longer exists" }"#]);
        let told: Vec<_> = world.state.events.iter().rev().take(2).map(|event| event.kind).collect();
        assert_eq!(told, [EventKind::ServiceRemoved, EventKind::ScheduleFailed]);
    }

    #[test]
    fn a_replica_that_runs_something_is_not_done_with_its_requests() {
        let mut world = World::new();
        world.at(minute(10)).say(Phase::Ready, &[]);
        world.decide();
        assert_eq!(world.look(|view| (view.in_flight(R1), view.in_flight(R2))), (1, 0));
    }

    #[test]
    fn a_schedule_counts_from_when_it_is_wanted() {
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
        let wake = |world: &World| world.look(deadline).map(|(at, _)| at);
        assert_eq!(wake(&world), Some(minute(10)));
        world.at(minute(10)).say(Phase::Unready, &[]);
        assert_eq!(wake(&world), Some(minute(15)));
        world.at(minute(10) + Duration::from_secs(1)).say(Phase::Ready, &[]);
        world.decide();
        assert_eq!(wake(&world), Some(minute(20)));
    }

    #[test]
    fn the_next_time_is_after_now() {
        assert_eq!(next_after("* * * * *", Timestamp(0)), Some(minute(1)));
        assert_eq!(next_after("* * * * *", Timestamp(60_000 - 1)), Some(minute(1)));
        assert_eq!(next_after("0 9 * * *", Timestamp(0)), Some(minute(9 * 60)));
        assert_eq!(next_after("0 0 30 2 *", Timestamp(0)), None);
    }

    #[test]
    fn a_clock_that_is_set_back_silences_nothing_and_one_that_is_set_forward_runs_nothing_twice() {
        let mut world = World::new();
        world.clock(minute(1)).at(minute(300)).clock(minute(300)).say(Phase::Ready, &[]);
        world.decide();
        world.decide();
        world.say(Phase::Ready, &[(R1, minute(300), RunState::Done)]);
        assert_eq!(world.decide(), ["that of 300 Done"]);
        // The clock is set back by hours, so nothing would run until it catches up.
        world.at(minute(301)).clock(minute(121)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["next is that of 130"]);
        let wake = |world: &World| world.look(deadline).map(|(at, _)| at);
        assert_eq!(wake(&world), Some(minute(310)), "the leader sleeps by the steady time");
        assert_eq!(world.decide(), [""; 0]);
        world.at(minute(310)).clock(minute(130)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 130"]);
        world.say(Phase::Ready, &[(R1, minute(130), RunState::Done)]);
        assert_eq!(world.decide(), ["that of 130 Done"]);
        // The clock is set forward again. Due times that were already decided do not run again.
        world.at(minute(312)).clock(minute(302)).say(Phase::Ready, &[]);
        let past = "from 140 skipped: the clock was set forward past this time, from 1970-01-01 02:12 UTC to \
                    1970-01-01 05:02 UTC";
        assert_eq!(world.decide(), [past]);
        world.at(minute(320)).clock(minute(310)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 310"]);
        world.say(Phase::Ready, &[(R1, minute(310), RunState::Done)]);
        world.decide();
        // The clock jumps past undecided due times. The newest runs, and the first records why it was skipped.
        world.at(minute(321)).clock(minute(402)).say(Phase::Ready, &[]);
        let past = "from 320 skipped: the clock was set forward past this time, from 1970-01-01 05:11 UTC to \
                    1970-01-01 06:42 UTC";
        assert_eq!(world.decide(), [past, "r1 runs that of 400"]);
        let told = world.state.events.iter().filter(|event| event.kind == EventKind::ClockSet);
        assert_eq!(told.count(), 3, "people are told of each");
    }

    #[test]
    fn a_clock_that_is_set_back_a_little_runs_nothing_twice() {
        let mut world = World::new();
        world.clock(minute(1)).at(minute(10)).clock(minute(10)).say(Phase::Ready, &[]);
        assert_eq!(world.decide(), ["r1 runs that of 10"]);
        world.say(Phase::Ready, &[(R1, minute(10), RunState::Done)]);
        world.decide();
        world.at(minute(11)).clock(minute(5)).say(Phase::Ready, &[]);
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
            assert_eq!(silenced(cron, &record, minute(wall)), next.map(minute), "{cron} {wall}");
        }
    }
}
