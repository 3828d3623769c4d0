//! The role that a node must give to a PostgreSQL server. It changes while the container runs.
//!
//! The *barrier* is the procedure by which a primary proves that the standby has all of its commits, and that later
//! commits wait for the standby.

use serde::{Deserialize, Serialize};

use super::StandbyName;
use super::password::PasswordTest;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredPostgres {
    pub epoch: u64,
    /// If present, the server starts only on data with this system identifier.
    pub system_id: Option<u64>,
    pub role: DesiredRole,
    /// Present for a primary, unless the leader is of an older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_test: Option<Box<PasswordTest>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredRole {
    /// A server that is in recovery is promoted.
    Primary {
        standby: Option<StandbyName>,
        /// Commits wait for the standby, and the node runs the barrier.
        waits: bool,
    },
    /// The primary shuts down while it still waits for the standby, and is not restarted.
    Demoting { standby: StandbyName },
    Standby {
        name: StandbyName,
        /// The node may create the copy with a base backup.
        may_copy: bool,
        /// A switchover waits for the replay position.
        reports_position: bool,
    },
}
