//! The rights with which a webhook deploys.
//!
//! The webhook of a service is stored with the service's project, whoever created it, and an admin who is limited to a
//! project has no host access. Only the confirmation by an admin of the cluster lifts that limit. Such a webhook still
//! changes nothing but the image of its service.

use super::{Webhook, WebhookTarget, Webhooks};
use crate::id::ServiceName;
use crate::rights::Rights;
use crate::secret::Role;

impl Webhook {
    /// The rights that the checks of its builds and deploys receive.
    pub fn rights(&self) -> Rights {
        match self.confirmed_service() {
            Some(_) => Rights::CLUSTER_ADMIN,
            None => Rights { role: self.role, projects: self.project.clone().map(Into::into) },
        }
    }

    /// The service for which the webhook can be confirmed. Other webhooks deploy files or code that a push chooses, and
    /// keep the rights with which they were created.
    pub fn confirmable_service(&self) -> Option<&ServiceName> {
        match &self.target {
            WebhookTarget::Redeploy(service) => (self.role == Role::Admin).then_some(service),
            WebhookTarget::Infra { .. } | WebhookTarget::Previews { .. } => None,
        }
    }

    /// The service that the webhook deploys as an admin of the cluster.
    pub fn confirmed_service(&self) -> Option<&ServiceName> {
        self.confirmable_service().filter(|_| self.is_confirmed)
    }
}

impl Webhooks {
    /// The webhook that deploys this service as an admin of the cluster.
    pub fn confirmed_for(&self, service: &ServiceName) -> Option<&Webhook> {
        self.hooks.values().find(|webhook| webhook.confirmed_service() == Some(service))
    }
}
