//! The projects that may run an image.
//!
//! All projects share a node's engine, in which an image has many names: tags, digests and prefixes of its ID. Access
//! therefore belongs to the image and not to a name. Each node records the owners of its images, and a revision that has
//! recorded an image's digest keeps its access.

use serde::{Deserialize, Serialize};

use super::build::image_name_component;
use super::registry::{DOCKER_HUB, registry_host};
use super::{ImageAccess, LocalImage, is_sha256};
use crate::collections::SortedSet;
use crate::id::Label;

/// The start of the tags in which a node records its images.
pub const MARKER_PREFIX: &str = "orca.invalid/";

/// The project for which a node resolves an image name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUser {
    /// For a preview, its original.
    pub project: Label,
    /// The digests and content IDs of images that the project already runs.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub digests: SortedSet<String>,
}

impl ImageUser {
    /// Whether the image is shared, or the project owns it or already runs it.
    pub fn may_use(&self, image: &LocalImage) -> bool {
        let is_allowed = match &image.access {
            ImageAccess::Shared => true,
            ImageAccess::Restricted(owners) => owners.contains(&image_name_component(&self.project)),
        };
        is_allowed || self.digests.iter().any(|digest| image.has_digest(digest))
    }
}

/// The spelling that an engine lists: `redis:latest` for `docker.io/library/redis`.
pub fn canonical_name(name: &str) -> String {
    let name = name.strip_prefix("index.docker.io/").or_else(|| name.strip_prefix("docker.io/")).unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    let has_version = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_version { name.to_owned() } else { format!("{name}:latest") }
}

/// Whether the name refers to Docker Hub, where any user can register a name that was meant as a local one.
pub fn is_docker_hub_name(name: &str) -> bool {
    registry_host(name) == DOCKER_HUB
}

/// Whether a registry can have an image of this name. Orca's own names are below `orca.invalid`, which never resolves.
pub fn is_registry_name(name: &str) -> bool {
    let is_own_name = format!(".{}/", registry_host(name)).ends_with(&format!(".{MARKER_PREFIX}"));
    !is_own_name && !is_engine_reference(name)
}

/// Whether only an engine can resolve the name, because it is an image ID, a prefix of one or one of Orca's own tags.
pub fn is_engine_reference(name: &str) -> bool {
    let is_id_prefix = name.strip_prefix("sha256:").is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    is_id_prefix || is_sha256(name) || name.starts_with(MARKER_PREFIX)
}

/// The message for an image that a project may not use. It names neither the owner nor the image's ID.
pub fn foreign_image_message(name: &str) -> String {
    let alternative = if is_engine_reference(name) { "does not exist or " } else { "" };
    format!("the image {name} {alternative}belongs to another project")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_that_orca_creates_have_no_registry() {
        for name in ["build.orca.invalid/shop/web:1", "unbuilt.orca.invalid/image", "orca.invalid/c1/content:1"] {
            assert!(!is_registry_name(name), "{name}");
        }
        for name in ["redis", "example.com/orca.invalid/web", "mallorca.invalid/web"] {
            assert!(is_registry_name(name), "{name}");
        }
    }

    #[test]
    fn names_are_classified_in_every_spelling() {
        for (name, canonical, is_docker_hub) in [
            ("redis", "redis:latest", true),
            ("index.docker.io/library/redis:7", "redis:7", true),
            ("docker.io/shop/api", "shop/api:latest", true),
            ("localhost/api", "localhost/api:latest", false),
            ("registry:5000/api", "registry:5000/api:latest", false),
            ("ghcr.io/shop/api@sha256:1", "ghcr.io/shop/api@sha256:1", false),
        ] {
            assert_eq!((canonical_name(name).as_str(), is_docker_hub_name(name)), (canonical, is_docker_hub));
        }

        for name in ["sha256:cf", &"c".repeat(64), "orca.invalid/c1/content:1"] {
            assert!(is_engine_reference(name), "{name}");
        }
        assert!(!is_engine_reference("cafe") && !is_engine_reference("web@sha256:cf"));
    }
}
