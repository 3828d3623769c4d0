//! Decides whether a failed S3 request is repeated, and when. Every request that Orca sends is idempotent.

use std::time::Duration;

use hyper::StatusCode;

const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Outlasts throttling and the restart of a server.
const TRANSIENT_MAX: Duration = Duration::from_secs(5 * 60);
/// A server that has never responded probably has another address, and the user should learn that soon.
const UNREACHABLE_MAX: Duration = Duration::from_secs(5);
/// Transient errors that servers send with a status of 400, 403 or 409, and `SlowDown`, whose status varies.
const TRANSIENT_CODES: [&str; 11] = [
    "SlowDown",
    "RequestTimeout",
    "RequestTimeoutException",
    "Throttling",
    "ThrottlingException",
    "RequestLimitExceeded",
    "OperationAborted",
    "ConditionalRequestConflict",
    "InternalError",
    // The body was corrupted in transit.
    "BadDigest",
    "IncompleteBody",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    Transient,
    /// No connection to the server has succeeded yet.
    Unreachable,
    Permanent,
}

/// The pauses between the attempts of one request.
#[derive(Debug, Default)]
pub struct Backoff {
    attempts: u32,
    paused: Duration,
}

impl Failure {
    /// Classifies an error response by its status and the `Code` in its body.
    pub fn of_response(status: StatusCode, code: &str) -> Failure {
        let is_transient = match status {
            StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE => false,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT => true,
            _ => status.is_server_error() || TRANSIENT_CODES.contains(&code),
        };
        if is_transient { Failure::Transient } else { Failure::Permanent }
    }
}

impl Backoff {
    /// The pause before the next attempt, or `None` to give up. `elapsed` counts from the first failure. `jitter`,
    /// between 0 and 1, keeps throttled clients from returning together.
    pub fn next_pause(&mut self, failure: Failure, elapsed: Duration, jitter: f64) -> Option<Duration> {
        let limit = match failure {
            Failure::Transient => TRANSIENT_MAX,
            Failure::Unreachable => UNREACHABLE_MAX,
            Failure::Permanent => return None,
        };

        if elapsed.max(self.paused) >= limit {
            return None;
        }

        let longest = PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(self.attempts)).min(PAUSE_MAX);
        let pause = longest.mul_f64(0.5 + jitter / 2.0);
        self.attempts += 1;
        self.paused += pause;
        Some(pause)
    }
}
