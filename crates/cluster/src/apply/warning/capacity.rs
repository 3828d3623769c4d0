//! Warns about a project with more containers than its subnets hold. It is not an error, because nodes may be added later.

use orca_model::command::put::PutServices;
use orca_model::network::overlay::SUBNET_CONTAINERS_MAX;
use orca_model::spec::Service;
use orca_model::state::State;

use crate::warning::{ContainerLimit, Warning};

pub fn address_warning(state: &State, put: &PutServices) -> Option<Warning> {
    let retained = state.services.iter().filter(|(name, deployed)| {
        let is_omitted = name.project == put.project && !put.services.contains_key(&name.service);
        is_omitted && !put.prune && !deployed.stopped && deployed.removal.is_none()
    });
    let mut specs: Vec<&Service> = retained.map(|(_, deployed)| deployed.spec()).chain(put.services.values()).collect();
    specs.retain(|spec| !spec.is_module() && !spec.host.network && spec.job.is_none());

    // A node without a block uses the subnets of Docker, which are larger.
    let node_count = state.workers().len();
    if node_count == 0 || state.overlay.blocks.len() < node_count {
        return None;
    }

    let project = &put.project;
    let node_capacity = usize::from(SUBNET_CONTAINERS_MAX);
    let count = count_replicas(specs.iter().copied());
    if count > node_capacity * node_count {
        let limit = ContainerLimit::NodeCount(node_count);
        return Some(Warning::TooManyContainers { project: project.clone(), count, limit });
    }

    state.nodes.values().find_map(|node| {
        let pinned = specs.iter().copied().filter(|spec| spec.placement.node.as_ref() == Some(&node.name));
        let count = count_replicas(pinned);
        let limit = ContainerLimit::PinnedTo(node.name.clone());
        (count > node_capacity).then(|| Warning::TooManyContainers { project: project.clone(), count, limit })
    })
}

fn count_replicas<'a>(specs: impl Iterator<Item = &'a Service>) -> usize {
    specs.map(|spec| spec.replicas_max() as usize).sum()
}
