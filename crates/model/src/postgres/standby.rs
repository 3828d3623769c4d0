//! A synchronous PostgreSQL standby, as part of its volume's record.
//!
//! The volume's current copy is always that of the primary. A primary that waits for one named standby cannot
//! acknowledge commits after that standby is promoted, so no lease is needed. The leader changes the record in
//! [steps](step), nodes receive their [roles](role) from it, and they [report] what they observe.

pub mod password;
pub mod report;
pub mod role;
pub mod step;

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{Label, NodeId};
use crate::location::Location;
use crate::time::Timestamp;

/// How long a failed switchover prevents an automatic one, because each attempt interrupts the clients.
pub const SWITCHOVER_BACKOFF: Duration = Duration::from_secs(60);

/// The replication state of a volume. The default is that of a volume that has never had a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyRecord {
    /// Increases with every change of the mode or of a role. Reports from other epochs are ignored.
    pub epoch: u64,
    pub mode: Mode,
    /// Why the mode last became [`Mode::Alone`].
    pub alone_reason: AloneReason,
    /// The start of the epoch, in monotonic time.
    pub since: Timestamp,
    /// Present in every mode except [`Mode::Alone`], in which it is optional.
    pub copy: Option<StandbyCopy>,
    /// PostgreSQL's system identifier, which both copies must have.
    pub system_id: Option<u64>,
    /// The generation of the volume that `copy` and `system_id` belong to.
    pub generation: u32,
    /// When the last switchover was abandoned, in monotonic time.
    pub switchover_failed_at: Option<Timestamp>,
    /// After `orca recover` or a restore of the state, the copies that no node has reported yet. Either may have been promoted
    /// since the state was saved, so no container starts until the list is empty.
    pub awaited_copies: Vec<Location>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "StandbyMode"))]
pub enum Mode {
    /// The primary acknowledges commits without a standby.
    #[default]
    Alone,
    /// The primary waits for the standby, which may still lack earlier commits.
    Joining,
    /// The standby has every acknowledged commit.
    Protected,
    /// The primary shuts down, so that the standby can replace it.
    Switching,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum AloneReason {
    /// This data has never been protected.
    #[default]
    NeverProtected,
    /// The standby failed, or did not confirm commits in time.
    StandbyLost,
    /// The standby is being updated, moved or stopped.
    Maintenance,
    Failover,
    ForcedPromotion,
    Switchover,
    SwitchoverFailed,
}

/// The copy of a volume on which the standby runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyCopy {
    /// The service in the volume's project that runs the standby.
    pub service: Label,
    pub node: NodeId,
    pub location: Location,
    pub name: StandbyName,
    /// The base backup is complete. The node never creates this copy again.
    pub has_data: bool,
}

/// The `application_name` of a standby. It has only lower-case letters, digits and underscores. It is never reused,
/// because another standby with that name would release the commits of a replaced primary.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StandbyName(pub String);

impl StandbyRecord {
    pub fn is_empty(&self) -> bool {
        *self == StandbyRecord::default()
    }

    /// Whether an automatic switchover must wait. `now` is monotonic time.
    pub fn has_recent_switchover_failure(&self, now: Timestamp) -> bool {
        self.switchover_failed_at.is_some_and(|at| now < at + SWITCHOVER_BACKOFF)
    }

    /// The standby copy, if a forced promotion selects it. While copies are awaited, that needs the standby's to be the
    /// only one that was found. `current` is the location of the primary's copy.
    pub fn copy_to_force(&self, current: &Location) -> Option<&StandbyCopy> {
        let is_selected = self.awaited_copies.iter().all(|awaited| awaited == current);
        self.copy.as_ref().filter(|copy| copy.has_data && is_selected)
    }

    pub fn has_copy_at(&self, node: NodeId, location: &Location) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.node == node && copy.location == *location)
    }
}

impl Mode {
    /// Whether the standby has every acknowledged commit, so that it may be promoted.
    pub fn is_protected(self) -> bool {
        matches!(self, Mode::Protected | Mode::Switching)
    }
}

impl StandbyName {
    /// The epoch orders the names of one volume, and the wall-clock time separates them from those of a deleted volume.
    pub fn new(epoch: u64, wall_time: Timestamp) -> StandbyName {
        StandbyName(format!("orca_{epoch}_{:x}", wall_time.0))
    }
}

impl fmt::Display for StandbyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
