//! Provides the volumes and host directories that containers mount, and operates on them for backups, restores, moves
//! between nodes, and reports to the leader.

pub(crate) mod drill;
mod host_content;
mod host_labels;
pub(crate) mod labels;
mod merge;
mod mounts;
pub(super) mod nfs;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod transfer;
pub(super) mod volume;
pub(super) mod wal_spool;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::Docker;

/// The operations on volumes and host directories; see [`Docker::storage`].
#[derive(Debug, Clone, Copy)]
pub struct Storage<'a> {
    pub(super) docker: &'a Docker,
    pub(super) state: &'a StorageState,
}

#[derive(Debug, Default)]
pub(super) struct StorageState {
    copy_labels: labels::DesiredLabels,
    host_label_directory: OnceLock<PathBuf>,
    wal_directory: OnceLock<PathBuf>,
    snapshot_cache: OnceLock<PathBuf>,
}

impl<'a> Storage<'a> {
    pub fn restore_journal(self) -> &'a Path {
        &self.docker.config().restore_journal
    }

    /// Only the first call has an effect.
    pub(crate) fn set_snapshot_cache(self, path: PathBuf) {
        self.state.snapshot_cache.get_or_init(|| path);
    }

    /// The file with this node's copy of the backup repository's list of snapshots.
    pub fn snapshot_cache(self) -> Option<&'a Path> {
        self.state.snapshot_cache.get().map(PathBuf::as_path)
    }
}
