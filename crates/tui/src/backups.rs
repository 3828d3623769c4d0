//! The rows of the backups view: a summary of each node, followed by its volumes, and then the cluster state.
//!
//! A drill is a test restore of the latest backup.

use orca_model::backup::status::{StateBackups, VolumeBackups};
use orca_model::backup::{Record, Snapshot, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::human::count;
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;
use ratatui::style::Style;

use crate::paint::{DIM, GREEN, RED, YELLOW};

/// The heading for volumes that are not on any node.
const NO_NODE: &str = "(no node)";

/// The backups that the cluster lists.
#[derive(Debug, Clone, Default)]
pub struct BackupListing {
    /// Absent if backups are not configured.
    pub repository: Option<String>,
    pub volumes: Vec<VolumeBackups>,
    /// The backups of cluster states, with those of this cluster first.
    pub states: Vec<StateBackups>,
    /// The errors of the nodes that could not read the repository.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupSubject {
    Node(String),
    Volume(VolumeName),
    /// The cluster state.
    State,
}

/// The state of a row's backups. The variants are in ascending order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupState {
    /// The repository has backups of a volume that no service of this cluster uses.
    Unused,
    Skipped,
    Good,
    Warning,
    Never,
    Failed,
}

#[derive(Debug, Clone)]
pub struct BackupRow {
    pub subject: BackupSubject,
    /// Empty for the cluster state.
    pub node: String,
    pub state: BackupState,
    /// The time of the latest backup. For a node, the oldest of those of its volumes.
    pub last_backup_at: Option<Timestamp>,
    /// The size of the latest backup.
    pub bytes: u64,
    /// The number of backups in the repository.
    pub backup_count: usize,
    pub services: Vec<ServiceName>,
    pub details: String,
}

impl BackupState {
    pub fn label(self) -> (Style, &'static str) {
        match self {
            BackupState::Unused => (DIM, "unused"),
            BackupState::Skipped => (DIM, "skipped"),
            BackupState::Good => (GREEN, "ok"),
            BackupState::Warning => (YELLOW, "warning"),
            BackupState::Never => (YELLOW, "never"),
            BackupState::Failed => (RED, "failed"),
        }
    }
}

impl BackupListing {
    pub(crate) fn rows(&self) -> Vec<BackupRow> {
        if self.repository.is_none() {
            return Vec::new();
        }

        // The first part of the key sorts volumes without a node last.
        let mut nodes: SortedMap<(bool, &str), Vec<BackupRow>> = SortedMap::new();
        for volume in &self.volumes {
            let node = volume.node.as_deref().unwrap_or(NO_NODE);
            nodes.entry((volume.node.is_none(), node)).or_default().push(volume_row(node, volume));
        }

        let mut rows = Vec::new();
        for ((_, node), volumes) in nodes {
            rows.push(node_row(node, &volumes));
            rows.extend(volumes);
        }

        rows.extend(self.states.first().map(state_row));
        rows
    }

    pub(crate) fn volume(&self, name: &VolumeName) -> Option<&VolumeBackups> {
        self.volumes.iter().find(|volume| volume.backup.volume == *name)
    }
}

fn volume_row(node: &str, volume: &VolumeBackups) -> BackupRow {
    let record = &volume.backup.record;
    // The cluster's record has more detail, and the repository may have newer backups of another cluster.
    let latest = record.last.as_ref().or(volume.snapshots.first());
    let (state, details) = if volume.services.is_empty() {
        (BackupState::Unused, "no service of this cluster uses it".to_owned())
    } else if let Some(reason) = &volume.backup.skip_reason {
        (BackupState::Skipped, reason.clone())
    } else if let Some(reason) = failure_reason(record) {
        (BackupState::Failed, reason)
    } else if let Some(warning) = latest.and_then(Snapshot::warning) {
        (BackupState::Warning, warning)
    } else {
        success_status(record, latest.is_some())
    };

    BackupRow {
        subject: BackupSubject::Volume(volume.backup.volume.clone()),
        node: node.to_owned(),
        state,
        last_backup_at: latest.map(|snapshot| snapshot.at),
        bytes: latest.map_or(0, |snapshot| snapshot.bytes),
        backup_count: volume.snapshots.len(),
        services: volume.services.clone(),
        details,
    }
}

fn state_row(state: &StateBackups) -> BackupRow {
    let latest = state.record.last.as_ref().or(state.backups.first());
    let (condition, details) = match failure_reason(&state.record) {
        Some(reason) => (BackupState::Failed, reason),
        None => success_status(&state.record, latest.is_some()),
    };

    BackupRow {
        subject: BackupSubject::State,
        node: String::new(),
        state: condition,
        last_backup_at: latest.map(|backup| backup.at),
        bytes: latest.map_or(0, |backup| backup.bytes),
        backup_count: state.backups.len(),
        services: Vec::new(),
        details,
    }
}

/// The reason that the latest backup, drill or recovery failed, if one did.
fn failure_reason<B>(record: &Record<B>) -> Option<String> {
    if record.lost {
        return Some("not yet restored after the cluster was recreated".to_owned());
    }
    let drill = record.drill.as_ref().and_then(|drill| drill.reason.as_ref());
    let failure = record.failure.as_ref().map(|failure| failure.reason.clone());
    failure.or_else(|| drill.map(|reason| format!("cannot be restored: {reason}")))
}

/// The state and details of a row without a failure.
fn success_status<B>(record: &Record<B>, has_backup: bool) -> (BackupState, String) {
    match &record.drill {
        _ if !has_backup => (BackupState::Never, "never backed up".to_owned()),
        Some(drill) => (BackupState::Good, format!("restore tested {}", drill.at.format_utc_minute())),
        None => (BackupState::Good, "restore not tested".to_owned()),
    }
}

fn node_row(node: &str, volumes: &[BackupRow]) -> BackupRow {
    let mut details = vec![count(volumes.len() as u64, "volume")];
    for (state, label) in [
        (BackupState::Failed, "failed"),
        (BackupState::Never, "never backed up"),
        (BackupState::Warning, "with a warning"),
    ] {
        let number = volumes.iter().filter(|volume| volume.state == state).count();
        details.extend((number > 0).then(|| format!("{number} {label}")));
    }

    let active = volumes.iter().filter(|volume| volume.state >= BackupState::Good);
    BackupRow {
        subject: BackupSubject::Node(node.to_owned()),
        node: node.to_owned(),
        state: volumes.iter().map(|volume| volume.state).max().unwrap_or(BackupState::Unused),
        // A volume without a backup is the oldest.
        last_backup_at: active.map(|volume| volume.last_backup_at).min().flatten(),
        bytes: volumes.iter().map(|volume| volume.bytes).sum(),
        backup_count: volumes.iter().map(|volume| volume.backup_count).sum(),
        services: Vec::new(),
        details: details.join(", "),
    }
}
