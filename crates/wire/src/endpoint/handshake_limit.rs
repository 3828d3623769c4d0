//! Rate limits for handshakes, which cost CPU and memory before the peer is authenticated. Source addresses can be
//! spoofed, so an unvalidated address is never penalized. It receives a stateless QUIC retry instead.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Maximum concurrent handshakes.
pub(super) const HANDSHAKES_MAX: usize = 1_000;

/// At this number of handshakes, a source must validate its address first.
const VALIDATION_THRESHOLD: usize = HANDSHAKES_MAX / 2;

/// Maximum handshakes per address and window. A restarting node needs a dozen for all planes and peers; a build farm
/// behind one address needs more.
const PER_SOURCE_MAX: u32 = 64;

const WINDOW: Duration = Duration::from_secs(1);

/// Maximum sources counted in one window: 4096 entries are about 100 KiB.
const SOURCES_MAX: usize = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandshakeDecision {
    Accept,
    /// Require address validation.
    Retry,
    /// Ignore the packet: a response costs work and might be sent to a spoofed address.
    Ignore,
}

/// Keeps two counters, so that spoofed packets do not consume the quota of the address's real owner.
#[derive(Debug)]
pub(super) struct HandshakeLimiter {
    window_start: Instant,
    unvalidated: SourceCounter,
    validated: SourceCounter,
}

impl HandshakeLimiter {
    pub fn new(now: Instant) -> HandshakeLimiter {
        HandshakeLimiter {
            window_start: now,
            unvalidated: SourceCounter::default(),
            validated: SourceCounter::default(),
        }
    }

    /// Decides on a handshake from `source` while `running` others are in progress.
    pub fn decide(&mut self, source: IpAddr, validated: bool, running: usize, now: Instant) -> HandshakeDecision {
        if now.saturating_duration_since(self.window_start) >= WINDOW {
            *self = HandshakeLimiter::new(now);
        }

        if running >= HANDSHAKES_MAX {
            return HandshakeDecision::Ignore;
        }

        if validated {
            return if self.validated.try_count(source) {
                HandshakeDecision::Accept
            } else {
                HandshakeDecision::Ignore
            };
        }

        if running >= VALIDATION_THRESHOLD || !self.unvalidated.try_count(source) {
            HandshakeDecision::Retry
        } else {
            HandshakeDecision::Accept
        }
    }
}

#[derive(Debug, Default)]
struct SourceCounter {
    counts: HashMap<IpAddr, u32>,
}

impl SourceCounter {
    /// Counts a handshake, and returns whether the source is within its limit for this window.
    fn try_count(&mut self, source: IpAddr) -> bool {
        let source = network(source);
        if self.counts.len() >= SOURCES_MAX && !self.counts.contains_key(&source) {
            return false;
        }
        let count = self.counts.entry(source).or_insert(0);
        *count = count.saturating_add(1);
        *count <= PER_SOURCE_MAX
    }
}

/// The key under which an address is rate-limited. One customer has a whole /64 of IPv6 addresses, so they count as
/// one.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) >> 64 << 64).into()),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const SECOND_SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn an_address_must_be_validated_after_many_attempts_or_under_load() {
        let now = Instant::now();
        let mut limiter = HandshakeLimiter::new(now);
        for _ in 0..PER_SOURCE_MAX {
            assert_eq!(limiter.decide(FIRST_SOURCE, false, 0, now), HandshakeDecision::Accept);
        }
        assert_eq!(limiter.decide(FIRST_SOURCE, false, 0, now), HandshakeDecision::Retry);
        assert_eq!(limiter.decide(SECOND_SOURCE, false, 0, now), HandshakeDecision::Accept, "others are not affected");
        assert_eq!(limiter.decide(SECOND_SOURCE, false, VALIDATION_THRESHOLD, now), HandshakeDecision::Retry);
        assert_eq!(limiter.decide(SECOND_SOURCE, true, VALIDATION_THRESHOLD, now), HandshakeDecision::Accept);
        assert_eq!(limiter.decide(SECOND_SOURCE, true, HANDSHAKES_MAX, now), HandshakeDecision::Ignore);
        assert_eq!(
            limiter.decide(FIRST_SOURCE, false, 0, now + WINDOW),
            HandshakeDecision::Accept,
            "a new window, a new count"
        );
    }

    #[test]
    fn a_spoofed_address_does_not_lock_out_its_owner() {
        let now = Instant::now();
        let mut limiter = HandshakeLimiter::new(now);
        for forged in 0..100_000u32 {
            limiter.decide(FIRST_SOURCE, false, 0, now);
            limiter.decide(IpAddr::V4(forged.into()), false, 0, now);
        }
        assert_eq!(limiter.unvalidated.counts.len(), SOURCES_MAX, "and memory stays bounded");

        for _ in 0..PER_SOURCE_MAX {
            assert_eq!(limiter.decide(FIRST_SOURCE, true, 0, now), HandshakeDecision::Accept);
        }
        assert_eq!(limiter.decide(FIRST_SOURCE, true, 0, now), HandshakeDecision::Ignore, "its owner has a limit too");
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_count_together() {
        let network_of = |text: &str| network(text.parse().unwrap());
        assert_eq!(network_of("2001:db8::1"), network_of("2001:db8::ffff:2"));
        assert_ne!(network_of("2001:db8::1"), network_of("2001:db8:0:1::1"));
        assert_eq!(network_of("::ffff:192.0.2.1"), FIRST_SOURCE);
    }
}
