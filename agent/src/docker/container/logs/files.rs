//! Reads the files of Docker's `json-file` log driver.
//!
//! Docker writes to `NAME`. When that is full, it deletes the oldest file, renames `NAME.1` to `NAME.2` and `NAME` to
//! `NAME.1`, and creates a new `NAME`. A [`Reader`] opens each file as soon as it exists, however far behind its
//! consumer is, so a rotation cannot take lines away. It loses lines in two cases and reports both: it discards files
//! above a backlog limit, and counts their lines; and it cannot open files that were created and deleted while this
//! process was not running.
//!
//! Each line of a file is a *record*: a JSON object with one line of output, or with a part of a long line. A *gap*
//! marks the place of lost records. The *backlog* is the queue of open files that follow the one being read.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use orca_model::time::Timestamp;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags, statx};
use serde::Deserialize;
use tokio::sync::Notify;

use super::record::{Limits, PART_LENGTH, Piece, Record, Source};

/// The disk space and the file descriptors that a slow consumer may hold, unless the log's own limits are higher.
const BACKLOG_BYTES_MAX: u64 = 256 << 20;
const BACKLOG_FILES_MAX: u64 = 128;
const CHUNK_SIZE: usize = 64 << 10;
/// A record has at most 16 KiB of text, which escaping makes up to six times longer. Anything longer is corrupt.
const RECORD_LENGTH_MAX: usize = 1 << 20;
/// The attempts to list the files. A listing is repeated if a rotation completes during it.
const LISTINGS_MAX: usize = 16;
/// How far the time of a file can lag behind the real time, because its clock advances only once per timer tick.
const TICK_MAX: Duration = Duration::from_millis(10);

/// The files that a reader has not reached yet.
#[derive(Debug)]
pub struct Backlog {
    pub path: PathBuf,
    limits: Limits,
    state: Mutex<State>,
    /// Notified when there may be more to read.
    pub changed: Notify,
}

#[derive(Debug)]
struct State {
    /// The newest file seen so far, at which the next scan stops. It is kept open, so that no other file gets its inode
    /// number.
    newest: OpenFile,
    /// The files that were discarded from the front of `files`, because the backlog exceeded its limit.
    gap: Option<Gap>,
    /// Oldest first.
    files: VecDeque<QueuedFile>,
}

#[derive(Debug, Clone, Copy)]
struct Gap {
    /// The number of lost lines, if it is known.
    lines: Option<u64>,
}

#[derive(Debug)]
enum QueuedFile {
    Open(Arc<File>),
    /// Stands for files that may have been deleted before they could be opened.
    Missed,
}

#[derive(Debug, Clone)]
struct OpenFile {
    file: Arc<File>,
    inode: u64,
}

#[derive(Debug)]
pub struct Reader {
    pub backlog: Arc<Backlog>,
    current: Cursor,
    /// The start of the log has been deleted, and the next read reports that.
    starts_with_gap: bool,
}

/// A position in one file.
#[derive(Debug)]
struct Cursor {
    file: Arc<File>,
    offset: u64,
    /// The start of a record whose end has not been read.
    partial: Vec<u8>,
}

#[derive(Deserialize)]
struct JsonRecord {
    #[serde(default)]
    log: String,
    #[serde(default)]
    stream: String,
    time: String,
}

impl Reader {
    /// Starts at the last `tail` lines, or at the oldest. Files that were last written before `since`, a time since the
    /// Unix epoch, are skipped.
    pub fn open(path: PathBuf, limits: Limits, since: Option<Duration>, tail: Option<u32>) -> io::Result<Reader> {
        let (log_files, _) = list(&path, limits, None)?;
        let newest = log_files.last().ok_or(io::ErrorKind::NotFound)?.clone();

        // The newest file is never skipped, because Docker continues to write to it.
        let rotated_files = &log_files[..log_files.len() - 1];
        let skipped = rotated_files.iter().take_while(|opened| was_last_written_before(opened, since)).count();

        // The index of a file and an offset in it; `None` if all remaining files are read from their start.
        let tail_start = match tail {
            Some(lines) => find_tail(&log_files[skipped..], lines)?.map(|(index, offset)| (skipped + index, offset)),
            None => None,
        };
        let reads_whole_log = tail_start.is_none() && skipped == 0;
        let starts_with_gap = reads_whole_log && is_incomplete(&log_files, limits);
        let (index, offset) = tail_start.unwrap_or((skipped, 0));

        let files = log_files[index + 1..].iter().map(|opened| QueuedFile::Open(Arc::clone(&opened.file))).collect();
        let state = Mutex::new(State { newest, gap: None, files });
        let backlog = Arc::new(Backlog { path, limits, state, changed: Notify::new() });
        Ok(Reader { backlog, current: Cursor::at(Arc::clone(&log_files[index].file), offset), starts_with_gap })
    }

    /// Skips most records of the current file that are older than `since`. Otherwise each start of Orca would parse a
    /// whole file of every container.
    pub fn skip_before(&mut self, since: Timestamp) -> io::Result<()> {
        let file = &self.current.file;
        let mut start = self.current.offset;
        let mut end = file.metadata()?.len();

        // This is a binary search. `start` is always the start of a record, and only old records are skipped to reach
        // it.
        while end.saturating_sub(start) > 2 * CHUNK_SIZE as u64 {
            let middle = start + (end - start) / 2;
            let mut probe = Cursor::at(Arc::clone(file), middle);
            // The probe usually starts within a record, so its first piece is ignored.
            let pieces = probe.read()?;
            let is_old = |piece: &Piece| matches!(piece, Piece::Record(record) if record.at() < since);
            if pieces.len() > 1 && pieces[1..].iter().all(is_old) {
                // Continue after the last complete record that the probe has read.
                start = probe.offset - probe.partial.len() as u64;
            } else {
                end = middle;
            }
        }

        self.current.offset = start;
        Ok(())
    }

    /// The next records and gaps; none if everything written so far has been read.
    pub fn read(&mut self) -> io::Result<Vec<Piece>> {
        if std::mem::take(&mut self.starts_with_gap) {
            return Ok(vec![Piece::Gap(None)]);
        }

        loop {
            // This is checked before reading, because a file is complete once it has a successor.
            let is_complete = !self.backlog.state.lock().files.is_empty();
            let pieces = self.current.read()?;
            if !pieces.is_empty() || !is_complete {
                return Ok(pieces);
            }

            // The current file is exhausted, so continue with the next one, after any gap before it.
            let mut state = self.backlog.state.lock();
            if let Some(gap) = state.gap.take() {
                return Ok(vec![Piece::Gap(gap.lines)]);
            }
            match state.files.pop_front() {
                Some(QueuedFile::Open(file)) => self.current = Cursor::at(file, 0),
                Some(QueuedFile::Missed) | None => return Ok(vec![Piece::Gap(None)]),
            }
        }
    }
}

impl Backlog {
    /// Opens the files that are new. `created` is the number of files created since the last call, if that is known.
    pub fn scan(&self, created: Option<usize>) -> io::Result<()> {
        let mut state = self.state.lock();
        let (new_files, found_known_file) = list(&self.path, self.limits, Some(state.newest.inode))?;

        // If the previously newest file still exists, so do all files after it. Otherwise only the number of created
        // files can show that none was missed.
        let may_be_incomplete = match created {
            Some(created) => created != new_files.len(),
            None => !new_files.is_empty(),
        };
        if !found_known_file && may_be_incomplete {
            state.files.push_back(QueuedFile::Missed);
        }
        for opened in new_files {
            state.files.push_back(QueuedFile::Open(Arc::clone(&opened.file)));
            state.newest = opened;
        }

        // Discard the oldest files above the limit, and add their lines to the gap.
        let backlog_files_max = (BACKLOG_BYTES_MAX / self.limits.file_bytes.max(1)).min(BACKLOG_FILES_MAX);
        // The limit never drops below the number of files that Docker itself keeps.
        let files_max = backlog_files_max.max(u64::from(self.limits.files) + 1);
        while state.files.len() as u64 > files_max {
            let discarded_lines = match state.files.pop_front() {
                Some(QueuedFile::Open(file)) => count_lines(file).ok(),
                Some(QueuedFile::Missed) | None => None,
            };
            // The total is known only if both counts are known.
            let earlier_lines = state.gap.map_or(Some(0), |gap| gap.lines);
            let lines = earlier_lines.zip(discarded_lines).map(|(earlier, discarded)| earlier + discarded);
            state.gap = Some(Gap { lines });
        }
        Ok(())
    }
}

impl Cursor {
    fn at(file: Arc<File>, offset: u64) -> Cursor {
        Cursor { file, offset, partial: Vec::new() }
    }

    /// The next complete records; none at the end of the file.
    fn read(&mut self) -> io::Result<Vec<Piece>> {
        let mut chunk = vec![0; CHUNK_SIZE];
        loop {
            let length = self.file.read_at(&mut chunk, self.offset)?;
            if length == 0 {
                // With `max-file=1`, old versions of Docker truncate the file.
                if self.file.metadata()?.len() < self.offset {
                    self.offset = 0;
                    self.partial = Vec::new();
                    return Ok(vec![Piece::Gap(None)]);
                }
                return Ok(Vec::new());
            }
            self.offset += length as u64;

            let mut pieces = Vec::new();
            let mut rest = &chunk[..length];
            while rest.read_until(b'\n', &mut self.partial)? > 0 {
                if self.partial.ends_with(b"\n") {
                    match parse(&self.partial) {
                        Some(record) => pieces.push(Piece::Record(record)),
                        // The record is corrupt, but a valid one may follow on the same line.
                        None => {
                            pieces.push(Piece::Gap(None));
                            pieces.extend(parse_appended(&self.partial).map(Piece::Record));
                        }
                    }
                    self.partial.clear();
                }
            }

            // This bounds the memory that a corrupt file without newlines can use.
            self.partial.truncate(RECORD_LENGTH_MAX);
            if !pieces.is_empty() {
                return Ok(pieces);
            }
        }
    }
}

fn was_last_written_before(opened: &OpenFile, since: Option<Duration>) -> bool {
    let written = opened.file.metadata().and_then(|metadata| metadata.modified());
    since.zip(written.ok()).is_some_and(|(since, written)| written + TICK_MAX < UNIX_EPOCH + since)
}

fn parse(record: &[u8]) -> Option<Record> {
    let JsonRecord { log, stream, time } = serde_json::from_slice(record).ok()?;
    let source = if stream == "stderr" { Source::Stderr } else { Source::Stdout };
    Some(Record { time: time.parse().ok()?, source, bytes: log.into_bytes() })
}

/// Parses the last record of a corrupt line.
///
/// After a power failure, Docker appends its next record to the incomplete or zero-filled end of the file.
fn parse_appended(bytes: &[u8]) -> Option<Record> {
    // Quotes in the container's output are escaped, so this text occurs only at the start of a record.
    const RECORD_START: &[u8] = br#"{"log":"#;
    let start = bytes.windows(RECORD_START.len()).rposition(|window| window == RECORD_START)?;
    parse(&bytes[start..])
}

/// The number of lines that end in this file.
fn count_lines(file: Arc<File>) -> io::Result<u64> {
    let mut cursor = Cursor::at(file, 0);
    let mut lines = 0;
    loop {
        let pieces = cursor.read()?;
        if pieces.is_empty() {
            return Ok(lines);
        }
        for piece in pieces {
            match piece {
                Piece::Record(record) => lines += u64::from(record.bytes.ends_with(b"\n")),
                Piece::Gap(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }
}

/// Opens the files that are newer than `known_inode`, oldest first, and reports whether `known_inode` still exists.
fn list(path: &Path, limits: Limits, known_inode: Option<u64>) -> io::Result<(Vec<OpenFile>, bool)> {
    let inode = |opened: &Option<OpenFile>| opened.as_ref().map(|opened| opened.inode);
    for _ in 0..LISTINGS_MAX {
        let newest = open_numbered(path, 0)?;
        // At least `NAME.1` is tried, because Docker 20.10 keeps it even with `max-file=1`.
        let rotated = (1..limits.files.max(2)).map(|number| open_numbered(path, number));
        let mut files: Vec<OpenFile> = Vec::new();
        let mut found_known_file = false;

        // This loop goes from the newest file to the oldest. A rotation moves files in the same direction, so the loop
        // may see a file twice but misses none.
        for opened in [Ok(newest.clone())].into_iter().chain(rotated) {
            let Some(opened) = opened? else { continue };
            found_known_file = Some(opened.inode) == known_inode;
            if found_known_file {
                break;
            }
            if files.iter().all(|other| other.inode != opened.inode) {
                files.push(opened);
            }
        }

        // If `NAME` is still the same file, no rotation has completed during the listing.
        if inode(&open_numbered(path, 0)?) == inode(&newest) {
            files.reverse();
            return Ok((files, found_known_file));
        }
    }
    Err(io::Error::other("the log files are rotated faster than they can be listed"))
}

/// Opens `NAME` if `number` is 0, and otherwise `NAME.number`. Returns `None` if the file does not exist.
fn open_numbered(path: &Path, number: u32) -> io::Result<Option<OpenFile>> {
    let mut name = path.as_os_str().to_owned();
    name.push(if number == 0 { String::new() } else { format!(".{number}") });
    match File::open(name) {
        Ok(file) => Ok(Some(OpenFile { inode: file.metadata()?.ino(), file: Arc::new(file) })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The file and the offset at which the last `lines` lines start; `None` if there are no more than that.
///
/// The files are read backwards in chunks. A *boundary* is the offset at which a record starts: 0, or the offset after
/// a newline. Two adjacent boundaries enclose one record.
fn find_tail(files: &[OpenFile], lines: u32) -> io::Result<Option<(usize, u64)>> {
    let mut remaining = lines;
    let mut chunk = vec![0; CHUNK_SIZE];

    for (index, OpenFile { file, .. }) in files.iter().enumerate().rev() {
        let mut end = file.metadata()?.len();
        let mut next_boundary = None;
        while end > 0 {
            let start = end.saturating_sub(CHUNK_SIZE as u64);
            let chunk = &mut chunk[..(end - start) as usize];
            file.read_exact_at(chunk, start)?;

            for boundary in record_boundaries(chunk, start)?.into_iter().rev() {
                // The last boundary of a file has no complete record after it.
                let Some(record_end) = next_boundary.replace(boundary) else { continue };

                // The newest record always counts as the end of a line, because that line may be unfinished.
                let is_newest_record = remaining == lines;
                if !is_newest_record && !ends_line(file, boundary..record_end)? {
                    continue;
                }
                // All lines of the tail have been passed, so this record ends the line before them.
                if remaining == 0 {
                    return Ok(Some((index, record_end)));
                }
                remaining -= 1;
            }
            end = start;
        }
    }
    Ok(None)
}

/// The offsets at which records start, in ascending order, for a chunk that was read at the offset `start`.
fn record_boundaries(chunk: &[u8], start: u64) -> io::Result<Vec<u64>> {
    let mut boundaries = Vec::new();
    if start == 0 {
        boundaries.push(0);
    }

    let mut rest = chunk;
    while rest.skip_until(b'\n')? > 0 {
        let consumed = chunk.len() - rest.len();
        // `skip_until` also stops at the end of the chunk.
        if chunk[consumed - 1] == b'\n' {
            boundaries.push(start + consumed as u64);
        }
    }
    Ok(boundaries)
}

/// Whether the record at this position is the last of its line. Docker splits lines into parts of [`PART_LENGTH`], so a
/// shorter record does not have to be read. A corrupt record counts as the end of a line.
fn ends_line(file: &File, position: Range<u64>) -> io::Result<bool> {
    let length = usize::try_from(position.end - position.start).unwrap_or(usize::MAX);
    if !(PART_LENGTH..=RECORD_LENGTH_MAX).contains(&length) {
        return Ok(true);
    }

    let mut record = vec![0; length];
    file.read_exact_at(&mut record, position.start)?;
    Ok(parse(&record).is_none_or(|record| record.ends_line()))
}

/// Whether the first file of the log has been deleted.
///
/// Docker creates that file before the container starts, so its first record is newer than the file. It creates every
/// other file for a record that it has already timestamped, so that record is older than the file. The log is therefore
/// incomplete if the first record of its oldest file is not newer than that file.
fn is_incomplete(files: &[OpenFile], limits: Limits) -> bool {
    // Docker deletes a file only when the log has the maximum number of them. During a rotation one file is missing.
    if files.len() + 1 < limits.files as usize {
        return false;
    }
    let Some(OpenFile { file, .. }) = files.first() else { return false };

    let pieces = Cursor::at(Arc::clone(file), 0).read().unwrap_or_default();
    let Some(Piece::Record(first)) = pieces.first() else { return false };

    match statx(&**file, "", AtFlags::EMPTY_PATH, StatxFlags::BTIME) {
        Ok(status) if status.stx_mask & StatxFlags::BTIME.bits() != 0 => {
            let created = i128::from(status.stx_btime.tv_sec) * 1_000_000_000 + i128::from(status.stx_btime.tv_nsec);
            first.time.as_nanosecond() <= created + TICK_MAX.as_nanos() as i128
        }
        // The file system does not record creation times, so a full set of files is assumed to have lost one.
        Ok(_) | Err(_) => files.len() >= limits.files.max(2) as usize,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use proptest::prelude::*;

    use super::*;

    /// Writes numbered lines and rotates as Docker does.
    struct Writer {
        directory: tempfile::TempDir,
        files: u32,
        lines: u64,
    }

    impl Writer {
        fn new(files: u32) -> Writer {
            let writer = Writer { directory: tempfile::tempdir().unwrap(), files, lines: 0 };
            File::create(writer.path(0)).unwrap();
            writer
        }

        fn path(&self, number: u32) -> PathBuf {
            self.directory.path().join(if number == 0 { "log".to_owned() } else { format!("log.{number}") })
        }

        fn append(&self, bytes: &[u8]) {
            File::options().append(true).open(self.path(0)).unwrap().write_all(bytes).unwrap();
        }

        /// The first line is dated long after its file was created, and every other line before its file was created.
        /// This is the pattern by which [`is_incomplete`] recognizes the first file.
        fn write(&mut self, count: u64) {
            for _ in 0..count {
                self.lines += 1;
                let line = self.lines;
                let year = if self.lines == 1 { 9000 } else { 2000 };
                let record = format!(r#"{{"log":"{line}\n","stream":"stdout","time":"{year}-01-01T00:00:00.5Z"}}"#);
                self.append(format!("{record}\n").as_bytes());
            }
        }

        fn rotate(&self) {
            fs::remove_file(self.path(self.files - 1)).ok();
            for number in (1..self.files).rev() {
                fs::rename(self.path(number - 1), self.path(number)).ok();
            }
            File::create(self.path(0)).unwrap();
        }

        /// Fills `count` more files with two lines each.
        fn fill(&mut self, count: usize) {
            for _ in 0..count {
                self.rotate();
                self.write(2);
            }
        }

        /// Fills `count` more files, and lets the reader scan after each rotation.
        fn fill_and_scan(&mut self, reader: &Reader, count: usize) {
            for _ in 0..count {
                self.fill(1);
                reader.backlog.scan(Some(1)).unwrap();
            }
        }

        fn append_record(&self, text: &str) {
            let record = serde_json::json!({"log": text, "stream": "stdout", "time": "2000-01-01T00:00:00Z"});
            self.append(format!("{record}\n").as_bytes());
        }

        /// With files of 64 MiB, the backlog holds four files.
        fn reader(&self, tail: Option<u32>) -> Reader {
            Reader::open(self.path(0), Limits { file_bytes: 64 << 20, files: self.files }, None, tail).unwrap()
        }
    }

    #[test]
    fn skipping_to_a_time_passes_most_older_records_and_no_newer_one() {
        const RECORDS: u64 = 2_000;
        // The records are older than their file. With a limit of two files, `is_incomplete` would therefore report a
        // gap.
        let writer = Writer::new(3);
        // There is one record per second, padded to 300 characters so that the file spans many chunks.
        let records = (0..RECORDS).map(|second| {
            let time = jiff::Timestamp::from_second(second as i64).unwrap().to_string();
            format!("{}\n", serde_json::json!({"log": format!("{second:300}\n"), "stream": "stdout", "time": time}))
        });
        writer.append(records.collect::<String>().as_bytes());

        for since in [0, 700, RECORDS - 1, RECORDS] {
            let mut reader = writer.reader(None);
            reader.skip_before(Timestamp(since * 1000)).unwrap();
            let seconds: Vec<u64> = read(&mut reader).split_whitespace().map(|text| text.parse().unwrap()).collect();
            let first = RECORDS - seconds.len() as u64;
            assert!(seconds.into_iter().eq(first..RECORDS));
            // The search stops within two chunks, which hold fewer than 600 of these records.
            assert!(first <= since && since - first < 600, "{first} for {since}");
        }
    }

    fn read(reader: &mut Reader) -> String {
        let pieces = std::iter::from_fn(|| Some(reader.read().unwrap()).filter(|pieces| !pieces.is_empty()));
        let entries = pieces.flatten().map(|piece| match piece {
            Piece::Record(record) => String::from_utf8(record.bytes).unwrap().trim().to_owned(),
            Piece::Gap(Some(lines)) => format!("[{lines} lost]"),
            Piece::Gap(None) => "[lost]".to_owned(),
        });
        entries.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_first_record_after_a_power_failure_is_read() {
        for end in [&b"\0\0\0"[..], br#"{"log":"torn"#] {
            let mut writer = Writer::new(3);
            writer.write(1);
            writer.append(end);
            writer.write(2);
            assert_eq!(read(&mut writer.reader(None)), "1 [lost] 2 3");
        }
    }

    #[test]
    fn a_slow_consumer_reads_deleted_files_and_those_over_the_limit_are_counted_exactly() {
        for files in [1, 2, 3] {
            let mut writer = Writer::new(files);
            writer.write(2);
            let mut reader = writer.reader(None);

            writer.fill_and_scan(&reader, 4);
            assert_eq!(read(&mut reader), "1 2 3 4 5 6 7 8 9 10");
            // Seven files exceed the backlog by three, which have two lines each.
            writer.fill_and_scan(&reader, 7);
            assert_eq!(read(&mut reader), "[6 lost] 17 18 19 20 21 22 23 24");
        }
    }

    #[test]
    fn files_that_were_deleted_before_they_could_be_opened_are_reported() {
        let mut writer = Writer::new(2);
        writer.write(2);
        let mut reader = writer.reader(None);

        // Two rotations delete the file that the reader has open, but both new files still exist.
        writer.fill(2);
        reader.backlog.scan(Some(2)).unwrap();
        assert_eq!(read(&mut reader), "1 2 3 4 5 6");

        // Of three new files, the first one, with lines 7 and 8, is deleted before the scan.
        writer.fill(3);
        reader.backlog.scan(Some(3)).unwrap();
        assert_eq!(read(&mut reader), "[lost] 9 10 11 12");
    }

    #[test]
    fn a_log_whose_first_file_was_deleted_starts_with_a_gap_unless_the_tail_is_complete() {
        let mut writer = Writer::new(2);
        writer.write(2);
        writer.fill(1);
        assert_eq!(read(&mut writer.reader(None)), "1 2 3 4");

        // The second rotation deletes lines 1 and 2.
        writer.fill(1);
        let tails = [None, Some(9), Some(3), Some(2), Some(0)].map(|tail| read(&mut writer.reader(tail)));
        assert_eq!(tails, ["[lost] 3 4 5 6", "[lost] 3 4 5 6", "4 5 6", "5 6", ""]);
    }

    #[test]
    fn a_tail_counts_lines_and_not_their_parts() {
        let mut writer = Writer::new(3);
        writer.write(2);
        // The third line consists of three records, in two files.
        let part = "x".repeat(PART_LENGTH);
        writer.append_record(&part);
        writer.rotate();
        writer.append_record(&part);
        writer.append_record("end\n");

        let tails = [1, 2].map(|tail| read(&mut writer.reader(Some(tail))).replace(&part, "part"));
        assert_eq!(tails, ["part part end", "2 part part end"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 64,
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_record_is_read_whole_after_corrupt_bytes_and_across_two_writes(
            corrupt in prop::collection::vec(any::<u8>(), 0..64),
            text in ".*",
            split in any::<prop::sample::Index>(),
        ) {
            let writer = Writer::new(3);
            let mut reader = writer.reader(None);
            let record = serde_json::json!({"log": text, "stream": "stderr", "time": "1970-01-01T00:00:00Z"});
            let record = format!("{record}\n").into_bytes();
            let (start, end) = record.split_at(split.index(record.len()));
            writer.append(&[&corrupt[..], b"\n", start].concat());
            prop_assert!(read(&mut reader).split(' ').all(|word| word == "[lost]"));
            writer.append(end);
            let time = jiff::Timestamp::UNIX_EPOCH;
            let expected = Record { time, source: Source::Stderr, bytes: text.into_bytes() };
            prop_assert_eq!(reader.read().unwrap(), [Piece::Record(expected)]);
        }
    }
}
