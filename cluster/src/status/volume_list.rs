//! The entries of `orca volume ls`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::id::{NodeId, ServiceName};
use crate::state::State;
use crate::time::Timestamp;
use crate::volume::{Location, RetainedCopy, RetainedReason, VolumeId, VolumeKind, VolumeRecord, VolumeStatus};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVolume {
    pub name: VolumeName,
    pub id: VolumeId,
    pub kind: VolumeKind,
    #[serde(flatten)]
    pub stored: StoredAt,
    pub status: VolumeStatus,
    pub generation: u32,
    /// Empty for a volume that is unused.
    pub services: BTreeSet<ServiceName>,
    pub created: Timestamp,
    pub retained: Vec<ListedCopy>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedCopy {
    #[serde(flatten)]
    pub stored: StoredAt,
    pub status: RetainedReason,
    pub generation: u32,
    pub since: Option<Timestamp>,
    pub expires: Option<Timestamp>,
    pub deleting: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAt {
    pub node: String,
    pub node_id: NodeId,
    pub node_removed: bool,
    pub location: Location,
}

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
