//! Chooses the node for a volume that is seeded with data before its services are deployed.

use std::collections::BTreeMap;

use orca_model::backup::VolumeName;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::spec::Service;

use super::schedule::Capacity;
use crate::view::View;

/// The node for services that share volumes. It is the node that already stores their other data, if there is one, and
/// otherwise a node that can run all of them.
pub fn node(
    view: View<'_>,
    project: &Label,
    services: &[Service],
    preferred: Option<NodeId>,
) -> Result<NodeId, BTreeMap<NodeId, NodeRejection>> {
    let state = view.state;
    let names: Vec<ServiceName> =
        services.iter().map(|spec| ServiceName::new(project.clone(), spec.name.clone())).collect();
    let data_node = names.iter().zip(services).find_map(|(name, spec)| {
        let records = spec.named_volumes().filter_map(|volume| state.current_volume(&VolumeName::of(name, volume)));
        // The node of a lost volume is no longer a member.
        records.map(|record| record.node).chain(state.data_node(name)).find(|node| state.nodes.contains_key(node))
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
    nodes.sort_by_key(|node| (Some(*node) != preferred, capacity.load(*node)));
    let mut rejections = BTreeMap::new();

    for node in nodes {
        let mut simulated = capacity.clone();
        match names.iter().zip(services).try_for_each(|(name, spec)| simulated.place_on(node, name, spec)) {
            Ok(()) => return Ok(node),
            Err(reason) => _ = rejections.insert(node, reason),
        }
    }

    Err(rejections)
}
