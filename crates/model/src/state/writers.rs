//! Finds the services that write to the same files. A renamed service is a new service with the mounts of a removed one,
//! so exclusion within each service does not protect a volume.
//!
//! A revision *settles* when its rollout succeeds.

use std::path::{Path, PathBuf};

use super::{DeployedService, Placement, State};
use crate::backup::VolumeName;
use crate::collections::StableSort as _;
use crate::id::{ReplicaId, ServiceName};
use crate::spec::{Service, Volume, VolumeSource};

impl Volume {
    /// The mounted directory, relative to the source.
    pub fn directory(&self) -> PathBuf {
        self.subpath.iter().collect()
    }

    /// Whether both mounts can write to one file, if they belong to one project.
    pub fn conflicts_with(&self, other: &Volume) -> bool {
        if self.read_only || other.read_only || self.source != other.source {
            return false;
        }

        self.directory().starts_with(other.directory()) || other.directory().starts_with(self.directory())
    }

    /// The mount that contains a path of the container.
    pub fn containing<'a>(mounts: &'a [Volume], path: &str) -> Option<&'a Volume> {
        let parents = mounts.iter().filter(|mount| Path::new(path).starts_with(&mount.path));
        parents.max_by_key(|mount| mount.path.len())
    }
}

impl Service {
    /// The writable mounts, except NFS exports, and host paths that are declared shared or ephemeral.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|mount| match mount.source {
            VolumeSource::Named(_) => !mount.read_only,
            VolumeSource::Host(_) => !mount.read_only && !self.declares_path(&mount.path),
            VolumeSource::Nfs(_) => false,
        })
    }

    /// Whether `shared_paths` or `ephemeral_paths` lists this path.
    pub fn declares_path(&self, path: &str) -> bool {
        self.container.shared_paths.contains(path) || self.container.ephemeral_paths.contains(path)
    }

    /// Whether it writes to the files behind this mount.
    pub fn writes_to(&self, mount: &Volume) -> bool {
        self.volumes.iter().any(|own_mount| own_mount.conflicts_with(mount))
    }
}

impl DeployedService {
    /// Whether the last revision that is known to have run writes to the files behind this mount.
    fn has_written_to(&self, mount: &Volume) -> bool {
        // A job settles without running.
        let revision = match self.settled_record() {
            Some(record) if record.spec.job.is_some() => self.attempts.completed,
            Some(_) | None => self.settled,
        };
        revision.and_then(|revision| self.revisions.get(&revision)).is_some_and(|record| record.spec.writes_to(mount))
    }
}

impl State {
    /// The other services that write to the files behind a mount of `spec`, or would after a failed rollout.
    pub fn other_writers<'a>(
        &'a self,
        name: &'a ServiceName,
        spec: &'a Service,
        mount: &'a Volume,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a DeployedService)> {
        self.services.iter().filter(move |(other, deployed)| {
            // A host directory is the only storage that a renamed project keeps.
            let is_host = matches!(mount.source, VolumeSource::Host(_));
            let is_related = other.project == name.project || is_host && other.service == name.service;

            is_related
                && *other != name
                && self.any_spec(other, deployed, |other_spec| {
                    other_spec.data_mounts().any(|other_mount| other_mount.conflicts_with(mount))
                })
                && self.may_reach_data_of(other, spec, mount)
        })
    }

    /// A host path counts only if it is recorded as data, which a socket is not, and on a node that `spec` may run on.
    fn may_reach_data_of(&self, owner: &ServiceName, spec: &Service, mount: &Volume) -> bool {
        let VolumeSource::Host(host) = &mount.source else { return true };
        let Some(record) = self.current_volume(&VolumeName::of_host_path(owner, host)) else { return false };

        let overridden_pins = self.volume_history.overridden_pins.get(&record.id);
        spec.placement.node.as_ref().is_none_or(|node| {
            *node == self.node_name(record.node) || overridden_pins.is_some_and(|pins| pins.contains(node))
        })
    }

    /// The containers of removed services that must exit before a container with this specification starts. A service that
    /// already shared the files with them does not wait.
    pub fn removed_writers<'a>(&'a self, name: &'a ServiceName, spec: &'a Service) -> Vec<(ReplicaId, &'a Placement)> {
        let mut containers = Vec::new();
        for mount in spec.data_mounts() {
            if self
                .services
                .get(name)
                .is_none_or(|deployed| deployed.removal.is_some() || deployed.has_written_to(mount))
            {
                continue;
            }

            let removed = self.other_writers(name, spec, mount).filter(|(_, other)| other.removal.is_some());
            containers.extend(removed.flat_map(|(other, _)| self.placements_of(other)));
        }

        containers.stable_sort_by_key(|(id, _)| *id);
        containers.dedup_by_key(|(id, _)| *id);
        containers
    }

    /// The services that cannot start until the containers of this removed service have exited.
    pub fn waiting_writers<'a>(
        &'a self,
        removed: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a DeployedService)> {
        self.services.iter().filter(move |(name, deployed)| {
            self.removed_writers(name, deployed.spec()).iter().any(|(_, placement)| placement.service == *removed)
        })
    }
}
