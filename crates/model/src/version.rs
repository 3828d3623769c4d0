//! The cluster version: the commands, fields and keys that every node of the cluster understands.
//!
//! Nodes of two releases run together during an upgrade. An older server cannot decode a new command and drops a new
//! field, and an older agent ignores a new key. The state therefore has a version, which the leader raises when every
//! node supports the next one (`orca_cluster::plan::version`). Until then the cluster stores only data that
//! the older release can open, so any node can be downgraded. After that, older binaries are refused.
//!
//! # Adding a key, field, command or step
//!
//! 1. A new field has `#[serde(default, skip_serializing_if = ...)]`, so that its default is stored as before.
//! 2. [`requirement`](crate::command::requirement) destructures commands, steps and specifications without `..` and matches
//!    without `_`, so the build fails until the addition is classified. Return [`Requirement::when`] it is in use,
//!    joined to the others with `max`. A new client request is declared in `wire/src/message/call.rs`.
//!    Types that only appear deeper inside a command, such as a certificate or a sealed value, need the same care.
//! 3. The control plane checks every proposal, and its refusal names the nodes that block the raise. A planner must
//!    not rely on that check, because a refused plan is made again: it tests `state.version >= ClusterVersion::V2`.
//! 4. An existing command applies as it always did. New behaviour depends on a new field or on `State::version`.
//! 5. Existing data is converted by a migration in `orca_cluster::apply::version`, which runs in the entry that
//!    raises the version.
//! 6. An older CLI works at every version. A new enum variant in a response needs a replacement for it in
//!    `wire/src/message/downgrade.rs`.
//!
//! The first such change after a release adds a version and moves [`ClusterVersion::NEWEST`].

use std::fmt;

use serde::{Deserialize, Serialize};

/// A cluster version. It is a number and not an enum, because a node also reads the versions that newer nodes report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u8);

/// The cluster version that a value needs, and the part of the value that needs it. The greater of two is the stricter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requirement {
    pub version: ClusterVersion,
    /// The key or operation as users know it; the subject of the error message.
    pub subject: &'static str,
}

/// A requirement that the cluster does not meet yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{} needs cluster version {}, but the cluster is at version {current}", .required.subject, .required.version)]
pub struct Unsupported {
    pub required: Requirement,
    pub current: ClusterVersion,
}

impl ClusterVersion {
    /// The releases that had no cluster version. A state or a report without the field means this one.
    pub const V1: ClusterVersion = ClusterVersion(1);
    pub const V2: ClusterVersion = ClusterVersion(2);
    pub const V3: ClusterVersion = ClusterVersion(3);
    pub const V4: ClusterVersion = ClusterVersion(4);
    pub const V5: ClusterVersion = ClusterVersion(5);
    /// The newest version that this build supports. A new cluster starts with it.
    pub const NEWEST: ClusterVersion = ClusterVersion::V5;

    /// Whether the field can be omitted.
    pub fn is_first(&self) -> bool {
        *self == ClusterVersion::V1
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::V1
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Requirement {
    /// Every release understands the value.
    pub const NONE: Requirement = Requirement::new(ClusterVersion::V1, "");

    pub const fn new(version: ClusterVersion, subject: &'static str) -> Requirement {
        Requirement { version, subject }
    }

    /// The requirement of an optional key, which counts only if the key is in use.
    pub const fn when(is_used: bool, version: ClusterVersion, subject: &'static str) -> Requirement {
        if is_used { Requirement::new(version, subject) } else { Requirement::NONE }
    }

    /// The strictest of several.
    pub fn all(requirements: impl IntoIterator<Item = Requirement>) -> Requirement {
        requirements.into_iter().max().unwrap_or(Requirement::NONE)
    }

    pub fn check(self, current: ClusterVersion) -> Result<(), Unsupported> {
        if self.version <= current { Ok(()) } else { Err(Unsupported { required: self, current }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::replica::HostFacts;
    use crate::state::State;

    /// The requirement of a value with one optional key.
    fn requirement(is_used: bool) -> Requirement {
        Requirement::all([Requirement::NONE, Requirement::when(is_used, ClusterVersion::V2, "`a`")])
    }

    #[test]
    fn the_first_version_is_neither_stored_nor_reported() {
        let state = serde_json::to_value(State::default()).unwrap();
        assert_eq!(state.get("version"), None);
        assert_eq!(serde_json::from_value::<State>(state).unwrap().version, ClusterVersion::V1);

        let facts = serde_json::to_value(HostFacts::default()).unwrap();
        assert_eq!(facts.get("cluster_version_max"), None);
        assert_eq!(serde_json::from_value::<HostFacts>(facts).unwrap().cluster_version_max, ClusterVersion::V1);
    }

    #[test]
    fn a_key_is_refused_only_while_it_is_used_and_the_cluster_is_older() {
        assert_eq!(requirement(false).check(ClusterVersion::V1), Ok(()));
        assert_eq!(requirement(true).check(ClusterVersion::V2), Ok(()));
        let refused = requirement(true).check(ClusterVersion::V1).unwrap_err();
        assert_eq!(refused.to_string(), "`a` needs cluster version 2, but the cluster is at version 1");
    }
}
