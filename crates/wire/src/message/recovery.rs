//! The content of a recovery file: everything besides the repository that restores a cluster.

use std::fmt;

use orca_model::backup::spec::Repository;
use orca_model::id::ClusterId;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The format of recovery files that this release writes, and the newest that it reads.
pub const RECOVERY_FILE_VERSION: u32 = 1;

/// The field names are the keys of the file. An operator who has only the two keys can omit the optional ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryFile {
    pub version: u32,
    /// The cluster's name.
    pub cluster: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The restic host names of the cluster's [incarnations](orca_model::backup::incarnation), oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incarnations: Vec<String>,
    pub repository: Repository,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<KeyText>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<KeyText>,
    pub repository_key: KeyText,
    /// The key that the unseal key decrypts, in base64. Unlike the unseal key, every server has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_key: Option<KeyText>,
    /// The alternative to `root_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unseal_key: Option<KeyText>,
}

/// A key that is never logged, and is overwritten on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct KeyText(Zeroizing<String>);

impl RecoveryFile {
    /// The restic host names of the original cluster and of its incarnations.
    pub fn backup_hosts(&self) -> Vec<String> {
        std::iter::once(&self.cluster).chain(&self.incarnations).cloned().collect()
    }
}

impl KeyText {
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for KeyText {
    fn from(text: String) -> KeyText {
        KeyText(Zeroizing::new(text))
    }
}

impl From<KeyText> for String {
    fn from(key: KeyText) -> String {
        key.expose().to_owned()
    }
}

impl fmt::Debug for KeyText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyText")
    }
}
