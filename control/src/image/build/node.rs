//! Chooses the node for a build. Rendezvous hashing keeps a service on one node, whose cache is then warm, and moves it
//! only if that node becomes unavailable or a new node ranks higher.

use std::cmp::Reverse;

use aws_lc_rs::digest::{SHA256, digest};
use orca_cluster::inventory::Inventory;
use orca_model::collections::StableSort as _;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::Engine;
use orca_model::spec::Placement;
use orca_model::state::{Availability, State};
use orca_model::time::Timestamp;

/// The label that every node has implicitly.
const ARCHITECTURE_LABEL: &str = "arch";

#[derive(Debug, Clone)]
pub struct Candidate {
    id: NodeId,
    name: String,
    architecture: String,
    /// The service's placement and volumes allow it to run on this node.
    is_eligible: bool,
    /// The reason why the node cannot build now.
    unavailable_reason: Option<&'static str>,
}

/// The reason why no node can build a service.
#[derive(Debug, thiserror::Error)]
pub enum NoBuilder {
    #[error("no reachable node matches its placement, so its architecture is unknown")]
    UnknownArchitecture,
    #[error("no {architecture} node is available: {}", .reasons.join(", "))]
    Unavailable { architecture: String, reasons: Vec<String> },
}

/// All nodes except witnesses, which only vote in Raft.
pub fn candidates(
    (state, inventory): (&State, &Inventory),
    service: &ServiceName,
    placement: &Placement,
    now: Timestamp,
) -> Vec<Candidate> {
    let data_node = state.data_node(service);
    let workers = state.nodes.iter().filter(|(_, node)| !node.witness);
    let candidates = workers.map(|(id, node)| {
        let facts = inventory.node_report(*id).map(|node_report| &node_report.facts);
        let has_labels = facts.is_some_and(|facts| {
            placement.labels.iter().all(|(key, value)| {
                facts.labels.get(key).or((key == ARCHITECTURE_LABEL).then_some(&facts.architecture)) == Some(value)
            })
        });
        let unavailable_reason = match facts.filter(|_| !node.dead && !inventory.is_unreachable(*id, now)) {
            None => Some("is unreachable"),
            Some(_) if node.availability != Availability::Serve => Some("is drained"),
            Some(facts) if matches!(facts.container_engine, Engine::Unreachable { .. }) => Some("has no Docker engine"),
            Some(_) => None,
        };

        Candidate {
            id: *id,
            name: node.name.clone(),
            architecture: facts.map(|facts| facts.architecture.clone()).unwrap_or_default(),
            is_eligible: has_labels
                && placement.node.as_ref().is_none_or(|name| *name == node.name)
                && data_node.is_none_or(|data_node| data_node == *id),
            unavailable_reason,
        }
    });
    candidates.collect()
}

/// Whether an existing image of this architecture is usable. If no node is eligible, another build would not help.
pub fn accepts(candidates: &[Candidate], architecture: &str) -> bool {
    let mut eligible = candidates.iter().filter(|node| node.is_eligible).peekable();
    eligible.peek().is_none() || eligible.any(|node| node.architecture == architecture)
}

/// The nodes to try, in order. The image is built for the architecture of most eligible nodes, on one of them if possible.
pub fn rank(candidates: &[Candidate], service: &ServiceName) -> Result<Vec<NodeId>, NoBuilder> {
    let architectures = candidates.iter().filter(|node| node.is_eligible).map(|node| node.architecture.as_str());
    let Some(architecture) =
        architectures.max_by_key(|architecture| (eligible_counts(candidates, architecture), Reverse(*architecture)))
    else {
        return Err(NoBuilder::UnknownArchitecture);
    };

    let mut nodes: Vec<&Candidate> = candidates.iter().filter(|node| node.architecture == architecture).collect();
    if nodes.iter().all(|node| node.unavailable_reason.is_some()) {
        let reasons: Vec<String> =
            nodes.iter().map(|node| format!("{} {}", node.name, node.unavailable_reason.unwrap_or_default())).collect();
        return Err(NoBuilder::Unavailable { architecture: architecture.to_owned(), reasons });
    }

    nodes.retain(|node| node.unavailable_reason.is_none());
    nodes.stable_sort_by_cached_key(|node| {
        (!node.is_eligible, digest(&SHA256, format!("{service} {}", node.name).as_bytes()).as_ref().to_vec())
    });
    Ok(nodes.iter().map(|node| node.id).collect())
}

/// The numbers of eligible nodes with this architecture: the available ones, and all of them.
fn eligible_counts(candidates: &[Candidate], architecture: &str) -> (usize, usize) {
    let nodes = candidates.iter().filter(|node| node.is_eligible && node.architecture == architecture);
    (nodes.clone().filter(|node| node.unavailable_reason.is_none()).count(), nodes.count())
}

#[cfg(test)]
mod tests {

    use orca_model::collections::SortedSet;

    use super::*;

    fn nodes(architectures: &[&str]) -> Vec<Candidate> {
        let candidates = (0..).zip(architectures).map(|(id, architecture)| Candidate {
            id: NodeId(id),
            name: format!("n{id}"),
            architecture: (*architecture).to_owned(),
            is_eligible: true,
            unavailable_reason: None,
        });
        candidates.collect()
    }

    fn order(nodes: &[Candidate], service: &str) -> Result<Vec<NodeId>, NoBuilder> {
        rank(nodes, &service.parse().unwrap())
    }

    #[test]
    fn services_are_spread_and_each_keeps_its_node_while_that_is_available() {
        let mut nodes = nodes(&["amd64"; 3]);
        let first_choices: SortedSet<NodeId> =
            (0..50).map(|n| order(&nodes, &format!("shop/s{n}")).unwrap()[0]).collect();
        assert_eq!(first_choices.len(), 3);

        let before = order(&nodes, "shop/api").unwrap();
        nodes.iter_mut().find(|node| node.id == before[1]).unwrap().unavailable_reason = Some("is drained");
        assert_eq!(order(&nodes, "shop/api").unwrap(), [before[0], before[2]]);
    }

    #[test]
    fn the_architecture_follows_the_placement() {
        let mut nodes = nodes(&["amd64", "amd64", "amd64", "arm64", "arm64"]);
        assert_eq!(order(&nodes, "shop/api").unwrap().len(), 3);

        for node in &mut nodes[..4] {
            node.is_eligible = false;
        }
        assert_eq!(order(&nodes, "shop/api").unwrap(), [NodeId(4), NodeId(3)]);
        assert!(accepts(&nodes, "arm64") && !accepts(&nodes, "amd64"));

        nodes[3].unavailable_reason = Some("is drained");
        nodes[4].unavailable_reason = Some("is unreachable");
        let refusal = order(&nodes, "shop/api").unwrap_err().to_string();
        assert_eq!(refusal, "no arm64 node is available: n3 is drained, n4 is unreachable");

        nodes[4].is_eligible = false;
        assert!(order(&nodes, "shop/api").unwrap_err().to_string().contains("placement"));
    }
}
