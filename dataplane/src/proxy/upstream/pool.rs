//! A pool of idle connections to one replica. The most recently used connection is taken first, so that surplus ones
//! expire.
//!
//! A server can close an idle connection just as a request is sent on it. To make that rare, connections expire before
//! common server timeouts, and closed ones are never returned. The remaining failures are retried where that is safe. A
//! request that cannot be retried gets only a very recently used connection.
//!
//! A connection on the [short path](crate::short_path) cannot carry every request, and a connection cannot change its path.
//! One of the wrong kind is replaced, so that the replica never has more connections than it would have without that path.

use super::h1::H1Connection;
use super::target::Target;
use super::tls::ReplicaTls;

/// The maximum number of idle connections from one worker to one replica. The replica has already accepted that many
/// concurrently, and unused ones expire.
const IDLE_MAX: usize = 1024;
/// From this many idle connections on, a connection for a new server name replaces the oldest. Otherwise sequential
/// requests for many hosts would fill the replica with idle connections.
const IDLE_FOR_OTHER_NAMES_MAX: usize = 64;
/// The suitable exchanges that earn one connection on the short path. This bounds the cost of replacing connections for a
/// replica whose requests are mixed.
const EXCHANGES_PER_PAIRING: u32 = 64;
const SAVED_PAIRINGS_MAX: u32 = 256;
/// The number of idle connections among which one of the preferred kind is searched.
const SEARCHED_MAX: usize = 8;

#[derive(Debug, Default)]
pub struct Pool {
    /// The connections and the times at which they became idle, oldest first.
    idle: Vec<(H1Connection, u64)>,
    /// The exchanges that suited the short path and have not been spent on a connection.
    suitable_exchanges: u32,
}

impl Pool {
    /// Takes a usable connection to `target`, if any. Connections to a container's previous address are useless,
    /// because another container may have it now. Connections that became idle before `idle_since_min` stay in the
    /// pool, and so do those with other TLS settings. The result is paired only if `may_be_paired`, and preferably so.
    pub fn take(
        &mut self,
        target: Target,
        tls: Option<&ReplicaTls>,
        idle_since_min: u64,
        may_be_paired: bool,
    ) -> Option<H1Connection> {
        while let Some(position) = self.find(tls, may_be_paired) {
            if self.idle[position].1 < idle_since_min {
                return None;
            }

            let (mut connection, _) = self.idle.remove(position);
            if connection.target == target && connection.is_open_and_idle() {
                return (may_be_paired || !connection.is_paired()).then_some(connection);
            }
        }

        if self.idle.len() >= IDLE_FOR_OTHER_NAMES_MAX {
            self.idle.remove(0);
        }
        None
    }

    /// The newest connection of the preferred kind among the few newest, or else the newest of all.
    fn find(&self, tls: Option<&ReplicaTls>, prefers_paired: bool) -> Option<usize> {
        let newest = self.idle.iter().rposition(|(connection, _)| connection.tls.as_ref() == tls)?;
        if tls.is_some() {
            return Some(newest);
        }

        let mut recent = self.idle[..=newest].iter().enumerate().rev().take(SEARCHED_MAX);
        let preferred = recent.find(|(_, (it, _))| it.tls.is_none() && it.is_paired() == prefers_paired);
        Some(preferred.map_or(newest, |(position, _)| position))
    }

    /// Spends the exchanges for one connection on the short path, if there are enough.
    pub fn earn_pairing(&mut self) -> bool {
        let remaining = self.suitable_exchanges.checked_sub(EXCHANGES_PER_PAIRING);
        self.suitable_exchanges = remaining.unwrap_or(self.suitable_exchanges);
        remaining.is_some()
    }

    pub fn put(&mut self, connection: H1Connection, now: u64) {
        if connection.suits_short_path && self.suitable_exchanges < EXCHANGES_PER_PAIRING * SAVED_PAIRINGS_MAX {
            self.suitable_exchanges += 1;
        }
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
