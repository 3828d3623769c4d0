//! What the pushes to an infra repository have done to each of its projects.

use serde::{Deserialize, Serialize};

use super::record::FailureKind;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, OperationId, ServiceName};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryProjects {
    /// The projects that the files define. While a file is invalid, none is removed from this set.
    pub defined: SortedSet<Label>,
    /// The last deploy of each project, unless it has succeeded.
    pub attempts: SortedMap<Label, Attempt>,
    /// The services that were deployed, although the files no longer had them or their project.
    pub undefined: SortedSet<ServiceName>,
}

/// A deploy that has failed, or that was still running when a later push arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// A digest of the project's services and of the versions of their secrets. Clients never receive it, because it
    /// covers the secrets in a Compose project's files.
    pub fingerprint: String,
    pub operation: OperationId,
    /// Present if the push has seen the deploy fail. It outlasts the record of the operation.
    pub failure: Option<DeployFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployFailure {
    pub kind: FailureKind,
    pub cause: String,
}
