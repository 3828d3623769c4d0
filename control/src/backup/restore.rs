//! Restores the volumes of a service, or a single [`volume`]. No service stops before the data is verified, and all
//! start again in any case.
//!
//! A restore is an [`operation`] with these steps:
//!
//! 1. *Stage*: a node restores the backups to copies beside the volumes, while the services keep running. For a
//!    PostgreSQL volume it may also replay the archived write-ahead log (WAL), which is called a *recovery*.
//! 2. Stop the services that use the volumes.
//! 3. *Switch*: the staged copies replace the volumes.
//! 4. Start the services, and wait until they are ready.
//!
//! A *snapshot* is the backup of one volume, and a *set* has the snapshots that were taken together. The `required`
//! volumes of a plan have no data on its node, for example because they were lost, so each of them needs a backup.
//!
//! If the leader changes during a restore, the new leader *takes over* the operation. It has neither the request nor
//! the results of earlier steps, so it only cleans up or starts the services.

pub mod lost;
pub mod node;
mod refusal;
pub mod services;
mod switch;
pub mod volume;

use orca_model::note;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use orca_cluster::backup::restore as planning;
use orca_cluster::backup::restore::node::{RestoreSubject, check_no_data_elsewhere};
use orca_cluster::backup::restore::recovery::History;
use orca_cluster::backup::restore::selection::{SelectionError, changed_secrets_warning};
use orca_cluster::backup::restore::{Restore, selection as selecting};
use orca_cluster::hazard::Hazard;
use orca_cluster::operation::volumes_to_lock;
use orca_cluster::warning::Warning;
use orca_model::backup::{BackupUpdate, Snapshot};
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ServiceName};
use orca_model::operation::{OperationKind, OperationStep};
use orca_model::state::State;
use orca_rules::backup_set::{Selection, SnapshotQuery, Unavailable};
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask, StagedCopyRequest};
use orca_wire::message::client::Refused;
use orca_wire::message::restore::RecoveryTarget;
use tokio::time::timeout;
use tracing::{info, warn};

use self::switch::{ReplaceError, STOP_TIMEOUT, StagedData, replace_volumes};
use self::volume::PreparedRestore;
use super::listing::snapshots_on;
use super::recovery::{RecoveryQuery, unused_wal_warning};
use super::{
    ProgressSender, announce, call_node_for, cluster_name, forward_step, report_note, report_step, repository_access,
    selection, storable_snapshot,
};
use crate::auth::{Caller, Object, Verb};
use crate::core::Core;
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::{conflict, operation_failed};
use crate::volume::node_refusal;

/// The node that the user or the leader chose for a restore before it was queued.
#[derive(Debug, Clone, Copy)]
pub struct RequestedNode {
    pub id: NodeId,
    /// Whether the restore may supersede data on another member.
    pub is_forced: bool,
}

/// Selects the data of a restore. The default is the newest backup.
#[derive(Debug, Clone, Default)]
pub struct RestorePoint {
    /// A prefix of the ID of any snapshot in the set.
    pub snapshot: Option<String>,
    pub at: Option<RecoveryTarget>,
}

/// The result of the first step.
struct StagedRestore {
    subject: RestoreSubject,
    /// The state for which the data was staged.
    state: Arc<State>,
    access: Access,
    plan: Restore,
    data: StagedData,
}

/// The steps of a restore. The fields hold the options of the request, and the results that later steps need.
pub struct RestoreSteps<'a> {
    progress: &'a ProgressSender,
    /// Absent if the operation was taken over from an earlier leader.
    caller: Option<&'a Caller>,
    requested_node: Option<RequestedNode>,
    /// The state at the time of the request.
    requested_state: Option<Arc<State>>,
    /// Only lost volumes are restored. Those that have data are not replaced.
    is_lost_only: bool,
    /// The point up to which the user has asked to replay the WAL.
    recovery_target: Option<RecoveryTarget>,
    /// Describes the replay of WAL, if there was one.
    recovery_notice: Option<String>,
    /// Present if a single volume is restored.
    single_volume: Option<&'a PreparedRestore>,
    staged: Option<StagedRestore>,
    /// The results of the switch, which the client gets after the services have started.
    results: Vec<BackupStep>,
    /// The services whose readiness the last step awaits.
    started_services: SortedSet<ServiceName>,
}

impl Steps for RestoreSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        match context.operation.step {
            OperationStep::Stage if self.single_volume.is_some() => Box::pin(self.stage_single_volume(context)),
            OperationStep::Stage => Box::pin(self.stage(context)),
            OperationStep::StopServices => Box::pin(self.stop_services(context)),
            OperationStep::Switch => Box::pin(self.switch(context)),
            OperationStep::StartServices => Box::pin(self.start_services(context)),
            OperationStep::WaitUntilReady => Box::pin(self.wait_until_ready(context)),
            OperationStep::DiscardStaged => Box::pin(discard_staged(context)),
            _ => Box::pin(std::future::ready(Err(context.unexpected_step()))),
        }
    }

    fn report_waiting(&mut self, notice: String) {
        report_note(self.progress, notice);
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.progress.closed())
    }
}

impl<'a> RestoreSteps<'a> {
    /// The steps for an operation that is taken over. The name refers to that takeover, and not to the replay of WAL.
    /// A new restore starts from these defaults, and adds its request.
    pub fn for_recovery(progress: &'a ProgressSender) -> RestoreSteps<'a> {
        RestoreSteps {
            progress,
            caller: None,
            requested_node: None,
            requested_state: None,
            is_lost_only: false,
            recovery_target: None,
            recovery_notice: None,
            single_volume: None,
            staged: None,
            results: Vec::new(),
            started_services: SortedSet::new(),
        }
    }

    /// Stages the backups of a service. The restore is planned again, because it may have waited in the queue.
    async fn stage(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let caller = self.caller.ok_or_else(|| context.unexpected_step())?;
        let OperationKind::Restore { service, snapshot, .. } = &context.operation.kind else {
            return Err(context.unexpected_step());
        };

        let state = core.read().await?;
        let access = repository_access(core, &state)?;
        let mut plan = planning::plan(&state, service, self.requested_node.map(|node| node.id))
            .map_err(|blocker| refusal::of_service(&state, blocker))?;
        if self.is_lost_only {
            lost::limit_plan(&state, service, &mut plan)?;
        }

        // Refuse now whatever would prevent the switch, before any data is read. The list of services is not needed
        // yet.
        plan.services_to_stop(&state).map_err(|blocker| refusal::of_service(&state, blocker))?;
        core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
        check_locked(context, &state, &plan)?;

        let subject = RestoreSubject::Service(service.clone());
        // Restoring on a chosen node would supersede the data on another one, which the user must force.
        if self.requested_node.is_some_and(|node| !node.is_forced) {
            check_no_data_elsewhere(&state, &subject, plan.node).map_err(node_refusal)?;
        }
        if !core.sessions.workers().await.contains(&plan.node) {
            return Err(refusal::disconnected_node(&state, plan.node, &subject.command()));
        }

        // Store the node in the operation again, because the volumes may have moved while it was queued.
        let kind = OperationKind::Restore { service: service.clone(), snapshot: snapshot.clone(), node: plan.node };
        context.record(|operation| operation.kind.clone_from(&kind)).await?;

        let (task, warnings) =
            Box::pin(self.select_snapshots(core, caller, &state, &access, &mut plan, snapshot.clone())).await?;
        for warning in warnings {
            report_step(self.progress, BackupStep::Note(note::warning(warning))).await;
        }

        let data = stage_data(context, &access, &plan, task, self.progress).await?;
        self.staged = Some(StagedRestore { subject, state, access, plan, data });
        Ok(())
    }

    /// Selects the snapshots, and limits the plan to their volumes. Returns the task that stages them, and warnings.
    /// `requested_id` is the prefix of a snapshot's ID, if the user has named one.
    async fn select_snapshots(
        &mut self,
        core: &Core,
        caller: &Caller,
        state: &State,
        access: &Access,
        plan: &mut Restore,
        requested_id: Option<String>,
    ) -> Result<(BackupTask, Vec<Warning>), Refused> {
        let cluster = cluster_name(state);
        let target = self.recovery_target;
        let is_default_point = requested_id.is_none() && target.is_none();

        // If a volume has no record in the state, the node selects the newest backups itself.
        let are_volumes_tracked = plan.volumes.iter().all(|volume| state.volumes.contains_key(volume));
        if !are_volumes_tracked && is_default_point {
            return Ok((
                BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: None, host: cluster },
                Vec::new(),
            ));
        }

        // Have the latest WAL uploaded before the backups are listed.
        let is_cluster_admin = caller.rights().is_cluster_admin();
        let recovery_query = RecoveryQuery {
            volumes: &plan.volumes,
            lost: &plan.required,
            target,
            id: requested_id.as_deref(),
            is_cluster_admin,
        };
        for warning in recovery_query.flush(core).await {
            report_step(self.progress, BackupStep::Note(note::warning(warning))).await;
        }

        let mut all =
            snapshots_on(core, plan.node, access).await.map_err(|error| failed_without_changes(error_chain(&error)))?;
        let recovery = recovery_query.select(state, &all)?;

        // A recovery determines the snapshot, because its replay must start from a particular base backup.
        let id = recovery.as_ref().map(|recovery| recovery.base.id.clone()).or(requested_id);

        // A backup that was stored while the restore was queued has the data that the user wants to replace, so it must
        // not be selected as the newest one.
        let requested_state = self.requested_state.as_deref().unwrap_or(state);
        if id.is_none() {
            all.retain(|snapshot| !planning::is_newer_than_request(snapshot, requested_state, state));
        }

        let query =
            SnapshotQuery { volumes: &plan.volumes, required: &plan.required, id: id.as_deref(), cluster: &cluster };
        let Selection { snapshots, warnings } =
            selecting::select(state, &all, query, &caller.rights()).map_err(|error| match &error {
                SelectionError::Unavailable(Unavailable::NoBackup(volume)) if plan.required.contains(volume) => {
                    failed_without_changes(format!(
                        "{error} in the repository of {}; to start with an empty volume: `orca volume rm {volume}`",
                        state.node_name(plan.node)
                    ))
                }
                SelectionError::Unavailable(Unavailable::NoBackup(_)) => failed_without_changes(error.to_string()),
                _ => selection::to_refusal(core, caller, query, &error),
            })?;

        // Of untracked volumes, only the snapshot that the ID names is restored, and not the rest of its set.
        if !are_volumes_tracked && recovery.is_none() {
            let named = snapshots.iter().filter(|snapshot| id.as_ref().is_some_and(|id| snapshot.id.starts_with(id)));
            plan.volumes = named.map(|snapshot| snapshot.volume.clone()).collect();
            return Ok((BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: id, host: cluster }, Vec::new()));
        }

        plan.volumes = snapshots.iter().map(|snapshot| snapshot.volume.clone()).collect();
        let mut warnings = Vec::from_iter(warnings.into_iter().map(Warning::SelectedBackup));
        warnings.extend(plan.standby_warnings(state));
        // The user has not chosen these backups, so they may not be the expected ones.
        if is_default_point {
            let refuse = |hazard: Hazard| conflict(format!("nothing was restored: {}", hazard.message), &hazard.hint);
            warnings.extend(plan.missing_backup_warnings(requested_state, &all).map_err(refuse)?);
            for snapshot in snapshots.iter().filter(|snapshot| !plan.required.contains(&snapshot.volume)) {
                planning::check_new_volume(state, snapshot, &all, &caller.rights()).map_err(refuse)?;
            }
        }
        warnings
            .extend(snapshots.iter().filter_map(|snapshot| changed_secrets_warning(state, &snapshot.volume, snapshot)));

        let mut replay = None;
        if let Some(recovery) = recovery {
            if recovery.target == RecoveryTarget::Latest {
                warnings.extend(History::new(state, &all, &plan.volumes).newer_backup_warnings(&recovery.base));
            }
            replay = Some(recovery.prepare(core, state, plan.node, &recovery.base.volume).await?);
            self.recovery_notice = Some(recovery.describe(&recovery.base.volume));
        } else if is_default_point {
            warnings.extend(unreplayed_wal_warnings(state, plan, &snapshots));
        }

        let copies = snapshots.into_iter().map(|Snapshot { id, volume, .. }| {
            let location = state.volume_location(&volume);
            // A volume that is not required has data on the node, which its staged copy will replace.
            let in_place = !plan.required.contains(&volume);
            let is_recorded_on_other_node = state.volumes.get(&volume).is_some_and(|record| record.node != plan.node);
            (volume, StagedCopyRequest { snapshot: id, location, in_place, is_recorded_on_other_node, path: None })
        });
        Ok((BackupTask::StageCopies { copies: copies.collect(), replay, users: plan.replicas(state) }, warnings))
    }

    /// As [`Self::stage`], for the restore of a single volume, whose backup is already selected.
    async fn stage_single_volume(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let prepared = self.single_volume.ok_or_else(|| context.unexpected_step())?;

        let state = core.read().await?;
        let access = repository_access(core, &state)?;
        let plan = prepared.plan(&state)?;
        // Refuse now if the services could not be stopped later.
        plan.services_to_stop(&state).map_err(|blocker| refusal::of_service(&state, blocker))?;
        check_locked(context, &state, &plan)?;

        for warning in &prepared.warnings {
            report_step(self.progress, BackupStep::Note(note::warning(warning))).await;
        }

        let mut replay = None;
        if let Some(recovery) = &prepared.recovery {
            let into = &prepared.request.into;
            replay = Some(recovery.prepare(core, &state, plan.node, into).await?);
            self.recovery_notice = Some(recovery.describe(into));
        }

        let task = prepared.stage_task(&state, &plan, replay);
        let data = stage_data(context, &access, &plan, task, self.progress).await?;
        let subject = volume::subject_of(&prepared.request);
        self.staged = Some(StagedRestore { subject, state, access, plan, data });
        Ok(())
    }

    /// Stops the services, and waits until the volumes are free.
    async fn stop_services(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let caller = self.caller.ok_or_else(|| context.unexpected_step())?;
        let StagedRestore { subject, plan, state: staged_state, .. } =
            self.staged.as_ref().ok_or_else(|| context.unexpected_step())?;

        // The services and volumes may have changed while the backup was read, so the checks of the plan are repeated.
        let state = core.read().await?;
        let services_to_stop = SortedSet::from_iter(
            plan.services_to_stop(&state).map_err(|blocker| refusal::of_service(&state, blocker))?,
        );
        check_locked(context, &state, plan)?;
        if let RestoreSubject::Service(service) = subject
            && self.is_lost_only
        {
            lost::check_plan(&state, service, plan)?;
        }
        if let Some(prepared) = self.single_volume {
            // Planning again only repeats the checks. The staged plan remains in effect.
            prepared.plan(&state)?;
        }

        // If the data of a lost volume has been found meanwhile, it is newer than the backup.
        if let Some(volume) = plan.recovered_volume(staged_state, &state) {
            let hint = "nothing was changed; to replace that data with the backup, repeat the command";
            return Err(conflict(format!("the data of {volume} was found during the restore"), hint));
        }

        services::stop(context, caller, &services_to_stop, self.progress)
            .await
            .map_err(|refused| not_restored(subject, &ReplaceError::Refused(refused)))?;

        let mut states = core.raft.watch();
        let released = async { states.wait_for(|state| plan.can_replace_volumes(state)).await.is_ok() };
        match timeout(STOP_TIMEOUT, released).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(operation_failed("the control plane has stopped".to_owned())),
            Err(_) => Err(not_restored(subject, &ReplaceError::StillInUse)),
        }
    }

    /// Replaces the volumes with the staged copies, and records the restore in the cluster state.
    async fn switch(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let caller = self.caller.ok_or_else(|| context.unexpected_step())?;
        let StagedRestore { subject, state, access, plan, data } =
            self.staged.take().ok_or_else(|| context.unexpected_step())?;

        let replaced = replace_volumes(context, caller, &state, &plan, &data, &access).await;
        let retention_notices = replaced.map_err(|error| not_restored(&subject, &error))?;

        // The events below are attributed to a service. For a single volume, that is the first one that uses it.
        let service = match &subject {
            RestoreSubject::Service(service) => Some(service.clone()),
            RestoreSubject::Volume { volume, .. } => state.services_using(volume).pop_first(),
        };
        let update = match subject {
            RestoreSubject::Service(service) => {
                let snapshots = data.snapshots.iter().map(|snapshot| storable_snapshot(core, snapshot)).collect();
                BackupUpdate::Restored { service, snapshots }
            }
            RestoreSubject::Volume { volume, .. } => {
                let description = self.single_volume.map(PreparedRestore::describe_result).unwrap_or_default();
                BackupUpdate::VolumeRestored { volume, description }
            }
        };
        core.propose(caller, Command::Backup(Box::new(update))).await?;

        for snapshot in data.snapshots {
            info!(volume = %snapshot.volume, snapshot = snapshot.short_id(), by = caller.name, "backup restored");
            self.results.push(BackupStep::Restored(snapshot));
        }
        for text in self.recovery_notice.take().into_iter().chain(retention_notices) {
            announce(core, EventKind::BackupRestored, service.as_ref(), &text).await;
            self.results.push(BackupStep::Note(text));
        }
        if let Some(prepared) = self.single_volume {
            let notice = volume::unused_volume_notice(&core.raft.state(), &prepared.request);
            self.results.extend(notice.map(BackupStep::Note));
        }
        Ok(())
    }

    async fn start_services(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let errors = services::start(context, self.progress).await?;
        self.started_services.clone_from(&context.operation.stopped_services);

        for step in std::mem::take(&mut self.results) {
            report_step(self.progress, step).await;
        }
        if errors.is_empty() { Ok(()) } else { Err(operation_failed(errors.join("; "))) }
    }

    async fn wait_until_ready(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        // After a takeover it is unknown which services were started, so all that use the volumes are awaited.
        if self.caller.is_none() {
            let state = core.raft.state();
            let volumes = context.operation.volumes();
            self.started_services.extend(volumes.iter().flat_map(|volume| state.services_using(volume)));
        }

        for service in &self.started_services {
            services::wait_until_ready(core, service, "the backup was restored").await?;
        }
        Ok(())
    }
}

/// Replaces a service's volumes by one set of backups. They are restored on `node`, which defaults to their own.
pub async fn restore(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    point: RestorePoint,
    node: Option<RequestedNode>,
    is_lost_only: bool,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let RestorePoint { snapshot: id, at } = point;
    selection::check_id(id.as_deref())?;

    let state = core.read().await?;
    let plan = planning::plan(&state, service, node.map(|node| node.id))
        .map_err(|blocker| refusal::of_service(&state, blocker))?;
    let request = OperationRequest {
        kind: OperationKind::Restore { service: service.clone(), snapshot: id, node: plan.node },
        caller: caller.actor(),
        volume_sets: vec![volumes_to_lock(&state, &plan.volumes)],
    };

    let mut steps = RestoreSteps {
        caller: Some(caller),
        requested_node: node,
        requested_state: Some(state),
        is_lost_only,
        recovery_target: at,
        ..RestoreSteps::for_recovery(progress)
    };
    Ok(operation::run(core, request, &mut steps).await?)
}

pub async fn restore_volume(
    core: &Core,
    caller: &Caller,
    prepared: &PreparedRestore,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let request = prepared.operation_request(&*core.read().await?, caller);
    let mut steps =
        RestoreSteps { caller: Some(caller), single_volume: Some(prepared), ..RestoreSteps::for_recovery(progress) };

    Ok(operation::run(core, request, &mut steps).await?)
}

/// Warns that the database commits after these snapshots are not restored, because no WAL is replayed.
fn unreplayed_wal_warnings(state: &State, plan: &Restore, snapshots: &[Snapshot]) -> Vec<Warning> {
    // The WAL of a lost volume is replayed by default, so here its archive has none that continues the backup.
    match plan.required.iter().find(|volume| state.wal_archiving_of(volume).is_some()) {
        Some(volume) => vec![Warning::MissingWal(volume.clone())],
        None => snapshots.iter().filter_map(unused_wal_warning).collect(),
    }
}

/// Fails if the plan needs a volume that the operation has not locked. It locked its volumes when it was submitted, and
/// a deploy may have added one since.
fn check_locked(context: &StepContext<'_>, state: &State, plan: &Restore) -> Result<(), Refused> {
    match volumes_to_lock(state, &plan.volumes).difference(&context.operation.volumes()).next() {
        Some(volume) => {
            Err(conflict(format!("{volume} was added during the restore"), "nothing was changed; try again"))
        }
        None => Ok(()),
    }
}

fn not_restored(subject: &RestoreSubject, error: &ReplaceError) -> Refused {
    let hint = match error {
        ReplaceError::Refused(Refused { hint: Some(hint), .. }) => hint.clone(),
        ReplaceError::StillInUse => {
            "`orca status` shows the replica that does not stop; then repeat the command".to_owned()
        }
        ReplaceError::Task(_) | ReplaceError::Refused(_) => {
            "repeat the command; `orca volume ls` shows the volumes and their copies".to_owned()
        }
    };

    Refused { hint: Some(hint), ..operation_failed(format!("{subject} was not restored: {}", error_chain(error))) }
}

fn failed_without_changes(reason: String) -> Refused {
    Refused {
        hint: Some("nothing was changed; `orca backup list --all` shows other backups".to_owned()),
        ..operation_failed(reason)
    }
}

/// Restores the snapshots beside the volumes, while the services keep running.
async fn stage_data(
    context: &StepContext<'_>,
    access: &Access,
    plan: &Restore,
    task: BackupTask,
    progress: &ProgressSender,
) -> Result<StagedData, Refused> {
    let replays_wal = matches!(task, BackupTask::StageCopies { replay: Some(_), .. });
    let mut staged = StagedData::default();
    let mut volume_failure = None;
    let mut call = call_node_for(context, plan.node, access, task).await;
    while let Some(step) = call.next().await {
        match step {
            BackupStep::Failed { volume: Some(volume), reason } => volume_failure = Some(format!("{volume}: {reason}")),
            BackupStep::StagedLocation { volume, location } => {
                staged.locations.insert(volume, location);
            }
            BackupStep::Staged(snapshot) => {
                staged.snapshots.push(snapshot.clone());
                report_step(progress, BackupStep::Staged(snapshot)).await;
            }
            step => forward_step(context, progress, step).await,
        }
    }

    let task_failure = call.finish().await.err().map(|error| error_chain(&error));
    match task_failure.or(volume_failure) {
        Some(reason) if replays_wal => {
            let hint = "nothing was changed; if the WAL is the cause, try an earlier time with `--at`, or restore a \
                        backup without its later WAL with `--snapshot ID`";
            Err(Refused { hint: Some(hint.to_owned()), ..operation_failed(reason) })
        }
        Some(reason) => Err(failed_without_changes(reason)),
        None => Ok(staged),
    }
}

/// Has the node delete the staged copies. A failure is only logged, so that an unreachable node does not keep the
/// services from starting.
async fn discard_staged(context: &StepContext<'_>) -> Result<(), Refused> {
    let (OperationKind::Restore { node, .. } | OperationKind::RestoreVolume { node, .. }) = context.operation.kind
    else {
        return Err(context.unexpected_step());
    };
    // Every task needs access to the repository. Without it, the staged copies stay on the node.
    let Ok(access) = repository_access(context.core, &context.core.raft.state()) else { return Ok(()) };

    if let Err(error) = call_node_for(context, node, &access, BackupTask::Discard).await.finish().await {
        warn!(why = error_chain(&error), "staged restore data stays on disk until a later backup or restore");
    }
    Ok(())
}
