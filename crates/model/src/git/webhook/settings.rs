//! The settings of a webhook that can be changed without creating a new one, so that its URL and secret stay valid at
//! the Git host.
//!
//! An *infra* webhook deploys the project files in its repository.

use serde::{Deserialize, Serialize};

use super::{Progress, Webhook, WebhookTarget};
use crate::git::repo::{Branch, Repo};
use crate::secret::{Role, SecretName};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookSettings {
    pub repo: Repo,
    pub branch: Branch,
    /// The directory with the projects. Only an infra webhook has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The secret with which a private repository is read. Only an infra webhook has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<SecretName>,
    pub role: Role,
}

impl Webhook {
    /// Whether both deploy the same files.
    pub fn has_source_of(&self, other: &Webhook) -> bool {
        (&self.repo, &self.branch, &self.target) == (&other.repo, &other.branch, &other.target)
    }

    /// The webhook with these settings. The commits of another source say nothing about the new one, so they are
    /// forgotten. The delivery IDs are kept, because the secret that signed them is still valid.
    pub fn with_settings(&self, settings: WebhookSettings) -> Webhook {
        let WebhookSettings { repo, branch, path, credential, role } = settings;
        let mut edited = Webhook { repo, branch, credential, role, ..self.clone() };
        if let WebhookTarget::Infra { path: directory } = &mut edited.target {
            *directory = path;
        }
        if !edited.has_source_of(self) {
            edited.progress = Progress { deliveries: self.progress.deliveries.clone(), ..Progress::default() };
        }
        edited
    }
}
