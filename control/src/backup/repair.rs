//! Repairs the backup repository. With a directory, the repository of each node is repaired once.

use futures_util::future::BoxFuture;
use orca_cluster::backup::readers::repository_readers;
use orca_model::backup::BackupUpdate;
use orca_model::backup::repository::RepositoryReport;
use orca_model::collections::SortedSet;
use orca_model::event::{Actor, EventKind};
use orca_model::human::count;
use orca_model::id::NodeId;
use orca_model::operation::OperationKind;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;

use super::{
    NO_RESULT, ProgressSender, TaskError, announce, call_node, record_update, report_note, report_step,
    repository_access,
};
use crate::core::Core;
use crate::operation::{self, OperationFailure, OperationRequest, StepContext, Steps};
use crate::refusal::operation_failed;

/// The only step of a repair.
#[derive(Debug)]
pub struct RepairSteps<'a> {
    progress: &'a ProgressSender,
}

impl Steps for RepairSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(repair_repositories(context.core, self.progress))
    }

    fn report_waiting(&mut self, notice: String) {
        report_note(self.progress, notice);
    }

    fn wait_for_disconnect(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.progress.closed())
    }
}

impl<'a> RepairSteps<'a> {
    pub fn new(progress: &'a ProgressSender) -> RepairSteps<'a> {
        RepairSteps { progress }
    }
}

pub async fn repair(core: &Core, caller: Actor, progress: &ProgressSender) -> Result<(), OperationFailure> {
    repository_access(core, &*core.read().await?)?;

    let request = OperationRequest { kind: OperationKind::Repair, caller, volume_sets: Vec::new() };
    operation::run(core, request, &mut RepairSteps::new(progress)).await
}

/// Runs a check or a repair on a node. Its warnings are discarded, because the findings include them.
pub(super) async fn request_findings(
    core: &Core,
    node: NodeId,
    access: &Access,
    task: BackupTask,
) -> Result<RepositoryReport, TaskError> {
    let mut findings = None;
    let mut call = call_node(core, node, access, task).await;
    while let Some(step) = call.next().await {
        if let BackupStep::Checked(report) = step {
            findings = Some(report);
        }
    }

    call.finish().await?;
    findings.ok_or_else(|| TaskError::Failed(NO_RESULT.to_owned()))
}

async fn repair_repositories(core: &Core, progress: &ProgressSender) -> Result<(), Refused> {
    let state = core.read().await?;
    let access = repository_access(core, &state)?;

    // A disconnected node is tried last, so that its directory does not appear to be repaired.
    let connected = core.sessions.workers().await;
    let mut nodes = repository_readers(&state, &access.repository, &connected);
    let disconnected = state.nodes.keys().copied().filter(|node| !connected.contains(node));
    nodes.extend(disconnected.filter(|node| state.backups.expects_repository(*node, &access.repository)));

    let mut report = RepositoryReport::default();
    let mut repaired = SortedSet::new();
    let mut failures = Vec::new();
    for node in nodes {
        if shares_repository(&state, &access, node, &repaired) {
            continue;
        }

        let name = state.node_name(node);
        report_step(progress, BackupStep::Note(format!("reading the whole repository on {name}"))).await;
        match request_findings(core, node, &access, BackupTask::RepairRepository).await {
            Ok(findings) => {
                report.merge(findings);
                repaired.insert(node);
            }
            Err(error) => failures.push((node, format!("{name}: {}", error_chain(&error)))),
        }
    }

    failures.retain(|(node, _)| !shares_repository(&state, &access, *node, &repaired));
    let is_complete = failures.is_empty() && !repaired.is_empty();
    let lost_count = report.lost_backups.len() as u64;
    if is_complete || report != RepositoryReport::default() {
        record_result(core, &state, &report).await;
        report_step(progress, BackupStep::Checked(report)).await;
    }
    if is_complete && lost_count == 0 {
        return Ok(());
    }
    if is_complete {
        let message = format!("the repository is usable again, but {} cannot be restored", count(lost_count, "backup"));
        return Err(Refused { hint: Some("run `orca backup create`".to_owned()), ..operation_failed(message) });
    }

    let mut reasons = Vec::from_iter(failures.into_iter().map(|(_, reason)| reason));
    if reasons.is_empty() {
        reasons.push("no node is connected".to_owned());
    }
    Err(Refused {
        hint: Some("no data was deleted; remove the cause, and run `orca backup repair` again".to_owned()),
        ..operation_failed(format!("the repair is incomplete: {}", reasons.join("; ")))
    })
}

/// Whether the node is known to use the same repository as one of `others`.
fn shares_repository(state: &State, access: &Access, node: NodeId, others: &SortedSet<NodeId>) -> bool {
    if !access.repository.is_directory() {
        return !others.is_empty();
    }
    state.backups.volumes.values().any(|record| record.readers.contains(&node) && !record.readers.is_disjoint(others))
}

/// Records an event, and a failure for each newest backup that is lost. With a schedule, the failure causes a new backup.
async fn record_result(core: &Core, state: &State, report: &RepositoryReport) {
    for (volume, record) in state.backups.volumes.iter() {
        if let Some(last) = record.last.as_ref().filter(|last| report.has_lost(&last.id)) {
            let reason = lost_backup_reason(last.short_id());
            record_update(core, BackupUpdate::Failed { volume: volume.clone(), reason }).await;
        }
    }
    if let Some(last) = state.backups.state.last.as_ref().filter(|last| report.has_lost(&last.id)) {
        record_update(core, BackupUpdate::StateFailed { reason: lost_backup_reason(last.short_id()) }).await;
    }

    let text = format!(
        "backup repository repaired; bad files: {}, backups that cannot be restored: {}",
        report.bad_files.len(),
        report.lost_backups.len()
    );
    announce(core, EventKind::BackupRepaired, None, &text).await;
}

fn lost_backup_reason(short_id: &str) -> String {
    format!("backup {short_id} was corrupt, and a repair has set it aside; run `orca backup create`")
}
