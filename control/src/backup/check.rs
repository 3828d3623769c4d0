//! The check of a whole repository during a drill. A bad file fails the drill, but counts only against the volumes whose
//! backups need it.

use orca_model::backup::VolumeName;
use orca_model::backup::repository::RepositoryReport;
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::note;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};

use super::repair::request_findings;
use super::{ProgressSender, announce, report_step};
use crate::operation::StepContext;

/// Reads the repository of a node, and reports any corruption to the client and as an event.
pub async fn check_repository(
    context: &StepContext<'_>,
    node: NodeId,
    access: &Access,
    progress: &ProgressSender,
) -> RepositoryReport {
    let core = context.core;
    let result = request_findings(core, node, access, BackupTask::CheckRepository).await;
    if result.as_ref().is_ok_and(RepositoryReport::is_clean) {
        return RepositoryReport::default();
    }

    let name = core.raft.state().node_name(node);
    let [text, reason] = [None, context.operation.kind.project()].map(|project| match &result {
        Ok(report) => format!("{name}: {}", report.describe_corruption(project)),
        Err(error) => format!("{name} cannot check the repository: {}", error_chain(error)),
    });
    announce(core, EventKind::BackupFailed, None, &text).await;
    report_step(progress, BackupStep::Failed { volume: None, reason }).await;

    result.unwrap_or_default()
}

/// The failure of a volume's drill, if the check has found that one of its backups cannot be restored.
pub fn volume_failure(report: &RepositoryReport, volume: &VolumeName) -> Option<String> {
    let is_affected = report.lost_backups.iter().any(|lost| lost.backup.volume.as_ref() == Some(volume));
    is_affected.then(|| report.describe_corruption(Some(&volume.project)))
}

/// The warning for a drill that has tested an older backup than the newest one that the cluster has recorded.
pub fn older_backup_warning(state: &State, volume: &VolumeName, tested_at: Timestamp) -> Option<String> {
    let last = state.backups.volumes.get(volume)?.last.as_ref().filter(|last| last.at > tested_at)?;
    Some(note::warning(format_args!(
        "an older backup of {volume} was tested; the newest, snapshots/{}, is missing or its set is incomplete; \
         run `orca backup create`",
        last.id
    )))
}
