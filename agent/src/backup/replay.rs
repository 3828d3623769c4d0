//! The step of a restore that [replays the WAL](crate::postgres::replay) of PostgreSQL.
//!
//! A restore first writes each backup to a *staged copy* beside its volume. The WAL is downloaded to a temporary
//! *scratch volume*, and a server applies it to the staged copy. That server runs in a temporary container without a
//! network. It has only staged copies, so a failure or a crash leaves the live data as it is.

use std::fs;
use std::os::unix::fs::chown;
use std::path::PathBuf;

use orca_backup::{Outcome, Task};
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::volume::Location;
use orca_task::spawn_blocking;
use orca_wire::message::backup::{BackupStep, WalReplay};

use super::check_container::CheckError;
use super::error::{BackupError, path_error, unexpected_outcome};
use super::{Backups, docker_volume_at, sibling_path};
use crate::docker::cause_message;
use crate::postgres::replay::{SCRATCH_PATH, find_data_directory, missing_mount, path_in_container, replay_command};
use crate::volume::labels::STAGED_MARKER;

impl Backups<'_> {
    /// Replays the WAL up to the time `replay.until`, or to the end of the archive if there is none.
    ///
    /// `copies` has the staged copy of each volume, and `root` is the directory of the one with the base backup.
    /// Returns whether the archive continues after a gap that ended the replay.
    pub(super) async fn replay_wal(
        &self,
        replay: &WalReplay,
        copies: &SortedMap<VolumeName, Location>,
        root: PathBuf,
    ) -> Result<bool, BackupError> {
        let WalReplay { volume, snapshot, until, container } = replay;
        let found = spawn_blocking(move || find_data_directory(&root)).await?;
        let data = found?;
        let data_path = path_in_container(container, volume, &data.path)?;
        if let Some((path, other)) = missing_mount(&container.mounts, copies, &data_path) {
            return Err(BackupError::Replay(format!(
                "{path} is in {other}, which is not restored with it; restore the whole service"
            )));
        }

        // A cleanup deletes every volume that has the marker file, unless a running operation claims it. The scratch
        // volume is therefore claimed first, and marked afterwards.
        let scratch = self.docker.storage().create_scratch_volume(volume).await.map_err(BackupError::Engine)?;
        let directory = self.directory_of(&scratch).await?;
        self.workspace().claim_new(docker_volume_at(&directory));
        fs::write(sibling_path(&directory, STAGED_MARKER), "").map_err(path_error(&directory))?;

        // Download the WAL. The server runs as the owner of the data, and must be able to write to the scratch volume.
        let task = Task::FetchWal { snapshot: snapshot.clone(), until: *until, into: directory.join("wal") };
        let fetched = match self.run_job(Some(volume), task).await? {
            Outcome::WalFetched(fetched) => fetched,
            other => return Err(unexpected_outcome(other)),
        };
        chown(&directory, Some(data.uid), Some(data.gid)).map_err(path_error(&directory))?;

        let segments = orca_model::human::count(fetched.segments.len() as u64, "WAL segment");
        self.report(BackupStep::Note(format!("{volume}: replaying {segments}"))).await;

        // The replay runs in the same kind of container as the check command of a test restore. On success, the script
        // prints the time of the last replayed commit.
        let mut check = container.clone();
        check.container.options.user = Some(format!("{}:{}", data.uid, data.gid));
        check.command = replay_command(&data_path, *until, &container.command);
        let run = self.docker.storage().run_restore_check(&check, copies, Some((SCRATCH_PATH, &scratch)));
        let last_commit = self.with_heartbeats(Box::pin(run)).await.map_err(replay_failure)?;
        if !last_commit.is_empty() {
            let note = format!("{volume}: the last replayed transaction ended at {last_commit}");
            self.report(BackupStep::Note(note)).await;
        }

        // If this fails or is not reached, the cleanup at the end of the operation deletes the scratch volume.
        let _ = self.docker.storage().remove_scratch_volume(&docker_volume_at(&directory)).await;
        Ok(until.is_none() && fetched.has_gap)
    }
}

fn replay_failure(error: CheckError) -> BackupError {
    BackupError::Replay(match error {
        CheckError::NotRun(cause) => format!("its container did not start: {}", cause_message(&cause)),
        CheckError::TimedOut(limit) => format!("it did not finish within {} hours", limit.as_secs() / 3_600),
        CheckError::Exited { code, output } if output.is_empty() => format!("its container exited with {code}"),
        CheckError::Exited { output, .. } => output,
        CheckError::NoResult => "Docker did not report its result".to_owned(),
    })
}
