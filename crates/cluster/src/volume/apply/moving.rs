//! The steps of a volume move. Each one checks, when it is applied, that no other change has invalidated the copy.

use orca_model::backup::{FAILURE_MESSAGE_LENGTH_MAX, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::volume::moving::VolumeGroup;
use orca_model::volume::command::{NewCopy, VolumeRefusal};
use orca_model::volume::copy_history::MovedGenerations;
use orca_model::volume::moving::{Destination, VolumeMove, VolumeMovePhase};
use orca_model::volume::{RetainedCopy, RetainedReason, VolumeStatus};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn begin_volume_move(
        &mut self,
        id: u64,
        to: NodeId,
        destinations: SortedMap<VolumeName, Destination>,
    ) -> Result<(), Refusal> {
        if self.state.active_move().is_some() {
            return Err(VolumeRefusal::MoveInProgress.into());
        }
        if !self.state.nodes.contains_key(&to) {
            return Err(Refusal::NoNode(to));
        }

        for (volume, Destination { generation, location }) in &destinations {
            let record = self.state.volumes.get(volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
            let is_taken = record.retained.iter().any(|copy| copy.node == to && copy.location == *location);
            if record.generation != *generation || record.status != VolumeStatus::Ready || record.node == to || is_taken
            {
                return Err(VolumeRefusal::Changed(volume.clone()).into());
            }
        }

        let phase = VolumeMovePhase::Copying;
        let stopped = self.state.restarting_after_move();
        let interrupted_by = None;
        self.state.volume_move = Some(VolumeMove { id, to, destinations, phase, stopped, interrupted_by });
        Ok(())
    }

    pub(super) fn stop_for_volume_move(&mut self, id: u64) -> Result<(), Refusal> {
        let (mut volume_move, group) = self.checked_move(id, VolumeMovePhase::Copying)?;
        for service in group.services {
            // A service that is stopped already stays stopped, and one that is being removed stops anyway.
            if let Ok(Some(_)) = self.set_stopped(&service, true) {
                volume_move.stopped.insert(service);
            }
        }
        self.state.volume_move = Some(VolumeMove { phase: VolumeMovePhase::FinalCopy, ..volume_move });
        Ok(())
    }

    pub(super) fn finish_volume_move(&mut self, id: u64) -> Result<(), Refusal> {
        let (volume_move, _) = self.checked_move(id, VolumeMovePhase::FinalCopy)?;
        if let Some(service) = volume_move.interrupted_by {
            return Err(VolumeRefusal::Interrupted(service).into());
        }

        let mut copies = SortedMap::new();
        for (volume, Destination { generation, location }) in volume_move.destinations {
            if let Some(service) = self
                .state
                .services_using(&volume)
                .into_iter()
                .find(|service| self.state.placements_of(service).next().is_some())
            {
                return Err(VolumeRefusal::InUse { volume, service }.into());
            }
            copies.insert(volume, NewCopy { generation, location, previous: None });
        }

        let archived = copies.keys().filter_map(|volume| Some((volume.clone(), self.state.wal_archiving_of(volume)?)));
        let archived = Vec::from_iter(archived);

        self.switch_volumes(volume_move.to, copies, RetainedReason::Superseded, None)?;
        // A moved database continues its WAL archive.
        for (volume, archiving) in archived {
            let record = self.state.volumes.get_mut(&volume).expect("it was just switched");
            record.copy_history.moves =
                Some(MovedGenerations { first: archiving.source.generation, last: record.generation });
        }
        self.end_volume_move();
        Ok(())
    }

    /// Aborts the move and marks its incomplete copies for deletion. Returns whether a move with this ID was active.
    pub(super) fn abort_volume_move(&mut self, id: u64, cause: &str) -> bool {
        let Some(volume_move) = self.state.active_move().filter(|volume_move| volume_move.id == id).cloned() else {
            return false;
        };
        let node = volume_move.to;
        let since = self.wall_time();
        for (volume, Destination { generation, location }) in volume_move.destinations.clone() {
            let Some(record) = self.state.volumes.get_mut(&volume) else { continue };
            if (record.node, &record.location) != (node, &location) {
                record.retained.retain(|copy| (copy.node, &copy.location) != (node, &location));
                record.retained.push(RetainedCopy {
                    node,
                    location,
                    generation,
                    reason: RetainedReason::Incomplete,
                    since,
                    expires: None,
                    deleting: true,
                });
            }
        }

        let volumes: Vec<String> = volume_move.destinations.keys().map(ToString::to_string).collect();
        let cause: String = cause.chars().take(FAILURE_MESSAGE_LENGTH_MAX).collect();
        let text = format!("cannot move {} to {}: {cause}", volumes.join(", "), self.state.node_name(volume_move.to));
        self.emit(EventKind::VolumeMoveFailed, None, text);
        self.end_volume_move();
        true
    }

    fn end_volume_move(&mut self) {
        let Some(volume_move) = self.state.volume_move.take() else { return };
        for service in &volume_move.stopped {
            // It is refused only for a service that was removed meanwhile.
            let _ = self.set_stopped(service, false);
        }
        self.state.volume_move = Some(VolumeMove { phase: VolumeMovePhase::Ended, ..volume_move });
    }

    /// The move, if it is in this phase and still covers exactly the current data of its services.
    fn checked_move(&self, id: u64, phase: VolumeMovePhase) -> Result<(VolumeMove, VolumeGroup), VolumeRefusal> {
        let volume_move =
            self.state.volume_move.as_ref().filter(|volume_move| volume_move.id == id && volume_move.phase == phase);
        let volume_move = volume_move.ok_or(VolumeRefusal::MoveEnded)?;
        for (volume, Destination { generation, .. }) in &volume_move.destinations {
            let record = self.state.volumes.get(volume);
            let is_unchanged =
                record.is_some_and(|record| record.generation == *generation && record.status == VolumeStatus::Ready);
            if !is_unchanged {
                return Err(VolumeRefusal::Changed(volume.clone()));
            }
        }

        let group = self.state.volume_group(volume_move.destinations.keys());
        match group.volumes.iter().find(|volume| !volume_move.destinations.contains_key(volume)) {
            Some(volume) => Err(VolumeRefusal::Added(volume.clone())),
            None => Ok((volume_move.clone(), group)),
        }
    }

    /// Starts or stops a service for a user. During the final copy a start is refused, and a stop outlasts the move.
    pub(crate) fn request_stopped(
        &mut self,
        service: &ServiceName,
        stopped: bool,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if !stopped && self.is_in_final_copy(service) {
            return Err(VolumeRefusal::StoppedForMove(service.clone()).into());
        }
        if !stopped {
            self.check_not_upgrading(service)?;
        }
        let changed = self.set_stopped(service, stopped)?;
        let volume_move = self.state.volume_move.as_mut().filter(|_| stopped);
        Ok(changed.or(volume_move
            .is_some_and(|volume_move| volume_move.stopped.remove(service))
            .then_some(CommandDetail::None)))
    }

    /// Records that a container of this service was placed during the final copy, which invalidates that copy.
    pub(crate) fn note_placement_during_move(&mut self, service: &ServiceName) {
        if self.is_in_final_copy(service)
            && let Some(volume_move) = &mut self.state.volume_move
        {
            volume_move.interrupted_by.get_or_insert_with(|| service.clone());
        }
    }

    fn is_in_final_copy(&self, service: &ServiceName) -> bool {
        let volume_move =
            self.state.volume_move.as_ref().filter(|volume_move| volume_move.phase == VolumeMovePhase::FinalCopy);
        volume_move.is_some_and(|volume_move| {
            volume_move.destinations.keys().any(|volume| self.state.services_using(volume).contains(service))
        })
    }
}
