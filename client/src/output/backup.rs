//! Renders backups for `backup list`, `status` and `why`.
//!
//! A drill is a test restore of the latest backup.

pub mod image;

use orca_model::backup::status::{StateBackups, UnprotectedVolume, VolumeBackup, VolumeBackups};
use orca_model::backup::{CopyConsistency, Drill, Record, Snapshot};
use orca_model::collections::SortedSet;
use orca_model::human::count;
use orca_model::status::ServiceStatus;
use orca_wire::message::backup::BackupList;

use super::Screen;
use super::table::{Table, left};
use super::text::{Text, TextStyle};
use crate::time;

/// The label of the backup that is not a volume.
pub const STATE_LABEL: &str = "cluster state";

/// One line per volume, followed by all its backups if requested.
pub fn render_list(screen: &Screen, backups_list: &BackupList, shows_all: bool) -> Vec<Text> {
    let mut lines = Vec::new();
    if let Some(repository) = &backups_list.repository {
        lines.push(Text::styled(TextStyle::Dim, format!("repository {repository}")));
    }

    let rows = backups_list.volumes.iter().map(|volume| {
        let count = match volume.snapshots.len() {
            0 => Text::new(),
            1 => Text::styled(TextStyle::Dim, screen.cell("", 1, " backup")),
            several => Text::styled(TextStyle::Dim, screen.cell("", several, " backups")),
        };
        let node = volume.node.clone().unwrap_or_else(|| "not used in this cluster".to_owned());
        vec![
            Text::styled(TextStyle::Bold, volume.backup.volume.to_string()),
            Text::styled(TextStyle::Dim, node),
            count,
            newest_snapshot(volume).map_or_else(
                || {
                    Text::styled(
                        TextStyle::Yellow,
                        if volume.snapshots.is_empty() { "never backed up" } else { "all failed" },
                    )
                },
                |snapshot| snapshot_age(screen, snapshot, snapshot.consistency.to_string()),
            ),
            volume.backup.record.drill.as_ref().map_or_else(Text::new, |result| render_drill(screen, result)),
        ]
    });
    let columns = ["VOLUME", "NODE", "BACKUPS", "LATEST", "DRILL"].map(left);
    let Table { header, rows } = Table::new(screen, 0, &columns, rows.collect());
    lines.extend(header);

    for (row, volume) in rows.into_iter().zip(&backups_list.volumes) {
        lines.push(row);
        if let Some(failure) = &volume.backup.record.failure {
            let text = format!("  backup failed {} ago: {}", screen.age_of(failure.at), failure.reason);
            lines.push(Text::styled(TextStyle::Red, text));
        }
        if let Some(warning) = newest_snapshot(volume).and_then(Snapshot::warning) {
            lines.push(Text::styled(TextStyle::Yellow, format!("  warning: {warning}")));
        }
        lines.extend(recovery_lines(screen, volume));
        if volume.is_unused() {
            let text =
                format!("  no service uses it; to restore it: orca backup restore --volume {}", volume.backup.volume);
            lines.push(Text::styled(TextStyle::Dim, text));
        }
        for snapshot in volume.snapshots.iter().filter(|_| shows_all) {
            let at = time::format_date_time(snapshot.at, &screen.zone);
            let text = format!("  {}  {at}  {}", snapshot.short_id(), screen.size(snapshot.bytes));
            let line = Text::plain(text).append(TextStyle::Dim, format!("  {}", snapshot.consistency));
            lines.push(if snapshot.is_misdated { line.append(TextStyle::Yellow, "  wrong date") } else { line });
        }
    }

    lines.extend(backups_list.images.iter().flat_map(|backups| image::list_lines(screen, backups)));
    for state in &backups_list.states {
        lines.extend(state_lines(screen, state, shows_all));
    }
    lines.extend(
        backups_list
            .read_errors
            .iter()
            .map(|reason| Text::styled(TextStyle::Red, format!("the repository cannot be read: {reason}"))),
    );
    lines.extend(backups_list.warnings.iter().map(|warning| Text::styled(TextStyle::Yellow, warning.clone())));

    lines
}

/// The periods that archived WAL covers, and the problem of the archive.
fn recovery_lines(screen: &Screen, volume: &VolumeBackups) -> impl Iterator<Item = Text> {
    let periods = volume.recoverable.iter().map(|period| {
        let from = time::format_date_time(period.from, &screen.zone);
        Text::plain(format!("  recoverable from {from} to {}", time::format_zoned(period.to, &screen.zone)))
    });
    periods.chain(wal_problem(screen, &volume.backup).map(|text| Text::styled(TextStyle::Red, format!("  {text}"))))
}

fn wal_problem(screen: &Screen, backup: &VolumeBackup) -> Option<String> {
    let problem = backup.record.wal.as_ref()?.problem.as_ref()?;
    Some(format!(
        "{} (for {}): {}",
        problem.kind.describe(&backup.volume),
        screen.age_of(problem.since),
        problem.reason
    ))
}

fn state_lines(screen: &Screen, state: &StateBackups, shows_all: bool) -> Vec<Text> {
    let StateBackups { cluster, record, backups } = state;
    let count = if backups.len() == 1 { "1 backup".to_owned() } else { format!("{} backups", backups.len()) };

    let mut line =
        Text::styled(TextStyle::Bold, STATE_LABEL).append(TextStyle::Dim, format!("  of {cluster}  {count}  "));
    line = match backups.first().or(record.last.as_ref()) {
        Some(newest) => {
            line.append(TextStyle::Plain, format!("{} ago, {}", screen.age_of(newest.at), screen.size(newest.bytes)))
        }
        None => line.append(TextStyle::Yellow, "never backed up"),
    };
    if let Some(drilled) = &record.drill {
        line = line.append(TextStyle::Plain, "  ").concat(render_drill(screen, drilled));
    }

    let mut lines = vec![line];
    if let Some(failure) = &record.failure {
        let text = format!("  backup failed {} ago: {}", screen.age_of(failure.at), failure.reason);
        lines.push(Text::styled(TextStyle::Red, text));
    }
    for backup in backups.iter().filter(|_| shows_all) {
        let at = time::format_date_time(backup.at, &screen.zone);
        lines.push(Text::plain(format!("  {}  {at}  {}", backup.short_id(), screen.size(backup.bytes))));
    }

    lines
}

/// The newest backup that has not failed.
pub fn newest_snapshot(volume: &VolumeBackups) -> Option<&Snapshot> {
    let last = volume.backup.record.last.as_ref();
    match volume.snapshots.iter().find(|snapshot| !snapshot.has_failed) {
        // The cluster's record has more detail than the repository's.
        Some(snapshot) => last.filter(|last| last.id == snapshot.id).or(Some(snapshot)),
        None => last,
    }
}

fn snapshot_age(screen: &Screen, snapshot: &Snapshot, consistency: String) -> Text {
    let style = if snapshot.consistency.is_point_in_time() { TextStyle::Dim } else { TextStyle::Yellow };
    let age = match snapshot.at.is_in_future(screen.now) {
        true => Text::styled(TextStyle::Yellow, "dated in the future"),
        false => Text::plain(format!("{} ago", screen.age_of(snapshot.at))),
    };
    age.append(style, format!(", {consistency}"))
}

/// `restorable as of …, took …`
pub fn render_drill(screen: &Screen, drill: &Drill) -> Text {
    match drill {
        Drill { reason: Some(reason), at, .. } => {
            Text::styled(TextStyle::Red, format!("cannot be restored (tried {} ago): {reason}", screen.age_of(*at)))
        }
        Drill { snapshot, took_ms, .. } => {
            let date = snapshot.as_ref().map_or_else(String::new, |(_, at)| time::format_date_time(*at, &screen.zone));
            let took = std::time::Duration::from_millis(*took_ms);
            Text::styled(TextStyle::Green, format!("restorable as of {date}, took {:.1} s", took.as_secs_f64()))
        }
    }
}

/// One line for the cluster status, if any backups need attention.
pub fn attention_line(services: &[ServiceStatus]) -> Option<Text> {
    let backups = services.iter().flat_map(|service| &service.backups);
    let volumes = backups.filter(|backup| backup.record.current_error().is_some()).map(|backup| &backup.volume);
    // Services can share a volume.
    let failing_count = volumes.collect::<SortedSet<_>>().len() as u64;
    if failing_count == 0 {
        let backups = services.iter().flat_map(|service| &service.backups);
        let inconsistent: SortedSet<_> =
            backups.filter_map(|backup| backup_warning(backup).map(|_| &backup.volume)).collect();
        let text =
            format!("  the last backup of {} is not a point-in-time copy", count(inconsistent.len() as u64, "volume"));
        return (!inconsistent.is_empty()).then(|| {
            Text::styled(TextStyle::Yellow, text).append(TextStyle::Dim, ": see `orca backup list` for details")
        });
    }

    let text = format!("  backups are failing for {}", count(failing_count, "volume"));
    Some(Text::styled(TextStyle::Red, text).append(TextStyle::Dim, ": see `orca backup list` for details"))
}

/// One line for the cluster status, if any data would be lost with its node.
pub fn unprotected_line(services: &[ServiceStatus]) -> Option<Text> {
    let service = services.iter().find(|service| !service.unprotected_volumes.is_empty())?;
    let unprotected = services.iter().flat_map(|service| &service.unprotected_volumes);
    let volumes: SortedSet<_> = unprotected.map(|unprotected| &unprotected.volume).collect();

    let text = match volumes.len() {
        1 => format!("  {} is not protected by a backup", service.unprotected_volumes[0].volume),
        several => format!("  {several} volumes are not protected by a backup"),
    };
    Some(Text::styled(TextStyle::Yellow, text).append(TextStyle::Dim, format!(": see `orca status {}`", service.name)))
}

/// Why a volume would be lost with its node, for the status of its service.
pub fn render_unprotected(UnprotectedVolume { volume, cause, fix, .. }: &UnprotectedVolume) -> Text {
    Text::styled(TextStyle::Yellow, format!("{volume}: {cause}")).append(TextStyle::Dim, format!("; {fix}"))
}

fn backup_warning(backup: &VolumeBackup) -> Option<String> {
    backup.record.last.as_ref().filter(|_| backup.skip_reason.is_none())?.warning()
}

/// The backup problems of a service, for `why`. They do not prevent it from running.
pub fn failure_notes(service: &ServiceStatus) -> Vec<Text> {
    service.backups.iter().filter_map(failure_note).collect()
}

fn failure_note(backup: &VolumeBackup) -> Option<Text> {
    let text = format!("backups of {} fail: {}", backup.volume, backup.record.current_error()?);
    Some(Text::styled(TextStyle::Cyan, "  note  ").append(TextStyle::Plain, text))
}

/// The backup state of one volume, for the status of its service.
pub fn render_volume_status(screen: &Screen, backup: &VolumeBackup) -> Text {
    let VolumeBackup { volume, has_pre_backup_command: prepared, skip_reason: skipped, record } = backup;
    let Record { last, failure, drill: drilled, lost, readers: _, wal: _, misdated_until: _ } = record;

    let mut text = Text::plain(format!("{volume}: "));
    if let Some(reason) = skipped {
        return text.append(TextStyle::Yellow, format!("not backed up: {reason}"));
    }

    text = match last {
        Some(last) if *prepared && last.consistency == CopyConsistency::Frozen => {
            text.concat(snapshot_age(screen, last, format!("{}, {}", CopyConsistency::Prepared, last.consistency)))
        }
        Some(last) => text.concat(snapshot_age(screen, last, last.consistency.to_string())),
        None => text.append(TextStyle::Yellow, "never backed up"),
    };

    if let Some(warning) = backup_warning(backup) {
        text = text.append(TextStyle::Yellow, format!("; warning: {warning}"));
    }
    if *lost {
        text = text.append(TextStyle::Red, "; not yet restored after the cluster was recreated from its saved state");
    }
    if let Some(failure) = failure {
        text = text.append(TextStyle::Red, format!("; failed {} ago: {}", screen.age_of(failure.at), failure.reason));
    }
    if let Some(problem) = wal_problem(screen, backup) {
        text = text.append(TextStyle::Red, format!("; {problem}"));
    }
    if let Some(drilled) = drilled {
        text = text.append(TextStyle::Plain, "; ").concat(render_drill(screen, drilled));
    }

    text
}
