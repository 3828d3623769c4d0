//! Finds out which nodes can read the backups in a repository directory. A node that lacks the share writes to its own
//! disk without any error, so only the other nodes can reveal that.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::backup::{BackupUpdate, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use tokio::time::timeout;

use super::{call_node, record_update};
use crate::core::Core;

/// The time for a node to look for a few files. It is short because a user may be waiting.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries every node for the newest backups of these volumes, and records the result. A node that does not respond
/// keeps its previous result.
pub async fn update(core: &Core, access: &Access, volumes: &SortedSet<VolumeName>) {
    let state = core.raft.state();
    if !access.repository.is_directory() {
        return;
    }

    let records = Vec::from_iter(volumes.iter().filter_map(|volume| state.backups.volumes.get_key_value(volume)));
    let snapshots: SortedSet<String> =
        records.iter().filter_map(|(_, record)| Some(record.last.as_ref()?.id.clone())).collect();
    let queries = core.sessions.workers().await.into_iter().map(|node| find(core, access, node, &snapshots));
    let found_by_node: SortedMap<NodeId, SortedSet<String>> = join_all(queries).await.into_iter().flatten().collect();

    for (volume, record) in records {
        let Some(last) = &record.last else { continue };
        let readers = state.nodes.keys().copied().filter(|node| match found_by_node.get(node) {
            Some(found) => found.contains(&last.id),
            None => record.readers.contains(node),
        });

        let nodes: SortedSet<NodeId> = readers.collect();
        if nodes != record.readers {
            record_update(core, BackupUpdate::Readers { volume: volume.clone(), nodes }).await;
        }
    }
}

/// Returns `None` if the node does not respond.
async fn find(
    core: &Core,
    access: &Access,
    node: NodeId,
    snapshots: &SortedSet<String>,
) -> Option<(NodeId, SortedSet<String>)> {
    let response = async {
        let mut call = call_node(core, node, access, BackupTask::Find { snapshots: snapshots.clone() }).await;
        call.next().await
    };

    match timeout(FIND_TIMEOUT, Box::pin(response)).await {
        Ok(Some(BackupStep::Found(found))) => Some((node, found)),
        _ => None,
    }
}
