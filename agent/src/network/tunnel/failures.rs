//! Distinguishes a transient failure from a persistent one. Giving up moves all traffic to the mesh and breaks the
//! connections in the tunnel, so it depends on time and not on the number of attempts, which container events can
//! inflate.

use std::time::Duration;

use orca_dataplane::tunnel::Unavailable;
use orca_model::time::Timestamp;

use super::closed::ClosedReason;

const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The delay before a tunnel that failed is opened again with the same configuration.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The delay grows to about an hour.
const DOUBLINGS_MAX: u32 = 6;

/// Consecutive failures of one operation.
#[derive(Debug, Default)]
pub struct Failures {
    since: Option<Timestamp>,
}

/// The delay before the next attempt to open the tunnel. It grows while attempts fail after loading the programs.
#[derive(Debug, Default)]
pub struct RetryDelay {
    doublings: u32,
}

impl RetryDelay {
    pub fn next_delay(&mut self, reason: &ClosedReason) -> Duration {
        if matches!(
            reason,
            ClosedReason::Kernel(
                Unavailable::PortInUse(_) | Unavailable::Unsupported(_) | Unavailable::DeviceInUse { .. }
            )
        ) {
            return RETRY_DELAY;
        }

        let delay = RETRY_DELAY * (1_u32 << self.doublings);
        self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        delay
    }
}

impl Failures {
    /// Records a failure, and returns whether the operation has been failing for too long.
    pub fn record_and_check_expired(&mut self, now: Timestamp) -> bool {
        now.since(*self.since.get_or_insert(now)) >= FAILURE_GRACE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_of_failures_is_tolerated_and_a_persistent_failure_is_not() {
        let mut failures = Failures::default();
        assert!((1_000..1_010).all(|now| !failures.record_and_check_expired(Timestamp(now))));
        assert!(!failures.record_and_check_expired(Timestamp(5_999)));
        assert!(failures.record_and_check_expired(Timestamp(6_000)));
    }
}
