//! Decides whether a failed S3 request is repeated, and when. Every request that Orca sends is idempotent.

use std::time::Duration;

use hyper::StatusCode;
use orca_model::backoff::Backoff;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// How long transient errors are retried: longer than throttling or a server restart lasts.
const TRANSIENT_RETRY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a server that has never responded is retried. Its address is probably wrong, so the error is reported soon.
const UNREACHABLE_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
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
pub struct RetryState {
    attempts: u32,
    total_pause: Duration,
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

impl RetryState {
    /// The pause before the next attempt, or `None` to give up. `elapsed` counts from the first failure. `jitter`,
    /// between 0 and 1, keeps throttled clients from retrying at the same time.
    pub fn next_pause(&mut self, failure: Failure, elapsed: Duration, jitter: f64) -> Option<Duration> {
        let limit = match failure {
            Failure::Transient => TRANSIENT_RETRY_TIMEOUT,
            Failure::Unreachable => UNREACHABLE_RETRY_TIMEOUT,
            Failure::Permanent => return None,
        };

        if elapsed.max(self.total_pause) >= limit {
            return None;
        }

        self.attempts += 1;
        let pause = BACKOFF.delay_after(self.attempts).mul_f64(0.5 + jitter / 2.0);
        self.total_pause += pause;
        Some(pause)
    }
}
