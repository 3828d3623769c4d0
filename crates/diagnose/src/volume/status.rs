//! The image and host volumes that pin a service to its node.

use orca_model::id::ServiceName;
use orca_model::state::{DeployedService, State};
use orca_model::volume::status::PinnedBy;

pub fn pinning_volumes(state: &State, name: &ServiceName, deployed: &DeployedService) -> Vec<PinnedBy> {
    let pins = state.detected_volumes(name, deployed.spec()).filter_map(|(volume, record)| {
        let path = record.kind.path()?.to_owned();
        let hint = record.kind.unpin_hint()?;
        Some(PinnedBy { volume: volume.clone(), path, node: state.node_name(record.node), hint })
    });
    pins.collect()
}
