//! The volumes that are backed up, and the time of the next backup.
//!
//! A *drill* is a test restore of the newest backup.

pub mod images;
pub mod recovery;
pub(crate) mod restores;

use std::time::Duration;

use crate::backup::{ScheduledOperation, Snapshot, VolumeName};
use crate::collections::SortedSet;
use crate::id::ServiceName;
use crate::spec::cron::next_after;
use crate::spec::{Settings, VolumeSource};
use crate::state::State;
use crate::time::{CLOCK_STEP_MIN, Timestamp};
use crate::version::ClusterVersion;
use crate::volume::{VolumeKind, VolumeStatus};

/// A failed backup is retried after as much time as has passed since the scheduled run started, within these bounds.
pub const RETRY_MIN: Duration = Duration::from_secs(30);

const RETRY_MAX: Duration = Duration::from_secs(4 * 60 * 60);

impl State {
    /// The schedule of backups that is in effect.
    pub fn backup_schedule(&self) -> Option<&str> {
        let settings = self.settings.backup.as_ref()?;
        // An older node would apply the retention of the default schedule to all backups.
        settings.effective_schedule().filter(|_| settings.schedule.is_some() || self.version >= ClusterVersion::V5)
    }

    /// Whether backups run on the default schedule, and not on one that the settings name.
    pub fn has_default_backup_schedule(&self) -> bool {
        self.backup_schedule().is_some()
            && self.settings.backup.as_ref().is_some_and(|settings| settings.schedule.is_none())
    }

    /// Whether backups with these settings would be lost with the cluster, which has the only copy of their key.
    pub fn needs_recovery_file(&self, settings: &Settings) -> bool {
        let is_exported = self.backups.key.as_ref().is_some_and(|key| self.backups.exported_key == Some(key.version));
        settings.backup.is_some() && !is_exported && self.version >= ClusterVersion::V5
    }

    /// An operation whose schedule must start at `now`. The default schedule takes effect without a change of the
    /// settings, and one that has run while the clock was ahead would otherwise pause until that time.
    pub fn unstarted_schedule(&self, now: Timestamp) -> Option<ScheduledOperation> {
        let handled_until = &self.backups.handled_until;
        if self.backup_schedule().is_some() && !handled_until.contains_key(&ScheduledOperation::Backup) {
            return Some(ScheduledOperation::Backup);
        }
        handled_until.iter().find(|(_, at)| at.is_in_future(now)).map(|(operation, _)| *operation)
    }

    /// Whether a backup has a later date than the last one of its volume only because a clock was wrong. A later date
    /// can also be right, because a state that was restored does not know the newest backups.
    pub fn is_misdated(&self, snapshot: &Snapshot, now: Timestamp) -> bool {
        let record = self.backups.volumes.get(&snapshot.volume);
        let follows_last = record.and_then(|record| record.last.as_ref()).is_none_or(|last| snapshot.at > last.at);
        let is_superseded = record.and_then(|record| record.misdated_until).is_some_and(|until| snapshot.at <= until);
        follows_last && (is_superseded || snapshot.at.is_in_future(now))
    }

    /// The scheduled operation that has been due the longest. Runs missed without a leader are caught up once.
    pub fn due_backup(&self, now: Timestamp) -> Option<ScheduledOperation> {
        let due = self.backup_due_times(now).filter(|(_, at)| *at <= now);
        due.min_by_key(|(_, at)| *at).map(|(operation, _)| operation)
    }

    /// When the next operation is due.
    pub fn next_backup(&self, now: Timestamp) -> Option<Timestamp> {
        self.backup_due_times(now).map(|(_, at)| at).min()
    }

    /// When to retry the backups that have failed since the last scheduled run started.
    pub fn backup_retry(&self) -> Option<Timestamp> {
        // A run records its start time when it finishes, even if the schedule was removed meanwhile.
        let is_scheduled = self.backup_schedule().is_some() && !self.recovery.is_rehearsal;
        let started_at = *self.backups.handled_until.get(&ScheduledOperation::Backup).filter(|_| is_scheduled)?;

        let volumes = self.services.keys().flat_map(|name| self.backed_up_volumes(name));
        let volumes = volumes.filter(|volume| self.backup_skip_reason(volume).is_none());
        let records = volumes.filter_map(|volume| self.backups.volumes.get(&volume));
        let failures = records.filter(|record| !record.lost).filter_map(|record| record.failure.as_ref());
        let failures = failures.chain(self.image_backup_failures());
        // `started_at` is from the leader's wall clock. The state's clock, which dates a failure, can be behind by
        // `CLOCK_STEP_MIN`.
        let recent =
            failures.chain(&self.backups.state.failure).filter(|failure| failure.at + CLOCK_STEP_MIN >= started_at);
        recent.map(|failure| failure.at + failure.at.since(started_at).clamp(RETRY_MIN, RETRY_MAX)).min()
    }

    /// The volumes of a service that its file does not exclude from backups.
    pub fn backed_up_volumes(&self, name: &ServiceName) -> SortedSet<VolumeName> {
        let deployed = self.services.get(name).filter(|deployed| !deployed.spec().has_backups_disabled());
        let Some(deployed) = deployed else { return SortedSet::new() };
        let declared = deployed.spec().volumes.iter().filter(|volume| volume.is_backed_up());
        let declared: SortedSet<_> = declared.map(|volume| declared_name(name, &volume.source)).collect();
        self.volumes_of(name)
            .into_iter()
            .chain(self.read_only_volumes(name))
            .filter(|volume| declared.contains(volume) || self.is_image_volume(volume))
            .collect()
    }

    fn is_image_volume(&self, volume: &VolumeName) -> bool {
        self.volumes.get(volume).is_some_and(|record| matches!(record.kind, VolumeKind::Image { .. }))
    }

    /// Why a volume has no data that a backup may read.
    pub fn backup_skip_reason(&self, volume: &VolumeName) -> Option<&'static str> {
        if self.volumes.get(volume).is_some_and(|record| record.copy_history.is_blocked) {
            return Some("its copies have diverged, and none has been selected");
        }

        match self.volumes.get(volume).map(|record| record.status) {
            Some(VolumeStatus::Missing) => Some("it is missing on its node"),
            Some(VolumeStatus::Lost) => Some("its node is no longer in the cluster"),
            Some(VolumeStatus::Deleting) => Some("it is being deleted"),
            Some(VolumeStatus::New | VolumeStatus::Ready | VolumeStatus::Absent) | None => None,
        }
    }

    /// The next due time of each scheduled operation.
    fn backup_due_times(&self, now: Timestamp) -> impl Iterator<Item = (ScheduledOperation, Timestamp)> {
        let settings = self.settings.backup.as_ref().filter(|_| !self.recovery.is_rehearsal);
        let schedules = settings.map(|settings| {
            [
                (ScheduledOperation::Backup, self.backup_schedule()),
                (ScheduledOperation::Drill, settings.drill.as_deref()),
            ]
        });
        schedules.into_iter().flatten().filter_map(move |(operation, cron)| {
            // A clock that was set back must not suppress the schedule.
            let handled_until = self.backups.handled_until.get(&operation).map_or(now, |at| (*at).min(now));
            next_after(cron?, handled_until).map(|at| (operation, at))
        })
    }
}

/// The name of a volume that a service's file declares.
pub fn declared_name(service: &ServiceName, source: &VolumeSource) -> VolumeName {
    match source {
        VolumeSource::Named(volume) => VolumeName::of(service, volume),
        VolumeSource::Host(host) => VolumeName::of_host_path(service, host),
        // The name is only displayed, because an export has no record.
        VolumeSource::Nfs(export) => VolumeName::of_host_path(service, &export.address),
    }
}
