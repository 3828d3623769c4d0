//! Finds the oldest commit in the *open segment*, the WAL segment that a server is still writing and so cannot archive.
//!
//! A server also writes WAL while it is idle, so the times of its files do not show whether a commit is waiting. The
//! records are therefore read, which needs no session. Their headers are the same in all releases since PostgreSQL 10.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use orca_model::collections::SortedSet;
use orca_model::postgres::wal::SegmentName;
use orca_model::time::Timestamp;

use crate::postgres::open_server_file;

/// The header of a segment's first page, `XLogLongPageHeaderData`, and that of the other pages.
const LONG_HEADER_BYTES: usize = 40;
const SHORT_HEADER_BYTES: usize = 24;
const PAGE_BYTES_MIN: usize = 1 << 10;
const PAGE_BYTES_MAX: usize = 1 << 16;
/// `XLogRecord`. Each record starts at a multiple of [`ALIGNMENT`].
const RECORD_HEADER_BYTES: u64 = 24;
const ALIGNMENT: u64 = 8;

/// `RM_XACT_ID`, and its operations `XLOG_XACT_COMMIT` and `XLOG_XACT_COMMIT_PREPARED`.
const TRANSACTION_RESOURCE: u8 = 1;
const OPERATION_MASK: u8 = 0x70;
const COMMIT_OPERATIONS: [u8; 2] = [0x00, 0x30];
/// The IDs of the headers in a commit record. That of the data is the last one.
const SHORT_DATA_ID: u8 = 255;
const LONG_DATA_ID: u8 = 254;
const ORIGIN_ID: u8 = 253;
const TOP_LEVEL_TRANSACTION_ID: u8 = 252;
/// PostgreSQL counts from the year 2000.
const EPOCH_MILLIS: u64 = 946_684_800_000;

/// The records of a segment without its page headers. They end at the first page that has not been written.
struct Records {
    file: File,
    /// The segment's position in the stream of all WAL.
    position: u64,
    /// The length of the rest of a record that started in the previous segment.
    continued_bytes: u64,
    page: Vec<u8>,
    page_offset: u64,
    read_bytes: usize,
}

/// The time of the first commit in the open segment of a WAL directory, if it has one.
pub fn oldest_open_commit(directory: &Path) -> io::Result<Option<Timestamp>> {
    let names = fs::read_dir(directory)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());

    // The server gives old segments the names of future ones, so the open one is the last that has its own content.
    for name in SortedSet::from_iter(names).iter().rev() {
        let Ok(segment) = name.parse() else { continue };
        let Ok(mut records) = Records::open(&directory.join(name), segment) else { continue };

        // The server renames `.ready` to `.done`, so this order cannot miss both.
        let has_status = |status: &str| directory.join(format!("archive_status/{name}.{status}")).exists();
        if has_status("ready") || has_status("done") {
            return Ok(None);
        }
        return match records.first_commit() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            result => result,
        };
    }
    Ok(None)
}

impl Records {
    /// Fails if the file does not have the content of this segment.
    fn open(path: &Path, name: SegmentName) -> io::Result<Records> {
        let file = open_server_file(path)?;
        let mut header = [0; LONG_HEADER_BYTES];
        file.read_exact_at(&mut header, 0)?;

        let segment_bytes = u64::from(read_u32(&header, 32));
        let page_bytes = read_u32(&header, 36) as usize;
        let position = (name.number & !0xFFFF_FFFF) | ((name.number & 0xFFFF_FFFF) * segment_bytes);
        if page_position(&header) != position || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes) {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut page = vec![0; page_bytes];
        file.read_exact_at(&mut page, 0)?;
        let continued_bytes = u64::from(read_u32(&header, 16));
        Ok(Records { file, position, continued_bytes, page, page_offset: 0, read_bytes: LONG_HEADER_BYTES })
    }

    fn first_commit(&mut self) -> io::Result<Option<Timestamp>> {
        self.skip(self.continued_bytes.next_multiple_of(ALIGNMENT))?;
        loop {
            let mut header = [0; RECORD_HEADER_BYTES as usize];
            self.read_exact(&mut header)?;

            // The rest of the last page has zeros.
            let length = u64::from(read_u32(&header, 0));
            if length < RECORD_HEADER_BYTES {
                return Ok(None);
            }

            let (operation, resource) = (header[16] & OPERATION_MASK, header[17]);
            if resource == TRANSACTION_RESOURCE && COMMIT_OPERATIONS.contains(&operation) {
                return self.read_commit_time();
            }
            self.skip(length.next_multiple_of(ALIGNMENT) - RECORD_HEADER_BYTES)?;
        }
    }

    /// Reads the body of a commit record, whose data starts with the time in microseconds.
    fn read_commit_time(&mut self) -> io::Result<Option<Timestamp>> {
        let mut id = [0];
        while !matches!(id, [SHORT_DATA_ID | LONG_DATA_ID]) {
            self.read_exact(&mut id)?;
            match id {
                [SHORT_DATA_ID] => self.skip(1)?,
                [ORIGIN_ID] => self.skip(2)?,
                [LONG_DATA_ID | TOP_LEVEL_TRANSACTION_ID] => self.skip(4)?,
                // The server is still writing the record.
                _ => return Ok(None),
            }
        }

        let mut micros = [0; 8];
        self.read_exact(&mut micros)?;
        Ok(Some(Timestamp(EPOCH_MILLIS + u64::from_ne_bytes(micros) / 1_000)))
    }

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        io::copy(&mut self.take(bytes), &mut io::sink()).map(drop)
    }
}

impl Read for Records {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read_bytes == self.page.len() {
            self.page_offset += self.page.len() as u64;
            self.file.read_exact_at(&mut self.page, self.page_offset)?;
            if page_position(&self.page) != self.position.wrapping_add(self.page_offset) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.read_bytes = SHORT_HEADER_BYTES;
        }

        let count = (&self.page[self.read_bytes..]).read(buffer)?;
        self.read_bytes += count;
        Ok(count)
    }
}

/// `xlp_pageaddr` in the header of a page.
fn page_position(page: &[u8]) -> u64 {
    u64::from_ne_bytes(page[8..16].try_into().expect("the range has eight bytes"))
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_ne_bytes(bytes[offset..offset + 4].try_into().expect("the range has four bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE_BYTES: usize = 1 << 10;
    const SEGMENT_BYTES: u32 = 1 << 20;
    const OPEN: &str = "000000010000000000000003";

    fn record(resource: u8, body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; 24];
        bytes[..4].copy_from_slice(&(24 + body.len() as u32).to_ne_bytes());
        bytes[17] = resource;
        bytes.extend(body);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes
    }

    fn commit(seconds: u64) -> Vec<u8> {
        record(TRANSACTION_RESOURCE, &[&[SHORT_DATA_ID, 8], &(seconds * 1_000_000).to_ne_bytes()[..]].concat())
    }

    /// The pages of segment `number`, whose first 16 bytes continue a record.
    fn segment(number: u64, records: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for byte in [vec![0xFF; 16], records.concat()].concat() {
            if bytes.len() % PAGE_BYTES == 0 {
                let position = number * u64::from(SEGMENT_BYTES) + bytes.len() as u64;
                bytes.extend([0, position, 13].into_iter().flat_map(u64::to_ne_bytes));
            }
            if bytes.len() == SHORT_HEADER_BYTES {
                bytes.extend([0, 0, SEGMENT_BYTES, PAGE_BYTES as u32].into_iter().flat_map(u32::to_ne_bytes));
            }
            bytes.push(byte);
        }
        bytes.resize(4 * PAGE_BYTES, 0);
        bytes
    }

    #[test]
    fn only_a_commit_in_the_open_segment_is_waiting() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(directory.path().join(name), bytes).unwrap();
        let oldest = || oldest_open_commit(directory.path()).unwrap().map(|at| (at.0 - EPOCH_MILLIS) / 1_000);

        write("000000010000000000000002", &segment(2, &[commit(1)]));
        write("000000010000000000000004", &segment(1, &[commit(2)]));
        write(OPEN, &segment(3, &[record(8, &[1; 26])]));
        assert_eq!(oldest(), None, "an idle server");

        // The commit starts at every possible distance from the end of a page.
        for length in 900..1_000 {
            write(OPEN, &segment(3, &[record(10, &vec![1; length]), commit(3), commit(4)]));
            assert_eq!(oldest(), Some(3));
        }

        fs::create_dir(directory.path().join("archive_status")).unwrap();
        write(&format!("archive_status/{OPEN}.done"), &[]);
        assert_eq!(oldest(), None, "a complete segment");
    }
}
