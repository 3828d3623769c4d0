//! Runs a program of the operator on the leader, such as a script that calls the API of a DNS or cloud provider.

use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use orca_outbound::PROXY_VARIABLES;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::timeout;

/// How long the output is still read after the exit. A background process, such as a shared SSH connection, may keep the
/// pipes open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
/// How much of the end of each output is kept.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// The error is stored in the cluster state.
const ERROR_LINE_LENGTH_MAX: usize = 1_000;

#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    #[error("cannot run {program} on the leader: {error}")]
    Spawn { program: String, error: io::Error },
    #[error("{program} did not finish within {seconds} s")]
    Timeout { program: String, seconds: u64 },
    #[error("cannot wait for {program}: {error}")]
    Wait { program: String, error: io::Error },
    #[error("{program} failed ({status}): {last_line}")]
    Failed { program: String, status: ExitStatus, last_line: String },
}

/// Kills a process group when it is dropped. A surviving child of a script could otherwise write an outdated value later.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The only possible error is that all its processes have exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Returns the standard output. The program and its children are killed at the time limit, or when the future is dropped.
pub async fn run(program: &str, arguments: &[&str], time_limit: Duration) -> Result<String, ProgramError> {
    let mut command = Command::new(program);
    // The server's environment may contain the unseal key.
    command.args(arguments).env_clear();
    for variable in ["PATH", "HOME"].into_iter().chain(PROXY_VARIABLES) {
        if let Some(value) = std::env::var_os(variable) {
            command.env(variable, value);
        }
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);

    let mut child = command.spawn().map_err(|error| ProgramError::Spawn { program: program.to_owned(), error })?;
    let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
    let stdout = child.stdout.take().expect("it is piped");
    let stderr = child.stderr.take().expect("it is piped");
    let mut output = Vec::new();
    let mut error_output = Vec::new();

    let finished = async {
        let mut reading = pin!(async {
            tokio::join!(read_tail(stdout, &mut output), read_tail(stderr, &mut error_output));
        });
        let exited = tokio::select! {
            () = &mut reading => None,
            status = child.wait() => Some(status),
        };
        let Some(status) = exited else { return child.wait().await };

        // The program's own output is already in the pipes.
        let _ = timeout(OUTPUT_TIMEOUT, reading).await;
        status
    };

    let outcome = timeout(time_limit, finished).await;
    let status =
        outcome.map_err(|_| ProgramError::Timeout { program: program.to_owned(), seconds: time_limit.as_secs() })?;
    let status = status.map_err(|error| ProgramError::Wait { program: program.to_owned(), error })?;

    // After a regular exit, a shared SSH connection may stay for the next run.
    group.0.take();
    if status.success() {
        return Ok(String::from_utf8_lossy(&output).into_owned());
    }

    let error_output = String::from_utf8_lossy(&error_output);
    let last_line = printable_line(error_output.trim().lines().next_back().unwrap_or("no error output"));
    Err(ProgramError::Failed { program: program.to_owned(), status, last_line })
}

async fn read_tail(mut pipe: impl AsyncRead + Unpin, output: &mut Vec<u8>) {
    while pipe.read_buf(output).await.is_ok_and(|count| count > 0) {
        output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

/// A line of a program's output, for an error message.
pub fn printable_line(line: &str) -> String {
    line.chars().take(ERROR_LINE_LENGTH_MAX).collect::<String>().replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use tokio::net::unix::pipe;

    use super::*;

    #[tokio::test]
    async fn the_children_of_a_cancelled_program_are_killed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pipe");
        assert!(Command::new("mkfifo").arg(&path).status().await.unwrap().success());
        let mut receiver = pipe::OpenOptions::new().open_receiver(&path).unwrap();

        // Only the child has the pipe open. It would also exit with the test.
        let arguments = ["-c", "(echo; exec tail -f /dev/null --pid=$PPID) >\"$0\" & wait", path.to_str().unwrap()];
        tokio::select! {
            result = run("/bin/sh", &arguments, Duration::from_secs(60)) => panic!("{result:?}"),
            byte = receiver.read_u8() => assert_eq!(byte.unwrap(), b'\n'),
        }

        let mut rest = Vec::new();
        timeout(Duration::from_secs(20), receiver.read_to_end(&mut rest)).await.unwrap().unwrap();
    }
}
