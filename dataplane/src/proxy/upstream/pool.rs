//! A pool of idle connections to one replica. The most recently used connection is taken first, so that surplus ones
//! expire.
//!
//! A server can close an idle connection just as a request is sent on it. To make that rare, connections expire before
//! common server timeouts, and closed ones are never returned. The remaining failures are retried where that is safe. A
//! request that cannot be retried gets only a very recently used connection.

use super::h1::H1Connection;
use super::target::Target;

/// Idle connections kept for one replica by one worker. The replica has taken as many at once before; what is not
/// needed again goes by its age.
const IDLE_MAX: usize = 512;

#[derive(Debug, Default)]
pub struct Pool {
    /// Those with the longest idle time first.
    idle: Vec<(H1Connection, u64)>,
}

impl Pool {
    /// One that leads there and is ready to be used, if there is one. A container that was given another address has no
    /// more use for those to its last one, where another container may be. Connections that became idle before
    /// `idle_since_min` stay in the pool.
    pub fn take(&mut self, target: Target, idle_since_min: u64) -> Option<H1Connection> {
        while let Some((mut link, _)) = self.idle.pop_if(|(_, since)| *since >= idle_since_min) {
            if link.target == target && link.is_quiet() {
                return Some(link);
            }
        }
        None
    }

    pub fn put(&mut self, link: H1Connection, now: u64) {
        if self.idle.len() < IDLE_MAX {
            self.idle.push((link, now));
        }
    }

    /// Closes what has been idle for so many milliseconds.
    pub fn sweep(&mut self, now: u64, idle_max: u64) {
        self.idle.retain_mut(|(link, since)| now.saturating_sub(*since) < idle_max && link.is_quiet());
    }

    pub fn clear(&mut self) {
        self.idle.clear();
    }
}
