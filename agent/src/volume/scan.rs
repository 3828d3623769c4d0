//! Scans the node's volumes for the leader, deletes the copies listed in the desired state, and retains the anonymous
//! volumes of removed containers.
//!
//! A *copy* is one instance of a volume's data, in a Docker volume or a host directory. The cluster state has a
//! *record* of each copy that it knows, and the desired state lists the recorded copies of this node.
//!
//! Docker creates an *anonymous volume* for each `VOLUME` path of an image that the service does not mount. It has no
//! Docker labels, so only its container shows whose data it holds. Before the container is removed, a *note* with the
//! service and the path is therefore written to disk. The scan reports the note as a [`Leftover`] until the cluster has
//! a record of the volume.
//!
//! A copy can also have a *label*: a file on the node that identifies the copy even if its record is lost.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, MountPoint, Volume};
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::desired::Container;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::postgres::collation::Mismatch;
use orca_model::report::replica::Cause;
use orca_model::volume::Location;
use orca_model::volume::scan::{Content, DataPath, DesiredCopy, DesiredVolumes, Leftover, Presence, VolumeReport};
use orca_wire::identity::file;
use tracing::warn;

use super::Storage;
use super::docker_volume::{LABEL_COPY, is_anonymous};
use super::host_content::is_replaced;
use super::host_labels::scan_host_copies;
use super::labels::scan_copy;
use crate::docker::network::resolv_conf;
use crate::docker::spec::SPOOL_IN_CONTAINER;
use crate::docker::{LABEL_CLUSTER, LABEL_HOST_NAME, LABEL_REPLICA, LABEL_SERVICE, cause_message};
use crate::write_error;

/// Docker's default host name is this many characters of the container's ID.
const DEFAULT_HOST_NAME_LENGTH: usize = 12;

/// The notes about anonymous volumes: one file for each, named after the volume.
#[derive(Debug, Clone)]
pub struct AnonymousVolumes {
    directory: PathBuf,
}

impl AnonymousVolumes {
    pub fn in_directory(directory: PathBuf) -> AnonymousVolumes {
        AnonymousVolumes { directory }
    }

    fn write_note(&self, volume: &str, leftover: &Leftover) -> Result<(), Cause> {
        let path = self.directory.join(volume);
        let text = serde_json::to_vec(leftover).map_err(|error| write_error::to_cause(&path, &error))?;

        fs::create_dir_all(&self.directory).map_err(|error| write_error::to_cause(&self.directory, &error))?;
        file::replace(&path, &text).map_err(|error| write_error::to_cause(&path, &error))
    }

    /// The notes by the names of their volumes.
    fn read(&self) -> SortedMap<String, Leftover> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| is_anonymous(name));
        let notes = names.filter_map(|name| {
            let text = fs::read(self.directory.join(&name)).ok()?;
            Some((name, serde_json::from_slice(&text).ok()?))
        });
        notes.collect()
    }

    fn forget(&self, volume: &str) {
        if let Err(error) = fs::remove_file(self.directory.join(volume)) {
            warn!(volume, %error, "cannot remove the record of an anonymous volume");
        }
    }
}

impl Storage<'_> {
    /// Deletes the copies that the desired state marks for deletion, then reports the node's volumes.
    /// `collation_mismatches` receives the containers that may have data.
    pub async fn scan_volumes(
        self,
        desired: DesiredVolumes,
        anonymous_volumes: &AnonymousVolumes,
        collation_mismatches: impl FnOnce(&[&ContainerSummary]) -> SortedMap<ReplicaId, Vec<Mismatch>>,
    ) -> Result<VolumeReport, Cause> {
        let mut deletion_errors = SortedMap::new();
        for copy in desired.copies.iter().filter(|copy| copy.delete) {
            if let Location::Docker(name) = &copy.location
                && let Err(cause) = self.delete_copy(name, &desired).await
            {
                deletion_errors.insert(name.clone(), cause_message(&cause));
            }
        }

        // A volume that is missing from the list counts as deleted. The volumes are therefore listed last, so that the
        // list has every existing volume that the notes and the containers refer to.
        let notes = anonymous_volumes.read();
        let containers = self.docker.list(&[]).await?;
        let owned = self.owned_volumes().await?;

        let volumes: HashMap<String, Volume> = owned.into_iter().map(|volume| (volume.name.clone(), volume)).collect();
        let host_names = containers.iter().filter_map(host_name).collect();
        let with_data = Vec::from_iter(containers.iter().filter(|container| host_name(container).is_some()));
        let collation_mismatches = collation_mismatches(&with_data);
        let mounts = containers.into_iter().filter_map(|container| {
            let labels = container.labels?;
            let replica: ReplicaId = labels.get(LABEL_REPLICA)?.parse().ok()?;
            let service: ServiceName = labels.get(LABEL_SERVICE)?.parse().ok()?;
            Some((replica, (service, container.mounts.unwrap_or_default())))
        });

        let cluster = self.docker.config().cluster.clone();
        let host_label_directory = self.host_label_directory().await;
        let scan =
            Scan { cluster, host_label_directory, desired, deletion_errors, notes, mounts: mounts.collect(), volumes };
        let anonymous_volumes = anonymous_volumes.clone();
        // A host directory may be on a network file system that does not respond.
        let reading = orca_task::spawn_blocking(move || VolumeReport {
            collation_mismatches,
            host_names,
            ..scan.report(&anonymous_volumes)
        });
        reading.await.map_err(|error| Cause::Refused { reason: error.to_string() })
    }

    async fn delete_copy(self, name: &str, desired: &DesiredVolumes) -> Result<(), Cause> {
        self.check_copy_deletable(name, desired).await?;
        self.erase_volume(name).await
    }

    /// Notes the anonymous volumes of a replica's stopped container that hold data. Returns the others, which may be
    /// deleted after the container.
    pub(crate) async fn retain_anonymous_volumes(
        self,
        (replica, service): (ReplicaId, &ServiceName),
        desired: Option<&Container>,
        anonymous_volumes: &AnonymousVolumes,
    ) -> Result<Vec<String>, Cause> {
        let Some(id) = self.docker.containers().find(replica).await? else { return Ok(Vec::new()) };
        let mounts = self.docker.inspect(&id).await?.and_then(|inspected| inspected.mounts).unwrap_or_default();

        let mut disposable = Vec::new();
        for MountPoint { name, source, destination, .. } in mounts {
            let Some(name) = name.filter(|name| is_anonymous(name)) else { continue };
            let Some(path) = destination else { continue };
            let location = Location::Docker(name.clone());
            // A volume that the desired state mounts already has a record, so it is kept without a note.
            let is_recorded =
                desired.is_some_and(|desired| desired.mounts.values().any(|mount| mount.location == location));
            if is_recorded {
                continue;
            }

            let is_ephemeral = desired.is_some_and(|desired| desired.options.ephemeral_paths.contains(&path));
            if is_ephemeral || source.is_some_and(|source| content(Path::new(&source)) == Content::Empty) {
                disposable.push(name);
            } else {
                anonymous_volumes.write_note(&name, &Leftover { replica, service: service.clone(), path, location })?;
            }
        }
        Ok(disposable)
    }
}

/// The state that a scan reads from the engine, before it examines the file system.
struct Scan {
    cluster: String,
    /// Where the labels of copies in host directories are stored.
    host_label_directory: Option<PathBuf>,
    desired: DesiredVolumes,
    /// Why a copy could not be deleted, by the name of its Docker volume.
    deletion_errors: SortedMap<String, String>,
    notes: SortedMap<String, Leftover>,
    /// The service and the mounts of each replica that has a container.
    mounts: SortedMap<ReplicaId, (ServiceName, Vec<MountPoint>)>,
    /// The Docker volumes that this cluster owns, by name.
    volumes: HashMap<String, Volume>,
}

impl Scan {
    /// Builds the report, and deletes the notes that are no longer needed.
    fn report(&self, anonymous_volumes: &AnonymousVolumes) -> VolumeReport {
        let recorded: SortedSet<&Location> = self.desired.copies.iter().map(|copy| &copy.location).collect();
        // The report repeats `rescan`, which proves to the leader that this scan began after its request.
        let mut report = VolumeReport { rescan: self.desired.rescan.clone(), ..VolumeReport::default() };
        // `report.is_labelled` searches `report.found`, so the steps that call it must come after this one.
        report.found =
            self.volumes.values().filter_map(|volume| scan_copy(volume, &self.cluster, &self.desired)).collect();
        if let Some(directory) = &self.host_label_directory {
            report.found.extend(scan_host_copies(directory, &self.cluster, &self.desired));
        }
        report.found.stable_sort_by(|one, other| one.location.cmp(&other.location));

        // This follows the scan of the host directories, which notes their inodes.
        report.copies = self.desired.copies.iter().map(|copy| (copy.clone(), self.presence(copy))).collect();
        self.add_data_paths(&mut report);
        self.add_leftovers(&mut report, &recorded, anonymous_volumes);
        self.add_unrecorded_volumes(&mut report, &recorded);
        self.add_merge_conflicts(&mut report);
        report
    }

    /// Reports where each replica writes data outside its named volumes.
    fn add_data_paths(&self, report: &mut VolumeReport) {
        for (replica, (service, mounts)) in &self.mounts {
            let paths: SortedMap<_, _> = mounts.iter().filter_map(|mount| self.data_path(service, mount)).collect();
            if !paths.is_empty() {
                report.paths.insert(*replica, paths);
            }
        }
    }

    /// Reports the notes whose containers are gone. Deletes a note once its volume has a record or a label, or is gone.
    fn add_leftovers(
        &self,
        report: &mut VolumeReport,
        recorded: &SortedSet<&Location>,
        anonymous_volumes: &AnonymousVolumes,
    ) {
        for (name, leftover) in &self.notes {
            let is_identified = recorded.contains(&leftover.location) || report.is_labelled(&leftover.location);
            let is_deleted = !self.volumes.contains_key(name);
            let has_container = self.mounts.contains_key(&leftover.replica);
            if is_identified || is_deleted {
                anonymous_volumes.forget(name);
            } else if !has_container {
                report.leftovers.push(leftover.clone());
            }
        }
    }

    /// Reports the named volumes that hold data, but have neither a record nor a label.
    fn add_unrecorded_volumes(&self, report: &mut VolumeReport, recorded: &SortedSet<&Location>) {
        let unrecorded = self.volumes.values().filter_map(|volume| {
            let name = named_volume_of(volume)?;
            let location = Location::of_named_volume(&name);
            let is_identified = recorded.contains(&location) || report.is_labelled(&location);
            (!is_identified && content(Path::new(&volume.mountpoint)) == Content::Data).then_some(name)
        });
        report.unrecorded = unrecorded.collect();
    }

    /// Reports the files in each recorded copy that a deploy did not update, because a container may have changed them.
    fn add_merge_conflicts(&self, report: &mut VolumeReport) {
        for copy in &self.desired.copies {
            let Location::Docker(name) = &copy.location else { continue };
            let Some(volume) = self.volumes.get(name) else { continue };
            let paths = super::merge::read_conflicts(Path::new(&volume.mountpoint));
            if !paths.is_empty() {
                report.merge_conflicts.push((copy.location.clone(), paths));
            }
        }
    }

    fn presence(&self, copy: &DesiredCopy) -> Presence {
        match &copy.location {
            Location::Docker(name) if !self.volumes.contains_key(name) => Presence::Absent,
            Location::Docker(name) => match self.deletion_errors.get(name) {
                Some(reason) if copy.delete => Presence::Undeletable(reason.clone()),
                Some(_) | None => Presence::Present,
            },
            Location::Host(path)
                if self
                    .host_label_directory
                    .as_ref()
                    .is_some_and(|labels| is_replaced(labels, &self.cluster, path)) =>
            {
                Presence::Absent
            }
            Location::Host(path) => match fs::metadata(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Presence::Absent,
                Ok(_) | Err(_) => Presence::Present,
            },
        }
    }

    /// Whether the Docker volume `name` is a copy that a move or a restore made of the anonymous volume at `path`.
    fn is_image_copy(&self, name: &str, service: &ServiceName, path: &str) -> bool {
        let label = self.volumes.get(name).and_then(|volume| volume.labels.get(LABEL_COPY));
        label.and_then(|label| label.parse::<VolumeName>().ok()) == Some(VolumeName::of_image_path(service, path))
    }

    /// The path in the container and the location of its data, for a writable anonymous volume or host path.
    fn data_path(&self, service: &ServiceName, mount: &MountPoint) -> Option<(String, DataPath)> {
        let is_read_only = mount.rw == Some(false);
        if is_read_only {
            return None;
        }

        let path = mount.destination.clone()?;
        let data_path = match mount.name.as_ref().filter(|name| !name.is_empty()) {
            Some(name) if is_anonymous(name) || self.is_image_copy(name, service, &path) => {
                let content = content(Path::new(&self.volumes.get(name)?.mountpoint));
                DataPath { location: Location::Docker(name.clone()), content }
            }
            Some(_named_volume) => return None,
            // A mount without a volume name is a host path.
            None => {
                let source = mount.source.clone().filter(|source| source.starts_with('/'))?;
                let is_orca_mount = source.ends_with(resolv_conf::FILE_SUFFIX) || path == SPOOL_IN_CONTAINER;
                if is_orca_mount {
                    return None;
                }
                let content = match fs::metadata(&source) {
                    Ok(metadata) if !metadata.is_dir() => Content::NotDirectory,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
                    Ok(_) | Err(_) => Content::Data,
                };
                DataPath { location: Location::Host(source), content }
            }
        };
        Some((path, data_path))
    }
}

/// The replica and the host name of a container that has been started and has a writable mount.
fn host_name(container: &ContainerSummary) -> Option<(ReplicaId, Label)> {
    let may_have_data = container.mounts.iter().flatten().any(|mount| {
        let is_resolv_conf = mount.source.as_ref().is_some_and(|source| source.ends_with(resolv_conf::FILE_SUFFIX));
        mount.rw != Some(false) && !is_resolv_conf
    });
    if !may_have_data || container.state == Some(ContainerSummaryStateEnum::CREATED) {
        return None;
    }

    let labels = container.labels.as_ref()?;
    let name = match labels.get(LABEL_HOST_NAME) {
        Some(name) => name.as_str(),
        None => container.id.as_ref()?.get(..DEFAULT_HOST_NAME_LENGTH)?,
    };
    Some((labels.get(LABEL_REPLICA)?.parse().ok()?, Label::new(name).ok()?))
}

/// A directory that cannot be read is assumed to hold data.
fn content(directory: &Path) -> Content {
    match fs::read_dir(directory).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Content::Empty,
        Ok(false) | Err(_) => Content::Data,
    }
}

/// The Orca volume, such as `shop/data`, of a Docker volume that was created for a container, such as `orca-shop.data`.
/// `None` for an anonymous volume, and for a copy that a move or a restore created.
fn named_volume_of(volume: &Volume) -> Option<VolumeName> {
    if !volume.labels.contains_key(LABEL_CLUSTER) || volume.labels.contains_key(LABEL_COPY) {
        return None;
    }
    let (project, name) = volume.name.strip_prefix("orca-")?.split_once('.')?;
    Some(VolumeName { project: project.parse().ok()?, volume: name.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_is_reported_for_a_started_container_that_may_have_data() {
        let mut container = ContainerSummary {
            id: Some("0123456789abcdef".to_owned()),
            labels: Some(HashMap::from([(LABEL_REPLICA.to_owned(), ReplicaId(1).to_string())])),
            state: Some(ContainerSummaryStateEnum::RUNNING),
            ..ContainerSummary::default()
        };
        assert_eq!(host_name(&container), None);

        container.mounts = Some(vec![MountPoint { rw: Some(true), ..MountPoint::default() }]);
        assert_eq!(host_name(&container), Some((ReplicaId(1), Label::new("0123456789ab").unwrap())));

        container.labels.as_mut().unwrap().insert(LABEL_HOST_NAME.to_owned(), "orca-db".to_owned());
        assert_eq!(host_name(&container), Some((ReplicaId(1), Label::new("orca-db").unwrap())));

        container.state = Some(ContainerSummaryStateEnum::CREATED);
        assert_eq!(host_name(&container), None);
    }

    #[test]
    fn a_moved_image_volume_is_reported_as_a_data_path_and_a_moved_named_volume_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let service: ServiceName = "shop/db".parse().unwrap();

        // The container mounts two volumes that a move has created: a copy of the anonymous volume for the image's
        // `VOLUME /image`, and a copy of the named volume `shop/data`.
        let mut volumes = HashMap::new();
        let mut mounts = Vec::new();
        for (name, path, copy_of) in [
            ("image", "/image", VolumeName::of_image_path(&service, "/image").to_string()),
            ("named", "/named", "shop/data".to_owned()),
        ] {
            let labels = HashMap::from([(LABEL_COPY.to_owned(), copy_of)]);
            let mountpoint = directory.path().display().to_string();
            volumes.insert(name.to_owned(), Volume { name: name.to_owned(), mountpoint, labels, ..Volume::default() });
            mounts.push(MountPoint {
                name: Some(name.to_owned()),
                destination: Some(path.to_owned()),
                ..MountPoint::default()
            });
        }

        let scan = Scan {
            cluster: String::new(),
            host_label_directory: None,
            desired: DesiredVolumes::default(),
            deletion_errors: SortedMap::new(),
            notes: SortedMap::new(),
            mounts: SortedMap::from([(ReplicaId(1), (service, mounts))]),
            volumes,
        };

        let report = scan.report(&AnonymousVolumes::in_directory(directory.path().to_owned()));
        let paths: Vec<&str> = report.paths_of(ReplicaId(1)).map(|(path, _)| path.as_str()).collect();
        assert_eq!(paths, ["/image"]);
    }
}
