//! The progress of a backup, a drill (a test restore) or a restore that this dashboard started.

use std::collections::VecDeque;

use orca_model::human::{age, count};
use orca_model::resource::Memory;
use orca_model::time::Timestamp;
use ratatui::text::{Line, Span};

use crate::action::BackupAction;
use crate::paint::{BOLD, CYAN, DIM, GREEN, RED, YELLOW, sanitize};

/// The number of steps that are kept, which is more than any screen shows.
const STEPS_MAX: usize = 64;
/// The width of the progress bar.
const BAR_WIDTH: u64 = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationStep {
    Note(String),
    /// The progress of one volume in bytes. The total is 0 if it is unknown.
    Progress {
        volume: String,
        done: u64,
        total: u64,
    },
    /// The result for one volume, or for the cluster state.
    Done(String),
    Warning(String),
    Failed(String),
}

#[derive(Debug)]
pub struct Operation {
    title: String,
    started: Timestamp,
    ended: Option<Timestamp>,
    /// Oldest first. Only the last can be a [`OperationStep::Progress`].
    steps: VecDeque<OperationStep>,
    has_result: bool,
    warnings: MessageCount,
    failures: MessageCount,
    /// The reason why the result is unknown.
    interruption: Option<String>,
}

/// The number of messages of one kind, and the first of them.
#[derive(Debug, Default)]
struct MessageCount {
    count: u64,
    first: Option<String>,
}

impl MessageCount {
    fn add(&mut self, text: &str) {
        self.count += 1;
        self.first.get_or_insert_with(|| sanitize(text));
    }
}

impl Operation {
    pub fn new(action: &BackupAction, now: Timestamp) -> Operation {
        let title = match action {
            BackupAction::Create(Some(service)) => format!("Backup of {service}"),
            BackupAction::Create(None) => "Backup of all volumes".to_owned(),
            BackupAction::Drill(Some(service)) => format!("Drill of {service}"),
            BackupAction::Drill(None) => "Drill of all volumes".to_owned(),
            BackupAction::Restore(service, _) => format!("Restore of {service}"),
        };

        Operation {
            title,
            started: now,
            ended: None,
            steps: VecDeque::new(),
            has_result: false,
            warnings: MessageCount::default(),
            failures: MessageCount::default(),
            interruption: None,
        }
    }

    pub fn title(&self) -> &str {
        &self.title
    }

    pub fn is_running(&self) -> bool {
        self.ended.is_none()
    }

    pub fn has_failed(&self) -> bool {
        self.failures.count > 0 || self.interruption.is_some()
    }

    pub fn add(&mut self, step: OperationStep) {
        match &step {
            OperationStep::Note(_) | OperationStep::Progress { .. } => {}
            OperationStep::Done(_) => self.has_result = true,
            OperationStep::Warning(text) => self.warnings.add(text),
            OperationStep::Failed(text) => self.failures.add(text),
        }

        self.drop_progress();
        if self.steps.len() >= STEPS_MAX {
            self.steps.pop_front();
        }

        self.steps.push_back(step);
    }

    pub fn end(&mut self, interruption: Option<&str>, now: Timestamp) {
        self.drop_progress();
        self.ended = Some(now);
        self.interruption = interruption.map(sanitize);
    }

    fn drop_progress(&mut self) {
        if matches!(self.steps.back(), Some(OperationStep::Progress { .. })) {
            self.steps.pop_back();
        }
    }

    /// The state or the result, as text that follows the title.
    pub fn outcome(&self, now: Timestamp) -> String {
        let elapsed = age(self.ended.unwrap_or(now).since(self.started));
        match (&self.interruption, &self.failures.first, &self.warnings.first) {
            _ if self.is_running() => format!("is running ({elapsed})"),
            (Some(reason), _, _) => format!("has an unknown result: {reason}"),
            (None, Some(first), _) => format!("failed with {}: {first}", count(self.failures.count, "error")),
            (None, None, Some(first)) => format!("finished with {}: {first}", count(self.warnings.count, "warning")),
            (None, None, None) if self.has_result => format!("finished in {elapsed}"),
            (None, None, None) => "found no volume".to_owned(),
        }
    }

    /// The heading and the latest steps.
    pub fn lines(&self, now: Timestamp, rows_max: usize) -> Vec<Line<'static>> {
        let style = match (self.is_running(), self.has_failed()) {
            (true, _) => CYAN,
            (false, true) => RED,
            (false, false) if self.warnings.count > 0 => YELLOW,
            (false, false) => GREEN,
        };

        let heading = vec![Span::styled(format!("{} ", self.title), BOLD), Span::styled(self.outcome(now), style)];
        let hidden = self.steps.len().saturating_sub(rows_max.saturating_sub(1));
        std::iter::once(Line::from(heading))
            .chain(self.steps.iter().skip(hidden).map(step_line))
            .take(rows_max)
            .collect()
    }
}

fn step_line(step: &OperationStep) -> Line<'static> {
    match step {
        OperationStep::Note(text) => Line::from(Span::styled(format!("  {}", sanitize(text)), DIM)),
        OperationStep::Done(text) => marked_line(Span::styled("✔ ", GREEN), text),
        OperationStep::Warning(text) => marked_line(Span::styled("▲ ", YELLOW), text),
        OperationStep::Failed(text) => marked_line(Span::styled("✖ ", RED), text),
        OperationStep::Progress { volume, done, total: 0 } => {
            Line::raw(format!("  {}  {}", sanitize(volume), Memory(*done)))
        }
        OperationStep::Progress { volume, done, total } => {
            let filled = (done.saturating_mul(BAR_WIDTH) / total).min(BAR_WIDTH);
            Line::from(vec![
                Span::raw(format!("  {}  ", sanitize(volume))),
                Span::styled("■".repeat(filled as usize), CYAN),
                Span::styled("·".repeat((BAR_WIDTH - filled) as usize), DIM),
                Span::raw(format!(" {} of {}", Memory(*done), Memory(*total))),
            ])
        }
    }
}

fn marked_line(mark: Span<'static>, text: &str) -> Line<'static> {
    Line::from(vec![mark, Span::raw(sanitize(text))])
}
