//! Messages that build an image on a node. The leader relays between the client and the node:
//!
//! ```text
//!   client:  BuildRequest                   file contents
//!   leader:               Started, Missing                Log ... Done
//! ```
//!
//! The leader skips to `Done` if the cluster has the image. If the source is a Git repository, the leader checks it
//! out, and the client sends no files. The contents of the missing files are raw bytes without separators, because the
//! manifest has their sizes.

use std::fmt;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::image::access::ImageUser;
use orca_model::image::build::Manifest;
use orca_model::image::registry::RegistryLogin;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_model::spec::{BuildSpec, Placement, Source};
use serde::{Deserialize, Serialize};

use super::refused::Refused;

/// The longest pause in the transfer of files.
pub const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BuildRequest {
    pub service: ServiceName,
    pub spec: BuildSpec,
    pub placement: Placement,
    /// Absent if the source is a repository.
    pub manifest: Option<Manifest>,
    /// Only determine the image's name and whether the cluster has it.
    pub dry_run: bool,
    /// Build without the cache, even if the cluster has the image. The new image takes its name.
    #[serde(default)]
    pub rebuild: bool,
    /// `[gitops] allow_hosts` of the settings that are deployed with this build. Only an admin's list has an effect.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub allow_hosts: SortedSet<String>,
    /// The path of a component in the last stage. The build then produces a module instead of an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
}

/// From the leader to the client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildMessage {
    Started {
        node: String,
    },
    /// The client sends the contents of these files, in this order.
    Missing {
        paths: Vec<String>,
    },
    Log {
        line: String,
    },
    Done(BuildResult),
    /// Encoded like the response of the same name, which any server on the way may send.
    Refused(Box<Refused>),
}

/// The result of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildResult {
    /// For a module, the fingerprint of its source.
    pub image: String,
    /// The digest of a module. It is a placeholder while the build is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    pub outcome: BuildOutcome,
    /// Present if the source is a repository.
    pub commit: Option<String>,
    /// The warnings about files that the server checked out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl BuildResult {
    pub fn apply_to(&self, source: &mut Source) {
        source.set_build_result(&self.image, self.module.as_deref());
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildOutcome {
    Built,
    /// The cluster already had the image.
    Unchanged,
    /// The result of a dry run for an image that the cluster lacks.
    Needed,
}

/// A request from the leader to a node that builds images.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildRpc {
    /// The response is a [`NodeMessage::Ready`] or a [`NodeMessage::Failed`].
    Check,
    /// Starts like `Check`. A node that is ready then receives a [`Job`], and sends [`NodeMessage`]s.
    Run,
    /// The response is a [`BuildsCleaned`].
    Cleanup(BuildCleanup),
}

/// The input of a build, which the leader sends to a node that is ready.
#[derive(Clone, Serialize, Deserialize)]
pub struct Job {
    pub service: ServiceName,
    pub image: String,
    pub spec: BuildSpec,
    pub manifest: Manifest,
    /// Plaintext values, by BuildKit ID.
    pub secrets: SortedMap<String, OpaqueBytes>,
    /// The logins that `[[registry]]` grants to the project, by host.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub logins: SortedMap<String, RegistryLogin>,
    /// The plaintext passwords of those logins.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub login_passwords: SortedMap<SecretName, OpaqueBytes>,
    /// The caller may grant host access, so the build may use the node's registry logins and download with `ADD`.
    pub may_reach_host: bool,
    /// See [`BuildRequest::rebuild`].
    #[serde(default)]
    pub rebuild: bool,
    /// The owner of the image, whose access also limits the images that the Dockerfile may name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_user: Option<ImageUser>,
    /// See [`BuildRequest::module`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("image", &self.image).finish_non_exhaustive()
    }
}

/// From the node to the leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeMessage {
    /// The node has a `docker` program that can use BuildKit.
    Ready,
    Missing {
        paths: Vec<String>,
    },
    Log {
        line: String,
    },
    Done,
    /// Replaces `Done` in the build of a module. The component follows as raw bytes.
    Module {
        size: u64,
    },
    Failed {
        reason: String,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BuildCleanup {
    /// The services whose contexts are kept.
    pub keep: SortedSet<ServiceName>,
    /// Cache records and contexts that were used more recently are kept too.
    pub age_min: Duration,
    pub dry_run: bool,
}

/// The bytes that a cleanup freed, and its errors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildsCleaned {
    pub bytes: u64,
    pub errors: Vec<String>,
}
