//! Restores volumes that the cluster state does not record. `Stage` writes each backup to a directory next to its volume,
//! and `Swap` exchanges the two directories.

use std::path::PathBuf;

use orca_backup::{Outcome, Task};
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;

use super::error::{BackupError, unexpected_outcome};
use super::{Backups, STAGING_DIRECTORY, docker_volume_at, remove_directory, sibling_path};
use crate::volume::renames::{self, Rename};

impl Backups<'_> {
    /// Restores each volume into its staging directory. If one fails, the data of the others is deleted too.
    pub(super) async fn stage(
        &self,
        volumes: &SortedSet<VolumeName>,
        snapshot_id: Option<&str>,
        host: &str,
    ) -> Result<(), BackupError> {
        let mut staged = Vec::new();
        for volume in volumes {
            match self.restore(volume, snapshot_id, host).await {
                Ok((target, snapshot)) => {
                    staged.push(target);
                    self.report(BackupStep::Staged(snapshot)).await;
                }
                Err(error) => {
                    for target in staged {
                        remove_directory(target).await?;
                    }
                    self.report(BackupStep::Failed { volume: Some(volume.clone()), reason: error_chain(&error) }).await;
                    return Ok(());
                }
            }
        }

        Ok(())
    }

    /// Restores a volume into its staging directory, and returns that directory. Without `snapshot_id`, it restores the
    /// newest snapshot.
    async fn restore(
        &self,
        volume: &VolumeName,
        snapshot_id: Option<&str>,
        host: &str,
    ) -> Result<(PathBuf, Snapshot), BackupError> {
        let directory = self.default_directory(volume).await?;
        self.with_heartbeats(self.workspace().claim_existing(docker_volume_at(&directory))).await;
        let target = sibling_path(&directory, STAGING_DIRECTORY);
        remove_directory(target.clone()).await?;

        let snapshot = snapshot_id.map(str::to_owned);
        let host = host.to_owned();
        let task = Task::Restore { volume: volume.clone(), snapshot, host, into: target.clone() };
        match self.run_job(Some(volume), task).await {
            Ok(Outcome::Restored(snapshot)) => Ok((target, snapshot)),
            failure => {
                remove_directory(target).await?;
                let outcome = failure?;
                Err(unexpected_outcome(outcome))
            }
        }
    }

    /// Exchanges the data of each volume with its staged data. The exchanges are recorded in the *restore journal*, a
    /// file from which a swap that is interrupted halfway can be undone.
    pub(super) async fn swap(&self, volumes: &SortedSet<VolumeName>) -> Result<(), BackupError> {
        let mut exchanges = Vec::new();
        for volume in volumes {
            self.docker.storage().check_volume_free(volume).await?;
            let directory = self.default_directory(volume).await?;
            let staged = sibling_path(&directory, STAGING_DIRECTORY).join(volume.volume.hyphenated());
            if !staged.is_dir() {
                return Err(BackupError::NotStaged(volume.clone()));
            }
            exchanges.push(Rename { from: staged, to: directory, is_exchange: true });
        }

        Ok(renames::apply(self.docker.storage().restore_journal(), exchanges)?)
    }

    /// The directory of a volume whose location the cluster has not recorded, and which is found by its name.
    async fn default_directory(&self, volume: &VolumeName) -> Result<PathBuf, BackupError> {
        self.directory_of(&Location::of_named_volume(volume)).await
    }
}
