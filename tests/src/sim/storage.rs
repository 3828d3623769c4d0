//! A node's Docker volumes and host directories, with the rows that containers have written to them.
//!
//! An image whose tag ends in `-volume` declares `VOLUME /data`. A host path that ends in `.sock` is a socket.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;
use orca_model::volume::Location;
use orca_model::volume::label::{CopyLabel, FoundCopy};
use orca_model::volume::scan::{Content, DataPath, DesiredVolumes, Leftover, Presence, VolumeReport};

/// The one path at which simulated containers have data.
pub const DATA_PATH: &str = "/data";
const ANONYMOUS_PREFIX: &str = "anonymous-";

#[derive(Debug, Default)]
pub struct Storage {
    /// The rows in each volume and host directory.
    directories: SortedMap<Location, SortedSet<u64>>,
    labels: SortedMap<Location, CopyLabel>,
    /// The storage at [`DATA_PATH`] of each container that has any.
    pub mounts: SortedMap<ReplicaId, Location>,
    /// Anonymous volumes with data whose container was removed, and which the cluster state does not track yet.
    leftovers: Vec<Leftover>,
    anonymous_volume_count: u64,
    /// The volumes with rows that Orca has deleted since the last check of the invariants.
    pub deleted: Vec<(Location, SortedSet<u64>)>,
    /// Anonymous volumes are deleted with their containers.
    pub deletes_anonymous: bool,
    /// All directories are links to the same one.
    pub are_directories_linked: bool,
}

impl Storage {
    pub fn empty_all(&mut self) {
        self.directories.values_mut().for_each(SortedSet::clear);
    }

    /// Mounts the data directory of a new container, and creates it if that is allowed.
    pub fn attach(&mut self, replica: ReplicaId, desired: &DesiredReplica) -> Result<(), Cause> {
        let Workload::Container(container) = &desired.workload else { return Ok(()) };
        let declared = container.volumes.first().map(|volume| &volume.source);
        let location = match (container.mounts.get(DATA_PATH), declared) {
            _ if self.mounts.contains_key(&replica) => return Ok(()),
            (Some(mount), _) if mount.create || self.directories.contains_key(&mount.location) => {
                mount.location.clone()
            }
            (Some(mount), _) => return Err(Cause::VolumeMissing { location: mount.location.clone() }),
            (None, Some(VolumeSource::Named(name))) => {
                Location::of_named_volume(&VolumeName::of(&desired.service, name))
            }
            (None, Some(VolumeSource::Host(path))) => Location::Host(path.clone()),
            (None, Some(VolumeSource::Nfs(_))) => return Ok(()),
            (None, None) if container.image.ends_with("-volume") => {
                self.anonymous_volume_count += 1;
                Location::Docker(format!("{ANONYMOUS_PREFIX}{replica}-{}", self.anonymous_volume_count))
            }
            (None, None) => return Ok(()),
        };
        self.directories.entry(location.clone()).or_default();

        self.mounts.insert(replica, location);
        Ok(())
    }

    pub fn has_mounts(&self, replica: ReplicaId, desired: &DesiredReplica) -> bool {
        let Workload::Container(container) = &desired.workload else { return true };
        container.mounts.get(DATA_PATH).is_none_or(|mount| self.mounts.get(&replica) == Some(&mount.location))
    }

    /// Removes the mount of a container that has never run, and deletes its own anonymous volume.
    pub fn discard(&mut self, replica: ReplicaId) {
        if let Some(location) = self.mounts.remove(&replica).filter(|location| was_created_for(location, replica)) {
            self.delete(&location);
        }
    }

    /// Unmounts the data directory of a removed container. With `erase`, also deletes its volumes.
    pub fn detach(&mut self, replica: ReplicaId, service: &ServiceName, desired: Option<&DesiredReplica>, erase: bool) {
        let container = desired.and_then(|desired| match &desired.workload {
            Workload::Container(container) => Some(container),
            Workload::Module(_) => None,
        });
        if let Some(location) = self.mounts.remove(&replica).filter(is_anonymous) {
            let is_recorded =
                container.is_some_and(|container| container.mounts.values().any(|mount| mount.location == location));
            let is_ephemeral = container.is_some_and(|container| container.options.ephemeral_paths.contains(DATA_PATH));
            if erase || self.deletes_anonymous {
                if was_created_for(&location, replica) {
                    self.delete(&location);
                }
            } else if !is_recorded && (is_ephemeral || self.is_empty(&location)) {
                self.delete(&location);
            } else if !is_recorded {
                self.leftovers.push(Leftover {
                    replica,
                    service: service.clone(),
                    path: DATA_PATH.to_owned(),
                    location,
                });
            }
        }

        for volume in container.iter().filter(|_| erase).flat_map(|container| &container.volumes) {
            if let VolumeSource::Named(name) = &volume.source {
                self.delete(&Location::of_named_volume(&VolumeName::of(service, name)));
            }
        }
    }

    /// Deletes the volume copies that the leader has marked for deletion, and reports the state of all volumes.
    pub fn scan(&mut self, desired: &DesiredVolumes) -> VolumeReport {
        let mut report = VolumeReport { rescan: desired.rescan.clone(), ..VolumeReport::default() };
        for copy in &desired.copies {
            let is_deleted = copy.delete && matches!(copy.location, Location::Docker(_));
            if is_deleted {
                self.delete(&copy.location);
            }

            let presence = match self.directories.contains_key(&copy.location) {
                true if is_deleted => Presence::Undeletable("it is in use".to_owned()),
                true => Presence::Present,
                false => Presence::Absent,
            };
            report.copies.push((copy.clone(), presence));
        }

        self.update_labels(desired);
        for (location, label) in &self.labels {
            let volume = label.volume.clone();
            report.found.push(FoundCopy {
                volume,
                location: location.clone(),
                label: Some(label.clone()),
                is_staged: false,
            });
        }

        for (replica, location) in &self.mounts {
            let content = match location {
                Location::Host(path) if is_socket(path) => Content::NotDirectory,
                Location::Docker(_) if !is_anonymous(location) => continue,
                Location::Docker(_) if self.is_empty(location) => Content::Empty,
                Location::Docker(_) | Location::Host(_) => Content::Data,
            };
            report
                .paths
                .insert(*replica, [(DATA_PATH.to_owned(), DataPath { location: location.clone(), content })].into());
        }

        let is_recorded = |location: &Location| {
            self.labels.contains_key(location) || desired.copies.iter().any(|copy| copy.location == *location)
        };
        self.leftovers
            .retain(|leftover| !is_recorded(&leftover.location) && self.directories.contains_key(&leftover.location));
        report.leftovers.clone_from(&self.leftovers);

        let unrecorded = self.directories.iter().filter(|(location, rows)| !rows.is_empty() && !is_recorded(location));
        report.unrecorded = unrecorded.filter_map(|(location, _)| declared_name(location)).collect();
        report
    }

    /// No simulated state is outdated, so each desired label must include the stored one.
    fn update_labels(&mut self, desired: &DesiredVolumes) {
        let labels = desired.labels.iter().filter(|(location, _)| matches!(location, Location::Docker(_)));
        for (location, label) in labels.filter(|(location, _)| self.directories.contains_key(location)) {
            let stored = self.labels.insert(location.clone(), label.clone());
            assert!(stored.as_ref().is_none_or(|stored| label.includes(stored)), "{label:?} replaces {stored:?}");
        }
    }

    /// Deletes a volume unless a container mounts it, in which case the engine would refuse.
    fn delete(&mut self, location: &Location) {
        if self.mounts.values().all(|mounted| mounted != location) {
            self.labels.remove(location);
            let rows = self.directories.remove(location).filter(|rows| !rows.is_empty());
            self.deleted.extend(rows.map(|rows| (location.clone(), rows)));
        }
    }

    /// Deletes all volumes that no container mounts, as a user's `docker system prune --volumes` does.
    pub fn prune(&mut self) {
        let mounts = &self.mounts;
        self.directories.retain(|location, _| {
            matches!(location, Location::Host(_)) || mounts.values().any(|mounted| mounted == location)
        });
        self.labels.retain(|location, _| self.directories.contains_key(location));
    }

    /// The directory that a container writes to, if it has one.
    pub fn directory(&self, replica: ReplicaId) -> Option<&Location> {
        if self.are_directories_linked {
            return self.directories.keys().next();
        }
        self.mounts.get(&replica).filter(|location| !matches!(location, Location::Host(path) if is_socket(path)))
    }

    /// Returns whether the container has a directory to write to.
    pub fn write(&mut self, replica: ReplicaId, row: u64) -> bool {
        let location = self.directory(replica).cloned();
        location.and_then(|location| self.directories.get_mut(&location)).is_some_and(|rows| rows.insert(row))
    }

    /// Creates a volume with these rows, or replaces its content.
    pub fn create(&mut self, location: Location, rows: SortedSet<u64>) {
        self.directories.insert(location, rows);
    }

    /// The rows of a volume, if it exists.
    pub fn read(&self, location: &Location) -> Option<&SortedSet<u64>> {
        self.directories.get(location)
    }

    pub fn rows(&self, replica: ReplicaId) -> SortedSet<u64> {
        self.mounts.get(&replica).and_then(|location| self.directories.get(location)).cloned().unwrap_or_default()
    }

    pub fn rows_at(&self, location: &Location) -> SortedSet<u64> {
        self.directories.get(location).cloned().unwrap_or_default()
    }

    /// Creates a volume with the rows of a backup.
    pub fn restore(&mut self, location: Location, rows: SortedSet<u64>) {
        self.directories.insert(location, rows);
    }

    /// The Docker volumes, named ones as `project/volume`.
    pub fn volume_names(&self) -> impl Iterator<Item = String> {
        self.directories.keys().filter_map(|location| match location {
            Location::Docker(name) => {
                Some(declared_name(location).map_or_else(|| name.clone(), |name| name.to_string()))
            }
            Location::Host(_) => None,
        })
    }

    fn is_empty(&self, location: &Location) -> bool {
        self.directories.get(location).is_none_or(SortedSet::is_empty)
    }
}

pub fn is_anonymous(location: &Location) -> bool {
    matches!(location, Location::Docker(name) if name.starts_with(ANONYMOUS_PREFIX))
}

fn was_created_for(location: &Location, replica: ReplicaId) -> bool {
    matches!(location, Location::Docker(name) if name.starts_with(&format!("{ANONYMOUS_PREFIX}{replica}-")))
}

fn is_socket(path: &str) -> bool {
    path.rsplit('.').next() == Some("sock")
}

/// The name in the service files of a volume that Docker calls `orca-PROJECT.VOLUME`.
fn declared_name(location: &Location) -> Option<VolumeName> {
    let Location::Docker(name) = location else { return None };
    name.strip_prefix("orca-")?.replacen('.', "/", 1).parse().ok()
}
