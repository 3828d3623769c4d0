//! Examines the content of host directories.
//!
//! While a disk is not mounted, its mount point is an empty directory, in which a service would start without its data.
//! The node therefore notes the inode of each recorded directory while it has files. An empty directory with another
//! inode counts as missing.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::volume::host_directory::HostPathContent;
use orca_model::volume::label::CopyId;
use orca_model::volume::scan::DesiredCopy;
use orca_model::volume::{Location, VolumeId};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::Storage;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct InodeNote {
    id: VolumeId,
    generation: u32,
    inode: u64,
}

impl Storage<'_> {
    pub async fn find_host_paths(self, paths: SortedSet<String>) -> SortedMap<String, HostPathContent> {
        let examine = move || paths.into_iter().filter_map(|path| Some((path.clone(), content(&path)?))).collect();
        orca_task::spawn_blocking(examine).await.unwrap_or_default()
    }

    pub(super) async fn is_replaced_directory(self, location: &Location) -> bool {
        let Location::Host(path) = location.clone() else { return false };
        let Some(labels) = self.host_label_directory().await else { return false };
        let cluster = self.docker.config().cluster.clone();
        orca_task::spawn_blocking(move || is_replaced(&labels, &cluster, &path)).await.unwrap_or(false)
    }
}

/// Updates the note about a recorded directory. `labels` is the directory of the [labels](super::host_labels).
pub(super) fn note_inode(labels: &Path, cluster: &str, path: &str, copy: &DesiredCopy) {
    let Ok(metadata) = fs::metadata(path) else { return };
    let file = note_file(labels, cluster, path);
    let current = InodeNote { id: copy.id, generation: copy.generation, inode: metadata.ino() };
    let stored = read(&file);

    let result = if content(path) != Some(HostPathContent::EmptyDirectory) {
        let text = serde_json::to_vec(&current).expect("a note has only numbers");
        if stored == Some(current) { Ok(()) } else { orca_files::replace(&file, orca_files::PRIVATE, &text) }
    } else {
        // The service has deleted its own files, or the note is about an earlier volume.
        let is_obsolete = |stored: &InodeNote| {
            stored.inode == current.inode || (stored.id, stored.generation) != (copy.id, copy.generation)
        };
        if stored.as_ref().is_some_and(is_obsolete) { fs::remove_file(&file) } else { Ok(()) }
    };
    if let Err(error) = result {
        debug!(path, %error, "cannot note the inode of a host directory");
    }
}

/// Whether an empty directory has taken the place of the one that had the files.
pub(super) fn is_replaced(labels: &Path, cluster: &str, path: &str) -> bool {
    let Some(stored) = read(&note_file(labels, cluster, path)) else { return false };
    content(path) == Some(HostPathContent::EmptyDirectory)
        && fs::metadata(path).is_ok_and(|metadata| metadata.ino() != stored.inode)
}

/// `None` if the path does not exist.
fn content(path: &str) -> Option<HostPathContent> {
    let metadata = fs::metadata(path).ok()?;
    if !metadata.is_dir() {
        return Some(HostPathContent::File);
    }
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        return Some(HostPathContent::EmptyDirectory);
    }

    let modified = metadata.modified().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    let modified_ns = u64::try_from(modified.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX);
    Some(HostPathContent::Directory { modified_ns })
}

fn note_file(labels: &Path, cluster: &str, path: &str) -> PathBuf {
    host_file(labels, cluster, path, "inode")
}

/// A file in which the node stores something about a host directory.
pub(super) fn host_file(labels: &Path, cluster: &str, path: &str, extension: &str) -> PathBuf {
    // The ID serves only as a file name for the path, so the node in it is irrelevant.
    labels.join(format!("{cluster}-{}.{extension}", CopyId::new(NodeId(0), &Location::Host(path.to_owned()))))
}

fn read(file: &Path) -> Option<InodeNote> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_empty_directory_replaces_one_with_files() {
        let root = tempfile::tempdir().unwrap();
        let labels = root.path();
        let data = labels.join("data");
        let path = data.to_str().unwrap();
        let copy = DesiredCopy { id: VolumeId(1), generation: 1, location: Location::Host(path.into()), delete: false };
        let scan = |copy: &DesiredCopy| {
            note_inode(labels, "prod", path, copy);
            is_replaced(labels, "prod", path)
        };
        fs::create_dir(&data).unwrap();
        fs::write(data.join("file"), "").unwrap();
        assert!(!scan(&copy));

        fs::remove_file(data.join("file")).unwrap();
        assert!(!scan(&copy), "the service has deleted its files");

        fs::write(data.join("file"), "").unwrap();
        scan(&copy);
        fs::rename(&data, labels.join("disk")).unwrap();
        fs::create_dir(&data).unwrap();
        assert!(scan(&copy) && scan(&copy));
        assert!(!scan(&DesiredCopy { id: VolumeId(2), ..copy }), "the user has deleted the record");
    }
}
