//! What `orca df` shows.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Label;
use crate::report::disk::{Disk, Size};

/// The disks of one node, and their users.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeDiskUsage {
    pub node: String,
    pub disks: Vec<Disk>,
    /// The largest first.
    pub items: Vec<UsageItem>,
    /// Why sizes are missing or outdated.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageItem {
    pub kind: UsageKind,
    /// The volume or the service, with its project. Absent for something of the whole node.
    pub name: Option<String>,
    pub project: Option<Label>,
    /// The [path](Disk::path) of its disk.
    pub disk: String,
    #[serde(flatten)]
    pub size: Size,
    /// By how much it has grown between its last two measurements.
    pub growth: Size,
    /// The bytes that `orca cleanup` would free.
    pub reclaimable_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UsageKind {
    Volume,
    RetainedCopy,
    ContainerLayers,
    Images,
    BuildCache,
    Logs,
    Wal,
    Backups,
}

impl fmt::Display for UsageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UsageKind::Volume => "volume",
            UsageKind::RetainedCopy => "retained copy",
            UsageKind::ContainerLayers => "container layers",
            UsageKind::Images => "images",
            UsageKind::BuildCache => "build cache",
            UsageKind::Logs => "logs",
            UsageKind::Wal => "WAL to upload",
            UsageKind::Backups => "local backups",
        })
    }
}

impl fmt::Display for UsageItem {
    /// Writes `volume shop/data`, `logs of shop/web` or `images`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) if self.kind == UsageKind::Volume => write!(f, "{} {name}", self.kind),
            Some(name) => write!(f, "{} of {name}", self.kind),
            None => self.kind.fmt(f),
        }
    }
}
