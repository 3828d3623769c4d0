//! Applies the steps of a PostgreSQL [standby](orca_model::postgres::standby). [`transition`] changes the volume's record, and the
//! placements follow in the same log entry, so a state never has two primaries.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::command::Refusal;
use orca_model::event::EventKind;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::postgres::standby::step::{StandbyRequest, StandbyStep};
use orca_model::postgres::standby::{AloneReason, Mode, StandbyCopy, StandbyName, StandbyRecord};
use orca_model::state::{Direction, PlacementState};
use orca_model::time::Timestamp;
use orca_model::volume::command::VolumeRefusal;
use orca_model::volume::copy_history::MovedGenerations;
use orca_model::volume::{
    Location, REPLACED_VOLUME_RETENTION, RetainedCopy, RetainedReason, VolumeRecord, VolumeStatus,
};

use crate::state_change::StateChange;

/// How long the copy of a retired standby is kept. The primary has the same data, and the next standby needs the space.
pub const RETIRED_STANDBY_RETENTION: Duration = Duration::from_secs(60 * 60);

/// The time of a log entry on both clocks.
#[derive(Debug, Clone, Copy)]
pub struct StepTime {
    pub monotonic: Timestamp,
    pub wall: Timestamp,
}

/// Applies a step to a record. Returns `None` and changes nothing if the record does not permit the step.
pub fn transition(record: &mut VolumeRecord, volume: &VolumeName, step: &StandbyStep, time: StepTime) -> Option<()> {
    if !is_permitted(record, step) {
        return None;
    }

    match step {
        StandbyStep::Create { service, node, system_id } => {
            let reason = record.standby.alone_reason;
            enter_alone(&mut record.standby, reason, time);
            let name = StandbyName::new(record.standby.epoch, time.wall);
            let location = standby_location(volume, &name);
            let copy = StandbyCopy { service: service.clone(), node: *node, location, name, has_data: false };
            record.standby.copy = Some(copy);
            record.standby.system_id = Some(*system_id);
            record.standby.generation = record.generation;
        }
        StandbyStep::MarkCopied => record.standby.copy.as_mut()?.has_data = true,
        StandbyStep::Join => enter(&mut record.standby, Mode::Joining, time),
        StandbyStep::Protect => enter(&mut record.standby, Mode::Protected, time),
        StandbyStep::BeginSwitchover { .. } => enter(&mut record.standby, Mode::Switching, time),
        StandbyStep::Detach(reason) => {
            if *reason == AloneReason::SwitchoverFailed {
                record.standby.switchover_failed_at = Some(time.monotonic);
            }
            enter_alone(&mut record.standby, *reason, time);
        }
        StandbyStep::Retire { .. } => retire(record, RETIRED_STANDBY_RETENTION, time),
        StandbyStep::FinishSwitchover => {
            let previous = promote(record, AloneReason::Switchover, time)?;
            record.standby.copy =
                Some(StandbyCopy { name: StandbyName::new(record.standby.epoch, time.wall), ..previous });
        }
        StandbyStep::FailOver { .. } => {
            replace_primary(record, AloneReason::Failover, Some(time.wall + REPLACED_VOLUME_RETENTION), time)?;
        }
        StandbyStep::ForcePromotion if record.standby.copy_to_force(&record.location).is_none() => {
            record.standby.awaited_copies.clear()
        }
        // Only the old copy may have some acknowledged commits, so it never expires.
        StandbyStep::ForcePromotion => {
            replace_primary(record, AloneReason::ForcedPromotion, None, time)?;
            record.standby.awaited_copies.clear();
        }
        StandbyStep::Confirm { location } => {
            record.standby.awaited_copies.retain(|awaited| awaited != location);
            // The label of a standby's copy only prevents its adoption. A user may select it if the primary's is lost.
            for copy in record.retained.iter_mut().filter(|copy| copy.location == *location) {
                copy.reason = RetainedReason::Superseded;
            }
        }
    }
    Some(())
}

/// Prepares a record from a restored cluster state, which may predate any number of promotions.
pub fn await_copies(record: &mut VolumeRecord, wall_time: Timestamp) {
    if record.standby.is_empty() {
        return;
    }

    invalidate_roles(record, wall_time);
    // The standby's node is not a member of the restored cluster.
    record.standby.copy = None;
    record.standby.system_id = None;
}

/// Ends the protection of a record that may be outdated, and lets nothing start until both copies are reported.
fn invalidate_roles(record: &mut VolumeRecord, wall_time: Timestamp) {
    let standby = &mut record.standby;
    if let Some(copy) = &standby.copy {
        standby.awaited_copies = vec![record.location.clone(), copy.location.clone()];
    }

    // The epochs after the saved one may have been used. They increase less than once a second on average.
    standby.epoch = (standby.epoch + 1).max(wall_time.0 / 1000);
    standby.mode = Mode::Alone;
    standby.alone_reason = AloneReason::StandbyLost;
}

impl StateChange<'_> {
    pub(crate) fn apply_standby_step(&mut self, volume: &VolumeName, step: &StandbyStep) -> Option<()> {
        let time = self.step_time();
        let record = self.state.volumes.get_mut(volume)?;
        let before = record.clone();
        transition(record, volume, step, time)?;

        let copy = before.standby.copy.as_ref().or(record.standby.copy.as_ref());
        let service = copy.map(|copy| ServiceName::new(volume.project.clone(), copy.service.clone()));
        let has_new_primary = record.generation != before.generation;
        let has_standby = record.standby.copy.is_some();
        match &service {
            Some(service) if has_new_primary => {
                self.record_replaced_primary(service, &before.standby);
                self.promote_replica(service);
            }
            Some(service) if !has_standby => self.stop_standby_replica(service),
            Some(_) | None => {}
        }

        if let Some((kind, text)) = self.describe_standby_step(volume, &before, step) {
            match &service {
                Some(service) => self.emit(kind, Some(service), text),
                None => self.emit_volume_event(kind, volume, text),
            }
        }
        if has_new_primary {
            self.resume_backups(volume);
        }
        Some(())
    }

    pub(crate) fn request_role_change(
        &mut self,
        volume: &VolumeName,
        epoch: u64,
        request: StandbyRequest,
    ) -> Result<(), Refusal> {
        let record = self.state.volumes.get(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
        let (step, mut reason) = match request {
            StandbyRequest::Switchover => {
                let step = StandbyStep::BeginSwitchover { reason: "a user requested it".to_owned() };
                (step, "its standby may lack commits; try again when `orca status` shows that the data is protected")
            }
            StandbyRequest::ForcePromotion => {
                (StandbyStep::ForcePromotion, "no standby has a complete copy; `orca status` shows its progress")
            }
        };

        if record.standby.epoch != epoch {
            reason = "the roles have changed in the meantime; check `orca status` and try again";
        } else if self.apply_standby_step(volume, &step).is_some() {
            self.state.update_data_nodes();
            return Ok(());
        }
        Err(VolumeRefusal::Standby { volume: volume.clone(), reason: reason.to_owned() }.into())
    }

    /// Retires each standby whose primary's data was replaced or deleted, or whose node was removed. This runs after
    /// every change, so no command can leave a standby that follows other data.
    pub(crate) fn retire_obsolete_standbys(&mut self) {
        let obsolete = self.state.volumes.iter().filter(|(_, record)| record.standby.system_id.is_some());
        let obsolete = obsolete.filter_map(|(volume, record)| {
            let reason = if matches!(record.status, VolumeStatus::Deleting | VolumeStatus::Absent) {
                "the volume is deleted"
            } else if record.standby.generation != record.generation {
                "the volume's data was replaced or moved"
            } else {
                record.standby.copy.as_ref().filter(|copy| !self.state.nodes.contains_key(&copy.node))?;
                "its node was removed"
            };
            Some((volume.clone(), reason))
        });

        let time = self.step_time();
        for (volume, reason) in Vec::from_iter(obsolete) {
            let record = self.state.volumes.get_mut(&volume).expect("it was listed above");
            let copy = record.standby.copy.clone();
            retire(record, REPLACED_VOLUME_RETENTION, time);

            let Some(copy) = copy else { continue };
            let service = ServiceName::new(volume.project.clone(), copy.service.clone());
            self.stop_standby_replica(&service);
            let text = self.describe_retirement(&volume, &copy, reason);
            self.emit(EventKind::StandbyChanged, Some(&service), text);
        }
    }

    /// Stops each pair after `orca recover`, whose log may lack any number of role changes. A replica that stops gets no
    /// role, so an outdated one neither releases commits nor demotes a promoted standby.
    pub(crate) fn stop_pairs_after_recovery(&mut self) {
        let wall_time = self.wall_time();
        let pairs = self.state.volumes.iter().filter_map(|(volume, record)| {
            let service = ServiceName::new(volume.project.clone(), record.standby.copy.as_ref()?.service.clone());
            Some((volume.clone(), service))
        });

        for (volume, service) in Vec::from_iter(pairs) {
            invalidate_roles(self.state.volumes.get_mut(&volume).expect("it was listed above"), wall_time);
            // Without a standby replica, this only stops the others.
            self.stop_standby_replica(&service);
            self.promote_replica(&service);

            let text = "the database stops until both of its copies are found, because its roles may be outdated";
            self.emit(EventKind::StandbyLost, Some(&service), text.to_owned());
        }
    }

    fn step_time(&self) -> StepTime {
        StepTime { monotonic: self.at, wall: self.wall_time() }
    }

    /// Records in a rollout that a standby of its revision replaces the primary. The downtime began with the switchover.
    fn record_replaced_primary(&mut self, service: &ServiceName, before: &StandbyRecord) {
        let primary = self.state.primary_replica(service).map(|(_, placement)| placement.revision);
        let standby = self.state.standby_replica(service).map(|(_, placement)| placement.revision);
        let Some(deployed) = self.state.services.get_mut(service) else { return };

        let is_update = standby == Some(deployed.template()) && primary != standby;
        if let Some(rollout) = &mut deployed.rollout
            && is_update
            && rollout.direction == Direction::Forward
        {
            rollout.replaced += 1;
            rollout.downtime_start.get_or_insert(if before.mode == Mode::Switching { before.since } else { self.at });
        }
    }

    /// Makes the standby replica the serving one, and stops those that would use the old primary's copy.
    fn promote_replica(&mut self, service: &ServiceName) {
        let replicas: Vec<ReplicaId> = self.state.placements_of(service).map(|(replica, _)| replica).collect();
        for replica in replicas {
            let placement = self.state.placements.get_mut(&replica).expect("it was listed above");
            match placement.state {
                PlacementState::Standby => {
                    placement.state = PlacementState::Serve;
                    placement.since = self.at;
                }
                PlacementState::Serve | PlacementState::Prepare | PlacementState::Drain { .. } => {
                    placement.state = PlacementState::Stop { erase: false };
                }
                PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => {}
            }
        }
    }

    fn stop_standby_replica(&mut self, service: &ServiceName) {
        if let Some((replica, _)) = self.state.standby_replica(service) {
            let placement = self.state.placements.get_mut(&replica).expect("it was just found");
            placement.state = PlacementState::Stop { erase: false };
        }
    }

    /// The event of a step that has changed the record `before` into the current one.
    fn describe_standby_step(
        &self,
        volume: &VolumeName,
        before: &VolumeRecord,
        step: &StandbyStep,
    ) -> Option<(EventKind, String)> {
        let record = self.state.volumes.get(volume)?;
        let primary = self.state.node_name(before.node);
        if *step == StandbyStep::ForcePromotion && record.generation == before.generation {
            let text = format!("volume {volume} uses its copy on {primary}, although the other copy may be newer");
            return Some((EventKind::PrimaryChanged, text));
        }

        let copy = before.standby.copy.as_ref().or(record.standby.copy.as_ref())?;
        let standby = self.state.node_name(copy.node);

        Some(match step {
            StandbyStep::MarkCopied | StandbyStep::Join | StandbyStep::Confirm { .. } => return None,
            StandbyStep::Create { .. } => {
                (EventKind::StandbyChanged, format!("a standby is being created on {standby}"))
            }
            StandbyStep::Protect => {
                (EventKind::StandbyProtected, format!("the standby on {standby} has every acknowledged commit"))
            }
            StandbyStep::Detach(AloneReason::SwitchoverFailed) => {
                let text =
                    format!("the switchover to {standby} was abandoned; the primary on {primary} continues alone");
                (EventKind::StandbyLost, text)
            }
            StandbyStep::Detach(AloneReason::StandbyLost) => {
                // A standby that fails to join has protected nothing, and may fail every few seconds.
                let text = format!("commits no longer wait for the standby on {standby}; only {primary} has new ones");
                return before.standby.mode.is_protected().then_some((EventKind::StandbyLost, text));
            }
            StandbyStep::Detach(_) => {
                (EventKind::StandbyChanged, format!("commits no longer wait for the standby on {standby}, which stops"))
            }
            StandbyStep::Retire { reason } => {
                (EventKind::StandbyChanged, self.describe_retirement(volume, copy, reason))
            }
            StandbyStep::BeginSwitchover { reason } => {
                (EventKind::StandbyChanged, format!("switching over from {primary} to {standby}, because {reason}"))
            }
            StandbyStep::FinishSwitchover => {
                (EventKind::PrimaryChanged, format!("the primary is now on {standby} instead of {primary}"))
            }
            StandbyStep::FailOver { reason } => {
                let kept = self.describe_retention(record.retained_copy(before.node, &before.location));
                let text = format!("the primary is now on {standby} instead of {primary}, because {reason}{kept}");
                (EventKind::PrimaryChanged, text)
            }
            StandbyStep::ForcePromotion => {
                let kept = self.describe_retention(record.retained_copy(before.node, &before.location));
                let text =
                    format!("the standby on {standby} was promoted by force, and may lack commits of {primary}{kept}");
                (EventKind::PrimaryChanged, text)
            }
        })
    }

    fn describe_retirement(&self, volume: &VolumeName, copy: &StandbyCopy, reason: &str) -> String {
        let retained =
            self.state.volumes.get(volume).and_then(|record| record.retained_copy(copy.node, &copy.location));
        let kept = self.describe_retention(retained);
        format!("the standby on {} is removed, because {reason}{kept}", self.state.node_name(copy.node))
    }

    /// A clause that announces the expiry of a copy. It is empty if no copy is kept.
    fn describe_retention(&self, copy: Option<&RetainedCopy>) -> String {
        let Some(copy) = copy.filter(|copy| !copy.deleting) else { return String::new() };
        let until = copy.expires.map_or_else(|| "you delete it".to_owned(), Timestamp::format_utc_minute);
        format!("; {} is kept until {until}", self.state.describe_copy(copy.node, &copy.location))
    }
}

fn is_permitted(record: &VolumeRecord, step: &StandbyStep) -> bool {
    let StandbyRecord { mode, copy, awaited_copies, .. } = &record.standby;
    let has_data = copy.as_ref().is_some_and(|copy| copy.has_data);
    match step {
        StandbyStep::Create { node, .. } => copy.is_none() && awaited_copies.is_empty() && *node != record.node,
        StandbyStep::MarkCopied | StandbyStep::Retire { .. } => copy.is_some(),
        StandbyStep::Join => *mode == Mode::Alone && has_data,
        StandbyStep::Protect => *mode == Mode::Joining,
        StandbyStep::Detach(_) => *mode != Mode::Alone,
        StandbyStep::BeginSwitchover { .. } => *mode == Mode::Protected,
        StandbyStep::FinishSwitchover => *mode == Mode::Switching,
        StandbyStep::FailOver { .. } => mode.is_protected(),
        StandbyStep::ForcePromotion => has_data || !awaited_copies.is_empty(),
        StandbyStep::Confirm { location } => awaited_copies.contains(location),
    }
}

fn enter(record: &mut StandbyRecord, mode: Mode, time: StepTime) {
    record.epoch += 1;
    record.mode = mode;
    record.since = time.monotonic;
}

fn enter_alone(record: &mut StandbyRecord, reason: AloneReason, time: StepTime) {
    enter(record, Mode::Alone, time);
    record.alone_reason = reason;
}

/// Each standby gets a new Docker volume, so it never starts on the data of an earlier one.
fn standby_location(volume: &VolumeName, name: &StandbyName) -> Location {
    let (Location::Docker(base) | Location::Host(base)) = Location::of_named_volume(volume);
    Location::Docker(format!("{base}.{name}"))
}

fn retire(record: &mut VolumeRecord, retention: Duration, time: StepTime) {
    let was_protected = record.standby.mode.is_protected();
    let reason = if was_protected { AloneReason::Maintenance } else { record.standby.alone_reason };
    enter_alone(&mut record.standby, reason, time);
    record.standby.system_id = None;

    // An entry for a copy that has become current would let its expiry destroy the data.
    let copy = record.standby.copy.take();
    let Some(copy) = copy.filter(|copy| !record.has_copy(copy.node, &copy.location)) else {
        return;
    };
    let deleting = !copy.has_data || record.status == VolumeStatus::Deleting;
    record.retained.push(RetainedCopy {
        node: copy.node,
        location: copy.location,
        generation: record.standby.generation,
        reason: if copy.has_data { RetainedReason::Superseded } else { RetainedReason::Incomplete },
        since: time.wall,
        expires: (!deleting).then(|| time.wall + retention),
        deleting,
    });
}

/// Makes the standby's copy the current one, and returns the previous one.
fn promote(record: &mut VolumeRecord, reason: AloneReason, time: StepTime) -> Option<StandbyCopy> {
    let mut copy = record.standby.copy.take()?;
    std::mem::swap(&mut record.node, &mut copy.node);
    std::mem::swap(&mut record.location, &mut copy.location);
    record.status = VolumeStatus::Ready;

    // After `orca recover`, the copy may be retained as a conflict. Deleting that entry would destroy the data.
    record.retained.retain(|retained| (retained.node, &retained.location) != (record.node, &record.location));
    let history = &mut record.copy_history;
    if let Some(conflict) = history.conflicts.iter().find(|other| other.is_at(record.node, &record.location)).cloned() {
        history.merge_epochs(&conflict.label);
        history.remove_conflict(conflict.node, &conflict.location);
    }

    // The WAL archive continues, unless it may have commits that the new primary lacks.
    let first = record.data_generation();
    record.generation = record.next_generation();
    if record.standby.mode.is_protected() {
        record.copy_history.moves = Some(MovedGenerations { first, last: record.generation });
    }

    enter_alone(&mut record.standby, reason, time);
    record.standby.generation = record.generation;
    Some(copy)
}

/// Promotes the standby and retains the old primary's copy, which may have WAL that the standby never received.
fn replace_primary(
    record: &mut VolumeRecord,
    reason: AloneReason,
    expires: Option<Timestamp>,
    time: StepTime,
) -> Option<()> {
    let generation = record.generation;
    let is_missing = record.status == VolumeStatus::Missing;
    let StandbyCopy { node, location, .. } = promote(record, reason, time)?;

    if !is_missing {
        let reason = RetainedReason::Superseded;
        record.retained.push(RetainedCopy {
            node,
            location,
            generation,
            reason,
            since: time.wall,
            expires,
            deleting: false,
        });
    }
    Some(())
}
