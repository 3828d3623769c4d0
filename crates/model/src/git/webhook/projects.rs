//! What the pushes to an infra repository have done to each of its projects.

use serde::{Deserialize, Serialize};

use super::PushOutcome;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, OperationId, ServiceName};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryProjects {
    /// The last commit whose files were read.
    pub commit: String,
    /// The results of that commit. An invalid file is listed under the name of its directory.
    pub results: SortedMap<Label, ProjectResult>,
    /// The projects that the files define. While a file is invalid, none is removed from this set.
    pub defined: SortedSet<Label>,
    /// The last deploy of each project, unless it has succeeded.
    pub attempts: SortedMap<Label, Attempt>,
    /// The services that were deployed, although the files no longer had them or their project.
    pub undefined: SortedSet<ServiceName>,
}

/// The result of a push for one project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "WebhookProject"))]
pub struct ProjectResult {
    #[serde(rename = "ending")]
    pub status: PushOutcome,
    /// The result, in one sentence.
    #[serde(rename = "outcome")]
    pub summary: String,
}

/// A deploy that has failed, or that was still running when a later push arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// A digest of the project's services and of the versions of their secrets. Clients never receive it, because it
    /// covers the secrets in a Compose project's files.
    pub fingerprint: String,
    pub operation: OperationId,
    /// The cause, if the push has seen the deploy fail. It outlasts the record of the operation.
    pub failure: Option<String>,
}

impl RepositoryProjects {
    /// The results, if they belong to this commit.
    pub fn results_of(&self, commit: &str) -> Option<&SortedMap<Label, ProjectResult>> {
        (self.commit == commit).then_some(&self.results)
    }
}
