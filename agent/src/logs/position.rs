//! Stores the export position of each collector and replica on disk.

use std::io;
use std::path::PathBuf;

use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::log_export::{ExportPosition, Loss};
use orca_model::spec::observability::Collector as Protocol;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::clock::now;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// When the export was enabled. Earlier lines are not exported.
    pub since: Timestamp,
    /// The service of each replica that may still have unexported lines.
    pub services: SortedMap<ReplicaId, ServiceName>,
    /// The position that each collector has reached in each replica's log, by [`collector_key`].
    pub collectors: SortedMap<String, SortedMap<ReplicaId, ExportPosition>>,
    /// Each collector's losses that have not been reported to it yet.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub losses: SortedMap<String, Loss>,
}

pub fn collector_key(protocol: Protocol, address: &str) -> String {
    match protocol {
        Protocol::Otlp => format!("otlp {address}"),
        Protocol::Loki => format!("loki {address}"),
    }
}

impl Progress {
    fn starting_now() -> Progress {
        Progress { since: now(), services: SortedMap::new(), collectors: SortedMap::new(), losses: SortedMap::new() }
    }

    pub fn positions_of(
        &self,
        (protocol, address): &(Protocol, String),
    ) -> Option<&SortedMap<ReplicaId, ExportPosition>> {
        self.collectors.get(&collector_key(*protocol, address))
    }

    pub fn loss_for_collector(&self, (protocol, address): &(Protocol, String)) -> Option<Loss> {
        self.losses.get(&collector_key(*protocol, address)).copied()
    }

    /// The position in a replica's log that all collectors have passed; `None` if any has received no line of it.
    pub fn earliest_position(&self, replica: ReplicaId) -> Option<ExportPosition> {
        let positions: Option<Vec<&ExportPosition>> =
            self.collectors.values().map(|positions| positions.get(&replica)).collect();
        // Lines that were already exported are skipped by each collector's queue when they are read again.
        positions?.into_iter().min().map(|position| ExportPosition { at: position.at, lines: 0 })
    }
}

pub struct Store(PathBuf);

impl Store {
    pub fn new(file: PathBuf) -> Store {
        Store(file)
    }

    /// Starts from the current time if no progress is stored.
    pub async fn read(&self) -> Progress {
        match tokio::fs::read(&self.0).await {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                warn!(%error, file = %self.0.display(), "log export position is unknown; resuming from the current time");
                Progress::starting_now()
            }),
            Err(_) => Progress::starting_now(),
        }
    }

    pub async fn write(&self, progress: &Progress) {
        let text = serde_json::to_vec(progress).expect("maps of numbers can be written");
        let path = self.0.clone();

        let written = orca_task::spawn_blocking(move || orca_files::replace(&path, orca_files::PRIVATE, &text)).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
            warn!(%error, file = %self.0.display(), "cannot save the log export position; lines may be sent twice after a restart");
        }
    }

    pub async fn remove(&self) {
        match tokio::fs::remove_file(&self.0).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(%error, file = %self.0.display(), "cannot remove the log export position file");
            }
            Ok(()) | Err(_) => {}
        }
    }
}
