//! Records a volume that a restore has created.

use orca_model::backup::VolumeName;
use orca_model::command::Refusal;
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::volume::command::VolumeRefusal;
use orca_model::volume::{Location, VolumeStatus};

use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Unlike a seed, the data is never replaced by a deploy.
    pub(super) fn create_volume(
        &mut self,
        volume: &VolumeName,
        node: NodeId,
        location: Location,
    ) -> Result<(), Refusal> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        if self.state.current_volume(volume).is_some() {
            return Err(VolumeRefusal::Changed(volume.clone()).into());
        }

        let kind = self.state.volume_kind(volume).clone();
        let now = self.wall_time();
        self.state.put_volume(volume, (node, location), kind, VolumeStatus::Ready, now);
        self.state.override_pins_to_lost_nodes(volume);
        self.state.update_data_nodes();

        let text = format!("volume {volume} was created on {} from a backup", self.state.node_name(node));
        self.emit_volume_event(EventKind::VolumeAdopted, volume, text);
        Ok(())
    }
}
