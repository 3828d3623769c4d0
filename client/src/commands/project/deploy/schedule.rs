//! The next runs of the schedules in a plan.

use std::iter::successors;

use orca_model::id::ServiceName;
use orca_model::spec::{Project, Settings, cron};
use orca_model::time::Timestamp;
use serde::Serialize;

use crate::output::text::{Text, TextStyle};

/// Enough to show that the intervals of a schedule such as `*/45` are uneven.
const RUNS_SHOWN: usize = 3;

#[derive(Debug, Serialize)]
pub struct NextRuns {
    /// A service, `backup`, or `backup drill` (the test restore).
    name: String,
    schedule: String,
    #[serde(rename = "next")]
    run_times: Vec<Timestamp>,
}

/// The schedules of the services that are part of the plan, then those of `[backup]`.
pub fn next_runs(
    projects: &[Project],
    settings: Option<&Settings>,
    is_planned: impl Fn(&ServiceName) -> bool,
    now: Timestamp,
) -> Vec<NextRuns> {
    let mut all = Vec::new();
    for project in projects {
        for (label, spec) in &project.services {
            let name = project.service_name(label);
            if is_planned(&name) {
                all.extend(spec.schedules.iter().map(|schedule| NextRuns::new(name.to_string(), &schedule.cron, now)));
            }
        }
    }

    if let Some(backup) = settings.and_then(|settings| settings.backup.as_ref()) {
        all.extend(backup.effective_schedule().map(|schedule| NextRuns::new("backup".to_owned(), schedule, now)));
        all.extend(backup.drill.iter().map(|schedule| NextRuns::new("backup drill".to_owned(), schedule, now)));
    }
    all
}

impl NextRuns {
    fn new(name: String, schedule: &str, now: Timestamp) -> NextRuns {
        let next = successors(cron::next_after(schedule, now), |due| cron::next_after(schedule, *due));
        NextRuns { name, schedule: schedule.to_owned(), run_times: next.take(RUNS_SHOWN).collect() }
    }

    pub fn line(&self) -> Text {
        let NextRuns { name, schedule, run_times: next } = self;
        let times: Vec<String> = next.iter().map(|due| cron::local_time(schedule, *due)).collect();
        Text::styled(TextStyle::Dim, format!("  next runs of {name} (`{schedule}`): {}", times.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_config::toml::{SourceFile, project, settings};

    use super::*;

    fn file(text: &str) -> SourceFile {
        SourceFile { name: "a.toml".to_owned(), text: text.to_owned() }
    }

    fn job(name: &str) -> String {
        format!("[[job]]\nname = '{name}'\nimage = 'a'\nschedule = '*/45 * * * *'\n")
    }

    #[test]
    fn a_plan_lists_three_runs_of_each_schedule_in_its_time_zone() {
        let projects = [project(&file(&(job("tick") + &job("other"))), &"shop".parse().unwrap()).unwrap()];
        let backup = "[backup]\nrepository = '/mnt/a'\nschedule = '@daily'\ntimezone = 'Europe/Berlin'\n";
        let settings = settings(&file(backup)).unwrap();
        // 2026-03-28 00:00 UTC, the day before summer time starts.
        let now = Timestamp(1_774_656_000_000);
        let runs = next_runs(&projects, Some(&settings), |name| name.service.as_str() == "tick", now);
        let lines: String = runs.iter().map(|runs| runs.line().render(false).trim().to_owned() + "\n").collect();
        expect![[r#"
            next runs of shop/tick (`*/45 * * * *`): Sat 2026-03-28 00:45 UTC, Sat 2026-03-28 01:00 UTC, Sat 2026-03-28 01:45 UTC
            next runs of backup (`CRON_TZ=Europe/Berlin @daily`): Sun 2026-03-29 00:00 CET, Mon 2026-03-30 00:00 CEST, Tue 2026-03-31 00:00 CEST
        "#]]
        .assert_eq(&lines);
    }
}
