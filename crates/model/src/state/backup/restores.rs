//! Facts that a restore needs after a project, a volume or a node has been removed: the owner of a backup, and the pins
//! that no longer apply.
//!
//! A *pin* is `node` in `[service.placement]`. A restore *overrides* a pin to a lost node, so that the unchanged service
//! file keeps working on the node that now has the data.

use crate::backup::{Snapshot, VolumeName};
use crate::collections::SortedSet;
use crate::id::{Label, ServiceName};
use crate::spec::Service;
use crate::state::State;
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::history::{DeletedVolume, ProjectStart};
use crate::volume::{VolumeId, VolumeKind};

impl State {
    /// Whether the project of a backup has been removed, even if another project now has its name. A project that was
    /// deployed again with the same volume keeps that volume's backups.
    pub fn is_backup_of_removed_project(&self, snapshot: &Snapshot) -> bool {
        !self.has_project(&snapshot.volume.project) || self.is_backup_of_earlier_project(snapshot)
    }

    /// Whether a backup was created before its project's name was reused.
    pub fn is_backup_of_earlier_project(&self, snapshot: &Snapshot) -> bool {
        if !self.is_own_backup(snapshot) {
            return true;
        }
        let Some(start) = self.volume_history.project_starts.get(&snapshot.volume.project) else { return false };

        match snapshot.volume_id() {
            Some(id) if self.current_volume(&snapshot.volume).is_some_and(|record| record.id == id) => false,
            // IDs do not depend on the clock of the node that created the backup.
            Some(id) if id <= start.last_volume => true,
            Some(_) | None => snapshot.at <= start.at,
        }
    }

    fn has_project(&self, project: &Label) -> bool {
        self.services.keys().any(|name| name.project == *project)
    }

    /// Records that a new project is about to reuse the name of a removed one that has backups.
    pub fn record_project_start(&mut self, project: &Label, now: Timestamp) {
        let has_backups = self.backups.volumes.keys().any(|volume| volume.project == *project);
        if self.version.is_replay_before(ClusterVersion::V3) || !has_backups || self.has_project(project) {
            return;
        }

        let start = ProjectStart { at: now, last_volume: VolumeId(self.volumes_created) };
        self.volume_history.project_starts.insert(project.clone(), start);
    }

    /// Records the kind and the node of a volume that has backups and whose record is about to be deleted.
    pub fn record_volume_deletion(&mut self, volume: &VolumeName) {
        let Some(record) = self.volumes.get(volume).filter(|_| !self.version.is_replay_before(ClusterVersion::V3))
        else {
            return;
        };
        self.volume_history.overridden_pins.remove(&record.id);
        self.volume_history
            .deleted
            .insert(volume.clone(), DeletedVolume { kind: record.kind.clone(), node: record.node });

        self.volume_history.deleted.retain(|name, _| self.backups.volumes.contains_key(name));
    }

    /// The kind of a volume, also after its deletion. Any other name is that of a named volume.
    pub fn volume_kind(&self, volume: &VolumeName) -> &VolumeKind {
        let recorded = self.volumes.get(volume).map(|record| &record.kind);
        let deleted = self.volume_history.deleted.get(volume).map(|deleted| &deleted.kind);
        recorded.or(deleted).unwrap_or(&VolumeKind::Named)
    }

    /// The node that a service is pinned to, unless a restore has overridden the pin.
    pub fn effective_pin<'a>(&self, service: &ServiceName, spec: &'a Service) -> Option<&'a String> {
        let pin = spec.placement.node.as_ref()?;
        let overridden = &self.volume_history.overridden_pins;
        let is_overridden = self
            .mounted_volumes(service, spec)
            .any(|(_, record)| overridden.get(&record.id).is_some_and(|pins| pins.contains(pin)));

        (!is_overridden).then_some(pin)
    }

    /// Overrides the pins of a volume's services that name a removed or dead node. This is called when a copy on another
    /// node becomes current. An override ends when the volume arrives on a node with the pinned name.
    pub fn override_pins_to_lost_nodes(&mut self, volume: &VolumeName) {
        let Some(record) = self.volumes.get(volume).filter(|_| !self.version.is_replay_before(ClusterVersion::V3))
        else {
            return;
        };
        let id = record.id;
        let data_node = self.node_name(record.node);

        let mut pins: SortedSet<String> = self.volume_history.overridden_pins.remove(&id).unwrap_or_default();
        for service in self.services_using(volume) {
            let revisions = self.services.get(&service).into_iter().flat_map(|deployed| deployed.revisions.values());
            let pinned = revisions.filter_map(|revision| revision.spec.placement.node.clone());
            pins.extend(pinned.filter(|pin| self.nodes.values().all(|node| node.dead || node.name != *pin)));
        }
        pins.remove(&data_node);

        if !pins.is_empty() {
            self.volume_history.overridden_pins.insert(id, pins);
        }
    }
}
