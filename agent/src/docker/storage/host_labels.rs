//! Stores the [labels](super::labels) of host directories. A host directory and its parent belong to the user, so the
//! labels are in Docker's data directory, which outlives that of Orca.
//!
//! Such a label is not deleted with its record, so that of another volume is replaced. One of the same volume is kept if
//! the desired state does not include it.

use std::fs;
use std::path::{Path, PathBuf};

use orca_model::id::NodeId;
use orca_model::volume::Location;
use orca_model::volume::label::{CopyId, CopyLabel, FoundCopy};
use orca_model::volume::scan::DesiredVolumes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::Storage;

const DIRECTORY: &str = "orca-host-labels";

/// Serializes the updates of a scan and a start.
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

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let labels = entries.filter_map(|entry| read(&entry.path())).filter(|stored| stored.cluster == cluster);
    let existing = labels.filter(|stored| Path::new(&stored.path).is_dir());
    let copies = existing.map(|stored| FoundCopy {
        volume: stored.label.volume.clone(),
        location: Location::Host(stored.path),
        label: Some(stored.label),
        is_staged: false,
    });
    copies.collect()
}

/// Stores `desired`, unless the directory has a label of the same volume that it does not include. Returns that label.
pub(super) fn update_host_label(directory: &Path, cluster: &str, path: &str, desired: &CopyLabel) -> Option<CopyLabel> {
    let _lock = UPDATE_LOCK.lock();
    let file = directory.join(format!("{cluster}-{}.json", CopyId::new(NodeId(0), &Location::Host(path.to_owned()))));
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
