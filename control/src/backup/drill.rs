//! Drills: test restores, which verify backups without changing any volume.
//!
//! Volumes are tested in *batches*, each of which has volumes that are backed up together. A node restores their newest
//! backups to temporary copies, and runs the services' check commands on them. If the write-ahead log (WAL) of a
//! PostgreSQL volume is archived, the node also replays it on the *base*, the backup that the archive continues. In
//! addition, each repository is read completely once per drill, to find corrupt data.

use futures_util::future::BoxFuture;
use orca_cluster::backup::restore::recovery::History;
use orca_cluster::backup::{Batch, restore};
use orca_model::backup::repository::RepositoryReport;
use orca_model::backup::{BackupUpdate, Drill, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::event::Actor;
use orca_model::id::{NodeId, ServiceName};
use orca_model::note;
use orca_model::operation::{OperationError, OperationKind, OperationStep};
use orca_model::state::State;
use orca_rules::backup_set::Unavailable;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::message::restore::RecoveryTarget;

use super::listing::snapshots_on;
use super::recovery::{self, Recovery};
use super::{
    ProgressSender, TaskError, call_node_for, check, cluster_name, current_batches, forward_step, image,
    plan_volume_sets, record_update, report_note, report_step, repository_access, state,
};
use crate::clock::now;
use crate::core::Core;
use crate::operation::{self, OperationFailure, OperationRequest, StepContext, Steps};
use crate::volume::prepare::provide_deployed_image;

/// The reason why a drill cannot select the backups to test, or prepare their containers.
#[derive(Debug, thiserror::Error)]
enum SelectionError {
    #[error(transparent)]
    Listing(#[from] TaskError),
    #[error("{0}")]
    Unavailable(Unavailable),
    #[error("no base backup of {0} is continued by archived WAL; check `orca status`, and run `orca backup create`")]
    NoWal(VolumeName),
    #[error("{}", .0.message)]
    Container(Refused),
}

/// The steps of a drill.
#[derive(Debug)]
pub struct DrillSteps<'a> {
    progress: &'a ProgressSender,
    /// The findings in the repositories that this drill has read completely. The key is from [`repository_key`].
    checked_repositories: SortedMap<Option<NodeId>, RepositoryReport>,
}

impl Steps for DrillSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        match context.operation.step {
            OperationStep::DrillVolumes => Box::pin(self.drill_volumes(context)),
            OperationStep::DrillImages => Box::pin(self.drill_images(context)),
            OperationStep::DrillState => Box::pin(self.drill_state(context.core)),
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

impl<'a> DrillSteps<'a> {
    pub fn new(progress: &'a ProgressSender) -> DrillSteps<'a> {
        DrillSteps { progress, checked_repositories: SortedMap::new() }
    }

    async fn drill_volumes(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let OperationKind::Drill { service } = &context.operation.kind else { return Err(context.unexpected_step()) };
        let state = context.core.read().await?;
        let access = repository_access(context.core, &state)?;

        for batch in current_batches(context, service.as_ref()).await? {
            self.drill_batch(context, &state, &access, batch).await;
        }
        Ok(())
    }

    /// Tests the volumes of a batch on one node, and then records and reports a result for each of them.
    async fn drill_batch(&mut self, context: &StepContext<'_>, state: &State, access: &Access, batch: Batch) {
        let core = context.core;
        let Batch { service, node, volumes, .. } = batch;

        // Prefer the node that a real restore would use. It differs from the batch's node if the volume is lost.
        let node = restore::plan(state, &service, None).map_or(node, |plan| plan.node);
        let node = Box::pin(super::drill_node::select(core, access, &volumes, node, self.progress)).await;

        // The first batch in each repository also has the whole repository checked. That is a task of its own, which
        // follows the volumes.
        let repository = repository_key(&core.raft.state(), access, &volumes, node);
        let is_unchecked = !self.checked_repositories.contains_key(&repository);
        let tasks = Box::pin(drill_tasks(core, state, access, node, &volumes, self.progress)).await;

        // Run the tasks. `batch_failure` is the first error that concerns the whole batch instead of one volume.
        let mut batch_failure = tasks.as_ref().err().map(|error| error_chain(error));
        let mut results = SortedMap::<VolumeName, Drill>::new();
        for task in tasks.unwrap_or_default() {
            let mut call = call_node_for(context, node, access, task).await;
            while let Some(step) = call.next().await {
                match step {
                    BackupStep::Drilled { volume, drill } => {
                        // If several services check a volume, its first failure is kept.
                        let has_failed = results.get(&volume).is_some_and(|earlier| earlier.reason.is_some());
                        if !has_failed {
                            results.insert(volume, drill);
                        }
                    }
                    step => forward_step(context, self.progress, step).await,
                }
            }
            let task_failure = call.finish().await.err().map(|error| error_chain(&error));
            batch_failure = batch_failure.or(task_failure);
        }

        if is_unchecked {
            let report = Box::pin(check::check_repository(context, node, access, self.progress)).await;
            self.checked_repositories.insert(repository, report);
        }

        for volume in volumes {
            let mut drill = match results.remove(&volume) {
                Some(drill) => drill,
                // The tasks omit a volume that has no backup.
                None => untested(batch_failure.clone().unwrap_or_else(|| format!("there is no backup of {volume}"))),
            };

            // `reason` is the cause of a failure. A volume that passed its own test still fails with its batch, or if
            // the check of the repository has found a problem with its backups.
            drill.reason = drill.reason.or_else(|| batch_failure.clone());
            drill.reason =
                drill.reason.or_else(|| check::volume_failure(&self.checked_repositories[&repository], &volume));

            let backup_at = drill.snapshot.as_ref().map(|(_, created_at)| *created_at);
            if let Some(warning) = backup_at.and_then(|at| check::older_backup_warning(state, &volume, at)) {
                report_step(self.progress, BackupStep::Note(warning)).await;
            }
            record_update(core, BackupUpdate::Drilled { volume: volume.clone(), drill: drill.clone() }).await;
            report_step(self.progress, BackupStep::Drilled { volume, drill }).await;
        }
    }

    async fn drill_images(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        let OperationKind::Drill { service } = &context.operation.kind else { return Err(context.unexpected_step()) };
        let access = repository_access(context.core, &context.core.raft.state())?;
        image::drill::drill(context.core, &access, service.as_ref(), self.progress).await;
        Ok(())
    }

    async fn drill_state(&mut self, core: &Core) -> Result<(), Refused> {
        let access = repository_access(core, &core.raft.state())?;
        state::drill(core, &access, self.progress).await
    }
}

/// Test-restores the newest backups.
pub async fn drill(
    core: &Core,
    caller: Actor,
    only: Option<&ServiceName>,
    progress: &ProgressSender,
) -> Result<(), OperationFailure> {
    let volume_sets = plan_volume_sets(core, only).await?;
    let kind = OperationKind::Drill { service: only.cloned() };
    operation::run(core, OperationRequest { kind, caller, volume_sets }, &mut DrillSteps::new(progress)).await
}

/// Identifies the repository that a node reads: `None` for a bucket, and otherwise the first node that shares its
/// directory.
fn repository_key(state: &State, access: &Access, volumes: &SortedSet<VolumeName>, node: NodeId) -> Option<NodeId> {
    if !access.repository.is_directory() {
        return None;
    }

    // The `readers` of a volume are the nodes that have found its newest backup in their directory. If `node` is one of
    // them, they all share its directory, and the first one represents it.
    let records = volumes.iter().filter_map(|volume| state.backups.volumes.get(volume));
    let mut readers = records.filter(|record| record.readers.contains(&node)).flat_map(|record| &record.readers);
    Some(readers.next().copied().unwrap_or(node))
}

/// The result for a backup that could not be tested.
pub fn untested(reason: String) -> Drill {
    Drill { at: now(), snapshot: None, took_ms: 0, reason: Some(reason) }
}

/// The tasks that test a batch. The newest backups get one task for each check command of the services that use the
/// volumes, or one without a command.
async fn drill_tasks(
    core: &Core,
    state: &State,
    access: &Access,
    node: NodeId,
    volumes: &SortedSet<VolumeName>,
    progress: &ProgressSender,
) -> Result<Vec<BackupTask>, SelectionError> {
    let cluster = cluster_name(state);

    // Have the latest WAL uploaded before the backups are listed.
    for warning in recovery::flush(core, volumes).await {
        report_note(progress, note::warning(warning));
    }

    let all = snapshots_on(core, node, access).await?;
    let newest_ids =
        restore::drill_snapshots(state, all.clone(), volumes, &cluster).map_err(SelectionError::Unavailable)?;

    // A task can replay the WAL of only one volume. The first base that is also its volume's newest backup is replayed
    // by the tasks for the newest backups. Every other base gets a task of its own.
    let mut tasks = Vec::new();
    let mut newest_replay = None;
    for base in bases_to_replay(state, &all, volumes, &newest_ids)? {
        let recovery = Recovery { base: base.clone(), target: RecoveryTarget::Latest };
        let prepared = recovery.prepare(core, state, node, &base.volume).await;
        let replay = prepared.map_err(SelectionError::Container)?;

        let is_newest_backup = newest_ids.get(&base.volume) == Some(&base.id);
        if newest_replay.is_none() && is_newest_backup {
            newest_replay = Some(replay);
        } else {
            let taken_with_base = all.iter().filter(|other| other.at == base.at && volumes.contains(&other.volume));
            let snapshots = taken_with_base.map(|snapshot| (snapshot.volume.clone(), snapshot.id.clone())).collect();
            tasks.push(BackupTask::DrillSnapshots { snapshots, replay: Some(replay), command: None, check: false });
        }
    }

    // The newest backups are restored even if no service has a check command.
    let services: SortedSet<_> = volumes.iter().flat_map(|volume| state.services_using(volume)).collect();
    let mut commands = Vec::new();
    for service in &services {
        let Some(command) = restore::check(state, service) else { continue };
        provide_deployed_image(core, state, node, service).await.map_err(SelectionError::Container)?;
        commands.push(Some(command));
    }
    if commands.is_empty() {
        commands.push(None);
    }

    tasks.extend(commands.into_iter().map(|command| BackupTask::DrillSnapshots {
        snapshots: newest_ids.clone(),
        replay: newest_replay.clone(),
        command: command.map(Box::new),
        check: false,
    }));
    Ok(tasks)
}

/// The newest base of each volume whose WAL is archived. `tested` has the IDs of the backups that the drill restores.
///
/// A volume that is not archived now is included only if its tested backup is a base. This applies to a rehearsal, a
/// restored copy of a cluster, which archives nothing but tests the archive of the original.
fn bases_to_replay(
    state: &State,
    all: &[Snapshot],
    volumes: &SortedSet<VolumeName>,
    tested: &SortedMap<VolumeName, String>,
) -> Result<Vec<Snapshot>, SelectionError> {
    let mut bases = Vec::new();
    for volume in volumes {
        let newest_base = History::new(state, all, &SortedSet::from([volume.clone()])).newest_base().cloned();
        let base_with_wal = newest_base.filter(|base| base.recoverable_period().is_some());

        let is_archived = state.wal_archiving_of(volume).is_some();
        match base_with_wal {
            Some(base) if is_archived || tested.get(volume) == Some(&base.id) => bases.push(base),
            None if is_archived => return Err(SelectionError::NoWal(volume.clone())),
            Some(_) | None => {}
        }
    }
    Ok(bases)
}
