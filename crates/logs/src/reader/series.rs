//! Selects the lines of one origin, in the order in which they were written.

use std::collections::VecDeque;
use std::io;

use orca_model::time::Timestamp;

use super::cursor::Cursor;
use super::query::Query;
use super::snapshot::Part;
use super::tail::Position;
use crate::block::BlockId;
use crate::record::{Line, Source};

/// The unread parts of one origin.
#[derive(Debug, Default)]
pub struct Series {
    pub parts: VecDeque<Part>,
    /// The first time that is included.
    pub start: Timestamp,
    /// The selected lines that have not been returned yet.
    pub lines: VecDeque<Line>,
    current: Option<(BlockId, Cursor)>,
    context: Context,
}

/// The state of the context lines, which continues across blocks.
#[derive(Debug, Default)]
struct Context {
    /// The lines that precede the next match.
    before: VecDeque<Line>,
    remaining_after: usize,
    /// Whether no line has been omitted since the last selected one.
    is_contiguous: bool,
}

impl Series {
    /// The time of the next line, or a lower bound of it. `None` if everything has been read.
    pub fn next_time(&self) -> Option<Timestamp> {
        match (self.lines.front(), &self.current) {
            (Some(line), _) => Some(line.at),
            (None, Some(_)) => Some(Timestamp::default()),
            (None, None) => self.parts.front().map(Part::first),
        }
    }

    pub fn memory_size(&self) -> usize {
        let lines: usize = self.lines.iter().chain(&self.context.before).map(Line::memory_size).sum();
        lines + self.current.as_ref().map_or(0, |(_, cursor)| cursor.size())
    }

    /// Selects about `lines_max` lines from the current block, or else from the next one. Matches before `tail_start` count
    /// as other lines.
    pub fn fill(&mut self, query: &Query, tail_start: Option<Position>, lines_max: usize) -> io::Result<()> {
        let (block, mut cursor) = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(part) = self.parts.pop_front() else { return Ok(()) };
                (part.id, part.load()?)
            }
        };
        // One more line than the context shows that lines were omitted.
        let lines_before = if query.has_context() { query.before.saturating_add(1) } else { 0 };

        while self.lines.len() < lines_max {
            if let Some(filter) = query.filter.as_ref().filter(|_| self.context.remaining_after == 0) {
                cursor.skip(filter.as_ref(), lines_before);
            }
            let Some((offset, record)) = cursor.next_record() else { return Ok(()) };
            if !query.overlaps(record.period(), self.start) {
                continue;
            }

            let replica = block.origin.replica();
            let is_in_tail = tail_start.is_none_or(|start| Position { at: record.at, block, offset } >= start);
            if record.source == Source::Loss {
                self.lines.extend(is_in_tail.then(|| record.to_line(replica)));
            } else if is_in_tail && query.is_match(&record) {
                self.add_match(record.to_line(replica), query);
            } else if query.has_context() {
                self.add_context(Line { is_context: true, ..record.to_line(replica) }, query);
            }
        }

        self.current = Some((block, cursor));
        Ok(())
    }

    fn add_match(&mut self, line: Line, query: &Query) {
        let context = &mut self.context;
        for mut line in context.before.drain(..).chain([line]) {
            line.starts_group = !std::mem::replace(&mut context.is_contiguous, true) && query.has_context();
            self.lines.push_back(line);
        }
        context.remaining_after = query.after;
    }

    fn add_context(&mut self, line: Line, query: &Query) {
        let context = &mut self.context;
        if context.remaining_after > 0 {
            context.remaining_after -= 1;
            return self.lines.push_back(line);
        }

        context.before.push_back(line);
        if context.before.len() > query.before {
            context.before.pop_front();
            context.is_contiguous = false;
        }
    }
}
