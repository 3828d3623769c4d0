//! Reads the WAL of a running server, from the start of a base backup up to one instant, without copying it first.
//!
//! The server only appends to its WAL, so everything but the last page can be read later. It reuses old segment files
//! under new names, so a file can contain pages of an earlier segment. Each page records its own position, which shows
//! where the current content ends.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use orca_model::postgres::wal::SegmentName;
use serde::{Deserialize, Serialize};

use super::open_server_file;

/// The offset of `xlp_pageaddr` in the header of a page.
const PAGE_POSITION_OFFSET: u64 = 8;
/// The sizes that PostgreSQL supports.
const SEGMENT_BYTES: RangeInclusive<u64> = (1 << 20)..=(1 << 30);
const PAGE_BYTES: RangeInclusive<u64> = (1 << 10)..=(1 << 16);
/// Bounds the list of segments. With the default size, they have 16 TiB.
const SEGMENTS_MAX: u64 = 1 << 20;

/// The WAL that a base backup needs at least. A position is an LSN: an offset in the stream of all WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalRange {
    pub timeline: u32,
    pub segment_bytes: u64,
    pub page_bytes: u64,
    pub start_position: u64,
    pub stop_position: u64,
}

/// The last page of the WAL at one instant.
#[derive(Debug)]
pub struct WalEnd {
    page_position: u64,
    page: Vec<u8>,
}

/// A segment file as it was at the instant of a [`WalEnd`].
#[derive(Debug)]
pub struct Segment {
    pub path: PathBuf,
    position: u64,
    size: u64,
    /// The length of the part that no longer changes. `last_page` and zeros follow.
    complete_bytes: u64,
    last_page: Vec<u8>,
}

/// An empty reader that fails if the segment no longer exists. The server renames a segment before it overwrites it.
struct RetentionCheck(PathBuf);

impl WalRange {
    pub fn find_end(&self, directory: &Path) -> io::Result<WalEnd> {
        if !self.is_valid() {
            return Err(io::Error::other("the server reported an invalid range of WAL"));
        }

        let mut position = self.segment_start(self.stop_position - 1);
        let mut file = self.open_segment(directory, position)?.ok_or_else(removed_segment_error)?;
        while let Some(next) = self.open_segment(directory, position + self.segment_bytes)? {
            position += self.segment_bytes;
            file = next;
        }

        let mut offset = 0;
        for next_offset in (1..self.segment_bytes / self.page_bytes).map(|page| page * self.page_bytes) {
            if read_page_position(&file, next_offset)? != position + next_offset {
                break;
            }
            offset = next_offset;
        }
        if position + offset + self.page_bytes < self.stop_position {
            return Err(io::Error::other("the WAL ends before the end of the backup"));
        }

        let mut page = vec![0; self.page_bytes as usize];
        file.read_exact_at(&mut page, offset)?;
        Ok(WalEnd { page_position: position + offset, page })
    }

    /// The segments from the start of the backup to `end`.
    pub fn segments(&self, directory: &Path, end: &WalEnd) -> Vec<Segment> {
        let numbers = self.start_position / self.segment_bytes..=end.page_position / self.segment_bytes;
        let segments = numbers.map(|number| {
            let position = number * self.segment_bytes;
            let complete_bytes = (end.page_position - position).min(self.segment_bytes);
            Segment {
                path: directory.join(self.segment_name(position)),
                position,
                size: self.segment_bytes,
                complete_bytes,
                last_page: if complete_bytes < self.segment_bytes { end.page.clone() } else { Vec::new() },
            }
        });

        segments.collect()
    }

    pub fn last_segment(&self, end: &WalEnd) -> SegmentName {
        self.segment_at(end.page_position)
    }

    fn is_valid(&self) -> bool {
        SEGMENT_BYTES.contains(&self.segment_bytes)
            && PAGE_BYTES.contains(&self.page_bytes)
            && self.segment_bytes.is_power_of_two()
            && self.page_bytes.is_power_of_two()
            && self.start_position < self.stop_position
            && self.stop_position < u64::MAX / 2
            && (self.stop_position - self.start_position) / self.segment_bytes < SEGMENTS_MAX
    }

    fn segment_start(&self, position: u64) -> u64 {
        position - position % self.segment_bytes
    }

    fn segment_at(&self, position: u64) -> SegmentName {
        let low = position & u64::from(u32::MAX);
        SegmentName { timeline: self.timeline, number: position - low + low / self.segment_bytes }
    }

    fn segment_name(&self, position: u64) -> String {
        self.segment_at(position).to_string()
    }

    fn open_segment(&self, directory: &Path, position: u64) -> io::Result<Option<File>> {
        open_if_written(&directory.join(self.segment_name(position)), position, self.segment_bytes)
    }
}

impl Segment {
    pub fn open(self) -> io::Result<impl Read + Send + 'static> {
        let file = open_if_written(&self.path, self.position, self.size)?.ok_or_else(removed_segment_error)?;
        let zero_bytes = self.size - self.complete_bytes - self.last_page.len() as u64;

        let content = file.take(self.complete_bytes).chain(Cursor::new(self.last_page));
        Ok(content.chain(io::repeat(0).take(zero_bytes)).chain(RetentionCheck(self.path)))
    }
}

impl Read for RetentionCheck {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        if self.0.try_exists()? { Ok(0) } else { Err(removed_segment_error()) }
    }
}

/// Opens the segment that starts at `position`, if it exists and the server has written its first page.
fn open_if_written(path: &Path, position: u64, size: u64) -> io::Result<Option<File>> {
    let file = match open_server_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };

    let is_written = file.metadata()?.len() == size && read_page_position(&file, 0)? == position;
    Ok(is_written.then_some(file))
}

fn read_page_position(file: &File, page_offset: u64) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, page_offset + PAGE_POSITION_OFFSET)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn removed_segment_error() -> io::Error {
    io::Error::other("the server has removed WAL that the backup needs; check `max_slot_wal_keep_size`")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SEGMENT: u64 = 1 << 20;
    const PAGE: u64 = 8 << 10;
    /// The last segment before the high half of the position changes.
    const FIRST: u64 = (1 << 32) - SEGMENT;
    const RANGE: WalRange = WalRange {
        timeline: 2,
        segment_bytes: SEGMENT,
        page_bytes: PAGE,
        start_position: FIRST + 40,
        stop_position: FIRST + PAGE + 100,
    };

    /// Writes a recycled segment whose first pages are current, and returns its content.
    fn write_segment(directory: &Path, position: u64, written_pages: u64, filler: u8) -> Vec<u8> {
        let mut bytes = Vec::new();
        for page in 0..SEGMENT / PAGE {
            let segment_position = if page < written_pages { position } else { position - 5 * SEGMENT };
            bytes.extend([0; PAGE_POSITION_OFFSET as usize]);
            bytes.extend((segment_position + page * PAGE).to_ne_bytes());
            bytes.resize(((page + 1) * PAGE) as usize, filler);
        }

        fs::write(directory.join(RANGE.segment_name(position)), &bytes).unwrap();
        bytes
    }

    fn read_to_end(mut reader: impl Read) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn segments_have_their_content_from_the_instant_at_which_the_end_was_found() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        let complete = write_segment(directory, FIRST, SEGMENT / PAGE, 1);
        let mut partial = write_segment(directory, FIRST + SEGMENT, 1, 2);
        write_segment(directory, FIRST + 2 * SEGMENT, 0, 3);

        let end = RANGE.find_end(directory).unwrap();
        write_segment(directory, FIRST + SEGMENT, 9, 4);
        let segments = RANGE.segments(directory, &end);

        let paths = Vec::from_iter(segments.iter().map(|segment| segment.path.clone()));
        assert_eq!(paths, ["000000020000000000000FFF", "000000020000000100000000"].map(|name| directory.join(name)));
        partial[PAGE as usize..].fill(0);
        let contents = segments.into_iter().map(|segment| read_to_end(segment.open().unwrap()).unwrap());
        assert!(Vec::from_iter(contents) == [complete, partial]);
    }

    #[test]
    fn a_segment_that_is_recycled_while_it_is_read_is_an_error() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        write_segment(directory, FIRST, 3, 1);
        let segment = RANGE.segments(directory, &RANGE.find_end(directory).unwrap()).remove(0);

        let path = segment.path.clone();
        let reader = segment.open().unwrap();
        fs::rename(path, directory.join("recycled")).unwrap();
        assert!(read_to_end(reader).unwrap_err().to_string().contains("has removed WAL"));
    }

    #[test]
    fn incomplete_wal_and_invalid_ranges_are_errors() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        write_segment(directory, FIRST, 1, 1);
        assert!(RANGE.find_end(directory).unwrap_err().to_string().contains("ends before the end of the backup"));

        for range in [
            WalRange { segment_bytes: 0, ..RANGE },
            WalRange { page_bytes: 1 << 40, ..RANGE },
            WalRange { stop_position: 0, ..RANGE },
            WalRange { stop_position: u64::MAX, ..RANGE },
        ] {
            assert!(range.find_end(directory).unwrap_err().to_string().contains("invalid range"), "{range:?}");
        }
    }
}
