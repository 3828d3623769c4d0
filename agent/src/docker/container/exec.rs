//! A command in a running container, with its streams, its terminal and its exit code.
//!
//! The connection is taken over from HTTP here and not by bollard, which guesses from each chunk of output whether it
//! is framed, and can therefore corrupt the output of a terminal.
//!
//! If the engine cannot start a command, for example because the file does not exist, it writes a *start error* in
//! place of the command's output.

mod kill;
mod run;

use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use bollard::exec::ResizeExecOptions;
use bollard::models::ExecConfig;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use orca_model::id::ReplicaId;
use rustix::process::Signal;
use serde::Deserialize;
use tokio::io::WriteHalf;
use tokio::net::UnixStream;
use tokio_util::codec::{BytesCodec, Decoder, FramedRead};

pub use self::run::RunError;
use super::logs::Source;
use crate::docker::output::PROBE_OUTPUT_MAX;
use crate::docker::{Containers, Docker, Error, RESPONSE_TIMEOUT, error};
use crate::in_span;

/// The maximum length of an output frame; the engine's frames are 32 KiB.
const FRAME_LENGTH_MAX: usize = 16 << 20;
const HEADER_LENGTH: usize = 8;
/// Bytes of probe output retained until secrets are redacted. A truncated secret would not be recognised, and a secret
/// is at most 64 KiB.
const PROBE_OUTPUT_RETAINED: usize = PROBE_OUTPUT_MAX + (64 << 10);
/// The prefix of the engine's error for a command that it could not start.
const START_ERROR_PREFIX: &str = "OCI runtime exec failed: ";
/// The maximum length of that error. It quotes the command's name, which can be a long path.
const START_ERROR_LENGTH_MAX: usize = 16 << 10;
/// The exit code is available when the output ends, or shortly after.
const EXIT_CODE_ATTEMPTS: u32 = 100;
const EXIT_CODE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A terminal's columns and rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub columns: u16,
    pub rows: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecRequest {
    pub argv: Vec<String>,
    /// A terminal of this size, or none.
    pub terminal: Option<Size>,
    /// Whether standard input is attached.
    pub stdin: bool,
    /// `NAME=value` variables in addition to those of the container.
    pub env: Vec<String>,
    /// Replaces the working directory of the container.
    pub working_directory: Option<String>,
}

/// A chunk of output; a terminal has only one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub source: Source,
    pub bytes: Bytes,
}

/// A running command. Its parts are separate because the reader and the writer usually differ.
pub struct Exec {
    pub control: ExecControl,
    /// Shutting this down closes the command's input.
    pub input: ExecInput,
    pub output: ExecOutput,
}

pub type ExecInput = WriteHalf<TokioIo<Upgraded>>;
pub type ExecOutput = std::pin::Pin<Box<dyn Stream<Item = io::Result<Output>> + Send>>;

/// Queries a command's status and resizes its terminal.
#[derive(Debug, Clone)]
pub struct ExecControl {
    docker: Docker,
    id: String,
}

/// The result of a command run without input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecResult {
    pub code: i64,
    /// The tail of the command's output.
    pub output: String,
}

impl fmt::Debug for Exec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exec").field("control", &self.control).finish_non_exhaustive()
    }
}

impl Containers<'_> {
    /// Starts a command in the replica's container.
    pub async fn exec(self, replica: ReplicaId, request: ExecRequest) -> Result<Exec, Error> {
        self.exec_as(replica, None, request).await
    }

    /// As [`exec`](Containers::exec), with `USER[:GROUP]` instead of the container's user.
    pub async fn exec_as(self, replica: ReplicaId, user: Option<String>, request: ExecRequest) -> Result<Exec, Error> {
        let container = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let is_terminal = request.terminal.is_some();

        let config = ExecConfig {
            attach_stdin: Some(request.stdin),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(is_terminal),
            env: Some(request.env),
            working_dir: request.working_directory,
            cmd: Some(request.argv),
            user,
            ..Default::default()
        };
        let created = match self.docker.client()?.create_exec(&container, config).await {
            Ok(created) => created,
            Err(error) if error::status(&error) == Some(404) => return Err(Error::NoReplica(replica)),
            Err(error) if error::status(&error) == Some(409) => return Err(Error::NotRunning(replica)),
            Err(error) => return Err(self.docker.cause(error).into()),
        };

        // A command must not start while a backup pauses the container; the `pause` module explains why.
        self.wait_until_unpaused(&container).await;
        let body = serde_json::json!({ "Detach": false, "Tty": is_terminal }).to_string();
        let connection = upgrade(self.docker.socket(), replica, &format!("/exec/{}/start", created.id), body).await?;

        let (reader, input) = tokio::io::split(TokioIo::new(connection));
        let output: ExecOutput = if is_terminal {
            let chunks = FramedRead::new(reader, BytesCodec::new());
            Box::pin(chunks.map(|chunk| chunk.map(|bytes| Output { source: Source::Stdout, bytes: bytes.freeze() })))
        } else {
            Box::pin(FramedRead::new(reader, OutputFrameDecoder))
        };

        let control = ExecControl { docker: self.docker.clone(), id: created.id };
        if let Some(size) = request.terminal {
            control.resize(size).await?;
        }
        Ok(Exec { control, input, output })
    }
}

/// Extracts the reason a command failed to start, which the engine prints instead of its output: `OCI runtime exec
/// failed: exec failed: unable to start container process: exec: "/x": stat /x: no such file or directory: unknown`.
fn start_error_reason(output: &str) -> Option<&str> {
    let reason = output.strip_prefix(START_ERROR_PREFIX)?;
    let reason = reason.rsplit_once("exec: ").map_or(reason, |(_, reason)| reason);
    Some(reason.strip_suffix(": unknown").unwrap_or(reason))
}

/// Separates a command's output from the engine's start error. The error also arrives on standard output, where a
/// reader would mistake it for the command's output.
#[derive(Debug, Default)]
pub struct StartErrorFilter {
    is_terminal: bool,
    /// Whether a chunk has arrived. Only the first one can begin a start error.
    has_output: bool,
    /// The output so far, buffered while it may be the engine's error.
    buffered: Vec<u8>,
}

impl StartErrorFilter {
    pub fn new(is_terminal: bool) -> StartErrorFilter {
        StartErrorFilter { is_terminal, ..StartErrorFilter::default() }
    }

    /// Returns the output that can be shown now.
    pub fn filter_chunk(&mut self, chunk: Output) -> Option<Output> {
        let begins_like_error = !self.has_output && chunk.bytes.starts_with(START_ERROR_PREFIX.as_bytes());
        self.has_output = true;

        let may_be_error = chunk.source == Source::Stdout && (begins_like_error || !self.buffered.is_empty());
        if !may_be_error {
            return Some(chunk);
        }

        // The text is withheld until the exit code shows whether it is a start error.
        self.buffered.extend_from_slice(&chunk.bytes);
        if self.buffered.len() <= START_ERROR_LENGTH_MAX {
            return None;
        }

        // It is too long for a start error, so it is the command's own output.
        Some(Output { source: Source::Stdout, bytes: std::mem::take(&mut self.buffered).into() })
    }

    /// Returns the remaining output and the exit code to report for a command that exited with `code`. As in a shell,
    /// 127 means not found and 126 means not executable.
    pub fn end(self, code: i64) -> (Option<Output>, i64) {
        if self.buffered.is_empty() {
            return (None, code);
        }

        let text = String::from_utf8_lossy(&self.buffered);
        // A command that succeeded has started, so the text is its own output.
        let start_error = if code == 0 { None } else { start_error_reason(text.trim_end()) };
        let Some(reason) = start_error else {
            return (Some(Output { source: Source::Stdout, bytes: self.buffered.into() }), code);
        };

        // Match on the message: engines return 126, 127 or 1 for the same failure.
        let is_not_found = reason.contains("not found") || reason.contains("no such file");
        let code = if is_not_found { 127 } else { 126 };

        // A terminal is in raw mode, where a newline does not imply a carriage return.
        let end = if self.is_terminal { "\r\n" } else { "\n" };
        let text = format!("orca: the command cannot be started: {reason}{end}");
        (Some(Output { source: Source::Stderr, bytes: text.into() }), code)
    }
}

impl ExecControl {
    pub async fn resize(&self, size: Size) -> Result<(), Error> {
        let options = ResizeExecOptions { height: size.rows, width: size.columns };
        match self.docker.client()?.resize_exec(&self.id, options).await {
            Ok(()) => Ok(()),
            // The command has exited, so its terminal no longer exists.
            Err(error) if matches!(error::status(&error), Some(404 | 409 | 500)) => Ok(()),
            Err(error) => Err(self.docker.cause(error).into()),
        }
    }

    /// The exit code of a command whose output has ended.
    pub async fn exit_code(&self) -> Result<i64, Error> {
        for _ in 0..EXIT_CODE_ATTEMPTS {
            let inspected = self.docker.client()?.inspect_exec(&self.id).await;
            let inspected = inspected.map_err(|error| self.docker.cause(error))?;
            if let (Some(false), Some(code)) = (inspected.running, inspected.exit_code) {
                return Ok(code);
            }
            tokio::time::sleep(EXIT_CODE_POLL_INTERVAL).await;
        }
        Err(Error::Refused("the command closed its output but does not exit".to_owned()))
    }

    /// Signals a hangup to the command, as a disconnected terminal does. A command that ignores both this and the end
    /// of its input keeps running. The engine has no API for this, so the signal is sent directly, for which an agent
    /// that is not root may lack permission.
    pub async fn hang_up(&self) {
        let Ok(client) = self.docker.client() else { return };
        let Ok(inspected) = client.inspect_exec(&self.id).await else { return };
        let pid = inspected.pid.and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
        if let (Some(true), Some(pid)) = (inspected.running, pid)
            && let Err(error) = rustix::process::kill_process(pid, Signal::HUP)
        {
            tracing::debug!(exec = self.id, %error, "cannot signal a command");
        }
    }
}

/// Sends a POST request that asks for a protocol upgrade, and returns the raw connection.
pub(super) async fn upgrade(socket: &Path, replica: ReplicaId, path: &str, body: String) -> Result<Upgraded, Error> {
    let connection_error = |error: &dyn std::error::Error| Error::NoEngine(format!("{}: {error}", socket.display()));
    let stream = UnixStream::connect(socket).await.map_err(|error| connection_error(&error))?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| connection_error(&error))?;
    // The task exits when the command's streams close.
    in_span::spawn(connection.with_upgrades());

    let request = Request::builder()
        .method(Method::POST)
        .uri(path)
        .header(header::HOST, "docker")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .body(Full::new(Bytes::from(body)))
        .expect("the parts of the request are valid");
    let timed = tokio::time::timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await;
    let sent = timed.map_err(|error| connection_error(&error))?;
    let response = sent.map_err(|error| connection_error(&error))?;

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return hyper::upgrade::on(response).await.map_err(|error| connection_error(&error));
    }
    // Docker lists a container while it is still being created, before requests can address it.
    if response.status() == StatusCode::NOT_FOUND {
        return Err(Error::NoReplica(replica));
    }

    #[derive(Deserialize)]
    struct Refusal {
        message: String,
    }
    let status = response.status();
    let body = response.into_body().collect().await.map_err(|error| connection_error(&error))?.to_bytes();
    let refusal = serde_json::from_slice(&body).map(|refusal: Refusal| refusal.message);
    Err(Error::Refused(refusal.unwrap_or_else(|_| format!("the engine answered {status}"))))
}

/// The engine's framing of standard output and standard error on one connection: one byte for the stream, three
/// unused bytes, the length as four big-endian bytes, then the payload.
pub(super) struct OutputFrameDecoder;

impl Decoder for OutputFrameDecoder {
    type Item = Output;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Output>> {
        let Some(&[stream, _, _, _, a, b, c, d]) = buffer.first_chunk() else { return Ok(None) };
        let source = match stream {
            0 | 1 => Source::Stdout,
            2 => Source::Stderr,
            other => return Err(io::Error::other(format!("the engine sent a frame of stream {other}"))),
        };

        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > FRAME_LENGTH_MAX {
            return Err(io::Error::other(format!("the engine sent a frame of {length} bytes")));
        }
        if buffer.len() < HEADER_LENGTH + length {
            buffer.reserve(HEADER_LENGTH + length - buffer.len());
            return Ok(None);
        }

        buffer.advance(HEADER_LENGTH);
        Ok(Some(Output { source, bytes: buffer.split_to(length).freeze() }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn output_chunk((is_error, text): &(bool, String)) -> Output {
        Output { source: if *is_error { Source::Stderr } else { Source::Stdout }, bytes: text.clone().into() }
    }

    fn stream_text(source: Source, outputs: &[Output]) -> String {
        let of_source = outputs.iter().filter(|output| output.source == source);
        String::from_utf8(of_source.flat_map(|output| output.bytes.to_vec()).collect()).unwrap()
    }

    /// Filters `text` as standard output. Returns the number of chunks that passed, the final output and the exit code.
    fn filter_stdout(text: &str, code: i64) -> (usize, Option<(Source, String)>, i64) {
        let mut filter = StartErrorFilter::default();
        let chunks = text.as_bytes().chunks(100).map(Bytes::copy_from_slice);
        let shown = chunks.filter_map(|bytes| filter.filter_chunk(Output { source: Source::Stdout, bytes })).count();

        let (last, code) = filter.end(code);
        let last = last.map(|last| (last.source, String::from_utf8(last.bytes.to_vec()).unwrap()));
        (shown, last, code)
    }

    proptest! {
        #[test]
        fn frames_are_decoded_regardless_of_read_size(
            chunks in prop::collection::vec((any::<bool>(), prop::collection::vec(any::<u8>(), 0..50)), 0..10),
            read_size in 1usize..40,
        ) {
            let mut stream = Vec::new();
            for (is_error, bytes) in &chunks {
                stream.extend([if *is_error { 2 } else { 1 }, 0, 0, 0]);
                stream.extend((bytes.len() as u32).to_be_bytes());
                stream.extend(bytes);
            }

            let mut buffer = BytesMut::new();
            let mut decoded = Vec::new();
            for part in stream.chunks(read_size) {
                buffer.extend_from_slice(part);
                while let Some(output) = OutputFrameDecoder.decode(&mut buffer).unwrap() {
                    decoded.push((output.source == Source::Stderr, output.bytes.to_vec()));
                }
            }

            prop_assert_eq!(decoded, chunks);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn command_output_is_complete_and_in_order(
            chunks in prop::collection::vec((any::<bool>(), "(OCI runtime exec failed: )?[a-z]{0,9}"), 0..6),
            code in prop_oneof![Just(0_i64), Just(1)],
        ) {
            let mut filter = StartErrorFilter::default();
            let mut shown: Vec<Output> =
                chunks.iter().filter_map(|chunk| filter.filter_chunk(output_chunk(chunk))).collect();
            let (last, _) = filter.end(code);
            shown.extend(last);

            let all: Vec<Output> = chunks.iter().map(output_chunk).collect();
            // After a failure, a start error may have moved from standard output to the end of standard error.
            if code == 0 {
                prop_assert_eq!(stream_text(Source::Stdout, &shown), stream_text(Source::Stdout, &all));
            }
            prop_assert!(stream_text(Source::Stderr, &shown).starts_with(&stream_text(Source::Stderr, &all)));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = OutputFrameDecoder.decode(&mut buffer) {}
        }
    }

    #[test]
    fn a_start_error_goes_to_stderr_with_the_exit_code_of_a_shell() {
        let error_prefix = "OCI runtime exec failed: exec failed: unable to start container process: exec: ";

        for (reason, engine_code, expected_code) in [
            ("\"nope\": executable file not found in $PATH", 127, 127),
            ("\"nope\": executable file not found in $PATH", 1, 127),
            ("\"/x\": stat /x: no such file or directory", 126, 127),
            ("\"/etc\": permission denied", 126, 126),
            ("\"/etc\": permission denied", 1, 126),
        ] {
            let message = format!("orca: the command cannot be started: {reason}\n");
            // No chunk passes as output.
            let expected = (0, Some((Source::Stderr, message)), expected_code);
            assert_eq!(filter_stdout(&format!("{error_prefix}{reason}: unknown\r\n"), engine_code), expected);
        }

        // A command that succeeds has printed the text itself, so it is preserved in full.
        let output = format!("{error_prefix}as a book says");
        assert_eq!(filter_stdout(&output, 0), (0, Some((Source::Stdout, output.clone())), 0));
        // Text without the prefix passes at once, whatever the exit code is.
        assert_eq!(filter_stdout("something else", 127), (1, None, 127));
    }
}
