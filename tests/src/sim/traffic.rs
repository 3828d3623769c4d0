//! Simulates the requests and connections of each node's proxy.

use std::sync::Arc;

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use rand::Rng;

use super::{SimEvent, World, invariant};

impl World {
    /// Every node opens a pooled connection to each replica of a service.
    pub fn connect(&mut self, service: &ServiceName) {
        for node in self.nodes.values_mut().filter(|node| node.reconciler.is_some()) {
            for backend in node.tables.services.get(service).iter().flat_map(|upstream| &upstream.backends) {
                *node.runtime.connections.entry(backend.replica).or_default() += 1;
            }
        }
    }

    fn close_connections_of_exited(&mut self) {
        if self.nodes.values().all(|node| node.runtime.connections.is_empty()) {
            return;
        }

        let containers = self.nodes.values().flat_map(|node| &node.runtime.containers);
        let running: Vec<ReplicaId> =
            containers.filter(|(_, container)| container.running_since.is_some()).map(|(id, _)| *id).collect();
        for node in self.nodes.values_mut() {
            node.runtime.connections.retain(|replica, _| running.contains(replica));
        }
    }

    /// Starts random requests at every proxy, and schedules the next round.
    pub(super) fn start_requests(&mut self) {
        self.close_connections_of_exited();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            if node.reconciler.is_none() {
                continue;
            }

            let tables = Arc::clone(&node.tables);
            let mut requests = Vec::new();
            for (service, upstream) in &tables.services {
                // The workload `sleep` has its own clients.
                if upstream.backends.is_empty() || upstream.endpoint.can_sleep || !self.rng.random_bool(0.6) {
                    continue;
                }

                let backend = &upstream.backends[self.rng.random_range(0..upstream.backends.len())];
                let millis = match self.rng.random_range(0..40) {
                    0 => 8_000,
                    1..4 => 900,
                    _ => 30,
                };

                if invariant::request_isolation::check(self, id, service, backend) {
                    requests.push((service.clone(), backend.replica, backend.revision, millis));
                }
            }

            for (service, replica, revision, millis) in requests {
                let fails = self.nodes.values().any(|node| node.runtime.fails_requests(replica));
                if let Some(node) = self.nodes.get_mut(&id) {
                    let request = node.runtime.start_request(service, replica, revision, fails);
                    self.schedule(millis, SimEvent::Runtime { node: id, event: request });
                }
            }
        }

        self.schedule(100, SimEvent::Requests);
    }
}
