//! Chooses the node of a volume that is filled before its services are deployed.

use std::collections::BTreeMap;

use orca_model::backup::VolumeName;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::spec::Service;

use super::schedule::Capacity;
use crate::view::View;

/// The node for services that volumes tie together: the one with their other data, else one that can run all of them.
pub fn node(
    view: View<'_>,
    project: &Label,
    services: &[Service],
    preferred: Option<NodeId>,
) -> Result<NodeId, BTreeMap<NodeId, NodeRejection>> {
    let state = view.state;
    let names: Vec<ServiceName> =
        services.iter().map(|spec| ServiceName::new(project.clone(), spec.name.clone())).collect();
    let home = names.iter().zip(services).find_map(|(name, spec)| {
        let record = spec.named_volumes().find_map(|volume| state.current_volume(&VolumeName::of(name, volume)));
        record.map(|record| record.node).or_else(|| state.data_node(name))
    });

    if let Some(home) = home {
        return Ok(home);
    }

    let mut capacity = Capacity::new(view);
    for name in &names {
        for (_, placement) in state.placements_of(name) {
            capacity.give_back(placement);
        }
    }

    let mut nodes: Vec<NodeId> = state.nodes.keys().copied().filter(|node| !state.is_witness(*node)).collect();
    nodes.sort_by_key(|node| (Some(*node) != preferred, capacity.load(*node)));
    let mut refused = BTreeMap::new();

    for node in nodes {
        let mut trial = capacity.clone();
        match names.iter().zip(services).try_for_each(|(name, spec)| trial.place_on(node, name, spec)) {
            Ok(()) => return Ok(node),
            Err(reason) => _ = refused.insert(node, reason),
        }
    }

    Err(refused)
}
