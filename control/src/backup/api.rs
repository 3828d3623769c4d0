//! Backup requests. Creating a backup requires permission to operate the service, and restoring one requires permission
//! to remove it. Only administrators can access the repository key.

pub mod files;
pub mod recovery_file;
pub mod snapshot;

use std::sync::Arc;

use orca_cluster::backup::restore::recovery::{History, whole_seconds};
use orca_cluster::operation::locks::uses_repository;
use orca_model::collections::SortedSet;
use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::id::ServiceName;
use orca_model::secret::OpaqueBytes;
use orca_wire::message::backup::{BackupList, BackupStep};
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::volume::RestoreTarget;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use crate::auth::{Action, Caller, Object, Verb};
use crate::backup::listing::{self, RepositoryListing};
use crate::backup::restore::{RequestedNode, RestorePoint};
pub use crate::backup::state::{fetch as fetch_state, unseal_key_location};
use crate::backup::{self, ProgressSender};
use crate::core::{ApiResult, Core, ItemStream, STREAM_QUEUE_CAPACITY};
use crate::refusal::{conflict, invalid_request};
use crate::volume::requested_restore_node;
use crate::{audit, host_access};

/// The minimum length of a repository password. Shorter ones are too easy to guess.
const KEY_LENGTH_MIN: usize = 8;

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    let RepositoryListing { snapshots, states, read_errors, warnings, .. } = match listing::list(core).await {
        Ok(listing) => listing.without_unreadable_backups(),
        // If the repository cannot be read, the backups recorded in the cluster state are still listed.
        Err(refused) => RepositoryListing { read_errors: vec![refused.message], ..RepositoryListing::default() },
    };

    let state = core.read().await?;
    let snapshots = snapshots
        .into_iter()
        .filter(|snapshot| caller.projects.is_none() || !state.is_backup_of_earlier_project(snapshot))
        .collect();
    let mut volumes = orca_diagnose::backup::status::all(&state, snapshots);
    volumes.retain(|entry| caller.projects.is_none() || !entry.services.is_empty() || !entry.snapshots.is_empty());
    volumes.retain(|entry| caller.can_see(state.owner(&entry.backup.volume.project)));
    for entry in &mut volumes {
        let periods = History::new(&state, &entry.snapshots, &SortedSet::from([entry.backup.volume.clone()])).periods();
        entry.recoverable = periods.into_iter().map(whole_seconds).collect();
    }

    let repository = state.settings.backup.as_ref().map(|backup| backup.repository.to_string());
    // State backups cover the whole cluster.
    let states = match caller.projects {
        None => orca_diagnose::backup::status::states(&state, states.into_iter().map(|(_, backup)| backup).collect()),
        Some(_) => Vec::new(),
    };

    let images = orca_diagnose::backup::status::images(&state, |service| caller.can_see(state.owner(&service.project)));
    Ok(Response::Backups(Box::new(BackupList { repository, volumes, states, images, read_errors, warnings })))
}

fn auth_object(service: Option<&ServiceName>) -> Object<'_> {
    Object::from(service.map(|service| &service.project))
}

pub fn create(
    core: &Arc<Core>,
    caller: &Caller,
    service: Option<ServiceName>,
    exclude: Vec<String>,
) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Action::CREATE_BACKUPS, auth_object(service.as_ref()))?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        audit::record_backup_request(&core, &caller, service.as_ref(), "backup").await?;

        let scope = backup::create::BackupScope { only: service.as_ref(), exclude: &exclude, is_retry: false };
        backup::create::create(&core, caller.actor(), scope, &progress).await.map_err(Refused::from)
    }))
}

pub fn repair(core: &Arc<Core>, caller: &Caller) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Action::REPAIR_BACKUPS, Object::Cluster)?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        audit::record_backup_request(&core, &caller, None, "repair of the backup repository").await?;
        backup::repair::repair(&core, caller.actor(), &progress).await.map_err(Refused::from)
    }))
}

/// Starts a restore drill, which tests that backups can be restored.
pub fn drill(
    core: &Arc<Core>,
    caller: &Caller,
    service: Option<ServiceName>,
) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Action::DRILL_BACKUPS, auth_object(service.as_ref()))?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        audit::record_backup_request(&core, &caller, service.as_ref(), "test restore").await?;
        backup::drill::drill(&core, caller.actor(), service.as_ref(), &progress).await.map_err(Refused::from)
    }))
}

pub fn restore(
    core: &Arc<Core>,
    caller: &Caller,
    service: ServiceName,
    point: RestorePoint,
    target: Option<RestoreTarget>,
) -> Result<ItemStream<BackupStep>, Refused> {
    spawn_restore(core, caller, service, move |core, caller, service, progress| async move {
        audit::record_backup_request(&core, &caller, Some(&service), "restore").await?;

        let node = select_node(&core, &service, point.snapshot.as_deref(), target).await?;
        backup::restore::restore(&core, &caller, &service, point, node, false, &progress).await
    })
}

/// Restores the volumes of a service that have no data, and succeeds if there are none.
pub fn restore_lost(
    core: &Arc<Core>,
    caller: &Caller,
    service: ServiceName,
) -> Result<ItemStream<BackupStep>, Refused> {
    spawn_restore(core, caller, service, move |core, caller, service, progress| async move {
        let state = core.read().await?;
        if !backup::restore::lost::is_needed(&state, &service, &progress).await {
            return Ok(());
        }

        audit::record_backup_request(&core, &caller, Some(&service), "restore").await?;
        let node = select_node(&core, &service, None, None).await?;
        Box::pin(backup::restore::restore(&core, &caller, &service, RestorePoint::default(), node, true, &progress))
            .await
    })
}

/// As [`spawn_steps`], if the caller may restore the service and replace each of its volumes.
fn spawn_restore<F: Future<Output = Result<(), Refused>> + Send + 'static>(
    core: &Arc<Core>,
    caller: &Caller,
    service: ServiceName,
    run: impl FnOnce(Arc<Core>, Caller, ServiceName, ProgressSender) -> F + Send + 'static,
) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Action::RESTORE_BACKUPS, Object::Project(&service.project))?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        let state = core.read().await?;
        host_access::authorize_volume_changes(&core, &caller, &state, &state.backed_up_volumes(&service))?;
        drop(state);

        Box::pin(run(core, caller, service, progress)).await
    }))
}

/// `None` if the volumes are restored on the node that has them when the operation starts.
async fn select_node(
    core: &Core,
    service: &ServiceName,
    snapshot: Option<&str>,
    target: Option<RestoreTarget>,
) -> Result<Option<RequestedNode>, Refused> {
    let Some(target) = target else {
        let node = backup::restore::node::recovery_node(core, service, snapshot).await?;
        return Ok(node.map(|id| RequestedNode { id, is_forced: false }));
    };

    let id = requested_restore_node(core, service, &target).await?;
    Ok(Some(RequestedNode { id, is_forced: target.force }))
}

/// Runs a request in its own task, so that a client that disconnects leaves no service stopped. An error follows the last
/// step.
pub fn spawn_steps<F: Future<Output = Result<(), Refused>> + Send + 'static>(
    core: &Arc<Core>,
    caller: &Caller,
    run: impl FnOnce(Arc<Core>, Caller, ProgressSender) -> F,
) -> ItemStream<BackupStep> {
    let (progress, items) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    let running = Box::pin(run(core.clone(), caller.clone(), ProgressSender::new(progress.clone())));

    orca_task::spawn(async move {
        if let Err(refused) = running.await {
            // The client may have disconnected.
            let _ = progress.send(Err(refused)).await;
        }
    });
    items
}

/// Returns the key that opens the repository without this cluster. With `new_key`, replaces it first.
pub async fn key(core: &Core, caller: &Caller, new_key: Option<OpaqueBytes>) -> ApiResult {
    core.authorize(caller, Action::MANAGE_BACKUP_KEY, Object::Cluster)?;

    let new_key = new_key.map(|bytes| String::from_utf8(bytes.0).map(Zeroizing::new));
    let new_key = new_key.transpose().map_err(|_| invalid_request("the key is not UTF-8".to_owned(), None))?;
    if new_key.as_ref().is_some_and(|key| key.len() < KEY_LENGTH_MIN || key.trim() != key.as_str()) {
        let message =
            format!("the key must have at least {KEY_LENGTH_MIN} characters and must not start or end with a space");
        return Err(invalid_request(message, None));
    }

    let action = if new_key.is_some() { "set" } else { "displayed" };
    if let Some(key) = new_key {
        replace_key(core, key).await?;
    }

    let state = core.read().await?;
    let Some(key) = backup::repository_password(core, &state)? else {
        return Ok(Response::BackupKey { repository: None, key: None });
    };

    let text = format!("key of the backup repository {action}");
    let announcement = Announcement { kind: EventKind::BackupKeyUsed, service: None, replica: None, text };
    core.propose(caller, Command::Announce(vec![announcement])).await?;

    let repository = state.settings.backup.as_ref().map(|backup| backup.repository.to_string());
    Ok(Response::BackupKey { repository, key: Some(key.to_string()) })
}

/// Fails if an operation runs at any time during the check, because it may create the repository with the old key.
async fn replace_key(core: &Core, key: Zeroizing<String>) -> Result<(), Refused> {
    let state = core.raft.state();
    let before = &state.operations;
    if before.active().any(|operation| uses_repository(&operation.kind)) {
        return Err(key_in_use());
    }
    backup::check_password(core, &key).await?;

    let _lock = core.operations.update_lock.lock().await;
    let state = core.raft.state();
    let after = &state.operations;
    if after.records.values().any(|operation| operation.id > before.last_id && uses_repository(&operation.kind)) {
        return Err(key_in_use());
    }
    backup::set_password(core, Some(key)).await
}

fn key_in_use() -> Refused {
    let message = "the key was not changed: a backup, drill or restore is in progress";
    conflict(message.to_owned(), "try again when it has finished")
}
