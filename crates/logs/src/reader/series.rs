//! A log has several origins, such as the replicas of a service, and each origin writes its own series of blocks. A
//! [`Series`] reads the blocks of one origin in order, and selects the lines that a query requests. The reader then
//! merges the lines of all series by time.
//!
//! A query may also request context lines around each match, like `grep -B 2 -A 2`. They are selected here, before the
//! merge, so that the context of a match consists of lines from the same origin.

use std::collections::VecDeque;
use std::io;

use orca_model::time::Timestamp;

use super::cursor::Cursor;
use super::prefilter::{BATCH_SIZE, prefilter};
use super::query::Query;
use super::snapshot::Part;
use super::tail::Position;
use crate::block::BlockId;
use crate::record::{Line, Source};

/// The lines of one origin that the reader has not returned yet. Records move from `parts` through `current` to
/// `lines`.
#[derive(Debug, Default)]
pub struct Series {
    /// The blocks that have not been loaded yet, oldest first. A part is the unread portion of one block.
    pub parts: VecDeque<Part>,
    /// Records from before this time are skipped.
    pub start: Timestamp,
    /// The selected lines that have not been returned yet.
    pub lines: VecDeque<Line>,
    /// The block in which the last call of [`Series::fill`] stopped because it had selected enough lines.
    current: Option<(BlockId, Cursor)>,
    context: Context,
    /// Prefiltering has failed to reduce a block, so it would only repeat work.
    has_many_matches: bool,
}

/// Tracks the context lines. It is kept from one block to the next, because the context of a match may be in another
/// block than the match.
#[derive(Debug, Default)]
struct Context {
    /// The latest lines that were not selected, at most `Query::before`. They are selected if a match follows.
    before: VecDeque<Line>,
    /// The number of lines that must still be selected because they follow the last match.
    remaining_after: usize,
    /// Whether the next selected line continues the current group. It is false before the first match, and after a line
    /// has been omitted. `grep` prints `--` at such a gap.
    continues_group: bool,
}

impl Series {
    /// The time of the next line, or a lower bound if that line has not been selected yet. The merge continues with the
    /// series that has the earliest time. `None` if everything has been read.
    pub fn next_time(&self) -> Option<Timestamp> {
        if let Some(line) = self.lines.front() {
            return Some(line.at);
        }

        // The time of the next line in a partly read block is unknown. The earliest possible time makes the merge fill
        // this series before it returns a line of another one.
        if self.current.is_some() {
            return Some(Timestamp::default());
        }

        self.parts.front().map(Part::first)
    }

    /// The bytes of the lines and of the block that are held in memory.
    pub fn memory_size(&self) -> usize {
        let lines = self.lines.iter().chain(&self.context.before);
        let lines_size: usize = lines.map(Line::memory_size).sum();
        let block_size = self.current.as_ref().map_or(0, |(_, cursor)| cursor.size());
        let prefiltered_size: usize = self.parts.iter().take(BATCH_SIZE).map(Part::memory_size).sum();

        lines_size + block_size + prefiltered_size
    }

    /// Selects lines from the current block, or else from the next one, until the block ends or `lines` has at least
    /// `lines_max` entries. A call selects from only one block, so it may select nothing although more lines follow.
    ///
    /// If the query requests only the last matches, `tail_start` is the position of the first of them. An earlier line
    /// is treated as if it did not match, so it can still be selected as context.
    pub fn fill(&mut self, query: &Query, tail_start: Option<Position>, lines_max: usize) -> io::Result<()> {
        // Prefiltering changes the offsets of records, to which `tail_start` refers.
        let may_prefilter = tail_start.is_none() && !query.has_context() && !self.has_many_matches;
        if let Some(filter) = query.filter.as_deref().filter(|_| may_prefilter && self.current.is_none()) {
            self.has_many_matches = !prefilter(&mut self.parts, filter);
        }

        let Some((block, mut cursor)) = self.take_block()? else { return Ok(()) };
        let replica = block.origin.replica();

        // When the cursor skips to a possible match, it stops early enough to read the context before it. It stops one
        // line earlier still: that line overflows `Context::before`, which is how `add_context` detects the gap.
        let lines_before = if query.has_context() { query.before.saturating_add(1) } else { 0 };

        while self.lines.len() < lines_max {
            // The lines directly after a match are needed whether or not they match, so they must not be skipped.
            let may_skip = self.context.remaining_after == 0;
            if may_skip && let Some(filter) = &query.filter {
                cursor.skip(filter.as_ref(), lines_before);
            }

            let Some((offset, record)) = cursor.next_record() else {
                // The block has ended, so the next call loads another one.
                return Ok(());
            };
            if !query.overlaps(record.period(), self.start) {
                continue;
            }

            let position = Position { at: record.at, block, offset };
            let is_in_tail = tail_start.is_none_or(|start| position >= start);

            // This record reports lost lines. They may have matched, so it is selected regardless of the filter.
            if record.source == Source::Loss {
                if is_in_tail {
                    self.lines.push_back(record.to_line(replica));
                }
                continue;
            }

            if is_in_tail && query.is_match(&record) {
                self.add_match(record.to_line(replica), query);
            } else if query.has_context() {
                self.add_context(Line { is_context: true, ..record.to_line(replica) }, query);
            }
        }

        self.current = Some((block, cursor));
        Ok(())
    }

    /// Takes the partly read block, or else loads the next one. Returns `None` if no block remains.
    fn take_block(&mut self) -> io::Result<Option<(BlockId, Cursor)>> {
        if let Some(current) = self.current.take() {
            return Ok(Some(current));
        }

        let Some(part) = self.parts.pop_front() else { return Ok(None) };
        let cursor = part.load()?;
        Ok(Some((part.id, cursor)))
    }

    /// Selects a matching line, together with the context lines that precede it.
    fn add_match(&mut self, matching_line: Line, query: &Query) {
        let context = &mut self.context;
        for mut line in context.before.drain(..).chain([matching_line]) {
            line.starts_group = query.has_context() && !context.continues_group;
            context.continues_group = true;
            self.lines.push_back(line);
        }

        context.remaining_after = query.after;
    }

    /// Handles a line that does not match. It is selected if it closely follows a match. Otherwise it is retained for a
    /// while, because it may closely precede the next one.
    fn add_context(&mut self, line: Line, query: &Query) {
        let context = &mut self.context;
        if context.remaining_after > 0 {
            context.remaining_after -= 1;
            self.lines.push_back(line);
            return;
        }

        context.before.push_back(line);
        if context.before.len() > query.before {
            // The oldest line is now too far from any match. Omitting it ends the group.
            context.before.pop_front();
            context.continues_group = false;
        }
    }
}
