//! Serves the leader's requests about [WAL archives](orca_model::postgres::wal): it starts the uploads, reports their
//! condition, and flushes an archive before a restore.
//!
//! PostgreSQL writes its write-ahead log (WAL) in files that are called *segments*. It passes each complete segment to
//! Orca's *archive script*, which copies it to the volume's *spool*, a directory on this node. [`uploads`] moves the
//! files from there to the backup repository. A *stall* means that segments have waited too long for either step. To
//! *flush* an archive is to complete the current segment, and to wait until it has passed both steps.
//! [`segment_timeout`] ensures that a commit does not wait too long for its segment to be completed.

mod segment_timeout;
pub mod spool;
mod uploads;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use orca_backup::Access;
use orca_backup::wal::{Marker, SpooledFile, list_spool};
use orca_model::collections::SortedMap;
use orca_model::id::VolumeId;
use orca_model::postgres::wal::WalReport;
use orca_model::volume::Location;
use orca_wire::Stream;
use orca_wire::message::backup::{ArchivedVolume, BackupStep};
use orca_wire::stream::StreamError;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::segment_timeout::SegmentTimeout;
use self::spool::SpoolDirectory;
pub use self::uploads::remove_unused_spools;
use self::uploads::{STALL_MIN, UploadTarget, WalUploads};
use super::server;
use crate::docker::Docker;
use crate::in_span;

/// Limits a flush, because a restore is waiting for it.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(45);
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The directory in which the server marks the segments that wait for the archive script.
const STATUS_DIRECTORY: &str = "pg_wal/archive_status";
/// Bounds a scan of that directory, which usually has fewer than a hundred entries.
const STATUS_ENTRIES_MAX: usize = 100_000;

/// The WAL archiving of a node; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct WalArchiver {
    uploads: WalUploads,
    servers: Arc<Mutex<SortedMap<VolumeId, Server>>>,
    segment_timeouts: Arc<Mutex<SortedMap<VolumeId, SegmentTimeout>>>,
}

/// A running server, as of the last report.
#[derive(Debug, Clone)]
struct Server {
    data_directory: PathBuf,
    /// Waits are counted from this time at the earliest, because a server that has just started may have old segments
    /// that it is about to archive.
    first_seen: Instant,
}

impl WalArchiver {
    /// Uploads the spools from now on, and responds with a report for each volume. If `flushes` names one of the
    /// volumes, its archive is flushed first. `host` is the name under which the repository stores the archives.
    pub(crate) async fn archive(
        &self,
        docker: &Docker,
        access: Access,
        host: String,
        volumes: Vec<ArchivedVolume>,
        flushes: Option<VolumeId>,
        stream: Stream,
    ) -> Result<(), StreamError> {
        let ids = volumes.iter().map(|volume| volume.archiving.source.volume).collect();
        let target = UploadTarget { access, host: host.clone(), volumes: ids };
        self.servers.lock().retain(|volume, _| target.volumes.contains(volume));
        self.uploads.set_target(docker, target);
        self.update_segment_timeouts(docker, &volumes);

        if let Some(volume) = volumes.iter().find(|volume| Some(volume.archiving.source.volume) == flushes) {
            let flushed = match timeout(FLUSH_TIMEOUT, Box::pin(self.flush(docker, volume))).await {
                Ok(result) => result,
                Err(_) => Err("the upload did not finish in time".to_owned()),
            };
            if let Err(reason) = flushed {
                return stream.respond(&BackupStep::Failed { volume: None, reason }).await;
            }
        }

        let mut reports = Vec::new();
        for volume in volumes {
            reports.extend(self.report(docker, &host, volume).await);
        }
        stream.respond(&BackupStep::WalReported(reports)).await
    }

    pub(crate) fn stop(&self) {
        self.uploads.stop();
        self.segment_timeouts.lock().clear();
    }

    /// Keeps one task for each running server.
    fn update_segment_timeouts(&self, docker: &Docker, volumes: &[ArchivedVolume]) {
        let mut timeouts = self.segment_timeouts.lock();
        let mut previous = std::mem::take(&mut *timeouts);
        for volume in volumes {
            let Some(location) = &volume.running_in else { continue };
            let id = volume.archiving.source.volume;
            let kept = previous.remove(&id).filter(|task| task.location == *location);
            timeouts.insert(id, kept.unwrap_or_else(|| SegmentTimeout::start(docker, location)));
        }
    }

    async fn report(&self, docker: &Docker, host: &str, volume: ArchivedVolume) -> Option<WalReport> {
        let directory = docker.storage().spool_directory(volume.archiving.source.volume)?;
        let root = match &volume.running_in {
            Some(location) => Some(docker.storage().directory_of(location).await.ok()?),
            None => None,
        };

        let archiver = self.clone();
        let host = host.to_owned();
        in_span::spawn_blocking(move || archiver.inspect(&directory, root.as_deref(), &host, &volume)).await.ok()
    }

    /// Updates the settings of the archive script, and creates the report of a volume. It blocks on the file system.
    /// `root` is the directory of the volume, if its server runs.
    fn inspect(
        &self,
        directory: &SpoolDirectory,
        root: Option<&Path>,
        host: &str,
        volume: &ArchivedVolume,
    ) -> WalReport {
        let source = volume.archiving.source;
        let spool = self.uploads.spool_state(source.volume);
        let files = directory.update_settings(&volume.archiving).and_then(|()| list_spool(&directory.spool()));
        let upload_stall = match files {
            Ok(files) => self.uploads.find_stall(source.volume, &files),
            // The spool is created with the first container, so it may be absent while no server runs.
            Err(_) if root.is_none() => None,
            Err(error) => Some(format!("its spool cannot be used: {error}; restart the service")),
        };

        let server = self.observe_server(source.volume, root);
        // A marker file in the data directory names the archive to which the server writes.
        let marker = server.as_ref().and_then(|server| Marker::read(&server.data_directory, host, source));
        let archive = marker.map(|marker| marker.archive);

        // The tail is the run of consecutive segments that ended with the last upload. It is ignored if that upload
        // went to an earlier archive.
        let current_tail = spool.tail.filter(|tail| Some(tail.archive) == archive);
        let segment_stall = self.segment_timeouts.lock().get(&source.volume).and_then(SegmentTimeout::stall);
        WalReport {
            volume: source.volume,
            archive,
            discarded: marker.and_then(|marker| marker.discarded),
            continuous_from: current_tail.map(|tail| tail.first),
            stall: upload_stall.or(segment_stall).or_else(|| server?.stall()),
        }
    }

    /// Records and returns the server that runs in `root`, or forgets the volume's server if there is none. The earlier
    /// entry is kept while it is valid, which preserves `first_seen` and avoids a search for the data directory.
    fn observe_server(&self, volume: VolumeId, root: Option<&Path>) -> Option<Server> {
        let previous = self.servers.lock().remove(&volume);
        let root = root?;
        let server = match previous.filter(|server| server.runs_in(root)) {
            Some(server) => server,
            None => Server { data_directory: server::find_data_directory(root)?, first_seen: Instant::now() },
        };

        self.servers.lock().insert(volume, server.clone());
        Some(server)
    }

    /// Returns when all commits up to now are in the repository.
    async fn flush(&self, docker: &Docker, volume: &ArchivedVolume) -> Result<(), String> {
        let id = volume.archiving.source.volume;
        // If the server fails, the segments that are already in the spool are still uploaded.
        let switch_result = match &volume.running_in {
            Some(location) => archive_current_segment(docker, location).await,
            None => Ok(()),
        };

        let Some(directory) = docker.storage().spool_directory(id) else { return switch_result };
        let last_file = list_spool(&directory.spool()).unwrap_or_default().pop();
        self.uploads.expedite(id);

        // A file is deleted from the spool after its upload, so the flush is complete when the newest one is gone.
        while last_file.as_ref().is_some_and(SpooledFile::exists) {
            if let Some((_, reason)) = self.uploads.spool_state(id).failure {
                return Err(reason);
            }
            sleep(FLUSH_CHECK_INTERVAL).await;
        }
        switch_result
    }
}

impl Server {
    fn runs_in(&self, root: &Path) -> bool {
        self.data_directory.starts_with(root) && self.data_directory.join("postmaster.pid").exists()
    }

    /// The reason to report if a segment has waited too long for the archive script.
    fn stall(&self) -> Option<String> {
        let waited = longest_wait(&self.data_directory)?.min(self.first_seen.elapsed());
        let reason =
            "PostgreSQL cannot copy its segments to the spool, or writes them faster; see its log and CPU limit";
        (waited >= STALL_MIN).then(|| reason.to_owned())
    }
}

/// Returns when the script has processed the segment that the server is writing.
async fn archive_current_segment(docker: &Docker, location: &Location) -> Result<(), String> {
    let (wal_directory, segment) = server::switch_segment(docker, location).await?;
    let status_file = wal_directory.join(format!("archive_status/{segment}.ready"));
    while status_file.exists() {
        sleep(FLUSH_CHECK_INTERVAL).await;
    }
    Ok(())
}

/// The time for which the oldest segment has waited for the archive script.
fn longest_wait(data_directory: &Path) -> Option<Duration> {
    // The server creates a `.ready` file for each complete segment, and renames it when the script has succeeded.
    let entries = fs::read_dir(data_directory.join(STATUS_DIRECTORY)).ok()?.take(STATUS_ENTRIES_MAX).flatten();
    let waiting = entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".ready"));
    waiting.filter_map(|entry| entry.metadata().ok()?.modified().ok()?.elapsed().ok()).max()
}
