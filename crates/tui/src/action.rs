//! The changes that the dashboard can request from a cluster.

use orca_model::id::{Revision, ServiceName};
use orca_model::state::Availability;
use orca_model::webhook::settings::WebhookSettings;

/// An operation on a service or job. `orca web` uses it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Restart,
    Redeploy,
    Stop,
    Start,
    Scale(u32),
    /// Promotes the canary. `shown` is the service's revision in the prompt, and the cluster refuses any other.
    Promote {
        shown: Option<Revision>,
    },
    /// Returns to the revision `to`, or else to the one that the cluster selects.
    Rollback {
        to: Option<Revision>,
        shown: Option<Revision>,
    },
    /// Removes the service and keeps its volumes.
    Remove,
    /// Starts a run of a job.
    Run,
    /// Stops the run of the job that has this number.
    StopAttempt(u64),
}

/// A node's name and its new availability.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeChange {
    pub node: String,
    pub availability: Availability,
}

/// An operation that reports its progress. Without a service, it applies to all volumes and the cluster state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupAction {
    Create(Option<ServiceName>),
    /// Tests a restore of the latest backups.
    Drill(Option<ServiceName>),
    /// Restores the backup with this ID, or else the latest.
    Restore(ServiceName, Option<String>),
}

/// An operation on the webhook with the given name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebhookAction {
    /// Creates a webhook that deploys the projects in a repository.
    AddInfra(Box<WebhookSettings>),
    /// Creates a webhook that redeploys the service of that name.
    AddService(Box<WebhookSettings>),
    Edit(Box<WebhookSettings>),
    Remove,
    /// Reports the changes that a push would apply.
    Test,
    /// Applies those changes.
    Deploy,
}

/// The reason that a key or a command cannot be executed, as it is shown to the user.
#[derive(Debug, PartialEq, Eq)]
pub struct ActionError(pub String);

impl ActionError {
    pub fn new(message: impl Into<String>) -> ActionError {
        ActionError(message.into())
    }
}
