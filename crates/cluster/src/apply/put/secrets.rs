//! The effect of the secrets that a deploy stores: the services that use them change too.

use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::secret::SealedValue;
use orca_model::spec::Service;
use orca_model::spec::change::Effect;
use orca_model::state::State;

/// The value of a secret of the project after the command.
pub(super) fn value_after<'a>(state: &'a State, put: &'a PutServices, secret: &str) -> Option<&'a SealedValue> {
    new_value(put, secret).or_else(|| state.secret(&put.project, secret).map(|(_, record)| &record.value))
}

fn new_value<'a>(put: &'a PutServices, secret: &str) -> Option<&'a SealedValue> {
    put.secrets.as_ref()?.values.iter().find(|(name, _)| name.name() == secret).map(|(_, value)| value)
}

/// The secrets whose values change for a deployed service, each with its effect.
pub(super) fn changed_secrets<'a>(
    state: &State,
    put: &PutServices,
    name: &ServiceName,
    spec: &'a Service,
) -> Vec<(&'a str, Effect)> {
    let record = put.record.as_deref().or_else(|| state.projects.get(&put.project));
    let Some(record) = record.filter(|record| put.secrets.is_some() || !record.inputs.secrets.is_empty()) else {
        return Vec::new();
    };

    // Replicas miss a value of an earlier deploy if that deploy omitted their service, or if its rollout failed.
    let is_rolling_out = state.services.get(name).is_some_and(|deployed| deployed.rollout.is_some());
    let mut missed = state.outdated_secrets(name);
    missed.retain(|secret| {
        let deployed_version = record.inputs.secrets.get(secret.name()).and_then(|secret| secret.deployed_version);
        !is_rolling_out && deployed_version == state.secrets.get(secret).map(|stored| stored.version)
    });

    let replica_secrets = spec.replica_secrets();
    let mut changed = Vec::new();
    for secret in spec.secrets().union(&spec.build_secrets()).copied() {
        if new_value(put, secret).is_some() || missed.iter().any(|name| name.name() == secret) {
            changed.push((secret, if replica_secrets.contains(secret) { Effect::Replace } else { Effect::Remember }));
        }
    }
    changed
}
