//! Applies a [`VolumeUpdate`], which changes the copies of a volume and selects the current one.
//!
//! A copy becomes current in a single log entry ([`VolumeUpdate::Switch`]), so a crash at any other moment leaves the
//! previous copy authoritative.

mod copies;
mod creation;
mod deletion;
mod moving;
pub(crate) mod records;
mod rename;
mod reseed;
#[cfg(test)]
mod tests;

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::state::{PlacementState, State};
use orca_model::time::Timestamp;
use orca_model::volume::command::{NewCopy, VolumeRefusal, VolumeUpdate};
use orca_model::volume::{Location, RetainedCopy, RetainedReason, UNUSED_SEED_GENERATION, VolumeKind, VolumeStatus};

pub(crate) use self::copies::record_epochs;
use crate::state_change::StateChange;

/// Protects each seeded volume (one filled from existing data before its first deploy) that a service now mounts. It gets
/// a regular generation, so that no later seed replaces it. This runs after every change, and therefore before any
/// container can write to the volume.
pub(crate) fn protect_mounted_seeds(state: &mut State) {
    let seeds =
        state.volumes.iter().filter(|(_, record)| record.generation == UNUSED_SEED_GENERATION).map(|(name, _)| name);
    let mounted: Vec<VolumeName> = seeds.filter(|name| !state.services_mounting(name).is_empty()).cloned().collect();
    for name in mounted {
        let record = state.volumes.get_mut(&name).expect("it was listed above");
        let after_retained = record.retained.iter().map(|copy| copy.generation).max().unwrap_or(0) + 1;
        record.generation = after_retained.max(record.next_generation());
    }
}

impl StateChange<'_> {
    pub(crate) fn update_volumes(&mut self, update: VolumeUpdate) -> Result<Option<CommandDetail>, Refusal> {
        match update {
            VolumeUpdate::Switch { node, copies, reason, expires } => {
                self.switch_volumes(node, copies, reason, expires)?
            }
            VolumeUpdate::Seed { volume, node, location, is_complete } => {
                return self.seed_volume(&volume, node, location, is_complete);
            }
            VolumeUpdate::Create { volume, node, location } => self.create_volume(&volume, node, location)?,
            VolumeUpdate::Delete(deletion) => self.delete_volume_copies(deletion)?,
            VolumeUpdate::DeleteUnrecorded(copy) => self.delete_unrecorded_copy(&copy)?,
            VolumeUpdate::Use(copies) => return self.use_copies(copies),
            VolumeUpdate::Rename { volume, to } => self.rename_volume(&volume, &to)?,
            VolumeUpdate::Standby { volume, epoch, request } => self.request_role_change(&volume, epoch, request)?,
            VolumeUpdate::Upgrade { service, volume, copy } => self.finish_upgrade(&service, &volume, copy)?,
            VolumeUpdate::BeginMove { id, to, destinations } => self.begin_volume_move(id, to, destinations)?,
            VolumeUpdate::StopForMove { id } => self.stop_for_volume_move(id)?,
            VolumeUpdate::FinishMove { id } => self.finish_volume_move(id)?,
            VolumeUpdate::AbortMove { id, reason } => {
                return Ok(self.abort_volume_move(id, &reason).then_some(CommandDetail::None));
            }
            VolumeUpdate::ForgetMove { id } => {
                let is_active = self.state.active_move().is_some();
                return Ok(self
                    .state
                    .volume_move
                    .take_if(|ended| ended.id == id && !is_active)
                    .map(|_| CommandDetail::None));
            }
        }

        Ok(Some(CommandDetail::None))
    }

    fn seed_volume(
        &mut self,
        volume: &VolumeName,
        node: NodeId,
        location: Location,
        is_complete: bool,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        if self.state.volumes.get(volume).is_some_and(|record| record.has_copy(node, &location)) {
            return Ok(None);
        }

        let since = self.wall_time();
        if is_complete {
            if !self.state.accepts_seed(volume) {
                return Err(VolumeRefusal::Changed(volume.clone()).into());
            }
            if self.state.active_move().is_some_and(|active| active.destinations.contains_key(volume)) {
                return Err(VolumeRefusal::MoveInProgress.into());
            }
            if self.state.is_lost_seed(volume) {
                self.replace_lost_seed(volume);
            }

            // An earlier deploy failed after this copy, and the source may have changed since.
            if let Some(record) = self.state.volumes.get_mut(volume).filter(|record| record.is_unused_seed()) {
                record.status = VolumeStatus::Absent;
                record.retained.push(RetainedCopy {
                    node: record.node,
                    location: record.location.clone(),
                    generation: UNUSED_SEED_GENERATION,
                    reason: RetainedReason::Incomplete,
                    since,
                    expires: None,
                    deleting: true,
                });
            }
            self.state.put_volume(volume, (node, location), VolumeKind::Named, VolumeStatus::Ready, since);
            self.state.volumes.get_mut(volume).expect("it was just created").generation = UNUSED_SEED_GENERATION;
            self.state.update_data_nodes();
            let text = format!("volume {volume} was created on {} from existing data", self.state.node_name(node));
            self.emit(EventKind::VolumeAdopted, None, text);
            return Ok(Some(CommandDetail::None));
        }

        if !self.state.volumes.contains_key(volume) {
            self.state.put_volume(volume, (node, location.clone()), VolumeKind::Named, VolumeStatus::Absent, since);
        }

        let record = self.state.volumes.get_mut(volume).expect("it exists or was just created");
        let generation = record.generation;
        let reason = RetainedReason::Incomplete;
        record.retained.push(RetainedCopy { node, location, generation, reason, since, expires: None, deleting: true });
        Ok(Some(CommandDetail::None))
    }

    pub(crate) fn switch_volumes(
        &mut self,
        node: NodeId,
        copies: SortedMap<VolumeName, NewCopy>,
        reason: RetainedReason,
        expires: Option<Timestamp>,
    ) -> Result<(), Refusal> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        let mut users = SortedSet::new();
        let mut abandoned = Vec::new();
        for (volume, copy) in &copies {
            let record = self.state.volumes.get(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
            if record.generation != copy.generation || record.status == VolumeStatus::Deleting {
                return Err(VolumeRefusal::Changed(volume.clone()).into());
            }
            for service in self.state.services_using(volume) {
                for (replica, placement) in
                    self.state.placements_of(&service).filter(|(_, placement)| placement.node != node)
                {
                    if self.state.nodes.get(&placement.node).is_some_and(|other| !other.dead) {
                        return Err(VolumeRefusal::InUse { volume: volume.clone(), service: service.clone() }.into());
                    }
                    abandoned.push(replica);
                }
                users.insert(service);
            }
        }

        for replica in abandoned {
            let Some(placement) = self.state.placements.get(&replica) else { continue };
            let may_have_started = !matches!(placement.state, PlacementState::Prepare | PlacementState::RunOnce { .. });
            if !(may_have_started && self.state.is_declared_exclusive(&placement.service)) {
                self.state.placements.remove(&replica);
            } else if let Some(placement) = self.state.placements.get_mut(&replica) {
                // The replica may still run on its dead node, so its successor waits.
                placement.state = PlacementState::Stop { erase: false };
            }
        }
        for service in users {
            if let Some(deployed) = self.state.services.get_mut(&service)
                && (deployed.data_node.is_some() || deployed.spec().writes_named_volume())
            {
                deployed.data_node = Some(node);
            }
        }
        let since = self.wall_time();
        for (volume, NewCopy { generation, location, previous }) in copies {
            let record = self.state.volumes.get_mut(&volume).expect("it was looked up above");
            let from = std::mem::replace(&mut record.node, node);
            let recorded = std::mem::replace(&mut record.location, location);
            if record.status != VolumeStatus::Missing {
                let location = previous.unwrap_or(recorded);
                record.retained.retain(|copy| (copy.node, &copy.location) != (from, &location));
                let copy = RetainedCopy { node: from, location, generation, reason, since, expires, deleting: false };
                record.retained.push(copy);
            }
            // An entry for the current copy would let its deletion or expiry destroy the data.
            record.retained.retain(|copy| (copy.node, &copy.location) != (node, &record.location));
            let next_generation = record.next_generation();
            record.generation = next_generation;
            record.status = VolumeStatus::Ready;
            record.standby.awaited_copies.clear();
            if from != node {
                self.state.override_pins_to_lost_nodes(&volume);
                let from = self.state.node_name(from);
                let to = self.state.node_name(node);
                let text = format!("volume {volume} is now on {to} instead of {from}, as generation {next_generation}");
                self.emit(EventKind::VolumeMoved, None, text);
            }
        }
        Ok(())
    }
}
