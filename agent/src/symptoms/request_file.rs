//! Stores the latest requests of each service for the next Orca process. Without them, a broken site with few visitors
//! would look healthy after Orca restarts. The file is only informational, so a missing or corrupt one is ignored.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::request_history::RequestHistory;
use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::report::requests::ServiceRequests;
use orca_model::shared::CowMap;
use orca_model::time::Timestamp;
use orca_task::{BlockingTask, spawn_blocking};
use orca_wire::identity::file;
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::clock::{monotonic_now, now};

const FILE: &str = "recent-requests.json";
/// Enough for the most services that a history keeps.
const FILE_BYTES_MAX: u64 = 32 << 20;
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The latest requests of each service. Clones share their storage until one of them changes.
type Reported = CowMap<ServiceName, Arc<ServiceRequests>>;

#[derive(Debug)]
pub(super) struct RequestFile {
    path: PathBuf,
    written: Reported,
    written_at: Timestamp,
    /// The last write, which may still be running.
    write: Option<BlockingTask<()>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredRequests {
    /// Both clocks at the time of the write, because each process has its own monotonic clock.
    wall_time: Timestamp,
    monotonic_time: Timestamp,
    services: SortedMap<ServiceName, ServiceRequests>,
}

impl RequestFile {
    pub(super) fn in_directory(directory: &Path) -> RequestFile {
        RequestFile { path: directory.join(FILE), written: Reported::default(), written_at: Timestamp(0), write: None }
    }

    pub(super) fn read(&self) -> RequestHistory {
        let Ok(json) = file::read_with_limit(&self.path, FILE_BYTES_MAX) else { return RequestHistory::default() };
        let StoredRequests { wall_time, monotonic_time, services } = serde_json::from_slice(&json).unwrap_or_default();

        // The stored times are on the writer's monotonic clock. The wall clock locates the write on this process's
        // clock, and each request keeps its distance from the write.
        let written_at = monotonic_now() - now().since(wall_time);
        RequestHistory::restore(services, |at| written_at - monotonic_time.since(at))
    }

    /// Starts a write if the requests have changed and one is due. A slow disk does not delay the caller.
    pub(super) fn update(&mut self, requests: &Reported) {
        let is_due = monotonic_now().since(self.written_at) >= WRITE_INTERVAL_MIN
            && self.write.as_ref().is_none_or(BlockingTask::is_finished);
        let is_unchanged = requests.is_shared_with(&self.written) || (requests.is_empty() && self.written.is_empty());
        if !is_due || is_unchanged {
            return;
        }

        self.written = requests.clone();
        self.written_at = monotonic_now();
        let path = self.path.clone();
        let requests = requests.clone();
        self.write = Some(spawn_blocking(move || store(&path, &requests)));
    }
}

fn store(path: &Path, requests: &Reported) {
    let services = requests.iter().map(|(name, requests)| (name.clone(), ServiceRequests::clone(requests))).collect();
    let stored = StoredRequests { wall_time: now(), monotonic_time: monotonic_now(), services };

    let json = serde_json::to_vec(&stored).expect("the keys of a report can be written as text");
    if let Err(error) = file::replace(path, &json) {
        debug!(?error, "cannot store the recent requests");
    }
}

#[cfg(test)]
mod tests {
    use orca_model::id::ReplicaId;
    use orca_model::report::requests::{RecentRequests, RequestRecord};

    use super::*;

    #[test]
    fn the_next_process_reads_the_requests_and_ignores_a_corrupt_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = RequestFile::in_directory(directory.path());
        let web: ServiceName = "shop/web".parse().unwrap();

        let latest = vec![RequestRecord { at: monotonic_now(), status: Some(500), ..RequestRecord::default() }];
        let replicas = [(ReplicaId(1), RecentRequests { latest, ..RecentRequests::default() })].into();
        let requests = Arc::new(ServiceRequests { replicas, ..ServiceRequests::default() });
        store(&file.path, &[(web.clone(), requests)].into());

        let restored = file.read().advance(Vec::new(), monotonic_now());
        assert_eq!(restored[&web].replicas[&ReplicaId(1)].latest[0].status, Some(500));

        std::fs::write(&file.path, "{").unwrap();
        assert!(file.read().advance(Vec::new(), monotonic_now()).is_empty());
    }
}
