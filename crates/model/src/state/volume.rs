//! The volumes that each service uses, and the restrictions on its placement and rollouts that follow from them.
//!
//! A *detected* volume is not declared by name: it is a `VOLUME` path of the image or a writable host directory in
//! which a node has found data.

pub mod moving;
pub(crate) mod seeds;

use crate::backup::VolumeName;
use crate::id::{Label, NodeId, ServiceName};
use crate::image::moved_data::is_temporary_path;
use crate::operation::Lock;
use crate::postgres::standby::StandbyRecord;
use crate::spec::{Service, VolumeSource};
use crate::state::State;
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::copy_history::CopyHistory;
use crate::volume::label::CopyId;
use crate::volume::{Location, VolumeId, VolumeKind, VolumeRecord, VolumeStatus};

impl State {
    /// The record of a volume, unless only retained copies remain of it.
    pub fn current_volume(&self, volume: &VolumeName) -> Option<&VolumeRecord> {
        self.volumes.get(volume).filter(|record| record.status != VolumeStatus::Absent)
    }

    /// The location of a volume's current copy, also in a cluster that has no records yet.
    pub fn volume_location(&self, volume: &VolumeName) -> Location {
        self.volumes.get(volume).map_or_else(|| Location::of_named_volume(volume), |record| record.location.clone())
    }

    /// The volume with a copy in this Docker volume, on any node. A renamed volume keeps the location of its former name.
    pub fn volume_at(&self, location: &Location) -> Option<&VolumeName> {
        let found = self.volumes.iter().find(|(_, record)| {
            record.location == *location
                || record.retained.iter().any(|copy| copy.location == *location)
                || record.standby.copy.as_ref().is_some_and(|copy| copy.location == *location)
        });
        found.map(|(name, _)| name)
    }

    /// The node that a volume is on, once a service that writes to it was placed.
    pub fn node_of_volume(&self, project: &Label, volume: &Label) -> Option<NodeId> {
        match self.volumes.get(&VolumeName { project: project.clone(), volume: volume.clone() }) {
            Some(record) => (record.status != VolumeStatus::Absent).then_some(record.node),
            None => self.users_of_volume(project, volume).find_map(|(_, deployed)| deployed.data_node),
        }
    }

    /// The node with the data of a service's target revision. A rollback can change it without changing any record.
    pub fn data_node(&self, service: &ServiceName) -> Option<NodeId> {
        if self.version.is_replay_before(ClusterVersion::V2) {
            return self.services.get(service)?.data_node;
        }
        let volumes = self.volumes_of(service);
        let mut records = volumes.iter().filter_map(|volume| self.current_volume(volume));
        records.find(|record| record.status != VolumeStatus::Deleting).map(|record| record.node)
    }

    /// All writable data of a service: its named volumes, with or without a record, then its image and host volumes.
    pub fn volumes_of(&self, service: &ServiceName) -> Vec<VolumeName> {
        let Some(deployed) = self.services.get(service) else { return Vec::new() };
        let named = deployed.spec().written_volumes().map(|volume| VolumeName::of(service, volume));
        named.chain(self.detected_volumes(service, deployed.spec()).map(|(name, _)| name.clone())).collect()
    }

    /// All records of a service's image and host volumes, whether it uses them or not.
    pub fn detected_records<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a VolumeName, &'a VolumeRecord)> {
        self.volumes.iter().filter(move |(name, record)| {
            record.kind.service() == Some(&service.service) && name.project == service.project
        })
    }

    /// The image and host volumes that a replica with this specification uses.
    pub fn detected_volumes<'a>(
        &'a self,
        service: &'a ServiceName,
        spec: &'a Service,
    ) -> impl Iterator<Item = (&'a VolumeName, &'a VolumeRecord)> {
        self.detected_records(service).filter(move |(_, record)| match (&record.kind, &record.location) {
            _ if record.status == VolumeStatus::Absent => false,
            (VolumeKind::Image { path, .. }, _) => spec.keeps_image_path(path),
            (VolumeKind::Host { .. }, Location::Host(host)) => spec.exclusive_host_paths().any(|path| path == host),
            (VolumeKind::Host { .. }, Location::Docker(_)) | (VolumeKind::Named, _) => false,
        })
    }

    /// The image volumes that a one-off command mounts, with their paths. It has its own directories for temporary files.
    pub fn image_volumes_for_command<'a>(
        &'a self,
        service: &'a ServiceName,
        spec: &'a Service,
    ) -> impl Iterator<Item = (&'a VolumeName, &'a String, &'a VolumeRecord)> {
        self.detected_volumes(service, spec).filter_map(|(name, record)| match &record.kind {
            VolumeKind::Image { path, .. } if !is_temporary_path(path) => Some((name, path, record)),
            VolumeKind::Image { .. } | VolumeKind::Host { .. } | VolumeKind::Named => None,
        })
    }

    /// The records of all volumes that a replica with this specification mounts, also read-only.
    pub fn mounted_volumes<'a>(
        &'a self,
        service: &'a ServiceName,
        spec: &'a Service,
    ) -> impl Iterator<Item = (&'a VolumeName, &'a VolumeRecord)> {
        let named =
            spec.named_volumes().filter_map(|volume| self.volumes.get_key_value(&VolumeName::of(service, volume)));
        named.filter(|(_, record)| record.status != VolumeStatus::Absent).chain(self.detected_volumes(service, spec))
    }

    /// A volume without which no replica with this specification may start.
    pub fn unavailable_volume<'a>(
        &'a self,
        service: &'a ServiceName,
        spec: &'a Service,
    ) -> Option<(&'a VolumeName, &'a VolumeRecord)> {
        self.mounted_volumes(service, spec).find(|(_, record)| match record.status {
            VolumeStatus::Missing | VolumeStatus::Lost | VolumeStatus::Deleting => true,
            VolumeStatus::New | VolumeStatus::Ready | VolumeStatus::Absent => {
                record.copy_history.prevents_start() || !record.standby.awaited_copies.is_empty()
            }
        })
    }

    /// Whether the service is stopping for a switch to another copy of a volume, or starting after one.
    pub fn is_switching_copy(&self, service: &ServiceName) -> bool {
        let mut switching = self.volumes.iter().filter(|(_, record)| record.copy_history.is_switching());
        switching.any(|(volume, _)| self.services_using(volume).contains(service))
    }

    /// The operation that is changing or reading a volume, as a noun phrase.
    pub fn operation_holding(&self, volume: &VolumeName) -> Option<String> {
        let lock = Lock::Volume(volume.clone());
        if let Some(operation) = self.operations.active().find(|operation| operation.locks.contains(&lock)) {
            return Some(operation.kind.to_string());
        }

        let is_moving = self.active_move().is_some_and(|active| active.destinations.contains_key(volume));
        is_moving.then(|| format!("the move of {volume}"))
    }

    /// A copy's ID, location and node, for messages.
    pub fn describe_copy(&self, node: NodeId, location: &Location) -> String {
        format!("{} ({location} on {})", CopyId::new(node, location), self.node_name(node))
    }

    /// Whether a service writes data that only one node has.
    pub fn is_pinned(&self, service: &ServiceName) -> bool {
        let spec = self.services.get(service).map(|deployed| deployed.spec());
        spec.is_some_and(|spec| spec.writes_named_volume() || self.detected_volumes(service, spec).next().is_some())
    }

    /// Whether a service has an image or host volume that only one container may use at a time.
    pub fn has_exclusive_data(&self, service: &ServiceName) -> bool {
        let spec = self.services.get(service).map(|deployed| deployed.spec());
        spec.is_some_and(|spec| self.detected_volumes(service, spec).any(|(_, record)| record.kind.is_exclusive(spec)))
    }
}

impl VolumeKind {
    /// Whether only one container with this specification may use the volume at a time.
    pub fn is_exclusive(&self, spec: &Service) -> bool {
        match self {
            VolumeKind::Image { path, .. } => !spec.container.shared_paths.contains(path),
            VolumeKind::Named | VolumeKind::Host { .. } => true,
        }
    }
}

impl Service {
    /// Whether the content of an image's `VOLUME` at this path passes from each replica to its successor.
    pub fn keeps_image_path(&self, path: &str) -> bool {
        self.replicas_max() <= 1
            && !self.is_module()
            && !self.container.ephemeral_paths.contains(path)
            && !self.container.tmpfs.contains_key(path)
            && self.volumes.iter().all(|volume| volume.path != path)
    }

    pub fn written_host_paths(&self) -> impl Iterator<Item = &String> {
        self.volumes.iter().filter(|volume| !volume.read_only).filter_map(|volume| match &volume.source {
            VolumeSource::Host(host) => Some(host),
            VolumeSource::Named(_) | VolumeSource::Nfs(_) => None,
        })
    }

    /// The host paths that count as the data of a single-replica service, if they are directories.
    pub fn exclusive_host_paths(&self) -> impl Iterator<Item = &String> {
        let exclusive = self
            .volumes
            .iter()
            .filter(move |volume| self.replicas_max() <= 1 && !volume.read_only && !self.declares_path(&volume.path));
        exclusive.filter_map(|volume| match &volume.source {
            VolumeSource::Host(host) => Some(host),
            VolumeSource::Named(_) | VolumeSource::Nfs(_) => None,
        })
    }
}

impl State {
    /// Makes this the current copy of a volume, which keeps its retained copies. A volume without a current copy gets a new
    /// identity.
    pub fn put_volume(
        &mut self,
        name: &VolumeName,
        copy: (NodeId, Location),
        kind: VolumeKind,
        status: VolumeStatus,
        now: Timestamp,
    ) {
        let (node, location) = copy;
        if let Some(record) = self.volumes.get_mut(name).filter(|record| record.status != VolumeStatus::Absent) {
            record.node = node;
            record.location = location;
            record.status = status;
            return;
        }

        // The labels of the remaining copies have the epochs of the previous volume.
        let previous = self.volumes.remove(name);
        let copy_history: CopyHistory = previous.as_ref().map(|record| record.copy_history.clone()).unwrap_or_default();
        let retained = previous.map(|record| record.retained).unwrap_or_default();
        let generation = retained.iter().map(|copy| copy.generation).max().unwrap_or(0);
        let generation = generation.max(copy_history.highest_generation()).saturating_add(1);
        self.volumes_created += 1;
        let id = VolumeId(self.volumes_created);
        self.volumes.insert(
            name.clone(),
            VolumeRecord {
                id,
                kind,
                node,
                location,
                generation,
                status,
                created: now,
                retained,
                copy_history,
                standby: StandbyRecord::default(),
            },
        );
    }

    /// Sets the `data_node` of each service to the node that has its data.
    pub fn update_data_nodes(&mut self) {
        let changed = self.services.iter().filter_map(|(name, deployed)| {
            let data_node = self.data_node(name);
            (deployed.data_node != data_node).then(|| (name.clone(), data_node))
        });
        for (name, data_node) in changed.collect::<Vec<_>>() {
            self.services.get_mut(&name).expect("it was listed above").data_node = data_node;
        }
    }

    /// Marks the volumes of nodes that are no longer members as lost. One that was never created is forgotten.
    pub fn mark_volumes_lost(&mut self, is_removed: impl Fn(NodeId) -> bool) {
        if self.version.is_replay_before(ClusterVersion::V2) {
            return;
        }

        for record in self.volumes.values().filter(|_| !self.version.is_replay_before(ClusterVersion::V3)) {
            let has_data = !matches!(record.status, VolumeStatus::New | VolumeStatus::Absent);
            let current = (has_data && is_removed(record.node)).then_some(&record.location);
            let retained = record.retained.iter().filter(|copy| is_removed(copy.node)).map(|copy| &copy.location);

            for location in current.into_iter().chain(retained) {
                if has_data {
                    self.volume_history.record_copy_on_removed_node(record.id, record.created);
                }
                if record.kind == VolumeKind::Named {
                    self.volume_history.record_location_on_removed_node(location);
                }
            }
        }

        for record in self.volumes.values_mut().filter(|record| is_removed(record.node)) {
            record.status = match record.status {
                VolumeStatus::Ready | VolumeStatus::Missing | VolumeStatus::Lost => VolumeStatus::Lost,
                VolumeStatus::New | VolumeStatus::Deleting | VolumeStatus::Absent => VolumeStatus::Absent,
            };
        }
        self.volumes.retain(|_, record| record.status != VolumeStatus::Absent || !record.retained.is_empty());
        self.update_data_nodes();
    }
}
