//! The scheduled runs assigned to this node's replicas. The leader decides when a run is due, and this module starts it
//! at most once: a run that is repeated in a later desired state is the same run, and a run in the checkpoint (the
//! desired state on disk) may have started before the agent restarted. A run that is withdrawn while in progress is
//! allowed to finish.

use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredState, RUN_START_DELAY_MAX};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{RunReport, RunState};
use orca_model::time::{Timestamp, WallClock};

use super::ActionId;

#[derive(Debug, Default)]
pub struct Runs {
    /// Keyed by replica and cron expression.
    all: SortedMap<(ReplicaId, String), Run>,
}

/// A run's replica, schedule, due time and start deadline.
type DueRun = (ReplicaId, String, Timestamp, Timestamp);

#[derive(Debug)]
struct Run {
    due: Timestamp,
    /// The start deadline, in monotonic time.
    until: Timestamp,
    state: RunState,
    action: Option<ActionId>,
}

impl Runs {
    /// Replaces the runs with those of this desired state. A run's delay is read from the wall clock only when the run
    /// is new, so a later clock change cannot make it late.
    pub fn set_desired_state(&mut self, desired: &DesiredState, clock: &WallClock, now: Timestamp) {
        let mut previous = std::mem::take(&mut self.all);
        for (replica, desired_replica) in &desired.replicas {
            for (cron, due) in &desired_replica.runs {
                let key = (*replica, cron.clone());
                let known = previous.remove(&key).filter(|run| run.due == *due);
                let run = known.unwrap_or_else(|| {
                    let remaining = (*due + RUN_START_DELAY_MAX).since(clock.at(now)).min(RUN_START_DELAY_MAX);
                    Run { due: *due, until: now + remaining, state: RunState::Waiting, action: None }
                });
                self.all.insert(key, run);
            }
        }
    }

    /// Marks the runs of the first desired state of this process. A previous agent may have started any of them.
    pub fn mark_restored(&mut self) {
        for run in self.all.values_mut() {
            run.state = RunState::Unknown;
        }
    }

    /// The runs to start now, each of which must be passed to [`mark_started`](Runs::mark_started). The flag is true if
    /// a run will never start.
    pub fn poll_due(&mut self, now: Timestamp, is_ready: impl Fn(ReplicaId) -> bool) -> (Vec<DueRun>, bool) {
        let mut due_runs = Vec::new();
        let mut has_expired = false;
        for (key, run) in self.all.iter_mut().filter(|(_, run)| run.state == RunState::Waiting) {
            if now >= run.until {
                run.state = RunState::TooLate;
                has_expired = true;
            } else if is_ready(key.0) {
                due_runs.push((key.0, key.1.clone(), run.due, run.until));
            }
        }

        (due_runs, has_expired)
    }

    pub fn mark_started(&mut self, replica: ReplicaId, cron: &str, action: ActionId) {
        if let Some(run) = self.all.get_mut(&(replica, cron.to_owned())) {
            run.state = RunState::Running;
            run.action = Some(action);
        }
    }

    pub fn record_result(&mut self, action: ActionId, state: RunState) {
        if let Some(run) = self.all.values_mut().find(|run| run.action == Some(action)) {
            run.state = state;
        }
    }

    pub fn reports(&self, replica: ReplicaId) -> SortedMap<String, RunReport> {
        let runs = self.all.range((replica, String::new())..).take_while(|((owner, _), _)| *owner == replica);
        runs.map(|((_, cron), run)| (cron.clone(), RunReport { due: run.due, state: run.state.clone() })).collect()
    }

    /// The replicas that have runs.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaId> {
        self.all.keys().map(|(replica, _)| *replica)
    }

    pub fn deadline(&self) -> Option<(Timestamp, &'static str)> {
        let waiting = self.all.values().filter(|run| run.state == RunState::Waiting);
        waiting.map(|run| run.until).min().map(|at| (at, "a scheduled run misses its start deadline"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use orca_model::desired::{DesiredModule, DesiredPhase, DesiredReplica, Workload};
    use orca_model::id::{Label, Revision, ServiceName};
    use orca_model::resource::Resources;
    use orca_model::spec::{Deploy, ModuleLimits, Strategy};

    use super::*;

    const R1: ReplicaId = ReplicaId(1);
    const DUE: Timestamp = Timestamp(600_000);

    /// A replica that should run, with these scheduled runs.
    pub fn module_replica(runs: &[(&str, Timestamp)]) -> DesiredReplica {
        let label = Label::new("job").unwrap();
        let limits = ModuleLimits::default();
        DesiredReplica {
            is_udp_only: false,
            service: ServiceName::new(label.clone(), label),
            revision: Revision(1),
            phase: DesiredPhase::Run,
            attach_timeout: None,
            has_private_output: false,
            input: None,
            workload: Workload::Module(DesiredModule {
                path: String::new(),
                digest: String::new(),
                files_digest: None,
                limits,
            }),
            port: None,
            env: SortedMap::new(),
            secrets: SortedMap::new(),
            resources: Resources::default(),
            liveness: None,
            readiness: None,
            startup_request: None,
            probe_timeouts: Default::default(),
            depends_on: Default::default(),
            shutdown_step: None,
            runs: runs.iter().map(|(cron, due)| ((*cron).to_owned(), *due)).collect(),
            deploy: Deploy {
                strategy: Strategy::Rolling,
                max_unavailable: 0,
                max_surge: 1,
                ready_timeout: Deploy::READY_TIMEOUT,
                drain_timeout: Deploy::DRAIN_TIMEOUT,
                websocket_drain: Deploy::WEBSOCKET_DRAIN,
                hold: Deploy::REQUEST_HOLD_TIMEOUT,
                stop_grace: Deploy::STOP_GRACE,
                auto_promote: None,
                min_healthy: None,
                port_wait: None,
                start_interval: None,
            },
        }
    }

    fn desired(runs: &[(&str, Timestamp)]) -> DesiredState {
        DesiredState { replicas: SortedMap::from([(R1, Arc::new(module_replica(runs)))]), ..DesiredState::default() }
    }

    /// The runs that start now, given the replica's readiness.
    fn start_due_runs(runs: &mut Runs, now: Timestamp, ready: bool) -> Vec<Timestamp> {
        let (due_runs, _) = runs.poll_due(now, |_| ready);
        for (index, (replica, cron, ..)) in due_runs.iter().enumerate() {
            runs.mark_started(*replica, cron, ActionId(now.0 + index as u64));
        }
        due_runs.into_iter().map(|(_, _, due, _)| due).collect()
    }

    fn states(runs: &Runs) -> Vec<RunState> {
        runs.reports(R1).into_values().map(|run| run.state).collect()
    }

    #[test]
    fn a_repeated_run_starts_once_when_its_replica_is_ready() {
        let mut runs = Runs::default();
        runs.set_desired_state(&desired(&[("a", DUE)]), &WallClock::default(), DUE);
        assert_eq!(start_due_runs(&mut runs, DUE, false), []);
        assert_eq!(start_due_runs(&mut runs, DUE, true), [DUE]);

        runs.set_desired_state(&desired(&[("a", DUE)]), &WallClock::default(), DUE);
        assert_eq!((start_due_runs(&mut runs, DUE, true), states(&runs)), (vec![], vec![RunState::Running]));

        let failed = RunState::Failed { reason: "trap".to_owned() };
        runs.record_result(ActionId(DUE.0), failed.clone());
        runs.set_desired_state(&desired(&[("a", DUE)]), &WallClock::default(), DUE);
        assert_eq!((start_due_runs(&mut runs, DUE, true), states(&runs)), (vec![], vec![failed]));

        let next = DUE + Duration::from_secs(60);
        runs.set_desired_state(&desired(&[("a", next)]), &WallClock::default(), DUE);
        assert_eq!(start_due_runs(&mut runs, next, true), [next]);

        runs.record_result(ActionId(next.0), RunState::Done);
        assert_eq!(states(&runs), [RunState::Done]);
    }

    #[test]
    fn a_run_from_the_checkpoint_is_not_started_again() {
        let mut runs = Runs::default();
        runs.set_desired_state(&desired(&[("a", DUE)]), &WallClock::default(), DUE);
        runs.mark_restored();
        // The leader repeats the run and adds a new one.
        runs.set_desired_state(&desired(&[("a", DUE), ("b", DUE)]), &WallClock::default(), DUE);
        assert_eq!(start_due_runs(&mut runs, DUE, true).len(), 1);
        assert_eq!(states(&runs), [RunState::Unknown, RunState::Running]);
    }

    #[test]
    fn a_run_whose_replica_is_not_ready_in_time_never_begins() {
        let mut runs = Runs::default();
        runs.set_desired_state(&desired(&[("a", DUE)]), &WallClock::default(), DUE);
        assert_eq!(runs.deadline().map(|(at, _)| at), Some(DUE + RUN_START_DELAY_MAX));
        assert_eq!(runs.poll_due(DUE + RUN_START_DELAY_MAX, |_| false), (vec![], true));
        assert_eq!(
            (start_due_runs(&mut runs, DUE + RUN_START_DELAY_MAX, true), states(&runs)),
            (vec![], vec![RunState::TooLate])
        );

        assert_eq!(runs.deadline(), None);
    }

    #[test]
    fn a_clock_change_makes_no_run_late() {
        let mut runs = Runs::default();
        let mut clock = WallClock::default();
        let now = Timestamp(9_000_000);
        let hour = Duration::from_secs(3_600);
        clock.read(DUE + Duration::from_secs(60), now);
        runs.set_desired_state(&desired(&[("a", DUE)]), &clock, now);
        clock.read(DUE + hour, now);
        assert_eq!(start_due_runs(&mut runs, now + Duration::from_secs(239), true), [DUE]);

        // The clock was set back before the run arrived. The run may wait no longer than any other.
        let next = DUE + hour;
        clock.read(DUE, now);
        runs.set_desired_state(&desired(&[("a", next)]), &clock, now);
        assert_eq!(runs.deadline().map(|(at, _)| at), Some(now + RUN_START_DELAY_MAX));

        // The run was already too late when it arrived.
        let late = DUE - hour;
        runs.set_desired_state(&desired(&[("a", late)]), &clock, now);
        assert_eq!((start_due_runs(&mut runs, now, true), states(&runs)), (vec![], vec![RunState::TooLate]));
    }
}
