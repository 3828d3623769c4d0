//! Secrets as the cluster stores them: ciphertext and identifiers. Encryption and decryption happen outside this crate,
//! in a server's vault and with a node's sealing key. This module has no type for a private key or a plaintext, so
//! neither can appear in a command, a snapshot or a desired state.
//!
//! ```text
//!   unseal key ──▶ SealedRoot ──▶ SealedDataKey ──▶ SealedValue        at rest, in State
//!                                     node's public key ──▶ NodeSealedValue   in transit, in a node's DesiredState
//! ```

mod token;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

pub use self::token::{
    Role, TOKEN_ID_LENGTH, TOKEN_NAME_LENGTH_MAX, TokenHash, TokenId, TokenIdError, TokenName, TokenNameError,
    display_token_name,
};
use crate::id::{Label, LabelError};
use crate::time::Timestamp;

/// Bytes that are never inspected here; base64 in JSON.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct OpaqueBytes(pub Vec<u8>);

impl TryFrom<String> for OpaqueBytes {
    type Error = base64::DecodeError;
    fn try_from(text: String) -> Result<OpaqueBytes, base64::DecodeError> {
        STANDARD.decode(text).map(OpaqueBytes)
    }
}

impl From<OpaqueBytes> for String {
    fn from(bytes: OpaqueBytes) -> String {
        STANDARD.encode(bytes.0)
    }
}

impl fmt::Debug for OpaqueBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The name of a secret: `project/NAME`, `NAME` for one that every project may read, or `@settings/NAME` for one that
/// only the cluster's settings may read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretName {
    /// Never [`Scope::Cluster`].
    scope: Scope,
    name: Box<str>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretNameError {
    #[error("`{0}` is not a valid secret name: use letters, digits and underscores, and do not start with a digit")]
    Name(String),
    #[error("`{secret}` does not start with a project name")]
    Project { secret: String, source: LabelError },
}

impl SecretName {
    pub fn new(project: Option<Label>, name: &str) -> Result<SecretName, SecretNameError> {
        if !is_secret_name(name) {
            return Err(SecretNameError::Name(name.to_owned()));
        }
        Ok(SecretName { scope: project.map_or(Scope::Global, Scope::Project), name: name.into() })
    }

    /// The secret of the same name in the settings scope.
    #[must_use]
    pub fn to_settings_scope(&self) -> SecretName {
        SecretName { scope: Scope::Settings, name: self.name.clone() }
    }

    /// `None` for the global scope and the settings scope.
    pub fn project(&self) -> Option<&Label> {
        match &self.scope {
            Scope::Project(project) => Some(project),
            Scope::Cluster | Scope::Global | Scope::Settings => None,
        }
    }

    pub fn is_global(&self) -> bool {
        self.scope == Scope::Global
    }

    pub fn is_in_settings_scope(&self) -> bool {
        self.scope == Scope::Settings
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The scope whose data key seals this secret.
    pub fn scope(&self) -> Scope {
        self.scope.clone()
    }
}

impl FromStr for SecretName {
    type Err = SecretNameError;
    fn from_str(text: &str) -> Result<SecretName, SecretNameError> {
        match text.split_once('/') {
            None => SecretName::new(None, text),
            Some((SETTINGS_SCOPE, name)) => Ok(SecretName::new(None, name)?.to_settings_scope()),
            Some((project, name)) => {
                let project = Label::new(project)
                    .map_err(|source| SecretNameError::Project { secret: text.to_owned(), source })?;
                SecretName::new(Some(project), name)
            }
        }
    }
}

impl TryFrom<String> for SecretName {
    type Error = SecretNameError;
    fn try_from(text: String) -> Result<SecretName, SecretNameError> {
        text.parse()
    }
}

impl From<SecretName> for String {
    fn from(name: SecretName) -> String {
        name.to_string()
    }
}

impl fmt::Display for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_global() { f.write_str(&self.name) } else { write!(f, "{}/{}", self.scope, self.name) }
    }
}

impl fmt::Debug for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

const SETTINGS_SCOPE: &str = "@settings";

/// The set of secrets that one data key seals. A project name cannot contain `@`, so scope names never collide.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Scope {
    /// Orca's internal secrets: the key of the cluster's CA. Written `@cluster`.
    Cluster,
    /// Secrets every project may read. Written `@global`.
    Global,
    Project(Label),
    /// Credentials for `cluster.toml` and webhooks, which no service can read. Written `@settings`.
    Settings,
}

impl FromStr for Scope {
    type Err = LabelError;
    fn from_str(text: &str) -> Result<Scope, LabelError> {
        match text {
            "@cluster" => Ok(Scope::Cluster),
            "@global" => Ok(Scope::Global),
            SETTINGS_SCOPE => Ok(Scope::Settings),
            project => Label::new(project).map(Scope::Project),
        }
    }
}

impl TryFrom<String> for Scope {
    type Error = LabelError;
    fn try_from(text: String) -> Result<Scope, LabelError> {
        text.parse()
    }
}

impl From<Scope> for String {
    fn from(scope: Scope) -> String {
        scope.to_string()
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Cluster => f.write_str("@cluster"),
            Scope::Global => f.write_str("@global"),
            Scope::Settings => f.write_str(SETTINGS_SCOPE),
            Scope::Project(project) => fmt::Display::fmt(project, f),
        }
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a data key by its scope and version. Written `scope.version`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DataKeyId {
    pub scope: Scope,
    pub version: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a data key ID; expected SCOPE.VERSION")]
pub struct DataKeyIdError(String);

impl FromStr for DataKeyId {
    type Err = DataKeyIdError;
    fn from_str(text: &str) -> Result<DataKeyId, DataKeyIdError> {
        let parts =
            text.split_once('.').and_then(|(scope, version)| Some((scope.parse().ok()?, version.parse().ok()?)));
        match parts {
            Some((scope, version)) => Ok(DataKeyId { scope, version }),
            None => Err(DataKeyIdError(text.to_owned())),
        }
    }
}

/// The ID is serialized as text, because it is a map key and JSON keys must be strings.
impl TryFrom<String> for DataKeyId {
    type Error = DataKeyIdError;
    fn try_from(text: String) -> Result<DataKeyId, DataKeyIdError> {
        text.parse()
    }
}

impl From<DataKeyId> for String {
    fn from(id: DataKeyId) -> String {
        id.to_string()
    }
}

impl fmt::Display for DataKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.scope, self.version)
    }
}

impl fmt::Debug for DataKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// AES-256-GCM output: the nonce, then the ciphertext and tag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ciphertext {
    pub nonce: OpaqueBytes,
    pub bytes: OpaqueBytes,
}

/// The root key, sealed by the unseal key, which is stored outside a server's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRoot {
    pub version: u32,
    pub key: Ciphertext,
}

/// One data key, sealed by the root key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedDataKey {
    pub id: DataKeyId,
    /// The version of the root key that opens it.
    pub root: u32,
    pub created: Timestamp,
    pub key: Ciphertext,
}

/// The maximum number of values sealed with one data key. Random 96-bit nonces are safe for 2^32 uses (NIST SP 800-38D,
/// 8.3). This limit is far lower, so that losing the count never matters.
pub const DATA_KEY_USES_MAX: u64 = 1 << 20;

/// The maximum age at which a data key still seals new values.
pub const DATA_KEY_AGE_MAX: Duration = Duration::from_secs(90 * 24 * 60 * 60);

impl SealedDataKey {
    /// Whether the next value needs a new data key.
    pub fn needs_rotation(&self, uses: u64, now: Timestamp) -> bool {
        uses >= DATA_KEY_USES_MAX || now.since(self.created) >= DATA_KEY_AGE_MAX
    }
}

/// One version of one secret's value, sealed by a data key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedValue {
    pub key: DataKeyId,
    /// Counts up from 1 with every value the secret has had.
    pub version: u32,
    pub value: Ciphertext,
}

/// The size of the tag that AES-256-GCM appends to the ciphertext, which is as long as the plaintext.
const TAG_BYTES: usize = 16;

impl SealedValue {
    /// The size of the plaintext in bytes. It is not confidential, because the ciphertext reveals it.
    pub fn length(&self) -> usize {
        self.value.bytes.0.len().saturating_sub(TAG_BYTES)
    }
}

/// A value sealed to one node's [`SealingKey`](SealingPublicKey) (HPKE, RFC 9180): only that node can open it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeSealedValue(pub OpaqueBytes);

/// The public half of the X25519 key that a node joined with. The secrets in its desired state are sealed to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SealingPublicKey(pub OpaqueBytes);

/// The maximum length of a secret's name.
pub const SECRET_NAME_LENGTH_MAX: usize = 128;

/// Whether this can be a secret's name: `[A-Za-z_][A-Za-z0-9_]*`, at most [`SECRET_NAME_LENGTH_MAX`] characters.
pub fn is_secret_name(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_')
        && text.len() <= SECRET_NAME_LENGTH_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_named_with_or_without_its_project() {
        for text in ["web/DB_URL", "DB_URL", "a-b/_x9", "@settings/S3_KEY"] {
            let name: SecretName = text.parse().unwrap();
            assert_eq!(name.to_string(), text);
            assert_eq!(serde_json::from_str::<SecretName>(&format!("\"{text}\"")).unwrap(), name);
        }
        for text in ["", "/A", "web/", "web/9", "Web/A", "web/a/b", "@global/A", "@cluster/A", "@settings/", "a|b"] {
            assert!(text.parse::<SecretName>().is_err(), "{text}");
        }
    }

    #[test]
    fn scopes_round_trip_through_their_text_form() {
        for scope in [Scope::Cluster, Scope::Global, Scope::Settings, Scope::Project(Label::new("global").unwrap())] {
            assert_eq!(scope.to_string().parse::<Scope>().unwrap(), scope);
        }
        assert!("@other".parse::<Scope>().is_err());
    }

    #[test]
    fn a_data_key_can_be_the_key_of_a_map() {
        for scope in [Scope::Cluster, Scope::Global, Scope::Project(Label::new("a-b").unwrap())] {
            let keys = crate::collections::SortedMap::from([(DataKeyId { scope, version: 12 }, ())]);
            let text = serde_json::to_string(&keys).unwrap();
            assert_eq!(serde_json::from_str::<crate::collections::SortedMap<DataKeyId, ()>>(&text).unwrap(), keys);
        }
        for text in ["", "a", "a.", ".1", "@other.1", "a.1.2", "a.-1"] {
            assert!(text.parse::<DataKeyId>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_data_key_needs_rotation_after_too_many_uses_or_at_its_maximum_age() {
        let empty = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
        let id = DataKeyId { scope: Scope::Global, version: 1 };
        let key = SealedDataKey { id, root: 1, created: Timestamp(1000), key: empty };
        let last = Timestamp(1000) + DATA_KEY_AGE_MAX - Duration::from_millis(1);
        assert!(!key.needs_rotation(DATA_KEY_USES_MAX - 1, last));
        assert!(key.needs_rotation(DATA_KEY_USES_MAX, last));
        assert!(key.needs_rotation(0, last + Duration::from_millis(1)));
        assert!(!key.needs_rotation(0, Timestamp(0)), "setting the clock back does not expire a key");
    }
}
