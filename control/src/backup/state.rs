//! Backups of the cluster state, from which a cluster is recovered after the loss of all its servers. The leader
//! exports the state as one file. This module writes that file to the backup repository, tests it, and fetches it for a
//! restore. It also chooses the node on which a service's lost volumes are restored.
//!
//! The leader reaches the repository through the agent of a node. It sends the file only to servers, because they
//! already hold the state. There are two kinds of repository:
//!
//! - A *bucket* is the same for all nodes, so one server writes one copy.
//! - A *directory*, such as `/mnt/backups`, may be on each server's own disk. Every connected server therefore writes a
//!   copy, and any surviving disk is sufficient for recovery.
//!
//! In a *disaster recovery*, the cluster was restored from such a file, and all volumes of a service are still lost.

use std::time::Instant;

use orca_cluster::plan::backup::restore::node::RestoreSubject;
use orca_model::backup::state::{StateBackup, choose, remove_future};
use orca_model::backup::{BackupUpdate, Drill, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::{NodeRole, State};
use orca_model::time::Timestamp;
use orca_model::volume::VolumeStatus;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::stream::Item;
use tokio::time::timeout;
use tracing::warn;

use super::{
    BackupCall, IDLE_TIMEOUT, ProgressSender, TaskError, call_node, cluster_name, list, record_repository,
    record_update, report_step, repository_access, snapshots_on,
};
use crate::clock::now;
use crate::core::Core;
use crate::pki::vault::UnsealKeyOrigin;
use crate::raft::archive;
use crate::raft::archive::{Archive, ExportedArchive};
use crate::raft::codec::CodecError;
use crate::refusal::{conflict, not_found, operation_failed};
use crate::volume;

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

/// A node that can run a service and can read a backup of its volumes.
struct RecoveryCandidate {
    node: NodeId,
    /// The time of the newest such backup on this node.
    backup_at: Timestamp,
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
    let mut listing = list(core).await?;
    // The backup that the cluster has recorded last is the newest, whatever its date.
    if id.is_none() && state.backups.state.last.as_ref().is_none_or(|last| !last.at.is_in_future(now())) {
        remove_future(&mut listing.states, now(), |(_, backup)| backup);
    }

    let selection = choose(listing.states, id, &cluster_name(&state), |(_, backup)| backup);
    let Some((node, backup)) = selection else {
        return Err(no_backup_found(id, &listing.read_errors));
    };

    // The repository has a file below `snapshots/` for each backup, and a listing skips a corrupt one with a warning.
    // It may be a newer backup of the state, unless the selected one is the last that the cluster has recorded. To
    // avoid restoring an older state unnoticed, the user must then name the backup by its ID.
    let is_last_recorded = state.backups.state.last.as_ref().is_some_and(|last| last.id == backup.id);
    let may_be_outdated = id.is_none() && !is_last_recorded;
    let skipped_snapshot = listing.warnings.iter().find(|warning| warning.contains("snapshots/"));
    if may_be_outdated && let Some(warning) = skipped_snapshot {
        let hint = format!("to use the newest readable backup, add `--snapshot {}`", backup.short_id());
        return Err(conflict(warning.clone(), &hint));
    }

    let file = read_state(core, &access, node, &backup).await.map_err(|error| {
        operation_failed(format!("backup {} cannot be restored: {}", backup.short_id(), error_chain(&error)))
    })?;
    Ok((file, backup.at))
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

/// Chooses the node on which to restore a service whose volumes were lost, either with their node or with all servers.
/// Returns `None` for any other service.
///
/// If the repository is a directory, only some nodes may have the backup. Of the nodes that can run the service, this
/// prefers one that can read the backup whose ID starts with `id`, or the newest backup if there is no `id`.
pub async fn recovery_node(core: &Core, service: &ServiceName, id: Option<&str>) -> Result<Option<NodeId>, Refused> {
    let state = core.read().await?;
    let volumes = state.backed_up_volumes(service);
    if volumes.is_empty() {
        return Ok(None);
    }

    let is_disaster_recovery = volumes.iter().all(|volume| is_lost(&state, volume));
    if !is_disaster_recovery && !is_data_node_removed(&state, service) {
        return Ok(None);
    }

    let access = repository_access(core, &state)?;
    let subject = RestoreSubject::Service(service.clone());
    // The list is never empty, and the best node comes first.
    let suitable_nodes = volume::suitable_restore_nodes(core, &subject).await?;

    let last_backup_at = last_backup_time(&state, &volumes);
    let is_requested = |snapshot: &Snapshot| match id {
        Some(id) => snapshot.id.starts_with(id),
        // A node that had the volumes earlier still has older backups of them, which must not make it a candidate.
        None => last_backup_at.is_none_or(|last| snapshot.at >= last),
    };

    // All nodes see the same bucket. It is listed once, so that not every node receives its credentials.
    let bucket_listing = if access.repository.is_directory() { None } else { Some(list(core).await?) };
    let mut read_errors = match &bucket_listing {
        Some(listing) => listing.read_errors.clone(),
        None => Vec::new(),
    };

    let mut candidates = Vec::new();
    for &node in &suitable_nodes {
        let listed = match &bucket_listing {
            Some(listing) => Ok(listing.snapshots.clone()),
            None => snapshots_on(core, node, &access).await,
        };
        let mut snapshots = match listed {
            Ok(snapshots) => snapshots,
            Err(error) => {
                read_errors.push(format!("{}: {}", state.node_name(node), error_chain(&error)));
                continue;
            }
        };

        snapshots.retain(|snapshot| volumes.contains(&snapshot.volume) && is_requested(snapshot));
        if let Some(backup_at) = snapshots.iter().map(|snapshot| snapshot.at).max() {
            candidates.push(RecoveryCandidate { node, backup_at });
        }
    }

    if let Some(node) = best_recovery_node(&state, &candidates) {
        return Ok(Some(node));
    }

    // No suitable node has the backup. Normally, the restore continues on the best node, where it uses an older backup
    // with a warning, or reports that there is none. That includes a disaster recovery of a service without backups.
    let was_never_backed_up = read_errors.is_empty() && last_backup_at.is_none();
    if !is_disaster_recovery || was_never_backed_up {
        return Ok(suitable_nodes.first().copied());
    }

    // In any other disaster recovery, the machine that holds the backup may not have joined yet, so the user decides.
    let mut reasons = vec![format!("no connected node both has this backup of {service} and can run the service")];
    reasons.extend(read_errors);
    let hint = format!(
        "join the machine that holds the repository; or, to use an older backup: {} --node {}",
        subject.command(),
        state.node_name(suitable_nodes[0])
    );
    Err(conflict(reasons.join("; "), &hint))
}

/// Whether the node that had the service's volumes has been removed from the cluster.
fn is_data_node_removed(state: &State, service: &ServiceName) -> bool {
    state.has_volume_records() && state.data_node(service).is_some_and(|node| !state.nodes.contains_key(&node))
}

/// The time of the newest backup that the cluster has recorded for any of these volumes.
fn last_backup_time(state: &State, volumes: &SortedSet<VolumeName>) -> Option<Timestamp> {
    let last_backups = volumes.iter().filter_map(|volume| state.backups.volumes.get(volume)?.last.as_ref());
    last_backups.map(|last| last.at).max()
}

/// The candidate with the newest backup. Among several, the one that holds the volumes of the fewest services.
fn best_recovery_node(state: &State, candidates: &[RecoveryCandidate]) -> Option<NodeId> {
    let newest_at = candidates.iter().map(|candidate| candidate.backup_at).max()?;
    let with_newest = candidates.iter().filter(|candidate| candidate.backup_at == newest_at);
    let best = with_newest.min_by_key(|candidate| state.services_pinned_to(candidate.node).count())?;
    Some(best.node)
}

/// Whether the volume was lost with all servers, and has not been restored since.
fn is_lost(state: &State, volume: &VolumeName) -> bool {
    let is_lost_with_servers = state.backups.volumes.get(volume).is_some_and(|backups| backups.lost);
    let is_still_lost = state.volumes.get(volume).is_some_and(|record| record.status == VolumeStatus::Lost);
    is_lost_with_servers && is_still_lost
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
    match &core.unseal_key_origin {
        UnsealKeyOrigin::File(path) => format!("in {} on {server}", path.display()),
        UnsealKeyOrigin::Variable => format!("in the environment of `orca server` on {server}"),
        UnsealKeyOrigin::Server => {
            "in a file on the server where the cluster was created (`orca doctor` on that server shows the path)".into()
        }
    }
}
