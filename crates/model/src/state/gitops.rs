//! The repository that the cluster polls.

use crate::event::Actor;
use crate::secret::Role;
use crate::state::State;
use crate::webhook::{POLLED, Polled, Webhook, WebhookTarget};

impl State {
    /// The `[gitops]` repository, represented as a webhook that receives no deliveries.
    pub fn polled(&self) -> Option<Webhook> {
        let gitops = self.settings.gitops.as_ref()?;
        let named = Polled::from_settings(gitops)?;
        let known = self.webhooks.polled.as_ref().filter(|polled| polled.is_same(&named));
        let Polled { repo, branch, path, progress } = known.cloned().unwrap_or(named);
        let cluster = self.cluster.as_ref()?;
        Some(Webhook {
            name: POLLED.to_owned(),
            target: WebhookTarget::Infra { path },
            // A placeholder: nothing is signed with it.
            secret: cluster.ca_key.clone(),
            credential: gitops.credential.clone(),
            role: Role::Deployer,
            project: None,
            created: cluster.founded,
            by: Actor::Orca,
            progress,
            repo,
            branch,
        })
    }
}
