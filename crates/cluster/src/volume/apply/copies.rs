//! Changes which copy of a volume is current, for `orca volume use` and for the leader's
//! [steps](crate::volume::copies), and records each change as an epoch.
//!
//! A selected copy is first stored in the record. The planner then stops the services, and a later step completes the
//! switch, so any leader can finish it. The replaced copy is retained without an expiry.

use orca_model::backup::VolumeName;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::command::VolumeRefusal;
use orca_model::volume::copy_history::Selection;
use orca_model::volume::label::{CopyAddress, CopyId, CopyRole, Epoch, LabelledCopy};
use orca_model::volume::step::CopyStep;
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeKind, VolumeRecord, VolumeStatus};

use crate::state_change::StateChange;

/// Starts an epoch for each volume whose generation has changed. This runs after every change, so it covers every
/// command that makes a copy current.
pub(crate) fn record_epochs(state: &mut State, now: Timestamp) {
    if state.version.is_replay_before(ClusterVersion::V3) {
        return;
    }

    let changed = state.volumes.iter().filter(|(_, record)| {
        record.status != VolumeStatus::Absent
            && record.copy_history.epochs.last().is_none_or(|epoch| epoch.generation != record.generation)
    });
    let changed: Vec<(VolumeName, String)> =
        changed.map(|(name, record)| (name.clone(), state.plain_node_name(record.node))).collect();

    for (name, node) in changed {
        let record = state.volumes.get_mut(&name).expect("it was listed above");
        let history = &mut record.copy_history;
        let since = if history.epochs.is_empty() { record.created } else { now };

        // A restore replaces the data whose absence a superseded copy has revealed. Other conflicts remain.
        for conflict in std::mem::take(&mut history.conflicts) {
            match conflict.label.role {
                CopyRole::Current => history.conflicts.push(conflict),
                CopyRole::Superseded | CopyRole::Incomplete => history.merge_epochs(&conflict.label),
            }
        }
        history.is_blocked = false;
        history.selection = None;
        history.push_epoch(Epoch { generation: record.generation, since, node });
    }
}

impl StateChange<'_> {
    /// `orca volume use`. A copy that no record names is one that the proposer has found in a report.
    pub(super) fn use_copies(&mut self, copies: Vec<CopyAddress>) -> Result<Option<CommandDetail>, Refusal> {
        let mut changed = Vec::new();
        for copy in copies {
            self.check_copy_available(&copy)?;
            let is_unchanged = self.state.volumes.get(&copy.volume).is_some_and(|record| {
                let history = &record.copy_history;
                match &history.selection {
                    Some(selection) => selection.node == copy.node && selection.location == copy.location,
                    None => {
                        record.is_current_copy(copy.node, &copy.location)
                            && history.conflicts.is_empty()
                            && record.standby.awaited_copies.is_empty()
                    }
                }
            });
            if !is_unchanged {
                changed.push(copy);
            }
        }

        let detail = (!changed.is_empty()).then_some(CommandDetail::None);
        for copy in changed {
            self.record_unlabelled_copy(&copy);
            self.select_copy(&copy.volume, Selection { node: copy.node, location: copy.location, adopted_label: None });
        }
        self.state.update_data_nodes();
        Ok(detail)
    }

    pub(super) fn delete_unrecorded_copy(&mut self, copy: &CopyAddress) -> Result<(), Refusal> {
        self.check_copy_available(copy)?;
        if self.state.volumes.values().any(|record| record.has_copy(copy.node, &copy.location)) {
            return Err(VolumeRefusal::Changed(copy.volume.clone()).into());
        }

        self.record_unlabelled_copy(copy);
        let record = self.state.volumes.get_mut(&copy.volume).expect("it was just recorded");
        let retained = record.retained.last_mut().expect("it was just recorded");
        retained.reason = RetainedReason::Incomplete;
        retained.deleting = true;

        let text = format!(
            "a copy of volume {} removed: {}",
            copy.volume,
            self.state.describe_copy(copy.node, &copy.location)
        );
        self.emit(EventKind::VolumeRemoved, None, text);
        Ok(())
    }

    pub(crate) fn apply_copy_step(&mut self, name: &VolumeName, step: CopyStep) -> Option<()> {
        match step {
            CopyStep::Retain(copy) => self.retain_reported_copy(name, &copy),
            CopyStep::RecordConflict { copy, blocks } => self.record_conflict(name, copy, blocks),
            CopyStep::Adopt(copy) => {
                self.record_labelled_copy(name, &copy);
                let selection = Selection { node: copy.node, location: copy.location, adopted_label: Some(copy.label) };
                self.select_copy(name, selection);
            }
            CopyStep::Switch => {
                let selection = self.state.volumes.get_mut(name)?.copy_history.selection.take()?;
                self.switch_copy(name, selection);
            }
            CopyStep::Cancel => {
                let selection = self.state.volumes.get_mut(name)?.copy_history.selection.take()?;
                let copy = self.state.describe_copy(selection.node, &selection.location);
                let text = format!("volume {name} keeps its current copy, because {copy} no longer exists");
                self.emit_volume_event(EventKind::VolumeMoveFailed, name, text);
            }
            CopyStep::Finish => self.state.volumes.get_mut(name)?.copy_history.switched_at = None,
        }
        Some(())
    }

    /// Reports a retained copy that was deleted outside Orca.
    pub(crate) fn report_vanished_copy(&mut self, name: &VolumeName, node: NodeId, location: &Location) {
        let retained = self.state.volumes.get(name).and_then(|record| record.retained_copy(node, location));
        if !self.state.version.is_replay_before(ClusterVersion::V3) && retained.is_some_and(|copy| !copy.deleting) {
            let copy = self.state.describe_copy(node, location);
            let text = format!("a retained copy of volume {name} was deleted outside Orca: {copy}");
            self.emit_volume_event(EventKind::VolumeRemoved, name, text);
        }
    }

    /// Ends the wait for a restore that a snapshot restore has announced, because the volume has its data again.
    pub(crate) fn resume_backups(&mut self, name: &VolumeName) {
        let is_lost = self.state.backups.volumes.get(name).is_some_and(|backups| backups.lost);
        if is_lost && !self.state.version.is_replay_before(ClusterVersion::V3) {
            self.clear_backup_failure(name);
        }
    }

    pub(super) fn clear_backup_failure(&mut self, name: &VolumeName) {
        if let Some(backups) = self.state.backups.volumes.get_mut(name) {
            backups.lost = false;
            backups.failure = None;
        }
    }

    fn check_copy_available(&self, copy: &CopyAddress) -> Result<(), Refusal> {
        if !self.state.nodes.contains_key(&copy.node) {
            return Err(Refusal::NoNode(copy.node));
        }
        if let Some(operation) = self.state.operation_holding(&copy.volume) {
            return Err(VolumeRefusal::Held { volume: copy.volume.clone(), operation }.into());
        }

        let is_deleting = self.state.volumes.get(&copy.volume).is_some_and(|record| {
            record.status == VolumeStatus::Deleting
                || record.retained_copy(copy.node, &copy.location).is_some_and(|retained| retained.deleting)
        });
        if is_deleting { Err(VolumeRefusal::Changed(copy.volume.clone()).into()) } else { Ok(()) }
    }

    fn retain_reported_copy(&mut self, name: &VolumeName, copy: &LabelledCopy) {
        let record = self.record_labelled_copy(name, copy);
        if !record.includes(&copy.label) {
            // The copy may be of a deleted volume of the same name, whose epochs must not displace the current one.
            let has_current_copy = record.status != VolumeStatus::Absent;
            let current_epoch = record.copy_history.epochs.last().filter(|_| has_current_copy).cloned();
            record.copy_history.merge_epochs(&copy.label);
            if let Some(epoch) = current_epoch {
                record.copy_history.push_epoch(epoch);
            }
        }
        record.copy_history.remove_conflict(copy.node, &copy.location);

        let copy = self.state.describe_copy(copy.node, &copy.location);
        let text = format!("another copy of volume {name} was found and is kept unused: {copy}");
        self.emit_volume_event(EventKind::VolumeRetained, name, text);
    }

    fn record_conflict(&mut self, name: &VolumeName, copy: LabelledCopy, blocks: bool) {
        let text = format!(
            "{} shows changes to volume {name} that the cluster state lacks; all copies are kept until you select one \
             with `orca volume use`",
            self.state.describe_copy(copy.node, &copy.location)
        );

        let record = self.state.volumes.get_mut(name);
        if let Some(record) = record.filter(|record| record.status == VolumeStatus::Deleting)
            && record.is_current_copy(copy.node, &copy.location)
        {
            record.status = VolumeStatus::Absent;
        }

        let history = &mut self.record_labelled_copy(name, &copy).copy_history;
        history.conflicts.push(copy);
        history.is_blocked |= blocks;
        self.emit_volume_event(EventKind::VolumeMissing, name, text);
    }

    /// Retains a reported copy without an expiry, unless it is the current one. Returns the volume's record.
    fn record_labelled_copy(&mut self, name: &VolumeName, copy: &LabelledCopy) -> &mut VolumeRecord {
        let since = self.wall_time();
        if !self.state.volumes.contains_key(name) {
            let address = (copy.node, copy.location.clone());
            self.state.put_volume(name, address, copy.label.kind.clone(), VolumeStatus::Absent, since);
        }

        let record = self.state.volumes.get_mut(name).expect("it exists or was just created");
        if record.is_current_copy(copy.node, &copy.location) {
            return record;
        }

        // A machine that rejoins has a new node ID, so the record may list the copy under a removed node.
        let generation = copy.label.generation;
        let nodes = &self.state.nodes;
        let duplicates = record.retained.iter().filter(|retained| {
            let has_rejoined = !nodes.contains_key(&retained.node) && retained.generation == generation;
            retained.location == copy.location && (retained.node == copy.node || has_rejoined)
        });
        let duplicate_nodes: Vec<NodeId> = duplicates.map(|retained| retained.node).collect();
        record
            .retained
            .retain(|retained| retained.location != copy.location || !duplicate_nodes.contains(&retained.node));

        let reason = match copy.label.role {
            CopyRole::Current | CopyRole::Superseded => RetainedReason::Superseded,
            CopyRole::Incomplete => RetainedReason::Incomplete,
        };
        let location = copy.location.clone();
        record.retained.push(RetainedCopy {
            node: copy.node,
            location,
            generation,
            reason,
            since,
            expires: None,
            deleting: false,
        });
        record
    }

    /// Retains a copy that no record names. Its generation is unknown.
    fn record_unlabelled_copy(&mut self, copy: &CopyAddress) {
        let since = self.wall_time();
        if !self.state.volumes.contains_key(&copy.volume) {
            let address = (copy.node, copy.location.clone());
            self.state.put_volume(&copy.volume, address, VolumeKind::Named, VolumeStatus::Absent, since);
        }

        let record = self.state.volumes.get_mut(&copy.volume).expect("it exists or was just created");
        if !record.has_copy(copy.node, &copy.location) {
            record.retained.push(superseded_copy(copy.node, copy.location.clone(), 0, since));
        }
    }

    /// Switches immediately if no container has to stop.
    fn select_copy(&mut self, name: &VolumeName, selection: Selection) {
        let record = self.state.volumes.get_mut(name).expect("the selected copy was recorded");
        if record.status == VolumeStatus::Absent || record.is_current_copy(selection.node, &selection.location) {
            record.copy_history.selection = None;
            self.switch_copy(name, selection);
            return;
        }

        for copy in &mut record.retained {
            if copy.node == selection.node && copy.location == selection.location {
                copy.expires = None;
            }
        }
        record.copy_history.selection = Some(selection);
    }

    fn switch_copy(&mut self, name: &VolumeName, selection: Selection) {
        let Selection { node, location, adopted_label } = selection;
        let now = self.wall_time();
        let copy = self.state.describe_copy(node, &location);
        let record = self.state.volumes.get_mut(name).expect("the selected copy was recorded");

        let is_moving = !record.is_current_copy(node, &location);
        let has_previous_data = match record.status {
            VolumeStatus::New | VolumeStatus::Ready => true,
            VolumeStatus::Lost => adopted_label.is_none() || record.location != location,
            VolumeStatus::Missing | VolumeStatus::Deleting | VolumeStatus::Absent => false,
        };
        let previous_id = (is_moving && has_previous_data).then(|| CopyId::new(record.node, &record.location));
        if previous_id.is_some() {
            record.retained.push(superseded_copy(record.node, record.location.clone(), record.generation, now));
        }

        record.retained.retain(|retained| retained.node != node || retained.location != location);
        record.node = node;
        record.location = location;
        let previous_status = std::mem::replace(&mut record.status, VolumeStatus::Ready);
        record.copy_history.switched_at = is_moving.then_some(now);

        let is_adopted = adopted_label.is_some();
        if let Some(label) = adopted_label {
            if previous_status == VolumeStatus::Absent {
                record.kind.clone_from(&label.kind);
            }
            record.id = label.id;
            record.created = label.created;
            record.generation = label.generation;
            record.copy_history.merge_epochs(&label);
            record.copy_history.conflicts.retain(|conflict| !label.includes(&conflict.label));
            self.state.volumes_created = self.state.volumes_created.max(label.id.0);
        } else {
            record.generation = record.next_generation();
            record.standby.awaited_copies.clear();
            for conflict in std::mem::take(&mut record.copy_history.conflicts) {
                record.copy_history.merge_epochs(&conflict.label);
            }
        }
        record.copy_history.is_blocked = !record.copy_history.conflicts.is_empty();

        let kept = previous_id.map(|id| format!("; the previous copy is kept as {id}")).unwrap_or_default();
        let verb = if is_adopted { "was found in" } else { "now uses" };
        let text = format!("volume {name} {verb} {copy}, as generation {}{kept}", record.generation);
        self.emit_volume_event(EventKind::VolumeAdopted, name, text);
        self.resume_backups(name);
        if is_adopted {
            self.cancel_deletion_with_services(name);
        }
    }

    /// A removal that an outdated state still has pending was requested for older data.
    fn cancel_deletion_with_services(&mut self, name: &VolumeName) {
        for service in self.state.services_using(name) {
            if let Some(removal) = self.state.services.get_mut(&service).and_then(|deployed| deployed.removal.as_mut())
            {
                removal.volumes = false;
            }
        }
    }
}

pub(super) fn superseded_copy(node: NodeId, location: Location, generation: u32, since: Timestamp) -> RetainedCopy {
    RetainedCopy {
        node,
        location,
        generation,
        reason: RetainedReason::Superseded,
        since,
        expires: None,
        deleting: false,
    }
}
