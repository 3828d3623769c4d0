//! The leader's part of a point-in-time recovery: it selects the base backup, and describes the replay to the node.

pub mod archive;

use orca_cluster::backup::restore::recovery::{History, Unrecoverable, replay_container, replaying_service};
use orca_cluster::warning::Warning;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::message::backup::WalReplay;
use orca_wire::message::client::Refused;
use orca_wire::message::restore::RecoveryTarget;

use crate::core::Core;
use crate::refusal::{conflict, not_found, operation_failed};
use crate::volume::prepare::provide_deployed_image;

/// Which backup a restore uses, and whether it replays WAL.
#[derive(Debug, Clone, Copy)]
pub struct RecoveryQuery<'a> {
    pub volumes: &'a SortedSet<VolumeName>,
    /// The volumes that have no data to return to. Without a target or an ID, they get all archived WAL.
    pub lost: &'a SortedSet<VolumeName>,
    pub target: Option<RecoveryTarget>,
    pub id: Option<&'a str>,
    pub is_cluster_admin: bool,
}

/// A base backup, and the end of the replay.
#[derive(Debug, Clone)]
pub struct Recovery {
    pub base: Snapshot,
    pub target: RecoveryTarget,
}

impl RecoveryQuery<'_> {
    /// Uploads the WAL that is still on the nodes, which has the most recent commits. Returns warnings.
    pub async fn flush(&self, core: &Core) -> Vec<Warning> {
        match (self.target, self.id) {
            (Some(_), _) => flush(core, self.volumes).await,
            (None, None) => flush(core, self.lost).await,
            (None, Some(_)) => Vec::new(),
        }
    }

    /// `None` if the backup is restored as it is.
    pub fn select(&self, state: &State, all: &[Snapshot]) -> Result<Option<Recovery>, Refused> {
        let Some(target) = self.target else {
            let history = History::new(state, all, self.lost);
            let base = history.latest_base().ok().filter(|_| self.id.is_none());
            let base = base.filter(|base| replaying_service(state, &base.volume).is_some());
            return Ok(base.map(|base| Recovery { base: base.clone(), target: RecoveryTarget::Latest }));
        };

        let history = match self.id {
            None => History::new(state, all, self.volumes),
            Some(id) => {
                let named = all.iter().filter(|named| self.volumes.contains(&named.volume) && named.id.starts_with(id));
                // A refusal shows the period of the backup.
                let visible = named.filter(|named| self.is_cluster_admin || !state.is_backup_of_earlier_project(named));
                History::of_named(state, visible.cloned().collect())
            }
        };

        let base = match target {
            RecoveryTarget::Time(at) => history.base_for(at),
            RecoveryTarget::Latest => history.latest_base(),
        };
        Ok(Some(Recovery { base: base.map_err(|error| self.refusal(&error))?.clone(), target }))
    }

    fn refusal(&self, error: &Unrecoverable) -> Refused {
        let volumes = Vec::from_iter(self.volumes.iter().map(ToString::to_string)).join(", ");
        let source = self.id.map(|id| format!(" from backup {id}")).unwrap_or_default();
        let hint = match (error, self.id) {
            (_, Some(_)) => "nothing was changed; without `--snapshot`, Orca selects the backup",
            (Unrecoverable::NoBase, None) => {
                "nothing was changed; `--at` needs `archive_wal = true` in [service.backup], and a backup after that"
            }
            (Unrecoverable::NewerBackup(_), None) => "nothing was changed; omit `--at` to restore the newest backup",
            (Unrecoverable::OutsidePeriods { .. }, None) => {
                "nothing was changed; `orca backup list` shows the periods, and `--at latest` replays all archived WAL"
            }
        };

        not_found(format!("{volumes} cannot be recovered{source}: {error}"), Some(hint))
    }
}

impl Recovery {
    /// Gets the image onto the node, and describes the replay on the staged copy of `into`.
    pub async fn prepare(
        &self,
        core: &Core,
        state: &State,
        node: NodeId,
        into: &VolumeName,
    ) -> Result<Box<WalReplay>, Refused> {
        let source = &self.base.volume;
        let user = [source, into].into_iter().find_map(|volume| Some((replaying_service(state, volume)?, volume)));
        let found = user.and_then(|(service, volume)| Some((replay_container(state, &service)?, service, volume)));
        let Some((mut container, service, mounted)) = found else {
            let message = format!("no service uses {source}, so the PostgreSQL image that replays its WAL is unknown");
            return Err(conflict(message, "nothing was changed; deploy the service, and repeat the command"));
        };

        // The copy takes the place of the volume that the service mounts.
        container.mounts.retain(|_, volume| mounted == into || volume != into);
        for volume in container.mounts.values_mut().filter(|volume| *volume == mounted) {
            volume.clone_from(into);
        }

        provide_deployed_image(core, state, node, &service).await.map_err(|refused| {
            operation_failed(format!("the WAL of {source} cannot be replayed: {}", refused.message))
        })?;

        let until = self.target.time();
        Ok(Box::new(WalReplay { volume: into.clone(), snapshot: self.base.id.clone(), until, container }))
    }

    /// The text of the event that records the result.
    pub fn describe(&self, into: &VolumeName) -> String {
        let end = self.target.time().or(self.base.recoverable_period().map(|period| period.to));
        format!(
            "replayed the WAL of {into} from backup {} up to {}; other files are as of that backup, {}",
            self.base.short_id(),
            end.unwrap_or(self.base.at).format_utc_second(),
            self.base.at.format_utc_second()
        )
    }
}

/// The warning for a backup that is restored without the WAL that continues it.
pub(super) fn unused_wal_warning(snapshot: &Snapshot) -> Option<Warning> {
    Some(Warning::UnusedWal { volume: snapshot.volume.clone(), until: snapshot.recoverable_period()?.to })
}

/// Returns a warning for each volume whose most recent WAL may not be in the repository.
pub(super) async fn flush(core: &Core, volumes: &SortedSet<VolumeName>) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for volume in volumes {
        if let Err(reason) = Box::pin(archive::flush(core, volume)).await {
            warnings.push(Warning::UnarchivedWal { volume: volume.clone(), cause: reason.to_string() });
        }
    }
    warnings
}
