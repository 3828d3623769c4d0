//! The repository may have moved since the backup, or its credentials may have been replaced after the incident. A state
//! that was read with a recovery file therefore takes both from that file, which is known to work.

use orca_model::state::{SecretRecord, State};
use orca_model::template::Template;
use orca_wire::message::recovery::{KeyText, RecoveryFile};

use crate::pki::vault::{SealContext, Secret, Vault, VaultError};

/// Changes `[backup]` and the secrets that it names, where the file differs.
pub fn update_access(state: &mut State, vault: &Vault, file: &RecoveryFile) -> Result<(), VaultError> {
    // The cluster was restored from this file, which proves that it exists.
    state.backups.exported_key = state.backups.key.as_ref().map(|key| key.version);

    let Some(mut settings) = state.settings.backup.clone() else { return Ok(()) };
    if !file.repository.is_directory() {
        update_secret(state, vault, settings.access_key.as_ref(), file.access_key.as_ref())?;
        update_secret(state, vault, settings.secret_key.as_ref(), file.secret_key.as_ref())?;
    }
    if settings.repository == file.repository {
        return Ok(());
    }

    settings.repository = file.repository.clone();
    settings.region.clone_from(&file.region);
    state.settings.backup = Some(settings);
    state.backups.written_repositories.values_mut().for_each(|written| *written = file.repository.clone());
    Ok(())
}

fn update_secret(
    state: &mut State,
    vault: &Vault,
    reference: Option<&Template>,
    value: Option<&KeyText>,
) -> Result<(), VaultError> {
    let stored = reference.and_then(Template::as_secret).and_then(|name| state.settings_secret(name));
    let Some(((name, record), value)) = stored.zip(value) else { return Ok(()) };
    let Some(data_key) = state.data_keys.get(&record.value.key) else { return Ok(()) };

    let value = Secret::new(value.expose().as_bytes().to_vec());
    if vault.open_secret(state, name)?.is_some_and(|current| current.expose() == value.expose()) {
        return Ok(());
    }

    let version = record.version + 1;
    let sealed = vault.seal(&data_key.key, &SealContext::secret(name, version), &value)?;
    let updated = SecretRecord { version, value: sealed, ..record.clone() };
    let name = name.clone();
    state.secrets.insert(name, updated);
    Ok(())
}
