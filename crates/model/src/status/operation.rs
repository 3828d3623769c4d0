//! An [operation](crate::operation) as clients see it. Kinds and steps are text, because releases add to them.

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::collections::{SortedMap, SortedSet};
use crate::git::webhook::delivery::Commit;
use crate::git::webhook::record::{FailureKind, ProjectResult};
use crate::id::{Label, OperationId, ServiceName};
use crate::operation::deploy::{DeployOrigin, DeployStatus, SourceCommit};
use crate::operation::{OperationError, OperationStatus};
use crate::time::Timestamp;

/// A long operation, such as a deploy, a backup, a restore or a volume move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct OperationSummary {
    pub id: OperationId,
    /// Such as `deploy`, `rollback`, `push`, `backup`, `drill`, `restore`, `move`, `preview_copy` or `seed`.
    pub kind: String,
    /// Such as "the restore of shop/db".
    pub description: String,
    /// Absent if it concerns the whole cluster.
    pub project: Option<Label>,
    pub caller: String,
    pub status: OperationStatus,
    /// What it is doing, such as "stopping services". Absent after it has finished.
    pub step: Option<String>,
    /// The volumes of the current step.
    pub volumes: SortedSet<VolumeName>,
    pub progress: Option<OperationProgress>,
    /// The operation that holds a lock that the current step needs.
    pub waiting_for: Option<OperationId>,
    pub is_cancellable: bool,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub error: Option<OperationError>,
    /// Only for a deploy and for the rollback of a project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy: Option<Box<DeploySummary>>,
    /// Only for a push.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push: Option<Box<PushSummary>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PushSummary {
    pub webhook: String,
    /// Null until the branch is fetched, if no delivery has named one.
    pub commit: Option<Commit>,
    /// The result in one sentence; null until the push has finished.
    #[serde(rename = "outcome")]
    pub summary: Option<String>,
    /// Null unless it has failed or was superseded.
    pub failure: Option<FailureKind>,
    /// The result for each project that the caller may see. It is empty until the push has finished.
    pub projects: SortedMap<Label, ProjectResult>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeploySummary {
    pub origin: DeployOrigin,
    pub commit: Option<SourceCommit>,
    /// The services that it created, changed or removed.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub services: Vec<ServiceName>,
    pub warnings: Vec<String>,
    /// Null while it runs. The status of a superseded deploy's operation is `cancelled`.
    pub result: Option<DeployStatus>,
}

/// The amount of data that the current step has processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct OperationProgress {
    pub done_bytes: u64,
    /// Zero if it is unknown.
    pub total_bytes: u64,
}
