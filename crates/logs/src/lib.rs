//! A node's log store: the output of running Wasm modules, and the last lines of removed replicas of either kind. Docker
//! stores the output of the containers that still exist.
//!
//! Each replica has one append-only text file with one record per line: `1771942113021 out text`. Writes are
//! unbuffered, so a crash of this process loses no output, and reads always use the file. A full file is renamed to the
//! *previous* file, so a replica has at most two. A line truncated by a crash is dropped when the file is reopened.
//!
//! Writers never wait for readers. A reader that falls more than two files behind misses lines and receives a notice.

mod past;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::Stream;
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;
use orca_wire::clock::wall_now as now;
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::past::{LogTail, PAST_LINES_MAX};

/// Bytes after which a file is full. A replica keeps at most two files.
pub const FILE_BYTES_MAX: u64 = 8 << 20;
/// Maximum text length of a line. The excess is truncated, and its size is noted in the line.
pub const LINE_BYTES_MAX: usize = 8 << 10;
/// Maximum bytes per second that a replica may print: enough for a stack trace per request at a few hundred requests,
/// but too little to wear out a disk. The excess is dropped and counted.
pub const BYTES_PER_SECOND_MAX: usize = 512 << 10;
/// The first line of every file but a log's first. It is not a record, so [`Line::decode`] skips it.
const CONTINUATION: &[u8] = b"continued\n";
const ROTATION_NOTICE: &str =
    "orca: an unknown number of lines were lost before this one; only the end of a module's log is kept";
/// Delay between attempts to open a file.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Lines that a follower reads per batch, so that it never holds a whole file.
const BATCH_LINES: usize = 256;

/// The origin of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
    /// Orca itself: a trap, a refused request, dropped lines.
    Orca,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub at: Timestamp,
    pub source: Source,
    pub text: String,
}

/// Selects log lines. The default selects all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Query {
    /// Selects the lines written at or after this time.
    pub since: Option<Timestamp>,
    /// Selects at most this many of the newest lines.
    pub tail: Option<usize>,
}

/// All logs of this node's modules. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Logs {
    directory: Arc<Path>,
    /// The logs that currently have a writer.
    open: Arc<Mutex<BTreeMap<ReplicaId, Weak<Log>>>>,
    write_errors: WriteErrors,
}

/// The current write errors, by log file.
type WriteErrors = Arc<Mutex<BTreeMap<PathBuf, String>>>;

/// Appends to the log of one replica; cheap to clone. Followers see the end of the log when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Writer(Arc<Log>);

impl Logs {
    /// Opens the log directory. Lines that cannot be written are dropped and the loss is reported: a module keeps
    /// serving without a log.
    pub fn open(directory: impl Into<PathBuf>) -> Logs {
        Logs { directory: directory.into().into(), open: Arc::default(), write_errors: Arc::default() }
    }

    /// Opens the log of a replica for appending. All writers of one replica share the file.
    pub fn writer(&self, replica: ReplicaId) -> Writer {
        let mut open = self.open.lock();
        if let Some(log) = open.get(&replica).and_then(Weak::upgrade) {
            return Writer(log);
        }
        open.retain(|_, log| log.strong_count() > 0);
        let log = Arc::new(Log::open(self.paths(replica), Arc::clone(&self.write_errors)));
        open.insert(replica, Arc::downgrade(&log));
        Writer(log)
    }

    /// The current write error of one log, with the number of other failing logs.
    pub fn write_error(&self) -> Option<String> {
        let write_errors = self.write_errors.lock();
        let (log, error) = write_errors.iter().next()?;
        let log = log.display();
        Some(match write_errors.len() {
            1 => format!("the log {log}: {error}"),
            count => format!("the log {log}, and {} others: {error}", count - 1),
        })
    }

    /// The existing lines, oldest first.
    pub fn read(&self, replica: ReplicaId, query: Query) -> io::Result<Vec<Line>> {
        match self.find_open(replica) {
            Some(log) => log.snapshot()?.lines(query),
            None => Snapshot::open(&self.find_paths(replica)?)?.lines(query),
        }
    }

    /// Streams existing and new lines until the last writer is dropped.
    pub fn follow(
        &self,
        replica: ReplicaId,
        query: Query,
    ) -> io::Result<impl Stream<Item = io::Result<Line>> + Send + use<>> {
        let follower = match self.find_open(replica) {
            Some(log) => {
                let end_updates = log.end.subscribe();
                let mut snapshot = log.snapshot()?;
                let lines = snapshot.lines(query)?.into();
                let current = match (snapshot.current.take(), snapshot.previous.take()) {
                    (Some((file, _)), _) => file,
                    // The file was already renamed: see `rotate_when_full`.
                    (None, Some(file)) => file,
                    (None, None) => log.paths.open_active()?,
                };

                let cursor = FileCursor {
                    log: Arc::downgrade(&log),
                    paths: log.paths.clone(),
                    current,
                    read_to: snapshot.end,
                    end_updates,
                };
                Follower { lines, cursor: Some(cursor) }
            }
            // A log without a writer gets no new lines.
            None => Follower { lines: self.read(replica, query)?.into(), cursor: None },
        };

        Ok(futures_util::stream::unfold(follower, |mut follower| async move {
            let line = follower.next().await.transpose()?;
            if line.is_err() {
                follower.cursor = None;
            }
            Some((line, follower))
        }))
    }

    fn find_open(&self, replica: ReplicaId) -> Option<Arc<Log>> {
        self.open.lock().get(&replica).and_then(Weak::upgrade)
    }

    fn paths(&self, replica: ReplicaId) -> Paths {
        Paths {
            current: self.directory.join(format!("{replica}.log")),
            previous: self.directory.join(format!("{replica}.previous.log")),
        }
    }
}

impl Writer {
    /// Appends one line. Never fails: a module must not stop serving because a disk is full. Lines that cannot be
    /// written are counted like rate-limited ones.
    pub fn line(&self, source: Source, text: &str) {
        self.0.write_line(source, text.as_bytes(), Instant::now(), now());
    }

    /// Like [`line`](Writer::line), for arbitrary bytes that a module printed.
    pub fn bytes(&self, source: Source, text: &[u8]) {
        self.0.write_line(source, text, Instant::now(), now());
    }

    /// Extends the current rate limit window by a day, so that all lines of a test count against one second.
    #[doc(hidden)]
    pub fn freeze_rate_window(&self) {
        self.0.state.lock().rate_limit.window_start = Some(Instant::now() + Duration::from_secs(24 * 60 * 60));
    }
}

#[derive(Debug, Clone)]
struct Paths {
    current: PathBuf,
    previous: PathBuf,
}

impl Paths {
    /// Opens the file being written, which has the previous file's name after an incomplete rotation.
    fn open_active(&self) -> io::Result<File> {
        match File::open(&self.current) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => File::open(&self.previous),
            opened => opened,
        }
    }
}

/// The end position of a log: the number of files started, then the bytes in the last one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    file: u64,
    bytes: u64,
}

#[derive(Debug)]
struct Log {
    paths: Paths,
    state: Mutex<LogState>,
    end: watch::Sender<Position>,
    write_errors: WriteErrors,
}

#[derive(Debug)]
struct LogState {
    /// `None` until the file can be opened.
    file: Option<File>,
    /// The time of the next attempt to open the file, so that it is not retried for every line.
    next_open_at: Option<Instant>,
    end: Position,
    rate_limit: RateLimit,
    /// Whether the file is due for rotation. Lines that would still fit are not written to it either, to preserve the
    /// order.
    is_full: bool,
    /// Whether the last write failed. The failure is logged once instead of for every line.
    is_failing: bool,
}

impl Log {
    fn open(paths: Paths, write_errors: WriteErrors) -> Log {
        let end = Position::default();
        let state = LogState {
            file: None,
            next_open_at: None,
            end,
            rate_limit: RateLimit::default(),
            is_full: false,
            is_failing: false,
        };

        let log = Log { paths, state: Mutex::new(state), end: watch::Sender::new(end), write_errors };
        let mut state = log.state.lock();
        let opened = log.open_file(&mut state, Instant::now());
        log.record_write_result(&mut state, &opened);
        drop(state);
        log
    }

    /// Opens the file if it is not open yet.
    fn open_file(&self, state: &mut LogState, now: Instant) -> io::Result<()> {
        if state.file.is_some() {
            return Ok(());
        }

        if state.next_open_at.is_some_and(|next_open_at| now < next_open_at) {
            return Err(io::Error::other("a recent attempt to open the file failed"));
        }

        state.next_open_at = Some(now + OPEN_RETRY_DELAY);
        if let Some(directory) = self.paths.current.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }

        let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&self.paths.current)?;
        let bytes = complete_lines_length(&file)?;
        file.set_len(bytes)?;
        state.file = Some(file);
        state.end.bytes = bytes;
        self.end.send_replace(state.end);
        Ok(())
    }

    /// Records whether the log is writable, and logs any change.
    fn record_write_result(&self, state: &mut LogState, written: &io::Result<()>) {
        let log = self.paths.current.display();
        match written {
            Ok(()) if std::mem::take(&mut state.is_failing) => {
                self.write_errors.lock().remove(&self.paths.current);
                tracing::info!(%log, "the log file is writable again");
            }
            Err(error) if !std::mem::replace(&mut state.is_failing, true) => {
                self.write_errors.lock().insert(self.paths.current.clone(), error.to_string());
                tracing::warn!(%log, %error, "cannot write the log file; lines are dropped and counted until it is writable");
            }
            Ok(()) | Err(_) => {}
        }
    }

    fn write_line(&self, source: Source, text: &[u8], now: Instant, at: Timestamp) {
        let record = Record { at, source, text }.encode();
        let mut state = self.state.lock();
        match state.rate_limit.take(record.len(), now) {
            RateDecision::Write { dropped: None } => {}
            RateDecision::Write { dropped: Some(dropped) } => {
                let notice = dropped.to_string();
                let notice = Record { at, source: Source::Orca, text: notice.as_bytes() }.encode();
                if !self.append(&mut state, &notice) {
                    state.rate_limit.dropped = Some(dropped);
                }
            }
            RateDecision::Drop => return,
        }

        if !self.append(&mut state, &record) {
            state.rate_limit.count_dropped(record.len());
        }
    }

    /// Returns whether the record was written.
    fn append(&self, state: &mut LogState, record: &[u8]) -> bool {
        let ready = self.open_file(state, Instant::now()).and_then(|()| self.rotate_when_full(state, record.len()));
        let written = ready.and_then(|()| match &mut state.file {
            Some(file) => file.write_all(record),
            None => Err(io::ErrorKind::NotFound.into()),
        });
        match (&written, &state.file) {
            (Ok(()), _) => state.end.bytes += record.len() as u64,
            // Removes a partial line, so that it does not prefix the next one. If this fails, it is dropped when the
            // file is reopened.
            (Err(_), Some(file)) => drop(file.set_len(state.end.bytes)),
            (Err(_), None) => {}
        }

        self.record_write_result(state, &written);
        self.end.send_replace(state.end);
        written.is_ok()
    }

    fn rotate_when_full(&self, state: &mut LogState, record_bytes: usize) -> io::Result<()> {
        state.is_full |= state.end.bytes + record_bytes as u64 > FILE_BYTES_MAX;
        if !state.is_full {
            return Ok(());
        }

        match fs::rename(&self.paths.current, &self.paths.previous) {
            // Already renamed by an earlier attempt that could not open the next file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }

        let mut next = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&self.paths.current)?;
        if let Err(error) = next.write_all(CONTINUATION) {
            // Otherwise the next attempt would rename this file over the full one.
            fs::remove_file(&self.paths.current)?;
            return Err(error);
        }

        state.file = Some(next);
        state.end = Position { file: state.end.file + 1, bytes: CONTINUATION.len() as u64 };
        state.is_full = false;
        Ok(())
    }

    /// A consistent snapshot of both files and their lengths: each line is in exactly one.
    fn snapshot(&self) -> io::Result<Snapshot> {
        let state = self.state.lock();
        let mut snapshot = Snapshot::open(&self.paths)?;
        snapshot.end = state.end;
        if let Some((_, bytes)) = &mut snapshot.current {
            *bytes = state.end.bytes;
        }
        Ok(snapshot)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.write_errors.lock().remove(&self.paths.current);
        let state = self.state.get_mut();
        if let Some(dropped) = state.rate_limit.dropped.take() {
            let notice = dropped.to_string();
            let notice = Record { at: now(), source: Source::Orca, text: notice.as_bytes() }.encode();
            // This is the final notice. If this write also fails, there is no way to report it.
            if state.file.as_mut().is_some_and(|file| file.write_all(&notice).is_ok()) {
                state.end.bytes += notice.len() as u64;
                self.end.send_replace(state.end);
            }
        }
    }
}

/// The rate limit state of one log.
#[derive(Debug, Default)]
struct RateLimit {
    /// The start of the current one-second window.
    window_start: Option<Instant>,
    used_bytes: usize,
    dropped: Option<Dropped>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Dropped {
    lines: usize,
    bytes: usize,
}

enum RateDecision {
    /// Write the line, preceded by the number of dropped lines.
    Write {
        dropped: Option<Dropped>,
    },
    Drop,
}

impl RateLimit {
    fn take(&mut self, bytes: usize, now: Instant) -> RateDecision {
        if self
            .window_start
            .is_none_or(|window_start| now.saturating_duration_since(window_start) >= Duration::from_secs(1))
        {
            self.window_start = Some(now);
            self.used_bytes = 0;
        }

        if self.used_bytes + bytes > BYTES_PER_SECOND_MAX {
            self.count_dropped(bytes);
            return RateDecision::Drop;
        }

        self.used_bytes += bytes;
        RateDecision::Write { dropped: self.dropped.take() }
    }

    fn count_dropped(&mut self, bytes: usize) {
        let dropped = self.dropped.get_or_insert_default();
        dropped.lines += 1;
        dropped.bytes += bytes;
    }
}

impl fmt::Display for Dropped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Dropped { lines, bytes } = self;
        let kib_max = BYTES_PER_SECOND_MAX >> 10;
        write!(
            f,
            "{lines} lines ({bytes} bytes) were dropped: output exceeded {kib_max} KiB per second, or the disk failed"
        )
    }
}

/// One line in the file format.
struct Record<'a> {
    at: Timestamp,
    source: Source,
    text: &'a [u8],
}

impl Record<'_> {
    fn encode(&self) -> Vec<u8> {
        self.encode_up_to(LINE_BYTES_MAX)
    }

    fn encode_up_to(&self, bytes_max: usize) -> Vec<u8> {
        let Record { at, source, text } = self;
        let retained = &text[..text.len().min(bytes_max)];
        // Invalid UTF-8 becomes U+FFFD, and embedded line breaks become spaces.
        let mut line =
            format!("{} {} {}", at.0, source.tag(), String::from_utf8_lossy(retained).replace(['\n', '\r'], " "));
        if retained.len() < text.len() {
            line.push_str(&format!(" … ({} bytes more)", text.len() - retained.len()));
        }

        line.push('\n');
        line.into_bytes()
    }
}

impl Line {
    /// Returns [`None`] for a line that Orca did not write, so that an edited file stays readable.
    fn decode(record: &[u8]) -> Option<Line> {
        let record = std::str::from_utf8(record).ok()?.strip_suffix('\n')?;
        let (at, rest) = record.split_once(' ')?;
        let (tag, text) = rest.split_once(' ')?;
        let at = Timestamp(at.parse().ok()?);
        Some(Line { at, source: Source::from_tag(tag)?, text: text.to_owned() })
    }
}

impl Source {
    fn tag(self) -> &'static str {
        match self {
            Source::Stdout => "out",
            Source::Stderr => "err",
            Source::Orca => "orca",
        }
    }

    fn from_tag(tag: &str) -> Option<Source> {
        [Source::Stdout, Source::Stderr, Source::Orca].into_iter().find(|source| source.tag() == tag)
    }
}

/// The open files of a log. A later rotation changes their names but not their contents.
struct Snapshot {
    previous: Option<File>,
    /// The file and its length in the snapshot.
    current: Option<(File, u64)>,
    end: Position,
}

impl Snapshot {
    fn open(paths: &Paths) -> io::Result<Snapshot> {
        let previous = open_if_exists(&paths.previous)?;
        let current = open_if_exists(&paths.current)?.map(|file| (file, u64::MAX));
        Ok(Snapshot { previous, current, end: Position::default() })
    }

    fn lines(&self, query: Query) -> io::Result<Vec<Line>> {
        let lines_max = query.tail.unwrap_or(usize::MAX);
        let files = self.previous.iter().map(|file| (file, u64::MAX));
        let files = files.chain(self.current.iter().map(|(file, bytes)| (file, *bytes)));
        let mut lines = VecDeque::new();
        let mut is_first = true;
        let mut is_rotated = false;

        for (mut file, bytes) in files {
            file.rewind()?;
            let mut file = BufReader::new(file.take(bytes));
            let mut record = Vec::new();
            while file.read_until(b'\n', &mut record)? > 0 {
                is_rotated |= std::mem::take(&mut is_first) && record == CONTINUATION;
                if let Some(line) = Line::decode(&record) {
                    if std::mem::take(&mut is_rotated) && query.since.is_none_or(|since| line.at > since) {
                        // The notice is dated before the line, so that a reader that resumes there does not get it
                        // again.
                        let at = line.at - Duration::from_millis(1);
                        lines.push_back(Line { at, source: Source::Orca, text: ROTATION_NOTICE.to_owned() });
                    }
                    if query.since.is_none_or(|since| line.at >= since) {
                        lines.push_back(line);
                    }
                    while lines.len() > lines_max {
                        lines.pop_front();
                    }
                }

                record.clear();
            }
        }

        Ok(lines.into())
    }
}

/// Yields the lines of a log, and waits for new ones while it has a cursor.
struct Follower {
    lines: VecDeque<Line>,
    cursor: Option<FileCursor>,
}

/// The read position of a follower in a log that is still being written.
struct FileCursor {
    log: Weak<Log>,
    paths: Paths,
    current: File,
    read_to: Position,
    end_updates: watch::Receiver<Position>,
}

impl Follower {
    async fn next(&mut self) -> io::Result<Option<Line>> {
        loop {
            if let Some(line) = self.lines.pop_front() {
                return Ok(Some(line));
            }
            let Some(cursor) = &mut self.cursor else { return Ok(None) };
            let end = *cursor.end_updates.borrow_and_update();
            if end == cursor.read_to {
                // An error means that the last writer was dropped and no new lines arrived.
                if cursor.end_updates.changed().await.is_err() {
                    self.cursor = None;
                }
                continue;
            }
            cursor.advance(end, &mut self.lines)?;
        }
    }
}

impl FileCursor {
    /// Reads the next batch of lines. They were just written and are usually in memory, so no separate thread is
    /// needed.
    fn advance(&mut self, end: Position, lines: &mut VecDeque<Line>) -> io::Result<()> {
        let same_file = end.file == self.read_to.file;
        self.current.seek(SeekFrom::Start(self.read_to.bytes))?;
        let bytes_max = if same_file { end.bytes - self.read_to.bytes } else { u64::MAX };
        let mut reader = BufReader::new((&self.current).take(bytes_max));
        let mut record = Vec::new();

        while lines.len() < BATCH_LINES {
            record.clear();
            let bytes = reader.read_until(b'\n', &mut record)?;
            if bytes == 0 {
                break;
            }
            self.read_to.bytes += bytes as u64;
            lines.extend(Line::decode(&record));
        }

        if lines.is_empty() && same_file {
            // Only invalid lines remain; skip them.
            self.read_to = end;
        } else if lines.is_empty() {
            self.next_file(lines)?;
        }

        Ok(())
    }

    fn next_file(&mut self, lines: &mut VecDeque<Line>) -> io::Result<()> {
        // The lock prevents a rename between reading the file's number and opening it. A dropped log is no longer
        // rotated.
        let log = self.log.upgrade();
        let _guard = log.as_ref().map(|log| log.state.lock());
        let end = *self.end_updates.borrow_and_update();
        self.current = self.paths.open_active()?;
        if end.file > self.read_to.file + 1 {
            let text = "some lines were skipped because they were written faster than they could be read".to_owned();
            lines.push_back(Line { at: now(), source: Source::Orca, text });
        }

        self.read_to = Position { file: end.file, bytes: 0 };
        Ok(())
    }
}

/// The number of bytes in a file that form complete lines.
fn complete_lines_length(mut file: &File) -> io::Result<u64> {
    const BLOCK: u64 = 4096;

    let mut end = file.metadata()?.len();
    while end > 0 {
        let start = end.saturating_sub(BLOCK);
        let mut block = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut block)?;
        if let Some(newline) = block.iter().rposition(|byte| *byte == b'\n') {
            return Ok(start + newline as u64 + 1);
        }
        end = start;
    }

    Ok(0)
}

fn open_if_exists(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::StreamExt as _;

    use super::*;

    const REPLICA: ReplicaId = ReplicaId(7);

    fn texts(lines: &[Line]) -> Vec<&str> {
        lines.iter().map(|line| line.text.as_str()).collect()
    }

    fn logs() -> (tempfile::TempDir, Logs) {
        let directory = tempfile::tempdir().expect("a directory");
        let logs = Logs::open(directory.path().join("logs"));
        (directory, logs)
    }

    #[test]
    fn printed_lines_are_read_back_with_their_source() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        writer.line(Source::Stdout, "one");
        writer.bytes(Source::Stderr, b"two \xff three\r");
        let lines = logs.read(REPLICA, Query::default()).unwrap();
        assert_eq!(texts(&lines), ["one", "two \u{fffd} three "]);
        assert_eq!(lines[1].source, Source::Stderr);
    }

    #[test]
    fn a_line_truncated_by_a_crash_is_dropped_and_the_others_are_kept() {
        let (_directory, logs) = logs();
        logs.writer(REPLICA).line(Source::Stdout, "whole");
        let path = logs.paths(REPLICA).current;
        OpenOptions::new().append(true).open(&path).unwrap().write_all(b"177194 out to").unwrap();
        assert_eq!(texts(&logs.read(REPLICA, Query::default()).unwrap()), ["whole"]);
        logs.writer(REPLICA).line(Source::Stdout, "after");
        assert_eq!(texts(&logs.read(REPLICA, Query::default()).unwrap()), ["whole", "after"]);
    }

    #[test]
    fn a_query_selects_the_newest_lines_or_those_after_a_time() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        for second in 1..=5 {
            writer.0.write_line(
                Source::Stdout,
                format!("at {second}").as_bytes(),
                Instant::now(),
                Timestamp(second * 1000),
            );
        }

        let tail = Query { tail: Some(2), ..Query::default() };
        assert_eq!(texts(&logs.read(REPLICA, tail).unwrap()), ["at 4", "at 5"]);
        let since = Query { since: Some(Timestamp(3000)), ..Query::default() };
        assert_eq!(texts(&logs.read(REPLICA, since).unwrap()), ["at 3", "at 4", "at 5"]);
    }

    #[test]
    fn lines_over_the_rate_limit_are_dropped_and_counted_until_the_next_second() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        let start = Instant::now();
        let text = vec![b'x'; 1000];
        for _ in 0..2_000 {
            writer.0.write_line(Source::Stdout, &text, start, Timestamp(1_000));
        }

        writer.0.write_line(Source::Stdout, b"calm", start + Duration::from_secs(1), Timestamp(2_000));
        let lines = logs.read(REPLICA, Query::default()).unwrap();
        let written_count = lines.iter().filter(|line| line.text.starts_with("xxx")).count();
        assert!((1..=BYTES_PER_SECOND_MAX / 1000).contains(&written_count), "{written_count} lines were kept");

        let [.., notice, next_line] = lines.as_slice() else { panic!("two lines at least") };
        assert_eq!(next_line.text, "calm");
        assert_eq!(notice.source, Source::Orca);
        assert!(notice.text.starts_with(&format!("{} lines", 2_000 - written_count)), "{}", notice.text);
    }

    #[test]
    fn a_long_line_is_truncated_with_a_note() {
        let (_directory, logs) = logs();
        logs.writer(REPLICA).bytes(Source::Stdout, &vec![b'x'; LINE_BYTES_MAX + 5]);
        let lines = logs.read(REPLICA, Query::default()).unwrap();
        assert!(lines[0].text.ends_with("x … (5 bytes more)"));
    }

    /// Prints enough to fill `files` files, a second apart to stay within the rate limit.
    fn fill(writer: &Writer, files: u64, clock: &mut Instant) {
        let text = vec![b'x'; LINE_BYTES_MAX];
        for _ in 0..files * FILE_BYTES_MAX / LINE_BYTES_MAX as u64 {
            *clock += Duration::from_secs(1);
            writer.0.write_line(Source::Stdout, &text, *clock, Timestamp(1));
        }
    }

    #[test]
    fn a_replica_keeps_two_files_and_no_more() {
        let (directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        fill(&writer, 4, &mut Instant::now());
        let sizes: Vec<u64> = fs::read_dir(directory.path().join("logs"))
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .collect();
        assert_eq!(sizes.len(), 2);
        assert!(sizes.iter().all(|size| *size <= FILE_BYTES_MAX), "{sizes:?}");
    }

    fn starts_with_notice(logs: &Logs, query: Query) -> bool {
        logs.read(REPLICA, query).unwrap()[0].text == ROTATION_NOTICE
    }

    #[test]
    fn a_log_whose_first_file_was_deleted_starts_with_a_notice() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        let mut clock = Instant::now();

        fill(&writer, 1, &mut clock);
        assert!(!starts_with_notice(&logs, Query::default()));
        fill(&writer, 1, &mut clock);
        assert!(starts_with_notice(&logs, Query::default()));
        assert!(!starts_with_notice(&logs, Query { tail: Some(3), since: None }));
        assert!(!starts_with_notice(&logs, Query { tail: None, since: Some(Timestamp(1)) }));
    }

    #[tokio::test]
    async fn a_follower_receives_every_line_across_a_rotation_until_the_log_closes() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        writer.line(Source::Stdout, "before");
        let mut follower = Box::pin(logs.follow(REPLICA, Query::default()).unwrap());
        assert_eq!(follower.next().await.unwrap().unwrap().text, "before");

        let mut clock = Instant::now();
        let mut count = 0;
        for _ in 0..3 {
            let text = vec![b'x'; LINE_BYTES_MAX];
            for _ in 0..FILE_BYTES_MAX / LINE_BYTES_MAX as u64 / 2 {
                clock += Duration::from_secs(1);
                writer.0.write_line(Source::Stdout, &text, clock, Timestamp(1));
                count += 1;
            }
            for _ in 0..FILE_BYTES_MAX / LINE_BYTES_MAX as u64 / 2 {
                assert!(follower.next().await.unwrap().unwrap().text.starts_with("xxx"));
                count -= 1;
            }
        }
        assert_eq!(count, 0);

        clock += Duration::from_secs(1);
        writer.0.write_line(Source::Stdout, b"last", clock, Timestamp(2));
        drop(writer);
        assert_eq!(follower.next().await.unwrap().unwrap().text, "last");
        assert!(follower.next().await.is_none());
    }

    #[tokio::test]
    async fn a_follower_that_is_far_behind_receives_a_notice_of_skipped_lines() {
        let (_directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        let follower = logs.follow(REPLICA, Query::default()).unwrap();
        fill(&writer, 4, &mut Instant::now());
        drop(writer);
        let lines: Vec<Line> = follower.map(Result::unwrap).collect().await;
        assert!(lines.iter().any(|line| line.text.contains("some lines were skipped")));
    }

    /// Counts log events that would alert an operator.
    struct Warnings(Arc<AtomicUsize>);

    impl tracing::Subscriber for Warnings {
        fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
            tracing::span::Id::from_u64(1)
        }
        fn event(&self, event: &tracing::Event<'_>) {
            if *event.metadata().level() == tracing::Level::WARN {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
        fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
        fn enter(&self, _: &tracing::span::Id) {}
        fn exit(&self, _: &tracing::span::Id) {}
    }

    /// Writes a line of 8,000 bytes, a second after the previous one.
    fn write_padded(writer: &Writer, clock: &mut Instant, text: &str) {
        *clock += Duration::from_secs(1);
        writer.0.write_line(Source::Stdout, format!("{text:8000}").as_bytes(), *clock, Timestamp(2));
    }

    #[tokio::test]
    async fn an_interrupted_rotation_is_completed_by_the_next_successful_write() {
        let (directory, logs) = logs();
        let writer = logs.writer(REPLICA);
        let mut clock = Instant::now();

        let mut count = 0;
        while writer.0.state.lock().end.bytes + 8_020 <= FILE_BYTES_MAX {
            write_padded(&writer, &mut clock, "full");
            count += 1;
        }

        let Paths { current, previous } = logs.paths(REPLICA);
        let log_directory = directory.path().join("logs");
        let moved_directory = directory.path().join("away");
        let warnings = Arc::default();
        tracing::subscriber::with_default(Warnings(Arc::clone(&warnings)), || {
            // The critical case: the file is renamed, and the next one cannot be opened.
            fs::rename(&current, &previous).unwrap();
            fs::rename(&log_directory, &moved_directory).unwrap();
            (0..3).for_each(|_| write_padded(&writer, &mut clock, "lost"));
            fs::rename(&moved_directory, &log_directory).unwrap();
        });
        assert_eq!(warnings.load(Ordering::Relaxed), 1);

        // A follower that starts now misses nothing and keeps following.
        let tail = Query { tail: Some(1), ..Query::default() };
        let mut follower = Box::pin(logs.follow(REPLICA, tail).unwrap());
        assert!(follower.next().await.unwrap().unwrap().text.starts_with("full"));

        write_padded(&writer, &mut clock, "kept");
        let next =
            tokio::time::timeout(Duration::from_secs(10), follower.next()).await.expect("nothing more is written");
        let notice = next.unwrap().unwrap().text;
        assert!(notice.starts_with("3 lines"), "{notice}");
        assert!(follower.next().await.unwrap().unwrap().text.starts_with("kept"));

        let lines = logs.read(REPLICA, Query::default()).unwrap();
        assert_eq!(lines.len(), count + 2);
    }

    #[tokio::test]
    async fn following_a_log_without_a_writer_stops_at_its_end() {
        let (_directory, logs) = logs();
        logs.writer(REPLICA).line(Source::Stdout, "bye");
        let lines: Vec<_> = logs.follow(REPLICA, Query::default()).unwrap().collect().await;
        assert_eq!(lines.len(), 1);
    }
}
