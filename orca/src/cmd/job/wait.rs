//! Waits for a job or a one-off command. The exit code is 0 only if it succeeded and all of its output was shown.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use orca_cluster::human::age;
use orca_cluster::id::ServiceName;
use orca_cluster::state::attempt::AttemptResult;
use orca_cluster::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_wire::message::client::{Request, Response};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::{attached, logged};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Ink, Text};
use crate::session::{Session, unexpected};

/// Between two requests for the status of an attempt.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the cluster may be unavailable, unless `--timeout` is given.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(60);
/// For the request that stops an interrupted command; enough for a leader change.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Run<'a> {
    pub session: &'a Session,
    pub output: &'a Output,
    pub service: ServiceName,
    pub kind: Kind,
    pub timeout: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Job,
    Command,
}

/// SIGINT and SIGTERM. They are registered before the request, so that neither leaves a command running unnoticed.
#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

/// An attempt that has finished.
#[derive(Debug)]
pub struct Outcome {
    pub result: AttemptResult,
    /// Why the output may be incomplete.
    pub loss: Option<String>,
}

/// Why the wait ended before the attempt did.
#[derive(Debug)]
pub enum Abandoned {
    Signal,
    Timeout,
    Unwritable(io::Error),
    Cluster(Failure),
}

/// The result for `--json`.
#[derive(Debug, Serialize)]
struct Ended<'a> {
    service: &'a ServiceName,
    attempt: u64,
    outcome: &'static str,
    exit_code: u8,
    result: &'a AttemptResult,
    #[serde(skip_serializing_if = "Option::is_none")]
    output_incomplete: Option<&'a str>,
}

impl From<Failure> for Abandoned {
    fn from(failure: Failure) -> Abandoned {
        Abandoned::Cluster(failure)
    }
}

impl Signals {
    pub fn listen() -> Result<Signals, Failure> {
        let listen =
            |kind| signal(kind).map_err(|error| Failure::general("signals cannot be received").why(error.to_string()));
        Ok(Signals { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }
}

impl Run<'_> {
    pub async fn wait(&self, number: u64, mut signals: Signals) -> Result<ExitCode, Failure> {
        let abandoned = tokio::select! {
            followed = Box::pin(self.follow(number)) => match followed {
                Ok((last, outcome)) => return self.end(last, &outcome),
                Err(abandoned) => abandoned,
            },
            _ = signals.interrupt.recv() => Abandoned::Signal,
            _ = signals.terminate.recv() => Abandoned::Signal,
            () = sleep(self.timeout.unwrap_or_default()), if self.timeout.is_some() => Abandoned::Timeout,
        };
        Err(self.abandon(number, abandoned).await)
    }

    /// Follows a run to its last try, and returns the number of that attempt.
    async fn follow(&self, mut number: u64) -> Result<(u64, Outcome), Abandoned> {
        let mut earlier_loss = None;
        loop {
            let status = self.attempt(number).await?;
            for volume in &status.omitted_volumes {
                self.output.warn(&format!(
                    "a replica uses the volume `{volume}`, so this command runs without it; connect to the host `{}`, or \
                     use `orca exec` to access the files",
                    self.service.service
                ));
            }
            let Outcome { result, loss } = match status.attached {
                true => Box::pin(attached::follow(self, number)).await?,
                false => Box::pin(logged::follow(self, number)).await?,
            };
            let loss = loss.or(earlier_loss);
            let may_retry = self.kind == Kind::Job && result.exit_code() != Some(0);
            let next = if may_retry { self.next_try(number).await? } else { None };
            let Some(next) = next else { return Ok((number, Outcome { result, loss })) };
            self.output.notice(&Text::of(Ink::Yellow, format!("Attempt {number} {result}; trying again")));
            (number, earlier_loss) = (next, loss);
        }
    }

    /// The number of the attempt that tries the same run again, once it exists.
    async fn next_try(&self, number: u64) -> Result<Option<u64>, Failure> {
        loop {
            let found = self.attempts().await?;
            let next = found.attempts.iter().find(|attempt| attempt.number > number && attempt.tries > 1);
            if next.is_some() || found.retry.is_none() {
                return Ok(next.map(|attempt| attempt.number));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn end(&self, attempt: u64, outcome: &Outcome) -> Result<ExitCode, Failure> {
        let Outcome { result, loss } = outcome;
        let (service, exit_code) = (&self.service, exit_code(outcome));
        if self.output.json {
            let outcome = if exit_code == 0 { "done" } else { "failed" };
            let output_incomplete = loss.as_deref();
            self.output.object("result", &Ended { service, attempt, outcome, exit_code, result, output_incomplete });
            return Ok(ExitCode::from(exit_code));
        }
        match (result.exit_code(), loss) {
            (None, _) => return Err(Failure::general(format!("{service} {result}"))),
            (Some(0), None) => {}
            (Some(0), Some(loss)) => {
                let failure =
                    Failure::general(format!("{service} exited with code 0, but its output may be incomplete"));
                return Err(failure
                    .why(loss)
                    .fix(format!("read its log: orca job logs {service} --attempt {attempt}")));
            }
            (Some(_), _) => self.output.notice(&Text::of(Ink::Red, format!("{service} {result}"))),
        }
        Ok(ExitCode::from(exit_code))
    }

    /// Reports whether the work continues. A command is stopped if its user has interrupted it or closed its output.
    async fn abandon(&self, number: u64, abandoned: Abandoned) -> Failure {
        let is_command = self.kind == Kind::Command;
        let should_stop = is_command && matches!(abandoned, Abandoned::Signal | Abandoned::Unwritable(_));
        let is_unknown = matches!(abandoned, Abandoned::Cluster(_));
        let mut failure = match abandoned {
            Abandoned::Signal if is_command => Failure::new(Exit::Interrupted, "interrupted"),
            Abandoned::Signal => Failure::new(Exit::TimedOut, "detached"),
            Abandoned::Timeout => {
                Failure::new(Exit::TimedOut, format!("stopped waiting after {}", age(self.timeout.unwrap_or_default())))
            }
            Abandoned::Unwritable(error) => Failure::general("the output cannot be written").why(error.to_string()),
            Abandoned::Cluster(failure) => failure,
        };
        if should_stop && self.stop(number).await {
            failure.message.push_str("; the command is being stopped");
            return failure;
        }
        let subject = if is_command { "command" } else { "job" };
        let state = if should_stop || is_unknown { "may still be running" } else { "continues" };
        failure.message = format!("{}; the {subject} {state}", failure.message);
        let service = &self.service;
        match self.kind {
            Kind::Command => failure.fix(format!("follow it: orca job logs {service} --attempt {number} -f")),
            Kind::Job => failure
                .fix(format!("follow it: orca job logs {service} -f"))
                .fix(format!("stop it: orca stop {service}")),
        }
    }

    /// Whether the cluster has accepted the request.
    async fn stop(&self, attempt: u64) -> bool {
        let request = Request::StopAttempt { service: self.service.clone(), attempt };
        matches!(timeout(STOP_TIME_MAX, Box::pin(self.request(&request))).await, Ok(Ok(_)))
    }

    pub async fn attempt(&self, number: u64) -> Result<AttemptStatus, Failure> {
        let attempt = self.attempts().await?.attempts.into_iter().find(|attempt| attempt.number == number);
        attempt.ok_or_else(|| Failure::general(format!("attempt {number} of {} is forgotten", self.service)))
    }

    async fn attempts(&self) -> Result<ServiceAttempts, Failure> {
        match self.request(&Request::Attempts { service: Some(self.service.clone()) }).await? {
            Response::Attempts { mut services } if services.len() == 1 => Ok(services.remove(0)),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends an idempotent request, and repeats it while the cluster is unavailable.
    async fn request(&self, request: &Request) -> Result<Response, Failure> {
        let started = Instant::now();
        loop {
            let failure = match self.session.ask(request).await {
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
                self.session.leave_server();
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The container's exit code, or 1 if it has none that fits a byte, or if it is 0 and output may be missing.
fn exit_code(outcome: &Outcome) -> u8 {
    let code = outcome.result.exit_code().and_then(|code| u8::try_from(code).ok());
    code.filter(|code| *code != 0 || outcome.loss.is_none()).unwrap_or(Exit::General.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_output_is_never_a_success() {
        let exited = |code, loss: Option<&str>| {
            let result = AttemptResult::Exited { code, out_of_memory: false, last_lines: Vec::new() };
            exit_code(&Outcome { result, loss: loss.map(str::to_owned) })
        };
        assert_eq!([exited(0, None), exited(0, Some("cut")), exited(4, Some("cut")), exited(256, None)], [0, 1, 4, 1]);
    }
}
