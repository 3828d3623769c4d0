//! The secrets of a preview environment, which is a temporary copy of a project. This module encrypts the preview's own
//! values, and checks those that it inherits from the original project.

use orca_cluster::preview::address::{Addresses, texts_with_secrets};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::note;
use orca_model::secret::{Scope, SealedValue, SecretName};
use orca_model::spec::Service;
use orca_model::state::State;
use orca_rules::database::connections;
use orca_wire::message::client::{Refused, SetSecret};
use zeroize::Zeroizing;

use crate::auth::Caller;
use crate::core::Core;
use crate::pki::vault::{SealContext, Secret};
use crate::refusal::{conflict, invalid_request};
use crate::secret::{data_key, vault_refusal};

/// Encrypts the secrets whose values are new or have changed.
pub async fn seal(
    core: &Core,
    caller: &Caller,
    project: &Label,
    secrets: &[SetSecret],
) -> Result<SortedMap<SecretName, SealedValue>, Refused> {
    let mut sealed = SortedMap::new();
    for SetSecret { name, value } in secrets {
        if !name.is_global() {
            return Err(invalid_request(
                format!("secret {name} must not include a scope"),
                Some("specify only its name"),
            ));
        }

        let name = SecretName::new(Some(project.clone()), name.name()).expect("it is the name of a secret");
        let key = data_key(core, caller, Scope::Project(project.clone())).await?;
        let state = core.raft.state();
        let record = state.secrets.get(&name);
        if open_text(core, &state, &name).is_some_and(|stored| *stored == *value) {
            continue;
        }

        let context = SealContext::secret(&name, record.map_or(0, |record| record.version) + 1);
        let value = core.vault.seal(&key, &context, &Secret::new(value.as_bytes().to_vec())).map_err(vault_refusal)?;
        sealed.insert(name, value);
    }
    Ok(sealed)
}

fn open_text(core: &Core, state: &State, name: &SecretName) -> Option<Zeroizing<String>> {
    let opened = core.vault.open_secret(state, name).ok()??;
    Some(Zeroizing::new(String::from_utf8_lossy(opened.expose()).into_owned()))
}

/// The secrets that a preview reads from its original or from the global scope.
#[derive(Debug, Default)]
pub struct InheritedSecrets {
    pub names: SortedSet<SecretName>,
    pub warnings: SortedSet<String>,
}

/// Refuses inherited secrets that connect the preview to the original's data, unless they are `accepted`. The state already
/// has the preview and its own secrets. No message contains a part of a value.
pub fn check(
    core: &Core,
    state: &State,
    project: &Label,
    services: &SortedMap<Label, Service>,
    addresses: &Addresses,
    accepted: &SortedSet<String>,
) -> Result<InheritedSecrets, Refused> {
    let mut inherited = InheritedSecrets::default();
    let mut refusals = SortedMap::new();
    let inherited_name =
        |name: &str| Some(state.secret(project, name)?.0).filter(|full_name| full_name.project() != Some(project));

    for spec in services.values() {
        inherited.names.extend(spec.secrets().into_iter().filter_map(inherited_name));

        // Each text with the secrets that are used with it, and whether the whole text is the address of a database.
        let mut texts = Vec::from_iter(
            connections(spec).into_iter().map(|connection| (connection.address, connection.secrets, true)),
        );
        for template in texts_with_secrets(spec) {
            let secrets = template.secrets().map(str::to_owned).collect();
            texts.push((template, secrets, false));
        }

        for (template, secrets, is_database) in texts {
            // A missing secret is refused with the other errors of the services.
            let resolved =
                template.resolve(|name| Some(open_text(core, state, &state.secret(project, name)?.0)?.to_string()));
            let Ok(text) = resolved.map(Zeroizing::new) else {
                continue;
            };
            let finding = if *Zeroizing::new(addresses.rewrite(&text)) != *text {
                "an address of the original project"
            } else if addresses.has_external_database(&text) || (is_database && addresses.is_external(&text)) {
                "a database outside the preview"
            } else {
                continue;
            };

            for name in secrets.iter().map(String::as_str).filter_map(inherited_name) {
                let text = format!("{} connects to {finding} with the inherited secret {name}", spec.name);
                if !accepted.contains(name.name()) {
                    refusals.insert(name.name().to_owned(), text);
                } else {
                    inherited.warnings.insert(note::warning(text));
                }
            }
        }
    }

    if refusals.is_empty() {
        return Ok(inherited);
    }

    let flags: Vec<String> = refusals.keys().map(|name| format!("--inherit {name}")).collect();
    let causes: Vec<String> = refusals.into_values().collect();
    let hint = format!(
        "give the preview its own values with `--secrets FILE` (NAME=value lines), or accept the inherited ones with `{}`",
        flags.join(" ")
    );
    Err(conflict(format!("{project} could change the original's data: {}", causes.join("; ")), &hint))
}
