//! Backups of volumes, of local [images](image) and of the cluster [state], in a restic repository.
//!
//! A request to the [`api`], or the [`schedule`], starts an [operation](crate::operation) on the leader: [`create`] makes
//! backups and then applies the [`retention`] policy, [`restore`] replaces volumes, a [`drill`] tests restores without
//! changing any volume, and [`repair`] sets aside corrupt data. [`recovery`] adds the replay of PostgreSQL's write-ahead
//! log to a restore or a drill. The `cluster` crate decides which node does which work.
//!
//! The leader never opens the repository. It sends each task to a node, with the credentials that the task needs, and
//! records the result in the cluster state. All nodes see the same *bucket*, but each may have its own *directory*, so a
//! [`listing`] can combine several repositories.
//!
//! This file has what the operations share: the repository's credentials, the calls to nodes, and progress reports.

pub mod api;
mod check;
pub mod create;
pub mod download;
pub mod drill;
mod drill_node;
pub mod image;
pub mod listing;
mod readers;
pub mod recovery;
pub mod repair;
pub mod restore;
mod retention;
pub mod schedule;
pub mod selection;
pub mod state;

use std::sync::OnceLock;
use std::time::Duration;

use orca_cluster::backup;
use orca_cluster::backup::readers::repository_readers;
use orca_cluster::backup::{BackupBlocker, Batch};
use orca_model::backup::{BackupUpdate, FAILURE_MESSAGE_LENGTH_MAX, Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::command::{Announcement, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::id::{NodeId, OperationId, ServiceName};
use orca_model::operation::OperationError;
use orca_model::operation::deploy::bounded_line;
use orca_model::secret::{OpaqueBytes, Scope, SealedDataKey};
use orca_model::spec::BackupSettings;
use orca_model::state::State;
use orca_model::template::Template;
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::backup::{Access, BackupRpc, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::stream::StreamError;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::warn;
use zeroize::Zeroizing;

use crate::clock::{monotonic_now, now};
use crate::core::Core;
use crate::operation::StepContext;
use crate::pki::vault::{SealContext, Secret};
use crate::refusal::{conflict, invalid_request, not_found, operation_failed};
use crate::session::AgentRpcError;

/// The name under which the repository password is sealed.
const KEY_NAME: &str = "@backup-repository";
/// The length of a generated repository password: 160 bits.
const KEY_BYTES: usize = 20;
/// The pause after a scheduled operation fails entirely. It is retried when it is next due.
pub const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The longest time without a progress report from a node. After that, it counts as hung, and would block the others.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The timeout for checking a repository password. It is short because a user is waiting for the result.
const KEY_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The error for a requested volume that has no result.
const NO_RESULT: &str = "its node reported no result";

/// Sends progress to the client. The operation continues if the client disconnects.
#[derive(Debug)]
pub struct ProgressSender {
    sender: mpsc::Sender<Result<BackupStep, Refused>>,
    /// The first failure among the steps. The other volumes continue, but the operation has failed.
    failure: OnceLock<String>,
}

impl ProgressSender {
    pub fn new(sender: mpsc::Sender<Result<BackupStep, Refused>>) -> ProgressSender {
        ProgressSender { sender, failure: OnceLock::new() }
    }

    /// Resolves when the client has disconnected.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }

    fn failure(&self) -> Option<OperationError> {
        let hint = "`orca backup list` shows the result for each volume".to_owned();
        self.failure.get().map(|message| OperationError { message: bounded_line(message), hint: Some(hint) })
    }
}

/// The progress of an operation that has no client.
pub fn discarded_progress() -> ProgressSender {
    ProgressSender::new(mpsc::channel(1).0)
}

/// The sets of volumes that a backup or a drill works on. Fails if there is no repository or no such volume.
async fn plan_volume_sets(core: &Core, only: Option<&ServiceName>) -> Result<Vec<SortedSet<VolumeName>>, Refused> {
    backup_settings(&*core.read().await?)?;

    let mut sets = Vec::new();
    for batch in plan_batches(core, only).await? {
        if !sets.contains(&batch.volumes) {
            sets.push(batch.volumes);
        }
    }
    Ok(sets)
}

/// The batches for the operation's current set. They are planned again, because replicas and volumes can change while
/// earlier sets are copied.
async fn current_batches(context: &StepContext<'_>, only: Option<&ServiceName>) -> Result<Vec<Batch>, Refused> {
    let volumes = context.operation.volumes();
    let mut batches = plan_batches(context.core, only).await?;

    backup::exclude_volumes(&mut batches, |volume| !volumes.contains(volume));
    Ok(batches)
}

/// Records the repository, so that it is not re-created if it is missing later.
async fn record_repository(core: &Core, node: NodeId, access: &Access) {
    if !core.raft.state().backups.expects_repository(node, &access.repository) {
        record_update(core, BackupUpdate::Written { node, repository: access.repository.clone() }).await;
    }
}

/// Records an update in the cluster state. Returns whether it succeeded.
pub async fn record_update(core: &Core, update: BackupUpdate) -> bool {
    propose(core, Command::Backup(Box::new(update))).await
}

async fn announce(core: &Core, kind: EventKind, service: Option<&ServiceName>, text: &str) {
    let text = text.chars().take(FAILURE_MESSAGE_LENGTH_MAX).collect();
    propose(core, Command::Announce(vec![Announcement { kind, service: service.cloned(), replica: None, text }])).await;
}

/// A snapshot without the fields that the cluster version cannot store.
fn storable_snapshot(core: &Core, snapshot: &Snapshot) -> Snapshot {
    let state = core.raft.state();
    let has_failed = snapshot.has_failed && state.version >= ClusterVersion::V5;
    Snapshot { has_failed, is_misdated: false, ..snapshot.clone() }
}

async fn propose(core: &Core, command: Command) -> bool {
    let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
    match core.raft.propose(entry).await {
        Ok(_) => true,
        Err(error) => {
            warn!(error = error_chain(&error), "cannot record the backup result");
            false
        }
    }
}

fn backup_settings(state: &State) -> Result<&BackupSettings, Refused> {
    let hint = "add `[backup]` with `repository = \"/mnt/backups\"` to cluster.toml, and run `orca deploy`";
    state.settings.backup.as_ref().ok_or_else(|| conflict("this cluster has no backup repository".to_owned(), hint))
}

/// Converts the reason why a backup or restore cannot be planned into a response with a hint.
fn blocker_to_error(error: BackupBlocker) -> Refused {
    match error {
        BackupBlocker::NoService(_) => not_found(error.to_string(), Some("`orca status` lists all services")),
        BackupBlocker::NoVolume(_) => invalid_request(error.to_string(), None),
        BackupBlocker::NoNode(_) => conflict(error.to_string(), "name the node to restore on with `--node`"),
        BackupBlocker::Immovable(_) | BackupBlocker::SharedVolume(_) => {
            conflict(error.to_string(), "`orca volume ls` shows the node of each volume")
        }
        BackupBlocker::NeverPlaced(_) | BackupBlocker::RolloutInProgress(_) => {
            conflict(error.to_string(), "`orca status` shows its current state")
        }
    }
}

/// Plans the backups of one service, or of all.
pub async fn plan_batches(core: &Core, only: Option<&ServiceName>) -> Result<Vec<Batch>, Refused> {
    let overview = core.overview_after_reports().await?;
    backup::batches(overview.view(monotonic_now()), only).map_err(blocker_to_error)
}

/// The password of the repository, if the cluster has one.
pub fn repository_password(core: &Core, state: &State) -> Result<Option<Zeroizing<String>>, Refused> {
    let Some(sealed) = &state.backups.key else { return Ok(None) };
    let opened = core.vault.open_key(state, KEY_NAME, sealed).map_err(|error| operation_failed(error_chain(&error)))?;
    let opened = opened.ok_or_else(|| {
        operation_failed("the data key that sealed the key of the backup repository no longer exists".to_owned())
    })?;
    Ok(Some(Zeroizing::new(String::from_utf8_lossy(opened.expose()).into_owned())))
}

/// Seals the given password, or a generated one.
pub async fn set_password(core: &Core, password: Option<Zeroizing<String>>) -> Result<(), Refused> {
    let password = password.unwrap_or_else(|| {
        let bytes: [u8; KEY_BYTES] = rand::random();
        Zeroizing::new(hex::encode(bytes))
    });

    let data_key = cluster_key(core).await?;
    let version = core.raft.state().backups.key.as_ref().map_or(0, |key| key.version) + 1;
    let secret = Secret::new(password.as_bytes().to_vec());
    let sealed = core.vault.seal(&data_key, &SealContext::key(KEY_NAME, version), &secret);

    match record_update(core, BackupUpdate::Key(sealed.map_err(|error| operation_failed(error_chain(&error)))?)).await {
        true => Ok(()),
        false => Err(operation_failed("the key of the backup repository could not be saved".to_owned())),
    }
}

/// Fails unless the password opens the repository, or there is none yet.
pub async fn check_password(core: &Core, password: &str) -> Result<(), Refused> {
    let state = core.read().await?;
    let access = access_with_password(core, &state, password)?;
    let hint = "`orca backup key` shows the current key";

    let nodes = repository_readers(&state, &access.repository, &core.sessions.workers().await);
    if nodes.is_empty() {
        let message = "the key was not changed: no node is connected to verify it against the repository";
        return Err(conflict(message.to_owned(), hint));
    }

    let mut failure = None;
    for node in nodes {
        let listing = async { call_node(core, node, &access, BackupTask::List).await.finish().await };
        let reason = match timeout(KEY_CHECK_TIMEOUT, listing).await {
            // All nodes see the same repository.
            Ok(Ok(())) if !access.repository.is_directory() => return Ok(()),
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error_chain(&error),
            Err(_) => format!("no response within {} s", KEY_CHECK_TIMEOUT.as_secs()),
        };
        failure = Some(format!("the key was not changed: {}: {reason}", state.node_name(node)));
    }

    failure.map_or(Ok(()), |message| Err(conflict(message, hint)))
}

/// The cluster's own data key for new values. Creates one if there is none.
async fn cluster_key(core: &Core) -> Result<SealedDataKey, Refused> {
    let state = core.raft.state();
    let now = now();
    if let Some(key) = state.sealing_key(&Scope::Cluster, now) {
        return Ok(key.clone());
    }

    let key = core.vault.new_data_key(Scope::Cluster, state.next_data_key(&Scope::Cluster), now);
    let command = Command::NewDataKey { key, rotates: false };
    let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
    core.raft.propose(entry).await.map_err(|error| operation_failed(error_chain(&error)))?;

    let state = core.raft.state();
    let key = state.sealing_key(&Scope::Cluster, now).cloned();
    key.ok_or_else(|| operation_failed("the cluster has no data key, although one was created".to_owned()))
}

/// The location and credentials of the repository, for a request to a node.
pub fn repository_access(core: &Core, state: &State) -> Result<Access, Refused> {
    backup_settings(state)?;
    let hint = "`orca backup create` generates a key; `orca backup key --set` sets the key of an existing repository";
    let password = repository_password(core, state)?;
    let password =
        password.ok_or_else(|| conflict("there is no key for the backup repository yet".to_owned(), hint))?;
    access_with_password(core, state, &password)
}

fn access_with_password(core: &Core, state: &State, password: &str) -> Result<Access, Refused> {
    let settings = backup_settings(state)?;
    Ok(Access {
        repository: settings.repository.clone(),
        region: settings.region.clone().unwrap_or_else(|| BackupSettings::REGION.to_owned()),
        password: OpaqueBytes(password.as_bytes().to_vec()),
        access_key: resolve_credential(core, state, settings.access_key.as_ref())?,
        secret_key: resolve_credential(core, state, settings.secret_key.as_ref())?,
        // `call_node` sets this for each node.
        repository_must_exist: false,
        is_default_schedule: false,
    })
}

/// The value of the secret that a setting refers to. It is empty if the setting is absent.
fn resolve_credential(core: &Core, state: &State, template: Option<&Template>) -> Result<OpaqueBytes, Refused> {
    match template.and_then(Template::as_secret) {
        Some(name) => settings_secret(core, state, name),
        None => Ok(OpaqueBytes(Vec::new())),
    }
}

fn settings_secret(core: &Core, state: &State, name: &str) -> Result<OpaqueBytes, Refused> {
    let (full_name, _) = state.settings_secret(name).ok_or_else(|| secret_not_set(name))?;
    let opened = core.vault.open_secret(state, full_name).map_err(|error| operation_failed(error_chain(&error)))?;
    Ok(OpaqueBytes(opened.ok_or_else(|| secret_not_set(name))?.expose().to_vec()))
}

fn secret_not_set(name: &str) -> Refused {
    let hint = format!("orca secrets set {name} --settings");
    conflict(format!("`[backup]` needs secret {name}, which is not set"), &hint)
}

/// The failure of a task on a node, other than one that concerns a single volume.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error(transparent)]
    Request(AgentRpcError),
    /// The node's own error message.
    #[error("{0}")]
    Failed(String),
    #[error("{node} has not responded for {} minutes", IDLE_TIMEOUT.as_secs() / 60)]
    TimedOut { node: String },
    #[error("lost the connection to {node}")]
    ConnectionLost { node: String, source: StreamError },
    #[error("{node} did not accept the cluster state")]
    UploadStalled { node: String },
    #[error("{node} stopped sending the backup")]
    DownloadStalled { node: String },
}

/// A request in progress on a node.
struct BackupCall {
    node: String,
    stream: Option<Stream>,
    result: Result<(), TaskError>,
}

/// Starts a task that belongs to an operation. The node keeps the temporary data of each operation apart.
async fn call_node_for(context: &StepContext<'_>, node: NodeId, access: &Access, task: BackupTask) -> BackupCall {
    start_call(context.core, node, access, task, Some(context.operation.id)).await
}

/// Starts a task on a node. A failure to connect is reported by [`BackupCall::finish`].
async fn call_node(core: &Core, node: NodeId, access: &Access, task: BackupTask) -> BackupCall {
    start_call(core, node, access, task, None).await
}

async fn start_call(
    core: &Core,
    node: NodeId,
    access: &Access,
    task: BackupTask,
    operation: Option<OperationId>,
) -> BackupCall {
    let state = core.raft.state();
    let access =
        Access { repository_must_exist: state.backups.expects_repository(node, &access.repository), ..access.clone() };
    let rpc = AgentRpc::Backup(Box::new(BackupRpc { operation, ..BackupRpc::new(access, task) }));
    let name = state.node_name(node);

    match core.call_agent(node, &rpc).await {
        Ok(stream) => BackupCall { node: name, stream: Some(stream), result: Ok(()) },
        Err(error) => BackupCall { stream: None, result: Err(TaskError::Request(error)), node: name },
    }
}

impl BackupCall {
    /// The next step that the node reports, or `None` after the last.
    async fn next(&mut self) -> Option<BackupStep> {
        loop {
            let Ok(received) = timeout(IDLE_TIMEOUT, self.stream.as_mut()?.next::<BackupStep>()).await else {
                self.result = Err(TaskError::TimedOut { node: self.node.clone() });
                // Dropping the stream cancels the work on the node.
                self.stream = None;
                return None;
            };

            match received {
                Ok(Some(BackupStep::KeepAlive)) => {}
                Ok(Some(BackupStep::Failed { volume: None, reason })) => self.result = Err(TaskError::Failed(reason)),
                Ok(Some(step)) => return Some(step),
                Ok(None) => return None,
                Err(source) if self.result.is_ok() => {
                    self.result = Err(TaskError::ConnectionLost { node: self.node.clone(), source });
                    return None;
                }
                Err(_) => return None,
            }
        }
    }

    /// Discards the remaining steps, and returns the result of the request.
    async fn finish(mut self) -> Result<(), TaskError> {
        while self.next().await.is_some() {}
        self.result
    }
}

async fn report_step(progress: &ProgressSender, step: BackupStep) {
    if let Some(failure) = step.failure() {
        progress.failure.get_or_init(|| failure);
    }

    // The client may have disconnected.
    let _ = progress.sender.send(Ok(step)).await;
}

/// Reports a step of a node to the client, and its progress to those who watch the operation.
async fn forward_step(context: &StepContext<'_>, progress: &ProgressSender, step: BackupStep) {
    if let BackupStep::Progress { done, total, .. } = step {
        context.report_progress(done, total);
    }
    report_step(progress, step).await;
}

/// Sends a note without waiting for the client, which may be slow or have disconnected.
pub fn report_note(progress: &ProgressSender, text: String) {
    let _ = progress.sender.try_send(Ok(BackupStep::Note(text)));
}

/// Distinguishes this cluster's backups from those of other clusters in the same repository.
fn cluster_name(state: &State) -> String {
    state.backup_host()
}
