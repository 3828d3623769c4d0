//! The error response to a request.

use orca_model::command::Refusal;
use serde::{Deserialize, Serialize};

/// The reason why a request failed. The CLI derives its exit code from `reason`.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    pub reason: Reason,
    /// Names the affected object and the cause.
    pub message: String,
    /// What the user can do about the error.
    pub hint: Option<String>,
    /// For a deploy: each setting that conflicts with the cluster's state. The CLI shows its position in service.toml.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "unfit")]
    pub conflicts: Vec<Refusal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    Invalid,
    Unauthorised,
    NotFound,
    Conflict,
    /// The cluster has no leader or no quorum, so it accepts no changes.
    NoQuorum,
    /// The request timed out, but may still take effect.
    TimedOut,
    Failed,
}
