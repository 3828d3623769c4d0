//! The tables of jobs and their runs.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use orca_model::human::age;
use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::terminal::visible_line;

use crate::output::Screen;
use crate::output::table::{Table, header_row, left, right};
use crate::output::text::{Align, Text, TextStyle, table};
use crate::time;

pub fn render_list(screen: &Screen, jobs: &[ServiceAttempts]) -> Vec<Text> {
    let header = header_row(["JOB", "SCHEDULE", "NEXT", "LAST RUN"]);
    let rows = jobs.iter().map(|job| {
        vec![
            Text::plain(job.service.to_string()),
            Text::plain(job.schedule.clone().unwrap_or_else(|| "on demand".to_owned())),
            describe_next_run(screen, job),
            describe_last_run(screen, job),
        ]
    });
    table(0, &[Align::Left; 4], std::iter::once(header).chain(rows).collect())
}

pub fn describe_next_run(screen: &Screen, job: &ServiceAttempts) -> Text {
    match job.retry.or(job.next) {
        None => Text::new(),
        Some(at) if at <= screen.now => Text::plain("now"),
        Some(at) => Text::plain(format!("in {}", age(at.since(screen.now)))),
    }
}

pub fn describe_last_run(screen: &Screen, job: &ServiceAttempts) -> Text {
    let last = job.attempts.iter().rev().find(|attempt| matches!(attempt.purpose, AttemptPurpose::Job { .. }));
    last.map_or_else(|| Text::styled(TextStyle::Dim, "never"), |last| describe_result(screen, last))
}

pub fn render_history(screen: &Screen, job: &ServiceAttempts) -> Vec<Text> {
    if job.attempts.is_empty() {
        return vec![Text::plain(format!("{} has not run yet", job.service))];
    }

    let rows = job.attempts.iter().rev().map(|attempt| {
        vec![
            Text::plain(format!("#{}", attempt.number)),
            Text::plain(time::format_date_time(attempt.requested_at, &screen.zone)),
            Text::plain(describe_purpose(attempt)),
            describe_result(screen, attempt),
        ]
    });
    let columns = [right("ATTEMPT"), left("REQUESTED"), left("PURPOSE"), left("RESULT")];

    let lines = job.attempts.iter().rev().map(|attempt| match &attempt.result {
        Some(AttemptResult::Exited { last_lines, .. }) => last_lines.as_slice(),
        Some(AttemptResult::Cancelled(_) | AttemptResult::NotStarted { .. } | AttemptResult::Unknown { .. }) | None => {
            &[]
        }
    });
    Table::new(screen, 0, &columns, rows.collect()).with_notes(lines.map(quote_lines))
}

fn quote_lines(lines: &[String]) -> Vec<Text> {
    lines.iter().map(|line| Text::styled(TextStyle::Dim, format!("      {}", visible_line(line)))).collect()
}

pub fn describe_purpose(attempt: &AttemptStatus) -> String {
    let AttemptStatus { revision, tries, .. } = attempt;
    let purpose = match &attempt.purpose {
        AttemptPurpose::Release => format!("release command of {revision}"),
        AttemptPurpose::Job { due: Some(due) } => format!("{revision}, due {}", due.format_utc_minute()),
        AttemptPurpose::Job { due: None } => format!("{revision}, started manually"),
        AttemptPurpose::Command { command } => format!("`{}`", command.join(" ")),
    };
    if *tries > 1 { format!("{purpose}, attempt {tries}") } else { purpose }
}

pub fn describe_result(screen: &Screen, attempt: &AttemptStatus) -> Text {
    match (&attempt.result, attempt.ended) {
        (Some(result), Some(ended)) => {
            let style = if result.exit_code() == Some(0) { TextStyle::Green } else { TextStyle::Red };
            let duration = time::format_elapsed(ended.since(attempt.requested_at));
            Text::styled(style, result.to_string())
                .append(TextStyle::Dim, format!(" after {duration}, {} ago", screen.age_of(ended)))
        }
        (Some(_) | None, _) => match &attempt.node {
            Some(node) => Text::styled(
                TextStyle::Cyan,
                format!("running on {node} for {}", time::format_elapsed(screen.now.since(attempt.requested_at))),
            ),
            None => Text::styled(TextStyle::Yellow, "waiting to start"),
        },
    }
}
