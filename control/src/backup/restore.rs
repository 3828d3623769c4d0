//! Restores the volumes of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use orca_cluster::plan::backup::restore::{self as planning, REPLACED_DATA_RETENTION, Restore};
use orca_diagnose::status;
use orca_model::backup::set::{Selection, SnapshotQuery, Unavailable};
use orca_model::backup::{BackupUpdate, Snapshot, VolumeName, set};
use orca_model::command::Command;
use orca_model::command::volume::{NewCopy, VolumeUpdate};
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_model::status::ServiceState;
use orca_model::time::Timestamp;
use orca_model::volume::{Location, RetainedReason};
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask, StagedCopyRequest};
use orca_wire::message::client::Refused;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, instrument, warn};

use super::{
    ProgressSender, RETRY_PAUSE, TaskError, announce, blocker_to_error, call_node, cluster_name, lock_backups,
    record_update, report_step, repository_access, set_current_operation, snapshots_on, storable_snapshot,
};
use crate::auth::{Caller, Object, Verb};
use crate::clock::{monotonic_now, now};
use crate::core::Core;
use crate::refusal::{invalid_request, not_found, operation_failed};

/// The interval for polling whether a service is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long services may take to stop for a restore, including draining.
const STOP_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Restarts the services that a restore stopped, if the leader was lost during that restore.
pub async fn resume(core: &Core) {
    // The restore may still be running on this server, from an earlier term as leader.
    let _lock = core.backup_lock.lock().await;
    let state = core.raft.state();
    if state.backups.stopped.is_empty() {
        return;
    }
    set_current_operation(core, "the cleanup of an interrupted restore".to_owned());

    let stopped = state.backups.stopped.iter();
    let data_nodes: BTreeSet<NodeId> = stopped.filter_map(|name| state.data_node(name)).collect();
    if let Ok(access) = repository_access(core, &state) {
        for node in data_nodes {
            // A node that is swapping the volumes responds when it has finished. An unreachable node is not notified,
            // and the services start anyway.
            discard_staged(core, node, &access).await;
        }
    }

    while !record_update(core, BackupUpdate::Resume).await {
        sleep(RETRY_PAUSE).await;
    }
}

/// The reason why staged data did not replace the volumes.
#[derive(Debug, thiserror::Error)]
enum ReplaceError {
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error("{}", .0.message)]
    Refused(Refused),
    #[error("{0} has no record")]
    NoRecord(VolumeName),
    #[error("the cluster state could not be updated, so no service was stopped")]
    StopNotRecorded,
    #[error("this server is no longer the leader")]
    NotLeader,
    #[error("a container is still using a volume after {} minutes", STOP_TIMEOUT.as_secs() / 60)]
    StillInUse,
}

/// Restored data that is ready to replace the volumes.
#[derive(Default)]
struct StagedData {
    snapshots: Vec<Snapshot>,
    /// The location of the restored copy of each volume.
    /// Empty if the cluster state has no records of the volumes: the node then keeps the data beside them.
    locations: BTreeMap<VolumeName, Location>,
}

/// Replaces a service's volumes by one set of backups: the newest, or the one that has the snapshot `id`. They are restored on
/// `node`, which defaults to their own. No service stops before the data is verified, and all start again in any case.
#[instrument(name = "operation", skip_all, fields(kind = "restore", %service))]
pub async fn restore(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    id: Option<String>,
    node: Option<NodeId>,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    if let Some(id) = id.as_ref().filter(|id| !Snapshot::is_id(id)) {
        let hint = Some("`orca backup list` lists the backups; without `--snapshot`, the newest is used");
        return Err(invalid_request(format!("`{id}` is not a valid backup ID prefix"), hint));
    }

    planning::plan(&*core.read().await?, service, node).map_err(blocker_to_error)?;
    let lock = lock_backups(core, &format!("the restore of {service}"), progress).await?;
    let state = core.read().await?;
    let access = repository_access(core, &state)?;
    let mut plan = planning::plan(&state, service, node).map_err(blocker_to_error)?;
    plan.services_to_stop(&state).map_err(blocker_to_error)?;
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;

    let (task, warnings) = select_snapshots(core, caller, &state, &access, &mut plan, id).await?;
    for warning in warnings {
        report_step(progress, BackupStep::Note(format!("warning: {warning}"))).await;
    }

    let staged = stage_data(core, &access, &plan, task, progress).await?;

    // The services may have changed while the backup was read.
    let services_to_stop =
        match core.read().await.and_then(|state| plan.services_to_stop(&state).map_err(blocker_to_error)) {
            Ok(services_to_stop) => services_to_stop,
            Err(refused) => {
                discard_staged(core, plan.node, &access).await;
                return Err(refused);
            }
        };

    let replaced = match stop_services(core, caller, &plan, &services_to_stop, progress).await {
        Ok(()) => replace_volumes(core, caller, &state, &plan, &staged, &access).await,
        Err(error) => Err(error),
    };

    let mut start_errors = Vec::new();
    for stopped in &services_to_stop {
        report_step(progress, BackupStep::Note(format!("starting {stopped}"))).await;
        if let Err(refused) = core.propose(caller, Command::Start { service: stopped.clone() }).await {
            start_errors.push(format!("{stopped} could not be started again ({refused}): orca start {stopped}"));
        }
    }

    record_update(core, BackupUpdate::Stopping(BTreeSet::new())).await;
    if replaced.is_err() {
        discard_staged(core, plan.node, &access).await;
    }

    // Every error must also mention any service that is down.
    let retention_notices = replaced.map_err(|error| {
        append_errors(operation_failed(format!("{service} was not restored: {}", error_chain(&error))), &start_errors)
    })?;

    let snapshots = staged.snapshots.iter().map(|snapshot| storable_snapshot(core, snapshot)).collect();
    let update = BackupUpdate::Restored { service: service.clone(), snapshots };
    core.propose(caller, Command::Backup(Box::new(update)))
        .await
        .map_err(|refused| append_errors(refused, &start_errors))?;

    for snapshot in staged.snapshots {
        info!(volume = %snapshot.volume, snapshot = snapshot.short_id(), by = caller.name, "backup restored");
        report_step(progress, BackupStep::Restored(snapshot)).await;
    }
    for text in retention_notices {
        announce(core, EventKind::BackupRestored, Some(service), &text).await;
        report_step(progress, BackupStep::Note(text)).await;
    }

    if !start_errors.is_empty() {
        return Err(operation_failed(start_errors.join("; ")));
    }

    drop(lock);
    for stopped in &services_to_stop {
        wait_until_ready(core, stopped).await?;
    }
    Ok(())
}

fn append_errors(refused: Refused, errors: &[String]) -> Refused {
    let messages: Vec<&str> = [&refused.message].into_iter().chain(errors).map(String::as_str).collect();
    Refused { message: messages.join("; "), ..refused }
}

/// Selects the snapshots, and limits the plan to their volumes. Returns the task that stages them, and warnings.
async fn select_snapshots(
    core: &Core,
    caller: &Caller,
    state: &State,
    access: &Access,
    plan: &mut Restore,
    id: Option<String>,
) -> Result<(BackupTask, Vec<String>), Refused> {
    let cluster = cluster_name(state);
    let has_records = plan.volumes.iter().all(|volume| state.volumes.contains_key(volume));
    if !has_records && id.is_none() {
        return Ok((BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: None, host: cluster }, Vec::new()));
    }

    let mut all =
        snapshots_on(core, plan.node, access).await.map_err(|error| failed_without_changes(error_chain(&error)))?;
    all.retain(|snapshot| state.is_own_backup(snapshot) || (id.is_some() && caller.project.is_none()));
    let query =
        SnapshotQuery { volumes: &plan.volumes, required: &plan.required, id: id.as_deref(), cluster: &cluster };
    let Selection { snapshots, mut warnings } = set::select(&all, query).map_err(|error| {
        let hint = Some("`orca backup list` shows all backups");
        match &error {
            Unavailable::UnknownId(_) => not_found(error.to_string(), hint),
            Unavailable::AmbiguousId(_) | Unavailable::OtherVolume { .. } => invalid_request(error.to_string(), hint),
            Unavailable::NoBackup(volume) if plan.required.contains(volume) => failed_without_changes(format!(
                "{error} in the repository of {}; to start with an empty volume: `orca volume rm {volume}`",
                state.node_name(plan.node)
            )),
            Unavailable::NoBackup(_) => failed_without_changes(error.to_string()),
        }
    })?;

    if !has_records {
        let named = snapshots.iter().filter(|snapshot| id.as_ref().is_some_and(|id| snapshot.id.starts_with(id)));
        plan.volumes = named.map(|snapshot| snapshot.volume.clone()).collect();
        return Ok((BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: id, host: cluster }, Vec::new()));
    }

    plan.volumes = snapshots.iter().map(|snapshot| snapshot.volume.clone()).collect();
    if id.is_none() {
        warnings.extend(plan.missing_backup_warnings(state, &all));
        warnings.extend(snapshots.iter().filter_map(|snapshot| planning::recreated_volume_warning(snapshot, &all)));
    }

    let copies = snapshots.into_iter().map(|Snapshot { id, volume, .. }| {
        let location = state.volume_location(&volume);
        let in_place = !plan.required.contains(&volume);
        let is_recorded_on_other_node = state.volumes.get(&volume).is_some_and(|record| record.node != plan.node);
        (volume, StagedCopyRequest { snapshot: id, location, in_place, is_recorded_on_other_node, path: None })
    });
    Ok((BackupTask::StageCopies { copies: copies.collect() }, warnings))
}

fn failed_without_changes(reason: String) -> Refused {
    Refused {
        hint: Some("nothing was changed; `orca backup list` shows other backups".to_owned()),
        ..operation_failed(reason)
    }
}

/// Restores the snapshots beside the volumes, while the services keep running.
async fn stage_data(
    core: &Core,
    access: &Access,
    plan: &Restore,
    task: BackupTask,
    progress: &ProgressSender,
) -> Result<StagedData, Refused> {
    let mut staged = StagedData::default();
    let mut failure = None;
    let mut call = call_node(core, plan.node, access, task).await;
    while let Some(step) = call.next().await {
        match step {
            BackupStep::Failed { volume: Some(volume), reason } => failure = Some(format!("{volume}: {reason}")),
            BackupStep::StagedLocation { volume, location } => _ = staged.locations.insert(volume, location),
            BackupStep::Staged(snapshot) => {
                staged.snapshots.push(snapshot.clone());
                report_step(progress, BackupStep::Staged(snapshot)).await;
            }
            step => report_step(progress, step).await,
        }
    }

    let Some(reason) = call.finish().await.err().map(|error| error_chain(&error)).or(failure) else {
        return Ok(staged);
    };
    discard_staged(core, plan.node, access).await;
    Err(failed_without_changes(reason))
}

async fn discard_staged(core: &Core, node: NodeId, access: &Access) {
    if let Err(error) = call_node(core, node, access, BackupTask::Discard).await.finish().await {
        warn!(why = error_chain(&error), "staged restore data stays on disk until the next backup or restore");
    }
}

/// Makes the staged data current. `state` is the one that it was staged for. Returns a notice for each retained copy.
async fn replace_volumes(
    core: &Core,
    caller: &Caller,
    state: &State,
    plan: &Restore,
    staged: &StagedData,
    access: &Access,
) -> Result<Vec<String>, ReplaceError> {
    let node = plan.node;
    if staged.locations.is_empty() {
        call_node(core, node, access, BackupTask::Swap { volumes: plan.volumes.clone() }).await.finish().await?;
        return Ok(Vec::new());
    }

    let expires = now() + REPLACED_DATA_RETENTION;
    let mut docker_volumes = BTreeMap::<VolumeName, NewCopy>::new();
    let mut host_directories = BTreeMap::<VolumeName, NewCopy>::new();
    let mut new_volumes = BTreeMap::new();
    let mut copies_to_commit = Vec::new();
    let mut retention_notices = Vec::new();
    for (volume, staged_location) in &staged.locations {
        let record = state.volumes.get(volume).ok_or_else(|| ReplaceError::NoRecord(volume.clone()))?;
        let generation = record.generation;
        if plan.required.contains(volume) {
            new_volumes
                .insert(volume.clone(), NewCopy { generation, location: staged_location.clone(), previous: None });
            copies_to_commit.push((staged_location.clone(), None));
        } else {
            let copy =
                NewCopy { generation, location: record.location.clone(), previous: Some(staged_location.clone()) };
            copies_to_commit.push((staged_location.clone(), Some(record.location.clone())));
            // Orca never deletes a host directory, so it announces no expiry for one.
            let (switched, until) = match staged_location {
                Location::Docker(_) => {
                    (&mut docker_volumes, format!("{}; `orca volume ls` lists it", expires.format_utc_minute()))
                }
                Location::Host(_) => (&mut host_directories, "you delete it".to_owned()),
            };
            switched.insert(volume.clone(), copy);
            retention_notices
                .push(format!("the replaced data of {volume} is kept in the {staged_location} until {until}"));
        }
    }

    // The replaced data is recorded before it moves, and a new copy after it is permanent, so a crash loses neither.
    switch_copies(core, caller, node, docker_volumes, RetainedReason::Restored, Some(expires)).await?;
    switch_copies(core, caller, node, host_directories, RetainedReason::Restored, None).await?;
    call_node(core, node, access, BackupTask::Commit { copies: copies_to_commit }).await.finish().await?;
    switch_copies(core, caller, node, new_volumes, RetainedReason::Superseded, None).await?;
    Ok(retention_notices)
}

/// Records these copies as the current ones. The previous ones are retained for `reason`.
async fn switch_copies(
    core: &Core,
    caller: &Caller,
    node: NodeId,
    copies: BTreeMap<VolumeName, NewCopy>,
    reason: RetainedReason,
    expires: Option<Timestamp>,
) -> Result<(), ReplaceError> {
    if copies.is_empty() {
        return Ok(());
    }
    let update = VolumeUpdate::Switch { node, copies, reason, expires };
    core.propose(caller, Command::Volume(update)).await.map(drop).map_err(ReplaceError::Refused)
}

/// Stops the services, and waits until the volumes are free.
async fn stop_services(
    core: &Core,
    caller: &Caller,
    plan: &Restore,
    services_to_stop: &[ServiceName],
    progress: &ProgressSender,
) -> Result<(), ReplaceError> {
    // If this leader is lost before it starts them again, the next one does.
    if !record_update(core, BackupUpdate::Stopping(services_to_stop.iter().cloned().collect())).await {
        return Err(ReplaceError::StopNotRecorded);
    }

    for service in services_to_stop {
        report_step(progress, BackupStep::Note(format!("stopping {service}"))).await;
        core.propose(caller, Command::Stop { service: service.clone() }).await.map_err(ReplaceError::Refused)?;
    }

    let mut states = core.raft.watch();
    let released = async {
        tokio::select! {
            released = states.wait_for(|state| plan.can_replace_volumes(state)) => released.is_ok(),
            // The next leader starts the services. Volumes that were exchanged after that would undo its own restores.
            () = core.leadership_lost() => false,
        }
    };

    match timeout(STOP_TIMEOUT, released).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(ReplaceError::NotLeader),
        Err(_) => Err(ReplaceError::StillInUse),
    }
}

/// Fails if the service keeps crashing, or is not ready within its `ready_timeout`.
async fn wait_until_ready(core: &Core, name: &ServiceName) -> Result<(), Refused> {
    let started = Instant::now();
    loop {
        let overview = core.overview().await?;
        let Some(deployed) = overview.state.services.get(name) else { return Ok(()) };
        let status = status::service(overview.view(monotonic_now()), name, deployed, &[]);
        if status.ready >= status.desired_replicas || status.job || deployed.stopped {
            return Ok(());
        }

        if status.state == ServiceState::CrashLooping || started.elapsed() > deployed.spec().deploy.ready_timeout {
            let hint = Some(format!("`orca why {name}` shows the cause"));
            return Err(Refused {
                hint,
                ..operation_failed(format!("the volumes were restored, but {name} is not ready"))
            });
        }
        sleep(READY_POLL_INTERVAL).await;
    }
}
