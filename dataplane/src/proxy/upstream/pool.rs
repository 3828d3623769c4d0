//! A pool of idle connections to one replica. The most recently used connection is taken first, so that surplus ones
//! expire.
//!
//! A server can close an idle connection just as a request is sent on it. To make that rare, connections expire before
//! common server timeouts, and closed ones are never returned. The remaining failures are retried where that is safe. A
//! request that cannot be retried gets only a very recently used connection.

use super::h1::H1Connection;
use super::target::Target;
use super::tls::ReplicaTls;

/// The maximum number of idle connections from one worker to one replica. The replica has already accepted that many
/// concurrently, and unused ones expire.
const IDLE_MAX: usize = 1024;
/// From this many idle connections on, a connection for a new server name replaces the oldest. Otherwise sequential
/// requests for many hosts would fill the replica with idle connections.
const IDLE_FOR_OTHER_NAMES_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Pool {
    /// The connections and the times at which they became idle, oldest first.
    idle: Vec<(H1Connection, u64)>,
}

impl Pool {
    /// Takes a usable connection to `target`, if any. Connections to a container's previous address are useless,
    /// because another container may have it now. Connections that became idle before `idle_since_min` stay in the
    /// pool, and so do those with other TLS settings.
    pub fn take(&mut self, target: Target, tls: Option<&ReplicaTls>, idle_since_min: u64) -> Option<H1Connection> {
        while let Some(position) = self.idle.iter().rposition(|(connection, _)| connection.tls.as_ref() == tls) {
            if self.idle[position].1 < idle_since_min {
                return None;
            }

            let (mut connection, _) = self.idle.remove(position);
            if connection.target == target && connection.is_open_and_idle() {
                return Some(connection);
            }
        }

        if self.idle.len() >= IDLE_FOR_OTHER_NAMES_MAX {
            self.idle.remove(0);
        }
        None
    }

    pub fn put(&mut self, connection: H1Connection, now: u64) {
        if self.idle.len() < IDLE_MAX {
            self.idle.push((connection, now));
        }
    }

    /// Closes connections that have been idle for `idle_max` milliseconds.
    pub fn sweep(&mut self, now: u64, idle_max: u64) {
        self.idle
            .retain_mut(|(connection, since)| now.saturating_sub(*since) < idle_max && connection.is_open_and_idle());
    }

    pub fn clear(&mut self) {
        self.idle.clear();
    }
}
