//! Simulator invariant: requests reach only replicas of the requested service.

use orca_model::id::{NodeId, ServiceName};
use orca_model::route::{Backend, BackendLocation};

use crate::sim::World;

/// A request never reaches a replica of another service, although all nodes use the same container addresses and reuse
/// them for other containers. Returns whether it reaches any replica; if not, the proxy tries another.
pub fn check(world: &World, from: NodeId, service: &ServiceName, backend: &Backend) -> bool {
    let replica = backend.replica;
    let runtime_of = |node: NodeId| world.nodes.get(&node).map(|node| &node.runtime);
    let reached = match backend.location {
        BackendLocation::Local(address) => runtime_of(from).and_then(|runtime| runtime.container_at(address)),
        BackendLocation::Module => runtime_of(from).and_then(|runtime| runtime.containers.get(&replica)),
        BackendLocation::Remote(node) if node == from => {
            world.fail(&format!("{from} is told to ask itself for {replica}"))
        }
        // The target node looks up the replica by its id.
        BackendLocation::Remote(node) => runtime_of(node).and_then(|runtime| runtime.containers.get(&replica)),
    };
    let Some(container) = reached.filter(|container| container.running_since.is_some()) else { return false };
    if container.service != *service {
        world.fail(&format!("a request of {service} for {replica} on {from} reaches {}", container.service));
    }

    true
}
