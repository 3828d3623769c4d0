//! Refuses an impossible `--at` before the confirmation prompt.
//!
//! The leader makes the final decision, after it has had the most recent WAL uploaded. A moment after the end of the
//! archive therefore passes this check while the database still archives.

use std::time::Duration;

use orca_cluster::backup::restore::recovery::Unrecoverable;
use orca_model::backup;
use orca_model::backup::status::VolumeBackups;
use orca_model::postgres::wal::WalProblemKind;
use orca_model::status::Status;
use orca_wire::message::backup::BackupList;
use orca_wire::message::call;
use orca_wire::message::restore::RecoveryTarget;

use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::session::Session;

/// The listed start of a period is rounded up to a whole second.
const PERIOD_ROUNDING: Duration = Duration::from_secs(1);

/// `id` is the value of `--snapshot`, and `is_restored` selects the volumes.
pub(super) async fn check_before_prompt(
    session: &Session,
    output: &Output,
    target: RecoveryTarget,
    id: Option<&str>,
    is_restored: &(dyn Fn(&VolumeBackups) -> bool + Sync),
) -> Result<(), Failure> {
    // With `--yes` there is no prompt, and the leader's own refusal suffices.
    if output.assume_yes {
        return Ok(());
    }

    let backups = session.call(call::Backups).await?;
    check(&session.status(None).await?, &backups, target, id, is_restored)
}

pub(super) fn check(
    status: &Status,
    backups: &BackupList,
    target: RecoveryTarget,
    id: Option<&str>,
    is_restored: &dyn Fn(&VolumeBackups) -> bool,
) -> Result<(), Failure> {
    if let Some(at) = target.time().filter(|at| *at > status.at) {
        return Err(Failure::new(Exit::NotFound, format!("{} is in the future", at.format_utc_second()))
            .with_fix("nothing was changed; `--at latest` replays all archived WAL"));
    }
    // A list that could not be read proves nothing. One unreachable node, however, causes an error in any list.
    let has_snapshots = backups.volumes.iter().any(|volume| is_restored(volume) && !volume.snapshots.is_empty());
    if !has_snapshots && !backups.read_errors.is_empty() {
        return Ok(());
    }

    // Of a service's volumes, only the one with the data directory has an archive.
    let mut refusal = None;
    for volume in backups.volumes.iter().filter(|volume| is_restored(volume)) {
        let Err(reason) = check_volume(status, volume, target, id) else { return Ok(()) };
        if refusal.is_none() || reason != Unrecoverable::NoBase {
            refusal = Some((&volume.backup.volume, reason));
        }
    }
    let Some((volume, reason)) = refusal else { return Ok(()) };

    let fix = match reason {
        Unrecoverable::NoBase => "`--at` needs `archive_wal = true` in [service.backup], and a backup after that",
        Unrecoverable::OutsidePeriods { .. } | Unrecoverable::NewerBackup(_) => {
            "`orca backup list` shows the periods, and `--at latest` replays all archived WAL"
        }
    };
    Err(Failure::new(Exit::NotFound, format!("{volume} cannot be recovered: {reason}"))
        .with_fix(format!("nothing was changed; {fix}")))
}

fn check_volume(
    status: &Status,
    volume: &VolumeBackups,
    target: RecoveryTarget,
    id: Option<&str>,
) -> Result<(), Unrecoverable> {
    let selected = volume.snapshots.iter().filter(|snapshot| id.is_none_or(|id| snapshot.id.starts_with(id)));
    let bases = Vec::from_iter(selected.filter(|snapshot| snapshot.wal_base().is_some()));
    let newest_base_at = bases.iter().map(|base| base.at).max().ok_or(Unrecoverable::NoBase)?;
    let Some(at) = target.time() else { return Ok(()) };

    let periods =
        if id.is_some() { backup::point_in_time::recoverable_periods(bases) } else { volume.recoverable.clone() };
    let is_archived = periods.iter().any(|period| period.from <= at + PERIOD_ROUNDING && at <= period.to);
    let may_be_uploaded = at >= newest_base_at && is_archiving(status, volume);

    match (is_archived || may_be_uploaded, periods.is_empty()) {
        (true, _) => Ok(()),
        (false, true) => Err(Unrecoverable::NoBase),
        (false, false) => Err(Unrecoverable::OutsidePeriods { at, periods }),
    }
}

/// Whether a running database continues the newest base.
fn is_archiving(status: &Status, volume: &VolumeBackups) -> bool {
    let Some(record) = &volume.backup.record.wal else { return false };
    let has_gap = record.problem.as_ref().is_some_and(|problem| problem.kind == WalProblemKind::Gap);
    let is_running = status.services.iter().any(|service| volume.services.contains(&service.name) && service.ready > 0);

    is_running && !has_gap
}

#[cfg(test)]
mod tests {
    use orca_model::backup::{Origin, Snapshot};
    use orca_model::postgres::wal::{ArchiveId, SegmentName, WalBase};
    use orca_model::status::ServiceStatus;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::output::sample;

    /// The times are in seconds.
    fn base(at: u64, until: u64) -> Snapshot {
        let segment = SegmentName { timeline: 1, number: at };
        let wal = WalBase { archive: ArchiveId(at), segment, until: Some(Timestamp(until * 1_000)) };
        let origin = Origin { cluster: "prod".to_owned(), lineage: None, volumes: None, wal: Some(Box::new(wal)) };
        Snapshot {
            id: at.to_string(),
            at: Timestamp(at * 1_000),
            origin: Some(origin),
            ..sample::snapshot("shop/data")
        }
    }

    /// The refusal of a restore at second 100, while `ready` replicas of the database run.
    fn refusal(snapshots: &[Snapshot], ready: u32, at: u64) -> Option<String> {
        let service = ServiceStatus { ready, ..sample::service("shop/db", "postgres:18", 1) };
        let mut volume = sample::volume_backups("shop/data", snapshots);
        volume.services.push(service.name.clone());
        volume.backup.record.wal = Some(Box::default());

        let status = Status { at: Timestamp(100_000), services: vec![service], ..sample::status() };
        let backups = BackupList {
            repository: None,
            volumes: vec![volume],
            states: Vec::new(),
            images: Vec::new(),
            read_errors: Vec::new(),
            warnings: Vec::new(),
        };
        let target = RecoveryTarget::Time(Timestamp(at * 1_000));
        check(&status, &backups, target, None, &|_| true).err().map(|failure| failure.message.clone())
    }

    #[test]
    fn only_a_moment_that_the_archive_has_or_can_still_get_is_accepted() {
        let bases = [base(40, 50), base(10, 20)];

        assert_eq!([10, 20, 45, 99].map(|at| refusal(&bases, 1, at)), [None, None, None, None]);
        for (ready, at) in [(1, 5), (1, 30), (0, 99)] {
            assert!(refusal(&bases, ready, at).unwrap().contains("outside the recoverable period"), "{at}");
        }
        assert!(refusal(&bases, 1, 101).unwrap().ends_with("is in the future"));
        assert!(refusal(&[], 1, 45).unwrap().ends_with("no base backup with archived WAL"));
    }
}
