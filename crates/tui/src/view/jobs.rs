//! The cell contents of the jobs view.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use std::time::Duration;

use orca_model::human::age;
use orca_model::state::attempt::AttemptPurpose;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::time::Timestamp;
use orca_presentation::labels::brief_age;
use ratatui::text::Line;

use crate::paint::{CYAN, DIM, GREEN, PLAIN, RED, YELLOW, sanitize, text};

/// The latest run of a job. Its other attempts are one-off commands.
pub fn last_run(job: &ServiceAttempts) -> Option<&AttemptStatus> {
    job.attempts.iter().rfind(|attempt| matches!(attempt.purpose, AttemptPurpose::Job { .. }))
}

pub fn job_cells(job: &ServiceAttempts, now: Timestamp) -> Vec<Line<'static>> {
    let next = job.retry.or(job.next).map(|time| match time.since(now) {
        Duration::ZERO => text(PLAIN, "now"),
        remaining => text(if job.retry.is_some() { YELLOW } else { PLAIN }, brief_age(remaining)),
    });
    vec![
        text(PLAIN, job.service.to_string()),
        job.schedule.as_deref().map_or_else(|| text(DIM, "on demand"), |schedule| text(PLAIN, sanitize(schedule))),
        next.unwrap_or_default(),
        last_run(job).map_or_else(|| text(DIM, "never"), |run| result(run, now)),
    ]
}

fn result(run: &AttemptStatus, now: Timestamp) -> Line<'static> {
    match (&run.result, run.ended, &run.node) {
        (Some(result), Some(ended), _) => {
            let style = if result.exit_code() == Some(0) { GREEN } else { RED };
            text(style, sanitize(&format!("{} ago: {result}", brief_age(now.since(ended)))))
        }
        (_, _, Some(node)) => {
            text(CYAN, sanitize(&format!("running on {node} for {}", age(now.since(run.requested_at)))))
        }
        (_, _, None) => text(YELLOW, "waiting to start"),
    }
}
