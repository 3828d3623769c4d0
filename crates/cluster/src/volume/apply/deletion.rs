//! `orca volume rm`. The command only marks copies of the volume's data for deletion. Their nodes delete them, and the
//! leader then drops their entries.

use orca_model::command::Refusal;
use orca_model::event::EventKind;
use orca_model::volume::VolumeStatus;
use orca_model::volume::command::{Deletion, VolumeRefusal};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn delete_volume_copies(&mut self, deletion: Deletion) -> Result<(), Refusal> {
        let Deletion { volume, id, generation, current, copies } = deletion;
        let record = self.state.volumes.get(&volume).ok_or_else(|| VolumeRefusal::NoVolume(volume.clone()))?;
        let matches_confirmation = (record.id, record.generation) == (id, generation)
            && current.is_none_or(|status| status == record.status)
            && copies.iter().all(|(node, location)| record.retained_copy(*node, location).is_some());
        if !matches_confirmation {
            return Err(VolumeRefusal::Changed(volume).into());
        }
        if self.state.active_move().is_some_and(|active| active.destinations.contains_key(&volume)) {
            return Err(VolumeRefusal::MoveInProgress.into());
        }
        let history = &record.copy_history;
        let deletes_conflict = current == Some(VolumeStatus::Ready) && !history.conflicts.is_empty()
            || copies.iter().any(|(node, location)| history.has_conflict_at(*node, location));
        if deletes_conflict {
            return Err(VolumeRefusal::Diverged(volume).into());
        }
        if history.selection.is_some() {
            return Err(VolumeRefusal::Held { volume, operation: "a switch to another copy".to_owned() }.into());
        }

        let mut deleted: Vec<String> =
            copies.iter().map(|(node, location)| format!("{location} on {}", self.state.node_name(*node))).collect();
        if current.is_some() {
            let has_data = !matches!(record.status, VolumeStatus::Missing | VolumeStatus::Lost);
            if let Some(service) = self.state.services_mounting(&volume).pop_first().filter(|_| has_data) {
                return Err(VolumeRefusal::Mounted { volume, service }.into());
            }
            deleted.insert(0, format!("{} on {}", record.location, self.state.node_name(record.node)));
        }

        let record = self.state.volumes.get_mut(&volume).expect("it was looked up above");
        if current.is_some() {
            record.status = VolumeStatus::Deleting;
        }
        for copy in &mut record.retained {
            copy.deleting |= copies.iter().any(|(node, location)| copy.node == *node && copy.location == *location);
        }
        let subject = if current.is_some() { "volume" } else { "retained copies of volume" };
        self.emit(EventKind::VolumeRemoved, None, format!("{subject} {volume} removed: {}", deleted.join(", ")));
        Ok(())
    }
}
