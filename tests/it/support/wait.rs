//! Polls until a condition holds.

use std::thread;
use std::time::{Duration, Instant};

/// The default timeout, sufficient for a loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Most conditions run a command. The interval grows with the wait, so that polling does not starve the servers.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Waits until the condition holds; `description` completes "not within 60s: …".
#[track_caller]
pub fn wait_until(description: &str, timeout: Duration, mut condition: impl FnMut() -> bool) -> Duration {
    wait_for(description, timeout, || condition().then_some(())).1
}

/// Waits until the condition returns a value. Returns that value and the elapsed time.
#[track_caller]
pub fn wait_for<T>(description: &str, timeout: Duration, mut condition: impl FnMut() -> Option<T>) -> (T, Duration) {
    let started = Instant::now();
    loop {
        if let Some(value) = condition() {
            return (value, started.elapsed());
        }
        assert!(started.elapsed() < timeout, "not within {timeout:?}: {description}");
        thread::sleep((started.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}
