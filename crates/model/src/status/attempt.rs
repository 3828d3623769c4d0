//! The status of jobs and one-off commands.

use serde::{Deserialize, Serialize};

use crate::id::{Label, ReplicaId, Revision, ServiceName};
use crate::state::attempt::{AttemptPurpose, AttemptResult};
use crate::time::Timestamp;

/// A job, or a service with attempts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ServiceAttempts {
    pub service: ServiceName,
    pub job: bool,
    /// The schedule of a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// When the job's last run, which failed, is retried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Timestamp>,
    /// The next due time of the job's schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// The job has returned to an earlier revision that had succeeded, so the runs of later ones do not count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reverted: bool,
    /// Oldest first.
    pub attempts: Vec<AttemptStatus>,
}

/// One container that runs to completion: a job run, a release command or a one-off command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct AttemptStatus {
    pub number: u64,
    pub purpose: AttemptPurpose,
    pub revision: Revision,
    pub tries: u32,
    /// When the attempt was requested.
    #[serde(rename = "asked")]
    pub requested_at: Timestamp,
    /// Whether the node waits for a client that receives the output directly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attached: bool,
    /// The volumes that a one-off command can only read, because a replica writes to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "omitted_volumes")]
    pub read_only_volumes: Vec<Label>,
    /// The attempt's container, once a node has capacity for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    /// The name of the node; present while the attempt runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<AttemptResult>,
}
