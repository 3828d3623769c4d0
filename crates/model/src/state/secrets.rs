//! Resolves references to secrets, and finds the services and settings that use a secret.
//!
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it.

use super::{DeployedService, PlacementState, SecretRecord, State};
use crate::collections::SortedSet;
use crate::id::{Label, ServiceName};
use crate::secret::{DataKeyId, SecretName};
use crate::time::Timestamp;

impl State {
    /// Resolves a secret name in this project: first the project's own secret, then that of the original if the project
    /// is a preview, and then the global one.
    pub fn secret(&self, project: &Label, name: &str) -> Option<(SecretName, &SecretRecord)> {
        let original = self.previews.get(project).map(|preview| Some(preview.from.clone()));
        let scopes = [Some(project.clone())].into_iter().chain(original).chain([None]);
        scopes.into_iter().find_map(|scope| {
            let name = SecretName::new(scope, name).ok()?;
            self.secrets.get(&name).map(|record| (name, record))
        })
    }

    /// The services that refer to this secret, in their target revision or in the one that a failed rollout returns to.
    pub fn secret_users(&self, name: &SecretName) -> Vec<ServiceName> {
        let users = self.services.iter().filter(|(service, deployed)| self.uses_secret(service, deployed, name));
        users.map(|(service, _)| service.clone()).collect()
    }

    fn uses_secret(&self, service: &ServiceName, deployed: &DeployedService, name: &SecretName) -> bool {
        let resolves_to_secret =
            self.secret(&service.project, name.name()).is_some_and(|(resolved, _)| resolved == *name);
        let mut specs = deployed.target_and_fallback_records().map(|record| &record.spec);

        resolves_to_secret
            && deployed.removal.is_none()
            && specs.any(|spec| spec.secrets().contains(name.name()) || spec.build_secrets().contains(name.name()))
    }

    /// The secrets that were set after a replica of this service was placed. A replica that was not yet created at that time
    /// has the new value, but is counted too.
    pub fn outdated_secrets(&self, service: &ServiceName) -> SortedSet<SecretName> {
        let mut outdated = SortedSet::new();
        let Some(deployed) = self.services.get(service) else { return outdated };
        // The oldest replica of each template decides.
        let mut templates = SortedSet::new();
        for (replica, placement) in self.placements_of(service) {
            let is_active = matches!(placement.state, PlacementState::Serve | PlacementState::Prepare);
            if !is_active || !templates.insert(placement.revision) {
                continue;
            }
            let Some(template) = deployed.revisions.get(&placement.revision) else { continue };
            let placed_at = Timestamp(placement.since.0.saturating_add_signed(self.wall_clock_offset_ms));
            for name in template.spec.replica_secrets() {
                let Some((name, record)) = self.secret(&service.project, name) else { continue };
                if record.last_replica.map_or(placed_at < record.at, |last| replica <= last) {
                    outdated.insert(name);
                }
            }
        }
        outdated
    }

    /// Resolves a secret reference in `cluster.toml` or in a webhook. A name without a scope is looked up in the
    /// settings scope first, then in the global one.
    pub fn credential(&self, reference: &SecretName) -> Option<(&SecretName, &SecretRecord)> {
        let in_settings_scope =
            reference.is_global().then(|| self.secrets.get_key_value(&reference.to_settings_scope()));
        in_settings_scope.flatten().or_else(|| self.secrets.get_key_value(reference))
    }

    /// Resolves `${secrets.NAME}` in `cluster.toml`.
    pub fn settings_secret(&self, name: &str) -> Option<(&SecretName, &SecretRecord)> {
        self.credential(&SecretName::new(None, name).ok()?)
    }

    /// The tables of `cluster.toml` and the webhooks that read this secret.
    pub fn settings_using_secret(&self, name: &SecretName) -> Vec<String> {
        let references = [Some(name.clone()), SecretName::new(None, name.name()).ok().filter(|global| global != name)];
        let matching = references
            .into_iter()
            .flatten()
            .filter(|reference| self.credential(reference).map_or(reference, |(resolved, _)| resolved) == name);
        matching.flat_map(|reference| self.settings_containing_reference(&reference)).collect()
    }

    /// The tables of `cluster.toml` and the webhooks that contain this reference.
    pub fn settings_containing_reference(&self, name: &SecretName) -> Vec<String> {
        let polled = self.gitops_webhook().filter(|polled| polled.status_reporting.credential() == Some(name));
        let webhooks = self.webhooks.hooks.values().filter(|webhook| {
            webhook.credential.as_ref() == Some(name) || webhook.status_reporting.credential() == Some(name)
        });
        let webhooks = webhooks.chain(&polled);
        let webhooks = webhooks.map(|webhook| format!("webhook {}", webhook.name));
        self.settings.tables_using(name).into_iter().map(str::to_owned).chain(webhooks).collect()
    }

    /// The secrets in this data key's scope that are sealed with an older key.
    pub fn secrets_under_older_keys<'a>(
        &'a self,
        key: &'a DataKeyId,
    ) -> impl Iterator<Item = (&'a SecretName, &'a SecretRecord)> {
        let scope = self.secrets.iter().filter(move |(name, _)| name.scope() == key.scope);
        scope.filter(move |(_, record)| record.value.key.version < key.version)
    }
}
