//! Finds the parts of a log that a reader has not read yet. Plain blocks are opened immediately, so their compression does
//! not affect the reader.

#![expect(
    clippy::disallowed_types,
    reason = "a log can have tens of thousands of blocks, which are listed in random order"
)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use orca_model::time::Timestamp;

use super::cursor::Cursor;
use super::query::Query;
use crate::block::{self, BlockFile, BlockId, Origin, Stage};
use crate::record::Period;

/// The offset of a block that cannot grow and has been read.
const COMPLETE: u64 = u64::MAX;
/// A listing is repeated if one of its plain blocks is compressed before it can be opened.
const LISTINGS_MAX: usize = 16;
/// The modification time of a directory comes from a coarse clock, so a recent one can hide a later change.
const MODIFIED_AGE_MIN: Duration = Duration::from_secs(1);
const EVICTION_CAUSE: &str = "the node's logs reached their disk limit, which `--log-budget` sets";

/// Unread records of one origin.
#[derive(Debug)]
pub struct Part {
    pub id: BlockId,
    /// Unknown for a plain block.
    pub period: Option<Period>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Plain { file: File, start: u64, end: u64 },
    Compressed { path: PathBuf, start: u64 },
    Memory(Vec<u8>),
}

/// How far a reader has read each block.
#[derive(Debug, Default)]
pub struct Progress {
    offsets: BTreeMap<BlockId, u64>,
    /// The modification time of the directory at the last listing, if any later change must alter it.
    listed: Option<SystemTime>,
}

impl Part {
    pub fn in_memory(id: BlockId, period: Option<Period>, records: Vec<u8>) -> Part {
        Part { id, period, content: Content::Memory(records) }
    }

    /// No record of the part is older.
    pub fn first(&self) -> Timestamp {
        self.period.map(|period| period.first).unwrap_or_default()
    }

    /// No record of the part is newer.
    pub fn last(&self) -> Timestamp {
        self.period.map_or(Timestamp(u64::MAX), |period| period.last)
    }

    pub fn is_compressed(&self) -> bool {
        matches!(self.content, Content::Compressed { .. })
    }

    /// The bytes of the records that are held in memory.
    pub fn memory_size(&self) -> usize {
        if let Content::Memory(records) = &self.content { records.len() } else { 0 }
    }

    /// Reads the records. A compressed block that cannot be read becomes the report of a loss.
    pub fn load(&self) -> io::Result<Cursor> {
        self.load_into(Vec::new())
    }

    /// As [`load`](Part::load). A compressed block reuses `buffer`, which saves the page faults of a new one.
    pub fn load_into(&self, buffer: Vec<u8>) -> io::Result<Cursor> {
        match &self.content {
            Content::Plain { file, start, end } => {
                let mut bytes = vec![0; (end - start) as usize];
                file.read_exact_at(&mut bytes, *start)?;
                Ok(Cursor::new(bytes, 0))
            }
            Content::Compressed { path, start } => Ok(match block::decompress(path, buffer) {
                Ok(bytes) => Cursor::new(bytes, *start as usize),
                Err(error) => {
                    let cause = match error.kind() {
                        io::ErrorKind::NotFound => EVICTION_CAUSE.to_owned(),
                        _ => format!("the file {} is corrupt or unreadable: {error}", path.display()),
                    };
                    Cursor::new(Period { first: self.first(), last: self.last() }.loss_record(&cause), 0)
                }
            }),
            Content::Memory(records) => Ok(Cursor::new(records.clone(), 0)),
        }
    }
}

impl Progress {
    /// The selected parts that no earlier call has returned.
    pub fn advance(&mut self, directory: &Path, query: &Query) -> io::Result<Vec<Part>> {
        for _ in 0..LISTINGS_MAX {
            match self.try_advance(directory, query) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.listed = None,
                result => return result,
            }
        }
        Err(io::Error::other("the files of the log change faster than they can be listed"))
    }

    fn try_advance(&mut self, directory: &Path, query: &Query) -> io::Result<Vec<Part>> {
        let modified = fs::metadata(directory).and_then(|metadata| metadata.modified()).ok();
        let is_stable = modified.is_some_and(|modified| modified.elapsed().is_ok_and(|age| age > MODIFIED_AGE_MIN));
        let is_unchanged = self.listed.is_some() && self.listed == modified;
        let files = if is_unchanged { self.plain_blocks() } else { list_blocks(directory, query)? };

        let mut parts = Vec::new();
        let mut offsets = BTreeMap::new();
        let mut eviction: Option<(BlockId, Period)> = None;
        for (id, stage) in files {
            let start = self.offsets.get(&id).copied().unwrap_or_default();
            let is_selected = stage.period().is_none_or(|period| query.overlaps(period, query.start(id.origin)));
            offsets.insert(id, COMPLETE);
            if start == COMPLETE || !is_selected {
                continue;
            }

            let path = BlockFile { id, stage }.path(directory);
            match stage {
                Stage::Plain => {
                    let file = File::open(path)?;
                    let end = block::complete_length(&file)?.max(start);
                    offsets.insert(id, end);
                    let content = Content::Plain { file, start, end };
                    parts.extend((start < end).then_some(Part { id, period: None, content }));
                }
                Stage::Compressed(period) => {
                    parts.push(Part { id, period: Some(period), content: Content::Compressed { path, start } });
                }
                // A job can have thousands of evicted replicas, which get one report.
                Stage::Evicted(period) => {
                    let earlier = eviction.take();
                    let newest = earlier.filter(|(_, earlier)| earlier.last > period.last).map_or(id, |(id, _)| id);
                    eviction = Some((newest, period.with(earlier.map(|(_, period)| period))));
                }
            }
        }

        if let Some((id, period)) = eviction {
            let dated = Period { first: period.last, last: period.last };
            parts.push(Part::in_memory(id, Some(dated), period.loss_record(EVICTION_CAUSE)));
        }

        if is_unchanged {
            self.offsets.extend(offsets);
        } else {
            self.offsets = offsets;
        }
        self.listed = modified.filter(|_| is_stable);
        Ok(parts)
    }

    fn plain_blocks(&self) -> BTreeMap<BlockId, Stage> {
        self.offsets.iter().filter(|(_, offset)| **offset != COMPLETE).map(|(id, _)| (*id, Stage::Plain)).collect()
    }
}

/// The latest stage of each block of the selected origins.
fn list_blocks(directory: &Path, query: &Query) -> io::Result<BTreeMap<BlockId, Stage>> {
    // One listing can miss both files of a block that passes to its next stage.
    let files = block::list(directory)?.into_iter().chain(block::list(directory)?);
    let mut blocks = BTreeMap::new();
    for BlockFile { id, stage } in files.filter(|file| query.includes_origin(file.id.origin)) {
        let latest = blocks.entry(id).or_insert(stage);
        *latest = stage.max(*latest);
    }
    Ok(blocks)
}

/// The ID under which the records that an origin could not write are read, after all of its blocks.
pub fn unwritten_id(origin: Origin) -> BlockId {
    BlockId { origin, sequence: u64::MAX }
}
