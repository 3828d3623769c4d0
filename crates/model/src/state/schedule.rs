//! The progress of a service's cron schedules: the next due time, the run in progress and the last result.

use serde::{Deserialize, Serialize};

use crate::id::ReplicaId;
use crate::time::Timestamp;

/// The progress of a schedule. The leader decides each due time once, by assigning it to a replica or skipping it. That
/// decision advances `next`, so no other leader repeats it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// The first due time that has not been decided. `None` if the schedule has no further due time.
    pub next: Option<Timestamp>,
    /// The run that is assigned to a replica and is not known to have finished.
    pub run: Option<Run>,
    pub last: Option<LastRun>,
    /// When an event last reported the result of a run.
    #[serde(rename = "told")]
    pub last_reported_at: Timestamp,
    /// The number of runs that have had the same result since that event.
    #[serde(rename = "untold")]
    pub unreported_runs: u32,
    /// Set after the clock was set back: the due times before this one have already been decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "decided")]
    pub decided_until: Option<Timestamp>,
    /// The time of an `orca job run` that has not been decided. It becomes the due time of an additional run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested: Option<Timestamp>,
}

/// A due time that is assigned to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub due: Timestamp,
    pub replica: ReplicaId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRun {
    pub due: Timestamp,
    /// Absent if the run was not assigned to a replica.
    pub replica: Option<ReplicaId>,
    #[serde(rename = "ending")]
    pub end_reason: RunOutcome,
}

/// The result of a scheduled run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunOutcome {
    Done,
    Failed {
        reason: String,
    },
    /// The run was not started, and will not be.
    Skipped {
        reason: String,
    },
    /// The run was assigned to a replica, but its result is unknown.
    Unknown {
        reason: String,
    },
}
