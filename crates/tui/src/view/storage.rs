//! The cell contents of the views for volumes, backups and operations.
//!
//! A retained copy is an earlier copy of a volume, such as the one that a move leaves behind.

use std::time::Duration;

use orca_model::backup::Snapshot;
use orca_model::human::{count, format_thousands};
use orca_model::resource::Memory;
use orca_model::time::Timestamp;
use orca_model::volume::status::ListedVolume;
use orca_model::volume::{Location, VolumeStatus};
use orca_presentation::labels::brief_age;
use ratatui::text::Line;

use crate::backups::{BackupRow, BackupState, BackupSubject};
use crate::paint::{BOLD, DIM, GREEN, PLAIN, RED, YELLOW, sanitize, text};
use crate::rows::OperationRow;

pub fn volume_cells(volume: &ListedVolume, now: Timestamp) -> Vec<Line<'static>> {
    let (style, status) = match volume.status {
        VolumeStatus::New => (PLAIN, "new"),
        VolumeStatus::Ready if volume.services.is_empty() => (YELLOW, "unused"),
        VolumeStatus::Ready => (GREEN, "ready"),
        VolumeStatus::Missing => (RED, "missing"),
        VolumeStatus::Lost => (RED, "lost"),
        VolumeStatus::Deleting => (DIM, "deleting"),
        VolumeStatus::Absent => (DIM, "absent"),
    };

    let services: Vec<&str> = volume.services.iter().map(|name| name.service.as_str()).collect();
    let retained = volume.retained.len() as u64;
    vec![
        text(PLAIN, volume.name.to_string()),
        text(if volume.stored.node_removed { RED } else { PLAIN }, sanitize(&volume.stored.node)),
        text(style, status),
        volume.stored.bytes.map_or_else(Line::default, |bytes| text(PLAIN, Memory(bytes).to_string())),
        if retained == 0 { Line::default() } else { text(PLAIN, format_thousands(retained)) },
        text(DIM, brief_age(now.since(volume.created))),
        text(PLAIN, services.join(", ")),
    ]
}

/// The location of the data, and of the retained copies.
pub fn volume_detail(volume: &ListedVolume, now: Timestamp) -> Vec<Line<'static>> {
    let location = match &volume.stored.location {
        Location::Docker(name) => format!("Docker volume {name}"),
        Location::Host(path) => format!("host directory {path}"),
    };
    let removed = if volume.stored.node_removed { ", which was removed" } else { "" };
    let mut lines = vec![text(DIM, sanitize(&format!("{location} on {}{removed}", volume.stored.node)))];
    lines.extend(volume.standby.iter().map(|copy| text(DIM, sanitize(&format!("standby on {}", copy.node)))));

    let copies = volume.retained.iter().map(|copy| match copy.expires.map(|time| time.since(now)) {
        _ if copy.deleting => format!("{} (being deleted)", copy.stored.node),
        Some(Duration::ZERO) => format!("{} (expired)", copy.stored.node),
        Some(remaining) => format!("{} (expires in {})", copy.stored.node, brief_age(remaining)),
        None => format!("{} (kept until removed)", copy.stored.node),
    });

    let copies: Vec<String> = copies.collect();
    if !copies.is_empty() {
        lines.push(text(DIM, sanitize(&format!("retained: {}", copies.join(", ")))));
    }
    lines
}

pub fn backup_name(row: &BackupRow) -> Line<'static> {
    match &row.subject {
        BackupSubject::Node(node) => text(BOLD, sanitize(node)),
        BackupSubject::Volume(volume) => text(PLAIN, format!("  {volume}")),
        BackupSubject::State => text(BOLD, "cluster state"),
    }
}

pub fn backup_cells(row: &BackupRow, now: Timestamp) -> Vec<Line<'static>> {
    let (style, label) = row.state.label();
    vec![
        backup_name(row),
        text(style, label),
        row.last_backup_at.map(|time| text(PLAIN, brief_age(now.since(time)))).unwrap_or_default(),
        if row.bytes == 0 { Line::default() } else { text(PLAIN, Memory(row.bytes).to_string()) },
        text(DIM, format_thousands(row.backup_count as u64)),
        text(if row.state > BackupState::Good { style } else { DIM }, sanitize(&row.details)),
    ]
}

pub fn snapshot_cells(snapshot: &Snapshot, now: Timestamp) -> Vec<Line<'static>> {
    let origin = snapshot.origin.as_ref();
    let set_note = origin.and_then(|origin| origin.volumes).filter(|volumes| *volumes > 1);
    let set_note = set_note.map(|volumes| format!("; one of {}", count(volumes as u64, "volume"))).unwrap_or_default();
    vec![
        text(PLAIN, sanitize(snapshot.short_id())),
        text(PLAIN, brief_age(now.since(snapshot.at))),
        text(PLAIN, Memory(snapshot.bytes).to_string()),
        text(DIM, origin.map(|origin| sanitize(&origin.cluster)).unwrap_or_default()),
        text(
            if snapshot.consistency.is_point_in_time() { DIM } else { YELLOW },
            sanitize(&(snapshot.describe_consistency() + &set_note)),
        ),
    ]
}

pub fn operation_cells(row: &OperationRow, now: Timestamp) -> Vec<Line<'static>> {
    vec![
        text(PLAIN, row.summary.id.to_string()),
        text(PLAIN, sanitize(&row.title)),
        row.status.clone(),
        text(DIM, brief_age(now.since(row.summary.created_at))),
        text(DIM, sanitize(&row.summary.caller)),
        row.detail.clone(),
    ]
}
