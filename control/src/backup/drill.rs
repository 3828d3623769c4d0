//! Drills: test restores, which verify backups without changing any volume.

use std::collections::{BTreeMap, BTreeSet};

use orca_cluster::plan::backup::{Batch, restore};
use orca_model::backup::set::Unavailable;
use orca_model::backup::{BackupUpdate, Drill, VolumeName};
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use tracing::instrument;

use super::{
    NO_RESULT, ProgressSender, TaskError, call_node, check_has_volumes, cluster_name, lock_backups, plan_batches,
    record_update, report_step, repository_access, snapshots_on, state,
};
use crate::clock::now;
use crate::core::Core;

/// The reason why a drill cannot select the backups to test.
#[derive(Debug, thiserror::Error)]
enum SelectionError {
    #[error(transparent)]
    Listing(#[from] TaskError),
    #[error("{0}")]
    Unavailable(Unavailable),
}

/// Test-restores the newest backups.
#[instrument(name = "operation", skip_all, fields(kind = "drill", service = only.map(tracing::field::display)))]
pub async fn drill(core: &Core, only: Option<&ServiceName>, progress: &ProgressSender) -> Result<(), Refused> {
    check_has_volumes(core, only).await?;
    let _lock =
        lock_backups(core, "a drill, which runs a test restore and reads the whole repository", progress).await?;

    let state = core.read().await?;
    let access = repository_access(core, &state)?;

    let mut checked_repositories = BTreeSet::new();
    let mut results = BTreeMap::<VolumeName, Drill>::new();
    for Batch { service, node, volumes, .. } in plan_batches(core, only).await? {
        // A lost volume is tested on a node that can restore it.
        let node = restore::plan(&state, &service, None).map_or(node, |plan| plan.node);
        let check_repository = checked_repositories.insert(access.repository.is_directory().then_some(node));
        let (tasks, mut failure) = match drill_tasks(core, &state, &access, node, &volumes, check_repository).await {
            Ok(tasks) => (tasks, None),
            Err(error) => (Vec::new(), Some(error_chain(&error))),
        };

        for task in tasks {
            let mut call = call_node(core, node, &access, task).await;
            while let Some(step) = call.next().await {
                match step {
                    // If several services check a volume, its first failure is kept.
                    BackupStep::Drilled { volume, .. }
                        if results.get(&volume).is_some_and(|drill| drill.reason.is_some()) => {}
                    BackupStep::Drilled { volume, drill } => _ = results.insert(volume, drill),
                    step => report_step(progress, step).await,
                }
            }
            failure = failure.or(call.finish().await.err().map(|error| error_chain(&error)));
        }

        for volume in volumes {
            let missing_result = match state.has_volume_records() {
                true => format!("there is no backup of {volume}"),
                false => NO_RESULT.to_owned(),
            };
            let untested =
                Drill { at: now(), snapshot: None, took_ms: 0, reason: failure.clone().or(Some(missing_result)) };
            let mut drill = results.remove(&volume).unwrap_or(untested);
            drill.reason = drill.reason.or_else(|| failure.clone());
            record_update(core, BackupUpdate::Drilled { volume: volume.clone(), drill: drill.clone() }).await;
            report_step(progress, BackupStep::Drilled { volume, drill }).await;
        }
    }

    match only {
        None => state::drill(core, &access, progress).await,
        Some(_) => Ok(()),
    }
}

/// One task for each check command of the services that use the volumes, or one without a command. With
/// `check_repository`, the first also reads the whole repository.
async fn drill_tasks(
    core: &Core,
    state: &State,
    access: &Access,
    node: NodeId,
    volumes: &BTreeSet<VolumeName>,
    check_repository: bool,
) -> Result<Vec<BackupTask>, SelectionError> {
    let cluster = cluster_name(state);
    if !state.has_volume_records() {
        return Ok(vec![BackupTask::Drill { volumes: volumes.clone(), check: check_repository, host: cluster }]);
    }

    let all_snapshots = snapshots_on(core, node, access).await?;
    let snapshots =
        restore::drill_snapshots(state, all_snapshots, volumes, &cluster).map_err(SelectionError::Unavailable)?;

    let services: BTreeSet<_> = volumes.iter().flat_map(|volume| state.services_using(volume)).collect();
    let mut commands: Vec<_> = services.iter().filter_map(|name| restore::check(state, name)).map(Some).collect();
    if commands.is_empty() {
        commands.push(None);
    }

    let tasks = commands.into_iter().enumerate().map(|(index, command)| BackupTask::DrillSnapshots {
        snapshots: snapshots.clone(),
        command: command.map(Box::new),
        check: check_repository && index == 0,
    });
    Ok(tasks.collect())
}
