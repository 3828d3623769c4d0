//! The release command, typically a database migration. It runs once per deploy that needs new replicas, in the new
//! image and before any of them starts. If it fails, the deploy fails and the previous revision keeps serving.

use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The command that runs instead of the service's own.
    pub command: Vec<String>,
    /// A command that exceeds this is stopped and fails.
    pub timeout: Duration,
}

impl Release {
    /// The default of `timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(600);
}
