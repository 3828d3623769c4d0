//! The time at which a closing worker closes its idle connections.
//!
//! A request that is sent while the server closes its connection is lost. A closing worker therefore prefers to close a
//! connection with its next response, and waits for as long as clients keep reusing their idle connections: a client
//! that rotates through a large pool needs several seconds to reach each of them. All times are milliseconds on the
//! worker's clock.

/// Idle connections are closed when none has been reused for this long.
const QUIET_MS: u64 = 1_000;
/// The longest wait in a stop, which delays a restart.
const STOP_WAIT_MS_MAX: u64 = 5_000;
/// The longest wait in a handover, during which the successor already serves.
const HANDOVER_WAIT_MS_MAX: u64 = 30_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdleDeadline {
    at: u64,
    /// The latest time to which `at` can be postponed.
    limit: u64,
}

impl IdleDeadline {
    pub fn for_stop(now: u64) -> IdleDeadline {
        IdleDeadline { at: now + QUIET_MS, limit: now + STOP_WAIT_MS_MAX }
    }

    pub fn for_handover(now: u64) -> IdleDeadline {
        IdleDeadline { at: now + QUIET_MS, limit: now + HANDOVER_WAIT_MS_MAX }
    }

    /// The deadline after a client has reused an idle connection.
    pub fn postponed(self, now: u64) -> IdleDeadline {
        IdleDeadline { at: (now + QUIET_MS).min(self.limit), ..self }
    }

    /// The deadline of one connection, whose client is about to reuse it because its response has lasted until `sent_at`.
    pub fn after_response(self, sent_at: u64) -> IdleDeadline {
        IdleDeadline { at: self.at.max(self.postponed(sent_at).at), ..self }
    }

    /// Whether an idle connection is closed now. A new connection always has time to send its first request.
    pub fn has_passed(self, accepted_at: u64, now: u64) -> bool {
        now >= self.at.max(accepted_at + QUIET_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time at which idle connections are closed if a client reuses one every 10 ms until `last_reuse`.
    fn closing_time(mut deadline: IdleDeadline, last_reuse: u64) -> u64 {
        let mut now = 0;
        while !deadline.has_passed(0, now) {
            if now > 0 && now <= last_reuse {
                deadline = deadline.postponed(now);
            }
            now += 10;
        }
        now
    }

    #[test]
    fn idle_connections_stay_open_while_a_client_rotates_through_its_pool() {
        assert_eq!(closing_time(IdleDeadline::for_handover(0), 0), 1_000);
        assert_eq!(closing_time(IdleDeadline::for_handover(0), 4_300), 5_300);
        assert_eq!(closing_time(IdleDeadline::for_stop(0), 2_000), 3_000);
    }

    #[test]
    fn clients_cannot_postpone_the_deadline_indefinitely() {
        assert_eq!(closing_time(IdleDeadline::for_stop(0), u64::MAX), 5_000);
        assert_eq!(closing_time(IdleDeadline::for_handover(0), u64::MAX), 30_000);
    }

    #[test]
    fn a_long_response_postpones_the_deadline_up_to_the_limit() {
        for (sent_at, expected) in [(0, 1_000), (7_000, 8_000), (90_000, 30_000)] {
            assert_eq!(closing_time(IdleDeadline::for_handover(0).after_response(sent_at), 0), expected);
        }
    }

    #[test]
    fn a_connection_accepted_after_the_deadline_has_time_for_its_request() {
        let deadline = IdleDeadline::for_stop(0);
        assert!(!deadline.has_passed(9_000, 9_999));
        assert!(deadline.has_passed(9_000, 10_000));
    }
}
