//! A mount, as the specification of a service declares it.

use serde::{Deserialize, Serialize};

use super::nfs::NfsExport;
use crate::id::Label;

/// A mount of a named volume, a host path or an NFS export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub source: VolumeSource,
    /// The absolute mount point inside the container.
    pub path: String,
    /// The relative path of a directory in a named volume, which is mounted instead of the whole volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// Whether backups include it. See [`Volume::is_backed_up`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<bool>,
    pub read_only: bool,
    /// Whether several replicas of the service may write to this named volume at the same time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSource {
    /// A volume that Orca manages. Several services of a project can share it, and then run on one node.
    Named(Label),
    /// A path of the host: needs `admin` and `[policy] allow_host`.
    Host(String),
    /// An NFS export, which any node can mount: needs `admin` and `[policy] allow_host`.
    Nfs(NfsExport),
}
