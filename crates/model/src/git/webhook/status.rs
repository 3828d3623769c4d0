//! Whether a webhook reports its results to the Git host as commit statuses, and with which token.

use serde::{Deserialize, Serialize};

use super::Webhook;
use crate::git::repo::Scheme;
use crate::secret::SecretName;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StatusReporting {
    /// Uses the token with which the repository is read. A host that refuses it causes no error.
    #[default]
    Automatic,
    /// Uses the token in this secret.
    Credential(SecretName),
    Off,
}

impl StatusReporting {
    pub fn is_automatic(&self) -> bool {
        *self == StatusReporting::Automatic
    }

    pub fn credential(&self) -> Option<&SecretName> {
        match self {
            StatusReporting::Credential(name) => Some(name),
            StatusReporting::Automatic | StatusReporting::Off => None,
        }
    }
}

impl Webhook {
    /// The secret with the token for commit statuses, if the webhook reports them.
    pub fn status_credential(&self) -> Option<&SecretName> {
        match &self.status_reporting {
            // The credential of an SSH URL is a private key.
            StatusReporting::Automatic => self.credential.as_ref().filter(|_| self.repo.scheme() != Scheme::Ssh),
            StatusReporting::Credential(name) => Some(name),
            StatusReporting::Off => None,
        }
    }
}
