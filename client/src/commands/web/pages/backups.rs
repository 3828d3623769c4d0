//! The backups of volumes and of the cluster state.
//!
//! A drill is a test restore of the latest backup.

use orca_model::backup::status::{StateBackups, VolumeBackups};
use orca_model::backup::{Record, Snapshot};
use orca_model::collections::SortedMap;
use orca_model::status::ServiceStatus;
use orca_model::time::Timestamp;
use orca_wire::message::backup::BackupList;

use super::{Block, Row, Section, Table, dim};
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, backup};

const VOLUME_COLUMNS: &[&str] = &["Volume", "Node", "Backups", "Last backup", "Restore test"];
const STATE_COLUMNS: &[&str] = &["Cluster", "Backups", "Last backup", "Restore test"];

pub fn page(screen: &Screen, list: &BackupList, services: &[ServiceStatus]) -> Vec<Section> {
    let mut repository = vec![match &list.repository {
        Some(repository) => Text::plain(repository),
        None => {
            Text::styled(TextStyle::Yellow, "No backups are configured. Set `repository` in [backup] of cluster.toml.")
        }
    }];
    repository
        .extend(list.read_errors.iter().map(|error| Text::styled(TextStyle::Red, format!("Cannot be read: {error}"))));

    let volumes = list.volumes.iter().map(|volume| volume_row(screen, list, volume)).collect();
    let mut sections = vec![
        Section { title: "Repository", blocks: vec![Block::Lines(repository)] },
        Section { title: "Volumes", blocks: vec![Block::table_or(VOLUME_COLUMNS, volumes, "No volume is backed up.")] },
    ];

    // Services can share a volume.
    let unprotected = services.iter().flat_map(|service| &service.unprotected_volumes);
    let unprotected: SortedMap<_, _> = unprotected.map(|volume| (&volume.volume, volume)).collect();
    if !unprotected.is_empty() {
        let lines = unprotected.into_values().map(backup::render_unprotected).collect();
        sections.push(Section { title: "At risk", blocks: vec![Block::Lines(lines)] });
    }

    if !list.states.is_empty() {
        let rows = list.states.iter().map(|state| state_row(screen, list, state)).collect();
        let blocks = vec![Block::Table(Table { columns: STATE_COLUMNS, rows })];
        sections.push(Section { title: "Cluster state", blocks });
    }
    sections
}

fn volume_row(screen: &Screen, list: &BackupList, volume: &VolumeBackups) -> Row {
    let newest = backup::newest_snapshot(volume);
    let cells = vec![
        Text::plain(volume.backup.volume.to_string()),
        volume.node.as_ref().map_or_else(|| dim("not used in this cluster"), Text::plain),
        backup_count(list, volume.snapshots.len()),
        last_backup(screen, newest.map(|snapshot| (snapshot.at, snapshot.bytes))),
    ];

    let mut row = complete_row(screen, cells, &volume.backup.record);
    let skipped = volume.backup.skip_reason.as_ref().map(|reason| format!("not backed up: {reason}"));
    let warnings = skipped.into_iter().chain(newest.and_then(Snapshot::warning));
    row.notes.extend(warnings.map(|warning| Text::styled(TextStyle::Yellow, warning)));
    row
}

fn state_row(screen: &Screen, list: &BackupList, state: &StateBackups) -> Row {
    let newest = state.backups.first().or(state.record.last.as_ref());
    let cells = vec![
        Text::plain(&state.cluster),
        backup_count(list, state.backups.len()),
        last_backup(screen, newest.map(|last| (last.at, last.bytes))),
    ];
    complete_row(screen, cells, &state.record)
}

/// The backups may be in a place that cannot be read.
fn backup_count(list: &BackupList, found: usize) -> Text {
    if found == 0 && !list.read_errors.is_empty() { dim("unknown") } else { Text::plain(found.to_string()) }
}

fn last_backup(screen: &Screen, time_and_size: Option<(Timestamp, u64)>) -> Text {
    match time_and_size {
        Some((at, bytes)) => Text::plain(format!("{} ago, {}", screen.age_of(at), screen.size(bytes))),
        None => Text::styled(TextStyle::Yellow, "never"),
    }
}

/// Completes a row with the last restore test and the last failure.
fn complete_row<B>(screen: &Screen, mut cells: Vec<Text>, record: &Record<B>) -> Row {
    cells.push(record.drill.as_ref().map_or_else(|| dim("none"), |drill| backup::render_drill(screen, drill)));

    let mut notes = Vec::new();
    if let Some(failure) = &record.failure {
        notes.push(Text::styled(
            TextStyle::Red,
            format!("backup failed {} ago: {}", screen.age_of(failure.at), failure.reason),
        ));
    }
    if record.lost {
        notes.push(Text::styled(
            TextStyle::Red,
            "not yet restored after the cluster was recreated from its saved state",
        ));
    }
    Row { cells, notes, ..Row::default() }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::backup::status::UnprotectedVolume;

    use super::*;
    use crate::output::sample::{self, screen};

    #[test]
    fn a_failed_backup_is_shown_with_its_cause() {
        let volume = VolumeBackups {
            backup: sample::failing_backup("shop/data"),
            services: Vec::new(),
            node: Some("n1".to_owned()),
            snapshots: Vec::new(),
            recoverable: Vec::new(),
        };
        let repository = Some("/mnt/backups".to_owned());
        let read_errors = vec!["n2 is not connected".to_owned()];
        let list = BackupList {
            repository,
            volumes: vec![volume],
            states: Vec::new(),
            images: Vec::new(),
            read_errors,
            warnings: Vec::new(),
        };
        let mut service = sample::worker();
        service.unprotected_volumes.push(UnprotectedVolume {
            volume: "shop/cache".parse().unwrap(),
            code: "excluded".to_owned(),
            cause: "it is excluded".to_owned(),
            fix: "include it".to_owned(),
        });
        expect![[r#"
            /mnt/backups
            Cannot be read: n2 is not connected
            shop/data | n1 | unknown | never | none
              backup failed 1m ago: no space is left on the device
            shop/cache: it is excluded; include it
        "#]]
        .assert_eq(
            &page(&screen(), &list, &[service.clone(), service]).iter().map(Section::outline).collect::<String>(),
        );
    }
}
