//! The files and directories of a project that its services mount.

use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};
use crate::spec::container::Owner;

/// The permissions of a mounted path, under an empty key, and of entries below it, by their relative paths.
pub type PathPermissions = SortedMap<String, FilePermissions>;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceMounts {
    /// By the path in the container.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub targets: SortedMap<String, MountRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountRecord {
    /// The path relative to the project's directory.
    pub source: String,
    /// A configuration directory that was missing or empty at its first deploy, and is therefore writable. From cluster
    /// version 5.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_filled_by_container: bool,
    /// For a writable directory. It is not guessed again, because its content differs between clones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<MountContent>,
    /// The mode with which the mount was deployed before its project had a record. It is converted as it was then,
    /// until the mode changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub legacy_mode: Option<MountMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<MountFingerprint>,
    /// The volume of the version with that fingerprint, once one has been uploaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// For merged code: the uploaded paths that Git has no copy of, each with the ID of the working directory that sent
    /// it. The ID is empty if several did.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub untracked: SortedMap<String, String>,
    /// For code that was deployed without a record: the digests of its files before the first edit, in the form of
    /// [`Merge::replace`](crate::spec::merge::Merge::replace).
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub baseline: SortedSet<String>,
    /// For a read-only volume: the permissions with which its version was uploaded.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub permissions: PathPermissions,
}

/// The owner and the mode of a file or a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePermissions {
    pub owner: Owner,
    /// At most `0o777`.
    pub mode: u32,
}

/// What a writable mount holds, which decides whether its edits are deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountContent {
    /// Edits are not deployed, and cause a warning.
    Unknown,
    /// Source code or configuration, whose edits are deployed.
    Code,
    /// It fills its volume once.
    Data,
}

/// The access mode of a mount, as its file states it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountMode {
    ReadOnly,
    Unspecified,
    ReadWrite,
}

/// Short digests of a mounted path.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountFingerprint {
    /// Covers the files that every clone has.
    pub tracked: String,
    /// The paths that Git ignores, such as `dist`. Each digest is keyed with the content of the tracked files.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub ignored: SortedMap<String, String>,
}

impl FilePermissions {
    pub fn is_executable(self) -> bool {
        self.mode & 0o111 != 0
    }

    /// Whether some users may not read it.
    pub fn is_restricted(self) -> bool {
        self.mode & 0o444 != 0o444
    }

    /// Git stores only whether a file is executable. A file that becomes so may be executed by all its readers.
    #[must_use]
    pub fn with_execute(self, is_executable: bool) -> FilePermissions {
        let mode = match (self.is_executable(), is_executable) {
            (false, true) => self.mode | ((self.mode & 0o444) >> 2),
            (true, false) => self.mode & !0o111,
            (false, false) | (true, true) => self.mode,
        };
        FilePermissions { mode, ..self }
    }
}
