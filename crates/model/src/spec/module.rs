//! The origin of a Wasm component and of the files that it can read. The servers store both by digest.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;

/// The prefix of a `module` that is pulled from a registry.
pub const REGISTRY_PREFIX: &str = "oci://";
/// The directory in which an instance can write.
pub const TEMPORARY_DIRECTORY: &str = "/tmp";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Module {
    /// As written: a path relative to the service file, a reference to a registry, or a path in the result of the
    /// service's build.
    pub path: String,
    /// The hexadecimal SHA-256 of the component. It is [`None`] until the deploy has read, pulled or built it.
    pub digest: Option<String>,
    /// The fingerprint of the source from which it was built.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub built_from: Option<String>,
    /// The local file or directory, relative to the service file, for each path in an instance.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub files: SortedMap<String, String>,
    /// The hexadecimal SHA-256 of the tar archive of `files`, once they have been read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_digest: Option<String>,
}

impl Module {
    /// A module that has no files and has not been read yet.
    pub fn new(path: impl Into<String>) -> Module {
        Module { path: path.into(), ..Module::default() }
    }

    /// The reference of a module in a registry, in the syntax of an image.
    pub fn registry_reference(&self) -> Option<&str> {
        self.path.strip_prefix(REGISTRY_PREFIX)
    }
}
