//! The cluster version: the commands, fields and keys that every node of the cluster understands.
//!
//! Nodes of this release and of the previous one run together during an upgrade. An older server cannot decode a new
//! command and drops a new field, and an older agent ignores a new key. The state therefore has a version, which the
//! leader raises when every node supports the next one (`orca_cluster::plan::version`). Until then the cluster stores
//! only data that the previous release can open, so any node can be downgraded. After that, its binaries are refused.
//!
//! A program below [`ClusterVersion::OLDEST`] cannot connect, and a leader raises an older state to that version before
//! it does anything else. Only the replay of a stored log sees lower versions; see
//! [`ClusterVersion::is_replay_before`].
//!
//! # Adding a key, field, command or step
//!
//! 1. A new field has `#[serde(default, skip_serializing_if = ...)]`, so that its default is stored as before.
//! 2. Name it in [`requirement`](crate::command::requirement), or a new client request in
//!    `wire/src/message/requirement.rs`, unless the previous release may ignore it. List it in
//!    `tests/it/compat/additions.rs` in either case.
//! 3. The control plane checks every proposal, and its refusal names the nodes that block the raise. A planner must
//!    not rely on that check, because a refused plan is made again: it tests `state.version` itself.
//! 4. An existing command applies as it always did. New behaviour depends on a new field or on `State::version`.
//! 5. Existing data is converted by a migration in `orca_cluster::apply::version`, which runs in the entry that
//!    raises the version.
//! 6. The CLI of the previous release works at every version. A new enum variant in a response needs a replacement for
//!    it in `wire/src/message/downgrade.rs`.
//!
//! The first such change after a release adds a version, moves [`ClusterVersion::OLDEST`] and
//! [`ClusterVersion::NEWEST`], and empties those lists.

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

/// The name of the release that has [`ClusterVersion::OLDEST`].
pub const OLDEST_RELEASE: &str = "0.3.0";

impl ClusterVersion {
    /// The releases that had no cluster version. A state or a report without the field means this one.
    pub const V1: ClusterVersion = ClusterVersion(1);
    pub const V2: ClusterVersion = ClusterVersion(2);
    pub const V3: ClusterVersion = ClusterVersion(3);
    pub const V4: ClusterVersion = ClusterVersion(4);
    pub const V5: ClusterVersion = ClusterVersion(5);
    /// The version of the previous release, which is the oldest that a peer may have.
    pub const OLDEST: ClusterVersion = ClusterVersion::V4;
    /// The newest version that this build supports. A new cluster starts with it.
    pub const NEWEST: ClusterVersion = ClusterVersion::V5;

    /// Whether a command is applied by the rules of a version before `version`, which is at most
    /// [`OLDEST`](Self::OLDEST). That happens only while the log of an earlier release is replayed, where each entry
    /// must have its original effect. To follow a running cluster, read every such condition as false.
    pub fn is_replay_before(self, version: ClusterVersion) -> bool {
        self < version
    }

    /// The value of an absent field.
    pub fn first() -> ClusterVersion {
        ClusterVersion::V1
    }

    /// Whether the field can be omitted.
    pub fn is_first(&self) -> bool {
        *self == ClusterVersion::V1
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Requirement {
    /// The previous release understands the value.
    pub const NONE: Requirement = Requirement { version: ClusterVersion::OLDEST, subject: "" };

    /// The requirement of something that the previous release lacks.
    pub const fn newest(subject: &'static str) -> Requirement {
        Requirement { version: ClusterVersion::NEWEST, subject }
    }

    /// The requirement of an optional key, which counts only if the key is in use.
    #[must_use]
    pub const fn when(self, is_used: bool) -> Requirement {
        if is_used { self } else { Requirement::NONE }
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
    use crate::state::State;

    #[test]
    fn a_stored_state_without_a_version_has_the_first_one() {
        let state = serde_json::to_value(State { version: ClusterVersion::V1, ..State::default() }).unwrap();
        assert_eq!(state.get("version"), None);
        assert_eq!(serde_json::from_value::<State>(state).unwrap().version, ClusterVersion::V1);
    }

    #[test]
    fn a_key_is_refused_only_while_it_is_used_and_the_cluster_is_older() {
        let key = Requirement::newest("`a`");
        assert_eq!(key.when(false).check(ClusterVersion::OLDEST), Ok(()));
        assert_eq!(key.when(true).check(ClusterVersion::NEWEST), Ok(()));
        let refused = Requirement::all([Requirement::NONE, key]).check(ClusterVersion::OLDEST).unwrap_err();
        assert_eq!(refused.to_string(), "`a` needs cluster version 5, but the cluster is at version 4");
    }
}
