//! The tasks that concern a whole repository: retention, checks and repairs.

use orca_backup::{Outcome, Task};
use orca_model::backup::VolumeName;
use orca_model::backup::repository::{RepositoryReport, RetentionRequest};
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;

use super::error::{BackupError, unexpected_outcome};
use super::{Backups, SNAPSHOTS_PER_MESSAGE_MAX};

impl Backups<'_> {
    pub(super) async fn apply_retention(&self, request: RetentionRequest) -> Result<(), BackupError> {
        let deleted = match self.run_job(None, Task::ApplyRetention(request)).await? {
            Outcome::Deleted(deleted) => deleted,
            other => return Err(unexpected_outcome(other)),
        };

        for chunk in deleted.chunks(SNAPSHOTS_PER_MESSAGE_MAX) {
            self.report(BackupStep::Deleted(chunk.to_vec())).await;
        }
        Ok(())
    }

    /// Runs a check or a repair.
    pub(super) async fn report_findings(&self, task: Task) -> Result<(), BackupError> {
        let findings = self.read_repository(task).await?;
        self.report(BackupStep::Checked(findings)).await;
        Ok(())
    }

    /// Checks the repository as a part of a volume's drill, and returns the reason why that drill fails.
    pub(super) async fn check_for_drill(&self, volume: Option<&VolumeName>) -> Option<String> {
        match self.read_repository(Task::Check).await {
            Ok(findings) if findings.is_clean() => None,
            Ok(findings) => Some(findings.describe_corruption(volume.map(|volume| &volume.project))),
            Err(error) => Some(error_chain(&error)),
        }
    }

    async fn read_repository(&self, task: Task) -> Result<RepositoryReport, BackupError> {
        match self.run_job(None, task).await? {
            Outcome::Checked(findings) => Ok(findings),
            other => Err(unexpected_outcome(other)),
        }
    }
}
