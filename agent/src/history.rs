//! Stores the restart count and the age of each replica for the next Orca process. The file is only informational, so
//! it is written after the change, and a missing or corrupt one is ignored.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::reconciler::ReplicaHistory;
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::replica::NodeReport;
use orca_model::shared::CowMap;
use orca_model::time::Timestamp;
use orca_task::spawn_blocking;
use orca_wire::identity::file;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::debug;

use crate::clock::{monotonic_now, now};

const FILE: &str = "replica-history.json";
/// Enough for tens of thousands of replicas.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Batches the changes of a large rollout, so that these writes do not delay those of the checkpoint.
const WRITE_INTERVAL_MIN: Duration = Duration::from_millis(500);

type Histories = SortedMap<ReplicaId, ReplicaHistory>;

#[derive(Debug, Clone)]
pub(crate) struct HistoryFile {
    path: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredHistory {
    replica: ReplicaId,
    restarts: u32,
    /// By the wall clock, because each process has its own monotonic clock.
    ready_since: Option<Timestamp>,
}

impl HistoryFile {
    pub(crate) fn in_directory(directory: &Path) -> HistoryFile {
        HistoryFile { path: directory.join(FILE) }
    }

    pub(crate) fn read(&self) -> Histories {
        let Ok(json) = file::read_with_limit(&self.path, FILE_BYTES_MAX) else { return Histories::new() };
        let stored: Vec<StoredHistory> = serde_json::from_slice(&json).unwrap_or_default();

        let histories = stored.into_iter().map(|StoredHistory { replica, restarts, ready_since }| {
            let ready_since = ready_since.map(|at| monotonic_now() - now().since(at));
            (replica, ReplicaHistory { restarts, ready_since })
        });
        histories.collect()
    }

    /// Writes the file whenever a report changes a history. Runs until the sender is dropped.
    pub(crate) async fn record(self, mut reports: watch::Receiver<Option<Arc<NodeReport>>>) {
        let mut written = Histories::new();
        let mut compared = CowMap::default();
        while reports.changed().await.is_ok() {
            let Some(report) = reports.borrow_and_update().clone() else { continue };
            if report.replicas.is_shared_with(&compared) {
                continue;
            }

            let histories: Histories =
                report.replicas.iter().map(|(id, replica)| (*id, ReplicaHistory::of(replica))).collect();
            if histories == written {
                compared = report.replicas.clone();
                continue;
            }

            let path = self.path.clone();
            let json = encode(&histories);
            match spawn_blocking(move || file::replace(&path, &json)).await {
                Ok(Ok(())) => written = histories,
                failure => debug!(?failure, "cannot store the restart counts"),
            }
            tokio::time::sleep(WRITE_INTERVAL_MIN).await;
        }
    }
}

fn encode(histories: &Histories) -> Vec<u8> {
    let stored = histories.iter().map(|(replica, history)| StoredHistory {
        replica: *replica,
        restarts: history.restarts,
        ready_since: history.ready_since.map(|at| now() - monotonic_now().since(at)),
    });
    serde_json::to_vec(&stored.collect::<Vec<_>>()).expect("a history has only text keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_is_read_back_and_a_corrupt_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let history_file = HistoryFile::in_directory(directory.path());
        assert_eq!(history_file.read(), Histories::new());

        let history = ReplicaHistory { restarts: 4, ready_since: Some(monotonic_now() - Duration::from_secs(5_400)) };
        file::replace(&history_file.path, &encode(&Histories::from([(ReplicaId(7), history)]))).unwrap();
        let restored = history_file.read()[&ReplicaId(7)];
        assert_eq!(restored.restarts, 4);
        assert_eq!(monotonic_now().since(restored.ready_since.unwrap()).as_secs() / 3_600, 1);

        file::replace(&history_file.path, b"[{").unwrap();
        assert_eq!(history_file.read(), Histories::new());
    }
}
