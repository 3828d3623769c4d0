//! The result of `orca rollback --dry-run`.

use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};

/// The effect that a rollback of a service or a project would have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RollbackPreview {
    /// The services that would change.
    pub services: Vec<ServiceRollback>,
    /// The services that already have the configuration, or are returning to it.
    pub unchanged: Vec<ServiceName>,
    /// The parts of a deploy that would not be undone, and risks to data.
    pub warnings: Vec<String>,
}

/// The effect of a rollback on one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRollback {
    pub service: ServiceName,
    /// The current revision.
    pub from: Revision,
    /// The revision whose configuration is restored.
    pub to: Revision,
    /// Whether the rollout of `from` is cancelled. Otherwise the rollback creates a revision.
    pub cancels_rollout: bool,
    /// Whether the replicas of `from` are replaced.
    pub replaces: bool,
    /// One description for each difference. The values of variables and secrets are never included.
    pub changes: Vec<String>,
}
