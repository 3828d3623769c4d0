//! Writes one line of JSON for each request. A dedicated thread does the writing, so a slow disk never delays a
//! request. If the writer falls behind or the disk fails, lines are dropped, and the next written line reports how
//! many.
//!
//! To rotate the log, rename or remove it. Before each write, the writer checks that the path still refers to the open
//! file and otherwise opens or creates a new one. No signal is needed and no line is lost.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use http::Version;
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;

use crate::proxy::tls::handshake::TlsInfo;

/// The capacity of the writer's queue: one second of a fast service's lines, a few MiB.
const LINES_WAITING_MAX: usize = 8192;
/// The size of a write batch. If the disk fails, these lines are kept and later ones are dropped.
const PENDING_BYTES_MAX: usize = 64 << 10;
/// A line is on disk after this long at most.
const FLUSH_AFTER: Duration = Duration::from_millis(500);

/// The log entry of one request.
#[derive(Debug, Serialize)]
pub struct LogEntry {
    /// The start time in milliseconds since the Unix epoch.
    pub at: u64,
    pub id: String,
    pub client: IpAddr,
    /// The trusted proxy that reported the client address. Absent for a direct connection.
    pub via: Option<IpAddr>,
    pub protocol: &'static str,
    /// Absent if the client's connection is not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsInfo>,
    pub method: String,
    pub host: Option<String>,
    pub path: String,
    /// Absent if the client disconnected before the response.
    pub status: Option<u16>,
    pub bytes: u64,
    pub micros: u64,
    /// How it ended: `done`, `cut` (aborted by the proxy or the replica), `left` (the client disconnected), or `moved`
    /// (a WebSocket was asked to reconnect).
    pub end: &'static str,
    pub service: Option<ServiceName>,
    pub revision: Option<Revision>,
    pub replica: Option<ReplicaId>,
    /// Absent if the replica is on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Attempts beyond the first.
    pub retries: u32,
    /// Why the proxy responded instead of a replica, or the defect in the replica's response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'static str>,
}

impl LogEntry {
    /// Creates the entry for a request that has just started.
    pub fn new(at: Timestamp, client: IpAddr, protocol: Version, method: String, path: String) -> LogEntry {
        LogEntry {
            at: at.0,
            id: String::new(),
            client,
            via: None,
            protocol: match protocol {
                Version::HTTP_10 => "HTTP/1.0",
                Version::HTTP_2 => "HTTP/2",
                _ => "HTTP/1.1",
            },
            tls: None,
            method,
            host: None,
            path,
            status: None,
            bytes: 0,
            micros: 0,
            end: "left",
            service: None,
            revision: None,
            replica: None,
            node: None,
            retries: 0,
            reason: None,
        }
    }

    pub fn with_refusal(self, status: http::StatusCode, reason: &'static str) -> LogEntry {
        LogEntry { status: Some(status.as_u16()), end: "done", reason: Some(reason), ..self }
    }
}

/// The handle through which workers submit entries.
#[derive(Debug, Clone)]
pub struct Log {
    lines: SyncSender<Box<LogEntry>>,
    dropped: Arc<AtomicU64>,
    status: WriteStatus,
}

/// The current write error of the log, if any.
pub type WriteStatus = Arc<Mutex<Option<String>>>;

impl Log {
    /// Starts the writer, which exits when the last [`Log`] is dropped and all lines are written. Opening the file is
    /// retried on failure; requests are never refused because the log is unavailable.
    pub fn start(path: PathBuf) -> io::Result<Log> {
        let (lines, waiting) = sync_channel(LINES_WAITING_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let status = WriteStatus::default();
        let mut writer = Writer {
            path,
            file: None,
            pending: Vec::new(),
            pending_since: None,
            ends_mid_line: false,
            is_failing: false,
            reported_dropped: 0,
            dropped: Arc::clone(&dropped),
            status: Arc::clone(&status),
        };

        // Report an unwritable log immediately instead of at the first request.
        writer.flush();
        std::thread::Builder::new().name("access-log".to_owned()).spawn(move || writer.run(&waiting))?;
        Ok(Log { lines, dropped, status })
    }

    pub fn write_status(&self) -> WriteStatus {
        Arc::clone(&self.status)
    }

    pub fn write(&self, line: Box<LogEntry>) {
        match self.lines.try_send(line) {
            Ok(()) => {}
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Opens the file for appending. Client addresses and requests are private, so a new file is accessible only to its
/// owner, regardless of the umask. An existing file keeps its permissions.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

struct Writer {
    path: PathBuf,
    /// `None` until the file is first opened.
    file: Option<File>,
    /// Unwritten lines. The first may be the remainder of a partly written line.
    pending: Vec<u8>,
    /// When the first pending line arrived.
    pending_since: Option<Instant>,
    /// Whether the file ends inside a line.
    ends_mid_line: bool,
    /// Whether the last write failed. A failure is reported once, not for every line.
    is_failing: bool,
    /// The number of dropped lines already reported in the log.
    reported_dropped: u64,
    /// The total number of dropped lines.
    dropped: Arc<AtomicU64>,
    status: WriteStatus,
}

impl Writer {
    fn run(mut self, lines: &Receiver<Box<LogEntry>>) {
        loop {
            let waited = self.pending_since.map_or(Duration::ZERO, |pending_since| pending_since.elapsed());
            match lines.recv_timeout(FLUSH_AFTER.saturating_sub(waited)) {
                Ok(line) => self.append(&line),
                Err(RecvTimeoutError::Timeout) => self.flush(),
                Err(RecvTimeoutError::Disconnected) => return self.flush(),
            }
        }
    }

    fn append(&mut self, line: &LogEntry) {
        let mut record = Vec::new();
        let dropped = self.dropped.load(Ordering::Relaxed);
        if dropped > self.reported_dropped {
            record.extend_from_slice(format!("{{\"dropped\":{}}}\n", dropped - self.reported_dropped).as_bytes());
        }

        serde_json::to_writer(&mut record, line).expect("a log entry can be serialized to memory");
        record.push(b'\n');
        if self.pending.len() + record.len() > PENDING_BYTES_MAX {
            self.flush();
        }

        // A single line that exceeds the buffer limit is still written.
        if !self.pending.is_empty() && self.pending.len() + record.len() > PENDING_BYTES_MAX {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }

        self.reported_dropped = dropped;
        self.pending.extend_from_slice(&record);
        self.pending_since.get_or_insert_with(Instant::now);
    }

    /// Writes the pending lines and keeps those that cannot be written.
    fn flush(&mut self) {
        let result = self.follow_path().and_then(|()| self.write_pending());
        self.pending_since = (!self.pending.is_empty()).then(Instant::now);
        let log = self.path.display();
        *self.status.lock() = result.as_ref().err().map(|error| format!("the access log {log}: {error}"));
        match result {
            Ok(()) if self.is_failing => tracing::info!(%log, "the access log is writable again"),
            Ok(()) => {}
            Err(error) if !self.is_failing => {
                tracing::error!(%log, %error, "cannot write the access log; lines are dropped and counted until it recovers");
                self.is_failing = true;
                return;
            }
            Err(_) => return,
        }

        self.is_failing = false;
    }

    fn write_pending(&mut self) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        while !self.pending.is_empty() {
            let written = match file.write(&self.pending) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => written,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            self.ends_mid_line = self.pending.get(written - 1) != Some(&b'\n');
            self.pending.drain(..written);
        }
        Ok(())
    }

    /// Switches to the file that is now at the path. Keeps the old file if none can be opened.
    fn follow_path(&mut self) -> io::Result<()> {
        let Some(old) = &mut self.file else {
            self.file = Some(open(&self.path)?);
            return Ok(());
        };

        let opened = old.metadata()?;
        match fs::metadata(&self.path) {
            Ok(named) if (named.dev(), named.ino()) == (opened.dev(), opened.ino()) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Ok(()),
            Ok(_) | Err(_) => {}
        }

        let Ok(file) = open(&self.path) else { return Ok(()) };
        if self.ends_mid_line {
            // The remainder of a partly written line must not go to a different file.
            let rest = self.pending.iter().position(|byte| *byte == b'\n').map_or(self.pending.len(), |end| end + 1);
            let rest: Vec<u8> = self.pending.drain(..rest).collect();
            if old.write_all(&rest).is_err() {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }

        self.ends_mid_line = false;
        self.file = Some(file);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn line(number: u64) -> Box<LogEntry> {
        Box::new(LogEntry {
            at: number,
            id: "x".repeat(100),
            client: std::net::Ipv4Addr::LOCALHOST.into(),
            via: None,
            protocol: "HTTP/1.1",
            tls: None,
            method: "GET".to_owned(),
            host: None,
            path: "/".to_owned(),
            status: Some(200),
            bytes: 0,
            micros: 0,
            end: "done",
            service: None,
            revision: None,
            replica: None,
            node: None,
            retries: 0,
            reason: None,
        })
    }

    /// Parses the complete lines of a file into request numbers and the reported count of dropped lines.
    fn read(path: &Path) -> (Vec<u64>, u64) {
        let text = fs::read_to_string(path).unwrap_or_default();
        // The last may be in the middle of being written.
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let values = whole.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let mut numbers = Vec::new();
        let mut dropped = 0;

        for value in values {
            numbers.extend(value["at"].as_u64());
            dropped += value["dropped"].as_u64().unwrap_or(0);
        }

        (numbers, dropped)
    }

    fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < TIMEOUT, "never: {description}");
            std::thread::yield_now();
        }
    }

    fn file_mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_new_file_is_private_and_an_existing_file_keeps_its_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let new = directory.path().join("new");
        open(&new).unwrap().write_all(b"one").unwrap();
        assert_eq!(file_mode(&new), 0o600);
        fs::set_permissions(&new, Permissions::from_mode(0o640)).unwrap();
        open(&new).unwrap().write_all(b"two").unwrap();
        assert_eq!((file_mode(&new), fs::read(&new).unwrap()), (0o640, b"onetwo".to_vec()));
    }

    #[test]
    fn a_rotated_log_continues_in_the_new_file_without_loss() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let old = directory.path().join("log.1");
        let log = Log::start(path.clone()).unwrap();
        (0..3).for_each(|number| log.write(line(number)));
        wait_until("the first lines are written", || read(&path).0.len() == 3);
        fs::rename(&path, &old).unwrap();
        (3..6).for_each(|number| log.write(line(number)));
        wait_until("the next ones are written", || read(&path).0.len() == 3);
        assert_eq!((read(&old), read(&path)), ((vec![0, 1, 2], 0), (vec![3, 4, 5], 0)));
    }

    #[test]
    fn lines_dropped_while_the_disk_is_full_are_counted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let disk = directory.path().join("disk");
        symlink("/dev/full", &path).unwrap();
        let log = Log::start(path.clone()).unwrap();

        let mut count = 0;
        let mut write = || {
            log.write(line(count));
            count += 1;
            count
        };

        wait_until("lines are dropped", || {
            write();
            std::thread::yield_now();
            log.dropped.load(Ordering::Relaxed) > 10
        });

        let other = directory.path().join("other");
        symlink(&disk, &other).unwrap();
        fs::rename(&other, &path).unwrap();
        wait_until("it is written again", || {
            write();
            !read(&disk).0.is_empty()
        });

        let last = write();
        drop(log);
        wait_until("all is told", || {
            let (numbers, dropped) = read(&disk);
            numbers.len() as u64 + dropped == last && numbers.is_sorted()
        });
    }
}
