//! The lifecycle of volume records: creation when a replica is placed, the leader's steps, and the loss of a node.

use orca_model::backup::VolumeName;
use orca_model::event::EventKind;
use orca_model::id::{NodeId, Revision, ServiceName};
use orca_model::state::State;
use orca_model::state::backup::declared_name;
use orca_model::version::ClusterVersion;
use orca_model::volume::step::VolumeStep;
use orca_model::volume::{
    Location, REPLACED_VOLUME_RETENTION, RetainedCopy, RetainedReason, VolumeKind, VolumeRecord, VolumeStatus,
};

use crate::state_change::StateChange;

/// The migration to version 2: creates a record for each named volume of a service that is pinned to a node.
pub(crate) fn create_volume_records(state: &mut State) {
    let mut adopted = Vec::new();
    for (name, deployed) in &state.services {
        let Some(node) = deployed.data_node else { continue };
        for volume in deployed.target_and_fallback_records().flat_map(|record| record.spec.written_volumes()) {
            // A revision that has never become ready may not have created its volume.
            let settled = deployed.settled_record();
            let status =
                match settled.is_some_and(|record| record.spec.written_volumes().any(|written| written == volume)) {
                    _ if !state.nodes.contains_key(&node) => VolumeStatus::Lost,
                    true => VolumeStatus::Ready,
                    false => VolumeStatus::New,
                };
            let created = deployed.revisions.values().next().map(|record| record.at).unwrap_or_default();
            adopted.push((VolumeName::of(name, volume), node, status, created));
        }
    }

    for (volume, node, status, created) in adopted {
        if state.volumes.get(&volume).is_none_or(|record| record.status == VolumeStatus::New) {
            state.put_volume(&volume, (node, Location::of_named_volume(&volume)), VolumeKind::Named, status, created);
        }
    }
}

impl StateChange<'_> {
    /// Assigns the named volumes that a new container writes to, and that do not exist yet, to its node.
    pub(crate) fn assign_volumes(&mut self, service: &ServiceName, revision: Revision, node: NodeId) {
        let record = self.state.services.get(service).and_then(|deployed| deployed.revisions.get(&revision));
        let Some(record) = record.filter(|_| !self.state.version.is_replay_before(ClusterVersion::V2)) else { return };
        let written = record.spec.written_volumes().map(|volume| VolumeName::of(service, volume));
        let new: Vec<_> = written.filter(|volume| self.state.current_volume(volume).is_none()).collect();
        let now = self.wall_time();
        for volume in new {
            let default_location = Location::of_named_volume(&volume);
            let is_taken =
                self.state.volumes.get(&volume).is_some_and(|record| record.has_copy(node, &default_location))
                    || self.state.volume_at(&default_location).is_some_and(|owner| *owner != volume)
                    || self.state.volume_history.locations_on_removed_nodes.contains(&default_location)
                    || self
                        .state
                        .volume_history
                        .renames_in(&volume.project)
                        .iter()
                        .any(|rename| rename.from == volume.volume);
            let location = match default_location {
                Location::Docker(name) if is_taken => {
                    Location::Docker(format!("{name}.{}", self.state.volumes_created + 1))
                }
                location => location,
            };
            self.state.put_volume(&volume, (node, location), VolumeKind::Named, VolumeStatus::New, now);
        }

        if self.state.is_pinned(service) {
            self.state.services.get_mut(service).expect("it was looked up above").data_node = Some(node);
        }
    }

    /// Keeps the mounts of a service that is about to be deleted, so that its next deploy can be compared with them.
    pub(crate) fn remember_mounts(&mut self, service: &ServiceName) {
        if self.state.version.is_replay_before(ClusterVersion::V3) {
            return;
        }

        let mut removed = std::mem::take(&mut self.state.volume_history.removed_mounts);
        if let Some(deployed) = self.state.services.get(service).filter(|deployed| deployed.settled.is_some()) {
            removed.insert(service.clone(), deployed.spec().volumes.clone());
        }

        removed.retain(|name, mounts| {
            mounts.iter().any(|mount| self.state.current_volume(&declared_name(name, &mount.source)).is_some())
        });
        self.state.volume_history.removed_mounts = removed;
    }

    /// If `service` is being removed, makes the proxies hold the requests of the services that wait for its volumes.
    pub(crate) fn hold_requests_of_waiting_writers(&mut self, service: &ServiceName) {
        let is_removed = self.state.services.get(service).is_some_and(|deployed| deployed.removal.is_some());
        if !is_removed || self.state.version.is_replay_before(ClusterVersion::V3) {
            return;
        }

        let waiting: Vec<ServiceName> = self.state.waiting_writers(service).map(|(name, _)| name.clone()).collect();
        for name in waiting {
            if let Some(rollout) = self.state.services.get_mut(&name).and_then(|deployed| deployed.rollout.as_mut()) {
                rollout.downtime_start.get_or_insert(self.at);
            }
        }
    }

    /// Like every step of a plan, this returns `None` if it refers to something that the state lacks.
    pub(crate) fn apply_volume_step(&mut self, name: &VolumeName, step: VolumeStep) -> Option<()> {
        let may_create_record =
            matches!(step, VolumeStep::Adopt { .. } | VolumeStep::Retain { .. } | VolumeStep::Copy(_));
        if !may_create_record && !self.state.volumes.contains_key(name) {
            return None;
        }

        match step {
            VolumeStep::Adopt { kind, node, location } => self.adopt_volume(name, kind, node, location),
            VolumeStep::Retain { kind, node, location, reason } => {
                if !self.state.volumes.contains_key(name) {
                    let now = self.wall_time();
                    self.state.put_volume(name, (node, location.clone()), kind, VolumeStatus::Absent, now);
                }
                self.retain_copy(name, node, location, reason);
            }
            VolumeStep::Found => self.mark_volume_found(name),
            VolumeStep::Missing => self.mark_volume_missing(name),
            VolumeStep::Release => self.release_volume(name),
            VolumeStep::Forget => {
                self.stepped_record(name).status = VolumeStatus::Absent;
                self.state.record_volume_deletion(name);
            }
            VolumeStep::Delete => mark_for_deletion(self.stepped_record(name)),
            VolumeStep::Expire { node, location } => {
                let retained = &mut self.stepped_record(name).retained;
                retained.iter_mut().find(|copy| copy.node == node && copy.location == location)?.deleting = true;
                let node = self.state.node_name(node);
                let text = format!("a retained copy of volume {name} has expired and is deleted: {location} on {node}");
                self.emit_volume_event(EventKind::VolumeRemoved, name, text);
            }
            VolumeStep::ForgetCopy { node, location } => {
                self.report_vanished_copy(name, node, &location);
                let record = self.stepped_record(name);
                record.retained.retain(|copy| copy.node != node || copy.location != location);
                record.copy_history.remove_conflict(node, &location);
            }
            VolumeStep::Standby(step) => self.apply_standby_step(name, &step)?,
            VolumeStep::Copy(step) => self.apply_copy_step(name, *step)?,
        }

        let has_no_copy = |record: &VolumeRecord| record.status == VolumeStatus::Absent && record.retained.is_empty();
        if self.state.volumes.get(name).is_some_and(has_no_copy) {
            self.state.volumes.remove(name);
        }

        self.state.update_data_nodes();
        Some(())
    }

    fn stepped_record(&mut self, name: &VolumeName) -> &mut VolumeRecord {
        self.state.volumes.get_mut(name).expect("`apply_volume_step` has checked that the record exists")
    }

    fn mark_volume_found(&mut self, name: &VolumeName) {
        let previous = std::mem::replace(&mut self.stepped_record(name).status, VolumeStatus::Ready);
        if previous == VolumeStatus::Missing {
            self.emit_volume_event(EventKind::VolumeAdopted, name, format!("volume {name} exists again"));
        }
    }

    fn mark_volume_missing(&mut self, name: &VolumeName) {
        let record = self.stepped_record(name);
        record.status = VolumeStatus::Missing;
        let (node, location) = (record.node, record.location.clone());

        let text = format!("volume {name} is missing: {} has no {location}", self.state.node_name(node));
        self.emit_volume_event(EventKind::VolumeMissing, name, text);
    }

    /// Turns the current copy into a retained one.
    fn release_volume(&mut self, name: &VolumeName) {
        let record = self.stepped_record(name);
        record.status = VolumeStatus::Absent;
        let (node, location) = (record.node, record.location.clone());

        self.retain_copy(name, node, location, RetainedReason::Replaced);
    }

    fn adopt_volume(&mut self, name: &VolumeName, kind: VolumeKind, node: NodeId, location: Location) {
        let node_name = self.state.node_name(node);
        let (event, text) = match kind.unpin_hint() {
            Some(hint) => {
                let path = kind.path().unwrap_or_default();
                let text = format!(
                    "{path} holds data ({location}) and is now volume {name}: the service stays on {node_name}, and its replica \
                     stops before the next one starts; {hint}"
                );
                (EventKind::VolumePinned, text)
            }
            None => (EventKind::VolumeAdopted, format!("volume {name} was found on {node_name} ({location})")),
        };

        let now = self.wall_time();
        self.state.put_volume(name, (node, location), kind, VolumeStatus::Ready, now);
        self.resume_backups(name);
        self.emit_volume_event(event, name, text);
    }

    fn retain_copy(&mut self, name: &VolumeName, node: NodeId, location: Location, reason: RetainedReason) {
        let since = self.wall_time();
        let expires = (reason == RetainedReason::Replaced).then(|| since + REPLACED_VOLUME_RETENTION);
        let copy_location = format!("{location} on {}", self.state.node_name(node));
        let record = self.stepped_record(name);
        let text = match expires {
            Some(expires) => format!(
                "the data of a replaced replica at {} is kept until {} and then deleted: {copy_location}, a copy of volume \
                 {name}",
                record.kind.path().unwrap_or_default(),
                expires.format_utc_minute()
            ),
            None => format!("another copy of volume {name} was found and is kept unused: {copy_location}"),
        };

        let generation = record.generation;
        record.retained.push(RetainedCopy { node, location, generation, reason, since, expires, deleting: false });
        self.emit_volume_event(EventKind::VolumeRetained, name, text);
    }

    /// The event belongs to the volume's service, so that tokens of its project see it.
    pub(crate) fn emit_volume_event(&mut self, kind: EventKind, name: &VolumeName, text: String) {
        let owner = self.state.volumes.get(name).and_then(|record| record.kind.service());
        let owner = owner.map(|service| ServiceName::new(name.project.clone(), service.clone()));
        let service = owner.or_else(|| self.state.services_using(name).pop_first());
        self.emit(kind, service.as_ref(), text);
    }
}

/// Marks all copies for deletion, except those in a conflict, which the user must resolve.
fn mark_for_deletion(record: &mut VolumeRecord) {
    if record.status != VolumeStatus::Absent {
        record.status = VolumeStatus::Deleting;
    }
    record.copy_history.selection = None;
    for copy in &mut record.retained {
        copy.deleting |= !record.copy_history.has_conflict_at(copy.node, &copy.location);
    }
}
