//! The domains and node ports that `[project.NAME]` in `cluster.toml` grants to a project. A grant lets the project's
//! own tokens claim a name that they could not claim otherwise, and reserves it for the projects that have the grant.

use serde::{Deserialize, Serialize};

use super::{ExposedPort, Host};
use crate::collections::SortedSet;

/// The maximum number of domains and ports in all grants. The settings are stored in one log entry.
pub const GRANTED_NAMES_MAX: usize = 4096;

/// The domains and node ports that are reserved for a project.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Grant {
    /// Lowercase host names, and wildcards such as `*.example.com`.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub domains: SortedSet<String>,
    /// Node ports, such as `5432/tcp`.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub ports: SortedSet<ExposedPort>,
}

impl Grant {
    /// The parsed domains. Validation rejects those that cannot be parsed.
    pub fn hosts(&self) -> impl Iterator<Item = Host> {
        self.domains.iter().filter_map(|domain| domain.parse().ok())
    }
}
