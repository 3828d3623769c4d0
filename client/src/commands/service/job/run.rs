//! The state of one run of a job or a one-off command, and the status requests that all readers of its output share.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use std::io;
use std::time::Duration;

use orca_model::id::ServiceName;
use orca_model::state::attempt::AttemptResult;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_wire::message::client::{Request, Response};
use tokio::time::{Instant, sleep, timeout};

use super::input::Input;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::session::{Session, decode, unexpected_response};

/// The interval between requests for the status of an attempt.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the cluster may be unavailable, unless `--timeout` is given.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(60);
/// The timeout of the request that stops an interrupted command. It allows for a leader change.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Run<'a> {
    pub session: &'a Session,
    pub output: &'a Output,
    pub service: ServiceName,
    pub kind: RunKind,
    pub timeout: Option<Duration>,
    pub input: Option<Input>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunKind {
    Job,
    Command,
}

/// An attempt that has finished.
#[derive(Debug)]
pub struct AttemptOutcome {
    pub result: AttemptResult,
    /// Why the output may be incomplete.
    pub output_loss: Option<String>,
}

/// Why the wait ended before the attempt did.
#[derive(Debug)]
pub enum AbandonReason {
    Signal,
    Timeout,
    OutputUnwritable(io::Error),
    InputUnreadable(io::Error),
    Cluster(Failure),
}

impl From<Failure> for AbandonReason {
    fn from(failure: Failure) -> AbandonReason {
        AbandonReason::Cluster(failure)
    }
}

impl Run<'_> {
    pub async fn attempt(&self, number: u64) -> Result<AttemptStatus, Failure> {
        let attempt = self.attempts().await?.attempts.into_iter().find(|attempt| attempt.number == number);
        attempt.ok_or_else(|| {
            Failure::general(format!("attempt {number} of {} is no longer in the history", self.service))
        })
    }

    pub async fn attempts(&self) -> Result<ServiceAttempts, Failure> {
        let response = self.request(&Request::Attempts { service: Some(self.service.clone()) }).await?;
        single_service(decode(response)?)
    }

    /// Whether the command may still wait for input from this process.
    pub fn has_pending_input(&self) -> bool {
        self.input.as_ref().is_some_and(|input| !input.is_complete())
    }

    /// Stops the attempt, and returns whether the cluster has accepted the request.
    pub async fn stop(&self, attempt: u64) -> bool {
        let request = Request::StopAttempt { service: self.service.clone(), attempt };
        matches!(timeout(STOP_TIME_MAX, Box::pin(self.request(&request))).await, Ok(Ok(_)))
    }

    /// Sends an idempotent request, and repeats it while the cluster is unavailable.
    pub async fn request(&self, request: &Request) -> Result<Response, Failure> {
        let started = Instant::now();
        loop {
            let failure = match self.session.request(request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            // A server that loses its leader during a request cancels the stream, which is a general failure.
            let is_transient =
                [Exit::Unreachable, Exit::NoQuorum, Exit::TimedOut, Exit::General].contains(&failure.exit);
            if !is_transient || started.elapsed() >= self.timeout.unwrap_or(RECONNECT_TIME_MAX) {
                return Err(failure);
            }
            if failure.exit == Exit::TimedOut {
                self.session.abandon_server();
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The only entry in the response to a request for the attempts of one service.
pub fn single_service(mut services: Vec<ServiceAttempts>) -> Result<ServiceAttempts, Failure> {
    match services.len() {
        1 => Ok(services.remove(0)),
        _ => Err(unexpected_response(&Response::Attempts { services })),
    }
}
