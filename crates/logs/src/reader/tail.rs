//! Finds where the last matches of a log start. Blocks are searched newest first, and only positions are kept, so the
//! lines themselves are streamed afterwards like any others.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::time::Timestamp;

use super::query::Query;
use super::snapshot::Part;
use crate::block::BlockId;
use crate::record::Source;

/// Identifies a record, and orders it among those of all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub at: Timestamp,
    pub block: BlockId,
    pub offset: usize,
}

#[derive(Debug)]
pub struct TailSearch {
    /// Ordered by ID.
    parts: Vec<Part>,
    /// The indexes of the parts that have not been searched, with the newest last.
    remaining: Vec<usize>,
    count: usize,
    /// The newest matches so far, at most `count`.
    matches: BinaryHeap<Reverse<Position>>,
    /// The parts with a match or a loss.
    needed: SortedSet<BlockId>,
}

impl TailSearch {
    pub fn new(parts: Vec<Part>, count: usize) -> TailSearch {
        let mut remaining: Vec<usize> = (0..parts.len()).filter(|_| count > 0).collect();
        remaining.stable_sort_by_key(|index| parts[*index].last());
        TailSearch { parts, remaining, count, matches: BinaryHeap::new(), needed: SortedSet::new() }
    }

    /// Searches one part. Returns `false` if no remaining part can have one of the last matches.
    pub fn step(&mut self, query: &Query) -> io::Result<bool> {
        let tail_start = self.start();
        let Some(part) = self.remaining.pop().map(|index| &self.parts[index]) else { return Ok(false) };
        if tail_start.is_some_and(|tail_start| part.last() < tail_start.at) {
            return Ok(false);
        }

        let start = query.start(part.id.origin);
        let mut cursor = part.load()?;
        let mut is_needed = false;
        loop {
            if let Some(filter) = &query.filter {
                cursor.skip(filter.as_ref(), 0);
            }
            let Some((offset, record)) = cursor.next_record() else { break };
            if !query.overlaps(record.period(), start) {
                continue;
            }

            is_needed |= record.source == Source::Loss;
            if query.is_match(&record) {
                is_needed = true;
                self.matches.push(Reverse(Position { at: record.at, block: part.id, offset }));
                if self.matches.len() > self.count {
                    self.matches.pop();
                }
            }
        }

        self.needed.extend(is_needed.then_some(part.id));
        Ok(true)
    }

    /// The first of the last matches; `None` if there are fewer than requested.
    pub fn start(&self) -> Option<Position> {
        self.matches.peek().filter(|_| self.matches.len() == self.count).map(|Reverse(oldest)| *oldest)
    }

    /// The parts that must be read.
    pub fn into_parts(self, query: &Query) -> Vec<Part> {
        let TailSearch { mut parts, matches, mut needed, .. } = self;
        if query.has_context() {
            // The context of a replica starts in the block before its first match, and continues through all later ones.
            let matching: SortedSet<BlockId> = matches.iter().map(|Reverse(position)| position.block).collect();
            for (index, part) in parts.iter().enumerate() {
                let next = parts.get(index + 1).map(|next| next.id).filter(|next| next.origin == part.id.origin);
                let next = next.unwrap_or(part.id);
                if matching.range(BlockId { sequence: 0, ..next }..=next).next().is_some() {
                    needed.insert(part.id);
                }
            }
        }

        parts.retain(|part| needed.contains(&part.id));
        parts
    }
}
