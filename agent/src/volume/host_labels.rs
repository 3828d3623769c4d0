//! Stores the [labels](super::labels) of host directories. A host directory and its parent belong to the user, so the
//! labels are in Docker's data directory, which outlives that of Orca.
//!
//! A label outlives the cluster's record of its volume, so a later volume at the same path finds the label of another
//! volume, and replaces it. A label of the same volume is kept if the desired label does not *include* it, which means
//! that the desired label was written without knowledge of it and is outdated.

use std::fs;
use std::path::{Path, PathBuf};

use orca_model::volume::Location;
use orca_model::volume::label::{CopyLabel, FoundCopy};
use orca_model::volume::scan::DesiredVolumes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::Storage;
use super::host_content::{host_file, is_replaced, note_inode};

const DIRECTORY: &str = "orca-host-labels";

/// Held from reading a label until it is replaced, because a volume scan and a container start both update labels.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct HostLabel {
    cluster: String,
    path: String,
    label: CopyLabel,
}

impl Storage<'_> {
    /// The directory of the labels, unless Docker does not report its data directory.
    pub(super) async fn host_label_directory(self) -> Option<PathBuf> {
        let cached = &self.state.host_label_directory;
        if cached.get().is_none() {
            let directory = self.volumes_root().await.ok()?.with_file_name(DIRECTORY);
            return Some(cached.get_or_init(|| directory).clone());
        }
        cached.get().cloned()
    }
}

/// Updates the labels in `directory`, and returns those whose host directories exist.
pub(super) fn scan_host_copies(directory: &Path, cluster: &str, desired: &DesiredVolumes) -> Vec<FoundCopy> {
    for (location, label) in &desired.labels {
        if let Location::Host(path) = location {
            update_host_label(directory, cluster, path, label);
        }
    }

    for copy in &desired.copies {
        if let Location::Host(path) = &copy.location {
            note_inode(directory, cluster, path, copy);
        }
    }

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let labels = entries.filter_map(|entry| read(&entry.path())).filter(|stored| stored.cluster == cluster);
    let existing =
        labels.filter(|stored| Path::new(&stored.path).is_dir() && !is_replaced(directory, cluster, &stored.path));
    let copies = existing.map(|stored| FoundCopy {
        volume: stored.label.volume.clone(),
        location: Location::Host(stored.path),
        label: Some(stored.label),
        is_staged: false,
    });
    copies.collect()
}

/// Stores `desired` as the label of the host directory `path`, in a file in `directory`. If the stored label is of the
/// same volume and `desired` does not include it, the stored label is kept and returned.
pub(super) fn update_host_label(directory: &Path, cluster: &str, path: &str, desired: &CopyLabel) -> Option<CopyLabel> {
    let _lock = UPDATE_LOCK.lock();
    let file = host_file(directory, cluster, path, "json");
    let label = HostLabel { cluster: cluster.to_owned(), path: path.to_owned(), label: desired.clone() };

    match read(&file) {
        Some(stored) if stored == label => {}
        Some(HostLabel { label: stored, .. })
            if stored.id == desired.id && stored.created == desired.created && !desired.includes(&stored) =>
        {
            return Some(stored);
        }
        Some(_) | None => {
            if let Err(error) = write(&file, &label) {
                debug!(path, %error, "cannot write the label of a host directory");
            }
        }
    }
    None
}

fn write(file: &Path, label: &HostLabel) -> std::io::Result<()> {
    if let Some(directory) = file.parent().filter(|directory| !directory.exists()) {
        fs::create_dir(directory)?;
    }
    orca_files::replace(file, orca_files::PRIVATE, &serde_json::to_vec(label)?)
}

fn read(file: &Path) -> Option<HostLabel> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}
