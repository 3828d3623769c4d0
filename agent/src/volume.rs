//! The node's work for volumes: Docker volumes, host directories and NFS exports.
//!
//! A *copy* is one instance of a volume's data; a move or a restore leaves several. The leader records the copies, and
//! decides which one is current and which are deleted. The node does the following:
//!
//! - It provides the [mounts of a container](container_mounts), after it has [checked the host paths](mounts), and
//!   [merges](merge) deployed files into volumes.
//! - It [scans](scan) its volumes for the leader, and deletes the copies that the desired state lists for deletion.
//! - It stores a [label](labels) with each copy, which identifies the copy even if the cluster's record is lost.
//! - It sends and receives the data of a [move or a seed](transfer), and reports the [free space](space) for it.
//! - It [renames](renames) the directories of a restore, so that all volumes of a service are replaced or none.

pub(crate) mod container_mounts;
mod destination;
pub(crate) mod docker_volume;
mod host_content;
mod host_labels;
pub(crate) mod labels;
mod merge;
mod mounts;
pub(crate) mod nfs;
pub(crate) mod renames;
pub(crate) mod scan;
pub(crate) mod space;
pub(crate) mod transfer;

use std::path::{Path, PathBuf};

use crate::docker::Docker;
use crate::docker::state::StorageState;

/// The operations on volumes and host directories; see [`Docker::storage`].
#[derive(Debug, Clone, Copy)]
pub struct Storage<'a> {
    pub(crate) docker: &'a Docker,
    state: &'a StorageState,
}

impl Docker {
    pub fn storage(&self) -> Storage<'_> {
        Storage { docker: self, state: &self.features().storage }
    }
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
