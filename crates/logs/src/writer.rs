//! Appends records to plain blocks. A write never fails, because a service must not stop when a disk is full. Records that
//! cannot be written wait in memory, where readers find them; the oldest of them are dropped and counted.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use orca_model::collections::SortedMap;
use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;
use orca_wire::clock::wall_now;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::block::{self, BLOCK_BYTES, BlockFile, BlockId, Origin, Stage};
use crate::name::LogName;
use crate::record::{Batch, Source, records};
use crate::shared::Shared;

/// Maximum text length of a module's line. The excess is truncated, and its size is noted in the line.
pub const LINE_BYTES_MAX: usize = 8 << 10;
/// Maximum bytes per second that a module may print: enough for a stack trace per request at a few hundred requests,
/// but too little to wear out a disk. The excess is dropped and counted.
pub const BYTES_PER_SECOND_MAX: usize = 512 << 10;
/// The records of one writer that wait in memory while the disk fails: about a thousand lines.
const UNWRITTEN_BYTES_MAX: usize = 128 << 10;
/// The closed writers whose records are kept in memory while the disk fails.
const CLOSED_LOGS_MAX: usize = 256;
/// The delay after a failed write, so that it is not retried for every line.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Appends to one log; cheap to clone. Its block is closed when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Writer(Arc<Handle>);

#[derive(Debug)]
struct Handle(Arc<OpenLog>);

/// The logs that this process writes or follows.
#[derive(Debug)]
pub(crate) struct OpenLogs {
    shared: Arc<Shared>,
    logs: Mutex<SortedMap<LogName, Writers>>,
}

#[derive(Debug, Default)]
struct Writers {
    /// Notified after each write, and when a writer closes.
    changes: watch::Sender<()>,
    by_origin: SortedMap<Origin, (Weak<Handle>, Arc<OpenLog>)>,
}

/// The part of a log that has one origin.
#[derive(Debug)]
pub(crate) struct OpenLog {
    pub directory: PathBuf,
    pub origin: Origin,
    shared: Arc<Shared>,
    changes: watch::Sender<()>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    block: Option<OpenBlock>,
    /// The sequence number of the newest block; `None` until the directory has been listed.
    sequence: Option<u64>,
    unwritten: Vec<u8>,
    /// The records that were dropped from the start of `unwritten`.
    unwritten_loss: Option<Loss>,
    /// Set while writes fail.
    retry_at: Option<Instant>,
    rate_limit: RateLimit,
}

#[derive(Debug)]
struct OpenBlock {
    id: BlockId,
    file: File,
    bytes: u64,
    created: Timestamp,
}

#[derive(Debug, Default)]
struct RateLimit {
    /// The start of the current one-second window.
    window_start: Option<Instant>,
    used_bytes: usize,
    loss: Option<Loss>,
}

impl Writer {
    /// Appends one line of a module, within the limits on its length and rate.
    pub fn line(&self, source: Source, text: &str) {
        self.bytes(source, text.as_bytes());
    }

    /// Like [`line`](Writer::line), for arbitrary bytes.
    pub fn bytes(&self, source: Source, text: &[u8]) {
        self.write_limited(source, text, Instant::now(), wall_now());
    }

    pub(crate) fn write_limited(&self, source: Source, text: &[u8], now: Instant, at: Timestamp) {
        let retained = &text[..text.len().min(LINE_BYTES_MAX)];
        let mut line = String::from_utf8_lossy(retained).replace('\r', " ");
        if retained.len() < text.len() {
            line.push_str(&format!(" … ({} bytes more)", text.len() - retained.len()));
        }
        let mut batch = Batch::default();
        batch.push(at, source, &line);

        let log = &self.0.0;
        log.notify_observer(&batch);
        let mut state = log.state.lock();
        if state.rate_limit.take(batch.size(), now) {
            log.report_rate_limit(&mut state, now);
            return log.append(&mut state, &batch.bytes, now);
        }

        let earlier = state.rate_limit.loss;
        state.rate_limit.loss = Some(Loss { lines: 1, is_count_incomplete: false, from: at, until: at }.with(earlier));
        if earlier.is_none() {
            // The module may print nothing more.
            log.shared.wake_retention();
        }
    }

    /// Appends a batch of at most a few MiB.
    pub fn write(&self, batch: &Batch) {
        let log = &self.0.0;
        if batch.size() > 0 {
            log.notify_observer(batch);
            log.append(&mut log.state.lock(), &batch.bytes, Instant::now());
        }
    }

    /// Extends the current rate limit window by a day, so that all lines of a test count against one second.
    #[doc(hidden)]
    pub fn freeze_rate_window(&self) {
        self.0.0.state.lock().rate_limit.window_start = Some(Instant::now() + Duration::from_secs(24 * 60 * 60));
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let log = &self.0;
        let mut state = log.state.lock();
        log.report_rate_limit(&mut state, Instant::now());
        log.close_block(&mut state);
        log.changes.send_replace(());
    }
}

impl OpenLogs {
    pub fn new(shared: Arc<Shared>) -> OpenLogs {
        OpenLogs { shared, logs: Mutex::default() }
    }

    pub fn writer(&self, name: LogName, origin: Origin) -> Writer {
        let directory = name.directory(&self.shared.root);
        let mut logs = self.logs.lock();
        let Writers { changes, by_origin } = logs.entry(name).or_default();
        let (handle, log) = by_origin.entry(origin).or_insert_with(|| {
            let shared = Arc::clone(&self.shared);
            let log = OpenLog { directory, origin, shared, changes: changes.clone(), state: Mutex::default() };
            (Weak::new(), Arc::new(log))
        });

        let writer = handle.upgrade().unwrap_or_else(|| Arc::new(Handle(Arc::clone(log))));
        *handle = Arc::downgrade(&writer);
        Writer(writer)
    }

    pub fn subscribe(&self, name: &LogName) -> watch::Receiver<()> {
        self.logs.lock().entry(name.clone()).or_default().changes.subscribe()
    }

    pub fn has_writer(&self, name: &LogName, origin: Origin) -> bool {
        let logs = self.logs.lock();
        logs.get(name)
            .and_then(|writers| writers.by_origin.get(&origin))
            .is_some_and(|(handle, _)| handle.strong_count() > 0)
    }

    /// The records of a log that are only in memory.
    pub fn unwritten(&self, name: &LogName) -> Vec<(Origin, Vec<u8>)> {
        let logs: Vec<Arc<OpenLog>> = match self.logs.lock().get(name) {
            Some(writers) => writers.by_origin.values().map(|(_, log)| Arc::clone(log)).collect(),
            None => Vec::new(),
        };
        let unwritten = logs.iter().map(|log| (log.origin, log.state.lock().unwritten_records()));
        unwritten.filter(|(_, records)| !records.is_empty()).collect()
    }

    /// Forgets the logs that are no longer used, and returns the others.
    pub fn prune(&self) -> Vec<Arc<OpenLog>> {
        let mut logs = self.logs.lock();
        let mut write_errors = self.shared.write_errors.lock();
        let mut closed_count = 0;

        logs.retain(|_, writers| {
            writers.by_origin.retain(|_, (_, log)| {
                if Arc::strong_count(log) > 1 {
                    return true;
                }

                let key = (log.directory.clone(), log.origin);
                let is_kept = write_errors.contains_key(&key) && closed_count < CLOSED_LOGS_MAX;
                closed_count += usize::from(is_kept);
                if !is_kept {
                    write_errors.remove(&key);
                }
                is_kept
            });
            !writers.by_origin.is_empty() || writers.changes.receiver_count() > 0
        });

        logs.values().flat_map(|writers| writers.by_origin.values()).map(|(_, log)| Arc::clone(log)).collect()
    }
}

impl OpenLog {
    /// Writes the records and reports that have been waiting. Returns whether any still are.
    pub fn flush(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        if state.rate_limit.has_window_ended(now) {
            self.report_rate_limit(&mut state, now);
        }
        if state.retry_at.is_some() {
            self.append(&mut state, &[], now);
        }
        state.retry_at.is_some() || state.rate_limit.loss.is_some()
    }

    /// Closes the block if it was created before `created_before`, or has more than `bytes_max`.
    pub fn close_block_beyond(&self, created_before: Timestamp, bytes_max: u64) {
        let mut state = self.state.lock();
        if state.block.as_ref().is_some_and(|block| block.created < created_before || block.bytes > bytes_max) {
            self.close_block(&mut state);
        }
    }

    fn notify_observer(&self, batch: &Batch) {
        let Some((observer, replica)) = self.shared.observer.get().zip(self.origin.replica()) else { return };
        for record in records(&batch.bytes).flatten().filter(|record| record.source != Source::Loss) {
            observer.line(replica, record.at, record.source, record.text);
        }
    }

    fn report_rate_limit(&self, state: &mut State, now: Instant) {
        let Some(loss) = state.rate_limit.loss.take() else { return };
        let mut batch = Batch::default();
        let cause = format!("the module printed more than {} KiB per second", BYTES_PER_SECOND_MAX >> 10);
        // The report must not be dated before the last line that was kept.
        batch.push_loss(Loss { until: loss.until + Duration::from_millis(1), ..loss }, &cause);
        self.append(state, &batch.bytes, now);
    }

    fn append(&self, state: &mut State, records: &[u8], now: Instant) {
        match state.retry_at {
            None => {
                if let Err(error) = self.write_to_block(state, records) {
                    state.keep_unwritten(records);
                    self.record_failure(state, &error, now);
                }
            }
            Some(retry_at) => {
                state.keep_unwritten(records);
                if now >= retry_at {
                    self.retry(state, now);
                }
            }
        }
        self.changes.send_replace(());
    }

    fn retry(&self, state: &mut State, now: Instant) {
        let records = state.unwritten_records();
        if let Err(error) = self.write_to_block(state, &records) {
            return self.record_failure(state, &error, now);
        }

        state.unwritten = Vec::new();
        state.unwritten_loss = None;
        state.retry_at = None;
        self.shared.write_errors.lock().remove(&(self.directory.clone(), self.origin));
        tracing::info!(log = %self.directory.display(), "the log is writable again");
    }

    fn record_failure(&self, state: &mut State, error: &io::Error, now: Instant) {
        self.shared.write_errors.lock().insert((self.directory.clone(), self.origin), error.to_string());
        if state.retry_at.replace(now + RETRY_DELAY).is_none() {
            let log = self.directory.display();
            tracing::warn!(%log, %error, "cannot write the log; only its newest lines are kept until it is writable");
            self.shared.wake_retention();
        }
    }

    fn write_to_block(&self, state: &mut State, records: &[u8]) -> io::Result<()> {
        if self.shared.is_disk_full.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
        }

        let mut block = match state.block.take() {
            Some(block) => block,
            None => self.create_block(state)?,
        };
        if let Err(error) = block.file.write_all(records) {
            // These records are written again, so the part that was written must go. If it cannot, the block is abandoned.
            state.block = block.file.set_len(block.bytes).is_ok().then_some(block);
            return Err(error);
        }

        block.bytes += records.len() as u64;
        let is_full = block.bytes >= BLOCK_BYTES;
        state.block = Some(block);
        self.shared.record_write(records.len() as u64);
        if is_full {
            self.close_block(state);
        }
        Ok(())
    }

    fn create_block(&self, state: &mut State) -> io::Result<OpenBlock> {
        block::create_directory(&self.directory)?;
        let newest = match state.sequence {
            Some(sequence) => sequence,
            None => {
                let own = block::list(&self.directory)?.into_iter().filter(|file| file.id.origin == self.origin);
                own.map(|file| file.id.sequence).max().unwrap_or_default()
            }
        };

        let created = wall_now();
        let id = BlockId { origin: self.origin, sequence: newest.saturating_add(1).max(created.0 * 1000) };
        state.sequence = Some(id.sequence);
        let file = block::create(&BlockFile { id, stage: Stage::Plain }.path(&self.directory))?;
        file.lock()?;
        Ok(OpenBlock { id, file, bytes: 0, created })
    }

    fn close_block(&self, state: &mut State) {
        let Some(OpenBlock { id, file, .. }) = state.block.take() else { return };
        // Closing is not enough while a child process that is being started has a copy of the descriptor. After a failure,
        // a later sweep compresses the block.
        let _ = file.unlock();
        self.shared.record_closed_block(self.directory.clone(), id);
    }
}

impl State {
    fn keep_unwritten(&mut self, new: &[u8]) {
        self.unwritten.extend_from_slice(new);
        if self.unwritten.len() <= UNWRITTEN_BYTES_MAX {
            return;
        }

        // Half is dropped at a time, so that the rest is not moved for every line.
        let excess = self.unwritten.len() - UNWRITTEN_BYTES_MAX / 2;
        let end = memchr::memchr(b'\n', &self.unwritten[excess..]).map_or(self.unwritten.len(), |end| excess + end + 1);
        for record in records(&self.unwritten[..end]).flatten() {
            let is_loss = record.source == Source::Loss;
            let loss =
                Loss { lines: u64::from(!is_loss), is_count_incomplete: is_loss, from: record.from, until: record.at };
            self.unwritten_loss = Some(loss.with(self.unwritten_loss));
        }
        self.unwritten = self.unwritten[end..].to_vec();
    }

    fn unwritten_records(&self) -> Vec<u8> {
        let mut batch = Batch::default();
        if let Some(loss) = self.unwritten_loss {
            batch.push_loss(loss, "the node's disk was full or failed");
        }
        batch.bytes.extend_from_slice(&self.unwritten);
        batch.bytes
    }
}

impl RateLimit {
    fn has_window_ended(&self, now: Instant) -> bool {
        self.window_start.is_none_or(|start| now.saturating_duration_since(start) >= Duration::from_secs(1))
    }

    /// Returns whether this many bytes may be written.
    fn take(&mut self, bytes: usize, now: Instant) -> bool {
        if self.has_window_ended(now) {
            self.window_start = Some(now);
            self.used_bytes = 0;
        }

        let is_allowed = self.used_bytes + bytes <= BYTES_PER_SECOND_MAX;
        if is_allowed {
            self.used_bytes += bytes;
        }
        is_allowed
    }
}
