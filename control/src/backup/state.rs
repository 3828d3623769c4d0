//! Backups of the cluster state, from which a cluster is recovered after the loss of all its servers. The leader
//! exports the state as one file. This module writes that file to the backup repository, tests it, and fetches it for a
//! restore.
//!
//! The leader reaches the repository through the agent of a node. It sends the file only to servers, because they
//! already hold the state. There are two kinds of repository:
//!
//! - A *bucket* is the same for all nodes, so one server writes one copy.
//! - A *directory*, such as `/mnt/backups`, may be on each server's own disk. Every connected server therefore writes a
//!   copy, and any surviving disk is sufficient for recovery.

pub mod restore;

use std::time::Instant;

use orca_model::backup::state::{StateBackup, choose, remove_future};
use orca_model::backup::{BackupUpdate, Drill};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::NodeId;
use orca_model::state::{NodeRole, State};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::stream::Item;
use tokio::time::timeout;
use tracing::warn;

use super::listing::{RepositoryListing, list};
use super::{
    BackupCall, IDLE_TIMEOUT, ProgressSender, TaskError, call_node, cluster_name, record_repository, record_update,
    report_step, repository_access,
};
use crate::clock::now;
use crate::core::Core;
use crate::pki::vault::UnsealKeyOrigin;
use crate::raft::archive;
use crate::raft::archive::{Archive, ExportedArchive};
use crate::raft::codec::CodecError;
use crate::refusal::{conflict, not_found, operation_failed};

/// The failure to write or read a backup of the state.
#[derive(Debug, thiserror::Error)]
enum StateFileError {
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error("the server reported no result for the state backup")]
    NoResult,
    #[error("it is larger than the {expected} bytes that were backed up")]
    TooLarge { expected: u64 },
    #[error("it has {actual} bytes, but {expected} were backed up")]
    WrongSize { actual: usize, expected: u64 },
    #[error("this version cannot read it")]
    Unreadable(#[source] CodecError),
    #[error("it contains no cluster")]
    NoCluster,
}

/// Backs up the state, and records the result in the cluster. Returns the servers that wrote a copy.
///
/// A backup can be recorded as both created and failed, for example if only two of three servers wrote their copy.
pub async fn create(core: &Core, access: &Access, progress: &ProgressSender) -> SortedSet<NodeId> {
    let state = core.raft.state();
    let at = now();
    let ExportedArchive { file, without_module } = match archive::export(&core.raft, &core.blobs).await {
        Ok(exported) => exported,
        Err(reason) => {
            record_failure(core, reason, progress).await;
            return SortedSet::new();
        }
    };

    let is_bucket = !access.repository.is_directory();
    let mut created = Vec::<(NodeId, StateBackup)>::new();
    let mut failures = Vec::new();
    for node in connected_servers(core, &state).await {
        let backup = match write_state(core, access, node, &cluster_name(&state), at, &file, &created).await {
            Ok(backup) => backup,
            Err(error) => {
                failures.push(format!("{}: {}", state.node_name(node), error_chain(&error)));
                continue;
            }
        };

        record_repository(core, node, access).await;
        // A server that shares its directory with an earlier one has written no copy of its own.
        if let Some(backup) = backup {
            created.push((node, backup));
        }

        // A bucket needs only one copy, so it no longer matters that earlier servers failed to write it.
        if is_bucket {
            failures.clear();
            break;
        }
    }

    // All copies have the same content, so the first one represents the backup.
    if let Some((_, backup)) = created.first() {
        record_update(core, BackupUpdate::StateCreated(backup.clone())).await;
        report_step(progress, BackupStep::StateCreated(backup.clone())).await;
    } else if failures.is_empty() {
        failures.push("no server is connected to write the backup".to_owned());
    }

    // The file also contains the WebAssembly modules of the services. It is incomplete if this server lacks one.
    for service in &without_module {
        failures.push(format!("the module of {service} is missing; deploy it again"));
    }
    if !failures.is_empty() {
        record_failure(core, failures.join("; "), progress).await;
    }

    created.into_iter().map(|(node, _)| node).collect()
}

/// Reports a failed or incomplete backup of the state in the log, in the cluster state and to the client.
pub async fn record_failure(core: &Core, reason: String, progress: &ProgressSender) {
    warn!(why = reason, "the cluster's state was not backed up");
    record_update(core, BackupUpdate::StateFailed { reason: reason.clone() }).await;
    report_step(progress, BackupStep::StateFailed { reason }).await;
}

/// The servers whose agent is connected. This server comes first, because using it avoids a network transfer.
pub(super) async fn connected_servers(core: &Core, state: &State) -> Vec<NodeId> {
    let mut servers = core.sessions.workers().await;
    servers.retain(|node| state.nodes.get(node).is_some_and(|node| node.role == NodeRole::Server));
    servers.stable_sort_by_key(|node| *node != core.raft.id().node());
    servers
}

/// Has one server write the file to its repository. `created` are the copies that other servers have just written.
///
/// Several servers may share a directory, such as an NFS mount. If this server already sees one of those copies, it
/// writes nothing, and the result is `None`.
async fn write_state(
    core: &Core,
    access: &Access,
    node: NodeId,
    cluster_name: &str,
    at: Timestamp,
    bytes: &[u8],
    created: &[(NodeId, StateBackup)],
) -> Result<Option<StateBackup>, StateFileError> {
    if !created.is_empty() {
        let stored_ids = list_backup_ids(core, access, node).await?;
        if created.iter().any(|(_, backup)| stored_ids.contains(&backup.id)) {
            return Ok(None);
        }
    }

    let images = core.raft.state().backed_up_images(None).into_keys().collect();
    let task = BackupTask::CreateState { host: cluster_name.to_owned(), at, images, bytes: bytes.len() as u64 };
    let mut call = call_node(core, node, access, task).await;
    call.send_file(bytes).await;

    let mut backup = None;
    while let Some(step) = call.next().await {
        if let BackupStep::StateCreated(written) = step {
            backup = Some(written);
        }
    }

    call.finish().await?;
    backup.map(Some).ok_or(StateFileError::NoResult)
}

/// The IDs of the state backups in a node's repository.
async fn list_backup_ids(core: &Core, access: &Access, node: NodeId) -> Result<Vec<String>, TaskError> {
    let mut ids = Vec::new();
    let mut call = call_node(core, node, access, BackupTask::List).await;
    while let Some(step) = call.next().await {
        if let BackupStep::StatesListed(backups) = step {
            ids.extend(backups.into_iter().map(|backup| backup.id));
        }
    }

    call.finish().await?;
    Ok(ids)
}

impl BackupCall {
    /// Sends a file after the request. If that fails, [`BackupCall::finish`] reports the reason.
    async fn send_file(&mut self, bytes: &[u8]) {
        let Some(stream) = &mut self.stream else { return };
        let sending = async {
            stream.send_bytes(bytes).await?;
            stream.finish().await
        };
        // Only a timeout is recorded here. If the stream has failed, reading the node's response finds the cause.
        if timeout(IDLE_TIMEOUT, sending).await.is_err() {
            self.result = Err(TaskError::UploadStalled { node: self.node.clone() });
            self.stream = None;
        }
    }

    /// Receives the requested file, and fails as soon as it exceeds `size` bytes.
    async fn receive_file(mut self, size: u64) -> Result<Vec<u8>, StateFileError> {
        // The request may not have reached the node.
        self.result?;

        let mut file = Vec::new();
        while let Some(stream) = &mut self.stream {
            let received = timeout(IDLE_TIMEOUT, stream.next_item::<BackupStep>()).await;
            let received = received.map_err(|_| TaskError::DownloadStalled { node: self.node.clone() })?;
            let item = match received {
                Ok(item) => item,
                Err(source) => return Err(TaskError::ConnectionLost { node: self.node, source }.into()),
            };

            match item {
                Some(Item::Bytes(bytes)) => {
                    let total_bytes = (file.len() + bytes.len()) as u64;
                    if total_bytes > size {
                        return Err(StateFileError::TooLarge { expected: size });
                    }
                    file.extend_from_slice(&bytes);
                }
                Some(Item::Message(BackupStep::Failed { reason, .. })) => return Err(TaskError::Failed(reason).into()),
                Some(Item::Message(_)) => {}
                None => break,
            }
        }
        Ok(file)
    }
}

/// Downloads a backup through a node, and checks that it is complete and that this version of Orca can restore it.
async fn read_state(
    core: &Core,
    access: &Access,
    node: NodeId,
    backup: &StateBackup,
) -> Result<Vec<u8>, StateFileError> {
    let task = BackupTask::ReadState { id: backup.id.clone() };
    let file = call_node(core, node, access, task).await.receive_file(backup.bytes).await?;
    if file.len() as u64 != backup.bytes {
        return Err(StateFileError::WrongSize { actual: file.len(), expected: backup.bytes });
    }

    let saved = Archive::read(&file).map_err(StateFileError::Unreadable)?;
    match saved.store.state.cluster {
        Some(_) => Ok(file),
        None => Err(StateFileError::NoCluster),
    }
}

/// Runs a drill, which is a test restore: reads the newest backup in each repository, and records the result. The drill
/// fails if any of them cannot be restored, or if there is none.
pub async fn drill(core: &Core, access: &Access, progress: &ProgressSender) -> Result<(), Refused> {
    let state = core.read().await?;
    let listing = list(core).await?;
    let backups = newest_backup_by_node(&state, listing.states);

    let at = now();
    let started = Instant::now();
    let mut tested_ids = SortedSet::new();
    let mut newest_tested = None;
    let mut first_failure = None;
    for (node, backup) in backups {
        // Nodes that share a directory list the same backup. It is read only once.
        if !tested_ids.insert(backup.id.clone()) {
            continue;
        }

        // Every backup is read, but only the first failure is reported.
        if let Err(error) = read_state(core, access, node, &backup).await
            && first_failure.is_none()
        {
            first_failure = Some(format!("{}: {}", state.node_name(node), error_chain(&error)));
        }
        newest_tested = newest_tested.max(Some((backup.at, backup.id)));
    }

    if tested_ids.is_empty() {
        // A repository that could not be listed may well have a backup, so its error is the better explanation.
        let read_error = listing.read_errors.first().cloned();
        first_failure = Some(read_error.unwrap_or_else(|| "no backup exists".to_owned()));
    }

    let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    // Only a successful drill names a backup.
    let snapshot = match first_failure {
        Some(_) => None,
        None => newest_tested.map(|(created_at, id)| (id, created_at)),
    };
    let drill = Drill { at, snapshot, took_ms, reason: first_failure };

    record_update(core, BackupUpdate::StateDrilled(drill.clone())).await;
    report_step(progress, BackupStep::StateDrilled(drill)).await;
    Ok(())
}

/// Selects the newest backup of this cluster that each node can read.
fn newest_backup_by_node(state: &State, backups: Vec<(NodeId, StateBackup)>) -> SortedMap<NodeId, StateBackup> {
    // After each restore, a cluster stores its backups under a new name. Until it has written one, it depends on the
    // backups under its previous name. `backup_hosts` lists these names, oldest first.
    let has_backup = |name: &String| backups.iter().any(|(_, backup)| backup.cluster == *name);
    let cluster = state.backup_hosts().into_iter().rfind(has_backup).unwrap_or_default();

    let mut newest = SortedMap::<NodeId, StateBackup>::new();
    for (node, backup) in backups {
        if backup.cluster != cluster {
            continue;
        }
        if newest.get(&node).is_none_or(|previous| previous.at < backup.at) {
            newest.insert(node, backup);
        }
    }
    newest
}

/// Returns the file and the time of the backup whose ID starts with `id`, or of the newest backup if there is no `id`.
pub async fn fetch(core: &Core, id: Option<&str>) -> Result<(Vec<u8>, Timestamp), Refused> {
    let state = core.read().await?;
    let access = repository_access(core, &state)?;
    let (node, backup) = select_backup(&state, list(core).await?, id, now())?;

    let file = read_state(core, &access, node, &backup).await.map_err(|error| {
        operation_failed(format!("backup {} cannot be restored: {}", backup.short_id(), error_chain(&error)))
    })?;
    Ok((file, backup.at))
}

fn select_backup(
    state: &State,
    mut listing: RepositoryListing,
    id: Option<&str>,
    now: Timestamp,
) -> Result<(NodeId, StateBackup), Refused> {
    // The backup that the cluster has recorded last is the newest, whatever its date.
    let last_recorded = state.backups.state.last.as_ref();
    if id.is_none() && last_recorded.is_none_or(|last| !last.at.is_in_future(now)) {
        remove_future(&mut listing.states, now, |(_, backup)| backup);
    }

    let selection = choose(listing.states, id, &cluster_name(state), |(_, backup)| backup);
    let (node, backup) = selection.ok_or_else(|| no_backup_found(id, &listing.read_errors))?;

    // A skipped backup may be a newer one of the state, unless the selected one is the last that the cluster has
    // recorded. To avoid restoring an older state unnoticed, the user must then name the backup by its ID.
    let may_be_outdated = id.is_none() && last_recorded.is_none_or(|last| last.id != backup.id);
    if may_be_outdated && let Some(description) = listing.skipped_backup {
        let hint = format!("to use the newest readable backup, add `--snapshot {}`", backup.short_id());
        return Err(conflict(description, &hint));
    }
    Ok((node, backup))
}

fn no_backup_found(id: Option<&str>, read_errors: &[String]) -> Refused {
    // The backup may be in a repository that could not be listed.
    if let Some(reason) = read_errors.first() {
        return operation_failed(format!("the repository cannot be read: {reason}"));
    }

    let message = match id {
        Some(id) => format!("there is no backup {id} of a cluster's state"),
        None => "there is no backup of a cluster's state".to_owned(),
    };
    not_found(message, Some("`orca backup list --all` shows all backups"))
}

/// Describes the keys needed, besides the repository, to restore the cluster from these backups.
pub fn describe_keys(core: &Core) -> String {
    format!(
        "To restore the cluster after losing all servers, you need two keys. Store both outside the cluster: the \
         repository key, which `orca backup key` displays, and the cluster's unseal key, which is {}. \
         `orca backup key --recovery-file FILE` saves one file that replaces both.",
        unseal_key_location(core)
    )
}

/// The location of the unseal key, as a phrase that follows "it is".
pub fn unseal_key_location(core: &Core) -> String {
    let server = core.raft.state().node_name(core.raft.id().node());
    match &core.identity.unseal_key_origin {
        UnsealKeyOrigin::File(path) => format!("in {} on {server}", path.display()),
        UnsealKeyOrigin::Variable => format!("in the environment of `orca server` on {server}"),
        UnsealKeyOrigin::Server => {
            "in a file on the server where the cluster was created (`orca doctor` on that server shows the path)".into()
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::backup::repository::{BadFile, FileProblem, RepositoryReport};

    use super::*;
    use crate::backup::listing::NodeListing;

    fn backup(id: &str, at: u64) -> StateBackup {
        let cluster = cluster_name(&State::default());
        StateBackup { id: id.to_owned(), cluster, at: Timestamp(at), bytes: 1, added_bytes: 1 }
    }

    fn skipped(ids: &[&str]) -> Option<RepositoryReport> {
        let bad_files = ids.iter().map(|id| BadFile { path: format!("snapshots/{id}"), problem: FileProblem::Corrupt });
        Some(RepositoryReport { bad_files: bad_files.collect(), ..RepositoryReport::default() })
    }

    /// Selects from a repository whose only readable backup is `older`.
    fn select(recorded: Option<StateBackup>, response: NodeListing, id: Option<&str>) -> Result<String, Refused> {
        let mut state = State::default();
        state.backups.state.last = recorded;
        let mut listing = RepositoryListing::default();
        listing.add(&state, NodeId(2), NodeListing { states: vec![backup("older", 1)], ..response });
        select_backup(&state, listing, id, Timestamp(3)).map(|(_, backup)| backup.id)
    }

    #[test]
    fn an_older_state_is_not_restored_unnoticed_if_a_backup_was_skipped() {
        let response = || NodeListing { skipped: skipped(&["newer"]), ..NodeListing::default() };

        let refused = select(None, response(), None).unwrap_err();
        assert!(refused.message.contains("snapshots/newer is corrupt"), "{refused:?}");
        assert_eq!(refused.hint.unwrap(), "to use the newest readable backup, add `--snapshot older`");

        assert_eq!(select(None, response(), Some("old")).unwrap(), "older");
        assert_eq!(select(Some(backup("older", 1)), response(), None).unwrap(), "older");
        assert_eq!(select(Some(backup("newer", 2)), response(), None).unwrap(), "newer");
    }

    #[test]
    fn a_warning_counts_as_a_skipped_backup_only_if_the_node_does_not_name_its_bad_files() {
        const WARNING: &str = "snapshots/newer is corrupt";
        let response =
            |warning: &str, skipped| NodeListing { warnings: vec![warning.to_owned()], skipped, ..Default::default() };

        assert_eq!(select(None, response(WARNING, skipped(&[])), None).unwrap(), "older");
        assert_eq!(select(None, response(WARNING, None), None).unwrap_err().message, WARNING);
        assert_eq!(select(Some(backup("newer", 2)), response(WARNING, None), None).unwrap(), "newer");
        assert_eq!(select(None, response("a key file is corrupt", None), None).unwrap(), "older");
        assert_eq!(select(None, NodeListing::default(), None).unwrap(), "older");
    }
}
