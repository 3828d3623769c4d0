//! Runs commands to completion and captures their output.

use std::io::{self, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use serde_json::Value;

use super::wait::wait_for;

/// After this time, a command is considered hung.
const EXIT_TIMEOUT: Duration = Duration::from_secs(240);

/// The exit code and the output of a finished command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    pub command: String,
    /// -1 if a signal terminated the process.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    pub elapsed: Duration,
}

/// A running process whose output is being read. It does not outlive this value.
#[derive(Debug)]
pub struct RunningCommand {
    command: String,
    started: Instant,
    child: Child,
    stdout: PipeCapture,
    stderr: PipeCapture,
}

/// The output read from a pipe, and the thread that reads it.
#[derive(Debug)]
struct PipeCapture {
    bytes: Arc<Mutex<Vec<u8>>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl RunningCommand {
    /// Starts the command with `input` on its standard input.
    pub fn start(mut command: Command, input: &[u8]) -> RunningCommand {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let words: Vec<String> = words.map(|word| word.to_string_lossy().into_owned()).collect();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let started = Instant::now();
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot run {}: {error}", words[0]));
        let mut stdin = child.stdin.take().unwrap();
        // A process may close its input without reading it.
        drop(stdin.write_all(input));
        drop(stdin);

        let stdout = child.stdout.take().unwrap();
        let stderr = child.stderr.take().unwrap();
        let stdout = PipeCapture::start(stdout);
        let stderr = PipeCapture::start(stderr);
        RunningCommand { command: words.join(" "), started, child, stdout, stderr }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Sends SIGKILL if the process is still running.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
    }

    /// Standard output up to now.
    pub fn stdout(&self) -> String {
        self.stdout.text()
    }

    /// Standard error up to now.
    pub fn stderr(&self) -> String {
        self.stderr.text()
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait(self) -> CommandOutput {
        self.wait_with_timeout(EXIT_TIMEOUT)
    }

    #[track_caller]
    pub fn wait_with_timeout(mut self, timeout: Duration) -> CommandOutput {
        let description = format!("the end of {}", self.command);
        let (status, _): (ExitStatus, _) = wait_for(&description, timeout, || self.child.try_wait().unwrap());
        let elapsed = self.started.elapsed();
        let stdout = self.stdout.finish();
        let stderr = self.stderr.finish();
        CommandOutput { command: self.command.clone(), code: status.code().unwrap_or(-1), stdout, stderr, elapsed }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }

        drop(self.child.kill());
        drop(self.child.wait());
        if thread::panicking() {
            // A closed standard error cannot be reported.
            drop(writeln!(io::stderr(), "--- what {} said on standard error\n{}", self.command, self.stderr.text()));
        }
    }
}

impl PipeCapture {
    fn start(mut pipe: impl io::Read + Send + 'static) -> PipeCapture {
        let bytes = Arc::<Mutex<Vec<u8>>>::default();
        let mut buffer = SharedBuffer(Arc::clone(&bytes));
        let thread = thread::spawn(move || {
            // After an error, the output read so far is used.
            drop(io::copy(&mut pipe, &mut buffer));
        });
        PipeCapture { bytes, thread: Some(thread) }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unwrap()).into_owned()
    }

    /// Waits until the pipe is closed, and returns all output.
    fn finish(&mut self) -> String {
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
        self.text()
    }
}

struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CommandOutput {
    /// Fails the test unless the exit code is 0.
    #[track_caller]
    pub fn assert_success(self) -> CommandOutput {
        self.assert_exit_code(0)
    }

    #[track_caller]
    pub fn assert_exit_code(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, code, "{self}");
        self
    }

    /// Standard output as one document.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.stdout.trim()).unwrap_or_else(|error| panic!("{error}: {self}"))
    }

    /// Standard output as one document per line.
    #[track_caller]
    pub fn json_lines(&self) -> Vec<Value> {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}: {self}"));
        self.stdout.lines().map(parse).collect()
    }

    /// Fails the test unless standard output contains all of these texts.
    #[track_caller]
    pub fn assert_stdout_contains(self, parts: &[&str]) -> CommandOutput {
        for part in parts {
            assert!(self.stdout.contains(part), "no `{part}` in what it printed: {self}");
        }
        self
    }

    /// Fails the test unless standard error contains all of these texts.
    #[track_caller]
    pub fn assert_stderr_contains(self, parts: &[&str]) -> CommandOutput {
        for part in parts {
            assert!(self.stderr.contains(part), "no `{part}` in what it said: {self}");
        }
        self
    }
}

impl fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CommandOutput { command, code, stdout, stderr, elapsed } = self;
        write!(f, "`{command}` ended with {code} after {elapsed:.1?}\n--- stdout\n{stdout}--- stderr\n{stderr}")
    }
}
