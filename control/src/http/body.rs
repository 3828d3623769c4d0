//! Reads request bodies with limits on size, time and the number of large bodies in memory.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use super::problem::{Problem, request_connection};
use super::{ConnectionInfo, Timeouts};
use crate::refusal::invalid_request;

pub const JSON: &str = "application/json";
pub const NDJSON: &str = "application/x-ndjson";
pub const TEXT: &str = "text/plain; charset=utf-8";

/// The maximum body size, except for modules ([`MODULE_BYTES_MAX`](orca_model::limit::MODULE_BYTES_MAX)).
const BODY_BYTES_MAX: u64 = 4 << 20;

/// The size at which a body counts as large. Smaller bodies are limited only by the number of connections.
const BODY_BYTES_LARGE: u64 = 64 << 10;

/// A streamed body.
pub struct BodyStream {
    body: Body,
    origin: ConnectionInfo,
    /// The time by which the whole body must have arrived.
    deadline: Instant,
}

impl BodyStream {
    fn new(body: Body, origin: ConnectionInfo) -> BodyStream {
        let Timeouts { body: grace, bytes_per_second, .. } = origin.timeouts;
        // Assume the maximum size if the length is not declared.
        let length = body.size_hint().exact().unwrap_or(BODY_BYTES_MAX);
        let deadline = Instant::now() + grace + Duration::from_secs(length / bytes_per_second.max(1));
        BodyStream { body, origin, deadline }
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Problem> {
        loop {
            let chunk_deadline = self.deadline.min(Instant::now() + self.origin.timeouts.chunk);
            let received = tokio::select! {
                received = timeout_at(chunk_deadline, self.body.frame()) => received,
                () = self.origin.slot.wait_for_eviction() => return Err(Problem::evicted()),
            };

            let Ok(next_frame) = received else { return Err(self.timeout_problem(chunk_deadline)) };
            let Some(result) = next_frame else { return Ok(None) };
            let frame =
                result.map_err(|error| invalid_request(format!("the body could not be received: {error}"), None))?;

            // A frame without data has trailers, which are ignored.
            if let Ok(bytes) = frame.into_data() {
                return Ok(Some(bytes));
            }
        }
    }

    /// The error for a missed deadline, which is either that of the whole body or that of one chunk.
    fn timeout_problem(&self, missed_deadline: Instant) -> Problem {
        if missed_deadline == self.deadline {
            Problem::too_slow(self.origin.timeouts.bytes_per_second)
        } else {
            Problem::timed_out("no more of the request body arrived", self.origin.timeouts.chunk)
        }
    }
}

impl<S: Send + Sync> FromRequest<S> for BodyStream {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<BodyStream, Problem> {
        let (parts, body) = request.into_parts();
        Ok(BodyStream::new(body, request_connection(&parts)?.clone()))
    }
}

/// A fully buffered body.
pub struct BufferedBody(pub Bytes);

impl<S: Send + Sync> FromRequest<S> for BufferedBody {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<BufferedBody, Problem> {
        read_body(request, BODY_BYTES_MAX).await.map(BufferedBody)
    }
}

/// Reads the whole body, which must not exceed `bytes_max`.
pub async fn read_body(request: Request, bytes_max: u64) -> Result<Bytes, Problem> {
    let length = request.body().size_hint().exact();
    if length.is_some_and(|length| length > bytes_max) {
        return Err(too_large(bytes_max));
    }

    let mut stream = BodyStream::from_request(request, &()).await?;
    let slot = stream.origin.slot.clone();
    // A body of unknown length may be large, so it needs a permit too.
    let _permit = match length {
        Some(length) if length < BODY_BYTES_LARGE => None,
        Some(_) | None => Some(slot.acquire_body_permit().map_err(Problem::limit_exceeded)?),
    };

    let mut buffer = Vec::new();
    while let Some(chunk) = stream.next().await? {
        if buffer.len() as u64 + chunk.len() as u64 > bytes_max {
            return Err(too_large(bytes_max));
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.into())
}

fn too_large(bytes_max: u64) -> Problem {
    let message = format!("the body is larger than {} MiB, the limit for a request", bytes_max >> 20);
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, invalid_request(message, None))
}
