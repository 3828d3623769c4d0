//! Scheduled runs. Each due time runs at most once in the cluster, on a ready replica. A step records the decision, so
//! no later leader repeats it. A run that was assigned to a replica is never reassigned, because it may have started.
//!
//! A run may start up to [`RUN_START_DELAY_MAX`] late if there is no ready replica or no leader, or if the previous run is still
//! active. If several due times are pending, only the newest runs. A run that does not start is recorded as skipped,
//! with the reason.
//!
//! Due times are wall-clock times. If the clock is set back, a schedule would pause until the clock catches up, so the
//! next due time is recomputed. Small corrections are exempt, so that a daily job does not run twice because the clock
//! was an hour ahead. If the clock is set forward, the due times in between are skipped, except for the newest one that
//! may still start. That one is skipped too if it was already decided before the clock was set back.

#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::command::step::Step;
use orca_model::desired::RUN_START_DELAY_MAX;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::{Phase, RunState};
use orca_model::spec::cron::{last_before, next_after};
use orca_model::state::{DeployedService, PlacementState, Run, RunOutcome, ScheduleRecord};
use orca_model::time::Timestamp;

use super::ServiceList;
use super::cause::{Explain, FailureCause};
use crate::attempts;
use crate::view::View;

/// The next steps for the schedules of one service. Replicas in `leaving` are about to be drained.
pub fn next(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    leaving: &SortedSet<ReplicaId>,
    explain: Explain,
) -> Vec<Step> {
    let desired: SortedSet<&str> = match deployed.is_scheduled() && !view.state.recovery.is_rehearsal {
        false => SortedSet::new(),
        true => deployed.spec().schedules.iter().map(|schedule| schedule.cron.as_str()).collect(),
    };

    let recorded = deployed.schedules.iter().filter(|(cron, record)| !is_removed_but_running(view, cron, record));
    if !recorded.map(|(cron, _)| cron.as_str()).eq(desired.iter().copied()) {
        let next = desired.into_iter().map(|cron| (cron.to_owned(), next_after(cron, view.wall_time()))).collect();
        return vec![Step::Schedule { service: name.clone(), next }];
    }
    let pass = CronPass { view, name, deployed, leaving, explain };
    deployed.schedules.iter().flat_map(|(cron, record)| pass.decide(cron, record)).collect()
}

/// A removed schedule is kept until its active run finishes, because it may be added again.
fn is_removed_but_running(view: View<'_>, cron: &str, record: &ScheduleRecord) -> bool {
    record.run.is_some() && record.next.is_none() && next_after(cron, view.wall_time()).is_some()
}

/// One planning pass over the schedules of one service.
struct CronPass<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
    leaving: &'a SortedSet<ReplicaId>,
    explain: Explain,
}

impl CronPass<'_> {
    fn decide(&self, cron: &str, record: &ScheduleRecord) -> Vec<Step> {
        let service = self.name.clone();
        let now = self.view.wall_time();
        if let Some(run) = record.run
            && let Some(end_reason) = self.run_outcome(cron, run)
        {
            return vec![Step::FinishRun { service, cron: cron.to_owned(), due: run.due, end_reason }];
        }

        if let Some(next) = due_after_clock_reset(cron, record, now) {
            return vec![Step::ResetSchedule { service, cron: cron.to_owned(), next }];
        }

        if let Some(step) = self.decide_requested_run(cron, record) {
            return vec![step];
        }

        let Some(first_due) = record.next.filter(|at| *at <= now) else { return Vec::new() };
        // Find the newest due time that may still start, and the one after it. The search is short, because no schedule
        // is due more than once a minute.
        let mut due = None;
        let mut next = Some(first_due);
        if now.since(first_due) >= RUN_START_DELAY_MAX {
            next = next_after(cron, now - RUN_START_DELAY_MAX);
        }

        while let Some(at) = next.filter(|at| *at <= now) {
            due = Some(at);
            next = next_after(cron, at);
        }

        let clock = self.view.inventory.clock();
        let due = due.filter(|at| {
            let is_decided = record.decided_until.is_some_and(|decided| *at < decided);
            !(is_decided && clock.jumped_past(*at).is_some())
        });

        let mut steps = Vec::new();
        if due != Some(first_due) {
            let reason = self.skip_reason(first_due, record);
            let service = service.clone();
            let cron = cron.to_owned();
            steps.push(Step::Skip { service, cron, due: first_due, reason, next: due.or(next) });
        }

        if self.deployed.spec().job.is_some() {
            let due = due.filter(|_| !attempts::has_unfinished_run(self.deployed));
            steps.extend(due.map(|due| Step::RunDue { service, cron: cron.to_owned(), due, next }));
            return steps;
        }

        if let Some(due) = due
            && record.run.is_none()
            && let Some(replica) = self.ready_replica(cron)
        {
            steps.push(Step::Run { service, cron: cron.to_owned(), due, replica, next });
        }

        steps
    }

    /// Starts the run that `orca job run` has requested, or skips it once it is too late. The schedule is not affected.
    fn decide_requested_run(&self, cron: &str, record: &ScheduleRecord) -> Option<Step> {
        let due = record.requested?;
        let service = self.name.clone();
        if self.view.wall_time().since(due) >= RUN_START_DELAY_MAX {
            let reason = self.skip_reason(due, record);
            return Some(Step::Skip { service, cron: cron.to_owned(), due, reason, next: record.next });
        }

        let replica = self.ready_replica(cron).filter(|_| record.run.is_none())?;
        Some(Step::Run { service, cron: cron.to_owned(), due, replica, next: record.next })
    }

    /// The outcome of a run, or `None` while it may still be active.
    fn run_outcome(&self, cron: &str, run: Run) -> Option<RunOutcome> {
        let Some(placement) = self.view.state.placements.get(&run.replica) else {
            return Some(RunOutcome::Unknown { reason: format!("{} no longer exists", run.replica) });
        };
        let node_name = self.view.state.node_name(placement.node);
        if self.view.state.nodes.get(&placement.node).is_none_or(|node| node.dead) {
            return Some(RunOutcome::Unknown { reason: format!("{node_name} became unreachable") });
        }

        let report = self.view.inventory.replica(placement.node, run.replica)?.runs.get(cron)?;
        match &report.state {
            _ if report.due != run.due => None,
            RunState::Waiting | RunState::Running => None,
            RunState::Done => Some(RunOutcome::Done),
            RunState::Failed { reason } => Some(RunOutcome::Failed { reason: reason.clone() }),
            RunState::TooLate => Some(RunOutcome::Skipped { reason: format!("{} was not ready in time", run.replica) }),
            RunState::NotStarted { reason } => {
                Some(RunOutcome::Skipped { reason: format!("{}: {reason}", run.replica) })
            }
            RunState::Unknown => {
                Some(RunOutcome::Unknown { reason: format!("the agent of {node_name} restarted in the meantime") })
            }
        }
    }

    /// A ready replica that has the schedule. The last successfully rolled out revision is preferred, because one
    /// in rollout is unproven.
    fn ready_replica(&self, cron: &str) -> Option<ReplicaId> {
        let settled = self.deployed.settled_record();
        let ready = self.view.state.placements_of(self.name).filter(|(id, placement)| {
            let record = self.deployed.revision_for_template(placement.revision);
            let report = self.view.inventory.replica(placement.node, *id);
            placement.state == PlacementState::Serve
                && !self.leaving.contains(id)
                && record.is_some_and(|record| record.spec.schedules.iter().any(|schedule| schedule.cron == cron))
                && report.is_some_and(|report| report.phase == Phase::Ready)
                && !self.view.inventory.is_unreachable(placement.node, self.view.now)
        });

        let preferred = ready.min_by_key(|(id, placement)| {
            let is_unproven = settled.is_some_and(|record| record.template != placement.revision);
            (is_unproven, *id)
        });
        preferred.map(|(id, _)| id)
    }

    /// Why this due time was not assigned to a replica.
    fn skip_reason(&self, due: Timestamp, record: &ScheduleRecord) -> String {
        if let Some(run) = record.run {
            return format!("the previous run was still running on {}", run.replica);
        }

        if attempts::has_unfinished_run(self.deployed) {
            return "the previous run had not finished".to_owned();
        }

        let clock = self.view.inventory.clock();
        if let Some((from, to)) = clock.jumped_past(due) {
            return format!(
                "the clock was set forward past this time, from {} to {}",
                from.format_utc_minute(),
                to.format_utc_minute()
            );
        }

        if clock.at(self.view.inventory.term_started_at()) >= due + RUN_START_DELAY_MAX {
            return "the cluster had no leader at that time".to_owned();
        }

        (self.explain)(self.view, self.name, FailureCause::NoReadyReplica).cause
    }
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>, services: &ServiceList<'_>) -> Option<(Timestamp, &'static str)> {
    let wall_time = view.wall_time();
    let records = services.iter().flat_map(|(_, deployed)| &deployed.schedules);
    let requests = records.clone().filter_map(|(_, record)| Some(record.requested? + RUN_START_DELAY_MAX));
    let deadlines = records.filter_map(|(cron, record)| match record.next? {
        due if due > wall_time => Some(due),
        // The run waits for a replica, at most until the next run is due.
        due => [Some(due + RUN_START_DELAY_MAX), next_after(cron, due)]
            .into_iter()
            .flatten()
            .filter(|at| *at > wall_time)
            .min(),
    });
    let deadlines = deadlines.chain(requests.filter(|at| *at > wall_time));
    deadlines.min().map(|at| (view.inventory.clock().to_monotonic(at), "a schedule is due"))
}

/// The longest tolerated delay of a schedule after the clock was set back. It is shorter for schedules that are due
/// more than once an hour.
const CLOCK_RESET_DELAY_MAX: Duration = Duration::from_secs(60 * 60);

/// The new due time of a schedule, if the clock was set back far enough to suspend it for long.
fn due_after_clock_reset(cron: &str, record: &ScheduleRecord, wall_time: Timestamp) -> Option<Timestamp> {
    let due = record.next.filter(|due| *due > wall_time)?;
    let next = next_after(cron, wall_time).filter(|next| *next < due)?;
    let interval = due.since(last_before(cron, due)?);
    (due.since(wall_time) > interval + interval.min(CLOCK_RESET_DELAY_MAX)).then_some(next)
}
