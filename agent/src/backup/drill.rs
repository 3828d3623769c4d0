//! Tests a backup. A *drill* [stages copies](super::copies) of the volumes, runs the service's check command on them, and
//! deletes them.

use std::time::Instant;

use orca_model::backup::{Drill, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::desired::DrillCheck;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{BackupStep, WalReplay};

use super::Backups;
use super::cleanup::remove_temporary_data;
use super::copies::{StagedContent, WAL_GAP};
use super::error::BackupError;
use crate::clock::now;

impl Backups<'_> {
    /// Tests a restore of several volumes together, replays WAL on the restored copies, and runs `command` on them.
    /// With `check_repository`, it also checks the integrity of the repository.
    pub(super) async fn test_restore_of_set(
        &self,
        snapshots: SortedMap<VolumeName, String>,
        replay: Option<Box<WalReplay>>,
        command: Option<Box<DrillCheck>>,
        check_repository: bool,
    ) -> Result<(), BackupError> {
        let mut drills = Vec::new();
        let mut copies = SortedMap::new();
        for (volume, snapshot_id) in snapshots {
            let at = now();
            let started = Instant::now();
            let use_plain_name = false;
            let staged = self.stage_in_docker(&volume, StagedContent::whole(snapshot_id), use_plain_name).await;
            let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let drill = match staged {
                Ok((location, snapshot)) => {
                    copies.insert(volume.clone(), location);
                    Drill { at, snapshot: Some((snapshot.id, snapshot.at)), took_ms, reason: None }
                }
                Err(error) => Drill { at, snapshot: None, took_ms, reason: Some(error_chain(&error)) },
            };
            drills.push((volume, drill));
        }

        // The replay is part of the drill of the database's volume, and is skipped if that could not be restored.
        if let Some(replay) = replay
            && let Some((_, drill)) = drills.iter_mut().find(|(volume, _)| *volume == replay.volume)
            && drill.reason.is_none()
        {
            let started = Instant::now();
            drill.reason = match self.replay_on_copies(&replay, copies.clone()).await {
                Ok(ends_at_gap) => ends_at_gap.then(|| format!("{WAL_GAP}; run `orca backup create`")),
                Err(error) => Some(error_chain(&error)),
            };
            drill.took_ms += u64::try_from(started.elapsed().as_millis()).unwrap_or_default();
        }

        // A failure of the command or of the repository's check applies to the drills of all volumes.
        let is_every_volume_restored = copies.len() == drills.len();
        let mut check_error = match command {
            Some(command) if is_every_volume_restored => {
                let check = self.docker.storage().run_restore_check(&command, &copies, None);
                self.with_heartbeats(Box::pin(check)).await.err().map(|error| error_chain(&error))
            }
            Some(_) => Some("the check command did not run, because another volume cannot be restored".to_owned()),
            None => None,
        };

        // The restored copies are no longer needed.
        self.workspace().release_claims();
        self.with_heartbeats(remove_temporary_data(self.docker)).await;
        if check_repository {
            check_error = check_error.or(self.check_for_drill(drills.first().map(|(volume, _)| volume)).await);
        }

        for (volume, mut drill) in drills {
            drill.reason = drill.reason.or_else(|| check_error.clone());
            self.report(BackupStep::Drilled { volume, drill }).await;
        }
        Ok(())
    }
}
