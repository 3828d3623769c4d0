//! The files of a log. A block has one writer, and its name says what a reader needs to order or skip it:
//!
//! | Name | Content |
//! |---|---|
//! | `r12.SEQUENCE.log` | Plain records. Its writer holds a lock on it |
//! | `r12.SEQUENCE.FIRST-LAST.zst` | The same records at the same offsets, as one zstd frame with a checksum |
//! | `r12.SEQUENCE.FIRST-LAST.lost` | Nothing. This block and earlier ones of `r12` were evicted |

use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;
use zstd::stream::raw::CParameter;

use crate::record::{CONTINUATION, Period, line_start, records};

/// The size at which a plain block is closed. A reader holds one block of each replica in memory, and every block costs a
/// file and a sync.
pub const BLOCK_BYTES: u64 = 2 << 20;
/// No writer produces a larger block, including those of earlier releases.
const BLOCK_BYTES_MAX: u64 = 32 << 20;
/// Higher levels gain little on logs, and cost more CPU time.
const ZSTD_LEVEL: i32 = 1;

/// The writer of a series of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Replica(ReplicaId),
    /// An Orca process. Two of them write during a handover.
    Process(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    pub origin: Origin,
    /// Increases with each block of an origin. It is the creation time in microseconds, unless the clock was set back.
    pub sequence: u64,
}

/// The stages of a block, in their order. Two files of one block exist while it passes to the next stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Plain,
    Compressed(Period),
    Evicted(Period),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockFile {
    pub id: BlockId,
    pub stage: Stage,
}

impl Origin {
    pub fn replica(self) -> Option<ReplicaId> {
        match self {
            Origin::Replica(replica) => Some(replica),
            Origin::Process(_) => None,
        }
    }
}

impl Stage {
    /// The period of a plain block is unknown, because it may still grow.
    pub fn period(self) -> Option<Period> {
        match self {
            Stage::Plain => None,
            Stage::Compressed(period) | Stage::Evicted(period) => Some(period),
        }
    }
}

impl BlockFile {
    pub fn parse(name: &str) -> Option<BlockFile> {
        let (origin, rest) = name.split_once('.')?;
        let origin = match origin.split_at_checked(1)? {
            ("r", replica) => Origin::Replica(ReplicaId(replica.parse().ok()?)),
            ("p", process) => Origin::Process(process.parse().ok()?),
            _ => return None,
        };

        let (sequence, rest) = rest.split_once('.')?;
        let stage = match rest.split_once('.') {
            None if rest == "log" => Stage::Plain,
            Some((period, "zst")) => Stage::Compressed(parse_period(period)?),
            Some((period, "lost")) => Stage::Evicted(parse_period(period)?),
            _ => return None,
        };

        Some(BlockFile { id: BlockId { origin, sequence: sequence.parse().ok()? }, stage })
    }

    pub fn path(&self, directory: &Path) -> PathBuf {
        directory.join(self.to_string())
    }
}

impl fmt::Display for BlockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id.origin {
            Origin::Replica(replica) => write!(f, "{replica}.{}", self.id.sequence)?,
            Origin::Process(process) => write!(f, "p{process}.{}", self.id.sequence)?,
        }
        match self.stage {
            Stage::Plain => write!(f, ".log"),
            Stage::Compressed(period) => write!(f, ".{}-{}.zst", period.first.0, period.last.0),
            Stage::Evicted(period) => write!(f, ".{}-{}.lost", period.first.0, period.last.0),
        }
    }
}

fn parse_period(text: &str) -> Option<Period> {
    let (first, last) = text.split_once('-')?;
    Some(Period { first: Timestamp(first.parse().ok()?), last: Timestamp(last.parse().ok()?) })
}

/// The entries of a directory; none if it does not exist.
pub fn entries(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(directory) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The files of a log, in no particular order.
pub fn list(directory: &Path) -> io::Result<Vec<BlockFile>> {
    Ok(entries(directory)?.iter().filter_map(|entry| BlockFile::parse(entry.file_name().to_str()?)).collect())
}

pub fn create_directory(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Creates a file that must not exist yet.
pub fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create_new(true).mode(orca_files::PRIVATE).open(path)
}

/// Removes a file, unless another process already has.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns whether the exclusive lock was taken.
pub fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::default() + time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The number of bytes of a plain block that form complete records.
pub fn complete_length(file: &File) -> io::Result<u64> {
    let mut chunk = [0; 4096];
    let mut end = file.metadata()?.len().min(BLOCK_BYTES_MAX);
    while end > 0 {
        let start = end.saturating_sub(chunk.len() as u64);
        let length = file.read_at(&mut chunk[..(end - start) as usize], start)?;
        if let Some(newline) = memchr::memrchr(b'\n', &chunk[..length]) {
            return Ok(start + newline as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

/// The records of a compressed block, in the allocation of `buffer`.
pub fn decompress(path: &Path, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut compressed = Vec::new();
    let file = File::open(path)?;
    compressed.reserve(file.metadata()?.len().min(BLOCK_BYTES_MAX) as usize);
    file.take(BLOCK_BYTES_MAX).read_to_end(&mut compressed)?;

    let size = zstd::zstd_safe::get_frame_content_size(&compressed).ok().flatten();
    // The report of a corrupt record may follow a block of the maximum size.
    let size = size.filter(|size| *size <= 2 * BLOCK_BYTES_MAX).ok_or(io::ErrorKind::InvalidData)?;

    buffer.clear();
    buffer.reserve_exact(size as usize);
    zstd::bulk::Decompressor::new()?.decompress_to_buffer(&compressed, &mut buffer)?;
    Ok(buffer)
}

/// Replaces a plain block with a compressed one, unless it has a writer. The compressed block is on disk before the plain
/// one is removed.
pub fn compress(directory: &Path, id: BlockId) -> io::Result<()> {
    let path = BlockFile { id, stage: Stage::Plain }.path(directory);
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    if !try_lock(&file)? {
        return Ok(());
    }

    // An empty block may be so new that its writer has not locked it yet.
    let metadata = file.metadata()?;
    if metadata.nlink() == 0 || metadata.len() == 0 {
        return Ok(());
    }

    let mut bytes = Vec::with_capacity(metadata.len().min(BLOCK_BYTES_MAX) as usize);
    (&file).take(BLOCK_BYTES_MAX).read_to_end(&mut bytes)?;
    let period = repair(&mut bytes, timestamp(metadata.modified()?));

    let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
    compressor.set_parameter(CParameter::ChecksumFlag(true))?;
    let compressed = BlockFile { id, stage: Stage::Compressed(period) }.path(directory);
    orca_files::replace(&compressed, orca_files::PRIVATE, &compressor.compress(&bytes)?)?;
    remove(&path)
}

/// Removes an incomplete last record, and appends a report if there was one or any record is invalid. Returns the period
/// of the block.
fn repair(bytes: &mut Vec<u8>, modified: Timestamp) -> Period {
    let length = line_start(bytes, bytes.len());
    let mut period = None;
    let mut loss = None;
    let mut previous = None;
    let mut is_after_invalid = false;

    for record in records(bytes.strip_prefix(CONTINUATION).unwrap_or(bytes)) {
        // The zeros can have replaced any number of records, and join the two around them.
        let Some(record) = record.filter(|record| !has_unwritten_sector(record.text)) else {
            is_after_invalid = true;
            period = record.map(|record| record.period().with(period)).or(period);
            continue;
        };
        if std::mem::take(&mut is_after_invalid) {
            loss = Some(record.period().with(previous).with(loss));
        }
        previous = Some(record.period());
        period = Some(record.period().with(period));
    }

    let end = Period { first: modified, last: modified };
    if is_after_invalid || length < bytes.len() {
        loss = Some(end.with(previous).with(loss));
    }
    bytes.truncate(length);

    let Some(loss) = loss else { return period.unwrap_or(end) };
    bytes.extend(loss.loss_record("a log file is incomplete or corrupt, as after a power failure"));
    loss.with(period)
}

/// Whether the text has a run of zeros like that of a sector which a power failure kept from being written.
fn has_unwritten_sector(text: &[u8]) -> bool {
    // Any 512 consecutive bytes contain one whole chunk.
    text.as_chunks::<256>().0.contains(&[0; 256])
}
