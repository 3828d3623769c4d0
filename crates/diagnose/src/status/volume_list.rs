//! The entries of `orca volume ls`.

use orca_model::backup::VolumeName;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::status::volume::{ListedCopy, ListedVolume, StoredAt};
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeRecord};

pub fn list(state: &State) -> Vec<ListedVolume> {
    let stored = |node: NodeId, location: &Location| StoredAt {
        node: state.node_name(node),
        node_id: node,
        node_removed: !state.nodes.contains_key(&node),
        location: location.clone(),
    };
    let copy = |copy: &RetainedCopy| ListedCopy {
        stored: stored(copy.node, &copy.location),
        status: copy.reason,
        generation: copy.generation,
        since: Some(copy.since),
        expires: copy.expires,
        deleting: copy.deleting,
    };
    let incomplete = |name: &VolumeName| {
        let active = state.active_move()?;
        let destination = active.destinations.get(name)?;
        let (stored, generation) = (stored(active.to, &destination.location), destination.generation);
        Some(ListedCopy {
            stored,
            status: RetainedReason::Incomplete,
            generation,
            since: None,
            expires: None,
            deleting: false,
        })
    };
    let volume = |(name, record): (&VolumeName, &VolumeRecord)| ListedVolume {
        name: name.clone(),
        id: record.id,
        kind: record.kind.clone(),
        stored: stored(record.node, &record.location),
        status: record.status,
        generation: record.generation,
        services: state.services_mounting(name),
        created: record.created,
        retained: record.retained.iter().map(copy).chain(incomplete(name)).collect(),
    };
    state.volumes.iter().map(volume).collect()
}
