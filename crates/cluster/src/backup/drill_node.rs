//! Selects the node of a drill (a test restore). A drill on another node than the volumes' own shows that the backup
//! survives the loss of that node.

use orca_model::backup::VolumeName;
use orca_model::backup::spec::Repository;
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::state::{Availability, NodeRole, State};

use crate::view::View;
use crate::volume::moving::{check_target, is_reachable};

/// The other nodes that may test the backups of these volumes, in order of preference.
///
/// The node receives the data and the repository's credentials. Servers come first, because they have access to both
/// anyway. An agent is a candidate only if the placement rules allow the volumes to move there.
pub fn candidates(
    view: View<'_>,
    repository: &Repository,
    volumes: &SortedSet<VolumeName>,
    own: NodeId,
) -> Vec<NodeId> {
    let state = view.state;
    let group = state.volume_group(volumes);
    if group.volumes.is_empty() {
        return Vec::new();
    }

    let mut servers = Vec::new();
    let mut agents = Vec::new();
    for (id, node) in &state.nodes {
        let is_available = !node.witness && node.availability == Availability::Serve && is_reachable(view, *id);
        if *id == own || !is_available || !can_read(state, repository, volumes, *id) {
            continue;
        }

        if node.role == NodeRole::Server {
            servers.push(*id);
        } else if check_target(view, &group, *id).is_ok() {
            agents.push(*id);
        }
    }

    servers.extend(agents);
    servers
}

fn can_read(state: &State, repository: &Repository, volumes: &SortedSet<VolumeName>, node: NodeId) -> bool {
    if !repository.is_directory() {
        return !repository.is_loopback();
    }
    volumes.iter().all(|volume| state.backups.volumes.get(volume).is_some_and(|record| record.readers.contains(&node)))
}
