//! The entries of `orca volume ls`.

use orca_model::backup::VolumeName;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::status::volume::{ListedCopy, ListedVolume, StoredAt};
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeRecord};

pub fn list(state: &State) -> Vec<ListedVolume> {
    state.volumes.iter().map(|(name, record)| listed_volume(state, name, record)).collect()
}

fn listed_volume(state: &State, name: &VolumeName, record: &VolumeRecord) -> ListedVolume {
    let retained = record.retained.iter().map(|copy| retained_copy(state, copy));
    ListedVolume {
        name: name.clone(),
        id: record.id,
        kind: record.kind.clone(),
        stored: storage_location(state, record.node, &record.location),
        status: record.status,
        generation: record.generation,
        services: state.services_mounting(name),
        created: record.created,
        retained: retained.chain(incomplete_copy(state, name)).collect(),
    }
}

fn retained_copy(state: &State, copy: &RetainedCopy) -> ListedCopy {
    ListedCopy {
        stored: storage_location(state, copy.node, &copy.location),
        status: copy.reason,
        generation: copy.generation,
        since: Some(copy.since),
        expires: copy.expires,
        deleting: copy.deleting,
    }
}

/// The copy that the active move is still writing, if it includes this volume.
fn incomplete_copy(state: &State, name: &VolumeName) -> Option<ListedCopy> {
    let active = state.active_move()?;
    let destination = active.destinations.get(name)?;
    Some(ListedCopy {
        stored: storage_location(state, active.to, &destination.location),
        status: RetainedReason::Incomplete,
        generation: destination.generation,
        since: None,
        expires: None,
        deleting: false,
    })
}

fn storage_location(state: &State, node: NodeId, location: &Location) -> StoredAt {
    StoredAt {
        node: state.node_name(node),
        node_id: node,
        node_removed: !state.nodes.contains_key(&node),
        location: location.clone(),
    }
}
