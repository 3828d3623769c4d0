//! The list of jobs, and the runs of one job or service. A run is an attempt: one execution of a job, a release
//! command or a one-off command.

use orca_model::id::ServiceName;
use orca_model::state::attempt::AttemptResult;
use orca_model::status::ServiceStatus;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::terminal::visible_line;

use super::{Block, Row, Section, actions, dim, service_link, state_label};
use crate::commands::service::job::output::{describe_last_run, describe_next_run, describe_purpose, describe_result};
use crate::commands::web::rights::Rights;
use crate::output::Screen;
use crate::output::text::Text;
use crate::time;

const JOB_COLUMNS: &[&str] = &["Job", "Status", "Schedule", "Next run", "Last run", ""];
const RUN_COLUMNS: &[&str] = &["Run", "Requested", "Purpose", "Result", "Log", ""];
const LOG_COLUMN: usize = 4;

pub fn page(screen: &Screen, rights: Rights, services: &[ServiceStatus], all: &[ServiceAttempts]) -> Vec<Section> {
    let mut rows = Vec::new();
    for attempts in all.iter().filter(|attempts| attempts.job) {
        let job = services.iter().find(|service| service.name == attempts.service);
        rows.extend(job.map(|job| job_row(screen, rights, job, attempts)));
    }

    let table = Block::table_or(JOB_COLUMNS, rows, "There are no jobs. Define one with `[[job]]` in service.toml.");
    vec![Section { title: "All jobs", blocks: vec![table] }]
}

fn job_row(screen: &Screen, rights: Rights, job: &ServiceStatus, attempts: &ServiceAttempts) -> Row {
    let cells = vec![
        Text::plain(job.name.to_string()),
        state_label(job),
        attempts.schedule.as_ref().map_or_else(|| dim("on demand"), Text::plain),
        describe_next_run(screen, attempts),
        describe_last_run(screen, attempts),
        Text::new(),
    ];
    let links = [(0, service_link(&job.name))].into();
    Row { cells, links, action: actions::run_job(rights, job, attempts), ..Row::default() }
}

/// Newest first. `None` for a service that has run no command.
pub(super) fn runs_section(screen: &Screen, rights: Rights, runs: &ServiceAttempts) -> Option<Section> {
    let rows: Vec<Row> = runs.attempts.iter().rev().map(|run| run_row(screen, rights, &runs.service, run)).collect();
    if rows.is_empty() && !runs.job {
        return None;
    }
    Some(Section { title: "Runs", blocks: vec![Block::table_or(RUN_COLUMNS, rows, "The job has not run yet.")] })
}

fn run_row(screen: &Screen, rights: Rights, service: &ServiceName, run: &AttemptStatus) -> Row {
    let cells = vec![
        Text::plain(format!("#{}", run.number)),
        dim(time::format_date_time(run.requested_at, &screen.zone)),
        Text::plain(describe_purpose(run)),
        describe_result(screen, run),
        Text::new(),
        Text::new(),
    ];
    let mut row = Row { cells, action: actions::stop_attempt(rights, service, run), ..Row::default() };

    let has_started = !matches!(run.result, Some(AttemptResult::NotStarted { .. }));
    if let Some(replica) = run.replica.filter(|_| has_started) {
        let follow = if run.ended.is_none() { "&follow=on" } else { "" };
        row.cells[LOG_COLUMN] = Text::plain("Output");
        row.links.insert(LOG_COLUMN, format!("{}/logs?replica={replica}{follow}", service_link(service)));
    }
    if let Some(AttemptResult::Exited { last_lines, .. }) = &run.result {
        row.verbatim = last_lines.iter().map(|line| dim(visible_line(line))).collect();
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::web::pages::tests::{admin, attempt, attempts};
    use crate::output::sample::screen;

    #[test]
    fn each_run_links_to_its_output_and_a_failed_one_shows_its_last_lines() {
        let section = runs_section(&screen(), admin(), &attempts(vec![attempt(1, Some(3)), attempt(2, None)]));
        let section = serde_json::to_value(section).unwrap();
        let rows = &section["blocks"][0]["table"]["rows"];

        assert_eq!(rows[0]["links"]["4"], "#/services/shop/report/logs?replica=r2&follow=on");
        assert_eq!(rows[0]["action"]["label"], "Stop #2");
        assert_eq!(rows[1]["links"]["4"], "#/services/shop/report/logs?replica=r1");
        assert_eq!(rows[1]["verbatim"][0][0][1], "no such table");
        assert!(rows[1].get("action").is_none(), "{section}");
    }
}
