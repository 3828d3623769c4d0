//! The results of jobs and of the schedules of modules. They come from the replicated state, so they survive a leader
//! change.

use orca_cluster::view::View;
use orca_model::state::RunOutcome;
use orca_model::state::attempt::{Attempt, Attempts};

use crate::metrics::catalog;
use crate::metrics::writer::{MetricsWriter, epoch_seconds, service_labels, with_label};

pub(super) fn write_jobs(page: &mut MetricsWriter, view: View<'_>) {
    let services = view.state.services.iter().filter(|(_, deployed)| deployed.spec().job.is_some());
    let jobs: Vec<_> = services.map(|(name, deployed)| (service_labels(name), &deployed.attempts)).collect();

    page.gauges(catalog::JOB_ACTIVE_RUNS, &jobs, |attempts| {
        Some(attempts.active().filter(|attempt| attempt.is_run()).count())
    });
    page.gauges(catalog::JOB_LAST_RUN_SUCCESS, &jobs, |attempts| {
        Some(u8::from(finished_runs(attempts).next()?.has_succeeded()))
    });

    page.gauges(catalog::JOB_LAST_RUN_TIMESTAMP_SECONDS, &jobs, |attempts| {
        end_seconds(view, finished_runs(attempts).next()?)
    });
    page.gauges(catalog::JOB_LAST_SUCCESS_TIMESTAMP_SECONDS, &jobs, |attempts| {
        end_seconds(view, finished_runs(attempts).find(|run| run.has_succeeded())?)
    });
    page.gauges(catalog::JOB_LAST_RUN_DURATION_SECONDS, &jobs, |attempts| {
        let run = finished_runs(attempts).next()?;
        Some(run.ended.as_ref()?.at.since(run.requested_at).as_secs_f64())
    });
}

pub(super) fn write_schedules(page: &mut MetricsWriter, view: View<'_>) {
    let mut runs = Vec::new();
    for (name, deployed) in view.state.services.iter().filter(|(_, deployed)| deployed.spec().job.is_none()) {
        for (schedule, record) in &deployed.schedules {
            runs.extend(record.last.as_ref().map(|run| (with_label(&service_labels(name), "schedule", schedule), run)));
        }
    }

    page.gauges(catalog::SCHEDULE_LAST_RUN_SUCCESS, &runs, |run| Some(u8::from(run.end_reason == RunOutcome::Done)));
    page.gauges(catalog::SCHEDULE_LAST_RUN_TIMESTAMP_SECONDS, &runs, |run| Some(epoch_seconds(run.due)));
}

/// Newest first.
fn finished_runs(attempts: &Attempts) -> impl Iterator<Item = &Attempt> {
    attempts.all.iter().rev().filter(|attempt| attempt.is_run() && attempt.ended.is_some())
}

fn end_seconds(view: View<'_>, run: &Attempt) -> Option<u64> {
    Some(epoch_seconds(view.inventory.clock().at(run.ended.as_ref()?.at)))
}
