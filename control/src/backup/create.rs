//! Creates backups and applies the retention policy.

use futures_util::future::BoxFuture;
use orca_cluster::backup;
use orca_cluster::backup::{Batch, PreBackupCommand};
use orca_cluster::operation::steps::has_work;
use orca_model::backup::{BackupUpdate, CopyConsistency, Lineage, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::event::{Actor, EventKind};
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::note;
use orca_model::operation::{OperationError, OperationKind, OperationStep};
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask, command_failure_reason};
use orca_wire::message::client::Refused;

use super::{
    NO_RESULT, ProgressSender, announce, backup_settings, call_node_for, cluster_name, current_batches,
    discarded_progress, forward_step, image, plan_volume_sets, record_repository, record_update, recovery, report_note,
    report_step, repository_access, set_password, state, storable_snapshot,
};
use crate::core::Core;
use crate::operation::{self, OperationFailure, OperationRequest, StepContext, Steps};
use crate::refusal::invalid_request;

/// The volumes to back up.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupScope<'a> {
    /// The service to back up. `None` selects all volumes and the cluster state.
    pub only: Option<&'a ServiceName>,
    /// Volumes to skip, as `VOLUME` or `PROJECT/VOLUME`.
    pub exclude: &'a [String],
    /// Whether to back up only the services whose last backup failed.
    pub is_retry: bool,
}

/// The reason why the backup of a batch (volumes that are copied at the same instant) cannot start.
#[derive(Debug, thiserror::Error)]
enum BatchError {
    #[error("{volume} is on a different node from the other volumes of {service}")]
    VolumeOnOtherNode { volume: VolumeName, service: ServiceName },
}

/// The steps of a backup.
#[derive(Debug)]
pub struct BackupSteps<'a> {
    progress: &'a ProgressSender,
    /// The nodes that have written to their repository.
    nodes: SortedSet<NodeId>,
    /// The snapshots of the last volumes, which are reported after the images: programs read the last result.
    deferred_results: Vec<BackupStep>,
    applies_retention: bool,
    is_scheduled: bool,
}

impl Steps for BackupSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        match context.operation.step {
            OperationStep::BackUpVolumes => Box::pin(self.back_up_volumes(context)),
            OperationStep::BackUpImages => Box::pin(self.back_up_images(context)),
            OperationStep::BackUpState => Box::pin(self.back_up_state(context.core)),
            OperationStep::Prune => Box::pin(self.prune(context)),
            _ => Box::pin(std::future::ready(Err(context.unexpected_step()))),
        }
    }

    fn report_waiting(&mut self, notice: String) {
        report_note(self.progress, notice);
    }

    fn partial_failure(&self) -> Option<OperationError> {
        self.progress.failure()
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.progress.closed())
    }
}

impl<'a> BackupSteps<'a> {
    pub fn new(progress: &'a ProgressSender) -> BackupSteps<'a> {
        BackupSteps {
            progress,
            nodes: SortedSet::new(),
            deferred_results: Vec::new(),
            applies_retention: true,
            is_scheduled: false,
        }
    }

    async fn access(&self, core: &Core) -> Result<Access, Refused> {
        let is_default_schedule = self.is_scheduled && core.raft.state().has_default_backup_schedule();
        Ok(Access { is_default_schedule, ..access_for_writing(core).await? })
    }

    async fn back_up_volumes(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let core = context.core;
        let OperationKind::Backup { service, is_retry, includes_state } = &context.operation.kind else {
            return Err(context.unexpected_step());
        };
        let scope = BackupScope { only: service.as_ref(), exclude: &[], is_retry: *is_retry };

        let access = self.access(core).await?;
        let mut batches = current_batches(context, scope.only).await?;
        let state = core.raft.state();
        for (service, volume) in skipped_volumes(&state, &mut batches, scope) {
            // A retry cannot help, and the first run has reported it.
            if !scope.is_retry {
                let reason = skip_reason(&state, &service, &volume, scope).unwrap_or_default();
                record_failure(core, volume, reason, self.progress).await;
            }
        }

        let is_last_set = context.operation.volume_sets.len() == 1;
        let ends_with_images = !includes_state && has_work(&state, &context.operation, OperationStep::BackUpImages);
        for batch in batches {
            let deferred_results = (is_last_set && ends_with_images).then_some(&mut self.deferred_results);
            let node = batch.node;
            let volumes = batch.volumes.clone();
            if back_up(context, &state, &access, batch, self.progress, deferred_results).await {
                self.nodes.insert(node);
                record_repository(core, node, &access).await;
                super::readers::update(core, &access, &volumes).await;
            }
        }
        Ok(())
    }

    async fn back_up_images(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let OperationKind::Backup { service, is_retry, .. } = &context.operation.kind else {
            return Err(context.unexpected_step());
        };

        let access = self.access(context.core).await?;
        let writers = image::create::create(context, &access, service.as_ref(), *is_retry, self.progress).await;
        self.nodes.extend(writers);
        self.report_deferred_results().await;
        Ok(())
    }

    async fn report_deferred_results(&mut self) {
        for result in std::mem::take(&mut self.deferred_results) {
            report_step(self.progress, result).await;
        }
    }

    async fn back_up_state(&mut self, core: &Core) -> Result<(), Refused> {
        let access = self.access(core).await?;
        let nodes_with_state = state::create(core, &access, self.progress).await;

        if !nodes_with_state.is_empty() {
            report_step(self.progress, BackupStep::Note(state::describe_keys(core))).await;
        }
        self.nodes.extend(nodes_with_state);
        Ok(())
    }

    async fn prune(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        if self.nodes.is_empty() || !self.applies_retention {
            return Ok(());
        }
        super::retention::apply(context, &self.nodes, self.progress).await
    }
}

pub async fn create(
    core: &Core,
    caller: Actor,
    scope: BackupScope<'_>,
    progress: &ProgressSender,
) -> Result<(), OperationFailure> {
    let mut volume_sets = plan_volume_sets(core, scope.only).await?;
    let excluded = excluded_volumes(&volume_sets, scope)?;
    let state = core.raft.state();

    for volumes in &mut volume_sets {
        volumes.retain(|volume| !excluded.contains(volume));
    }
    volume_sets.retain(|volumes| volumes.iter().any(|volume| !scope.is_retry || has_failed_backup(&state, volume)));

    let includes_state = scope.only.is_none() && (!scope.is_retry || state.backups.state.failure.is_some());
    let kind = OperationKind::Backup { service: scope.only.cloned(), includes_state, is_retry: scope.is_retry };
    let mut steps = BackupSteps { is_scheduled: caller == Actor::Orca, ..BackupSteps::new(progress) };
    let result = operation::run(core, OperationRequest { kind, caller, volume_sets }, &mut steps).await;

    // The operation may have ended before its images were stored.
    steps.report_deferred_results().await;
    result
}

/// Runs an [interim backup](backup::image::next_interim_backup) of all volumes.
pub async fn create_interim(core: &Core) -> Result<(), OperationFailure> {
    let volume_sets = plan_volume_sets(core, None).await?;
    if volume_sets.is_empty() {
        return Ok(());
    }

    let kind = OperationKind::Backup { service: None, includes_state: false, is_retry: false };
    let request = OperationRequest { kind, caller: Actor::Orca, volume_sets };
    let progress = discarded_progress();
    operation::run(core, request, &mut BackupSteps { is_scheduled: true, ..BackupSteps::new(&progress) }).await
}

/// Backs up a service whose WAL archive needs a base, or before its update. Nothing is deleted, because after a restore
/// the user may still need the other backups.
pub async fn create_base(
    core: &Core,
    service: &ServiceName,
    progress: &ProgressSender,
) -> Result<(), OperationFailure> {
    let volume_sets = plan_volume_sets(core, Some(service)).await?;
    let kind = OperationKind::Backup { service: Some(service.clone()), includes_state: false, is_retry: false };
    let mut steps = BackupSteps { applies_retention: false, ..BackupSteps::new(progress) };
    operation::run(core, OperationRequest { kind, caller: Actor::Orca, volume_sets }, &mut steps).await
}

/// Generates the key of the repository if there is none.
pub async fn access_for_writing(core: &Core) -> Result<Access, Refused> {
    let state = core.read().await?;
    backup_settings(&state)?;
    if state.backups.key.is_none() {
        set_password(core, None).await?;
    }
    repository_access(core, &core.raft.state())
}

/// Removes the volumes that must not be backed up from their batches.
fn skipped_volumes(state: &State, batches: &mut Vec<Batch>, scope: BackupScope<'_>) -> Vec<(ServiceName, VolumeName)> {
    let mut skipped = SortedSet::new();
    for batch in batches.iter() {
        let volumes = batch.volumes.iter().filter(|volume| skip_reason(state, &batch.service, volume, scope).is_some());
        skipped.extend(volumes.cloned());
    }
    backup::exclude_volumes(batches, |volume| skipped.contains(volume))
}

fn has_failed_backup(state: &State, volume: &VolumeName) -> bool {
    state.backups.volumes.get(volume).is_some_and(|record| record.failure.is_some())
}

/// Fails for a name that matches no volume, which is probably a typing error.
fn excluded_volumes(sets: &[SortedSet<VolumeName>], scope: BackupScope<'_>) -> Result<SortedSet<VolumeName>, Refused> {
    let all: SortedSet<&VolumeName> = sets.iter().flatten().collect();
    let mut excluded = SortedSet::new();
    for name in scope.exclude {
        let matching = Vec::from_iter(all.iter().copied().filter(|volume| matches_name(volume, name)));
        let (message, names): (_, Vec<&VolumeName>) = match matching.len() {
            1 => {
                excluded.insert(matching[0].clone());
                continue;
            }
            0 => (format!("this backup has no volume `{name}`"), all.iter().copied().collect()),
            _ => (format!("several projects have a volume `{name}`"), matching),
        };

        let hint =
            format!("specify one of these: {}", Vec::from_iter(names.iter().map(ToString::to_string)).join(", "));
        return Err(invalid_request(message, (!names.is_empty()).then_some(hint.as_str())));
    }

    if scope.only.is_some() && !excluded.is_empty() && excluded.len() == all.len() {
        return Err(invalid_request(
            "all volumes of the service are excluded, so there is nothing to back up".to_owned(),
            None,
        ));
    }
    Ok(excluded)
}

/// Whether `name` is the volume's name, as `PROJECT/VOLUME` or `VOLUME`.
fn matches_name(volume: &VolumeName, name: &str) -> bool {
    name.parse::<VolumeName>().is_ok_and(|full| full == *volume)
        || name.parse::<Label>().is_ok_and(|short| short == volume.volume)
}

/// Why a volume must not be backed up: the result would become its newest backup without having its data.
fn skip_reason(state: &State, service: &ServiceName, volume: &VolumeName, scope: BackupScope<'_>) -> Option<String> {
    if let Some(reason) = state.backup_skip_reason(volume) {
        return Some(format!("{reason}; its earlier backups are kept: `orca backup restore {service}`"));
    }

    let is_lost = state.backups.volumes.get(volume).is_some_and(|record| record.lost);
    // If the user named the service explicitly, its current data is backed up regardless.
    (is_lost && scope.only.is_none()).then(|| {
        format!(
            "the cluster was restored from its saved state, and this volume is not restored yet: `orca backup \
             restore {service}`; to keep its current contents: `orca backup create {service}`"
        )
    })
}

async fn record_failure(core: &Core, volume: VolumeName, reason: String, progress: &ProgressSender) {
    record_update(core, BackupUpdate::Failed { volume: volume.clone(), reason: reason.clone() }).await;
    report_step(progress, BackupStep::Failed { volume: Some(volume), reason }).await;
}

/// Returns whether a snapshot was stored. With `deferred_results`, the snapshots are added to it instead of reported.
async fn back_up(
    context: &StepContext<'_>,
    state: &State,
    access: &Access,
    batch: Batch,
    progress: &ProgressSender,
    mut deferred_results: Option<&mut Vec<BackupStep>>,
) -> bool {
    let core = context.core;
    let mut remaining = batch.volumes.clone();
    let mut has_stored = false;
    let skipped_command = skipped_command_cause(&batch);
    let mut incomplete_volumes = SortedMap::new();
    let mut bases = SortedSet::new();

    let result = match backup_task(state, &batch) {
        Err(error) => Err(error.to_string()),
        Ok(task) => {
            let mut call = call_node_for(context, batch.node, access, task).await;
            while let Some(step) = call.next().await {
                if let BackupStep::Created(snapshot) = &step {
                    remaining.remove(&snapshot.volume);
                    has_stored = true;
                    bases.extend(snapshot.wal_base().map(|_| snapshot.volume.clone()));
                    if let Some(cause) = &skipped_command {
                        incomplete_volumes.insert(snapshot.volume.clone(), command_failure_reason(snapshot, cause));
                    }
                    record_update(core, BackupUpdate::Created(storable_snapshot(core, snapshot))).await;
                    if let Some(warning) = snapshot.warning().filter(|_| !snapshot.has_failed) {
                        let text = format!("backup {} of {} is {warning}", snapshot.short_id(), snapshot.volume);
                        announce(core, EventKind::BackupWarning, Some(&batch.service), &text).await;
                    }
                } else if let BackupStep::Failed { volume: Some(volume), reason } = &step {
                    remaining.remove(volume);
                    record_update(core, BackupUpdate::Failed { volume: volume.clone(), reason: reason.clone() }).await;
                }

                match &mut deferred_results {
                    Some(results) if matches!(step, BackupStep::Created(_)) => results.push(step),
                    Some(_) | None => forward_step(context, progress, step).await,
                }
            }
            call.finish().await.map_err(|error| error_chain(&error))
        }
    };

    // The recoverable period of a base starts with the segment in which it ends, which an idle server never completes.
    for warning in recovery::flush(core, &bases).await {
        report_note(progress, note::warning(warning));
    }

    for (volume, reason) in incomplete_volumes {
        record_failure(core, volume, reason, progress).await;
    }

    let reason = result.err().unwrap_or_else(|| NO_RESULT.to_owned());
    for volume in remaining {
        record_failure(core, volume, reason.clone(), progress).await;
    }
    has_stored
}

fn backup_task(state: &State, batch: &Batch) -> Result<BackupTask, BatchError> {
    let mut commands = batch.pre_backup_commands.iter().filter_map(replica_command);
    let has_skipped_command = skipped_command_cause(batch).is_some();

    let mut sources = SortedMap::new();
    for (volume, record) in batch.volumes.iter().filter_map(|volume| state.volumes.get_key_value(volume)) {
        // The batch's node may have a superseded copy at the same location.
        if record.node != batch.node {
            return Err(BatchError::VolumeOnOtherNode { volume: volume.clone(), service: batch.service.clone() });
        }
        let lineage = Lineage { id: record.id, generation: record.generation };
        sources.insert(volume.clone(), (record.location.clone(), lineage));
    }

    Ok(BackupTask::Create {
        volumes: batch.volumes.clone(),
        host: cluster_name(state),
        consistency: if has_skipped_command { CopyConsistency::InUse } else { batch.consistency },
        pre_backup_command: commands.next(),
        exclude: state.settings.backup.as_ref().map(|settings| settings.exclude.clone()).unwrap_or_default(),
        other_pre_backup_commands: commands.collect(),
        sources,
        pause: Some(batch.pause),
        is_preview: state.is_temporary_preview(&batch.service.project),
        has_skipped_command,
        allow_inconsistent: batch.allow_inconsistent,
        wal_sources: batch.volumes.iter().filter_map(|volume| Some(state.wal_archiving_of(volume)?.source)).collect(),
    })
}

/// The replica that runs a pre-backup command, and the command line.
fn replica_command(before: &PreBackupCommand) -> Option<(ReplicaId, Vec<String>)> {
    Some((before.replica?, before.command.clone()))
}

/// Why a pre-backup command of the batch cannot run. The files are stored regardless, and the backup then fails.
fn skipped_command_cause(batch: &Batch) -> Option<String> {
    let service = &batch.pre_backup_commands.iter().find(|before| before.replica.is_none())?.service;
    Some(format!("{service} has no running replica to run its pre-backup command; see `orca why {service}`"))
}
