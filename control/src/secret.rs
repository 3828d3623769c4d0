//! Secret management. Values are sealed (encrypted) by the vault before they are proposed. No function here returns a
//! value.

use orca_cluster::host_inputs::HostInputs;
use orca_model::collections::SortedMap;
use orca_model::command::requirement::PREVIOUS_SECRETS;
use orca_model::command::{Command, Refusal};
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::rights::Projects;
use orca_model::secret::{Scope, SealedDataKey, SealedValue, SecretName};
use orca_model::state::State;
use orca_model::state::rotation::RotationStep;
use orca_model::template::UrlPart;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Refused, Response, SecretInfo, SetSecret};

use crate::auth::{self, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, CONFLICT_ATTEMPTS_MAX, Core, actor_name, version};
use crate::pki::vault::{SealContext, Secret, Vault, VaultError};
use crate::refusal::{conflict, invalid_request, not_found, operation_failed, refusal_to_error};
use crate::{certificate, host_access};

/// Maximum secrets per request: as many as one scope can have.
const SECRETS_MAX: usize = 500;

/// Maximum bytes that a rotation reseals in one log entry, so that other changes are not delayed for long.
const RESEALED_BYTES_MAX: usize = 256 << 10;

pub async fn set(core: &Core, caller: &Caller, secrets: Vec<SetSecret>, only_new: bool) -> ApiResult {
    if secrets.is_empty() || secrets.len() > SECRETS_MAX {
        return Err(invalid_request(
            format!("one request can set 1 to {SECRETS_MAX} secrets, not {}", secrets.len()),
            None,
        ));
    }
    let secrets = secrets.into_iter().map(|SetSecret { name, value }| (name, Secret::new(value.into_bytes())));
    set_all(core, caller, secrets.collect(), only_new).await
}

/// Sets one value, which need not be text.
pub async fn set_bytes(core: &Core, caller: &Caller, name: SecretName, value: Vec<u8>) -> ApiResult {
    set_all(core, caller, vec![(name, Secret::new(value))], /* only_new */ false).await
}

async fn set_all(core: &Core, caller: &Caller, secrets: Vec<(SecretName, Secret)>, only_new: bool) -> ApiResult {
    for (name, _) in &secrets {
        authorize_change(core, caller, name)?;
    }

    let state = core.read().await?;
    // A binary value is as invalid for a certificate as an empty one.
    let pending =
        secrets.iter().map(|(name, secret)| (name, str::from_utf8(secret.expose()).unwrap_or_default())).collect();
    certificate::check_secrets(core, &state, &pending)?;

    // If a name is repeated, its last value counts.
    let mut changed: SortedMap<SecretName, Secret> = secrets.into_iter().collect();
    // A new version would mark the replicas that have this value as outdated.
    changed.retain(|name, secret| open(core, &state, name).is_none_or(|stored| stored.expose() != secret.expose()));

    let inputs = HostInputs::of(&state);
    host_access::authorize(core, caller, changed.keys().find_map(|name| inputs.secret_change(name)))?;

    let changed: Vec<(SecretName, Secret)> = changed.into_iter().collect();
    let generation =
        if changed.is_empty() { state.generation } else { set_atomically(core, caller, &changed, only_new).await? };
    Ok(Response::Done { generation })
}

/// A secret in the settings scope is part of the settings: its value can be the address that events are sent to.
pub(crate) fn authorize_change(core: &Core, caller: &Caller, name: &SecretName) -> Result<(), Refused> {
    let verb = if name.is_in_settings_scope() { Verb::ChangeSettings } else { Verb::ChangeSecrets };
    core.authorize(caller, verb, Object::from(name.project()))
}

/// Sets the secrets in one log entry. After a conflict, it retries with new versions.
async fn set_atomically(
    core: &Core,
    caller: &Caller,
    secrets: &[(SecretName, Secret)],
    only_new: bool,
) -> Result<Generation, Refused> {
    let mut last_conflict = None;
    for _ in 0..CONFLICT_ATTEMPTS_MAX {
        let values = seal_all(core, caller, secrets).await?;
        // The command is refused if another one has set the same version first.
        if only_new && let Some((name, _)) = values.iter().find(|(_, value)| value.version > 1) {
            return Err(conflict(format!("secret {name} is already set"), "run the command again to keep that value"));
        }

        let command = match values.first_key_value() {
            Some((name, value)) if values.len() == 1 => {
                Command::SetSecret { name: name.clone(), version: value.version, value: value.clone() }
            }
            Some(_) | None => Command::SetSecrets { values },
        };

        match core.apply(caller, command).await? {
            Ok(changed) => return Ok(changed.generation),
            // A concurrent rotation may have finished and removed the key.
            Err(refusal @ (Refusal::SecretVersionConflict { .. } | Refusal::NoDataKey(_))) => {
                last_conflict = Some(refusal)
            }
            Err(other) => return Err(refusal_to_error(other)),
        }
    }

    Err(last_conflict.map_or_else(|| operation_failed("the secrets could not be set".to_owned()), refusal_to_error))
}

/// Seals each value for the next version of its secret.
async fn seal_all(
    core: &Core,
    caller: &Caller,
    secrets: &[(SecretName, Secret)],
) -> Result<SortedMap<SecretName, SealedValue>, Refused> {
    let mut values = SortedMap::new();
    for (name, secret) in secrets {
        let key = data_key(core, caller, name.scope()).await?;
        let version = core.raft.state().secrets.get(name).map_or(0, |record| record.version) + 1;
        let value = core.vault.seal(&key, &SealContext::secret(name, version), secret).map_err(vault_refusal)?;
        values.insert(name.clone(), value);
    }
    Ok(values)
}

/// Whether the secret that a project reads under this name is set, and its value is not valid in this part of a URL.
pub(crate) fn is_invalid_in_url(core: &Core, state: &State, project: &Label, name: &str, part: UrlPart) -> bool {
    let value = state.secret(project, name).and_then(|(name, _)| open(core, state, &name));
    value.is_some_and(|value| !part.accepts(value.expose()))
}

/// The value of the secret that this name resolves to in a project, for a build.
pub(crate) fn open_project_secret(core: &Core, state: &State, project: &Label, name: &str) -> Result<Secret, Refused> {
    let Some((secret, _)) = state.secret(project, name) else {
        let hint = format!("orca secrets set {name} --project {project}");
        return Err(invalid_request(format!("the build needs the secret {name}, which is not set"), Some(&hint)));
    };
    open(core, state, &secret).ok_or_else(|| operation_failed(format!("secret {secret} cannot be decrypted")))
}

fn open(core: &Core, state: &State, name: &SecretName) -> Option<Secret> {
    core.vault.open_secret(state, name).ok().flatten()
}

/// The scope's data key for new values. Creates one if there is none or the latest is due for replacement.
pub(crate) async fn data_key(core: &Core, caller: &Caller, scope: Scope) -> Result<SealedDataKey, Refused> {
    let state = core.raft.state();
    let now = now();
    if let Some(key) = state.sealing_key(&scope, now) {
        return Ok(key.clone());
    }

    let new_key = core.vault.new_data_key(scope.clone(), state.next_data_key(&scope), now);
    match core.apply(caller, Command::NewDataKey { key: new_key, rotates: false }).await? {
        // If two keys are created concurrently, the first wins.
        Ok(_) | Err(Refusal::DataKeyTaken(_)) => {}
        Err(other) => return Err(refusal_to_error(other)),
    }

    let state = core.raft.state();
    let key = state.sealing_key(&scope, now);
    Ok(key.ok_or_else(|| operation_failed(format!("{scope} has no data key, although one was created")))?.clone())
}

pub async fn list(core: &Core, caller: &Caller, project: Option<Label>) -> ApiResult {
    core.authorize(caller, Verb::ListSecrets, project.as_ref().map_or(caller.scope(), Object::Project))?;
    let state = core.read().await?;

    // The list of some projects has their own secrets and the global ones that they may use. Otherwise, all are listed.
    let projects = project.map(Projects::from).or_else(|| caller.projects.clone());
    let visible = state.secrets.iter().filter(|(name, _)| match (&projects, name.project()) {
        (None, _) => true,
        (Some(_), None) => name.is_global(),
        (Some(requested), Some(project)) => requested.contains(project) && caller.can_see(state.owner(project)),
    });
    let users = state.all_secret_users();
    let secrets = visible.map(|(name, record)| SecretInfo {
        name: name.clone(),
        version: record.version,
        at: record.at,
        by: actor_name(&record.by),
        used_by: users[name]
            .iter()
            .copied()
            .filter(|service| caller.can_see(state.owner(&service.project)))
            .cloned()
            .collect(),
        settings: state.settings_using_secret(name),
        previous_until: record.previous_expires_at(),
    });

    let (settings_secrets, secrets) = secrets.partition(|secret| secret.name.is_in_settings_scope());
    Ok(Response::Secrets { secrets, settings_secrets })
}

pub async fn restore(core: &Core, caller: &Caller, name: SecretName) -> ApiResult {
    authorize_change(core, caller, &name)?;
    version::require(core, PREVIOUS_SECRETS).await?;
    let state = core.read().await?;
    host_access::authorize(core, caller, HostInputs::of(&state).secret_change(&name))?;

    let record = state.secrets.get(&name).ok_or_else(|| refusal_to_error(Refusal::NoSecret(name.clone())))?;
    let Some(previous) = &record.previous else {
        let hint = "a replaced value is kept for 7 days; set the value again with `orca secrets set`";
        return Err(not_found(format!("secret {name} has no previous value"), Some(hint)));
    };

    // A certificate must match its key, as when it is set.
    if let Some(value) = core.vault.open_secret_value(&state, &name, &previous.value).map_err(vault_refusal)? {
        let text = str::from_utf8(value.expose()).unwrap_or_default();
        certificate::check_secrets(core, &state, &[(&name, text)].into())?;
    }
    Ok(core.propose(caller, Command::RestoreSecret { name, version: record.version }).await?.response())
}

/// Restarts a service for the new value of a secret. A failure restores the value, so the caller must be allowed to.
pub async fn restart_user(core: &Core, caller: &Caller, service: ServiceName, secret: SecretName) -> ApiResult {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    authorize_change(core, caller, &secret)?;
    host_access::authorize(core, caller, HostInputs::of(&*core.read().await?).secret_change(&secret))?;
    Ok(core.propose(caller, Command::RestartForSecret { service, secret }).await?.response())
}

pub async fn remove(core: &Core, caller: &Caller, name: SecretName) -> ApiResult {
    authorize_change(core, caller, &name)?;
    let state = core.read().await?;
    host_access::authorize(core, caller, HostInputs::of(&state).secret_change(&name))?;

    // Not checked in `apply`, because existing log entries were accepted without this check.
    let users = state.settings_using_secret(&name);
    if !users.is_empty() {
        return Err(conflict(
            format!("secret {name} is used by {}", users.join(", ")),
            "first remove it from the settings (`orca deploy -f cluster.toml`), or remove the webhook",
        ));
    }
    Ok(core.propose(caller, Command::RemoveSecret { name, if_unused: true }).await?.response())
}

/// Reseals all values of a scope under a new data key ([`rotation`](orca_model::state::rotation)). The values do not
/// change, so nothing is restarted. Without a project, rotates the global scope and, for an administrator, the settings
/// scope.
pub async fn rotate(core: &Core, caller: &Caller, project: Option<Label>) -> ApiResult {
    core.authorize(caller, Verb::ChangeSecrets, Object::from(project.as_ref()))?;
    let has_settings = core.read().await?.secrets.keys().any(SecretName::is_in_settings_scope);
    if project.is_none() && has_settings && auth::authorize(caller, Verb::ChangeSettings, Object::Cluster).is_ok() {
        rotate_scope(core, caller, Scope::Settings).await?;
    }
    rotate_scope(core, caller, project.map_or(Scope::Global, Scope::Project)).await
}

async fn rotate_scope(core: &Core, caller: &Caller, scope: Scope) -> ApiResult {
    let mut last_conflict = None;
    let mut conflict_count = 0;
    while conflict_count < CONFLICT_ATTEMPTS_MAX {
        let command = next_rotation_command(&core.raft.state(), &core.vault, &scope).map_err(vault_refusal)?;
        let is_last_step = matches!(command, Command::FinishRotation { .. });
        match core.apply(caller, command).await? {
            Ok(changed) if is_last_step => return Ok(changed.response()),
            Ok(_) => {}
            Err(
                refusal @ (Refusal::SecretVersionConflict { .. } | Refusal::DataKeyTaken(_) | Refusal::NoDataKey(_)),
            ) => {
                last_conflict = Some(refusal);
                conflict_count += 1;
            }
            Err(other) => return Err(refusal_to_error(other)),
        }
    }

    Err(last_conflict.map_or_else(|| operation_failed("the secrets could not be rotated".to_owned()), refusal_to_error))
}

fn next_rotation_command(state: &State, vault: &Vault, scope: &Scope) -> Result<Command, VaultError> {
    let now = now();
    Ok(match state.next_rotation_step(scope, now, RESEALED_BYTES_MAX) {
        RotationStep::NewKey { version } => {
            Command::NewDataKey { key: vault.new_data_key(scope.clone(), version, now), rotates: true }
        }
        RotationStep::Reseal { key, secrets } => {
            let resealed =
                secrets.into_iter().map(|(name, value)| Ok((name.clone(), reseal(state, vault, key, name, value)?)));
            let values = resealed.collect::<Result<_, VaultError>>()?;
            Command::ResealSecrets { key: key.id.clone(), values }
        }
        RotationStep::Finish { key } => Command::FinishRotation { key: key.clone() },
    })
}

/// Encrypts a secret with a new data key.
fn reseal(
    state: &State,
    vault: &Vault,
    new_key: &SealedDataKey,
    name: &SecretName,
    value: &SealedValue,
) -> Result<SealedValue, VaultError> {
    let old_key = state.data_keys.get(&value.key);
    let old_key = old_key.ok_or_else(|| VaultError::NoKey { key: value.key.clone(), name: name.clone() })?;
    vault.reseal(&old_key.key, new_key, &SealContext::secret(name, value.version), value)
}

pub(crate) fn vault_refusal(error: VaultError) -> Refused {
    match error {
        VaultError::TooLong(_) => invalid_request(error.to_string(), None),
        VaultError::WrongUnsealKey { .. }
        | VaultError::UnsealKeyMissing { .. }
        | VaultError::MalformedUnsealKey { .. }
        | VaultError::UnsealKeyInData { .. }
        | VaultError::File(_)
        | VaultError::DataKey { .. }
        | VaultError::NoKey { .. }
        | VaultError::Value { .. }
        | VaultError::WrongRootKey
        | VaultError::DataKeyMismatch { .. } => operation_failed(error_chain(&error)),
    }
}
