//! The volumes in a node's desired state: the storage that each container mounts, and the copies that the node checks
//! or deletes.
//!
//! A *detected* volume is a `VOLUME` path of the image or a host directory in which a node has found data. A *retained*
//! copy is a former copy that is kept but never mounted.

use super::Container;
use crate::backup::VolumeName;
use crate::id::{Label, NodeId, ServiceName};
use crate::spec::{Service, Volume, VolumeSource};
use crate::state::State;
use crate::volume::label::{CopyLabel, CopyRole};
use crate::volume::scan::{DesiredCopy, Mount};
use crate::volume::{Location, VolumeKind, VolumeRecord, VolumeStatus};

impl Container {
    /// Makes every mount of these named volumes read-only. That includes mounts of code, because the data may lie inside
    /// the code.
    pub fn make_read_only(&mut self, names: &[Label]) {
        for volume in &mut self.volumes {
            volume.read_only |= volume.name().is_some_and(|name| names.contains(name));
        }
    }

    /// Gives a one-off command the data in the `VOLUME` paths of its service's image.
    pub fn mount_image_volumes_for_command(
        &mut self,
        state: &State,
        service: &ServiceName,
        target: &Service,
        is_writable: bool,
    ) {
        for (name, path, record) in state.image_volumes_for_command(service, target) {
            if self.volumes.iter().any(|volume| volume.path == *path) || self.options.tmpfs.contains_key(path) {
                continue;
            }

            self.mounts.insert(path.clone(), mount_of(record, is_writable && record.kind.is_exclusive(target)));
            if !is_writable {
                // A node takes the location from `mounts`, and the access from this entry.
                self.volumes.push(Volume {
                    source: VolumeSource::Named(name.volume.clone()),
                    path: path.clone(),
                    subpath: None,
                    backup: None,
                    read_only: true,
                    shared: false,
                });
            }
        }
    }

    /// Lets a one-off command use the mounts of code together with the replicas. If those have merged their files, the
    /// command merges nothing: it may have an older revision, and would undo their merge.
    pub fn share_code(&mut self, is_merged: bool) {
        for (path, mount) in &mut self.mounts {
            mount.exclusive &= !self.options.has_code_at(path);
        }

        if is_merged {
            self.options.merges.clear();
        }
    }

    /// Adds a mount for the current copy of each volume that has a record. `target` decides which paths count as data,
    /// also for replicas of older revisions. A one-off command runs beside the replica, so it shares the host
    /// directories, and gets its image volumes [separately](Self::mount_image_volumes_for_command).
    pub fn mount_volumes(&mut self, state: &State, service: &ServiceName, target: &Service, is_command: bool) {
        for volume in &self.volumes {
            let record = match &volume.source {
                VolumeSource::Named(name) => state.current_volume(&VolumeName::of(service, name)),
                VolumeSource::Host(host) if target.exclusive_host_paths().any(|path| path == host) => {
                    state.current_volume(&VolumeName::of_host_path(service, host))
                }
                VolumeSource::Host(_) | VolumeSource::Nfs(_) => None,
            };
            let is_shared = is_command && matches!(volume.source, VolumeSource::Host(_));
            let exclusive = !volume.read_only && !is_shared;
            if let Some(record) = record {
                self.mounts.insert(volume.path.clone(), mount_of(record, exclusive));
            }
        }

        for (_, record) in state.detected_volumes(service, target).filter(|_| !is_command) {
            if let VolumeKind::Image { path, .. } = &record.kind
                && self.volumes.iter().all(|volume| volume.path != *path)
                && !self.options.tmpfs.contains_key(path)
            {
                self.mounts.insert(path.clone(), mount_of(record, record.kind.is_exclusive(target)));
            }
        }

        // Data from before the declaration is retained like that of any replaced replica.
        let ephemeral = self.options.ephemeral_paths.intersection(&target.container.ephemeral_paths);
        let without_record =
            ephemeral.filter(|path| state.current_volume(&VolumeName::of_image_path(service, path)).is_none());
        self.options.ephemeral_paths = without_record.cloned().collect();
    }

    /// Replaces the mount of a volume's current copy with that of its standby copy.
    pub fn mount_standby_copy(&mut self, record: &VolumeRecord) {
        let Some(copy) = &record.standby.copy else { return };
        for mount in self.mounts.values_mut().filter(|mount| mount.location == record.location) {
            mount.location = copy.location.clone();
            mount.create = !copy.has_data;
        }
    }
}

/// The mount of a volume's current copy.
fn mount_of(record: &VolumeRecord, exclusive: bool) -> Mount {
    Mount { location: record.location.clone(), create: record.status == VolumeStatus::New, exclusive }
}

/// The current, retained and standby copies on a node.
pub fn copies_on(state: &State, node: NodeId) -> Vec<DesiredCopy> {
    let mut copies = Vec::new();
    for record in state.volumes.values() {
        if record.node == node && record.status != VolumeStatus::Absent {
            copies.push(record.desired_current_copy());
        }
        copies.extend(record.retained.iter().filter(|copy| copy.node == node).map(|copy| copy.desired(record.id)));
        if let Some(copy) = record.standby.copy.as_ref().filter(|copy| copy.node == node) {
            let location = copy.location.clone();
            copies.push(DesiredCopy { id: record.id, generation: record.generation, location, delete: false });
        }
    }
    copies
}

/// The labels of the copies on a node.
pub fn labels_on(state: &State, node: NodeId) -> Vec<(Location, CopyLabel)> {
    let mut labels = Vec::new();
    for (name, record) in &state.volumes {
        if record.node == node && !matches!(record.status, VolumeStatus::Absent | VolumeStatus::Lost) {
            labels.push((record.location.clone(), record.current_label(name)));
        }
        for copy in record.retained.iter().filter(|copy| copy.node == node) {
            labels.push((copy.location.clone(), record.retained_label(name, copy)));
        }
        // A standby may lack commits, so a restored cluster must not adopt its copy.
        if let Some(copy) = record.standby.copy.as_ref().filter(|copy| copy.node == node) {
            labels
                .push((copy.location.clone(), CopyLabel { role: CopyRole::Incomplete, ..record.current_label(name) }));
        }
    }
    labels
}
