//! The roles that the record of a volume gives to the PostgreSQL servers on its copies.

use super::VolumeRecord;
use crate::postgres::standby::Mode;
use crate::postgres::standby::role::{DesiredPostgres, DesiredRole};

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
