//! The values that several tables of replicas and nodes show.

use orca_model::report::replica::HostFacts;
use orca_model::status::{NodeCondition, NodeStatus, ReplicaStatus};

/// The open requests and upgraded connections, such as WebSockets.
pub fn in_flight_count(replica: &ReplicaStatus) -> u64 {
    u64::from(replica.in_flight.requests) + u64::from(replica.in_flight.upgraded)
}

/// The resources and versions that a node has reported. `None` if it is not alive, because the report is then outdated.
pub fn current_facts(node: &NodeStatus) -> Option<&HostFacts> {
    node.facts.as_ref().filter(|_| node.condition == NodeCondition::Alive)
}

/// The labels of a node, each as `key=value`.
pub fn node_labels(facts: &HostFacts) -> Vec<String> {
    facts.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}
