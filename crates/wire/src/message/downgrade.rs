//! Responses for the CLI of the previous release. It ignores unknown fields, but cannot decode a message that has an
//! unknown enum variant. The server therefore replaces each newer variant with the closest one that the CLI knows.

use orca_model::operation::deploy::DeployOrigin;
use orca_model::secret::Role;
use orca_model::status::operation::OperationSummary;
use orca_model::version::ClusterVersion;

use super::client::Response;

/// A message that can contain variants of the newest [cluster version](orca_model::version).
pub trait Downgrade: Sized {
    /// Replaces the variants that the previous release lacks.
    fn downgrade(&mut self);

    /// The message for a client that supports this version.
    #[must_use]
    fn for_client(mut self, version: ClusterVersion) -> Self {
        if version < ClusterVersion::NEWEST {
            self.downgrade();
        }
        self
    }
}

impl Downgrade for Response {
    fn downgrade(&mut self) {
        match self {
            Response::Operations { operations } => operations.iter_mut().for_each(Downgrade::downgrade),
            // A filter is the one type in which that CLI refuses an unknown field.
            Response::Webhooks { webhooks } => webhooks.iter_mut().for_each(|webhook| webhook.filter.projects.clear()),
            Response::Tokens { tokens, .. } => tokens.iter_mut().for_each(|token| token.role.downgrade()),
            Response::Whoami { role, .. } => role.downgrade(),
            _ => {}
        }
    }
}

impl Downgrade for Role {
    fn downgrade(&mut self) {
        *self = (*self).max(Role::Viewer);
    }
}

impl Downgrade for OperationSummary {
    fn downgrade(&mut self) {
        // Its caller still shows that no user has requested it.
        if let Some(deploy) = self.deploy.as_mut().filter(|deploy| deploy.origin == DeployOrigin::AutoUpdate) {
            deploy.origin = DeployOrigin::Cli;
        }
    }
}
