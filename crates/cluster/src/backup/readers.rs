//! Selects the nodes that read the backup repository for a listing or a key check. Each receives the repository's
//! credentials, so an agent that has no data to back up is avoided.

use orca_model::backup::spec::Repository;
use orca_model::collections::StableSort as _;
use orca_model::id::NodeId;
use orca_model::state::{NodeRole, State};
use orca_model::volume::VolumeStatus;

/// The connected nodes to query, in order. Servers come first, because they can decrypt the credentials anyway.
pub fn repository_readers(state: &State, repository: &Repository, connected: &[NodeId]) -> Vec<NodeId> {
    let mut readers = connected.to_vec();
    readers.stable_sort_by_key(|node| !is_server(state, *node));

    let has_regular_reader = readers.iter().any(|node| is_regular_reader(state, *node));
    let must_search = repository.is_directory() && is_location_unknown(state);
    if has_regular_reader && !must_search {
        readers.retain(|node| is_regular_reader(state, *node));
    }
    readers
}

fn is_server(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.role == NodeRole::Server)
}

/// Whether the node has the credentials already, or receives them for the next backup.
fn is_regular_reader(state: &State, node: NodeId) -> bool {
    is_server(state, node)
        || state.backups.written_repositories.contains_key(&node)
        || state.volumes.values().any(|record| record.node == node)
}

/// Whether the directory with the needed backups may be on any node: one of another cluster, or of a lost machine.
fn is_location_unknown(state: &State) -> bool {
    state.backups.written_repositories.is_empty()
        || state.volumes.values().any(|record| record.status == VolumeStatus::Lost)
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, NewNode};
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::{Location, VolumeKind};

    use super::*;
    use crate::apply::service::tests::apply;

    fn reader_ids(state: &State, repository: &Repository, connected: &[u64]) -> Vec<u64> {
        let connected: Vec<NodeId> = connected.iter().copied().map(NodeId).collect();
        repository_readers(state, repository, &connected).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn an_agent_without_data_is_queried_only_if_no_other_node_can_find_the_backups() {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        for (name, role) in [("idle", NodeRole::Agent), ("writer", NodeRole::Agent), ("server", NodeRole::Server)] {
            let node = NewNode::server(name, name, SealingPublicKey(OpaqueBytes(Vec::new())));
            apply(&mut state, Command::Admit(NewNode { role, ..node }));
        }
        let directory = Repository::try_from("/mnt/backups".to_owned()).unwrap();
        let bucket = Repository::try_from("s3:https://s3.example.com/backups".to_owned()).unwrap();

        assert_eq!(reader_ids(&state, &bucket, &[1, 2, 3]), [3]);
        assert_eq!(reader_ids(&state, &bucket, &[1]), [1]);
        assert_eq!(reader_ids(&state, &directory, &[1, 2, 3]), [3, 1, 2]);

        state.backups.written_repositories.insert(NodeId(2), directory.clone());
        assert_eq!(reader_ids(&state, &directory, &[1, 2, 3]), [3, 2]);

        let copy = (NodeId(9), Location::Docker("data".to_owned()));
        state.put_volume(&"shop/data".parse().unwrap(), copy, VolumeKind::Named, VolumeStatus::Lost, Timestamp(1));
        assert_eq!(reader_ids(&state, &directory, &[1, 2, 3]), [3, 1, 2]);
        assert_eq!(reader_ids(&state, &bucket, &[1, 2, 3]), [3, 2]);
    }
}
