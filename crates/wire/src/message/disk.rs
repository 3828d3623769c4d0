//! A node's part in `orca df`.

use std::time::Duration;

use orca_model::report::disk::{Consumer, Disk};
use serde::{Deserialize, Serialize};

use super::build::BuildCleanup;
use super::image::Cleanup;

/// How long a node measures before it responds with the sizes that it has.
pub const MEASURE_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests current sizes. The cleanups are dry runs, which determine what `orca cleanup` would free.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskUsageRpc {
    pub images: Cleanup,
    pub builds: BuildCleanup,
    /// The directory of the backup repository.
    pub repository: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MeasuredUsage {
    pub disks: Vec<Disk>,
    pub consumers: Vec<Consumer>,
    /// Why sizes are missing or outdated.
    pub errors: Vec<String>,
}
