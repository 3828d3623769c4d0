//! Selects the context lines of one replica's matches, as `grep -B` and `-A` do.

use std::collections::VecDeque;

use orca_wire::message::logs::{LogRecord, LogSelection, RecordRole};

/// Limits the text that is kept as the context of a future match, because a line can be up to 1 MiB.
const PRECEDING_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct ContextSelector {
    before: usize,
    after: u32,
    preceding: VecDeque<LogRecord>,
    preceding_bytes: usize,
    /// The number of lines that are still in the context of the last match.
    remaining_after: u32,
    /// Whether no line has been omitted since the last selected line.
    is_contiguous: bool,
}

impl ContextSelector {
    pub fn new(selection: &LogSelection) -> ContextSelector {
        ContextSelector {
            before: selection.before as usize,
            after: selection.after,
            preceding: VecDeque::new(),
            preceding_bytes: 0,
            remaining_after: 0,
            is_contiguous: false,
        }
    }

    /// Takes the next line, whose role is [`RecordRole::Context`] if it does not match. Returns the lines to show.
    pub fn push(&mut self, record: LogRecord) -> Vec<LogRecord> {
        match record.role {
            RecordRole::Notice => vec![record],
            RecordRole::Match => {
                let mut selected: Vec<LogRecord> = self.preceding.drain(..).chain([record]).collect();
                selected[0].starts_group = !self.is_contiguous && (self.before > 0 || self.after > 0);
                self.preceding_bytes = 0;
                self.remaining_after = self.after;
                self.is_contiguous = true;
                selected
            }
            RecordRole::Context if self.remaining_after > 0 => {
                self.remaining_after -= 1;
                vec![record]
            }
            RecordRole::Context => {
                self.preceding_bytes += record.text.len();
                self.preceding.push_back(record);
                while (self.preceding.len() > self.before || self.preceding_bytes > PRECEDING_BYTES_MAX)
                    && let Some(omitted) = self.preceding.pop_front()
                {
                    self.preceding_bytes -= omitted.text.len();
                    self.is_contiguous = false;
                }
                Vec::new()
            }
        }
    }
}
