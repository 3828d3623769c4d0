//! Compares the secrets in a project's files with the stored ones, and adds the new values to the deploy's command. The
//! values and the services that use them then change in one log entry, so a refused deploy stores nothing.
//!
//! Only a project that was converted from Compose files has secrets in its files. The deploy sends them as its
//! *inputs*. The cluster keeps a *record* of such a project, with a digest of the value that the files last gave each
//! secret. With that digest, [`decision`] can tell a change in the files from one that a user made in the cluster.
//! The part of the record that describes one secret is its *entry*, a [`RecordedSecret`].

mod decision;

use orca_cluster::apply::put::find_undefined_variable;
use orca_cluster::apply::secret_warning::url_encoding_warnings;
use orca_cluster::guard;
use orca_cluster::host_inputs::HostInputs;
use orca_cluster::warning::Warning;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutSecrets, PutServices};
use orca_model::command::requirement::PREVIOUS_SECRETS;
use orca_model::id::ServiceName;
use orca_model::project::DeployInputs;
use orca_model::project::inputs::{RecordedSecret, SecretInput, SecretInputs, SecretUpdate, SecretValue};
use orca_model::secret::{Scope, SecretName};
use orca_model::state::State;
use orca_wire::message::client::Refused;

use self::decision::{Comparison, Conflict, Decision, Remark, decide_new};
use super::project;
use crate::auth::{self, Caller, Object, Verb};
use crate::clock::now;
use crate::core::Core;
use crate::pki::vault::{SealContext, Secret};
use crate::refusal::{conflict, invalid_request};
use crate::secret::{open_project_secret, vault_refusal};
use crate::{certificate, host_access};

/// The start of a certificate or a key in the PEM format.
const PEM_START: &str = "-----BEGIN ";

/// What a plan reports about the secrets of its files.
#[derive(Debug, Default)]
pub struct SecretReport {
    pub warnings: Vec<Warning>,
    /// The warnings about values in the files that do not replace the stored ones.
    pub unapplied: Vec<Warning>,
    /// The secrets that changed in the files and keep their stored values.
    pub changed: SortedSet<String>,
    /// The secrets that get a new value.
    pub updated: SortedSet<String>,
}

/// The secrets of one deploy in one state.
struct SecretDeploy<'a> {
    core: &'a Core,
    state: &'a State,
    put: &'a PutServices,
    inputs: &'a SecretInputs,
    /// Only a caller who may change secrets learns whether a value matches.
    may_compare: bool,
}

/// The combined decisions about all secrets of a deploy.
#[derive(Default)]
struct Changes {
    /// The new values to store, in plain text.
    values: SortedMap<SecretName, String>,
    /// The entries of the project's record after the deploy, by the name of the secret without its project.
    entries: SortedMap<String, RecordedSecret>,
    report: SecretReport,
    /// The descriptions of the edits that need the user's choice.
    conflicts: Vec<String>,
}

/// Sets the secrets and the record of the command from the inputs of its deploy.
pub fn add_to_command(
    core: &Core,
    caller: &Caller,
    state: &State,
    inputs: Option<&DeployInputs>,
    put: &mut PutServices,
) -> Result<SecretReport, Refused> {
    // Refuse a reference to a variable that nothing defines. The variables of a Compose project were substituted during
    // its conversion, so only other projects can have such a reference.
    let is_converted = inputs.is_some_and(|inputs| !inputs.record.services.is_empty());
    if !is_converted && let Some(undefined) = find_undefined_variable(state, put) {
        let hint = "provide the `.env`; for a variable of the container's shell, write `$NAME` or set it in `env`";
        return Err(invalid_request(undefined.to_string(), Some(hint)));
    }

    let Some(inputs) = inputs else { return Ok(SecretReport::default()) };
    let may_compare = auth::authorize(caller, Verb::ChangeSecrets, Object::Project(&put.project)).is_ok();
    let deploy = SecretDeploy { core, state, put, inputs: &inputs.secrets, may_compare };
    let Changes { values, entries, mut report, conflicts } = deploy.decide_all()?;
    if inputs.secrets.update == SecretUpdate::None && !conflicts.is_empty() {
        let hint = "run `orca deploy --update-secrets` to replace the stored values with those of the files, or \
                    `orca deploy --keep-secrets` to keep them";
        return Err(conflict(conflicts.join("; "), hint));
    }
    report.unapplied.extend(conflicts.iter().map(|conflict| Warning::KeptSecret { conflict: conflict.clone() }));
    report.updated = values.keys().map(|name| name.name().to_owned()).collect();

    // Changing a secret that a service with host access depends on needs a further permission. This matters only for a
    // caller who may change secrets. Any other caller cannot deploy either, so its request is only a plan.
    if may_compare && !values.is_empty() {
        let host_inputs = HostInputs::of(state);
        host_access::authorize(core, caller, values.keys().find_map(|name| host_inputs.secret_change(name)))?;
    }
    certificate::check_secrets(core, state, &values.iter().map(|(name, value)| (name, value.as_str())).collect())?;

    report.warnings.extend(deploy.incomplete_pair_warnings(&values));
    report.warnings.extend(deploy.unselected_user_warnings(&values));
    // The closure tells whether the new value of a secret is invalid in the part of a URL in which it is used.
    report.warnings.extend(url_encoding_warnings(put, |name, url_part| {
        values.iter().any(|(secret, value)| secret.name() == name && !url_part.accepts(value.as_bytes()))
    }));

    let mut record = inputs.record.clone();
    record.inputs.secrets = entries;
    put.secrets = deploy.seal(values)?;
    put.record = project::changed_record(state, &put.project, &record)?;
    Ok(report)
}

impl SecretDeploy<'_> {
    /// Decides for each secret in the inputs whether its value is stored, and how its entry in the record changes.
    fn decide_all(&self) -> Result<Changes, Refused> {
        let project = &self.put.project;
        let stored_record = self.state.projects.get(project);
        let mut entries = stored_record.map(|record| record.inputs.secrets.clone()).unwrap_or_default();
        // Drop the entries of secrets that have been deleted since the last deploy.
        entries.retain(|name, _| {
            SecretName::new(Some(project.clone()), name).is_ok_and(|name| self.state.secrets.contains_key(&name))
        });

        let services = self.put.services.values();
        let used: SortedSet<&str> =
            services.flat_map(|service| service.secrets().into_iter().chain(service.build_secrets())).collect();

        let mut changes = Changes { entries, ..Changes::default() };
        for (short_name, input) in &self.inputs.values {
            let name = SecretName::new(Some(project.clone()), short_name)
                .map_err(|error| invalid_request(error.to_string(), None))?;
            let Some(decision) = self.decide(&name, input, changes.entries.get(short_name))? else { continue };

            // An edit is neither stored nor refused until a service that uses it is deployed.
            if (decision.value.is_some() || decision.remark.is_some()) && !used.contains(short_name.as_str()) {
                continue;
            }
            changes.add(name, input, decision);
        }
        Ok(changes)
    }

    /// Decides about one secret. `recorded` is its current entry. Returns `None` if the secret exists, and the caller
    /// may not learn whether the value matches.
    fn decide(
        &self,
        name: &SecretName,
        input: &SecretInput,
        recorded: Option<&RecordedSecret>,
    ) -> Result<Option<Decision>, Refused> {
        let vault = &self.core.vault;
        let digest = |value: &[u8]| vault.digest(name, value);
        let stored_version = self.state.secrets.get(name).map(|secret| secret.version);
        if stored_version.is_some() && !self.may_compare {
            return Ok(None);
        }

        let stored = vault.open_secret(self.state, name).map_err(vault_refusal)?;
        let mut decision = match &stored {
            None => {
                // The project has no secret of this name, so one that is found here is a global one.
                let is_inherited = self.state.secret(&self.put.project, name.name()).is_some();
                decide_new(input, is_inherited, &digest)
            }
            Some(stored) => Comparison {
                input,
                stored: stored.expose(),
                recorded,
                update: self.inputs.update,
                drops_missing: self.inputs.drops_missing,
                renews_certificate: self.renews_certificate(name.name()),
                user_with_data: self.user_with_data(name),
                can_restore: self.can_restore(),
                digest: &digest,
            }
            .decide(),
        };

        // A deploy replaces the replicas that run with a version of the secret before the entry's `deployed_version`.
        let input_value = input.value.text().map(str::as_bytes);
        let matches_stored = stored.is_some_and(|stored| input_value == Some(stored.expose()));
        if let Some(entry) = &mut decision.record {
            entry.deployed_version = if decision.value.is_some() {
                // The new value gets the next version.
                Some(stored_version.unwrap_or(0) + 1)
            } else if matches_stored && self.inputs.update == SecretUpdate::All {
                // The user has asked to update all secrets. This one is stored already, but some replicas may still
                // run with an earlier value.
                stored_version
            } else {
                recorded.and_then(|recorded| recorded.deployed_version)
            };
        }
        Ok(Some(decision))
    }

    fn can_restore(&self) -> bool {
        PREVIOUS_SECRETS.check(self.state.version).is_ok()
    }

    /// A service that has data, and whose replicas receive this secret. A first deploy that failed has written no data
    /// that is worth a refusal.
    fn user_with_data(&self, secret: &SecretName) -> Option<ServiceName> {
        let services = self.state.services.iter().filter(|(name, _)| name.project == self.put.project);
        let mut users = services.filter(|(_, deployed)| deployed.spec().replica_secrets().contains(secret.name()));
        let (name, _) = users.find(|(name, _)| guard::has_written_data(self.state, name))?;
        Some(name.clone())
    }

    /// Whether the deploy replaces a certificate in the files of a service that uses this secret.
    fn renews_certificate(&self, secret: &str) -> bool {
        for (name, deployed) in self.state.services.iter().filter(|(name, _)| name.project == self.put.project) {
            let Some(spec) = self.put.services.get(&name.service) else { continue };
            let uses_secret = spec.container.secrets().any(|used| used == secret);
            if !uses_secret {
                continue;
            }

            let old_files = deployed.spec().container.files.iter();
            let mut old_certificates = old_files.filter(|old| old.content.contains("-----BEGIN CERTIFICATE-----"));
            let files = &spec.container.files;
            if old_certificates.any(|old| !files.iter().any(|new| new.path == old.path && new.content == old.content)) {
                return true;
            }
        }
        false
    }

    /// A certificate and its key must be replaced together. Warns if a service gets a new one of the two, while the
    /// file of the other is missing from the deploy, so that its secret keeps the old value.
    fn incomplete_pair_warnings(&self, values: &SortedMap<SecretName, String>) -> Vec<Warning> {
        // The warning reveals something about a stored value.
        if !self.may_compare {
            return Vec::new();
        }

        // These secrets already exist, and get a new key or certificate.
        let renewed =
            values.iter().filter(|(name, value)| self.state.secrets.contains_key(*name) && value.contains(PEM_START));
        let renewed: SortedSet<&str> = renewed.map(|(name, _)| name.name()).collect();

        let mut warnings = Vec::new();
        for spec in self.put.services.values() {
            let has_renewed_secret = spec.container.secrets().any(|name| renewed.contains(name));
            for name in spec.container.secrets() {
                let Some(SecretInput { origin, value: SecretValue::Missing }) = self.inputs.values.get(name) else {
                    continue;
                };

                let is_other_half_renewed = has_renewed_secret || self.renews_certificate(name);
                if is_other_half_renewed && self.is_stored_as_pem(name) {
                    warnings.push(Warning::IncompleteKeyPair { service: spec.name.clone(), origin: origin.clone() });
                }
            }
        }
        warnings
    }

    /// Whether the stored value of this secret is a certificate or a key.
    fn is_stored_as_pem(&self, name: &str) -> bool {
        let Ok(stored) = open_project_secret(self.core, self.state, &self.put.project, name) else { return false };
        str::from_utf8(stored.expose()).is_ok_and(|text| text.contains(PEM_START))
    }

    /// Warns about the project's services that use a changed secret, but are not part of the deploy.
    fn unselected_user_warnings(&self, values: &SortedMap<SecretName, String>) -> Vec<Warning> {
        // With `--prune`, such services are removed.
        if self.put.prune {
            return Vec::new();
        }

        let mut warnings = Vec::new();
        for name in values.keys() {
            let mut users = self.state.secret_users(name);
            users.retain(|user| user.project == self.put.project && !self.put.services.contains_key(&user.service));
            warnings.extend(
                users
                    .iter()
                    .map(|user| Warning::UnselectedSecretUser { service: (*user).clone(), secret: name.clone() }),
            );
        }
        warnings
    }

    /// Encrypts the values with the project's data key. If a new key is needed, it becomes part of the same command.
    fn seal(&self, values: SortedMap<SecretName, String>) -> Result<Option<Box<PutSecrets>>, Refused> {
        if values.is_empty() {
            return Ok(None);
        }

        let vault = &self.core.vault;
        let scope = Scope::Project(self.put.project.clone());
        let current_key = self.state.sealing_key(&scope, now());
        let key = match current_key {
            Some(key) => key.clone(),
            None => vault.new_data_key(scope.clone(), self.state.next_data_key(&scope), now()),
        };

        let mut sealed = SortedMap::new();
        let mut restorable = SortedSet::new();
        for (name, value) in values {
            // Earlier revisions get a renewed certificate too, so its key must stay.
            if self.can_restore() && !value.contains(PEM_START) {
                restorable.insert(name.clone());
            }

            let version = self.state.secrets.get(&name).map_or(0, |secret| secret.version) + 1;
            let value = vault.seal(&key, &SealContext::secret(&name, version), &Secret::new(value.into_bytes()));
            let value = value.map_err(vault_refusal).map_err(|refused| Refused {
                message: format!("secret {name} cannot be stored: {}", refused.message),
                ..refused
            })?;
            sealed.insert(name, value);
        }
        Ok(Some(Box::new(PutSecrets { new_key: current_key.is_none().then_some(key), values: sealed, restorable })))
    }
}

impl Changes {
    fn add(&mut self, name: SecretName, input: &SecretInput, decision: Decision) {
        let Decision { value, record: entry, remark } = decision;
        let origin = &input.origin;
        match remark {
            Some(Remark::Conflict(conflict)) => {
                self.report.changed.insert(name.name().to_owned());
                self.conflicts.push(format!("{origin} differs from secret {name}, {}", describe(&conflict)));
            }
            Some(Remark::Missing) => {
                self.report.warnings.push(Warning::MissingSecretValue { origin: origin.clone(), secret: name.clone() })
            }
            Some(Remark::Empty) => {
                self.report.warnings.push(Warning::EmptySecret { origin: origin.clone(), secret: name.clone() })
            }
            None => {}
        }

        match entry {
            Some(entry) => self.entries.insert(name.name().to_owned(), entry),
            None => self.entries.remove(name.name()),
        };
        if let Some(value) = value {
            self.values.insert(name, value);
        }
    }
}

fn describe(conflict: &Conflict) -> String {
    match conflict {
        Conflict::EarlierValue => "and has an earlier value, so these files may be outdated".to_owned(),
        Conflict::SetInCluster => "which was not set from these files".to_owned(),
        Conflict::UsedWithData(service) => {
            format!("and the data of {service} may need the stored value, as a database keeps its first password")
        }
        Conflict::NotRestorable => "which a failed deploy can restore only when every node is upgraded".to_owned(),
    }
}
