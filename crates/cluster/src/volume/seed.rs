//! Chooses the node for a volume that is seeded with data before its services are deployed.

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::spec::Service;
use orca_model::state::State;
use orca_model::volume::VolumeStatus;

use crate::schedule::Capacity;
use crate::view::View;

/// The node for services that share volumes. It is the node that already stores their other data, if there is one, and
/// otherwise a node that can run all of them.
pub fn node(
    view: View<'_>,
    project: &Label,
    services: &[Service],
    preferred: Option<NodeId>,
) -> Result<NodeId, SortedMap<NodeId, NodeRejection>> {
    let state = &without_lost_volumes(view.state);
    let view = View { state, ..view };
    let names: Vec<ServiceName> =
        services.iter().map(|spec| ServiceName::new(project.clone(), spec.name.clone())).collect();
    let data_node = names.iter().zip(services).find_map(|(name, spec)| {
        let record = spec.named_volumes().find_map(|volume| state.current_volume(&VolumeName::of(name, volume)));
        record.map(|record| record.node).or_else(|| state.data_node(name))
    });

    if let Some(data_node) = data_node {
        return Ok(data_node);
    }

    let mut capacity = Capacity::new(view);
    for name in &names {
        for (_, placement) in state.placements_of(name) {
            capacity.release_replica(placement);
        }
    }

    let mut nodes: Vec<NodeId> = state.nodes.keys().copied().filter(|node| !state.is_witness(*node)).collect();
    nodes.stable_sort_by_key(|node| (Some(*node) != preferred, capacity.load(*node)));
    let mut rejections = SortedMap::new();

    for node in nodes {
        let mut simulated = capacity.clone();
        match names.iter().zip(services).try_for_each(|(name, spec)| simulated.place_on(node, name, spec)) {
            Ok(()) => return Ok(node),
            Err(reason) => _ = rejections.insert(node, reason),
        }
    }

    Err(rejections)
}

/// A lost volume is seeded or restored on another node, so it does not bind its services to the removed one.
fn without_lost_volumes(state: &State) -> State {
    let mut state = state.clone();
    state.volumes.retain(|_, record| record.status != VolumeStatus::Lost);
    state.update_data_nodes();
    state
}
