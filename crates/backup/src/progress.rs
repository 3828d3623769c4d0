//! Writes the worker's messages to standard output and limits the rate of progress reports.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use orca_model::collections::SortedSet;
use parking_lot::Mutex;
use rustic_core::{Progress, ProgressBars, ProgressType, RusticProgress};

use crate::WorkerMessage;

/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A failing disk can have thousands of bad files. A repair lists them.
const WARNINGS_MAX: usize = 20;

/// Sends a message to the parent process as one line of JSON.
pub fn send_message(message: &WorkerMessage) {
    let mut line = serde_json::to_vec(message).unwrap_or_default();
    line.push(b'\n');
    let mut output = io::stdout().lock();
    // A failure means that the parent has exited, which the thread that reads standard input also detects.
    let _ = output.write_all(&line).and_then(|()| output.flush());
}

/// Sends a warning, unless this process has sent it before.
pub fn send_warning(text: String) {
    static SENT_WARNINGS: Mutex<SortedSet<String>> = Mutex::new(SortedSet::new());

    let mut sent_warnings = SENT_WARNINGS.lock();
    if sent_warnings.len() < WARNINGS_MAX && sent_warnings.insert(text.clone()) {
        send_message(&WorkerMessage::Warning(text));
    }
}

/// Reports progress in bytes.
#[derive(Debug, Clone, Copy)]
pub struct ProgressReporter;

#[derive(Debug, Default)]
struct ByteProgress {
    done: AtomicU64,
    total: AtomicU64,
    reported_at: Mutex<Option<Instant>>,
}

impl ProgressBars for ProgressReporter {
    fn progress(&self, kind: ProgressType, _: &str) -> Progress {
        match kind {
            ProgressType::Bytes => Progress::new(ByteProgress::default()),
            ProgressType::Spinner | ProgressType::Counter => Progress::hidden(),
        }
    }
}

impl RusticProgress for ByteProgress {
    fn is_hidden(&self) -> bool {
        false
    }

    fn set_length(&self, length: u64) {
        self.total.store(length, Ordering::Relaxed);
    }

    fn set_title(&self, _: &str) {}

    fn inc(&self, bytes: u64) {
        let done = self.done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut reported_at = self.reported_at.lock();
        if reported_at.is_none_or(|time| time.elapsed() >= REPORT_INTERVAL) {
            *reported_at = Some(Instant::now());
            send_message(&WorkerMessage::Progress { done, total: self.total.load(Ordering::Relaxed) });
        }
    }

    fn finish(&self) {}
}
