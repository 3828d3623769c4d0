//! Where a node keeps a copy of data.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Where a copy is stored on its node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum Location {
    /// The name of a Docker volume.
    Docker(String),
    /// An absolute path.
    Host(String),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Docker(name) => write!(f, "Docker volume {name}"),
            Location::Host(path) => write!(f, "host directory {path}"),
        }
    }
}
