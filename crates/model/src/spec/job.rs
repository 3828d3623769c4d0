//! Jobs: services whose containers run to completion. A job has no replicas; each run is an
//! [`Attempt`](crate::state::attempt::Attempt). All other settings, such as the image and volumes, work as for a
//! service.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The settings that apply only to jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The number of retries after a failed run.
    pub retries: u32,
    /// An attempt that exceeds this is stopped and fails.
    pub timeout: Duration,
    /// Whether the job runs once after each change, even if no service depends on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub run_on_deploy: bool,
}

impl Job {
    /// The default of `timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(3600);
    pub const RETRIES_MAX: u32 = 100;
    /// Work that takes longer than a week should be a service.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
}

/// The state that a dependency must reach. The default is [`Healthy`](Condition::Healthy).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// A replica is ready. For a job, a run has succeeded since its last change.
    #[default]
    Healthy,
    /// A replica's process runs.
    Started,
    /// Applies only to jobs.
    Completed,
}

impl Condition {
    pub const NAMES: [&str; 3] = ["healthy", "started", "completed"];

    pub fn as_str(self) -> &'static str {
        match self {
            Condition::Healthy => "healthy",
            Condition::Started => "started",
            Condition::Completed => "completed",
        }
    }
}
