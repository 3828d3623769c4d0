//! Per-client limits on packets and connections, for traffic that reaches this process. They follow the same rule as
//! the eBPF programs: a client is an IPv4 address or an IPv6 /64, and may send a burst of one second's worth.
//!
//! They also apply while the kernel enforces the same limit, because the eBPF programs are not attached to every
//! device. The kernel and this process have separate allowances, so nothing is charged twice. The burst is then doubled
//! here: what the kernel has admitted is not rejected because it waited in a socket's queue.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use orca_model::spec::edge::RateLimit;

use crate::proxy::middleware::rate_limit::{Limiter, Quota};

/// The allowances of all clients, in one table of fixed size. It is allocated when a limit is first checked.
#[derive(Debug, Default)]
pub struct ClientLimiter(OnceLock<Limiter>);

/// The limit for one client.
#[derive(Debug, Clone, Copy)]
pub struct ClientRate {
    pub per_second: u32,
    /// Whether the kernel enforces the same limit.
    pub is_in_kernel: bool,
}

/// The limit on new connections to the proxy's ports, which all workers share.
#[derive(Debug, Default)]
pub struct ConnectionLimit {
    clients: ClientLimiter,
    /// 0 if there is no limit.
    per_second: AtomicU32,
    is_in_kernel: AtomicBool,
    rejected: AtomicU64,
}

impl ClientLimiter {
    /// Charges one unit to the client's allowance for `resource`, or returns the delay until one is available.
    pub fn admit(&self, resource: impl Hash, client: IpAddr, rate: ClientRate, now: Instant) -> Result<(), Duration> {
        let limiter = self.0.get_or_init(Limiter::new);
        let burst = rate.per_second.saturating_mul(if rate.is_in_kernel { 2 } else { 1 });
        let quota = Quota::new(&RateLimit { requests_per_second: rate.per_second, burst });
        limiter.admit(quota, limiter.key(resource, client.to_canonical()), now)
    }
}

impl ConnectionLimit {
    pub(crate) fn set(&self, per_second: Option<u32>) {
        self.per_second.store(per_second.unwrap_or(0), Relaxed);
    }

    /// Records whether the kernel enforces the limit too.
    pub fn set_in_kernel(&self, is_in_kernel: bool) {
        self.is_in_kernel.store(is_in_kernel, Relaxed);
    }

    /// The number of connections that this process has rejected.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }

    /// Whether a new connection to one of the proxy's ports is within the limit. `listener` identifies the port.
    pub(crate) fn admits(&self, listener: impl Hash, client: IpAddr) -> bool {
        let per_second = self.per_second.load(Relaxed);
        if per_second == 0 {
            return true;
        }
        let rate = ClientRate { per_second, is_in_kernel: self.is_in_kernel.load(Relaxed) };
        let is_admitted = self.clients.admit(listener, client, rate, Instant::now()).is_ok();
        if !is_admitted {
            self.rejected.fetch_add(1, Relaxed);
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: ClientRate = ClientRate { per_second: 10, is_in_kernel: false };

    /// How many of 100 simultaneous attempts are admitted.
    fn count_admitted(limiter: &ClientLimiter, port: u16, client: &str, rate: ClientRate, now: Instant) -> usize {
        (0..100).filter(|_| limiter.admit(port, client.parse().unwrap(), rate, now).is_ok()).count()
    }

    #[test]
    fn each_client_has_one_allowance_for_each_port() {
        let limiter = ClientLimiter::default();
        let now = Instant::now();
        let clients = ["192.0.2.1", "::ffff:192.0.2.1", "::ffff:192.0.2.2", "2001:db8::1", "2001:db8::2"];
        assert_eq!(clients.map(|client| count_admitted(&limiter, 80, client, RATE, now)), [10, 0, 10, 10, 0]);
        assert_eq!(count_admitted(&limiter, 443, "192.0.2.1", RATE, now), 10);
    }

    #[test]
    fn traffic_that_the_kernel_admitted_passes_after_a_second_in_a_queue() {
        let rate = ClientRate { is_in_kernel: true, ..RATE };
        // The kernel's burst, and what it admits in the following second.
        assert_eq!(count_admitted(&ClientLimiter::default(), 80, "192.0.2.1", rate, Instant::now()), 20);
    }

    #[test]
    fn no_table_is_allocated_without_a_limit() {
        let limit = ConnectionLimit::default();
        assert!(limit.admits(80, [192, 0, 2, 1].into()));
        assert!(limit.clients.0.get().is_none());
    }
}
