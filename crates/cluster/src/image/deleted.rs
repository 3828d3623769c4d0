//! Chooses the nodes that may supply an image which its registry has deleted.
//!
//! Docker's classic store does not keep the manifest of a pulled image, so a receiver cannot verify a copy against the
//! registry's digest. The most trusted node is therefore asked first, and a service with host access accepts only a
//! server's copy.

use orca_model::collections::StableSort as _;
use orca_model::id::NodeId;
use orca_model::spec::Source;
use orca_model::state::{NodeRole, RevisionRecord, State};

/// The nodes in the order in which they are asked. There are none unless a revision runs the image.
pub fn deleted_image_sources(state: &State, name: &str, digest: &str) -> Vec<NodeId> {
    let runs_image = |record: &&RevisionRecord| {
        matches!(&record.spec.source, Source::Image(image) if image == name) && record.digest.as_deref() == Some(digest)
    };

    let mut is_used = false;
    let mut has_host_access = false;
    let mut hosts = Vec::new();
    for (service, deployed) in &state.services {
        for record in deployed.revisions.values().filter(runs_image) {
            is_used = true;
            has_host_access |= !record.spec.requested_host_access().is_empty();
            hosts.extend(state.placements_of(service).map(|(_, placement)| placement.node));
        }
    }

    let is_server = |id: &NodeId| state.nodes[id].role == NodeRole::Server;
    let available = state.nodes.iter().filter(|(_, node)| is_used && !node.witness && !node.dead).map(|(id, _)| *id);
    let mut sources: Vec<NodeId> = available.filter(|id| is_server(id) || !has_host_access).collect();
    sources.stable_sort_by_key(|id| (!is_server(id), !hosts.contains(id)));
    sources
}
