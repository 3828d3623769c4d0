//! Records the results of backup operations. For each volume, and for the cluster state, the state keeps the last
//! backup, the last failure and the last *drill*, which is a test restore. Most results also become events.
//!
//! A volume is marked as *lost* when the cluster is recovered without the node that had it. The mark stays until the
//! volume is restored or backed up again.
//!
//! A restore first records the services that it will stop. If its leader is lost, the restore is *abandoned*, and those
//! services are started again. A database's *WAL* is its write-ahead log, which can be archived between backups.

mod image;

use orca_model::backup::spec::Repository;
use orca_model::backup::{
    BackupFailure, BackupUpdate, Drill, FAILURE_MESSAGE_LENGTH_MAX, ScheduledOperation, Snapshot,
};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::ServiceName;
use orca_model::spec::Settings;
use orca_model::version::ClusterVersion;

use crate::state_change::StateChange;

const STATE_SUBJECT: &str = "the cluster state";

/// The event for the result of a drill, which is a test restore of the latest backup.
fn drill_event(subject: &str, drill: &Drill) -> (EventKind, String) {
    match drill {
        Drill { reason: Some(reason), .. } => {
            (EventKind::BackupFailed, format!("the backup of {subject} cannot be restored: {reason}"))
        }
        Drill { snapshot, took_ms, .. } => {
            let created_at = snapshot.as_ref().map_or_else(String::new, |(_, at)| at.format_utc_minute());
            let secs = took_ms.div_ceil(1000);
            (EventKind::BackupDrilled, format!("{subject} is restorable as of {created_at}; restoring took {secs} s"))
        }
    }
}

impl StateChange<'_> {
    pub(crate) fn update_backups(&mut self, update: BackupUpdate) -> Result<Option<CommandDetail>, Refusal> {
        let now = self.wall_time();
        let backups = &mut self.state.backups;
        match update {
            BackupUpdate::Written { node, repository } => {
                backups.written_repositories.insert(node, repository);
            }
            // A restore is about to stop these services. An empty set means that it has finished.
            BackupUpdate::Stopping(services) => backups.stopped = services,
            BackupUpdate::Image(update) => self.update_image_backup(update),
            BackupUpdate::Wal { volume, update } => self.update_wal_record(&volume, update),
            BackupUpdate::Resume => self.restart_services_stopped_for_restore(),
            // The key is the sealed password of the repository.
            BackupUpdate::Key(key) => {
                // Of two keys that were generated concurrently, the first may already be in use.
                let is_late = backups.key.as_ref().is_some_and(|current| current.version >= key.version);
                if is_late && self.state.version >= ClusterVersion::V5 {
                    return Ok(None);
                }
                backups.key = Some(key);
            }
            BackupUpdate::KeyExported(version) => backups.exported_key = Some(version),
            // The scheduled runs that were due by `at` have completed or failed.
            BackupUpdate::MarkHandled { operation, at } => {
                backups.handled_until.insert(operation, at);
            }
            BackupUpdate::Created(snapshot) => self.record_volume_backup(snapshot),
            BackupUpdate::Failed { volume, reason } => {
                let reason = truncate_reason(&reason);
                let text = format!("{volume} was not backed up: {reason}");
                backups.volumes.entry(volume).or_default().failure = Some(BackupFailure { at: now, reason });
                self.emit(EventKind::BackupFailed, None, text);
            }
            // These nodes have found the volume's newest backup in their own repository directory.
            BackupUpdate::Readers { volume, nodes } => {
                if let Some(record) = backups.volumes.get_mut(&volume) {
                    record.readers = nodes;
                }
            }
            BackupUpdate::Drilled { volume, mut drill } => {
                if let Some(reason) = &mut drill.reason {
                    *reason = truncate_reason(reason);
                }
                let (kind, text) = drill_event(&volume.to_string(), &drill);
                backups.volumes.entry(volume).or_default().drill = Some(drill);
                self.emit(kind, None, text);
            }
            BackupUpdate::Restored { service, snapshots } => self.record_service_restore(&service, &snapshots),
            BackupUpdate::VolumeRestored { volume, description } => {
                if let Some(record) = backups.volumes.get_mut(&volume) {
                    record.lost = false;
                    record.failure = None;
                }
                self.emit_volume_event(EventKind::BackupRestored, &volume, truncate_reason(&description));
            }
            BackupUpdate::StateCreated(backup) => {
                let text = format!("{STATE_SUBJECT} backed up as {}", backup.short_id());
                backups.state.last = Some(backup);
                backups.state.failure = None;
                self.emit(EventKind::BackupCreated, None, text);
            }
            BackupUpdate::StateFailed { reason } => {
                let reason = truncate_reason(&reason);
                let text = format!("{STATE_SUBJECT} was not backed up: {reason}");
                backups.state.failure = Some(BackupFailure { at: now, reason });
                self.emit(EventKind::BackupFailed, None, text);
            }
            BackupUpdate::StateDrilled(mut drill) => {
                if let Some(reason) = &mut drill.reason {
                    *reason = truncate_reason(reason);
                }
                let (kind, text) = drill_event(STATE_SUBJECT, &drill);
                backups.state.drill = Some(drill);
                self.emit(kind, None, text);
            }
        }

        Ok(Some(CommandDetail::None))
    }

    fn record_volume_backup(&mut self, mut snapshot: Snapshot) {
        snapshot.reason = snapshot.reason.as_deref().map(truncate_reason);
        let text =
            format!("{} backed up as {}, {}", snapshot.volume, snapshot.short_id(), snapshot.describe_consistency());

        let record = self.state.backups.volumes.entry(snapshot.volume.clone()).or_default();
        // A backup of a database can be the base to which its archived WAL is applied.
        if let Some(base) = snapshot.wal_base() {
            record.wal.get_or_insert_default().base = Some(*base);
        }
        // The failure is recorded next.
        if snapshot.has_failed {
            return;
        }

        let later_date = record.last.as_ref().map(|last| last.at).filter(|at| at.is_in_future(snapshot.at));
        if self.state.version >= ClusterVersion::V5 {
            record.misdated_until = record.misdated_until.max(later_date);
        }
        record.last = Some(snapshot);
        record.failure = None;
        record.lost = false;

        self.emit(EventKind::BackupCreated, None, text);
    }

    /// Records that the volumes of a service were restored from these snapshots.
    fn record_service_restore(&mut self, service: &ServiceName, snapshots: &[Snapshot]) {
        let has_volume_records = !self.state.version.is_replay_before(ClusterVersion::V2);
        for snapshot in snapshots {
            let Some(record) = self.state.backups.volumes.get_mut(&snapshot.volume) else { continue };

            // A failure that remained visible would lead users to restore the volume again, overwriting newer data.
            // Cluster version 1, which has no volume records, clears only the failure of a lost volume.
            let was_lost = std::mem::take(&mut record.lost);
            if was_lost || has_volume_records {
                record.failure = None;
            }
        }

        let restored: Vec<String> = snapshots
            .iter()
            .map(|snapshot| format!("{} of {}", snapshot.volume, snapshot.at.format_utc_minute()))
            .collect();
        self.emit(EventKind::BackupRestored, Some(service), format!("restored {}", restored.join(", ")));
    }

    /// Starts the services that an abandoned restore had stopped.
    fn restart_services_stopped_for_restore(&mut self) {
        for service in std::mem::take(&mut self.state.backups.stopped) {
            // This fails if the service has since been removed, and returns `None` if it was not yet stopped.
            let was_started = matches!(self.set_stopped(&service, /* stopped */ false), Ok(Some(_)));
            if was_started {
                let text = "the server that coordinated the restore of its volumes was lost, so the service was \
                            restarted; if it still has the old data, repeat the restore";
                self.emit(EventKind::BackupFailed, Some(&service), text.to_owned());
            }
        }
    }

    /// Forgets what is known about the repository when the settings name another one. Otherwise the new repository
    /// would be expected to exist already.
    pub(crate) fn forget_repositories(&mut self, before: &Settings) {
        if configured_repository(before) != configured_repository(&self.state.settings) {
            let backups = &mut self.state.backups;
            backups.written_repositories.clear();
            for volume in Vec::from_iter(backups.volumes.keys().cloned()) {
                let record = backups.volumes.entry(volume).or_default();
                record.readers.clear();
                record.wal = None;
            }
        }
    }

    /// Restarts each changed schedule now, so that no run is due for the time before it was set.
    pub(crate) fn reschedule_backups(&mut self, before: &Settings) {
        let [old_backup, old_drill] = schedules(before);
        let [new_backup, new_drill] = schedules(&self.state.settings);
        let now = self.wall_time();

        let changes =
            [(ScheduledOperation::Backup, old_backup, new_backup), (ScheduledOperation::Drill, old_drill, new_drill)];
        for (operation, old, new) in changes {
            if old == new {
                continue;
            }
            if new.is_some() {
                self.state.backups.handled_until.insert(operation, now);
            } else {
                self.state.backups.handled_until.remove(&operation);
            }
        }
    }
}

fn configured_repository(settings: &Settings) -> Option<&Repository> {
    settings.backup.as_ref().map(|backup| &backup.repository)
}

/// The schedules of backups and of drills, in that order.
fn schedules(settings: &Settings) -> [Option<String>; 2] {
    let backup = settings.backup.as_ref();
    [backup.and_then(|backup| backup.schedule.clone()), backup.and_then(|backup| backup.drill.clone())]
}

pub(crate) fn truncate_reason(reason: &str) -> String {
    reason.chars().take(FAILURE_MESSAGE_LENGTH_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_model::backup::spec::Repository;
    use orca_model::backup::state::StateBackup;
    use orca_model::backup::{BackupUpdate, Backups, CopyConsistency, Snapshot};
    use orca_model::command::Command;
    use orca_model::event::EventKind;
    use orca_model::id::{NodeId, ServiceName};
    use orca_model::spec::{BackupSettings, Settings};
    use orca_model::state::State;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::service::tests::{deploy, deployed, web};
    use crate::testing::apply_change;

    const HOUR: Duration = Duration::from_secs(3600);
    /// 2026-01-01T00:00:00Z.
    const START: Timestamp = Timestamp(1_767_225_600_000);

    fn update(state: &mut State, at: Timestamp, update: BackupUpdate) {
        apply_change(state, at, Command::Backup(Box::new(update)));
    }

    fn settings(schedule: &str) -> Settings {
        let backup = BackupSettings {
            repository: "/mnt/backups".parse().unwrap(),
            region: None,
            access_key: None,
            secret_key: None,
            schedule: Some(schedule.to_owned()),
            is_unscheduled: false,
            drill: None,
            keep: Default::default(),
            exclude: Vec::new(),
            pause: None,
            allow_local: false,
            skips_images: false,
        };
        Settings { backup: Some(backup), ..Settings::default() }
    }

    #[test]
    fn a_backup_is_due_once_and_a_missed_one_runs_late() {
        let mut state = State::default();
        assert_eq!((state.due_backup(START), state.next_backup(START)), (None, None));
        apply_change(&mut state, START, Command::SetSettings(Box::new(settings("0 3 * * *"))));
        assert_eq!(state.due_backup(START + 2 * HOUR), None);
        assert_eq!(state.next_backup(START), Some(START + 3 * HOUR));

        // After three days without a leader, it is 04:00. The next regular run is at 03:00 on the following day.
        let late = START + 76 * HOUR;
        assert_eq!(state.due_backup(late), Some(ScheduledOperation::Backup));

        update(&mut state, late, BackupUpdate::MarkHandled { operation: ScheduledOperation::Backup, at: late });
        assert_eq!(state.due_backup(late), None);
        assert_eq!(state.next_backup(late), Some(START + 99 * HOUR));

        // A new schedule counts from the time at which it is set, so its first run is at 04:00 on the following day. If
        // the clock is then set back to `START`, the schedule does not wait for that day.
        apply_change(&mut state, late, Command::SetSettings(Box::new(settings("0 4 * * *"))));
        assert_eq!(state.next_backup(late), Some(START + 100 * HOUR));
        assert_eq!(state.next_backup(START), Some(START + 4 * HOUR));
    }

    #[test]
    fn a_failed_scheduled_run_is_retried_at_growing_intervals_until_it_succeeds() {
        let mut state = State::default();
        apply_change(&mut state, START, Command::SetSettings(Box::new(settings("0 3 * * *"))));
        let run = START + 3 * HOUR;
        update(&mut state, run, BackupUpdate::MarkHandled { operation: ScheduledOperation::Backup, at: run });
        assert_eq!(state.backup_retry(), None);

        // The times are seconds since the run started. The delay before a retry equals the time from that start to the
        // failure, but is at least 30 seconds and at most 4 hours.
        for (failed, due) in [(1, 31), (31, 62), (600, 1_200), (36_000, 50_400)] {
            let [failed, due] = [failed, due].map(|secs| run + Duration::from_secs(secs));
            update(&mut state, failed, BackupUpdate::StateFailed { reason: "no space".to_owned() });
            assert_eq!(state.backup_retry(), Some(due));
        }

        let backup = StateBackup { id: "01".to_owned(), cluster: "prod".to_owned(), at: run, bytes: 1, added_bytes: 1 };
        update(&mut state, run + 14 * HOUR, BackupUpdate::StateCreated(backup));
        assert_eq!(state.backup_retry(), None);
    }

    #[test]
    fn a_retry_tolerates_clock_drift_and_needs_a_schedule() {
        let mut state = State::default();
        apply_change(&mut state, START, Command::SetSettings(Box::new(settings("0 3 * * *"))));
        let failed = START + 3 * HOUR;
        // The leader's clock, which dates the start of the run, is 2 seconds ahead of the one that dates the failure.
        let mark_handled =
            BackupUpdate::MarkHandled { operation: ScheduledOperation::Backup, at: failed + Duration::from_secs(2) };
        update(&mut state, failed, BackupUpdate::StateFailed { reason: "connection refused".to_owned() });
        update(&mut state, failed, mark_handled.clone());
        assert_eq!(state.backup_retry(), Some(failed + Duration::from_secs(30)));

        // The schedule is removed before the run records its start.
        apply_change(&mut state, failed, Command::SetSettings(Box::default()));
        update(&mut state, failed, mark_handled);
        assert_eq!(state.backup_retry(), None);
    }

    #[test]
    fn the_longest_overdue_task_runs_first() {
        let mut state = State::default();
        let mut with_drill = settings("0 * * * *");
        // Backups are hourly, and the drill is at 01:30. At 02:00, the backup of 01:00 is the longest overdue.
        with_drill.backup.as_mut().unwrap().drill = Some("30 1 * * *".to_owned());
        apply_change(&mut state, START, Command::SetSettings(Box::new(with_drill)));
        assert_eq!(state.due_backup(START + 2 * HOUR), Some(ScheduledOperation::Backup));
        // The backup ran for so long that both the drill and the next backup are overdue.
        update(
            &mut state,
            START,
            BackupUpdate::MarkHandled { operation: ScheduledOperation::Backup, at: START + 2 * HOUR },
        );
        assert_eq!(state.due_backup(START + 4 * HOUR), Some(ScheduledOperation::Drill));
    }

    #[test]
    fn a_repository_that_was_written_to_must_exist_until_the_setting_changes() {
        let mut state = State::default();
        let disk: Repository = "/mnt/backups".parse().unwrap();
        let bucket: Repository = "s3:https://s3.example.com/orca".parse().unwrap();
        apply_change(&mut state, START, Command::SetSettings(Box::new(settings("0 3 * * *"))));
        assert!(!state.backups.expects_repository(NodeId(1), &disk));

        update(&mut state, START, BackupUpdate::Written { node: NodeId(1), repository: disk.clone() });
        assert!(state.backups.expects_repository(NodeId(1), &disk));
        assert!(!state.backups.expects_repository(NodeId(2), &disk), "each node has its own directory");

        apply_change(&mut state, START, Command::SetSettings(Box::new(settings("0 4 * * *"))));
        assert!(state.backups.expects_repository(NodeId(1), &disk));
        apply_change(&mut state, START, Command::SetSettings(Box::default()));
        assert!(!state.backups.expects_repository(NodeId(1), &disk));

        update(&mut state, START, BackupUpdate::Written { node: NodeId(1), repository: bucket.clone() });
        assert!(state.backups.expects_repository(NodeId(2), &bucket), "all nodes see one bucket");
    }

    #[test]
    fn services_stopped_by_an_abandoned_restore_are_restarted() {
        let mut state = State::default();
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        let removed_service: ServiceName = "shop/gone".parse().unwrap();
        update(&mut state, START, BackupUpdate::Stopping([web(), removed_service].into()));
        apply_change(&mut state, START, Command::Stop { service: web() });
        update(&mut state, START, BackupUpdate::Resume);
        assert!(!deployed(&mut state).stopped && state.backups.stopped.is_empty());
        let texts: Vec<&str> = state.events.iter().rev().take(2).map(|event| event.text.as_str()).collect();
        assert!(texts[0].contains("repeat the restore") && texts[1] == "started", "{texts:?}");

        // After the restore has finished, a stop of the service is intentional.
        update(&mut state, START, BackupUpdate::Stopping([web()].into()));
        update(&mut state, START, BackupUpdate::Stopping(Default::default()));
        apply_change(&mut state, START, Command::Stop { service: web() });
        update(&mut state, START, BackupUpdate::Resume);
        assert!(deployed(&mut state).stopped);
    }

    #[test]
    fn a_failure_shows_until_the_next_backup_and_a_failed_drill_until_the_next_drill() {
        let mut state = State::default();
        let volume: orca_model::backup::VolumeName = "shop/data".parse().unwrap();
        let long_reason = "x".repeat(2 * FAILURE_MESSAGE_LENGTH_MAX);
        update(&mut state, START, BackupUpdate::Failed { volume: volume.clone(), reason: long_reason });
        assert_eq!(state.backups.volumes[&volume].current_error().map(str::len), Some(FAILURE_MESSAGE_LENGTH_MAX));

        let backup = Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: volume.clone(),
            at: START,
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::InUse,
            reason: None,
            origin: None,
        };

        update(&mut state, START, BackupUpdate::Created(backup.clone()));
        assert_eq!(state.backups.volumes[&volume].current_error(), None);
        let drill = Drill { at: START, snapshot: None, took_ms: 5, reason: Some("broken".to_owned()) };
        update(&mut state, START, BackupUpdate::Drilled { volume: volume.clone(), drill });
        update(&mut state, START, BackupUpdate::Created(backup.clone()));
        assert_eq!(state.backups.volumes[&volume].current_error(), Some("broken"));

        let drill = Drill { at: START, snapshot: Some((backup.id, START)), took_ms: 1_500, reason: None };
        update(&mut state, START, BackupUpdate::Drilled { volume: volume.clone(), drill });
        assert_eq!(state.backups.volumes[&volume].current_error(), None);

        let last = state.events.back().unwrap();
        assert_eq!(last.kind, EventKind::BackupDrilled);
        assert_eq!(last.text, "shop/data is restorable as of 2026-01-01 00:00 UTC; restoring took 2 s");
    }

    #[test]
    fn the_clusters_own_state_is_recorded_like_a_volume() {
        let mut state = State::default();
        update(&mut state, START, BackupUpdate::StateFailed { reason: "no space".to_owned() });
        assert_eq!(state.backups.state.current_error(), Some("no space"));

        let backup = StateBackup {
            id: "0123456789abcdef".to_owned(),
            cluster: "prod".to_owned(),
            at: START,
            bytes: 1,
            added_bytes: 1,
        };

        update(&mut state, START, BackupUpdate::StateCreated(backup.clone()));
        assert_eq!(state.backups.state.current_error(), None);
        let drill = Drill { at: START, snapshot: Some((backup.id, START)), took_ms: 10, reason: None };
        update(&mut state, START, BackupUpdate::StateDrilled(drill));
        let last = state.events.back().unwrap();
        assert_eq!(last.text, "the cluster state is restorable as of 2026-01-01 00:00 UTC; restoring took 1 s");
    }

    #[test]
    fn backup_records_of_an_earlier_version_round_trip() {
        let stored = r#"{"begun":{"backup":5},"volumes":{"shop/data":{"failure":{"at":5,"why":"no"}}}}"#;
        let read: Backups = serde_json::from_str(stored).unwrap();
        assert!(read.state.is_empty());
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);
    }

    #[test]
    fn a_run_while_the_clock_was_ahead_neither_pauses_the_schedule_nor_stays_the_newest() {
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        let backup_at = |at| Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: "shop/data".parse().unwrap(),
            at,
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::InUse,
            reason: None,
            origin: None,
        };

        let wrong = START + 72 * HOUR;
        let operation = ScheduledOperation::Backup;
        update(&mut state, START, BackupUpdate::Created(backup_at(wrong)));
        update(&mut state, START, BackupUpdate::MarkHandled { operation, at: wrong });
        assert_eq!(state.unstarted_schedule(START), Some(operation));
        assert!(!state.is_misdated(&backup_at(wrong), START), "no backup has followed it");

        update(&mut state, START, BackupUpdate::Created(backup_at(START + HOUR)));
        assert!(state.is_misdated(&backup_at(wrong), START + HOUR));
        assert!(state.is_misdated(&backup_at(wrong), wrong + HOUR), "its date has passed");
        assert!(!state.is_misdated(&backup_at(wrong + HOUR), wrong + HOUR), "the state may lack a newer backup");
    }
}
