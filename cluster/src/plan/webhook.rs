//! Plans changes that originate in Git: the repository that `[gitops]` names, and the services that a push may remove.

use crate::event::Actor;
use crate::secret::Role;
use crate::spec::Project;
use crate::state::State;
use crate::webhook::POLLED;
use crate::webhook::Polled;
use crate::webhook::WebhookTarget;
use crate::webhook::Webhook;

impl State {
    /// The repository that `[gitops]` names, as a webhook that nobody delivers anything to.
    pub fn polled(&self) -> Option<Webhook> {
        let gitops = self.settings.gitops.as_ref()?;
        let named = Polled::anew(gitops)?;
        let known = self.webhooks.polled.as_ref().filter(|polled| polled.is_same(&named));
        let Polled { repo, branch, path, progress } = known.cloned().unwrap_or(named);
        let cluster = self.cluster.as_ref()?;
        Some(Webhook {
            name: POLLED.to_owned(),
            target: WebhookTarget::Infra { path },
            // Any will do: nothing is signed with it.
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

/// Whether services that are no longer in a project's file may be removed, where `[gitops] prune` asks for it. An error says
/// why they stay although it does.
pub fn may_prune(state: &State, project: &Project) -> Result<bool, String> {
    let own =
        state.services.iter().filter(|(name, deployed)| name.project == project.name && deployed.removal.is_none());
    let (kept, gone): (Vec<_>, Vec<_>) = own.partition(|(name, _)| project.services.contains_key(&name.service));
    if gone.is_empty() {
        return Ok(false);
    }
    let all = kept.len() + gone.len();
    if project.services.is_empty() || gone.len() * 2 > all {
        let gone = gone.len();
        return Err(format!(
            "{gone} of {all} services of {} are no longer in its file; they were not removed, because that may be a \
             mistake; remove them with `orca deploy --prune`",
            project.name
        ));
    }
    if let Some((name, _)) = gone.iter().find(|(_, deployed)| deployed.stopped) {
        return Err(format!("{name} was stopped manually, so no service of {} was removed", project.name));
    }
    Ok(true)
}
