//! The results of jobs and of the schedules of modules. They come from the replicated state, so they survive a leader
//! change.

use orca_cluster::view::View;
use orca_model::state::RunOutcome;
use orca_model::state::attempt::{Attempt, Attempts};

use super::writer::{MetricsWriter, epoch_seconds, service_labels, with_label};

pub(super) fn write_jobs(page: &mut MetricsWriter, view: View<'_>) {
    let services = view.state.services.iter().filter(|(_, deployed)| deployed.spec().job.is_some());
    let jobs: Vec<_> = services.map(|(name, deployed)| (service_labels(name), &deployed.attempts)).collect();

    page.gauges("orca_job_active_runs", "Runs of a job that are waiting or running.", &jobs, |attempts| {
        Some(attempts.active().filter(|attempt| attempt.is_run()).count())
    });
    page.gauges(
        "orca_job_last_run_success",
        "1 if the last finished run of a job succeeded, else 0.",
        &jobs,
        |attempts| Some(u8::from(finished_runs(attempts).next()?.has_succeeded())),
    );

    let help = "End of the last finished run of a job, in seconds since the Unix epoch.";
    page.gauges("orca_job_last_run_timestamp_seconds", help, &jobs, |attempts| {
        end_seconds(view, finished_runs(attempts).next()?)
    });
    let help = "End of the last successful run among a job's retained runs, in seconds since the Unix epoch.";
    page.gauges("orca_job_last_success_timestamp_seconds", help, &jobs, |attempts| {
        end_seconds(view, finished_runs(attempts).find(|run| run.has_succeeded())?)
    });
    let help = "Time from the request of a job's last finished run to its end.";
    page.gauges("orca_job_last_run_duration_seconds", help, &jobs, |attempts| {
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

    let help = "1 if the last scheduled run of a module succeeded, else 0.";
    page.gauges("orca_schedule_last_run_success", help, &runs, |run| {
        Some(u8::from(run.end_reason == RunOutcome::Done))
    });
    let help = "Due time of the last scheduled run of a module, in seconds since the Unix epoch.";
    page.gauges("orca_schedule_last_run_timestamp_seconds", help, &runs, |run| Some(epoch_seconds(run.due)));
}

/// Newest first.
fn finished_runs(attempts: &Attempts) -> impl Iterator<Item = &Attempt> {
    attempts.all.iter().rev().filter(|attempt| attempt.is_run() && attempt.ended.is_some())
}

fn end_seconds(view: View<'_>, run: &Attempt) -> Option<u64> {
    Some(epoch_seconds(view.inventory.clock().at(run.ended.as_ref()?.at)))
}
