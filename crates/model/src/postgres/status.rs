//! The status of a PostgreSQL service that has a standby.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::standby::Mode;
use crate::resource::Memory;

/// The two copies of a database, and whether it survives the loss of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct StandbyStatus {
    /// `alone`: commits do not wait for a standby. `joining`: they wait, but the standby may lack earlier ones.
    /// `protected`: it has every acknowledged commit. `switching`: the primary shuts down so that it can take over.
    pub state: Mode,
    /// Whether the database stays writable if either of its nodes fails: both have every acknowledged commit, the
    /// standby could be promoted now, and the servers have a quorum without that node.
    pub protected: bool,
    /// The same as `protected`, except in the responses of older servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_possible: Option<bool>,
    /// Whether the primary accepts writes, and all reachable nodes route to it.
    pub serving: bool,
    /// Increases with each change of the roles or of the replication mode.
    pub epoch: u64,
    pub primary_node: String,
    /// Null if there is no second copy.
    pub standby_node: Option<String>,
    /// The WAL that the standby has not stored yet. Null if it is not connected.
    pub lag_bytes: Option<u64>,
    /// The progress of the standby's initial copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_bytes: Option<u64>,
    /// The unlogged tables and replication slots that a change of the primary discards. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switchover_warning: Option<String>,
    /// Why the database is not protected.
    pub reason: Option<String>,
}

/// The role of a replica of a database that has a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DatabaseRole {
    Primary,
    Standby,
}

impl StandbyStatus {
    /// Whether the database stays writable if either of its nodes fails.
    pub fn survives_node_loss(&self) -> bool {
        self.failover_possible.unwrap_or(self.protected)
    }

    /// The verdict that every view shows first.
    pub fn label(&self) -> &'static str {
        match (self.survives_node_loss(), self.state) {
            (true, _) => "protected",
            (false, Mode::Switching) => "switching over",
            (false, Mode::Alone | Mode::Joining | Mode::Protected) => "not protected",
        }
    }

    /// `primary on n1, standby on n2, lag 64Ki`.
    pub fn describe_copies(&self) -> String {
        let Some(standby) = &self.standby_node else { return format!("primary on {}, no standby", self.primary_node) };
        let progress = match (self.copied_bytes, self.lag_bytes) {
            (Some(copied), _) => format!(", {} copied", Memory(copied)),
            (None, Some(0)) if self.survives_node_loss() => ", no lag".to_owned(),
            // Beside a problem, "no lag" would suggest that nothing is wrong.
            (None, Some(0) | None) => String::new(),
            (None, Some(lag)) => format!(", lag {}", Memory(lag)),
        };

        format!("primary on {}, standby on {standby}{progress}", self.primary_node)
    }
}

impl fmt::Display for DatabaseRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DatabaseRole::Primary => "primary",
            DatabaseRole::Standby => "standby",
        })
    }
}
