//! `[service.build]`: the instructions for building the image of a service from source code.
//!
//! The image of such a service is named after a fingerprint of its source. A change of the source is therefore an
//! ordinary change of the image, and a stored revision needs no source code to run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};
use crate::git::repo::{Branch, Repo};

/// The placeholder image name of a service with a build, from parsing until the deploy has determined the real name.
pub const PLACEHOLDER_IMAGE: &str = "unbuilt.orca.invalid/image";

/// The source and the options of an image build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildSpec {
    /// The build context, relative to the service file or to the root of `repo`.
    pub path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repo: Option<BuildRepo>,
    /// Relative to the context. The default is `Dockerfile` if it exists, and otherwise a generated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile: Option<String>,
    /// The text of the Dockerfile, in place of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile_inline: Option<String>,
    /// The stage of a multi-stage Dockerfile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub args: SortedMap<String, String>,
    /// The name of an Orca secret for each BuildKit secret ID.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub secrets: SortedMap<String, String>,
    pub timeout: Duration,
}

/// The Git repository that a server checks out for a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildRepo {
    pub url: Repo,
    /// A branch, or else a tag or the ID of a commit.
    pub branch: Branch,
    /// The name of the secret with which a private repository is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
}

impl BuildSpec {
    /// Enough for a first build of a large application on a small server.
    pub const TIMEOUT: Duration = Duration::from_secs(1800);
    /// A build that takes longer belongs in CI.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(6 * 3600);

    pub fn credential(&self) -> Option<&str> {
        self.repo.as_ref()?.credential.as_deref()
    }

    /// The names of the secrets that the build and its checkout need.
    pub fn secret_names(&self) -> SortedSet<&str> {
        self.secrets.values().map(String::as_str).chain(self.credential()).collect()
    }
}

impl Default for BuildSpec {
    fn default() -> BuildSpec {
        BuildSpec {
            path: ".".to_owned(),
            repo: None,
            dockerfile: None,
            dockerfile_inline: None,
            target: None,
            args: SortedMap::new(),
            secrets: SortedMap::new(),
            timeout: BuildSpec::TIMEOUT,
        }
    }
}
