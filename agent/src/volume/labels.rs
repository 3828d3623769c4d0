//! Stores the [label](orca_model::volume::label) of each copy in its Docker volume, beside the directory that
//! containers mount. The label therefore outlives Orca's data directory, and is deleted with the volume.
//!
//! A *copy* is the data of a volume at one location; a move or a restore leaves several. Its label has the history of
//! the volume, and says whether this copy is the current one. A *staged* copy is one that a restore is still working
//! on.
//!
//! Labels come from the desired state. A label *includes* another if it was written with knowledge of it. A stored
//! label that the desired one does not include is kept, because it is the only evidence that the cluster state is
//! outdated.
//!
//! These labels are files. They are distinct from *Docker labels* such as [`LABEL_COPY`], which cannot be changed.

use std::fs;
use std::path::{Path, PathBuf};

use bollard::models::Volume;
use orca_model::desired::Container;
use orca_model::report::replica::Cause;
use orca_model::volume::Location;
use orca_model::volume::label::{CopyLabel, FoundCopy};
use orca_model::volume::scan::DesiredVolumes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::Storage;
use super::docker_volume::LABEL_COPY;
use super::host_labels::update_host_label;
use crate::docker::cause_message;
use crate::write_error;

const LABEL_FILE: &str = "orca-copy.json";
/// Exists beside the data until a restore has finished with a copy.
pub(crate) const STAGED_MARKER: &str = ".orca-staged";

/// Held from reading a label until it is replaced, because a scan and a start may have different desired states.
static LABEL_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Serialize, Deserialize)]
struct StoredLabel {
    cluster: String,
    label: CopyLabel,
}

/// The label of one Docker volume.
#[derive(Debug, Clone)]
pub(super) struct LabelFile {
    cluster: String,
    path: PathBuf,
}

impl Storage<'_> {
    pub fn set_copy_labels(self, desired: &DesiredVolumes) {
        *self.state.copy_labels.lock() = desired.labels.iter().cloned().collect();
    }

    /// Labels the copies that a container is about to use. Fails for one that the node knows to be superseded.
    pub(crate) async fn label_mounted_copies(self, container: &Container) -> Result<(), Cause> {
        for mount in container.mounts.values() {
            self.label_copy(&mount.location).await?;
        }
        Ok(())
    }

    /// Like [`label_mounted_copies`](Storage::label_mounted_copies), for one copy.
    pub(crate) async fn label_copy(self, location: &Location) -> Result<(), Cause> {
        let Some(desired) = self.state.copy_labels.lock().get(location).cloned() else { return Ok(()) };
        if self.is_replaced_directory(location).await {
            return Err(Cause::VolumeMissing { location: location.clone() });
        }

        let stored = self.update_label(location, desired.clone()).await?;
        if stored.is_some_and(|stored| stored.forbids_start(&desired)) {
            let reason = format!("the {location} was superseded by a newer copy; see `orca volume ls`");
            return Err(Cause::Refused { reason });
        }
        Ok(())
    }

    /// Labels a copy. If it keeps a label that `desired` does not include, the result is that label. Otherwise the
    /// result is `None` or a label that `desired` includes, neither of which forbids a start.
    async fn update_label(self, location: &Location, desired: CopyLabel) -> Result<Option<CopyLabel>, Cause> {
        let cluster = self.docker.config().cluster.clone();
        let updating = match location {
            Location::Docker(name) => {
                let Some(volume) = self.inspect_volume(name).await? else { return Ok(None) };
                orca_task::spawn_blocking(move || LabelFile::of(&volume, &cluster).update(&desired))
            }
            Location::Host(path) => {
                let Some(directory) = self.host_label_directory().await else { return Ok(None) };
                let path = path.clone();
                orca_task::spawn_blocking(move || update_host_label(&directory, &cluster, &path, &desired))
            }
        };
        updating.await.map_err(|error| Cause::Refused { reason: error.to_string() })
    }

    /// Fails if the copy has changes that the desired state does not know of.
    pub(super) async fn check_copy_deletable(self, name: &str, desired: &DesiredVolumes) -> Result<(), Cause> {
        let Some(label) = desired.label(&Location::Docker(name.to_owned())) else { return Ok(()) };
        let Some(volume) = self.inspect_volume(name).await? else { return Ok(()) };

        match LabelFile::of(&volume, &self.docker.config().cluster).read() {
            Some(stored) if !label.includes(&stored) => {
                Err(Cause::Refused { reason: "it has changes that the cluster state lacks".to_owned() })
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl LabelFile {
    fn of(volume: &Volume, cluster: &str) -> LabelFile {
        LabelFile { cluster: cluster.to_owned(), path: Path::new(&volume.mountpoint).with_file_name(LABEL_FILE) }
    }

    /// The label of another cluster, or a corrupt one, counts as absent.
    fn read(&self) -> Option<CopyLabel> {
        let stored: StoredLabel = serde_json::from_slice(&fs::read(&self.path).ok()?).ok()?;
        (stored.cluster == self.cluster).then_some(stored.label)
    }

    /// Stores `desired` if it includes the stored label. Returns the label that the copy has afterwards. A failed write
    /// is repeated by the next scan, and does not keep a database on a full disk from starting.
    fn update(&self, desired: &CopyLabel) -> Option<CopyLabel> {
        let _lock = LABEL_LOCK.lock();
        let stored = self.read();
        let is_up_to_date = stored.as_ref() == Some(desired);
        let is_desired_outdated = stored.as_ref().is_some_and(|stored| !desired.includes(stored));
        if self.is_staged() || is_up_to_date || is_desired_outdated {
            return stored;
        }

        match self.write(desired) {
            Ok(()) => Some(desired.clone()),
            Err(cause) => {
                warn!(error = cause_message(&cause), "cannot write the label of a volume");
                stored
            }
        }
    }

    fn write(&self, label: &CopyLabel) -> Result<(), Cause> {
        let stored = StoredLabel { cluster: self.cluster.clone(), label: label.clone() };
        let text = serde_json::to_vec(&stored).map_err(|error| write_error::to_cause(&self.path, &error))?;
        // Unlike `file::replace`, this does not create the directory of a volume that was deleted meanwhile.
        orca_files::replace(&self.path, orca_files::PRIVATE, &text)
            .map_err(|error| write_error::to_cause(&self.path, &error))
    }

    fn is_staged(&self) -> bool {
        self.path.with_file_name(STAGED_MARKER).exists()
    }
}

/// Updates the label of a Docker volume, and describes the volume if it is a copy.
pub(super) fn scan_copy(volume: &Volume, cluster: &str, desired: &DesiredVolumes) -> Option<FoundCopy> {
    let location = Location::Docker(volume.name.clone());
    let label_file = LabelFile::of(volume, cluster);
    let label = match desired.label(&location) {
        Some(desired) => label_file.update(desired),
        None => label_file.read(),
    };

    // A copy without a label file is recognized by the Docker label that Orca set when it created the volume.
    let name = match &label {
        Some(label) => label.volume.clone(),
        None => volume.labels.get(LABEL_COPY)?.parse().ok()?,
    };
    Some(FoundCopy { volume: name, location, label, is_staged: label_file.is_staged() })
}

#[cfg(test)]
mod tests {
    use orca_model::time::Timestamp;
    use orca_model::volume::label::{CopyRole, Epoch};
    use orca_model::volume::{VolumeId, VolumeKind};

    use super::*;

    /// A label of the first copy of a volume that has had this many current copies. A longer history includes a
    /// shorter.
    fn label(role: CopyRole, generations: u32) -> CopyLabel {
        let epochs =
            (1..=generations).map(|generation| Epoch { generation, since: Timestamp(1), node: "a".to_owned() });
        CopyLabel {
            volume: "shop/data".parse().unwrap(),
            id: VolumeId(1),
            created: Timestamp(1),
            kind: VolumeKind::Named,
            generation: 1,
            role,
            epochs: epochs.collect(),
        }
    }

    /// Scans the volume with `label` as the desired one, which may write it. Returns the label that the copy then has.
    fn scan(volume: &Volume, cluster: &str, label: Option<CopyLabel>) -> Option<CopyLabel> {
        let labels = label.map(|label| (Location::Docker(volume.name.clone()), label)).into_iter().collect();
        scan_copy(volume, cluster, &DesiredVolumes { labels, ..DesiredVolumes::default() })?.label
    }

    #[test]
    fn an_outdated_desired_state_does_not_replace_a_label() {
        let directory = tempfile::tempdir().unwrap();
        let mountpoint = directory.path().join("_data").display().to_string();
        let volume = Volume { name: "orca-shop.data".to_owned(), mountpoint, ..Volume::default() };
        let current = label(CopyRole::Current, 1);
        let superseded = label(CopyRole::Superseded, 2);

        // Each newer label replaces the stored one.
        assert_eq!(scan(&volume, "prod", None), None);
        assert_eq!(scan(&volume, "prod", Some(current.clone())), Some(current.clone()));
        assert_eq!(scan(&volume, "prod", Some(superseded.clone())), Some(superseded.clone()));

        // The stored label survives an outdated or missing desired label. Another cluster does not see it.
        assert_eq!(scan(&volume, "prod", Some(current.clone())), Some(superseded.clone()));
        assert!(superseded.forbids_start(&current));
        assert_eq!(scan(&volume, "prod", None), Some(superseded));
        assert_eq!(scan(&volume, "other", None), None);
    }

    #[test]
    fn the_newer_label_of_a_host_directory_is_replaced_only_by_that_of_another_volume() {
        let directory = tempfile::tempdir().unwrap();
        let labels = directory.path();
        let current = label(CopyRole::Current, 1);
        let superseded = label(CopyRole::Superseded, 2);

        // `None` means that the label was stored, and `Some` has the newer label that was kept instead.
        assert_eq!(update_host_label(labels, "prod", "/srv/data", &current), None);
        assert_eq!(update_host_label(labels, "prod", "/srv/data", &superseded), None);
        assert_eq!(update_host_label(labels, "prod", "/srv/data", &current), Some(superseded));

        let successor = CopyLabel { id: VolumeId(2), ..current.clone() };
        assert_eq!(update_host_label(labels, "prod", "/srv/data", &successor), None);
        assert_eq!(update_host_label(labels, "prod", "/srv/data", &current), None);
    }

    #[test]
    fn a_staged_copy_is_reported_without_a_label() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(STAGED_MARKER), "").unwrap();
        let volume = Volume {
            name: "orca-shop.data.restore1".to_owned(),
            mountpoint: directory.path().join("_data").display().to_string(),
            labels: [(LABEL_COPY.to_owned(), "shop/data".to_owned())].into(),
            ..Volume::default()
        };

        assert_eq!(scan(&volume, "prod", Some(label(CopyRole::Superseded, 2))), None);
        let found = scan_copy(&volume, "prod", &DesiredVolumes::default()).unwrap();
        assert!(found.is_staged && found.volume.to_string() == "shop/data");
    }
}
