//! Steps through the records of one block. With a filter, it searches the whole block and skips the records that cannot
//! be selected, without parsing them.

use memchr::memmem;

use super::query::Filter;
use crate::record::{LOSS_MARKER, Record, Source, line_start};

#[derive(Debug, Default)]
pub struct Cursor {
    bytes: Vec<u8>,
    position: usize,
    /// The start of the next record that may match, and of the next one that may be a loss. Each is the end of the block
    /// if there is none, and is searched again once the position has passed it.
    next_candidate: Option<usize>,
    next_loss: Option<usize>,
}

impl Cursor {
    /// `position` is the start of a record.
    pub fn new(bytes: Vec<u8>, position: usize) -> Cursor {
        Cursor { position: position.min(bytes.len()), bytes, next_candidate: None, next_loss: None }
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// The size of the block in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Skips to the next record that may match or be a loss, except for the `lines_before` records that precede it.
    pub fn skip(&mut self, filter: &dyn Filter, lines_before: usize) {
        let Cursor { bytes, position, next_candidate, next_loss } = self;
        if next_candidate.is_none_or(|next| next < *position) {
            *next_candidate = Some(record_start(bytes, filter.find_candidate(bytes, *position)));
        }
        if next_loss.is_none_or(|next| next < *position) {
            let found = memmem::find(&bytes[*position..], LOSS_MARKER);
            *next_loss = Some(record_start(bytes, found.map(|offset| *position + offset)));
        }

        let mut target = (*next_candidate).min(*next_loss).unwrap_or_default();
        for _ in 0..lines_before {
            if target <= *position {
                break;
            }
            target = line_start(bytes, target - 1);
        }
        *position = target.max(*position);
    }

    /// The bytes from this offset to the end of the last record that was returned.
    pub fn bytes_since(&self, offset: usize) -> &[u8] {
        &self.bytes[offset..self.position]
    }

    /// The last record of the block that is not a loss.
    pub fn last_line(&self) -> Option<Record<'_>> {
        self.bytes.rsplit(|byte| *byte == b'\n').filter_map(Record::parse).find(|record| record.source != Source::Loss)
    }

    /// The next valid record, with its offset.
    pub fn next_record(&mut self) -> Option<(usize, Record<'_>)> {
        loop {
            let start = self.position;
            let end = start + memchr::memchr(b'\n', &self.bytes[start..])?;
            self.position = end + 1;
            if let Some(record) = Record::parse(&self.bytes[start..end]) {
                return Some((start, record));
            }
        }
    }
}

fn record_start(bytes: &[u8], found: Option<usize>) -> usize {
    found.map_or(bytes.len(), |offset| line_start(bytes, offset.min(bytes.len())))
}
