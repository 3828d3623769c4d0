//! Records the condition of a volume's WAL archive.

use orca_model::backup::VolumeName;
use orca_model::event::EventKind;
use orca_model::postgres::wal::{WalProblem, WalProblemKind, WalUpdate};

use crate::backup::apply::truncate_reason;
use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn update_wal_record(&mut self, volume: &VolumeName, update: WalUpdate) {
        let now = self.wall_time();
        let record = self.state.backups.volumes.entry(volume.clone()).or_default();

        match update {
            WalUpdate::Disabled => {
                record.wal = None;
                if record.is_empty() {
                    self.state.backups.volumes.remove(volume);
                }
            }
            WalUpdate::Healthy => record.wal.get_or_insert_default().problem = None,
            WalUpdate::Problem { kind, reason } => {
                let wal = record.wal.get_or_insert_default();
                let reason = truncate_reason(&reason);
                let text = format!("{}: {reason}", kind.describe(volume));

                let previous = wal.problem.take();
                let since = previous.as_ref().map_or(now, |problem| problem.since);
                wal.problem = Some(WalProblem { kind, since, reason });

                // Only another kind of problem is notified, because the reason can change with every attempt.
                if previous.is_none_or(|problem| problem.kind != kind) {
                    if kind == WalProblemKind::Gap {
                        wal.last_gap = Some(now);
                    }
                    self.emit_volume_event(EventKind::BackupFailed, volume, text);
                }
            }
        }
    }
}
