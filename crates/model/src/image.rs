//! Validates image references, `[registry[:port]/]path[:tag][@sha256:…]`, against the grammar of the distribution
//! specification. An invalid reference would otherwise fail later, on every node, with a less useful message.
//!
//! This module also describes the images that nodes have. An image has up to three kinds of digest: its *ID*, which
//! depends on the node's engine, its *content ID*, which is the same in every engine, and its *registry digests*.
//! A [`LocalImage`] is a node's copy of any image, and a [`LocalSource`] is an image that exists only on nodes.

pub mod access;
pub mod auto_update;
pub mod build;
pub mod command;
pub mod moved_data;
pub mod registry;
pub mod status;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::time::Timestamp;

/// Maximum length of the name without tag and digest (distribution specification).
pub const NAME_LENGTH_MAX: usize = 255;
/// Maximum length of a tag.
pub const TAG_LENGTH_MAX: usize = 128;

/// The image that a reference resolves to on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LocalImage {
    /// The image's ID on the node, `sha256:…`.
    pub id: String,
    /// The image's registry digests. Empty if it was built on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub digests: Vec<String>,
    /// The content ID, which identifies the image in every engine. Absent if the engine reports no layers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// When it was created or last tagged on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_at: Option<Timestamp>,
    /// Used for the warnings of a deploy plan. Like the next three fields, it is not
    /// stored in the log; see [`LocalImage::into_stored`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_paths: Option<ImageDataPaths>,
    /// The projects for which a deploy may select this copy.
    #[serde(default, skip_serializing_if = "ImageAccess::is_shared")]
    pub access: ImageAccess,
    /// Whether Orca pulled it under this name. Used to select an image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pulled: bool,
    /// Whether `digests` is empty only because the node cannot tell where the image came from. If a registry has the
    /// image, its digest there is `id`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unknown_origin: bool,
}

/// The projects that may use a node's copy of an image.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageAccess {
    /// A public image, a plain push, or an image that an operator put on the node.
    #[default]
    Shared,
    /// The projects that own the image, spelled as in image names. Empty if Orca added the image without recording an
    /// owner: it is a copy from another node, or it arrived before cluster version 3.
    Restricted(SortedSet<String>),
}

/// The paths at which an image stores data.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ImageDataPaths {
    /// From `VOLUME` instructions, without a trailing slash.
    pub volumes: Vec<String>,
    /// The value of the variable `PGDATA`.
    pub pgdata: Option<String>,
    /// The major version of the PostgreSQL server that can open that data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres_version: Option<u32>,
}

/// The prefix of the error message of a node that could not copy a [`LocalSource`] from another node.
pub const PEER_COPY_FAILURE: &str = "cannot copy it from another node";

/// An image that no registry has. Nodes copy it from each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalSource {
    /// See [`LocalImage::content`].
    pub content: String,
    pub architecture: String,
    /// A second node has received it, or no other node can run it.
    pub is_replicated: bool,
    /// Why the last copy to a second node failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_error: Option<String>,
}

impl ImageAccess {
    pub fn is_shared(&self) -> bool {
        *self == ImageAccess::Shared
    }

    /// Whether the image is restricted, and its owner is not recorded.
    pub fn is_unrecorded(&self) -> bool {
        matches!(self, ImageAccess::Restricted(owners) if owners.is_empty())
    }
}

impl LocalImage {
    /// The image without the facts that a log entry does not store.
    #[must_use]
    pub fn into_stored(self) -> LocalImage {
        LocalImage {
            data_paths: None,
            access: ImageAccess::Shared,
            is_pulled: false,
            has_unknown_origin: false,
            ..self
        }
    }

    /// Whether a revision's recorded digest matches this image's ID, its content ID or one of its registry digests.
    pub fn has_digest(&self, digest: &str) -> bool {
        self.id == digest || self.content.as_deref() == Some(digest) || self.digests.iter().any(|known| known == digest)
    }

    /// The digest that a revision would record: a registry digest, or else the content ID, or else the ID.
    pub fn digest(&self) -> &str {
        self.digests.first().or(self.content.as_ref()).unwrap_or(&self.id)
    }

    /// Whether the two are copies of one image, possibly for different architectures.
    pub fn is_same_as(&self, other: &LocalImage) -> bool {
        other.digests.iter().chain(&other.content).chain([&other.id]).any(|digest| self.has_digest(digest))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("the image name cannot be empty")]
    Empty,
    #[error("an image name cannot contain `{0}`")]
    Scheme(String),
    #[error("an image name cannot contain white space")]
    Space,
    #[error("an image name can have at most {NAME_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("an image name must be in lower case, not `{0}`")]
    UpperCase(String),
    #[error("`{0}` is not a valid part of an image name: use a-z and 0-9, with `.`, `_`, `__` or hyphens in between")]
    Component(String),
    #[error("`{0}` is not a valid registry: use a host name with an optional port")]
    Registry(String),
    #[error(
        "`{0}` is not a valid tag: use at most {TAG_LENGTH_MAX} letters, digits, `_`, `.` and `-`, and do not start \
         with `.` or `-`"
    )]
    Tag(String),
    #[error("`{0}` is not a digest: write `sha256:` and 64 characters from 0-9 and a-f")]
    Digest(String),
}

/// Validates an image reference.
pub fn check(text: &str) -> Result<(), ImageError> {
    if text.is_empty() {
        return Err(ImageError::Empty);
    }
    if text.contains(char::is_whitespace) {
        return Err(ImageError::Space);
    }
    if let Some((scheme, _)) = text.split_once("://") {
        return Err(ImageError::Scheme(format!("{scheme}://")));
    }

    let (name_and_tag, digest) = match text.split_once('@') {
        Some((name_and_tag, digest)) => (name_and_tag, Some(digest)),
        None => (text, None),
    };
    if let Some(digest) = digest
        && !digest.strip_prefix("sha256:").is_some_and(is_sha256)
    {
        return Err(ImageError::Digest(digest.to_owned()));
    }

    // A colon after the last slash starts a tag. An earlier colon starts a registry's port.
    let (name, tag) = match name_and_tag.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (name_and_tag, None),
    };
    if let Some(tag) = tag
        && !is_tag(tag)
    {
        return Err(ImageError::Tag(tag.to_owned()));
    }

    if name.is_empty() {
        return Err(ImageError::Empty);
    }
    if name.len() > NAME_LENGTH_MAX {
        return Err(ImageError::TooLong(name.len()));
    }

    // The first component is a registry if it looks like a host name: `ghcr.io/app` has one, and `myorg/app` has none.
    let path = match name.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => {
            if !is_registry(first) {
                return Err(ImageError::Registry(first.to_owned()));
            }
            rest
        }
        _ => name,
    };
    for component in path.split('/') {
        if component.contains(|c: char| c.is_ascii_uppercase()) {
            return Err(ImageError::UpperCase(component.to_owned()));
        }
        if !is_component(component) {
            return Err(ImageError::Component(component.to_owned()));
        }
    }

    Ok(())
}

/// A digest shortened as Docker shows it: `sha256:0123456789ab`.
pub fn short_digest(digest: &str) -> &str {
    const SHORT_LENGTH: usize = "sha256:".len() + 12;
    digest.get(..SHORT_LENGTH).unwrap_or(digest)
}

/// Whether a reference follows a mutable tag rather than a fixed digest.
pub fn is_mutable_tag(name: &str) -> bool {
    !name.contains('@')
}

/// Whether an engine's message about a failed pull reports the registry's rate limit.
pub fn is_rate_limit(message: &str) -> bool {
    const CODES: [&str; 3] = ["toomanyrequests", "too many requests", "http 429"];
    // With containerd's image store, the message has no error code. It then has one of these phrases of Docker Hub,
    // ECR, ECR Public, Google or GitHub.
    const PHRASES: [&str; 5] =
        ["rate limit", "rate exceeded", "data limit exceeded", "quota exceeded for", "retry-after: "];

    let message = message.to_lowercase();
    CODES.iter().chain(&PHRASES).any(|words| message.contains(words))
}

/// Whether this is a SHA-256 in lower-case hex.
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_tag(text: &str) -> bool {
    text.len() <= TAG_LENGTH_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// Whether this is a host name with an optional port, such as `localhost:5000`.
pub fn is_registry(text: &str) -> bool {
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    port.is_none_or(|port| port.parse::<u16>().is_ok_and(|port| port != 0))
        && crate::network::host_name::host_name(host).is_ok()
}

/// Runs of `[a-z0-9]` with one separator between each two: `.`, `_`, `__` or any number of hyphens.
fn is_component(text: &str) -> bool {
    text.starts_with(is_lowercase_or_digit)
        && text.ends_with(is_lowercase_or_digit)
        && text.split(is_lowercase_or_digit).filter(|between| !between.is_empty()).all(is_separator)
}

fn is_lowercase_or_digit(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

fn is_separator(text: &str) -> bool {
    matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_references_are_accepted() {
        let digest = "a".repeat(64);
        for name in [
            "redis",
            "redis:7",
            "redis:7.2-alpine",
            "myorg/api:latest",
            "ghcr.io/org/app",
            "ghcr.io/org/team/app_1__x.y--z:v1",
            "localhost/app",
            "localhost:5000/app:1",
            "10.0.0.7:5000/app",
            "registry.example.com:5000/a/b/c",
            &format!("redis@sha256:{digest}"),
            &format!("ghcr.io/org/app:1@sha256:{digest}"),
        ] {
            assert_eq!(check(name), Ok(()), "{name}");
        }
    }

    #[test]
    fn invalid_references_are_rejected() {
        for name in [
            "",
            ":7",
            "redis:",
            "redis:-7",
            "Redis",
            "my org/api",
            "https://ghcr.io/org/app",
            "a//b",
            "/a",
            "a/",
            "-a",
            "a-",
            "a..b",
            "a___b",
            "ghcr.io:99999/a",
            "ghcr.io:0/a",
            "redis@sha256:abc",
            "redis@",
            "a\u{0}b",
            "é",
        ] {
            assert!(check(name).is_err(), "{name}");
        }

        assert!(check(&"a".repeat(NAME_LENGTH_MAX + 1)).is_err());
        assert!(check(&format!("a:{}", "t".repeat(TAG_LENGTH_MAX + 1))).is_err());
    }
}
