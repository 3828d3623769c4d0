//! Receives the output of an attempt directly from its node, sends its input, and resumes after a lost connection.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::time::Duration;

use orca_model::id::{NodeId, ReplicaId};
use orca_model::state::attempt::AttemptResult;
use orca_wire::Stream;
use orca_wire::message::agent::{AttachOutput, LogLine, LogStream};
use orca_wire::message::client::{Request, Resume};
use orca_wire::stream::Item;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::run::{AbandonReason, AttemptOutcome, POLL_INTERVAL, Run};
use crate::commands::terminal::TerminalMode;
use crate::session::ResponseStream;
use crate::time;

/// How long the node keeps the output for a client that resumes.
const RESUME_TIME_MAX: Duration = Duration::from_secs(60);
/// How long the first output may arrive after the attempt's result.
const LATE_OUTPUT_MAX: Duration = Duration::from_secs(10);
/// With `--json`, a longer line is split.
const LINE_LENGTH_MAX: usize = 1 << 20;
const NEVER_CONNECTED: &str = "the container finished before the client had connected";

struct Receiver<'a> {
    run: &'a Run<'a>,
    attempt_number: u64,
    /// The position in the output from which a new stream resumes. Known once the node has attached to the container.
    position: &'a Cell<Option<Resume>>,
    container: Option<(ReplicaId, NodeId)>,
    disconnected_since: Option<Instant>,
    /// For `--json`: the start of a line on stdout and on stderr.
    unfinished: [Vec<u8>; 2],
}

/// How one stream ended.
enum StreamEnd {
    Complete,
    Incomplete(String),
    Disconnected(String),
}

pub async fn follow(run: &Run<'_>, attempt_number: u64) -> Result<AttemptOutcome, AbandonReason> {
    let position = Cell::new(None);
    let receiver = Receiver {
        run,
        attempt_number,
        position: &position,
        container: None,
        disconnected_since: None,
        unfinished: Default::default(),
    };
    let mut receiving = pin!(receiver.receive_all());
    let mut finishing = pin!(wait_for_result(run, attempt_number));

    let result = tokio::select! {
        output_loss = &mut receiving => {
            let output_loss = output_loss?;
            // The rest of the input cannot be sent either. If the request fails, the result shows whether the node has
            // killed the command.
            if output_loss.is_some() && run.has_pending_input() {
                run.stop(attempt_number).await;
            }
            return Ok(AttemptOutcome { result: finishing.await?, output_loss });
        }
        result = &mut finishing => result?,
    };
    if matches!(result, AttemptResult::NotStarted { .. }) {
        return Ok(AttemptOutcome { result, output_loss: None });
    }

    // The stream of a container that has never run may not end.
    let has_run = || position.get().is_some_and(|position| position.offset > 0 || result.exit_code().is_some());
    let output_loss = match timeout(LATE_OUTPUT_MAX, &mut receiving).await {
        Ok(output_loss) => output_loss?,
        Err(_late) if has_run() => receiving.await?,
        Err(_late) => missed_output_reason(&result).inspect(|output_loss| warn_of_missing_output(run, output_loss)),
    };
    Ok(AttemptOutcome { result, output_loss })
}

async fn wait_for_result(run: &Run<'_>, attempt_number: u64) -> Result<AttemptResult, AbandonReason> {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some(result) = run.attempt(attempt_number).await?.result {
            return Ok(result);
        }
    }
}

/// The reason why output is missing if the attempt ran and finished before the client received any.
fn missed_output_reason(result: &AttemptResult) -> Option<String> {
    result.exit_code().map(|_| NEVER_CONNECTED.to_owned())
}

fn warn_of_missing_output(run: &Run<'_>, output_loss: &str) {
    run.output.warn(&format!("output may be missing from here on: {output_loss}"));
}

impl Receiver<'_> {
    /// Shows all output, and returns why it may be incomplete.
    async fn receive_all(mut self) -> Result<Option<String>, AbandonReason> {
        let output_loss = loop {
            if self.position.get().is_none() {
                let status = self.run.attempt(self.attempt_number).await?;
                if let Some(result) = &status.result {
                    break missed_output_reason(result);
                }
                if status.replica.is_none() {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            }
            match Box::pin(self.receive()).await? {
                StreamEnd::Complete => break None,
                StreamEnd::Incomplete(reason) => break Some(reason),
                StreamEnd::Disconnected(reason) => {
                    let since = *self.disconnected_since.get_or_insert_with(Instant::now);
                    if self.position.get().is_some() && since.elapsed() >= RESUME_TIME_MAX {
                        break Some(reason);
                    }
                    sleep(POLL_INTERVAL).await;
                }
            }
        };

        let partial_lines = [LogStream::Stdout, LogStream::Stderr].into_iter().zip(&self.unfinished);
        partial_lines.filter(|(_, rest)| !rest.is_empty()).for_each(|(stream, rest)| self.print_line(stream, rest));
        Ok(output_loss.inspect(|output_loss| warn_of_missing_output(self.run, output_loss)))
    }

    /// Receives one stream. Returns an error only if this process's own input or output fails.
    async fn receive(&mut self) -> Result<StreamEnd, AbandonReason> {
        let run = self.run;
        let service = run.service.clone();
        let resume = self.position.get();
        let mut stream =
            match run.session.stream(&Request::Attach { service, attempt: self.attempt_number, resume }).await {
                Ok(stream) => stream,
                Err(failure) => return Ok(StreamEnd::Disconnected(failure.to_string())),
            };
        // The command may not read its input for a long time.
        stream.allow_long_pauses();
        let Stream { mut sender, receiver } = stream;

        let attached = Notify::new();
        let sending = async {
            let Some(input) = &run.input else {
                // The output shows whether the connection was lost.
                let _ = sender.finish().await;
                return std::future::pending().await;
            };
            attached.notified().await;
            // Raw mode lasts only while connected, so that Ctrl-C interrupts the wait for an image or for the cluster.
            let _raw = match input.mode.is_terminal().then(TerminalMode::raw).transpose() {
                Ok(raw) => raw,
                Err(error) => return error,
            };
            input.send(&mut sender).await
        };

        tokio::select! {
            end = self.read(ResponseStream::new(receiver), &attached) => end.map_err(AbandonReason::OutputUnwritable),
            error = sending => Err(AbandonReason::InputUnreadable(error)),
        }
    }

    async fn read(&mut self, mut responses: ResponseStream, attached: &Notify) -> io::Result<StreamEnd> {
        let session = self.run.session;
        loop {
            let item = match responses.next_item::<AttachOutput>().await {
                Ok(Some(item)) => item,
                Ok(None) => return Ok(StreamEnd::Disconnected("the server closed the stream".to_owned())),
                Err(error) => return Ok(StreamEnd::Disconnected(error.into_failure(session).to_string())),
            };
            match item {
                Item::Bytes(bytes) => self.show(LogStream::Stdout, &bytes).await?,
                Item::Message(AttachOutput::Stderr(bytes)) => self.show(LogStream::Stderr, &bytes.0).await?,
                Item::Message(AttachOutput::Attached { replica, node }) => {
                    self.container = Some((replica, node));
                    self.disconnected_since = None;
                    self.position.set(self.position.get().or(Some(Resume { node, offset: 0 })));
                    attached.notify_one();
                }
                Item::Message(AttachOutput::Input(progress)) => {
                    if let Some(input) = &self.run.input {
                        input.confirm(progress);
                    }
                }
                Item::Message(AttachOutput::End) => return Ok(StreamEnd::Complete),
                Item::Message(AttachOutput::Failed { reason }) => return Ok(StreamEnd::Incomplete(reason)),
            }
        }
    }

    async fn show(&mut self, stream: LogStream, bytes: &[u8]) -> io::Result<()> {
        let advance = |position: Resume| Resume { offset: position.offset + bytes.len() as u64, ..position };
        self.position.set(self.position.get().map(advance));
        if self.run.output.json {
            for line in complete_lines(&mut self.unfinished[stream as usize], bytes) {
                self.print_line(stream, &line);
            }
            return Ok(());
        }
        // A blocking write to a full pipe would stop the runtime, and with it the connection and the signal handlers.
        match stream {
            LogStream::Stdout => write(tokio::io::stdout(), bytes).await,
            LogStream::Stderr => write(tokio::io::stderr(), bytes).await,
        }
    }

    fn print_line(&self, stream: LogStream, line: &[u8]) {
        if let Some((replica, node)) = self.container {
            let text = String::from_utf8_lossy(line).trim_end_matches(['\r', '\n']).to_owned();
            self.run.output.print_json("log", &LogLine { at: time::now(), replica, node, stream, text });
        }
    }
}

async fn write(mut out: impl AsyncWrite + Unpin, bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes).await?;
    out.flush().await
}

/// Appends `bytes` to the unfinished line, and returns the lines that are complete now.
fn complete_lines(unfinished: &mut Vec<u8>, bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut lines = Vec::new();
    for part in bytes.split_inclusive(|byte| *byte == b'\n') {
        unfinished.extend_from_slice(part);
        if part.ends_with(b"\n") || unfinished.len() >= LINE_LENGTH_MAX {
            lines.push(std::mem::take(unfinished));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_do_not_depend_on_chunk_boundaries() {
        let output = "größer\n\nlast".as_bytes();
        for length in 1..=output.len() {
            let mut rest = Vec::new();
            let lines: Vec<Vec<u8>> = output.chunks(length).flat_map(|part| complete_lines(&mut rest, part)).collect();
            assert_eq!(lines, ["größer\n".as_bytes(), "\n".as_bytes()]);
            assert_eq!(rest, b"last");
        }
    }
}
