//! A node's observation of a PostgreSQL server that has a [role](super::role). The node measures all timeouts, because
//! only it knows when a backup has paused the server.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::password::PasswordReport;

/// How long commits wait for the standby before its link counts as [stalled](Link::Stalled).
pub const STALLED_AFTER: Duration = Duration::from_secs(3);
/// How long a server accepts no connection before it counts as unresponsive.
pub const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);
/// The lag in bytes below which a standby has [caught up](Link::CaughtUp). Commits wait while it receives the rest.
pub const CAUGHT_UP_LAG_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostgresReport {
    /// The epoch whose role was in force when `state` was observed.
    pub epoch: u64,
    pub state: ServerState,
    pub system_id: Option<u64>,
    /// The server has accepted no connection for [`UNRESPONSIVE_AFTER`].
    pub is_unresponsive: bool,
    /// A backup has paused the server. The other fields are from before the pause.
    pub is_paused: bool,
    pub problem: Option<Problem>,
    /// On a primary, the WAL that the standby has not flushed.
    pub lag_bytes: Option<u64>,
    /// The progress of a base backup.
    pub copied_bytes: Option<u64>,
    /// The primary serves, but cannot run the barrier, for example because it rejects Orca's password.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cannot_attach_standby: bool,
    /// Absent if the files cannot be read, or the node is of an older release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration: Option<Configuration>,
    /// Present on a primary. For display only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_state: Option<LocalState>,
    /// Present on a primary, unless the node is of an older release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordReport>,
}

/// The configuration files in a server's data directory. A standby adopts those of its primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Configuration {
    pub digest: String,
    /// Some settings take effect only when the server starts.
    pub has_changed_since_start: bool,
    /// The standby has started with earlier files, because its previous start failed.
    pub was_reverted: bool,
}

/// The state of a primary that is not in its WAL. Each list has only the first few names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalState {
    /// The databases that have an unlogged table with data.
    pub unlogged_databases: Vec<String>,
    /// The permanent replication slots.
    pub slots: Vec<String>,
    /// The settings in the configuration files that need a restart, or are invalid.
    pub pending_settings: Vec<String>,
    /// The settings of `ALTER SYSTEM` for which the command line has another value.
    pub overridden_settings: Vec<String>,
    /// The limits that are higher than configured, because the server started as a standby.
    pub raised_limits: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServerState {
    /// The server is not running, or accepts no connections yet.
    #[default]
    Down,
    /// The base backup of a new standby is in progress.
    Copying,
    Primary {
        /// False while a restarted server may show commits that the standby lacks, and during a switchover's shutdown.
        accepts_clients: bool,
        link: Link,
        /// The barrier has passed in this epoch.
        has_passed_barrier: bool,
    },
    /// The primary has exited cleanly. `checkpoint` is the location of its shutdown checkpoint.
    ShutDown { checkpoint: Lsn },
    /// The server is in recovery, and can be promoted.
    Standby {
        is_streaming: bool,
        /// Present during a switchover.
        replayed: Option<Lsn>,
    },
}

/// The connection of the named standby, as the primary observes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Link {
    Absent,
    CatchingUp,
    /// The standby streams, and its lag is below [`CAUGHT_UP_LAG_MAX`].
    /// Unless commits already wait for it, it must also make progress or have no lag.
    CaughtUp,
    /// The primary waits for the standby, which has not confirmed a commit or has not streamed for [`STALLED_AFTER`].
    Stalled,
}

/// A position in the write-ahead log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lsn(pub u64);

/// Why a server cannot perform its role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    #[error("its data directory is missing or incomplete")]
    DataMissing,
    #[error("the primary no longer has the WAL that it needs")]
    WalMissing,
    #[error("its data has diverged from that of the primary")]
    Diverged,
    #[error("its data directory has another system identifier")]
    OtherDatabase,
    #[error("its WAL replay is paused")]
    ReplayPaused,
    /// The image or its configuration does not support a standby.
    #[error("{reason}")]
    Unsuitable { reason: String },
    /// A server-wide setting lets commits finish without the standby.
    #[error("`{name}` is `{value}`, so commits do not wait for the standby")]
    Setting { name: String, value: String },
    /// The last attempt of a procedure failed, and is repeated. For display only.
    #[error("{reason}")]
    Failed { reason: String },
}

impl PostgresReport {
    /// Whether the service's name may lead to this server.
    pub fn accepts_clients(&self) -> bool {
        matches!(self.state, ServerState::Primary { accepts_clients: true, .. })
    }

    /// Whether they differ in more than continuous measurements.
    pub fn differs_for_planning(&self, before: &PostgresReport) -> bool {
        PostgresReport { lag_bytes: before.lag_bytes, copied_bytes: before.copied_bytes, ..self.clone() } != *before
    }
}

impl LocalState {
    /// What a change of the primary discards, as a clause that follows "a switchover".
    pub fn switchover_losses(&self) -> Option<String> {
        let mut losses = Vec::new();
        if !self.unlogged_databases.is_empty() {
            losses.push(format!("empties the unlogged tables in database {}", self.unlogged_databases.join(", ")));
        }
        if !self.slots.is_empty() {
            losses.push(format!("drops the replication slot {}", self.slots.join(", ")));
        }
        (!losses.is_empty()).then(|| losses.join(", and "))
    }
}

impl Problem {
    /// Whether a standby with this problem needs a new copy.
    pub fn needs_new_copy(&self) -> bool {
        matches!(self, Problem::DataMissing | Problem::WalMissing | Problem::Diverged | Problem::OtherDatabase)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}
