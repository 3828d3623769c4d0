//! The record of a push, which is an [operation](crate::operation) without steps or locks. It is created when the push is
//! accepted, and gets a result for each project. The output of the push is not replicated: it stays on the server that
//! has deployed it. Records exist from cluster version 5, and pull requests have none.

use serde::{Deserialize, Serialize};

use super::delivery::Commit;
use super::{PushOutcome, PushResult};
use crate::collections::SortedMap;
use crate::id::{Label, NodeId, OperationId};
use crate::secret::TokenId;
use crate::time::Timestamp;

/// The number of finished pushes that are kept in addition to the last deployed one of each webhook.
pub const FINISHED_PUSHES_KEPT: usize = 30;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushRecord {
    pub id: OperationId,
    /// `None` for the polled repository.
    pub webhook_id: Option<TokenId>,
    pub webhook: String,
    /// The project to which the webhook is limited.
    pub project: Option<Label>,
    /// The [`since`](super::PendingPush::since) of its pending push. A commit that a poll has found has none.
    pub since: Option<Timestamp>,
    /// Absent until the branch is fetched, if no delivery has named one.
    pub commit: Option<Commit>,
    /// The times are wall-clock times.
    pub created_at: Timestamp,
    /// Absent while the push waits for an earlier one.
    pub start: Option<PushStart>,
    pub result: Option<PushResult>,
    /// Present if it has failed, or if a later push has superseded it.
    pub failure: Option<FailureKind>,
    /// An invalid file is listed under the name of its directory.
    pub projects: SortedMap<Label, ProjectResult>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushStart {
    pub at: Timestamp,
    /// The last leader that has worked on the push, and so has its output.
    pub server: NodeId,
    /// The deploys of the push have greater IDs.
    pub last_earlier_operation: OperationId,
}

/// Completes a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushEnd {
    pub operation: OperationId,
    pub failure: Option<FailureKind>,
    pub projects: SortedMap<Label, ProjectResult>,
}

/// The result of a push for one project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "WebhookProject"))]
pub struct ProjectResult {
    /// `ignored` if a later push arrived before its deploy had finished.
    #[serde(rename = "ending")]
    pub status: PushOutcome,
    /// The result, in one sentence.
    #[serde(rename = "outcome")]
    pub summary: String,
    /// Null if the project was deployed, or needed no change.
    pub failure: Option<FailureKind>,
    /// The next step for the user.
    pub hint: Option<String>,
}

/// Why a push or one of its projects has not succeeded. Each kind corresponds to an exit code of `orca deploy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Another push or deploy has replaced it.
    Superseded,
    /// Such as a failed build or job.
    Other,
    Invalid,
    Unauthorised,
    NotFound,
    Conflict,
    /// The rollout has failed, and the previous revision serves.
    RolledBack,
    /// The rollout has failed, and the service does not run as deployed.
    Degraded,
}

impl ProjectResult {
    pub fn done(summary: String) -> ProjectResult {
        ProjectResult { status: PushOutcome::Done, summary, failure: None, hint: None }
    }

    pub fn failed(kind: FailureKind, summary: String, hint: Option<String>) -> ProjectResult {
        ProjectResult { status: PushOutcome::Failed, summary, failure: Some(kind), hint }
    }

    /// A later push has ended the wait for the project.
    pub fn unfinished(summary: String) -> ProjectResult {
        ProjectResult { status: PushOutcome::Ignored, summary, failure: Some(FailureKind::Superseded), hint: None }
    }
}
