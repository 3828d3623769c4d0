//! A bounded buffer of replica log lines, with the newest at the bottom.

use std::collections::VecDeque;

use orca_model::id::{ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use ratatui::text::{Line, Span};

use crate::paint::{DIM, PLAIN, RED, replica_style, sanitize, wrap};

/// The oldest line is dropped beyond this limit; `orca logs` shows all lines.
const LINES_MAX: usize = 5_000;
/// The maximum number of characters that are kept of a line, which fills a few screens.
const LINE_CHARS_MAX: usize = 8_000;

/// Selects the logs to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSelector {
    pub service: ServiceName,
    pub replica: Option<ReplicaId>,
    /// Include removed replicas, and do not follow new lines.
    pub includes_past_replicas: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    Out,
    Err,
}

#[derive(Debug, Clone)]
pub struct LogRow {
    pub at: Timestamp,
    pub replica: ReplicaId,
    pub stream: Stream,
    pub text: String,
}

#[derive(Debug, Default)]
pub struct Log {
    rows: VecDeque<LogRow>,
    /// The number of lines dropped from the front.
    dropped_lines: u64,
    /// The absolute index of the bottom line; `None` while following new lines.
    bottom: Option<u64>,
    /// The width of the longest replica name so far.
    label_width: usize,
    pub shows_times: bool,
    /// Long lines are wrapped instead of truncated.
    pub wraps_lines: bool,
    /// The reason the stream ended.
    pub end_reason: Option<String>,
}

impl Log {
    /// An empty log with the display settings of the previous one.
    pub fn new(previous: &Log) -> Log {
        Log { shows_times: previous.shows_times, wraps_lines: previous.wraps_lines, ..Log::default() }
    }

    pub fn add(&mut self, rows: Vec<LogRow>) {
        for row in rows {
            self.label_width = self.label_width.max(row.replica.to_string().len());
            if self.rows.len() >= LINES_MAX {
                self.rows.pop_front();
                self.dropped_lines += 1;
            }
            let text = sanitize(row.text.trim_end_matches(['\n', '\r']));
            let text =
                text.char_indices().nth(LINE_CHARS_MAX).map_or(text.as_str(), |(end, _)| &text[..end]).to_owned();
            self.rows.push_back(LogRow { text, ..row });
        }
    }

    pub fn is_followed(&self) -> bool {
        self.bottom.is_none()
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Scrolls by `delta` matching lines. Reaching the last line resumes following.
    pub fn scroll(&mut self, delta: isize, filter: &str) {
        let matching: Vec<usize> = self.matching_lines(filter).collect();
        let Some(last) = matching.len().checked_sub(1) else { return };
        let bottom = self.bottom_index();
        let position = matching.partition_point(|index| *index <= bottom).saturating_sub(1);
        let target = position.saturating_add_signed(delta).min(last);
        self.bottom = (target < last).then(|| self.dropped_lines + matching[target] as u64);
    }

    pub fn show_first(&mut self) {
        self.bottom = Some(self.dropped_lines);
    }

    pub fn follow(&mut self) {
        self.bottom = None;
    }

    fn bottom_index(&self) -> usize {
        let last = self.rows.len().saturating_sub(1);
        let bottom =
            self.bottom.map(|bottom| usize::try_from(bottom.saturating_sub(self.dropped_lines)).unwrap_or(last));
        bottom.map_or(last, |bottom| bottom.min(last))
    }

    fn matching_lines<'a>(&'a self, filter: &'a str) -> impl Iterator<Item = usize> + 'a {
        (0..self.rows.len()).filter(move |index| self.matches(*index, filter))
    }

    fn matches(&self, index: usize, filter: &str) -> bool {
        filter.is_empty() || crate::paint::contains(&self.rows[index].text, filter)
    }

    /// The visible lines, filled from the bottom up. Later lines fill any remaining space.
    pub fn visible_rows(
        &self,
        filter: &str,
        width: usize,
        height: usize,
        format_date: fn(Timestamp) -> String,
    ) -> Vec<Line<'static>> {
        if self.rows.is_empty() {
            return Vec::new();
        }

        let bottom = self.bottom_index();

        let mut lines: Vec<Line<'static>> = Vec::new();
        for index in (0..=bottom).rev().filter(|index| self.matches(*index, filter)) {
            lines.extend(self.screen_rows(index, width, format_date).into_iter().rev());
            if lines.len() >= height {
                break;
            }
        }

        lines.truncate(height);
        lines.reverse();
        for index in (bottom + 1..self.rows.len()).filter(|index| self.matches(*index, filter)) {
            if lines.len() >= height {
                break;
            }
            lines.extend(self.screen_rows(index, width, format_date));
        }

        lines.truncate(height);
        lines
    }

    /// The rows that one log line takes on the screen.
    fn screen_rows(&self, index: usize, width: usize, format_date: fn(Timestamp) -> String) -> Vec<Line<'static>> {
        let line = self.line(&self.rows[index], format_date);
        if self.wraps_lines { wrap(&line, width) } else { vec![line] }
    }

    fn line(&self, row: &LogRow, format_date: fn(Timestamp) -> String) -> Line<'static> {
        let mut spans = Vec::new();
        if self.shows_times {
            spans.push(Span::styled(format!("{} ", format_date(row.at)), DIM));
        }

        spans.push(Span::styled(
            format!("{:<1$} ", row.replica.to_string(), self.label_width),
            replica_style(row.replica.0),
        ));
        spans.push(Span::styled("| ", if row.stream == Stream::Err { RED } else { DIM }));
        spans.push(Span::styled(row.text.clone(), PLAIN));

        Line::from(spans)
    }
}
