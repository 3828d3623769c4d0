//! Waits for a job or a one-off command. The exit code is 0 only if it succeeded and all of its output was shown.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use std::process::ExitCode;

use orca_model::human::age;
use orca_model::id::ServiceName;
use orca_model::state::attempt::AttemptResult;
use serde::Serialize;
use tokio::time::sleep;

use super::run::{AbandonReason, AttemptOutcome, POLL_INTERVAL, Run, RunKind};
use super::{attached, logged};
use crate::commands::wait::{StopReason, WaitLimit};
use crate::exit::{Exit, Failure};
use crate::output::text::{Text, TextStyle};

/// The result for `--json`.
#[derive(Debug, Serialize)]
struct RunResult<'a> {
    service: &'a ServiceName,
    attempt: u64,
    outcome: &'static str,
    exit_code: u8,
    result: &'a AttemptResult,
    #[serde(skip_serializing_if = "Option::is_none")]
    output_incomplete: Option<&'a str>,
}

impl Run<'_> {
    /// The caller starts `limit` before it requests the run, so that no signal leaves a command running unnoticed. The
    /// timeout counts from this call.
    pub async fn wait(&self, number: u64, mut limit: WaitLimit) -> Result<ExitCode, Failure> {
        limit.restart_timeout();
        let reason = match limit.run(Box::pin(self.follow(number))).await {
            Ok(Ok((last, outcome))) => return self.report_result(last, &outcome),
            Ok(Err(reason)) => reason,
            Err(StopReason::Interrupted) => AbandonReason::Signal,
            Err(StopReason::TimedOut(_)) => AbandonReason::Timeout,
        };
        Err(self.abandon(number, reason).await)
    }

    /// Follows a run through its retries, and returns the number of the last attempt.
    async fn follow(&self, mut number: u64) -> Result<(u64, AttemptOutcome), AbandonReason> {
        let mut earlier_output_loss = None;
        loop {
            let status = self.attempt(number).await?;
            let AttemptOutcome { result, output_loss } = match status.attached {
                true => Box::pin(attached::follow(self, number)).await?,
                false => Box::pin(logged::follow(self, number)).await?,
            };

            if result.exit_code().is_some_and(|code| code != 0) {
                self.explain_read_only_volumes(number).await?;
            }

            let output_loss = output_loss.or(earlier_output_loss);
            let may_retry = self.kind == RunKind::Job && result.exit_code() != Some(0);
            let next = if may_retry { self.next_try(number).await? } else { None };
            let Some(next) = next else { return Ok((number, AttemptOutcome { result, output_loss })) };
            self.output
                .print_notice(&Text::styled(TextStyle::Yellow, format!("Attempt {number} {result}; trying again")));
            number = next;
            earlier_output_loss = output_loss;
        }
    }

    /// The command may have failed because it could not write to a volume.
    async fn explain_read_only_volumes(&self, number: u64) -> Result<(), AbandonReason> {
        for volume in self.attempt(number).await?.read_only_volumes {
            self.output.print_notice(&Text::styled(
                TextStyle::Yellow,
                format!(
                    "The volume `{volume}` was read-only, because a replica writes to it. To write to it, run the \
                     command in that replica: orca exec {} -- CMD",
                    self.service
                ),
            ));
        }
        Ok(())
    }

    /// The number of the attempt that tries the same run again, once it exists.
    async fn next_try(&self, number: u64) -> Result<Option<u64>, Failure> {
        loop {
            let history = self.attempts().await?;
            let next = history.attempts.iter().find(|attempt| attempt.number > number && attempt.tries > 1);
            if next.is_some() || history.retry.is_none() {
                return Ok(next.map(|attempt| attempt.number));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn report_result(&self, attempt: u64, outcome: &AttemptOutcome) -> Result<ExitCode, Failure> {
        let AttemptOutcome { result, output_loss } = outcome;
        let service = &self.service;
        let exit_code = exit_code(outcome);
        if self.output.json {
            let outcome = if exit_code == 0 { "done" } else { "failed" };
            let output_incomplete = output_loss.as_deref();
            self.output
                .print_json("result", &RunResult { service, attempt, outcome, exit_code, result, output_incomplete });
            return Ok(ExitCode::from(exit_code));
        }

        match (result.exit_code(), output_loss) {
            (None, _) => return Err(Failure::general(format!("{service} {result}"))),
            (Some(0), None) => {}
            (Some(0), Some(output_loss)) => {
                let failure =
                    Failure::general(format!("{service} exited with code 0, but its output may be incomplete"));
                let fix = match self.kind {
                    RunKind::Command => "the output of a command is not stored; repeat it if that is safe".to_owned(),
                    _ => format!("read its log: orca job logs {service} --attempt {attempt}"),
                };
                return Err(failure.with_cause(output_loss).with_fix(fix));
            }
            (Some(_), _) => self.output.print_notice(&Text::styled(TextStyle::Red, format!("{service} {result}"))),
        }
        Ok(ExitCode::from(exit_code))
    }

    /// Reports whether the work continues. A command is stopped if its user has interrupted it or closed its output, or
    /// if it still depends on this process for input.
    async fn abandon(&self, number: u64, reason: AbandonReason) -> Failure {
        let is_command = self.kind == RunKind::Command;
        let is_cancelled_by_user =
            is_command && matches!(reason, AbandonReason::Signal | AbandonReason::OutputUnwritable(_));
        let should_stop = is_cancelled_by_user || self.has_pending_input();
        let is_unknown = matches!(reason, AbandonReason::Cluster(_));
        let mut failure = match reason {
            AbandonReason::Signal if is_command => Failure::new(Exit::Interrupted, "interrupted"),
            AbandonReason::Signal => Failure::new(Exit::TimedOut, "detached"),
            AbandonReason::Timeout => {
                Failure::new(Exit::TimedOut, format!("stopped waiting after {}", age(self.timeout.unwrap_or_default())))
            }
            AbandonReason::OutputUnwritable(error) => {
                Failure::general("the output cannot be written").with_cause(error.to_string())
            }
            AbandonReason::InputUnreadable(error) => {
                Failure::general("the input cannot be read").with_cause(error.to_string())
            }
            AbandonReason::Cluster(failure) => failure,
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
            RunKind::Command => {
                failure.with_fix(format!("its output is not stored; see its result: orca job history {service}"))
            }
            RunKind::Job => failure
                .with_fix(format!("follow it: orca job logs {service} -f"))
                .with_fix(format!("stop it: orca stop {service}")),
        }
    }
}

/// The container's exit code, or 1 if it has none that fits a byte, or if it is 0 and output may be missing.
fn exit_code(outcome: &AttemptOutcome) -> u8 {
    let code = outcome.result.exit_code().and_then(|code| u8::try_from(code).ok());
    code.filter(|code| *code != 0 || outcome.output_loss.is_none()).unwrap_or(Exit::General.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_output_is_never_a_success() {
        assert_eq!(
            [
                client_exit_code(0, None),
                client_exit_code(0, Some("cut")),
                client_exit_code(4, Some("cut")),
                client_exit_code(256, None)
            ],
            [0, 1, 4, 1]
        );
    }

    fn client_exit_code(code: i64, output_loss: Option<&str>) -> u8 {
        let result = AttemptResult::Exited { code, out_of_memory: false, last_lines: Vec::new() };
        exit_code(&AttemptOutcome { result, output_loss: output_loss.map(str::to_owned) })
    }
}
