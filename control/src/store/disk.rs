//! Detects an unresponsive (hung) disk. A failing disk returns errors, but a hung one (a network mount without its
//! server, a controller that resets) blocks its callers indefinitely. On request, and at a limited rate, a separate
//! thread writes and syncs a few bytes next to the store. The disk counts as hung until that write returns.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The file that is written, inside the data directory.
pub const FILE_NAME: &str = "disk-check";
/// A disk that takes longer than this to write a few bytes counts as hung. With [`PROBE_REUSE_MAX`], a hang is detected
/// within five seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A file system refuses writes a little before it reports no free block.
const FREE_BYTES_MIN: u64 = 24 << 20;

/// How long a probe result is reused.
const PROBE_REUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct DiskMonitor {
    path: PathBuf,
    last: Mutex<Option<DiskProbe>>,
}

/// One test write. It has its own thread, because it may never return. Only one runs at a time.
#[derive(Debug, Clone)]
struct DiskProbe {
    started: Instant,
    /// When the write returned. Write errors are left to the store, which then fails too.
    finished: watch::Receiver<Option<Instant>>,
}

impl DiskMonitor {
    pub fn new(directory: &Path) -> DiskMonitor {
        DiskMonitor { path: directory.join(FILE_NAME), last: Mutex::default() }
    }

    pub fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Whether not even root can write much more to the disk.
    pub fn is_full(&self) -> bool {
        let counts = rustix::fs::statvfs(self.directory());
        counts
            .is_ok_and(|counts| counts.f_blocks > 0 && counts.f_bfree.saturating_mul(counts.f_frsize) < FREE_BYTES_MIN)
    }

    /// How long the disk has been unresponsive, if it is hung. Returns within two seconds.
    pub async fn hang_duration(&self) -> Option<Duration> {
        let mut probe = self.current_probe();
        let result =
            timeout(PROBE_TIMEOUT.saturating_sub(probe.started.elapsed()), probe.finished.wait_for(Option::is_some));
        match result.await {
            // A writer that exited without a result has not hung.
            Ok(_) => None,
            Err(_) => Some(probe.started.elapsed()),
        }
    }

    /// Returns the running or recent probe, or starts a new one.
    fn current_probe(&self) -> DiskProbe {
        let mut last = self.last.lock();
        if let Some(probe) = last.as_ref().filter(|probe| probe.is_current()) {
            return probe.clone();
        }

        let (sender, finished) = watch::channel(None);
        let path = self.path.clone();
        let probe = DiskProbe { started: Instant::now(), finished };
        // If the thread cannot start, the result is unknown and does not count as a hang.
        if let Err(error) = thread::Builder::new().name("orca-disk".to_owned()).spawn(move || run_probe(&path, &sender))
        {
            tracing::warn!(%error, "cannot start a thread to check the disk");
        }

        *last = Some(probe.clone());
        probe
    }
}

impl DiskProbe {
    /// Whether the probe is still running, or finished recently enough to be reused.
    fn is_current(&self) -> bool {
        match *self.finished.borrow() {
            Some(finished) => finished.elapsed() < PROBE_REUSE_MAX,
            // The probe's writer is still running and has not exited without a result.
            None => self.finished.has_changed().is_ok(),
        }
    }
}

fn run_probe(path: &Path, finished: &watch::Sender<Option<Instant>>) {
    if let Err(error) = touch(path) {
        tracing::debug!(path = %path.display(), %error, "the disk could not be checked");
    }
    finished.send_replace(Some(Instant::now()));
}

fn touch(path: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(b"orca writes here to see whether the disk answers\n")?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_hung_disk_is_distinguished_from_a_healthy_one() {
        let directory = tempfile::tempdir().unwrap();
        let disk = DiskMonitor::new(directory.path());
        assert_eq!(disk.hang_duration().await, None);
        assert!(directory.path().join(FILE_NAME).exists());

        // Opening a pipe blocks until it has a reader.
        let hanging = tempfile::tempdir().unwrap();
        let path = hanging.path().join(FILE_NAME);
        rustix::fs::mknodat(rustix::fs::CWD, &path, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).unwrap();
        let disk = DiskMonitor::new(hanging.path());
        let first = disk.hang_duration().await.unwrap();
        assert!(first >= PROBE_TIMEOUT);
        // A second call immediately reports the same hung write.
        assert!(disk.hang_duration().await.unwrap() >= first);

        let reader = tokio::task::spawn_blocking(move || fs::read(path));
        loop {
            if disk.hang_duration().await.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
        reader.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_write_error_is_not_reported_as_a_hang() {
        let directory = tempfile::tempdir().unwrap();
        let disk = DiskMonitor::new(&directory.path().join("none"));
        assert_eq!(disk.hang_duration().await, None);
    }
}
