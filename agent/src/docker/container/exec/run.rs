//! Runs a command in a container to completion, and distinguishes its failures from those of the engine.

use std::time::Duration;

use bollard::models::ExecInspectResponse;
use futures_util::StreamExt as _;
use orca_model::id::ReplicaId;
use orca_model::report::replica::ProbeFailure;
use orca_task::SpawnBoxed as _;
use tokio::time::timeout;

use super::{Exec, ExecControl, ExecRequest, PROBE_OUTPUT_RETAINED, kill, start_error_reason};
use crate::docker::{Containers, Error, ExecResult};
use crate::in_span;

/// An engine that needs longer to start or inspect a command counts as unavailable.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that a command has no exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// This implies nothing about the container.
    #[error("Docker is unavailable: {0}")]
    EngineUnavailable(String),
    #[error("it timed out")]
    TimedOut,
    #[error("{0}")]
    Failed(String),
}

/// Kills a command whose caller was cancelled.
struct KillOnDrop(Option<ExecControl>);

impl From<Error> for RunError {
    fn from(error: Error) -> RunError {
        match error {
            Error::NoEngine(reason) => RunError::EngineUnavailable(reason),
            other => RunError::Failed(other.to_string()),
        }
    }
}

impl Containers<'_> {
    /// Runs a probe's command. Returns `None` if the engine is unavailable.
    pub async fn run_probe(
        self,
        replica: ReplicaId,
        argv: &[String],
        limit: Duration,
    ) -> Option<Result<(), ProbeFailure>> {
        Some(match self.run(replica, argv, limit).await {
            Ok(ExecResult { code: 0, .. }) => Ok(()),
            Ok(ExecResult { code, output }) => Err(ProbeFailure::Exit { code, output }),
            Err(RunError::TimedOut) => Err(ProbeFailure::TimedOut),
            Err(RunError::Failed(reason)) => Err(ProbeFailure::Error(reason)),
            Err(RunError::EngineUnavailable(_)) => return None,
        })
    }

    /// Runs a command to completion. If it times out or the future is dropped, it is killed with its children, if this
    /// process has permission.
    pub async fn run(self, replica: ReplicaId, argv: &[String], limit: Duration) -> Result<ExecResult, RunError> {
        let request = ExecRequest { argv: argv.to_vec(), ..Default::default() };
        let started = timeout(limit.max(ENGINE_TIMEOUT), self.exec(replica, request)).await;
        let started = started.map_err(|_elapsed| no_response())?;
        let mut exec = started?;

        let mut guard = KillOnDrop(Some(exec.control.clone()));
        let result = timeout(limit, read_result(&mut exec)).await;
        // The caller was not cancelled, so the guard is disarmed. A command without a result is killed below.
        guard.0.take();

        let error = match result {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(error)) => error,
            Err(_) => RunError::TimedOut,
        };

        // If the kill fails, the engine has stopped or restarted. That is then the real cause, and replaces `error`.
        kill_command(&exec.control).await?;
        Err(error)
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(control) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_boxed(async move { kill_command(&control).await });
        }
    }
}

async fn kill_command(control: &ExecControl) -> Result<(), RunError> {
    let inspection = timeout(ENGINE_TIMEOUT, inspect_started(control)).await.map_err(|_elapsed| no_response())?;
    let inspected = inspection?;
    if let Some((pid, container)) = inspected.pid.zip(inspected.container_id) {
        // The task fails only if the runtime is shutting down.
        let _ = in_span::spawn_blocking(move || kill::kill_session(pid, &container)).await;
    }
    Ok(())
}

async fn read_result(exec: &mut Exec) -> Result<ExecResult, RunError> {
    let mut tail = Vec::new();
    while let Some(chunk) = exec.output.next().await {
        let chunk = chunk.map_err(|error| RunError::EngineUnavailable(error.to_string()))?;
        tail.extend_from_slice(&chunk.bytes);
        tail.drain(..tail.len().saturating_sub(PROBE_OUTPUT_RETAINED));
    }

    let code = exec.control.exit_code().await?;
    let output = String::from_utf8_lossy(&tail).trim().to_owned();
    match start_error_reason(&output) {
        Some(reason) if code != 0 => Err(RunError::Failed(reason.to_owned())),
        _ => Ok(ExecResult { code, output }),
    }
}

/// Waits until the command has a process or an exit code. A short timeout can expire before the engine has started it.
async fn inspect_started(control: &ExecControl) -> Result<ExecInspectResponse, RunError> {
    loop {
        let inspected = control.docker.client().map_err(Error::from)?.inspect_exec(&control.id).await;
        let inspected = inspected.map_err(|error| RunError::EngineUnavailable(error.to_string()))?;
        if inspected.exit_code.is_some() || inspected.pid.is_some_and(|pid| pid > 0) {
            return Ok(inspected);
        }
        tokio::time::sleep(super::EXIT_CODE_POLL_INTERVAL).await;
    }
}

fn no_response() -> RunError {
    RunError::EngineUnavailable("it did not respond in time".to_owned())
}
