//! The changes that the dashboard can request from a cluster.

use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::id::ServiceName;
use orca_model::state::Availability;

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
