//! The image and host volumes that pin a service to its node.

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::id::ServiceName;
use crate::state::{Deployed, State};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedBy {
    pub volume: VolumeName,
    /// In the container.
    pub path: String,
    pub node: String,
    /// The keys that undo the pin.
    pub hint: String,
}

pub fn pinned_by(state: &State, name: &ServiceName, deployed: &Deployed) -> Vec<PinnedBy> {
    let pins = state.detected_volumes(name, deployed.spec()).filter_map(|(volume, record)| {
        let (path, hint) = (record.kind.path()?.to_owned(), record.kind.undo_hint()?);
        Some(PinnedBy { volume: volume.clone(), path, node: state.node_name(record.node), hint })
    });
    pins.collect()
}
