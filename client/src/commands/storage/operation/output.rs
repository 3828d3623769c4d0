//! The text of operations, which the CLI and both dashboards share.

use orca_model::human::{age, count};
use orca_model::operation::OperationStatus;
use orca_model::status::operation::OperationSummary;

use crate::output::table::header_row;
use crate::output::text::{Text, TextStyle, table};
use crate::output::{Screen, SizeUnits};

pub fn render_list(screen: &Screen, operations: &[OperationSummary]) -> Vec<Text> {
    let heading = ["ID", "OPERATION", "STATUS", "AGE", "CALLER", "PROGRESS OR RESULT"];
    let mut rows = vec![header_row(heading)];
    rows.extend(operations.iter().map(|operation| render_cells(screen, operation)));
    table(0, &[], rows)
}

/// The ID, the title, the status, the age, the caller, and the progress or the result.
pub fn render_cells(screen: &Screen, operation: &OperationSummary) -> Vec<Text> {
    vec![
        Text::styled(TextStyle::Bold, operation.id.to_string()),
        Text::plain(title(operation)),
        render_status(operation.status),
        Text::plain(screen.age_of(operation.created_at)),
        Text::plain(&operation.caller),
        render_detail(screen.size_units(), operation),
    ]
}

/// One line for an operation that has not finished.
pub fn render_progress(units: SizeUnits, operation: &OperationSummary) -> Text {
    Text::plain(format!("{}: ", title(operation)))
        .concat(render_status(operation.status))
        .append(TextStyle::Plain, ", ")
        .concat(render_detail(units, operation))
}

/// The description without its article, such as "move of shop/data".
pub fn title(operation: &OperationSummary) -> &str {
    operation.description.strip_prefix("the ").unwrap_or(&operation.description)
}

pub fn render_status(status: OperationStatus) -> Text {
    let style = match status {
        OperationStatus::Queued | OperationStatus::Cancelling => TextStyle::Yellow,
        OperationStatus::Running => TextStyle::Cyan,
        OperationStatus::Succeeded => TextStyle::Green,
        OperationStatus::Failed => TextStyle::Red,
        OperationStatus::Cancelled => TextStyle::Dim,
    };
    Text::styled(style, status.to_string())
}

/// The current step with its progress, or the result.
pub fn render_detail(units: SizeUnits, operation: &OperationSummary) -> Text {
    if let Some(finished_at) = operation.finished_at {
        let duration = finished_at.since(operation.started_at.unwrap_or(finished_at));
        return match &operation.error {
            Some(error) => Text::plain(&error.message),
            None => {
                Text::styled(TextStyle::Dim, format!("took {}", age(duration))).concat(render_warning_count(operation))
            }
        };
    }
    if let Some(other) = operation.waiting_for {
        return Text::plain(format!("waiting for {other}"));
    }

    let step = operation.step.as_deref().unwrap_or("starting");
    let Some(progress) = operation.progress else { return Text::plain(step) };
    let done = units.format(progress.done_bytes);
    Text::plain(match progress.done_bytes.saturating_mul(100).checked_div(progress.total_bytes) {
        Some(percent) => format!("{step}: {done} of {} ({}%)", units.format(progress.total_bytes), percent.min(100)),
        None => format!("{step}: {done}"),
    })
}

fn render_warning_count(operation: &OperationSummary) -> Text {
    match operation.deploy.as_ref().map_or(0, |deploy| deploy.warnings.len()) {
        0 => Text::new(),
        warning_count => Text::styled(TextStyle::Yellow, format!(", {}", count(warning_count as u64, "warning"))),
    }
}

#[cfg(test)]
pub mod tests {

    use expect_test::expect;
    use orca_model::collections::SortedSet;
    use orca_model::id::OperationId;
    use orca_model::operation::OperationError;
    use orca_model::status::operation::OperationProgress;

    use super::*;
    use crate::output::sample::{screen, seconds_ago};

    pub fn running_move() -> OperationSummary {
        OperationSummary {
            id: OperationId(7),
            kind: "move".to_owned(),
            description: "the move of shop/data".to_owned(),
            project: None,
            caller: "alice".to_owned(),
            status: OperationStatus::Running,
            step: Some("copying data".to_owned()),
            volumes: SortedSet::new(),
            progress: Some(OperationProgress { done_bytes: 1 << 20, total_bytes: 4 << 20 }),
            waiting_for: None,
            is_cancellable: true,
            created_at: seconds_ago(30),
            started_at: Some(seconds_ago(20)),
            finished_at: None,
            error: None,
            deploy: None,
            push: None,
        }
    }

    pub fn failed_restore() -> OperationSummary {
        let error = OperationError { message: "the disk is full".to_owned(), hint: Some("free some space".to_owned()) };
        OperationSummary {
            id: OperationId(6),
            description: "the restore of shop/db".to_owned(),
            status: OperationStatus::Failed,
            is_cancellable: false,
            finished_at: Some(seconds_ago(5)),
            error: Some(error),
            ..running_move()
        }
    }

    #[test]
    fn the_list_shows_progress_waiting_and_results() {
        let unknown_total = Some(OperationProgress { done_bytes: 1 << 20, total_bytes: 0 });
        let operations = [
            OperationSummary { status: OperationStatus::Queued, waiting_for: Some(OperationId(5)), ..running_move() },
            running_move(),
            OperationSummary { progress: unknown_total, ..running_move() },
            failed_restore(),
            OperationSummary { status: OperationStatus::Succeeded, error: None, ..failed_restore() },
        ];

        let lines: Vec<String> = render_list(&screen(), &operations).iter().map(|line| line.render(false)).collect();
        expect![[r#"
            ID   OPERATION           STATUS     AGE  CALLER  PROGRESS OR RESULT
            op7  move of shop/data   queued     30s  alice   waiting for op5
            op7  move of shop/data   running    30s  alice   copying data: 1.0 MB of 4.2 MB (25%)
            op7  move of shop/data   running    30s  alice   copying data: 1.0 MB
            op6  restore of shop/db  failed     30s  alice   the disk is full
            op6  restore of shop/db  succeeded  30s  alice   took 15s"#]]
        .assert_eq(&lines.join("\n"));
    }
}
