//! Plans the restore of a single volume, which needs no service and is created if it does not exist.

use orca_model::backup::VolumeName;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::{Location, VolumeKind, VolumeStatus};

use super::{Restore, lacks_data_on, stays_on_other_node};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeBlocker {
    #[error("volume {0} is being deleted")]
    Deleting(VolumeName),
    #[error("{0} was a host directory, and no service mounts it any more")]
    FormerHostDirectory(VolumeName),
    #[error("volume {volume} has no data on {node}, so a single path cannot be restored in it")]
    NoData { volume: VolumeName, node: String },
    #[error("{other} would stay on {node}, and a service needs it together with {volume}")]
    Separated { volume: VolumeName, other: VolumeName, node: String },
}

/// With `is_partial`, only one path is restored.
pub fn plan(state: &State, volume: &VolumeName, node: NodeId, is_partial: bool) -> Result<Restore, VolumeBlocker> {
    let volumes = SortedSet::from([volume.clone()]);
    let Some(record) = state.current_volume(volume) else {
        return match state.volume_kind(volume) {
            VolumeKind::Host { .. } => Err(VolumeBlocker::FormerHostDirectory(volume.clone())),
            VolumeKind::Named | VolumeKind::Image { .. } => Ok(Restore { node, required: volumes.clone(), volumes }),
        };
    };

    if record.status == VolumeStatus::Deleting {
        return Err(VolumeBlocker::Deleting(volume.clone()));
    }
    if !lacks_data_on(state, volume, node) {
        return Ok(Restore { node, volumes, required: SortedSet::new() });
    }

    // Its services would start with that path as their only data.
    if is_partial {
        return Err(VolumeBlocker::NoData { volume: volume.clone(), node: state.node_name(node) });
    }

    let group = state.volume_group(&volumes).volumes;
    match group.into_iter().find(|other| stays_on_other_node(state, other, &volumes, node)) {
        Some(other) => {
            let node = state.node_name(state.volumes[&other].node);
            Err(VolumeBlocker::Separated { volume: volume.clone(), other, node })
        }
        None => Ok(Restore { node, required: volumes.clone(), volumes }),
    }
}

/// The state in which a volume that does not exist is missing on its preferred node. The [node](super::node) of its
/// restore can then be chosen as for any other volume.
pub fn with_missing_volume(state: &State, volume: &VolumeName, source: &VolumeName) -> State {
    let mut extended = state.clone();
    if state.current_volume(volume).is_none() {
        let node = preferred_node(state, volume).or_else(|| preferred_node(state, source)).unwrap_or_default();
        let copy = (node, Location::of_named_volume(volume));
        extended.put_volume(volume, copy, state.volume_kind(volume).clone(), VolumeStatus::Missing, Timestamp(0));
    }

    extended
}

/// The node of a volume. Deleted volumes that shared a node return to one node, because a service may need them all.
fn preferred_node(state: &State, volume: &VolumeName) -> Option<NodeId> {
    if let Some(record) = state.current_volume(volume) {
        return Some(record.node);
    }

    let deleted = &state.volume_history.deleted;
    let former_node = deleted.get(volume)?.node;
    let mut related =
        deleted.iter().filter(|(name, other)| name.project == volume.project && other.node == former_node);
    let restored = related.find_map(|(name, _)| state.current_volume(name));

    Some(restored.map_or(former_node, |record| record.node))
}
