//! The results of the checks of a server. The server's owner controls them, so they are only compared and displayed.

use orca_model::postgres::standby::report::Lsn;
use serde::Deserialize;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The server is not running, or is starting or stopping.
    Down {
        /// Present if the server has exited cleanly as a primary.
        shutdown_checkpoint: Option<Lsn>,
    },
    Copying {
        copied_bytes: u64,
    },
    /// Docker is unavailable, and the server may be running.
    Unknown,
    /// The session has ended or has timed out.
    Interrupted,
    /// The server runs, but has rejected Orca's session.
    Rejected {
        reason: String,
        is_in_recovery: bool,
    },
    Observed(Box<Observation>),
}

/// The result of the statement `observe`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Observation {
    /// Changes with every start and every crash recovery.
    pub started_at: String,
    /// SQL has no unsigned type.
    pub system_id: i64,
    /// The epoch of the settings that the server has loaded.
    pub loaded_epoch: Option<String>,
    pub standby_names: String,
    pub primary_conninfo: String,
    pub synchronous_commit: String,
    pub fsync: String,
    pub max_wal_senders: u32,
    pub is_in_recovery: bool,
    /// The WAL that a primary has flushed, or that a standby has replayed.
    pub position: Lsn,
    pub is_receiving: bool,
    pub is_replay_paused: bool,
    pub sender: Option<Sender>,
    pub has_waiting_commit: bool,
    pub has_tablespaces: bool,
    /// A role or a database whose commits do not wait for the standby.
    pub asynchronous_scope: Option<String>,
    /// The password of the replication role, if that role is usable.
    pub verifier: Option<String>,
    /// `pg_hba.conf` admits that role.
    pub has_access_rule: bool,
    /// Changes with the password of a superuser, and with each reload, which may change the access rules.
    pub login_digest: Option<String>,
    /// Another session waits until Orca's session has left its database.
    pub blocks_database: bool,
    /// The digest of the [configuration files](super::configuration). It needs the replication role.
    pub configuration: Option<String>,
    /// The digest of the files that the primary has published.
    pub published_configuration: Option<String>,
    /// The files with which the server has started are saved.
    pub is_start_recorded: bool,
    /// The start script has restored the saved files.
    pub was_reverted: bool,
    /// Identifies the WAL archive to which this server writes.
    pub marker: Option<String>,
    /// The primary's marker. A standby must write to the same archive, or a failover would leave a gap.
    pub published_marker: Option<String>,
}

/// A primary's connection to the named standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Sender {
    pub is_streaming: bool,
    pub is_synchronous: bool,
    pub flushed: Lsn,
}

/// A primary's response to `IDENTIFY_SYSTEM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrimaryIdentity {
    pub system_id: u64,
    pub position: Lsn,
}

impl PrimaryIdentity {
    /// The fields are the system identifier, the timeline and the position.
    pub fn parse(output: &str) -> Option<PrimaryIdentity> {
        let mut fields = output.lines().last()?.split('|');
        let system_id = fields.next()?.parse().ok()?;
        let (high, low) = fields.nth(1)?.split_once('/')?;

        let high = u64::from(u32::from_str_radix(high, 16).ok()?);
        let low = u64::from(u32::from_str_radix(low, 16).ok()?);
        Some(PrimaryIdentity { system_id, position: Lsn((high << 32) | low) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_identity_is_read_after_any_warning(system_id: u64, position: u64, warning in ".{0,20}") {
            let identity = PrimaryIdentity { system_id, position: Lsn(position) };
            let output = format!("{warning}\n{system_id}|2|{}|", identity.position);
            prop_assert_eq!(PrimaryIdentity::parse(&output), Some(identity));
            prop_assert_eq!(PrimaryIdentity::parse(&format!("psql: {warning}")), None);
        }
    }
}
