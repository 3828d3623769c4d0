//! A node's file systems, and what uses their space. The free space is read every few seconds. The users of the space are
//! measured rarely, because that visits each of their files.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::resource::Memory;
use crate::volume::Location;

/// From this share of its space or of its inodes, a disk is nearly full.
const USED_PERCENT_MAX: u64 = 90;
/// With less free space, the pull of a common image fails, however small the disk is.
const AVAILABLE_LOW: Memory = Memory(2 << 30);
/// With less, the engine pulls no image and the first writes of a container are likely to fail.
const AVAILABLE_MIN: Memory = Memory(256 << 20);
const INODES_AVAILABLE_MIN: u64 = 1_000;

/// A file system with Orca's data, Docker's data, a mounted host directory or a backup repository.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Disk {
    /// Its mount point, which identifies it on its node.
    pub path: String,
    pub used: Memory,
    /// The free space, without the part that is reserved for root.
    pub available: Memory,
    pub inodes_used: u64,
    /// Null if the file system does not limit the number of files.
    pub inodes_available: Option<u64>,
    /// Whether it has Orca's data directory.
    pub has_state: bool,
    /// Whether it has Docker's images or volumes.
    pub has_containers: bool,
    /// The time until it has no space or no inodes left, if it has been filling steadily and that time is near.
    pub full_in_secs: Option<u64>,
}

/// Why a disk needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    Space,
    Inodes,
    FullIn(Duration),
}

/// The measured size of one user of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumer {
    pub subject: Subject,
    /// The [path](Disk::path) of its disk.
    pub disk: String,
    pub size: Size,
    /// By how much it has grown between its last two measurements.
    pub growth: Size,
    /// The bytes that `orca cleanup` would free. Only the response to `orca df` has them.
    pub reclaimable_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// A current or retained copy of a volume.
    Copy(Location),
    /// What the containers of a service have written outside recorded volumes.
    Containers(ServiceName),
    /// Docker's log files of the containers of a service.
    ContainerLogs(ServiceName),
    /// All images of the engine. A shared layer counts once.
    Images,
    BuildCache,
    /// The node's log store.
    Logs,
    /// PostgreSQL WAL that waits for its upload.
    Wal,
    /// A backup repository in a directory.
    Backups,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Size {
    /// The allocated space, which is less than the length of a sparse file.
    pub bytes: u64,
    /// The number of files and directories. It is zero if the engine has reported the size.
    pub files: u64,
    /// The measurement has stopped at its limit, so the real size is larger.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Disk {
    /// As `df` shows it.
    pub fn used_percent(&self) -> u64 {
        percent(self.used.0, self.available.0)
    }

    pub fn inodes_used_percent(&self) -> Option<u64> {
        self.inodes_available.map(|available| percent(self.inodes_used, available))
    }

    /// Whether every replica of the node needs this disk.
    pub fn is_shared(&self) -> bool {
        self.has_state || self.has_containers
    }

    /// Whether it is too full for new replicas, or for the work of a leader.
    pub fn is_full(&self) -> bool {
        self.available < AVAILABLE_MIN
            || self.inodes_available.is_some_and(|available| available < INODES_AVAILABLE_MIN)
    }

    pub fn shortage(&self) -> Option<Shortage> {
        if self.inodes_used_percent().is_some_and(|used| used >= USED_PERCENT_MAX) {
            Some(Shortage::Inodes)
        } else if self.used_percent() >= USED_PERCENT_MAX || self.is_shared() && self.available < AVAILABLE_LOW {
            Some(Shortage::Space)
        } else {
            self.full_in_secs.map(|secs| Shortage::FullIn(Duration::from_secs(secs)))
        }
    }
}

impl Size {
    pub fn of_bytes(bytes: u64) -> Size {
        Size { bytes, ..Size::default() }
    }

    pub fn add(&mut self, other: Size) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.files = self.files.saturating_add(other.files);
        self.is_partial |= other.is_partial;
    }

    /// The increase since an earlier measurement.
    #[must_use]
    pub fn since(self, earlier: Size) -> Size {
        let bytes = self.bytes.saturating_sub(earlier.bytes);
        Size { bytes, files: self.files.saturating_sub(earlier.files), is_partial: false }
    }
}

fn percent(used: u64, available: u64) -> u64 {
    used.saturating_mul(100).div_ceil(used.saturating_add(available).max(1))
}
