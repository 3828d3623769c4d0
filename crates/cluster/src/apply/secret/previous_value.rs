//! Restores the previous value of a secret, on request or when a rollout of the new value fails.
//!
//! New replicas always get the current value. A failed rollout therefore restores it in the entry that starts the
//! rollback, before any replica of the earlier revision is placed.

use orca_model::collections::SortedSet;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::secret::SecretName;
use orca_model::state::secrets::PreviousValue;
use orca_model::state::{RolloutFailure, SecretRecord};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn restore_secret(&mut self, name: SecretName, version: u32) -> Result<Option<CommandDetail>, Refusal> {
        let record = self.state.secrets.get(&name).ok_or_else(|| Refusal::NoSecret(name.clone()))?;
        if record.version != version || self.exchange_secret_values(&name).is_none() {
            return Err(Refusal::SecretVersionConflict { name });
        }
        Ok(Some(CommandDetail::None))
    }

    pub(crate) fn restart_for_secret(
        &mut self,
        service: &ServiceName,
        secret: &SecretName,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let detail = self.restart(service, /* pull */ false)?;
        self.add_secret_rollout(secret, service);
        Ok(detail)
    }

    /// Makes the secret's value depend on the service's rollout. A value that was itself restored is final.
    pub(crate) fn add_secret_rollout(&mut self, secret: &SecretName, service: &ServiceName) {
        let is_rolling_out = self.state.services.get(service).is_some_and(|deployed| deployed.rollout.is_some());
        if let Some(record) = self.state.secrets.get_mut(secret)
            && is_rolling_out
            && record.previous.is_some()
            && record.restored_replicas.is_none()
        {
            record.rollouts.insert(service.clone());
        }
    }

    /// The service's rollout has ended without a failure.
    pub(crate) fn end_secret_rollouts(&mut self, service: &ServiceName) {
        for name in self.secrets_rolled_out_by(service) {
            if let Some(record) = self.state.secrets.get_mut(&name) {
                record.rollouts.remove(service);
            }
        }
    }

    /// Restores the secrets that the service's rollout has failed with, and adds that to the cause of the failure.
    pub(crate) fn restore_secrets_of_rollout(&mut self, service: &ServiceName, failure: &mut RolloutFailure) {
        for name in self.secrets_rolled_out_by(service) {
            self.withdraw_recorded_value(&name);
            let users: SortedSet<ServiceName> = self.state.secret_users(&name).into_iter().collect();
            if let Some(record) = self.exchange_secret_values(&name) {
                record.pending_restarts = users;
                failure.cause += &format!("; secret {name} has its previous value again");
            }
        }
    }

    pub(crate) fn revert_secret_user(&mut self, secret: &SecretName, service: &ServiceName) -> Option<()> {
        // A service that has never been ready has no working replicas to return to.
        let has_been_ready = self.state.services.get(service).is_some_and(|deployed| deployed.settled.is_some());
        let needs_restart = has_been_ready && self.state.outdated_secrets(service).contains(secret);
        if needs_restart && matches!(self.restart(service, /* pull */ false), Err(Refusal::RolloutInProgress { .. })) {
            return Some(());
        }

        self.state.secrets.get_mut(secret)?.pending_restarts.remove(service);
        Some(())
    }

    pub(crate) fn forget_previous_secret(&mut self, secret: &SecretName) -> Option<()> {
        let record = self.state.secrets.get_mut(secret)?;
        record.previous = None;
        record.rollouts.clear();
        Some(())
    }

    fn secrets_rolled_out_by(&self, service: &ServiceName) -> Vec<SecretName> {
        let secrets = self.state.secrets.iter().filter(|(_, record)| record.rollouts.contains(service));
        secrets.map(|(name, _)| name.clone()).collect()
    }

    /// If the value came from a project's files, the next deploy of these files must see it as an edit again.
    fn withdraw_recorded_value(&mut self, name: &SecretName) -> Option<()> {
        let version = self.state.secrets.get(name)?.version;
        let entries = &mut self.state.projects.get_mut(name.project()?)?.inputs.secrets;
        if entries.get(name.name())?.deployed_version == Some(version) {
            let earlier = entries.remove(name.name())?.before_deploy()?;
            entries.insert(name.name().to_owned(), earlier);
        }
        Some(())
    }

    /// Returns the new record, or `None` if the secret has no previous value.
    fn exchange_secret_values(&mut self, name: &SecretName) -> Option<&mut SecretRecord> {
        let replaced = self.state.secrets.get(name)?.clone();
        let restored = *replaced.previous?;
        let first_with_value = ReplicaId(restored.last_replica.map_or(0, |last| last.0 + 1));
        let record = SecretRecord {
            version: replaced.version + 1,
            last_replica: Some(ReplicaId(self.state.replicas_created)),
            restored_replicas: Some(first_with_value..=replaced.last_replica.unwrap_or(ReplicaId(0))),
            previous: Some(Box::new(PreviousValue { value: replaced.value, last_replica: replaced.last_replica })),
            ..SecretRecord::new(restored.value, self.wall_time(), self.actor.clone())
        };

        let text = format!("restored to its previous value, version {}", record.version);
        self.emit_change(EventKind::SecretSet, &name.to_string(), &text);
        self.state.secrets.insert(name.clone(), record);
        self.retry_certificates_using_secret(name);
        self.state.secrets.get_mut(name)
    }
}

#[cfg(test)]
mod tests;
