//! The role that a node must give to a PostgreSQL server. It changes while the container runs.
//!
//! The *barrier* is the procedure by which a primary proves that the standby has all of its commits, and that later
//! commits wait for the standby.

use serde::{Deserialize, Serialize};

use super::password::PasswordTest;
use super::{Mode, StandbyName};
use crate::volume::VolumeRecord;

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

impl VolumeRecord {
    /// The role of the server on the current copy.
    pub fn desired_primary(&self) -> DesiredPostgres {
        let record = &self.standby;
        let standby = record.copy.as_ref().map(|copy| copy.name.clone());
        let role = match (record.mode, standby) {
            (Mode::Switching, Some(standby)) => DesiredRole::Demoting { standby },
            (mode, standby) => DesiredRole::Primary { standby, waits: mode != Mode::Alone },
        };
        DesiredPostgres { epoch: record.epoch, system_id: record.system_id, role, password_test: None }
    }

    /// The role of the server on the standby copy, if there is one.
    pub fn desired_standby(&self) -> Option<DesiredPostgres> {
        let record = &self.standby;
        let copy = record.copy.as_ref()?;
        let role = DesiredRole::Standby {
            name: copy.name.clone(),
            may_copy: !copy.has_data,
            reports_position: record.mode == Mode::Switching,
        };
        Some(DesiredPostgres { epoch: record.epoch, system_id: record.system_id, role, password_test: None })
    }
}
