//! The repository that the cluster polls, and the pushes that its webhooks accept.
//!
//! An `Infra` webhook deploys the project files in its repository. A `Redeploy` webhook replaces the replicas of one
//! service.

use crate::event::Actor;
use crate::git::webhook::delivery::Push;
use crate::git::webhook::filter::EventFilter;
use crate::git::webhook::{IgnoreReason, POLLED_REPO_NAME, PolledRepo, Webhook, WebhookTarget};
use crate::secret::Role;
use crate::state::State;
use crate::time::Timestamp;

impl State {
    /// Whether the webhook accepts this push. A build orders commits by the Git history, so its webhook does not
    /// ignore a commit because of its time.
    pub fn check_webhook_push(
        &self,
        webhook: &Webhook,
        delivery: Option<&str>,
        push: &Push,
        now: Timestamp,
    ) -> Result<(), IgnoreReason> {
        let is_built = match &webhook.target {
            WebhookTarget::Redeploy(name) => {
                self.services.get(name).is_some_and(|deployed| deployed.spec().build.is_some())
            }
            WebhookTarget::Infra { .. } | WebhookTarget::Previews { .. } => false,
        };

        match webhook.check_push(delivery, push, now, self.version) {
            Err(IgnoreReason::Older) if is_built => Ok(()),
            verdict => verdict,
        }
    }

    /// The `[gitops]` repository, represented as a webhook that receives no deliveries.
    pub fn gitops_webhook(&self) -> Option<Webhook> {
        let gitops = self.settings.gitops.as_ref()?;
        let PolledRepo { repo, branch, path, status_reporting, progress } =
            PolledRepo::continuing(self.webhooks.polled.as_ref(), gitops)?;
        let cluster = self.cluster.as_ref()?;

        Some(Webhook {
            name: POLLED_REPO_NAME.to_owned(),
            target: WebhookTarget::Infra { path },
            filter: EventFilter::default(),
            // The secret is only a placeholder, because nothing is signed with it.
            secret: cluster.ca_key.clone(),
            credential: gitops.credential.clone(),
            status_reporting,
            role: Role::Deployer,
            project: None,
            is_confirmed: false,
            created: cluster.created_at,
            by: Actor::Orca,
            progress,
            repo,
            branch,
        })
    }
}
