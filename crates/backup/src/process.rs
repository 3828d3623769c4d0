//! Starts the [worker](crate::run_worker) process and reads its messages.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::{Job, WORKER_ARGUMENT, WorkerInput, WorkerMessage};

/// The number of threads that read and write a repository.
const THREADS: &str = "2";
/// Maximum bytes of standard error to read from a crashed worker.
const STDERR_BYTES_MAX: u64 = 4 << 10;
/// Maximum number of messages that are kept while input is written. The oldest are dropped, which are progress reports.
const UNREAD_LINES_MAX: usize = 1000;

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("cannot start the backup process")]
    Start(#[source] io::Error),
    #[error("the backup process exited unexpectedly{0}")]
    Died(String),
}

/// A running job. Dropping it stops the worker.
#[derive(Debug)]
pub struct RunningJob {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// The messages that arrived while input was written.
    unread_lines: VecDeque<String>,
    /// Held open, because the worker exits when its input closes, unless it reads an image from it.
    input: Option<ChildStdin>,
}

impl RunningJob {
    /// `program` must call [`run_worker`](crate::run_worker) when its argument is [`WORKER_ARGUMENT`].
    pub async fn start(program: &Path, job: &Job) -> Result<RunningJob, ProcessError> {
        let mut command = Command::new(program);
        command.arg(WORKER_ARGUMENT).env_clear().env("RAYON_NUM_THREADS", THREADS);
        command.envs(crate::read_only::worker_variable());

        // The HTTP client reads its CA certificates and proxies from the environment.
        for name in ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().chain(orca_outbound::PROXY_VARIABLES) {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }

        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(ProcessError::Start)?;
        let mut stdin = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let mut line =
            zeroize::Zeroizing::new(serde_json::to_vec(job).map_err(|error| ProcessError::Start(error.into()))?);
        line.push(b'\n');
        stdin.write_all(&line).await.map_err(ProcessError::Start)?;
        stdin.flush().await.map_err(ProcessError::Start)?;

        Ok(RunningJob {
            child,
            lines: BufReader::new(stdout).lines(),
            unread_lines: VecDeque::new(),
            input: Some(stdin),
        })
    }

    /// Writes input data, such as the cluster state, to the worker. If this fails, the worker's last message has the
    /// cause.
    ///
    /// Its output is read meanwhile, because a worker whose output pipe is full stops reading its input.
    pub async fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut writing = pin!(self.input.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(bytes));
        loop {
            let line = tokio::select! {
                result = &mut writing => return result,
                line = self.lines.next_line() => line,
            };
            let Ok(Some(line)) = line else { return writing.await };

            if self.unread_lines.len() == UNREAD_LINES_MAX {
                self.unread_lines.pop_front();
            }
            self.unread_lines.push_back(line);
        }
    }

    /// Ends the input of a task that reads all of it.
    pub fn close_input(&mut self) {
        self.input = None;
    }

    /// The worker's next message. [`WorkerMessage::Ended`] and [`WorkerMessage::Failed`] are final. Cancel-safe.
    pub async fn next(&mut self) -> Result<WorkerMessage, ProcessError> {
        let line = match self.unread_lines.pop_front() {
            Some(line) => Ok(Some(line)),
            None => self.lines.next_line().await,
        };

        match line {
            Ok(Some(line)) => serde_json::from_str(&line).map_err(|error| ProcessError::Died(format!(": {error}"))),
            Ok(None) | Err(_) => Err(self.exit_error().await),
        }
    }

    /// Responds to a request of the worker. Write errors are ignored: if the worker has exited, the next read reports
    /// it.
    pub async fn respond(&mut self, response: &WorkerInput) {
        let mut line = serde_json::to_vec(response).unwrap_or_default();
        line.push(b'\n');
        let _ = self.feed(&line).await;
    }

    /// Waits for the worker to exit, and returns an error with its exit status and standard error.
    async fn exit_error(&mut self) -> ProcessError {
        let mut output = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            // Unreadable output is ignored.
            let _ = stderr.take(STDERR_BYTES_MAX).read_to_end(&mut output).await;
        }

        let status = self.child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        let output = String::from_utf8_lossy(&output);
        let output = output.trim();
        ProcessError::Died(if output.is_empty() {
            format!(", with {status}")
        } else {
            format!(", with {status}: {output}")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn input_is_written_to_a_worker_that_fills_its_output_pipe() {
        // `cat` reads no further input while its output is unread.
        let mut command = Command::new("cat");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let input = child.stdin.take();
        let mut worker = RunningJob { child, lines, unread_lines: VecDeque::new(), input };

        let texts = Vec::from_iter((0..100).map(|number| format!("{number:10000}")));
        let messages = texts.iter().map(|text| serde_json::to_string(&WorkerMessage::Warning(text.clone())).unwrap());
        let bytes = String::from_iter(messages.map(|message| message + "\n")).into_bytes();
        timeout(Duration::from_secs(60), worker.feed(&bytes)).await.unwrap().unwrap();

        for expected in texts {
            assert!(matches!(worker.next().await, Ok(WorkerMessage::Warning(text)) if text == expected));
        }
    }
}
