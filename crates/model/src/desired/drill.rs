//! The container that checks a restored copy during a drill, which is a test restore of a backup.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::collections::SortedMap;
use crate::desired::Container;
use crate::resource::Resources;

/// The temporary container in which a drill checks restored volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub command: Vec<String>,
    pub timeout: Duration,
    pub container: Container,
    /// `NAME=value` for the service's variables that have no secret.
    pub env: Vec<String>,
    pub resources: Resources,
    /// The restored volumes, by their path in the container.
    pub mounts: SortedMap<String, VolumeName>,
}
