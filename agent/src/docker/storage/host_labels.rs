//! Stores the [labels](super::labels) of host directories. A host directory and its parent belong to the user, so the
//! labels are in Docker's data directory, which outlives that of Orca.
//!
//! Such a label is not deleted with its record. It therefore only identifies the directory of a lost volume.

use std::fs;
use std::path::{Path, PathBuf};

use orca_model::id::NodeId;
use orca_model::volume::Location;
use orca_model::volume::label::{CopyId, CopyLabel, FoundCopy};
use orca_model::volume::scan::DesiredVolumes;
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::docker::Docker;

const DIRECTORY: &str = "orca-host-labels";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct HostLabel {
    cluster: String,
    path: String,
    label: CopyLabel,
}

impl Docker {
    /// The directory of the labels, unless Docker does not report its data directory.
    pub(super) async fn host_label_directory(&self) -> Option<PathBuf> {
        let cached = &self.inner.host_label_directory;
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
        let Location::Host(path) = location else { continue };
        let file = directory.join(format!("{cluster}-{}.json", CopyId::new(NodeId(0), location)));
        let label = HostLabel { cluster: cluster.to_owned(), path: path.clone(), label: label.clone() };
        if let Err(error) = update(&file, &label) {
            debug!(path, %error, "cannot write the label of a host directory");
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

fn update(file: &Path, label: &HostLabel) -> std::io::Result<()> {
    if read(file).as_ref() == Some(label) {
        return Ok(());
    }

    if let Some(directory) = file.parent().filter(|directory| !directory.exists()) {
        fs::create_dir(directory)?;
    }
    orca_files::replace(file, orca_files::PRIVATE, &serde_json::to_vec(label)?)
}

fn read(file: &Path) -> Option<HostLabel> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}
