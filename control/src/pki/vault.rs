//! The vault: the only module that decrypts stored secrets.
//!
//! ```text
//!   unseal key ──seals──▶ root key ──seals──▶ data key of one project ──seals──▶ value
//!   a file beside the        SealedRoot          SealedDataKey                    SealedValue
//!   data, or a variable      └──────────────── in State: replicated, backed up ────────────┘
//! ```
//!
//! A joining server receives the root key sealed to its own key, so the unseal key does not have to be copied to it. A
//! recovery file holds the root key itself, so any server can write one.
//!
//! Each layer uses AES-256-GCM with a random nonce. The cluster, scope, name, version and data key are the associated
//! data, so a ciphertext cannot be decrypted in another context. Values are sealed before a command is proposed;
//! applying the command only copies ciphertext. Decrypted values are never cached.

use std::fmt;
use std::path::{Path, PathBuf};

use aes_gcm::{AeadInPlace as _, Aes256Gcm, KeyInit as _};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use orca_model::id::ClusterId;
use orca_model::limit::SECRET_LENGTH_MAX;
use orca_model::secret::{
    Ciphertext, DataKeyId, NodeSealedValue, OpaqueBytes, Scope, SealedDataKey, SealedRoot, SealedValue,
    SealingPublicKey, SecretName,
};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::identity::file::{self, PrivateFileError};
use orca_wire::identity::{SealError, SealingKey, seal};
use zeroize::Zeroizing;

use crate::config::UnsealSource;

/// The variable that may hold the unseal key instead of a file.
pub const UNSEAL_KEY_VARIABLE: &str = "ORCA_UNSEAL_KEY";

const KEY_LENGTH: usize = 32;
const NONCE_LENGTH: usize = 12;
const TAG_LENGTH: usize = 16;

/// The name under which the key of the certificate authority is sealed.
const CA_KEY_NAME: &str = "authority";

/// A decrypted secret, overwritten on drop. It has no `Debug`, `Display` or `Serialize`, so that it cannot leak into a
/// log or message by mistake.
#[expect(missing_debug_implementations, reason = "an opened secret must not be printed")]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    pub fn new(bytes: Vec<u8>) -> Secret {
        Secret(Zeroizing::new(bytes))
    }

    /// The only accessor for the bytes. Search for its callers to audit the use of secrets.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl From<Zeroizing<Vec<u8>>> for Secret {
    fn from(bytes: Zeroizing<Vec<u8>>) -> Secret {
        Secret(bytes)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    #[error(
        "the unseal key in {origin} is not the one that sealed this cluster's secrets; restore the key that was \
         generated when the cluster was created"
    )]
    WrongUnsealKey { origin: UnsealKeyOrigin },
    #[error(
        "the unseal key {} is missing, and without it no secret can be decrypted; restore it from your backup, or set \
         it in {UNSEAL_KEY_VARIABLE}", path.display()
    )]
    UnsealKeyMissing { path: PathBuf },
    #[error("the unseal key in {origin} is not {KEY_LENGTH} bytes in base64 or in hexadecimal digits")]
    MalformedUnsealKey { origin: UnsealKeyOrigin },
    #[error(
        "the unseal key {} would be inside the data directory {}, so every copy of the data would contain its own \
         key; choose another location", path.display(), data.display()
    )]
    UnsealKeyInData { path: PathBuf, data: PathBuf },
    #[error("`root_key` in the recovery file is not the key of this cluster; use the file that this cluster wrote")]
    WrongRootKey,
    #[error(transparent)]
    File(PrivateFileError),
    #[error("data key {key} cannot be decrypted: it is corrupt, or belongs to another cluster")]
    DataKey { key: DataKeyId },
    #[error("data key {key}, with which secret {name} is encrypted, no longer exists")]
    NoKey { key: DataKeyId, name: SecretName },
    #[error("{description} cannot be decrypted: it is corrupt, or was encrypted for a different secret")]
    Value { description: String },
    #[error("data key {key} does not belong to {description}")]
    DataKeyMismatch { key: DataKeyId, description: String },
    #[error("a secret can have at most {SECRET_LENGTH_MAX} bytes, but this one has {0}; keep large data in a volume")]
    TooLong(usize),
}

/// The origin of an unseal key, for use in messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnsealKeyOrigin {
    File(PathBuf),
    Variable,
    /// The server's own sealing key, to which the root key was sealed when it joined.
    Server,
}

impl fmt::Display for UnsealKeyOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnsealKeyOrigin::File(path) => write!(f, "{}", path.display()),
            UnsealKeyOrigin::Variable => f.write_str(UNSEAL_KEY_VARIABLE),
            UnsealKeyOrigin::Server => f.write_str("the sealing key of this server"),
        }
    }
}

/// The key that is stored outside the data directory. Decrypting secrets requires both the key and the data.
pub struct UnsealKey {
    key: Key,
    origin: UnsealKeyOrigin,
}

impl UnsealKey {
    /// Generates a key in a new file when the cluster is created. The file must be outside `data`.
    pub fn create(path: &Path, data: &Path) -> Result<UnsealKey, VaultError> {
        if absolute_path(path).starts_with(absolute_path(data)) {
            return Err(VaultError::UnsealKeyInData { path: path.to_owned(), data: data.to_owned() });
        }

        let key = Key::random();
        let text = Zeroizing::new(STANDARD.encode(*key.0) + "\n");
        file::create(path, text.as_bytes()).map_err(VaultError::File)?;
        Ok(UnsealKey { key, origin: UnsealKeyOrigin::File(path.to_owned()) })
    }

    /// Loads the key of an existing cluster.
    pub fn from_source(source: &UnsealSource) -> Result<UnsealKey, VaultError> {
        match source {
            UnsealSource::File(path) => UnsealKey::load(path),
            UnsealSource::Variable(value) => UnsealKey::from_variable(value),
        }
    }

    pub fn load(path: &Path) -> Result<UnsealKey, VaultError> {
        let text = file::read(path).map_err(|error| match error {
            PrivateFileError::Missing { path } => VaultError::UnsealKeyMissing { path },
            other => VaultError::File(other),
        })?;
        UnsealKey::parse(&text, UnsealKeyOrigin::File(path.to_owned()))
    }

    /// Parses the value of [`UNSEAL_KEY_VARIABLE`].
    pub fn from_variable(value: &str) -> Result<UnsealKey, VaultError> {
        UnsealKey::parse(value.as_bytes(), UnsealKeyOrigin::Variable)
    }

    pub fn origin(&self) -> &UnsealKeyOrigin {
        &self.origin
    }

    fn parse(text: &[u8], origin: UnsealKeyOrigin) -> Result<UnsealKey, VaultError> {
        let text = text.trim_ascii();
        let decoded = match text.len() {
            64 => decode_hex(text),
            _ => STANDARD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok().map(Zeroizing::new),
        };
        match decoded.and_then(|bytes| Key::from_bytes(&bytes)) {
            Some(key) => Ok(UnsealKey { key, origin }),
            None => Err(VaultError::MalformedUnsealKey { origin }),
        }
    }
}

fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

impl fmt::Debug for UnsealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsealKey").field("origin", &self.origin).finish_non_exhaustive()
    }
}

/// The context that a sealed value is bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealContext<'a> {
    pub scope: Scope,
    pub name: &'a str,
    /// The value's version; see [`SealedValue::version`].
    pub version: u32,
}

impl<'a> SealContext<'a> {
    pub fn secret(name: &'a SecretName, version: u32) -> SealContext<'a> {
        SealContext { scope: name.scope(), name: name.name(), version }
    }

    /// A key that belongs to the cluster, such as a [private key of the edge](orca_model::certificate::KeyName).
    pub fn key(name: &'a str, version: u32) -> SealContext<'a> {
        SealContext { scope: Scope::Cluster, name, version }
    }

    /// The key of the cluster's certificate authority.
    pub fn authority(version: u32) -> SealContext<'static> {
        SealContext { scope: Scope::Cluster, name: CA_KEY_NAME, version }
    }
}

impl fmt::Display for SealContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "secret {}/{} version {}", self.scope, self.name, self.version)
    }
}

/// Holds the decrypted root key of one cluster.
pub struct Vault {
    cluster: ClusterId,
    root: Key,
    root_version: u32,
}

impl Vault {
    /// Generates a root key when the cluster is created.
    pub fn create(cluster: ClusterId, unseal: &UnsealKey) -> (Vault, SealedRoot) {
        let vault = Vault { cluster, root: Key::random(), root_version: 1 };
        let sealed = vault.sealed_root(unseal);
        (vault, sealed)
    }

    pub fn open(cluster: ClusterId, unseal: &UnsealKey, sealed: &SealedRoot) -> Result<Vault, VaultError> {
        let associated_data = root_associated_data(cluster, sealed.version);
        let root = unseal.key.open(&associated_data, &sealed.key).and_then(|bytes| Key::from_bytes(&bytes));
        match root {
            Some(root) => Ok(Vault { cluster, root, root_version: sealed.version }),
            None => Err(VaultError::WrongUnsealKey { origin: unseal.origin.clone() }),
        }
    }

    /// Opens the vault on a server that joined, with the root key that was [sealed to it](Vault::seal_root_to).
    pub fn open_with_sealing_key(
        cluster: ClusterId,
        key: &SealingKey,
        version: u32,
        sealed: &NodeSealedValue,
    ) -> Result<Vault, VaultError> {
        let root = key.open(server_associated_data(cluster, version).as_bytes(), sealed).ok();
        match root.and_then(|bytes| Key::from_bytes(&bytes)) {
            Some(root) => Ok(Vault { cluster, root, root_version: version }),
            None => Err(VaultError::WrongUnsealKey { origin: UnsealKeyOrigin::Server }),
        }
    }

    /// Opens the vault with an [exported](Vault::export_root) root key, which must decrypt a data key of the state.
    pub fn open_with_root(cluster: ClusterId, version: u32, root: &str, state: &State) -> Result<Vault, VaultError> {
        let bytes = Zeroizing::new(STANDARD.decode(root.trim()).unwrap_or_default());
        let root = Key::from_bytes(&bytes).ok_or(VaultError::WrongRootKey)?;

        let vault = Vault { cluster, root, root_version: version };
        let is_valid = state.data_keys.values().any(|record| vault.data_key(&record.key).is_ok());
        if is_valid { Ok(vault) } else { Err(VaultError::WrongRootKey) }
    }

    /// The root key in base64, for a recovery file. With a backup of the state, it decrypts every secret.
    pub fn export_root(&self) -> Zeroizing<String> {
        Zeroizing::new(STANDARD.encode(*self.root.0))
    }

    /// The root key, sealed to another server of the cluster.
    pub fn seal_root_to(&self, server: &SealingPublicKey) -> Result<NodeSealedValue, SealError> {
        seal(server, server_associated_data(self.cluster, self.root_version).as_bytes(), &*self.root.0)
    }

    /// The root key, sealed with another unseal key for the same cluster.
    pub fn sealed_root(&self, unseal: &UnsealKey) -> SealedRoot {
        let key = unseal.key.seal(&root_associated_data(self.cluster, self.root_version), &*self.root.0);
        SealedRoot { version: self.root_version, key }
    }

    /// `version` counts up from 1 for each scope. Reusing one would let old values open under a new key's name, so
    /// [`State`](orca_cluster) refuses it.
    pub fn new_data_key(&self, scope: Scope, version: u32, now: Timestamp) -> SealedDataKey {
        let id = DataKeyId { scope, version };
        let key = self.root.seal(&self.data_key_associated_data(&id, self.root_version), &*Key::random().0);
        SealedDataKey { id, root: self.root_version, created: now, key }
    }

    pub fn seal(
        &self,
        key: &SealedDataKey,
        context: &SealContext<'_>,
        secret: &Secret,
    ) -> Result<SealedValue, VaultError> {
        if secret.0.len() > SECRET_LENGTH_MAX {
            return Err(VaultError::TooLong(secret.0.len()));
        }
        if key.id.scope != context.scope {
            return Err(VaultError::DataKeyMismatch { key: key.id.clone(), description: context.to_string() });
        }

        let value = self.data_key(key)?.seal(&self.value_associated_data(context, &key.id), secret.expose());
        Ok(SealedValue { key: key.id.clone(), version: context.version, value })
    }

    /// Decrypts the secret with this full name. Returns `None` if the secret or its data key does not exist.
    pub fn open_secret(&self, state: &State, name: &SecretName) -> Result<Option<Secret>, VaultError> {
        let Some(record) = state.secrets.get(name) else { return Ok(None) };
        self.open_secret_value(state, name, &record.value)
    }

    /// Decrypts the current or the previous value of a secret. Returns `None` if its data key does not exist.
    pub fn open_secret_value(
        &self,
        state: &State,
        name: &SecretName,
        value: &SealedValue,
    ) -> Result<Option<Secret>, VaultError> {
        self.open_stored(state, &SealContext::secret(name, value.version), value)
    }

    /// Decrypts a value that was sealed with [`SealContext::key`]. Returns `None` if its data key does not exist.
    pub fn open_key(&self, state: &State, name: &str, sealed: &SealedValue) -> Result<Option<Secret>, VaultError> {
        self.open_stored(state, &SealContext::key(name, sealed.version), sealed)
    }

    fn open_stored(
        &self,
        state: &State,
        context: &SealContext<'_>,
        sealed: &SealedValue,
    ) -> Result<Option<Secret>, VaultError> {
        state.data_keys.get(&sealed.key).map(|record| self.open_value(&record.key, context, sealed)).transpose()
    }

    pub fn open_value(
        &self,
        key: &SealedDataKey,
        context: &SealContext<'_>,
        sealed: &SealedValue,
    ) -> Result<Secret, VaultError> {
        if key.id != sealed.key {
            return Err(VaultError::DataKeyMismatch { key: key.id.clone(), description: context.to_string() });
        }

        let opened = self.data_key(key)?.open(&self.value_associated_data(context, &key.id), &sealed.value);
        opened.map(Secret).ok_or_else(|| VaultError::Value { description: context.to_string() })
    }

    /// A digest of a value of this secret, which cannot be computed without the root key. That key outlives the rotation
    /// of data keys and a recovery.
    pub fn digest(&self, name: &SecretName, value: &[u8]) -> OpaqueBytes {
        let root = hmac::Key::new(hmac::HMAC_SHA256, &*self.root.0);
        let derived = hmac::sign(&root, format!("orca.v1|input-digest|{name}").as_bytes());
        let key = hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref());
        OpaqueBytes(hmac::sign(&key, value).as_ref().to_vec())
    }

    /// Re-encrypts one secret's value from its old data key to a new one.
    pub fn reseal(
        &self,
        old: &SealedDataKey,
        new: &SealedDataKey,
        context: &SealContext<'_>,
        sealed: &SealedValue,
    ) -> Result<SealedValue, VaultError> {
        self.seal(new, context, &self.open_value(old, context, sealed)?)
    }

    fn data_key(&self, sealed: &SealedDataKey) -> Result<Key, VaultError> {
        let associated_data = self.data_key_associated_data(&sealed.id, sealed.root);
        let key = self.root.open(&associated_data, &sealed.key).and_then(|bytes| Key::from_bytes(&bytes));
        key.ok_or_else(|| VaultError::DataKey { key: sealed.id.clone() })
    }

    fn data_key_associated_data(&self, id: &DataKeyId, root: u32) -> String {
        format!("orca.v1|{}|data-key|{id}|{root}", self.cluster)
    }

    /// No part can contain a `|`, so distinct contexts have distinct texts.
    fn value_associated_data(&self, context: &SealContext<'_>, key: &DataKeyId) -> String {
        let SealContext { scope, name, version } = context;
        format!("orca.v1|{}|{scope}|{name}|{version}|{key}", self.cluster)
    }
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault")
            .field("cluster", &self.cluster)
            .field("root_version", &self.root_version)
            .finish_non_exhaustive()
    }
}

fn root_associated_data(cluster: ClusterId, version: u32) -> String {
    format!("orca.v1|{cluster}|root-key|{version}")
}

fn server_associated_data(cluster: ClusterId, version: u32) -> String {
    format!("orca.root.v1|{cluster}|{version}")
}

/// An AES-256 key.
struct Key(Zeroizing<[u8; KEY_LENGTH]>);

impl Key {
    fn random() -> Key {
        let mut bytes = Zeroizing::new([0; KEY_LENGTH]);
        aws_lc_rs::rand::fill(&mut *bytes).expect("the operating system gives random bytes");
        Key(bytes)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Key> {
        Some(Key(Zeroizing::new(bytes.try_into().ok()?)))
    }

    fn cipher(&self) -> Aes256Gcm {
        Aes256Gcm::new_from_slice(&*self.0).expect("the length of an AES-256 key")
    }

    fn seal(&self, associated_data: &str, plaintext: &[u8]) -> Ciphertext {
        let mut nonce = [0; NONCE_LENGTH];
        aws_lc_rs::rand::fill(&mut nonce).expect("the operating system gives random bytes");

        // Encrypted in place, so no copy of the plaintext is left behind.
        let mut bytes = Zeroizing::new(Vec::with_capacity(plaintext.len() + TAG_LENGTH));
        bytes.extend_from_slice(plaintext);
        let tag = self
            .cipher()
            .encrypt_in_place_detached(&nonce.into(), associated_data.as_bytes(), bytes.as_mut_slice())
            .expect("a secret is shorter than AES-GCM's limit of 64 GiB");
        bytes.extend(tag);
        Ciphertext { nonce: OpaqueBytes(nonce.to_vec()), bytes: OpaqueBytes(std::mem::take(&mut *bytes)) }
    }

    fn open(&self, associated_data: &str, sealed: &Ciphertext) -> Option<Zeroizing<Vec<u8>>> {
        let nonce: [u8; NONCE_LENGTH] = sealed.nonce.0.as_slice().try_into().ok()?;
        let (ciphertext, &tag) = sealed.bytes.0.split_last_chunk::<TAG_LENGTH>()?;
        let mut bytes = Zeroizing::new(ciphertext.to_vec());
        self.cipher()
            .decrypt_in_place_detached(&nonce.into(), associated_data.as_bytes(), bytes.as_mut_slice(), &tag.into())
            .ok()?;
        Some(bytes)
    }
}

/// Decodes into a buffer that is overwritten on drop, also after an error.
fn decode_hex(text: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(vec![0; text.len() / 2]);
    hex::decode_to_slice(text, &mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use orca_model::id::Label;

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);
    const NOW: Timestamp = Timestamp(1_000);

    fn unseal(byte: u8) -> UnsealKey {
        UnsealKey { key: Key(Zeroizing::new([byte; KEY_LENGTH])), origin: UnsealKeyOrigin::Variable }
    }

    fn project(name: &str) -> Scope {
        Scope::Project(Label::new(name).unwrap())
    }

    fn ciphertext(nonce: u8, base64: &str) -> Ciphertext {
        Ciphertext { nonce: OpaqueBytes(vec![nonce; 12]), bytes: OpaqueBytes(STANDARD.decode(base64).unwrap()) }
    }

    /// The ciphertexts come from an independent AES-256-GCM implementation. They pin the nonce length, the position of
    /// the tag and the associated data of all three layers.
    #[test]
    fn a_fixed_stored_value_opens() {
        let id = DataKeyId { scope: project("web"), version: 1 };
        let root = ciphertext(4, "7aNZQpu6uUulTpy+kleugHca66UuLuc2yYH/v8E6uRdL3kdBAK/iTW8zTPP+AaIS");
        let key = ciphertext(5, "K1NtDqN+NUhjUdr7TKI11aiIdt0Ivbd2CsIuLnW/Cw6RbczZxl/pLH/Qq1UskNz7");
        let value = ciphertext(6, "21mAL56xbzP60d5lz68DvRsJLN2ww5+rl2hfhTYv6IwFPw==");

        let vault = Vault::open(CLUSTER, &unseal(1), &SealedRoot { version: 1, key: root }).unwrap();
        let key = SealedDataKey { id: id.clone(), root: 1, created: NOW, key };
        let name: SecretName = "web/DB_URL".parse().unwrap();
        let opened =
            vault.open_value(&key, &SealContext::secret(&name, 1), &SealedValue { key: id, version: 1, value });
        assert_eq!(opened.unwrap().expose(), b"postgres://db/shop");
    }

    #[test]
    fn a_secret_opens_after_a_restart_and_is_not_stored_in_plaintext() {
        let (vault, root) = Vault::create(CLUSTER, &unseal(1));
        let key = vault.new_data_key(project("web"), 1, NOW);
        let name: SecretName = "web/DB_URL".parse().unwrap();
        let context = SealContext::secret(&name, 1);
        let sealed = vault.seal(&key, &context, &Secret::new(b"ORCA-CANARY".to_vec())).unwrap();

        let stored = serde_json::to_string(&(&root, &key, &sealed)).unwrap();
        assert!(!stored.contains("CANARY") && !stored.contains(&STANDARD.encode("ORCA-CANARY")));
        let (root, key, sealed): (SealedRoot, SealedDataKey, SealedValue) = serde_json::from_str(&stored).unwrap();
        let vault = Vault::open(CLUSTER, &unseal(1), &root).unwrap();
        assert_eq!(vault.open_value(&key, &context, &sealed).unwrap().expose(), b"ORCA-CANARY");

        let again = vault.seal(&key, &context, &Secret::new(b"ORCA-CANARY".to_vec())).unwrap();
        assert_ne!(again.value.bytes, sealed.value.bytes, "sealing a value twice gives different ciphertexts");
    }

    #[test]
    fn a_sealed_value_opens_only_in_its_own_context() {
        let (vault, _) = Vault::create(CLUSTER, &unseal(1));
        let (other_vault, _) = Vault::create(CLUSTER, &unseal(1));
        let other_cluster = Vault { cluster: ClusterId(8), root: Key(vault.root.0.clone()), root_version: 1 };

        // The cases include every pair of contexts that differs in one or more parts.
        let mut cases = Vec::new();
        for scope in [Scope::Cluster, Scope::Global, project("web"), project("api")] {
            for key_version in [1, 2] {
                let key = vault.new_data_key(scope.clone(), key_version, NOW);
                for name in ["A", "B", CA_KEY_NAME] {
                    for version in [1, 2] {
                        let context = SealContext { scope: scope.clone(), name, version };
                        let secret = Secret::new(format!("{context} {key_version}").into_bytes());
                        let sealed = vault.seal(&key, &context, &secret).unwrap();
                        assert_eq!(vault.open_value(&key, &context, &sealed).unwrap().expose(), secret.expose());
                        assert!(other_vault.open_value(&key, &context, &sealed).is_err());
                        assert!(other_cluster.open_value(&key, &context, &sealed).is_err());
                        cases.push((key.clone(), context, sealed));
                    }
                }
            }
        }

        for (context_index, (key, context, _)) in cases.iter().enumerate() {
            for (value_index, (_, _, sealed)) in cases.iter().enumerate() {
                if context_index == value_index {
                    continue;
                }
                assert!(vault.open_value(key, context, sealed).is_err(), "{sealed:?} opened as {context}");
                // The same with a forged, matching ID.
                let forged = SealedValue { key: key.id.clone(), version: context.version, value: sealed.value.clone() };
                assert!(vault.open_value(key, context, &forged).is_err(), "{sealed:?} opened as {context}");
            }
        }
    }

    #[test]
    fn a_corrupt_or_relabelled_key_or_value_does_not_open() {
        let (vault, root) = Vault::create(CLUSTER, &unseal(1));
        let key = vault.new_data_key(project("web"), 1, NOW);
        let name: SecretName = "web/A".parse().unwrap();
        let context = SealContext::secret(&name, 1);
        let sealed = vault.seal(&key, &context, &Secret::new(b"value".to_vec())).unwrap();
        for at in 0..sealed.value.bytes.0.len() {
            let mut corrupt = sealed.clone();
            corrupt.value.bytes.0[at] ^= 1;
            assert!(vault.open_value(&key, &context, &corrupt).is_err());
            corrupt.value.bytes.0.truncate(at);
            assert!(vault.open_value(&key, &context, &corrupt).is_err());
        }

        let relabelled = SealedDataKey { id: DataKeyId { scope: project("api"), version: 1 }, ..key.clone() };
        let other_name: SecretName = "api/A".parse().unwrap();
        assert!(matches!(
            vault.seal(&relabelled, &SealContext::secret(&other_name, 1), &Secret::new(vec![])),
            Err(VaultError::DataKey { .. })
        ));
        assert!(matches!(
            vault.seal(&key, &SealContext::secret(&other_name, 1), &Secret::new(vec![])),
            Err(VaultError::DataKeyMismatch { .. })
        ));

        assert!(Vault::open(CLUSTER, &unseal(1), &SealedRoot { version: 2, ..root.clone() }).is_err());
        assert!(Vault::open(ClusterId(8), &unseal(1), &root).is_err());
        let long = Secret::new(vec![0; SECRET_LENGTH_MAX + 1]);
        assert!(matches!(vault.seal(&key, &context, &long), Err(VaultError::TooLong(_))));
    }

    #[test]
    fn a_resealed_value_opens_under_the_new_key_and_no_longer_under_the_old() {
        let (vault, _) = Vault::create(CLUSTER, &unseal(1));
        let [old, new] = [1, 2].map(|version| vault.new_data_key(Scope::Global, version, NOW));
        let name: SecretName = "A".parse().unwrap();
        let context = SealContext::secret(&name, 3);
        let value = vault.seal(&old, &context, &Secret::new(b"value".into())).unwrap();
        let resealed = vault.reseal(&old, &new, &context, &value).unwrap();
        assert_eq!((&resealed.key, resealed.version), (&new.id, 3));
        assert_eq!(vault.open_value(&new, &context, &resealed).unwrap().expose(), b"value");
        assert!(vault.open_value(&old, &context, &resealed).is_err());
    }

    #[test]
    fn the_ca_key_is_sealed_like_a_secret() {
        let (vault, _) = Vault::create(CLUSTER, &unseal(1));
        let key = vault.new_data_key(Scope::Cluster, 1, NOW);
        let authority = orca_wire::identity::CertificateAuthority::create(CLUSTER, NOW);
        let sealed = vault.seal(&key, &SealContext::authority(1), &authority.key().into()).unwrap();
        let opened = vault.open_value(&key, &SealContext::authority(1), &sealed).unwrap();
        let again = orca_wire::identity::CertificateAuthority::open(authority.certificate(), opened.expose()).unwrap();
        assert_eq!(again.fingerprint(), authority.fingerprint());
    }

    #[test]
    fn a_wrong_unseal_key_is_reported_with_its_origin() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let path = directory.path().join("unseal.key");
        let created = UnsealKey::create(&path, &data).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let (_, root) = Vault::create(CLUSTER, &created);
        Vault::open(CLUSTER, &UnsealKey::load(&path).unwrap(), &root).unwrap();

        assert!(matches!(UnsealKey::create(&path, &data), Err(VaultError::File(PrivateFileError::Exists { .. }))));
        std::fs::remove_file(&path).unwrap();
        assert!(matches!(UnsealKey::load(&path), Err(VaultError::UnsealKeyMissing { .. })));
        let other = UnsealKey::create(&path, &data).unwrap();
        let text = Vault::open(CLUSTER, &other, &root).unwrap_err().to_string();
        assert!(text.contains(path.to_str().unwrap()), "{text}");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(UnsealKey::load(&path), Err(VaultError::File(PrivateFileError::ReadableByOthers { .. }))));

        let inside = UnsealKey::create(&data.join("unseal.key"), &data);
        assert!(matches!(inside, Err(VaultError::UnsealKeyInData { .. })));
    }

    #[test]
    fn the_variable_may_hold_the_key_in_base64_or_hexadecimal() {
        let (_, root) = Vault::create(CLUSTER, &unseal(0xab));
        for text in ["ab".repeat(32), "AB".repeat(32), STANDARD.encode([0xab; 32]), URL_SAFE_NO_PAD.encode([0xab; 32])]
        {
            Vault::open(CLUSTER, &UnsealKey::from_variable(&format!("{text}\n")).unwrap(), &root).unwrap();
        }
        for text in ["", "ab", &"zz".repeat(32), &STANDARD.encode([0xab; 31]), &"ab".repeat(33)] {
            assert!(matches!(UnsealKey::from_variable(text), Err(VaultError::MalformedUnsealKey { .. })), "{text}");
        }
    }

    #[test]
    fn the_root_key_can_be_sealed_with_another_unseal_key() {
        let (vault, _) = Vault::create(CLUSTER, &unseal(1));
        let key = vault.new_data_key(Scope::Global, 1, NOW);
        let name: SecretName = "A".parse().unwrap();
        let sealed = vault.seal(&key, &SealContext::secret(&name, 1), &Secret::new(b"x".to_vec())).unwrap();
        let root = vault.sealed_root(&unseal(2));
        assert!(Vault::open(CLUSTER, &unseal(1), &root).is_err());
        let vault = Vault::open(CLUSTER, &unseal(2), &root).unwrap();
        assert_eq!(vault.open_value(&key, &SealContext::secret(&name, 1), &sealed).unwrap().expose(), b"x");
    }
}
