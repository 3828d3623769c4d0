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
    /// When its last run, which failed, is tried again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Timestamp>,
    /// When it runs next by its schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// Oldest first.
    pub attempts: Vec<AttemptStatus>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct AttemptStatus {
    pub number: u64,
    pub purpose: AttemptPurpose,
    pub revision: Revision,
    pub tries: u32,
    pub asked: Timestamp,
    /// Its node waits for a client that receives the output directly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attached: bool,
    /// The named volumes that it does not get, because a replica writes to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted_volumes: Vec<Label>,
    /// Its container, once a node has room for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    /// Present while the attempt runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<AttemptResult>,
}
