//! The records of secrets, the resolution of references to them, and the services and settings that use them.
//!
//! A *template* is the revision from which replicas are created; later revisions that need no new replicas share it.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};
use crate::event::Actor;
use crate::id::{Label, ReplicaId, Revision, ServiceName};
use crate::secret::{DataKeyId, SealedValue, SecretName};
use crate::state::{DeployedService, PlacementState, State};
use crate::time::Timestamp;

/// How long a secret keeps the value that it had before.
pub const PREVIOUS_VALUE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SecretRecord {
    /// Counts the changes. A restored value keeps the lower version that it was sealed for.
    pub version: u32,
    pub value: SealedValue,
    pub at: Timestamp,
    pub by: Actor,
    /// The last replica that was placed before this value was set. Replicas up to this one may still have the previous
    /// value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_replica: Option<ReplicaId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<PreviousValue>>,
    /// The services that are rolling out this value. If one of these rollouts fails, the previous value is restored.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub rollouts: SortedSet<ServiceName>,
    /// For a restored value, the replicas that were placed before it was replaced, and so have it already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_replicas: Option<RangeInclusive<ReplicaId>>,
    /// After a failed rollout, the services that are restarted if they run with the value that failed.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub pending_restarts: SortedSet<ServiceName>,
}

/// The value that a secret had before its last change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PreviousValue {
    pub value: SealedValue,
    /// The last replica that was placed before this value was set.
    pub last_replica: Option<ReplicaId>,
}

impl SecretRecord {
    /// The record of a value that has no history.
    pub fn new(value: SealedValue, at: Timestamp, by: Actor) -> SecretRecord {
        SecretRecord {
            version: value.version,
            value,
            at,
            by,
            last_replica: None,
            previous: None,
            rollouts: SortedSet::new(),
            restored_replicas: None,
            pending_restarts: SortedSet::new(),
        }
    }

    /// The current value, and then the previous one.
    pub fn values(&self) -> impl Iterator<Item = &SealedValue> {
        std::iter::once(&self.value).chain(self.previous.iter().map(|previous| &previous.value))
    }

    /// The wall-clock time at which the previous value is deleted.
    pub fn previous_expires_at(&self) -> Option<Timestamp> {
        self.previous.as_ref().map(|_| self.at + PREVIOUS_VALUE_LIFETIME)
    }

    /// Whether a replica may have another value. `placed_at` is a wall-clock time.
    fn is_newer_than(&self, replica: ReplicaId, placed_at: Timestamp) -> bool {
        let is_restored = self.restored_replicas.as_ref().is_some_and(|replicas| replicas.contains(&replica));
        !is_restored && self.last_replica.map_or(placed_at < self.at, |last| replica <= last)
    }
}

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
        resolves_to_secret && referenced_secrets(deployed).contains(name.name())
    }

    /// The [users](State::secret_users) of all secrets, in one pass over the services.
    pub fn all_secret_users(&self) -> SortedMap<SecretName, Vec<&ServiceName>> {
        let mut users: SortedMap<_, _> = self.secrets.keys().map(|name| (name.clone(), Vec::new())).collect();
        for (service, deployed) in &self.services {
            for (name, _) in referenced_secrets(deployed).iter().filter_map(|name| self.secret(&service.project, name))
            {
                users.entry(name).or_default().push(service);
            }
        }
        users
    }

    /// The secrets that were set after a replica of this service was placed. A replica that was not yet created at that time
    /// has the new value, but is counted too.
    pub fn outdated_secrets(&self, service: &ServiceName) -> SortedSet<SecretName> {
        let mut outdated = SortedSet::new();
        let Some(deployed) = self.services.get(service) else { return outdated };
        let mut by_template: SortedMap<Revision, Vec<(ReplicaId, Timestamp)>> = SortedMap::new();
        for (replica, placement) in self.placements_of(service) {
            if matches!(placement.state, PlacementState::Serve | PlacementState::Prepare) {
                let placed_at = Timestamp(placement.since.0.saturating_add_signed(self.wall_clock_offset_ms));
                by_template.entry(placement.revision).or_default().push((replica, placed_at));
            }
        }

        for (revision, replicas) in by_template {
            let Some(template) = deployed.revisions.get(&revision) else { continue };
            for name in template.spec.replica_secrets() {
                let Some((name, record)) = self.secret(&service.project, name) else { continue };
                if replicas.iter().any(|(replica, placed_at)| record.is_newer_than(*replica, *placed_at)) {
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

    /// The secrets in this data key's scope that have a value that is sealed with an older key, each with one such value.
    pub fn secrets_under_older_keys<'a>(
        &'a self,
        key: &'a DataKeyId,
    ) -> impl Iterator<Item = (&'a SecretName, &'a SealedValue)> {
        let scope = self.secrets.iter().filter(move |(name, _)| name.scope() == key.scope);
        scope.filter_map(move |(name, record)| {
            Some((name, record.values().find(|value| value.key.version < key.version)?))
        })
    }
}

/// The unresolved names of the secrets that a service needs, now or after a failed rollout.
fn referenced_secrets(deployed: &DeployedService) -> SortedSet<&str> {
    let records = deployed.target_and_fallback_records().filter(|_| deployed.removal.is_none());
    records.flat_map(|record| record.spec.secrets().into_iter().chain(record.spec.build_secrets())).collect()
}
