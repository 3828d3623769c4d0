//! Finds a node that can read a backup, and relays the backup's files from it to a client. A download changes nothing
//! and stores nothing, so it is not an operation: it ends with the client's connection.
//!
//! The repository is either a bucket, which all nodes share, or a directory, whose contents may differ between nodes.
//! A *snapshot* is the backup of one volume. A *recovery* replays the archived write-ahead log (WAL) of a PostgreSQL
//! volume on a snapshot, which is called its *base*.

use orca_cluster::backup::readers::repository_readers;
use orca_cluster::backup::restore::check_new_volume;
use orca_cluster::warning::Warning;
use orca_model::backup::Snapshot;
use orca_model::backup::path::VolumePath;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_rules::backup_set::{Selection, SnapshotQuery};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::message::restore::BackupSource;
use orca_wire::stream::Item;
use tokio::time::timeout;

use super::listing::snapshots_on;
use super::recovery::{Recovery, RecoveryQuery};
use super::{IDLE_TIMEOUT, call_node, cluster_name, repository_access, selection};
use crate::auth::Caller;
use crate::core::Core;
use crate::refusal::{conflict, operation_failed};

/// A backup that the caller may read.
#[derive(Debug)]
pub struct LocatedBackup {
    pub snapshot: Snapshot,
    /// A node that can read it.
    pub node: NodeId,
    pub warnings: Vec<Warning>,
    /// Present if WAL is to be replayed on it.
    pub recovery: Option<Recovery>,
}

/// Selects the backup of a volume from the repositories of all nodes. `preferred` is asked first. A restore can
/// pass a `recovery_query`, which decides whether WAL is replayed.
pub async fn locate(
    core: &Core,
    caller: &Caller,
    source: &BackupSource,
    preferred: Option<NodeId>,
    recovery_query: Option<RecoveryQuery<'_>>,
) -> Result<LocatedBackup, Refused> {
    selection::check_id(source.snapshot.as_deref())?;
    let state = core.read().await?;
    let access = repository_access(core, &state)?;

    let mut other_nodes = repository_readers(&state, &access.repository, &core.sessions.workers().await);
    other_nodes.retain(|node| Some(*node) != preferred);

    // Collect the snapshots of all nodes. `readers` has the first node that listed each snapshot.
    let mut all: Vec<Snapshot> = Vec::new();
    let mut readers = SortedMap::new();
    let mut read_errors = Vec::new();
    for node in preferred.into_iter().chain(other_nodes) {
        match snapshots_on(core, node, &access).await {
            Ok(snapshots) => {
                for snapshot in snapshots {
                    let first_reader = *readers.entry(snapshot.id.clone()).or_insert(node);
                    if first_reader == node {
                        all.push(snapshot);
                    }
                }
                // All nodes see the same bucket, so one listing is enough.
                if !access.repository.is_directory() {
                    break;
                }
            }
            Err(error) => read_errors.push(format!("{}: {}", state.node_name(node), error_chain(&error))),
        }
    }
    if all.is_empty() && !read_errors.is_empty() {
        let message = format!("the repository cannot be read: {}", read_errors.join("; "));
        return Err(conflict(message, "`orca doctor` checks the nodes; repeat the command when one can read it"));
    }

    let volumes = SortedSet::from([source.volume.clone()]);
    let cluster = cluster_name(&state);
    let recovery = match recovery_query {
        Some(query) => query.select(&state, &all)?,
        None => None,
    };

    // If WAL is to be replayed, the backup must be the one from which the replay starts.
    let id = recovery.as_ref().map(|recovery| recovery.base.id.as_str()).or(source.snapshot.as_deref());
    // There is only one volume, and it must have a backup, so it is both requested and required.
    let query = SnapshotQuery { volumes: &volumes, required: &volumes, id, cluster: &cluster };
    let Selection { mut snapshots, warnings } = selection::select(core, caller, &state, &all, query)?;
    let mut warnings = Vec::from_iter(warnings.into_iter().map(Warning::SelectedBackup));
    let snapshot = snapshots.pop().ok_or_else(|| operation_failed("no backup was selected".to_owned()))?;

    // If the user has named no backup, the selected one may not be the one that they expect.
    if source.snapshot.is_none() {
        check_new_volume(&state, &snapshot, &all, &caller.rights())
            .map_err(|hazard| conflict(hazard.message, &hazard.hint))?;
        warnings.extend(read_errors.iter().map(|error| Warning::UnreadableRepository { cause: error.to_string() }));
    }
    Ok(LocatedBackup { node: readers[&snapshot.id], snapshot, warnings, recovery })
}

/// Sends the files of the backup to the client as raw bytes.
pub async fn relay(
    core: &Core,
    backup: &LocatedBackup,
    path: Option<VolumePath>,
    client: &mut Stream,
) -> Result<(), Refused> {
    let access = repository_access(core, &core.raft.state())?;
    let snapshot = &backup.snapshot;
    let task = BackupTask::Export { volume: snapshot.volume.clone(), snapshot: snapshot.id.clone(), path };

    let mut call = call_node(core, backup.node, &access, task).await;
    // A call that could not be opened has no stream, and `finish` returns its error.
    let Some(mut source) = call.stream.take() else {
        return call.finish().await.map_err(|error| read_failure(snapshot, &error_chain(&error)));
    };
    source.allow_long_pauses();

    loop {
        let Ok(item) = timeout(IDLE_TIMEOUT, source.next_item::<BackupStep>()).await else {
            return Err(read_failure(snapshot, &format!("{} has stopped sending it", call.node)));
        };

        match item.map_err(|error| read_failure(snapshot, &error_chain(&error)))? {
            Some(Item::Bytes(bytes)) => {
                client.send_bytes(&bytes).await.map_err(|error| operation_failed(error_chain(&error)))?;
            }
            Some(Item::Message(BackupStep::Failed { reason, .. })) => return Err(read_failure(snapshot, &reason)),
            Some(Item::Message(_)) => {}
            None => return Ok(()),
        }
    }
}

fn read_failure(snapshot: &Snapshot, reason: &str) -> Refused {
    let message = format!("backup {} of {} cannot be read: {reason}", snapshot.short_id(), snapshot.volume);
    let hint = "`orca backup list --all` shows other backups; select one with `--snapshot`";
    Refused { hint: Some(hint.to_owned()), ..operation_failed(message) }
}
