//! The variables and secrets that a project takes from its files.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::secret::OpaqueBytes;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectInputs {
    /// The variables that `${NAME}` referred to.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub variables: SortedMap<String, RecordedVariable>,
    /// The variables of each `env_file`, by its path. A placeholder replaces each password.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub env_files: SortedMap<String, SortedMap<String, String>>,
    /// By secret name. The server computes these entries, and ignores those of a request.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub secrets: SortedMap<String, RecordedSecret>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceInputs {
    /// The name of each secret of the service, by the origin of its value.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub secret_names: SortedMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordedVariable {
    /// The file that set the variable, or `None` for the shell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// A placeholder replaces a password. `None` if the value cannot be recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// The value that the files last gave a secret, as digests that are keyed with the cluster's root key. The stored value
/// differs from it if the secret was changed in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedSecret {
    pub origin: String,
    pub value_digest: OpaqueBytes,
    /// For a file, the digest of the passwords in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passwords_digest: Option<OpaqueBytes>,
    /// The version of the secret that a deploy stored. Deploys replace the replicas that are older than this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployed_version: Option<u32>,
    /// The values that the files had before, oldest first. They identify an outdated copy of the files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<SecretDigests>,
}

/// One value of a secret in the files; see [`RecordedSecret`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretDigests {
    pub value: OpaqueBytes,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passwords: Option<OpaqueBytes>,
}

/// The secrets of a deploy. The values are not encrypted, so this type must never be stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretInputs {
    /// By secret name.
    pub values: SortedMap<String, SecretInput>,
    pub update: SecretUpdate,
    /// Empties the secrets whose variables are no longer set.
    pub drops_missing: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretInput {
    /// The variable or file that provides the value, for messages.
    pub origin: String,
    pub value: SecretValue,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretValue {
    Password(String),
    /// A configuration file, a key or a certificate. Edits are deployed, except those of the passwords in it.
    File(String),
    /// The variable is not set, and Compose would treat it as empty.
    Unset,
    /// The files do not provide the value, so the cluster must have it.
    External,
    /// The input that provided the value is missing, so the stored value stays.
    Missing,
}

/// The user's choice for the edited values that a deploy cannot safely apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretUpdate {
    /// There is no choice, so the deploy is refused.
    #[default]
    None,
    /// The stored values stay.
    Keep,
    /// The edited values replace them.
    Changed,
    /// The values in the files also replace those that were changed only in the cluster.
    All,
}

impl RecordedSecret {
    pub fn digests(&self) -> SecretDigests {
        SecretDigests { value: self.value_digest.clone(), passwords: self.passwords_digest.clone() }
    }

    /// The record as it was before a deploy stored its value, or `None` if there was none.
    pub fn before_deploy(mut self) -> Option<RecordedSecret> {
        let SecretDigests { value, passwords } = self.earlier.pop()?;
        Some(RecordedSecret { value_digest: value, passwords_digest: passwords, deployed_version: None, ..self })
    }
}

impl SecretDigests {
    /// The digest of the passwords in a file, or of any other value as a whole.
    pub fn credentials(&self) -> &OpaqueBytes {
        self.passwords.as_ref().unwrap_or(&self.value)
    }
}

impl SecretInputs {
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }
}

impl SecretValue {
    pub fn text(&self) -> Option<&str> {
        match self {
            SecretValue::Password(text) | SecretValue::File(text) => Some(text),
            SecretValue::Unset | SecretValue::External | SecretValue::Missing => None,
        }
    }
}

/// Omits the value.
impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SecretValue::Password(_) => "Password(..)",
            SecretValue::File(_) => "File(..)",
            SecretValue::Unset => "Unset",
            SecretValue::External => "External",
            SecretValue::Missing => "Missing",
        })
    }
}
