//! The host directories that tie services to a node, because the same path is another directory on every other node.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::NodeId;

/// Every node has its own of these, and a service that mounts one means that of the node on which it runs.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/etc", "/tmp", "/usr", "/var/log", "/var/tmp"];
/// The same holds for everything below these.
const SYSTEM_TREES: [&str; 11] = [
    "/boot",
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
    "/var/run",
];

/// What a node has at a host path that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostPathContent {
    EmptyDirectory,
    /// A directory on a network file system has the same time of modification on every node.
    Directory {
        modified_ns: u64,
    },
    File,
}

/// The nodes that had the host directories of a service when it was deployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostNodes {
    /// All nodes have the same directories, as on a network file system.
    All,
    Only(SortedSet<NodeId>),
}

/// A service's mount of a host path.
#[derive(Debug, Clone, Copy)]
pub struct HostMount<'a> {
    pub path: &'a str,
    /// The service writes to it.
    pub is_data: bool,
}

impl HostMount<'_> {
    /// Whether one of the two paths is inside the other.
    pub fn overlaps(&self, path: &str) -> bool {
        Path::new(self.path).starts_with(path) || Path::new(path).starts_with(self.path)
    }
}

/// A directory that contains a system directory, such as `/` or `/var`, counts too.
pub fn is_system_path(path: &str) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|system| Path::new(system).starts_with(path))
        || SYSTEM_TREES.iter().any(|system| HostMount { path, is_data: false }.overlaps(system))
}
