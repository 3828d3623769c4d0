//! Renders backups for `backup list`, `status` and `why`.

use std::collections::BTreeSet;

use orca_model::backup::{CopyConsistency, Drill, Record, Snapshot};
use orca_model::human::count;
use orca_model::status::ServiceStatus;
use orca_model::status::backup::{StateBackups, VolumeBackup, VolumeBackups};
use orca_wire::message::backup::BackupList;

use super::text::{Align, Text, TextStyle, table};
use super::{Screen, megabytes};
use crate::moment;

/// The label of the backup that is not a volume.
pub const STATE: &str = "cluster state";

/// One line per volume, followed by all its backups if requested.
pub fn list(screen: &Screen, backups_list: &BackupList, shows_all: bool) -> Vec<Text> {
    let mut lines = Vec::new();
    if let Some(repository) = &backups_list.repository {
        lines.push(Text::of(TextStyle::Dim, format!("repository {repository}")));
    }

    let rows = backups_list.volumes.iter().map(|volume| {
        let count = match volume.snapshots.len() {
            0 => Text::new(),
            1 => Text::of(TextStyle::Dim, "1 backup"),
            several => Text::of(TextStyle::Dim, format!("{several} backups")),
        };
        let node = volume.node.clone().unwrap_or_else(|| "not used in this cluster".to_owned());
        vec![
            Text::of(TextStyle::Bold, volume.backup.volume.to_string()),
            Text::of(TextStyle::Dim, node),
            count,
            newest(volume).map_or_else(
                || Text::of(TextStyle::Yellow, "never backed up"),
                |snapshot| snapshot_age(screen, snapshot, snapshot.copied.to_string()),
            ),
            volume.backup.record.drill.as_ref().map_or_else(Text::new, |result| drill(screen, result)),
        ]
    });
    let rows = table(0, &[Align::Left; 5], rows.collect());

    for (row, volume) in rows.into_iter().zip(&backups_list.volumes) {
        lines.push(row);
        if let Some(failure) = &volume.backup.record.failure {
            let text = format!("  backup failed {} ago: {}", screen.ago(failure.at), failure.reason);
            lines.push(Text::of(TextStyle::Red, text));
        }
        if let Some(warning) = newest(volume).and_then(Snapshot::warning) {
            lines.push(Text::of(TextStyle::Yellow, format!("  warning: {warning}")));
        }
        for snapshot in volume.snapshots.iter().filter(|_| shows_all) {
            let at = moment::date(snapshot.at, &screen.zone);
            let text = format!("  {}  {at}  {}", snapshot.short_id(), megabytes(snapshot.bytes));
            lines.push(Text::plain(text).and(TextStyle::Dim, format!("  {}", snapshot.copied)));
        }
    }

    for state in &backups_list.states {
        lines.extend(state_lines(screen, state, shows_all));
    }
    lines.extend(
        backups_list
            .read_errors
            .iter()
            .map(|reason| Text::of(TextStyle::Red, format!("the repository cannot be read: {reason}"))),
    );

    lines
}

fn state_lines(screen: &Screen, state: &StateBackups, shows_all: bool) -> Vec<Text> {
    let StateBackups { cluster, record, backups } = state;
    let count = if backups.len() == 1 { "1 backup".to_owned() } else { format!("{} backups", backups.len()) };

    let mut line = Text::of(TextStyle::Bold, STATE).and(TextStyle::Dim, format!("  of {cluster}  {count}  "));
    line = match backups.first().or(record.last.as_ref()) {
        Some(newest) => {
            line.and(TextStyle::Plain, format!("{} ago, {}", screen.ago(newest.at), megabytes(newest.bytes)))
        }
        None => line.and(TextStyle::Yellow, "never backed up"),
    };
    if let Some(drilled) = &record.drill {
        line = line.and(TextStyle::Plain, "  ").then(drill(screen, drilled));
    }

    let mut lines = vec![line];
    if let Some(failure) = &record.failure {
        let text = format!("  backup failed {} ago: {}", screen.ago(failure.at), failure.reason);
        lines.push(Text::of(TextStyle::Red, text));
    }
    for backup in backups.iter().filter(|_| shows_all) {
        let at = moment::date(backup.at, &screen.zone);
        lines.push(Text::plain(format!("  {}  {at}  {}", backup.short_id(), megabytes(backup.bytes))));
    }

    lines
}

pub fn newest(volume: &VolumeBackups) -> Option<&Snapshot> {
    let last = volume.backup.record.last.as_ref();
    match volume.snapshots.first() {
        // The cluster's record has more detail than the repository's.
        Some(snapshot) => last.filter(|last| last.id == snapshot.id).or(Some(snapshot)),
        None => last,
    }
}

fn snapshot_age(screen: &Screen, snapshot: &Snapshot, consistency: String) -> Text {
    let style = if snapshot.copied.is_point_in_time() { TextStyle::Dim } else { TextStyle::Yellow };
    Text::plain(format!("{} ago", screen.ago(snapshot.at))).and(style, format!(", {consistency}"))
}

/// `restorable as of …, took …`
pub fn drill(screen: &Screen, drill: &Drill) -> Text {
    match drill {
        Drill { reason: Some(reason), at, .. } => {
            Text::of(TextStyle::Red, format!("cannot be restored (tried {} ago): {reason}", screen.ago(*at)))
        }
        Drill { snapshot, took_ms, .. } => {
            let date = snapshot.as_ref().map_or_else(String::new, |(_, at)| moment::date(*at, &screen.zone));
            let took = std::time::Duration::from_millis(*took_ms);
            Text::of(TextStyle::Green, format!("restorable as of {date}, took {:.1} s", took.as_secs_f64()))
        }
    }
}

/// One line for the cluster status, if any backups need attention.
pub fn attention_line(services: &[ServiceStatus]) -> Option<Text> {
    let backups = services.iter().flat_map(|service| &service.backups);
    let volumes = backups.filter(|backup| backup.record.current_error().is_some()).map(|backup| &backup.volume);
    // Services can share a volume.
    let failing_count = volumes.collect::<BTreeSet<_>>().len() as u64;
    if failing_count == 0 {
        let backups = services.iter().flat_map(|service| &service.backups);
        let inexact: BTreeSet<_> = backups.filter_map(|backup| warning(backup).map(|_| &backup.volume)).collect();
        let text =
            format!("  the last backup of {} is not a point-in-time copy", count(inexact.len() as u64, "volume"));
        return (!inexact.is_empty())
            .then(|| Text::of(TextStyle::Yellow, text).and(TextStyle::Dim, ": see `orca backup list` for details"));
    }

    let text = format!("  backups are failing for {}", count(failing_count, "volume"));
    Some(Text::of(TextStyle::Red, text).and(TextStyle::Dim, ": see `orca backup list` for details"))
}

fn warning(backup: &VolumeBackup) -> Option<String> {
    backup.record.last.as_ref().filter(|_| backup.skipped.is_none())?.warning()
}

/// The backup problems of a service, for `why`. They do not prevent it from running.
pub fn remarks(service: &ServiceStatus) -> Vec<Text> {
    let remark = |backup: &VolumeBackup| {
        let text = format!("backups of {} fail: {}", backup.volume, backup.record.current_error()?);
        Some(Text::of(TextStyle::Cyan, "  note  ").and(TextStyle::Plain, text))
    };
    service.backups.iter().filter_map(remark).collect()
}

/// The backup state of one volume, for the status of its service.
pub fn of_service(screen: &Screen, backup: &VolumeBackup) -> Text {
    let VolumeBackup { volume, prepared, skipped, record } = backup;
    let Record { last, failure, drill: drilled, lost } = record;

    let mut text = Text::plain(format!("{volume}: "));
    if let Some(reason) = skipped {
        return text.and(TextStyle::Yellow, format!("not backed up: {reason}"));
    }

    text = match last {
        Some(last) if *prepared && last.copied == CopyConsistency::Frozen => {
            text.then(snapshot_age(screen, last, format!("{}, {}", CopyConsistency::Prepared, last.copied)))
        }
        Some(last) => text.then(snapshot_age(screen, last, last.copied.to_string())),
        None => text.and(TextStyle::Yellow, "never backed up"),
    };

    if let Some(warning) = warning(backup) {
        text = text.and(TextStyle::Yellow, format!("; warning: {warning}"));
    }
    if *lost {
        text = text.and(TextStyle::Red, "; not yet restored after the cluster was recreated from its saved state");
    }
    if let Some(failure) = failure {
        text = text.and(TextStyle::Red, format!("; failed {} ago: {}", screen.ago(failure.at), failure.reason));
    }
    if let Some(drilled) = drilled {
        text = text.and(TextStyle::Plain, "; ").then(drill(screen, drilled));
    }

    text
}
