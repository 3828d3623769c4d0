//! Creates backups and applies the retention policy.

use std::collections::{BTreeMap, BTreeSet};

use orca_cluster::plan::backup;
use orca_cluster::plan::backup::{Batch, PreBackupCommand};
use orca_model::backup::{BackupUpdate, Lineage, VolumeName};
use orca_model::event::EventKind;
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::spec::BackupSettings;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use tracing::{instrument, warn};

use super::{
    NO_RESULT, ProgressSender, announce, backup_settings, call_node, check_has_volumes, cluster_name, lock_backups,
    plan_batches, record_repository, record_update, report_step, repository_access, set_current_operation,
    set_password, state, storable_snapshot,
};
use crate::core::Core;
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
    #[error("{service} has no running replica to run its pre-backup command; see `orca why {service}`")]
    NoReplica { service: ServiceName },
}

#[instrument(name = "operation", skip_all, fields(kind = "backup", service = scope.only.map(tracing::field::display)))]
pub async fn create(core: &Core, scope: BackupScope<'_>, progress: &ProgressSender) -> Result<(), Refused> {
    check_has_volumes(core, scope.only).await?;
    let _lock = lock_backups(core, "the backup of all volumes", progress).await?;

    let state = core.read().await?;
    let settings = backup_settings(&state)?.clone();
    let planned_batches = plan_batches(core, scope.only).await?;
    let excluded = excluded_volumes(&planned_batches, scope)?;

    if state.backups.key.is_none() {
        set_password(core, None).await?;
    }
    let access = repository_access(core, &core.raft.state())?;

    let mut nodes = BTreeSet::new();
    for planned in &planned_batches {
        if scope.is_retry && !planned.volumes.iter().any(|volume| has_failed_backup(&state, volume)) {
            continue;
        }

        // Earlier batches take time, in which replicas and volumes can change.
        let service = scope.only.unwrap_or(&planned.service);
        let mut current = plan_batches(core, Some(service)).await.unwrap_or_else(|_| vec![planned.clone()]);
        let state = core.raft.state();
        backup::exclude_volumes(&mut current, |volume| excluded.contains(volume) || !planned.volumes.contains(volume));

        for (service, volume) in
            backup::exclude_volumes(&mut current, |volume| skip_reason(&state, service, volume, scope).is_some())
        {
            let reason = skip_reason(&state, &service, &volume, scope).unwrap_or_default();
            // A retry cannot help, and the first run has reported it.
            if !scope.is_retry {
                record_failure(core, volume, reason, progress).await;
            }
        }

        for batch in current {
            let node = batch.node;
            if back_up(core, &state, &access, batch, progress).await && nodes.insert(node) {
                record_repository(core, node, &access).await;
            }
        }
    }

    // The state is saved after the volumes, so that it includes their backups.
    if scope.only.is_none() && (!scope.is_retry || state.backups.state.failure.is_some()) {
        let nodes_with_state = state::create(core, &access, progress).await;
        if !nodes_with_state.is_empty() {
            report_step(progress, BackupStep::Note(state::describe_keys(core))).await;
        }
        nodes.extend(nodes_with_state);
    }

    apply_retention(core, &settings, &access, nodes, progress).await;
    Ok(())
}

fn has_failed_backup(state: &State, volume: &VolumeName) -> bool {
    state.backups.volumes.get(volume).is_some_and(|record| record.failure.is_some())
}

/// Fails for a name that matches no volume, which is probably a typing error.
fn excluded_volumes(batches: &[Batch], scope: BackupScope<'_>) -> Result<BTreeSet<VolumeName>, Refused> {
    let all: BTreeSet<&VolumeName> = batches.iter().flat_map(|batch| &batch.volumes).collect();
    let mut excluded = BTreeSet::new();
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

    if scope.only.is_some() && excluded.len() == all.len() {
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

/// Returns whether a snapshot was stored.
async fn back_up(core: &Core, state: &State, access: &Access, batch: Batch, progress: &ProgressSender) -> bool {
    let mut remaining = batch.volumes.clone();
    let mut has_stored = false;
    set_current_operation(core, describe_batch(&batch));

    let result = match backup_task(state, &batch) {
        Err(error) => Err(error.to_string()),
        Ok(task) => {
            let mut call = call_node(core, batch.node, access, task).await;
            while let Some(step) = call.next().await {
                if let BackupStep::Created(snapshot) = &step {
                    remaining.remove(&snapshot.volume);
                    has_stored = true;
                    record_update(core, BackupUpdate::Created(storable_snapshot(core, snapshot))).await;
                    if let Some(warning) = snapshot.warning().filter(|_| state.has_volume_records()) {
                        let text = format!("backup {} of {} is {warning}", snapshot.short_id(), snapshot.volume);
                        announce(core, EventKind::BackupWarning, Some(&batch.service), &text).await;
                    }
                } else if let BackupStep::Failed { volume: Some(volume), reason } = &step {
                    remaining.remove(volume);
                    record_update(core, BackupUpdate::Failed { volume: volume.clone(), reason: reason.clone() }).await;
                }
                report_step(progress, step).await;
            }
            call.finish().await.map_err(|error| error_chain(&error))
        }
    };

    let reason = result.err().unwrap_or_else(|| NO_RESULT.to_owned());
    for volume in remaining {
        record_failure(core, volume, reason.clone(), progress).await;
    }
    has_stored
}

/// Deletes the backups that `keep` does not retain from the repositories of these nodes.
async fn apply_retention(
    core: &Core,
    settings: &BackupSettings,
    access: &Access,
    nodes: BTreeSet<NodeId>,
    progress: &ProgressSender,
) {
    if settings.keep.keeps_everything() {
        return;
    }

    let state = core.raft.state();
    // Each node has its own directory, but all nodes share a bucket.
    for node in nodes.into_iter().take(if settings.repository.is_directory() { usize::MAX } else { 1 }) {
        let task = BackupTask::Forget { keep: settings.keep, host: cluster_name(&state) };
        if let Err(error) = call_node(core, node, access, task).await.finish().await {
            let reason = error_chain(&error);
            warn!(why = reason, "old backups could not be deleted");
            let text =
                format!("retention failed on {}: old backups could not be deleted: {reason}", state.node_name(node));
            announce(core, EventKind::BackupFailed, None, &text).await;
            report_step(progress, BackupStep::Note(text)).await;
        }
    }
}

/// The description that operations see while they wait for this batch.
fn describe_batch(batch: &Batch) -> String {
    match batch.pre_backup_commands.first().and_then(|before| before.command.first()) {
        Some(program) => format!("the backup of {}, which runs `{program}` first", batch.service),
        None => format!("the backup of {}", batch.service),
    }
}

fn backup_task(state: &State, batch: &Batch) -> Result<BackupTask, BatchError> {
    let mut commands =
        batch.pre_backup_commands.iter().map(replica_command).collect::<Result<Vec<_>, _>>()?.into_iter();

    let mut sources = BTreeMap::new();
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
        consistency: batch.consistency,
        pre_backup_command: commands.next(),
        exclude: state.settings.backup.as_ref().map(|settings| settings.exclude.clone()).unwrap_or_default(),
        other_pre_backup_commands: commands.collect(),
        sources,
        pause: Some(batch.pause),
    })
}

/// The replica that runs a pre-backup command, and the command line.
fn replica_command(
    PreBackupCommand { service, replica, command }: &PreBackupCommand,
) -> Result<(ReplicaId, Vec<String>), BatchError> {
    match replica {
        Some(replica) => Ok((*replica, command.clone())),
        None => Err(BatchError::NoReplica { service: service.clone() }),
    }
}
