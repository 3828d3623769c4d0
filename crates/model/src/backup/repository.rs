//! The findings of a check or repair of a backup repository, and the request to apply its retention policy.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::spec::RetentionPolicy;
use super::{SHORT_ID_LENGTH, VolumeName};
use crate::collections::SortedSet;
use crate::id::Label;
use crate::time::Timestamp;

/// The next step after any corruption.
pub const REPAIR_ADVICE: &str = "run `orca backup repair`";
/// These limits keep a message within [`FAILURE_MESSAGE_LENGTH_MAX`](super::FAILURE_MESSAGE_LENGTH_MAX).
const NAMED_FILES_MAX: usize = 3;
const NAMED_BACKUPS_MAX: usize = 5;

/// The result of reading a whole repository, and of repairing it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RepositoryReport {
    /// The files that are corrupt, missing or unreadable. After a repair, the repository no longer needs them.
    pub bad_files: Vec<BadFile>,
    /// The backups that cannot be restored, newest first.
    pub lost_backups: Vec<LostBackup>,
    /// The backups that an earlier repair set aside, and whose data has been stored again.
    pub recovered_backups: Vec<BackupReference>,
    /// The number of intact blobs that a repair copied out of corrupt packs.
    pub salvaged_blobs: u64,
    /// The number of files and backups that were left out to limit the size of the report.
    pub omitted_entries: usize,
}

/// A file of the repository that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BadFile {
    /// The path within the repository. It is a directory if the name of a missing file is unknown.
    pub path: String,
    pub problem: FileProblem,
}

/// Why a file of the repository cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RepositoryFileProblem"))]
pub enum FileProblem {
    Corrupt,
    Missing,
    /// Reading it failed with this error. Its content may be intact.
    Unreadable(String),
}

/// A backup that needs data that the repository has lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LostBackup {
    pub backup: BackupReference,
    /// The ID of the restic snapshot in which a repair has kept the remaining files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvaged_snapshot: Option<String>,
}

/// Identifies a backup of any kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BackupReference {
    pub id: String,
    pub at: Timestamp,
    /// What was backed up: a volume's name, "the cluster state", or the path of another snapshot.
    pub subject: String,
    /// Absent unless this is the backup of a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
}

/// Selects the backups that retention deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRequest {
    pub keep: RetentionPolicy,
    /// The policy applies only to the backups of the default schedule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default_policy: bool,
    /// The cluster's name. Backups of other clusters are not deleted.
    pub host: String,
    /// The previews that exist. It is absent if they are unknown; the backups of removed previews are then kept.
    pub previews: Option<SortedSet<Label>>,
    /// The content IDs of the local images that the cluster needs. If it is absent, all images are kept.
    #[serde(default)]
    pub images: Option<SortedSet<String>>,
    /// The time of the request, from which ages are measured.
    pub now: Timestamp,
}

impl RepositoryReport {
    pub fn is_clean(&self) -> bool {
        self.bad_files.is_empty() && self.lost_backups.is_empty()
    }

    /// One line that names the bad files, the affected backups and the next step. With a project, the backups of other
    /// projects are only counted, because its members may not see them.
    pub fn describe_corruption(&self, project: Option<&Label>) -> String {
        let files = match self.bad_files.is_empty() {
            true => "data is missing".to_owned(),
            false => list_first(self.bad_files.iter(), NAMED_FILES_MAX, self.bad_files.len()),
        };

        let lost = self.lost_backups.iter().map(|lost| &lost.backup);
        let visible = lost.filter(|backup| backup.is_visible_to(project));
        let backups = match self.lost_backups.len() {
            0 => String::new(),
            count => format!("; affected backups: {}", list_first(visible, NAMED_BACKUPS_MAX, count)),
        };

        format!("the repository is corrupt: {files}{backups}; {REPAIR_ADVICE}")
    }

    /// Whether the backup cannot be restored, which includes that its own snapshot file is bad.
    pub fn has_lost(&self, id: &str) -> bool {
        self.lost_backups.iter().any(|lost| lost.backup.id == id)
            || self.bad_files.iter().any(|file| file.snapshot_id() == Some(id))
    }

    /// Adds the findings of another node, which may have read the same repository.
    pub fn merge(&mut self, mut other: RepositoryReport) {
        other.lost_backups.retain(|lost| !self.lost_backups.contains(lost));
        self.bad_files.extend(other.bad_files);
        self.lost_backups.extend(other.lost_backups);
        self.recovered_backups.extend(other.recovered_backups);
        self.salvaged_blobs += other.salvaged_blobs;
        self.omitted_entries += other.omitted_entries;
    }

    /// Shortens each list to `length_max` entries.
    pub fn truncate(&mut self, length_max: usize) {
        let lengths = [self.bad_files.len(), self.lost_backups.len(), self.recovered_backups.len()];
        self.omitted_entries += lengths.iter().map(|length| length.saturating_sub(length_max)).sum::<usize>();

        self.bad_files.truncate(length_max);
        self.lost_backups.truncate(length_max);
        self.recovered_backups.truncate(length_max);
    }
}

impl BadFile {
    /// The ID of the backup that this file describes, if it is a snapshot file.
    pub fn snapshot_id(&self) -> Option<&str> {
        self.path.strip_prefix("snapshots/")
    }
}

impl BackupReference {
    /// Whether a caller that is limited to this project may see the backup.
    pub fn is_visible_to(&self, project: Option<&Label>) -> bool {
        project.is_none() || self.volume.as_ref().map(|volume| &volume.project) == project
    }
}

impl fmt::Display for BadFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        match &self.problem {
            FileProblem::Corrupt => write!(f, "{path} is corrupt"),
            FileProblem::Missing if path.ends_with('/') => write!(f, "a file in {path} is missing"),
            FileProblem::Missing => write!(f, "{path} is missing"),
            FileProblem::Unreadable(reason) => write!(f, "{path} cannot be read ({reason})"),
        }
    }
}

impl fmt::Display for BackupReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short_id = self.id.get(..SHORT_ID_LENGTH).unwrap_or(&self.id);
        write!(f, "{short_id} of {} from {}", self.subject, self.at.format_utc_minute())
    }
}

/// Names the first items, and counts the rest of `total`.
pub fn list_first(items: impl Iterator<Item = impl fmt::Display>, named_max: usize, total: usize) -> String {
    let names: Vec<String> = items.take(named_max).map(|item| item.to_string()).collect();
    match total.saturating_sub(names.len()) {
        0 => names.join(", "),
        others if names.is_empty() => format!("{others} outside this project"),
        others => format!("{} and {others} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost_backup(id: &str, volume: &str) -> LostBackup {
        let backup = BackupReference {
            id: id.to_owned(),
            at: Timestamp(0),
            subject: volume.to_owned(),
            volume: Some(volume.parse().unwrap()),
        };
        LostBackup { backup, salvaged_snapshot: None }
    }

    #[test]
    fn a_project_learns_only_the_number_of_affected_backups_of_other_projects() {
        let report = RepositoryReport {
            bad_files: vec![BadFile { path: "data/ab/abcd".to_owned(), problem: FileProblem::Corrupt }],
            lost_backups: vec![lost_backup("11", "blog/data"), lost_backup("22", "shop/data")],
            ..RepositoryReport::default()
        };

        assert_eq!(
            report.describe_corruption(Some(&Label::new("shop").unwrap())),
            "the repository is corrupt: data/ab/abcd is corrupt; affected backups: 22 of shop/data from 1970-01-01 \
             00:00 UTC and 1 more; run `orca backup repair`"
        );
        assert!(report.describe_corruption(Some(&Label::new("wiki").unwrap())).contains(": 2 outside this project;"));
        assert!(report.describe_corruption(None).contains("11 of blog/data"));
    }
}
