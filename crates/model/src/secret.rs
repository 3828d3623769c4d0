//! Secrets as the cluster stores them: ciphertext and identifiers. Encryption and decryption happen outside this crate,
//! in a server's vault and with a node's sealing key. This module has no type for a private key or a plaintext, so
//! neither can appear in a command, a snapshot or a desired state.
//!
//! ```text
//!   unseal key ──▶ SealedRoot ──▶ SealedDataKey ──▶ SealedValue        at rest, in State
//!                                     node's public key ──▶ Sealed     in transit, in a node's DesiredState
//! ```

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::event::Actor;
use crate::id::{Label, LabelError};
use crate::time::Timestamp;

/// Bytes that are never inspected here; base64 in JSON.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Opaque(pub Vec<u8>);

impl TryFrom<String> for Opaque {
    type Error = base64::DecodeError;
    fn try_from(text: String) -> Result<Opaque, base64::DecodeError> {
        STANDARD.decode(text).map(Opaque)
    }
}

impl From<Opaque> for String {
    fn from(bytes: Opaque) -> String {
        STANDARD.encode(bytes.0)
    }
}

impl fmt::Debug for Opaque {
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
    pub fn in_settings(&self) -> SecretName {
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

    pub fn is_in_settings(&self) -> bool {
        self.scope == Scope::Settings
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whose data key seals it.
    pub fn scope(&self) -> Scope {
        self.scope.clone()
    }
}

impl FromStr for SecretName {
    type Err = SecretNameError;
    fn from_str(text: &str) -> Result<SecretName, SecretNameError> {
        match text.split_once('/') {
            None => SecretName::new(None, text),
            Some((SETTINGS, name)) => Ok(SecretName::new(None, name)?.in_settings()),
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

const SETTINGS: &str = "@settings";

/// The set of secrets that one data key seals. A project name cannot contain `@`, so scope names never collide.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Scope {
    /// Orca's own: the key of the cluster's certificate authority. Written `@cluster`.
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
            SETTINGS => Ok(Scope::Settings),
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
            Scope::Settings => f.write_str(SETTINGS),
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

/// As text, because it is a key of maps, and JSON has no others.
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
    pub nonce: Opaque,
    pub bytes: Opaque,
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

/// Most values sealed with one data key. Random 96-bit nonces are safe for 2^32 uses (NIST SP 800-38D, 8.3); this
/// stays far below, so that a lost count never matters.
pub const DATA_KEY_USES_MAX: u64 = 1 << 20;

/// Longest that one data key seals new values.
pub const DATA_KEY_AGE_MAX: Duration = Duration::from_secs(90 * 24 * 60 * 60);

impl SealedDataKey {
    /// Whether the next value needs a new data key.
    pub fn is_spent(&self, uses: u64, now: Timestamp) -> bool {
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

/// Bytes of the tag that AES-256-GCM puts after the ciphertext, which is as long as the plaintext.
const TAG_BYTES: usize = 16;

impl SealedValue {
    /// How many bytes the value has. No secret: its length shows in the ciphertext.
    pub fn length(&self) -> usize {
        self.value.bytes.0.len().saturating_sub(TAG_BYTES)
    }
}

/// A value sealed to one node's [`SealingKey`](SealingPublicKey) (HPKE, RFC 9180): only that node can open it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(pub Opaque);

/// The public half of the X25519 key that a node joined with. The secrets in its desired state are sealed to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SealingPublicKey(pub Opaque);

/// Characters of a [`TokenId`]: 40 bits, enough never to meet by chance among the few tokens a cluster has.
pub const TOKEN_ID_LENGTH: usize = 8;

/// The public part of a token, which may be shown, logged and listed. The secret part has no type here.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId(Box<str>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a token ID has {TOKEN_ID_LENGTH} characters from a-z and 0-9")]
pub struct TokenIdError;

impl TokenId {
    /// The accepted syntax.
    pub const PATTERN: &str = "^[a-z0-9]{8}$";

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for TokenId {
    type Err = TokenIdError;
    fn from_str(text: &str) -> Result<TokenId, TokenIdError> {
        let known = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        if text.len() == TOKEN_ID_LENGTH && known { Ok(TokenId(text.into())) } else { Err(TokenIdError) }
    }
}

impl TryFrom<String> for TokenId {
    type Error = TokenIdError;
    fn try_from(text: String) -> Result<TokenId, TokenIdError> {
        text.parse()
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> String {
        id.0.into()
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Most characters of a secret's name.
pub const SECRET_NAME_LENGTH_MAX: usize = 128;

/// Whether this can be a secret's name: `[A-Za-z_][A-Za-z0-9_]*`, at most [`SECRET_NAME_LENGTH_MAX`] characters.
pub fn is_secret_name(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_')
        && text.len() <= SECRET_NAME_LENGTH_MAX
}

/// The permissions of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Sees everything but secrets.
    Viewer,
    /// Changes services and secrets.
    Deployer,
    /// Everything.
    Admin,
}

/// Most characters of a [`TokenName`].
pub const TOKEN_NAME_LENGTH_MAX: usize = 63;

/// The name under which a token's holder appears in events and logs. Tokens from older releases may have arbitrary
/// names; [`shown_name`] formats those.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenName(Box<str>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenNameError {
    #[error("a token name cannot be empty")]
    Empty,
    #[error("a token name can have at most {TOKEN_NAME_LENGTH_MAX} characters, but this one has {0}")]
    TooLong(usize),
    #[error("a token name can contain only a-z, 0-9, dots, hyphens and underscores, not {}", letter(*.0))]
    Character(char),
    #[error("a token name must start and end with a letter or digit; {0:?} does not")]
    Edge(String),
    #[error("the token name `{name}` could be mistaken for {whom}")]
    Taken { name: String, whom: &'static str },
}

/// Names that are already in use for someone. The founder's token is the only one called `admin`.
const TAKEN: &[(&str, &str)] = &[
    ("orca", "the cluster itself"),
    ("admin", "the administrator"),
    ("administrator", "the administrator"),
    ("root", "the administrator"),
    ("system", "the cluster itself"),
    ("anonymous", "an unauthenticated client"),
    ("nobody", "an unauthenticated client"),
    ("deployer", "a role"),
    ("viewer", "a role"),
];

/// A character is shown as it is only if it cannot be mistaken for another.
fn letter(c: char) -> String {
    if c.is_ascii_graphic() || c == ' ' { format!("`{c}`") } else { format!("U+{:04X}", u32::from(c)) }
}

impl TokenName {
    /// The syntax that [`new`](TokenName::new) accepts, without the length limit and the reserved names.
    pub const PATTERN: &str = "^[a-z0-9]([a-z0-9._-]*[a-z0-9])?$";

    pub fn new(text: &str) -> Result<TokenName, TokenNameError> {
        let is_inner = |c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
        let is_edge = |c: char| c.is_ascii_alphanumeric();
        if text.is_empty() {
            return Err(TokenNameError::Empty);
        }
        if let Some(bad) = text.chars().find(|c| !is_inner(*c)) {
            return Err(TokenNameError::Character(bad));
        }
        if text.len() > TOKEN_NAME_LENGTH_MAX {
            return Err(TokenNameError::TooLong(text.len()));
        }
        if !text.starts_with(is_edge) || !text.ends_with(is_edge) {
            return Err(TokenNameError::Edge(text.to_owned()));
        }
        if let Some(whom) = reads_as(text) {
            return Err(TokenNameError::Taken { name: text.to_owned(), whom });
        }
        Ok(TokenName(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whom a name is easily taken for: `0rca`, `or-ca` and `adm1n` are not worth the trouble.
fn reads_as(name: &str) -> Option<&'static str> {
    let plain: String = name.chars().filter_map(plain).collect();
    let is_same = |taken: &str| plain.chars().eq(taken.chars().filter_map(self::plain));
    TAKEN.iter().find(|(taken, _)| is_same(taken)).map(|(_, whom)| *whom)
}

/// A letter for all that look much like it; nothing for what only parts letters.
fn plain(c: char) -> Option<char> {
    Some(match c.to_ascii_lowercase() {
        '.' | '_' | '-' | ' ' => return None,
        '0' => 'o',
        '1' | 'l' | '|' | '!' => 'i',
        '3' => 'e',
        '4' => 'a',
        '5' => 's',
        other => other,
    })
}

/// A token's name, as people are shown it. What an old name has that is not plain is escaped, and where it could be
/// taken for somebody else it stands in quotes, with the token's id.
pub fn shown_name(name: &str, id: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_ascii_graphic() || c == ' ') && name.trim() == name && !name.is_empty();
    // The first token of each cluster is named `admin`.
    if is_plain && (name == "admin" || reads_as(name).is_none()) {
        return name.to_owned();
    }
    format!("{name:?} (token {id})")
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Actor::Token { id, name } => f.write_str(&shown_name(name, id)),
            Actor::Push { webhook, commit, author } => {
                let short = commit.get(..7).unwrap_or(commit);
                write!(f, "{author}, commit {short} (webhook {webhook})")
            }
            Actor::Orca => f.write_str("orca"),
        }
    }
}

/// The SHA-256 of a token's secret, which is its only stored form. It needs no salt or stretching, because the secret
/// is 256 random bits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenHash(pub Opaque);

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
    fn scopes_are_never_confused() {
        for scope in [Scope::Cluster, Scope::Global, Scope::Settings, Scope::Project(Label::new("global").unwrap())] {
            assert_eq!(scope.to_string().parse::<Scope>().unwrap(), scope);
        }
        assert!("@other".parse::<Scope>().is_err());
    }

    #[test]
    fn a_data_key_can_be_the_key_of_a_map() {
        for scope in [Scope::Cluster, Scope::Global, Scope::Project(Label::new("a-b").unwrap())] {
            let keys = std::collections::BTreeMap::from([(DataKeyId { scope, version: 12 }, ())]);
            let text = serde_json::to_string(&keys).unwrap();
            assert_eq!(serde_json::from_str::<std::collections::BTreeMap<DataKeyId, ()>>(&text).unwrap(), keys);
        }
        for text in ["", "a", "a.", ".1", "@other.1", "a.1.2", "a.-1"] {
            assert!(text.parse::<DataKeyId>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_data_key_is_spent_by_use_or_by_age() {
        let nothing = Ciphertext { nonce: Opaque(vec![]), bytes: Opaque(vec![]) };
        let id = DataKeyId { scope: Scope::Global, version: 1 };
        let key = SealedDataKey { id, root: 1, created: Timestamp(1000), key: nothing };
        let last = Timestamp(1000) + DATA_KEY_AGE_MAX - Duration::from_millis(1);
        assert!(!key.is_spent(DATA_KEY_USES_MAX - 1, last));
        assert!(key.is_spent(DATA_KEY_USES_MAX, last));
        assert!(key.is_spent(0, last + Duration::from_millis(1)));
        assert!(!key.is_spent(0, Timestamp(0)), "a clock set back does not spend a key");
    }

    #[test]
    fn a_new_tokens_name_reads_as_nobody_else() {
        for name in ["ci", "anna", "shop.deploys", "a", "node-1", "x_y", "7", &"a".repeat(63)] {
            assert_eq!(TokenName::new(name).unwrap().as_str(), name);
        }
        for name in
            ["orca", "admin", "viewer", "deployer", "0rca", "or-ca", "o.r.c.a", "adm1n", "admln", "r00t", "system"]
        {
            assert!(matches!(TokenName::new(name), Err(TokenNameError::Taken { .. })), "{name}");
        }
        for name in [
            "",
            " ci",
            "ci ",
            "Ci",
            "c i",
            "-ci",
            "ci-",
            ".ci",
            "ci.",
            "_",
            "\u{202e}acro",
            "or\u{200b}ca",
            "\u{43e}rca",
            "ci\n",
            "admin\u{0}",
            "\u{feff}",
            "\u{3000}",
            "\u{ff4f}rca",
            "c\u{301}i",
            &"a".repeat(64),
        ] {
            let refused = TokenName::new(name).unwrap_err().to_string();
            assert!(refused.is_ascii() && !refused.contains('\n'), "{refused}");
        }
    }

    #[test]
    fn an_old_tokens_name_is_shown_so_that_it_reads_as_nobody_else() {
        for plain in ["ci", "CI", "Anna Berg", "anna@shop.example", "admin"] {
            assert_eq!(shown_name(plain, "abcd1234"), plain);
        }
        for (name, shown) in [
            ("orca", "\"orca\" (token abcd1234)"),
            ("Admin", "\"Admin\" (token abcd1234)"),
            (" admin", "\" admin\" (token abcd1234)"),
            ("or\u{200b}ca", "\"or\\u{200b}ca\" (token abcd1234)"),
            ("\u{202e}nimda", "\"\\u{202e}nimda\" (token abcd1234)"),
            ("a\nb", "\"a\\nb\" (token abcd1234)"),
            ("", "\"\" (token abcd1234)"),
        ] {
            assert_eq!(shown_name(name, "abcd1234"), shown);
        }
    }
}
