//! Collects the secrets of a project, with their names and values.

use orca_config::env_file::contains_secrets;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::DeployedProject;
use orca_model::project::inputs::{SecretInput, SecretValue};

use super::names::{NamesByService, Origin, SecretNames, SecretUse};

/// Replaces a password in the record of a variable. A secret that contains it keeps its stored value. It has only
/// lower-case letters, so that it survives in addresses and names. It is stored, so it must never change.
pub const PLACEHOLDER: &str = "orcastoredsecret";

#[derive(Debug)]
pub struct Secrets {
    /// By name.
    pub inputs: SortedMap<String, SecretInput>,
    /// The paths of the top-level `secrets`, by name.
    pub declared_files: SortedMap<String, String>,
    /// The variables of the project whose values are part of a secret.
    pub secret_variables: SortedSet<String>,
    /// The files that are missing, and whose secrets keep their stored values.
    pub missing_files: SortedSet<String>,
    /// The secrets to which the files gave a value in an earlier deploy, unless missing inputs are dropped.
    recorded: SortedSet<String>,
    names: SecretNames,
}

impl Secrets {
    pub fn new(deployed: &DeployedProject, drops_missing: bool) -> Secrets {
        let recorded = deployed.record.inputs.secrets.keys().filter(|_| !drops_missing);
        Secrets {
            inputs: SortedMap::new(),
            declared_files: SortedMap::new(),
            secret_variables: SortedSet::new(),
            missing_files: SortedSet::new(),
            recorded: recorded.cloned().collect(),
            names: SecretNames::new(deployed),
        }
    }

    pub fn assigned_names(&self) -> &NamesByService {
        &self.names.assigned
    }

    /// The values that are not files.
    pub fn passwords(&self) -> impl Iterator<Item = &str> + Clone {
        let inputs = self.inputs.values().filter(|input| matches!(input.value, SecretValue::Password(_)));
        inputs.filter_map(|input| input.value.text())
    }

    /// Records a secret and returns the reference to it.
    pub(super) fn add(&mut self, secret: &SecretUse<'_>, text: Option<&str>) -> String {
        let known_text = text.filter(|text| !text.contains(PLACEHOLDER));
        let name = self.choose_name(secret, known_text);

        let value = match (secret.origin, known_text) {
            (Origin::MountedFile(_), Some(text)) => SecretValue::File(text.to_owned()),
            (Origin::DeclaredFile(_), Some(text)) if text.contains("-----BEGIN ") || contains_secrets(text) => {
                SecretValue::File(text.to_owned())
            }
            (_, Some(text)) => SecretValue::Password(text.to_owned()),
            (Origin::DeclaredFile(path), None) if self.recorded.contains(&name) => {
                self.missing_files.insert(path.to_owned());
                SecretValue::Missing
            }
            (_, None) if text.is_some() => SecretValue::Missing,
            (_, None) => SecretValue::Unset,
        };

        self.insert(secret, &name, value)
    }

    /// Records a secret under this name and returns the reference to it.
    pub(super) fn insert(&mut self, secret: &SecretUse<'_>, name: &str, value: SecretValue) -> String {
        self.names.assign(secret, name);

        let existing = self.inputs.get(name).map(|input| &input.value);
        let has_precedence = existing.is_none_or(|existing| existing.text().is_none() && value != SecretValue::Unset);
        if has_precedence {
            self.inputs.insert(name.to_owned(), SecretInput { origin: secret.origin_text(), value });
        }

        format!("${{secrets.{name}}}")
    }

    fn choose_name(&self, secret: &SecretUse<'_>, text: Option<&str>) -> String {
        self.names.choose(secret, |name| {
            let existing = self.inputs.get(name).and_then(|input| input.value.text());
            existing.is_none() || text.is_none() || existing == text
        })
    }
}
