//! Backups of the cluster state. Only servers write and read them, because servers already hold the state. If each
//! server has its own repository, each gets a copy, so any surviving disk is sufficient for recovery.

use std::time::Instant;

use orca_cluster::plan::backup::restore::node::RestoreSubject;
use orca_model::backup::state::{StateBackup, choose};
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

/// Backs the state up. Returns the nodes whose repository has it now.
pub async fn create(core: &Core, access: &Access, progress: &ProgressSender) -> SortedSet<NodeId> {
    let state = core.raft.state();
    let at = now();
    let mut created = Vec::<(NodeId, StateBackup)>::new();
    let mut failures = Vec::new();
    let mut missing_modules = Vec::new();

    match archive::export(&core.raft, &core.blobs).await {
        Ok(ExportedArchive { file: bytes, without_module }) => {
            missing_modules = without_module;
            for node in connected_servers(core, &state).await {
                // All nodes see the same repository.
                if !created.is_empty() && !access.repository.is_directory() {
                    break;
                }
                let name = state.node_name(node);
                match write_state(core, access, node, &cluster_name(&state), at, &bytes, &created).await {
                    Ok(Some(backup)) => {
                        record_repository(core, node, access).await;
                        created.push((node, backup));
                    }
                    Ok(None) => record_repository(core, node, access).await,
                    Err(error) => failures.push(format!("{name}: {}", error_chain(&error))),
                }
            }
            if created.is_empty() && failures.is_empty() {
                failures.push("no server is connected to write the backup".to_owned());
            }
        }
        Err(reason) => failures.push(reason),
    }

    if let Some((_, backup)) = created.first() {
        record_update(core, BackupUpdate::StateCreated(backup.clone())).await;
        report_step(progress, BackupStep::StateCreated(backup.clone())).await;
    }

    // A bucket holds only one copy. With directories, a server that has no copy is reported.
    if !created.is_empty() && !access.repository.is_directory() {
        failures.clear();
    }
    failures
        .extend(missing_modules.iter().map(|service| format!("the module of {service} is missing; deploy it again")));
    if !failures.is_empty() {
        record_failure(core, failures.join("; "), progress).await;
    }

    created.into_iter().map(|(node, _)| node).collect()
}

pub async fn record_failure(core: &Core, reason: String, progress: &ProgressSender) {
    warn!(why = reason, "the cluster's state was not backed up");
    record_update(core, BackupUpdate::StateFailed { reason: reason.clone() }).await;
    report_step(progress, BackupStep::StateFailed { reason }).await;
}

pub(super) async fn connected_servers(core: &Core, state: &State) -> Vec<NodeId> {
    let mut servers = core.sessions.workers().await;
    servers.retain(|node| state.nodes.get(node).is_some_and(|node| node.role == NodeRole::Server));
    // This server comes first, which avoids a network transfer.
    servers.stable_sort_by_key(|node| *node != core.raft.id().node());
    servers
}

/// Returns `None` if the node's repository already has the state, as with a directory that several servers share.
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
        let mut call = call_node(core, node, access, BackupTask::List).await;
        let mut exists = false;
        while let Some(step) = call.next().await {
            if let BackupStep::StatesListed(states) = step {
                exists |= states.iter().any(|state| created.iter().any(|(_, backup)| backup.id == state.id));
            }
        }
        call.finish().await?;
        if exists {
            return Ok(None);
        }
    }

    let images = core.raft.state().backed_up_images(None).into_keys().collect();
    let task = BackupTask::CreateState { host: cluster_name.to_owned(), at, images, bytes: bytes.len() as u64 };
    let mut call = call_node(core, node, access, task).await;
    call.send_file(bytes).await;

    let mut backup = None;
    while let Some(step) = call.next().await {
        if let BackupStep::StateCreated(created) = step {
            backup = Some(created);
        }
    }

    call.finish().await?;
    backup.map(Some).ok_or(StateFileError::NoResult)
}

impl BackupCall {
    /// Sends a file after the request. Errors surface in the response.
    async fn send_file(&mut self, bytes: &[u8]) {
        let Some(stream) = &mut self.stream else { return };
        let sending = async {
            stream.send_bytes(bytes).await?;
            stream.finish().await
        };
        if timeout(IDLE_TIMEOUT, sending).await.is_err() {
            self.result = Err(TaskError::UploadStalled { node: self.node.clone() });
            self.stream = None;
        }
    }

    /// Receives the requested file.
    async fn receive_file(mut self, size: u64) -> Result<Vec<u8>, StateFileError> {
        let mut file = Vec::new();
        self.result?;
        while let Some(stream) = &mut self.stream {
            let received = timeout(IDLE_TIMEOUT, stream.next_item::<BackupStep>()).await;
            match received.map_err(|_| TaskError::DownloadStalled { node: self.node.clone() })? {
                Ok(Some(Item::Bytes(bytes))) if (file.len() + bytes.len()) as u64 > size => {
                    return Err(StateFileError::TooLarge { expected: size });
                }
                Ok(Some(Item::Bytes(bytes))) => file.extend_from_slice(&bytes),
                Ok(Some(Item::Message(BackupStep::Failed { reason, .. }))) => {
                    return Err(TaskError::Failed(reason).into());
                }
                Ok(Some(Item::Message(_))) => {}
                Ok(None) => break,
                Err(source) => return Err(TaskError::ConnectionLost { node: self.node, source }.into()),
            }
        }
        Ok(file)
    }
}

/// The file of a backup, if it is a state that this version can read.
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

/// A drill (test restore): reads the newest backup back, in each repository that has one.
pub async fn drill(core: &Core, access: &Access, progress: &ProgressSender) -> Result<(), Refused> {
    let state = core.read().await?;
    let mut newest = SortedMap::<NodeId, StateBackup>::new();
    let listing = list(core).await?;
    // A restored cluster depends on the backups of an ancestor until it has its own.
    let mut hosts = state.backup_hosts().into_iter();
    let cluster =
        hosts.rfind(|host| listing.states.iter().any(|(_, backup)| backup.cluster == *host)).unwrap_or_default();
    for (node, backup) in listing.states.into_iter().filter(|(_, backup)| backup.cluster == cluster) {
        if newest.get(&node).is_none_or(|previous| previous.at < backup.at) {
            newest.insert(node, backup);
        }
    }

    let at = now();
    let started = Instant::now();
    let mut tested_ids = SortedSet::new();
    let mut snapshot = None;
    let mut failure = None;
    for (node, backup) in newest {
        if tested_ids.insert(backup.id.clone()) {
            let error = read_state(core, access, node, &backup).await.err();
            failure = failure.or(error.map(|error| format!("{}: {}", state.node_name(node), error_chain(&error))));
            snapshot = snapshot.max(Some((backup.at, backup.id)));
        }
    }
    if tested_ids.is_empty() {
        failure = Some(listing.read_errors.into_iter().next().unwrap_or_else(|| "no backup exists".to_owned()));
    }

    let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let snapshot = snapshot.filter(|_| failure.is_none()).map(|(at, id)| (id, at));
    let drill = Drill { at, snapshot, took_ms, reason: failure };
    record_update(core, BackupUpdate::StateDrilled(drill.clone())).await;
    report_step(progress, BackupStep::StateDrilled(drill)).await;
    Ok(())
}

/// Returns a state backup and its time: the newest, or the one whose ID starts with `id`.
pub async fn fetch(core: &Core, id: Option<&str>) -> Result<(Vec<u8>, Timestamp), Refused> {
    let state = core.read().await?;
    let access = repository_access(core, &state)?;
    let listing = list(core).await?;

    let hint = Some("`orca backup list --all` shows all backups");
    let selection = choose(listing.states, id, &cluster_name(&state), |(_, backup)| backup);
    let (node, backup) = selection.ok_or_else(|| match (id, listing.read_errors.first()) {
        (_, Some(reason)) => operation_failed(format!("the repository cannot be read: {reason}")),
        (Some(id), None) => not_found(format!("there is no backup {id} of a cluster's state"), hint),
        (None, None) => not_found("there is no backup of a cluster's state".to_owned(), hint),
    })?;

    // Only the cluster's record shows that a skipped snapshot is not a newer backup of the state.
    let is_recorded = state.backups.state.last.as_ref().is_some_and(|last| last.id == backup.id);
    if let Some(warning) = listing.warnings.iter().find(|warning| warning.contains("snapshots/"))
        && id.is_none()
        && !is_recorded
    {
        let hint = format!("to use the newest readable backup, add `--snapshot {}`", backup.short_id());
        return Err(conflict(warning.clone(), &hint));
    }

    let file = read_state(core, &access, node, &backup).await;
    let file = file.map_err(|error| {
        operation_failed(format!("backup {} cannot be restored: {}", backup.short_id(), error_chain(&error)))
    })?;
    Ok((file, backup.at))
}

/// The node for a service whose volumes were lost with their node or with all servers: a suitable one whose repository has
/// the newest backup, or the one with this ID. `None` for any other service.
pub async fn recovery_node(core: &Core, service: &ServiceName, id: Option<&str>) -> Result<Option<NodeId>, Refused> {
    let state = core.read().await?;
    let volumes = state.backed_up_volumes(service);
    let is_disaster = !volumes.is_empty() && volumes.iter().all(|volume| is_lost(&state, volume));
    let is_node_removed = state.has_volume_records()
        && !volumes.is_empty()
        && state.data_node(service).is_some_and(|node| !state.nodes.contains_key(&node));
    if !is_disaster && !is_node_removed {
        return Ok(None);
    }

    let access = repository_access(core, &state)?;
    let subject = RestoreSubject::Service(service.clone());
    let suitable_nodes = volume::suitable_restore_nodes(core, &subject).await?;

    // A node that had the volumes earlier has older backups of them.
    let last_backups = volumes.iter().filter_map(|volume| state.backups.volumes.get(volume)?.last.as_ref());
    let last_backup_at = last_backups.map(|last| last.at).max();
    let is_candidate = |snapshot: &&Snapshot| {
        volumes.contains(&snapshot.volume)
            && id.map_or(Some(snapshot.at) >= last_backup_at, |id| snapshot.id.starts_with(id))
    };

    let mut candidates = Vec::new();
    let mut reasons = Vec::new();

    // All nodes see the same bucket, so only one receives the credentials.
    let bucket_listing = if access.repository.is_directory() { None } else { Some(list(core).await?) };
    reasons.extend(bucket_listing.iter().flat_map(|listing| listing.read_errors.clone()));

    for node in suitable_nodes.iter().copied() {
        let snapshots = match &bucket_listing {
            Some(listing) => Ok(listing.snapshots.clone()),
            None => snapshots_on(core, node, &access).await,
        };
        match snapshots {
            Ok(all) => candidates
                .extend(all.iter().filter(is_candidate).map(|snapshot| snapshot.at).max().map(|at| (at, node))),
            Err(error) => reasons.push(format!("{}: {}", state.node_name(node), error_chain(&error))),
        }
    }
    // The restore then uses an older backup with a warning, or reports that there is none.
    if candidates.is_empty() && (!is_disaster || reasons.is_empty() && last_backup_at.is_none()) {
        return Ok(suitable_nodes.first().copied());
    }

    let newest = candidates.iter().map(|(at, _)| *at).max();
    candidates.retain(|(at, _)| Some(*at) == newest);
    if let Some((_, node)) = candidates.into_iter().min_by_key(|(_, node)| state.services_pinned_to(*node).count()) {
        return Ok(Some(node));
    }

    reasons.insert(0, format!("no connected node both has this backup of {service} and can run the service"));
    let hint = format!(
        "join the machine that holds the repository; or, to use an older backup: {} --node {}",
        subject.command(),
        state.node_name(suitable_nodes[0])
    );
    Err(conflict(reasons.join("; "), &hint))
}

/// Whether the volume was lost with all servers, and has not been restored since.
fn is_lost(state: &State, volume: &VolumeName) -> bool {
    state.backups.volumes.get(volume).is_some_and(|record| record.lost)
        && state.volumes.get(volume).is_some_and(|record| record.status == VolumeStatus::Lost)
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
