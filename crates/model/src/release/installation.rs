//! The progress of `orca update` on one node.
//!
//! The binaries of two releases read and write the same [`Installation`], so a new field needs a default.

use serde::{Deserialize, Serialize};

/// A release that a node has verified and unpacked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installation {
    pub version: String,
    /// SHA-256 of the archive.
    pub archive: String,
    /// SHA-256 of the binary in the archive.
    pub binary: String,
    pub phase: InstallPhase,
    /// Why the node returned to its previous binary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InstallPhase {
    /// The new binary is next to the installed one.
    Staged,
    /// The new binary is taking over.
    Switching,
    /// The new binary serves. Without a confirmation, the node rolls back.
    Trial,
    /// The node passed its health check, and keeps the previous binary until all nodes have.
    Confirmed,
    /// The previous binary is being deleted.
    Finishing,
    RollingBack,
    RolledBack,
}

/// The update status that a node reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUpdate {
    /// The node's platform, such as `x86_64-linux`.
    pub target: String,
    /// SHA-256 of the running binary. Two builds can have the same version.
    pub running: String,
    pub installation: Option<Installation>,
    /// Why a server does not receive the Raft log. The leader adds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_error: Option<String>,
}

impl InstallPhase {
    /// Whether the new binary is installed and the node can still roll back.
    pub fn is_reversible(self) -> bool {
        matches!(self, InstallPhase::Switching | InstallPhase::Trial | InstallPhase::Confirmed)
    }
}

impl NodeUpdate {
    pub fn phase(&self) -> Option<InstallPhase> {
        self.installation.as_ref().map(|installation| installation.phase)
    }

    /// Whether the running binary is the one of the release.
    pub fn runs_release(&self) -> bool {
        self.installation.as_ref().is_some_and(|installation| installation.binary == self.running)
    }
}
