//! Creates the backups of a set of volumes, after their pre-backup commands. A backup that may be incomplete is stored,
//! and then reported as failed.

use orca_backup::{CreateRequest, Outcome, SetMember, Task};
use orca_model::backup::{CopyConsistency, Lineage, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{self as message, BackupStep};

use super::error::{BackupError, unexpected_outcome};
use super::{Backups, PRE_BACKUP_TIMEOUT};
use crate::docker;
use crate::postgres::backup_mode::find_missing_directory;

impl Backups<'_> {
    /// Runs the pre-backup commands, and then backs up `volumes` together. `sources` has the location and the lineage
    /// of the volumes that the cluster state records; any other volume is found by its name.
    pub(super) async fn create(
        &self,
        mut creation: CreateRequest,
        volumes: SortedSet<VolumeName>,
        sources: &SortedMap<VolumeName, (Location, Lineage)>,
        pre_backup_commands: Vec<(ReplicaId, Vec<String>)>,
    ) -> Result<(), BackupError> {
        // The files are stored even if a command fails, because they may be all that a restore needs.
        let mut command_errors = Vec::new();
        for (replica, command) in pre_backup_commands {
            command_errors.extend(self.run_pre_backup_command(replica, &command).await.err());
        }
        creation.has_failed_command |= !command_errors.is_empty();
        // `Prepared` means that the commands have made the files consistent, which no longer holds after a failure.
        if creation.has_failed_command && creation.consistency == CopyConsistency::Prepared {
            creation.consistency = CopyConsistency::InUse;
        }

        let mut locations = Vec::new();
        for volume in volumes {
            let source = sources.get(&volume);
            let location = source.map_or_else(|| Location::of_named_volume(&volume), |(location, _)| location.clone());
            let directory = self.directory_of(&location).await?;
            creation.volumes.push(SetMember { volume, directory, lineage: source.map(|(_, lineage)| *lineage) });
            locations.push(location);
        }

        // A backup that lacks a part of a PostgreSQL database is still stored, but is then reported as failed.
        let search = find_missing_directory(self.docker, &creation, &locations);
        let missing_directory = self.with_heartbeats(Box::pin(search)).await;
        creation.lacks_database_files = missing_directory.is_some();

        match self.run_job_with_locations(None, &locations, Task::Create(creation)).await? {
            Outcome::Created(snapshots) => {
                for snapshot in snapshots {
                    let failure =
                        failure_of_incomplete_backup(&snapshot, missing_directory.as_deref(), command_errors.first());
                    self.report(BackupStep::Created(snapshot)).await;
                    if let Some(failure) = failure {
                        self.report(failure).await;
                    }
                }
                Ok(())
            }
            other => Err(unexpected_outcome(other)),
        }
    }

    async fn run_pre_backup_command(&self, replica: ReplicaId, command: &[String]) -> Result<(), BackupError> {
        let program = command.first().cloned().unwrap_or_default();
        match self.with_heartbeats(self.docker.containers().run(replica, command, PRE_BACKUP_TIMEOUT)).await {
            Ok(docker::ExecResult { code: 0, .. }) => Ok(()),
            Ok(docker::ExecResult { code, output }) => {
                Err(BackupError::PreBackupExited { program, code, output: docker::output_tail(&output) })
            }
            Err(error @ (docker::RunError::Failed(_) | docker::RunError::EngineUnavailable(_))) => {
                Err(BackupError::PreBackupNotRun { program, error })
            }
            Err(docker::RunError::TimedOut) => Err(BackupError::PreBackupTimedOut { program }),
        }
    }
}

/// The step that reports a backup as failed although its snapshot was stored. That is the case if it lacks a directory
/// of PostgreSQL, or if its pre-backup command failed.
fn failure_of_incomplete_backup(
    snapshot: &Snapshot,
    missing_directory: Option<&str>,
    command_error: Option<&BackupError>,
) -> Option<BackupStep> {
    let directory_reason = missing_directory.map(|name| {
        format!(
            "backup {} cannot rebuild its PostgreSQL database, because {name} is in no volume of the backup; put it in \
             a volume that is backed up",
            snapshot.short_id()
        )
    });
    let command_reason = command_error.map(|error| message::command_failure_reason(snapshot, &error_chain(error)));

    let changed_files_reason = (snapshot.has_failed && missing_directory.is_none()).then(|| {
        format!(
            "backup {} is stored, but may be corrupt: {}; in [service.backup], raise `pause_secs`, write a dump with \
             `before`, or accept this with `allow_inconsistent = true`",
            snapshot.short_id(),
            snapshot.reason.as_deref().unwrap_or_default()
        )
    });

    let reasons = Vec::from_iter(directory_reason.into_iter().chain(changed_files_reason).chain(command_reason));
    (!reasons.is_empty())
        .then(|| BackupStep::Failed { volume: Some(snapshot.volume.clone()), reason: reasons.join("; ") })
}
