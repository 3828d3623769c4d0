//! Repeats the failed assertions after a test run. A failing test prints the logs of its servers after its assertion, so
//! the assertion is otherwise hundreds of lines from the end.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

/// Lines of one assertion that are repeated.
const LINES_MAX: usize = 25;
/// Lines of each assertion in the summary, which keeps a long assertion from hiding the others.
const SUMMARY_LINES: usize = 4;
/// A process that a test left behind can keep the pipe open after the runner has exited.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// The panic messages in a runner's output.
#[derive(Debug, Default)]
struct Failures {
    messages: Vec<Vec<String>>,
    is_in_message: bool,
}

impl Failures {
    fn read(&mut self, line: &str) {
        let text = line.trim();
        if text.contains("thread '") && text.contains(" panicked at ") {
            self.messages.push(Vec::new());
            self.is_in_message = true;
        } else if ["stack backtrace:", "note: run with `RUST_BACKTRACE"].iter().any(|end| text.starts_with(end))
            || text.starts_with("--- ")
            || text.starts_with("---- ")
        {
            self.is_in_message = false;
        }

        if let Some(message) = self.messages.last_mut().filter(|_| self.is_in_message) {
            message.push(line.trim_end().to_owned());
            self.is_in_message = message.len() < LINES_MAX;
        }
    }

    fn text(&self) -> String {
        let mut parts: Vec<String> = self.messages.iter().map(|lines| join_lines(lines)).collect();
        if self.messages.len() > 1 {
            let heads = self.messages.iter().map(|lines| join_lines(&lines[..lines.len().min(SUMMARY_LINES)]));
            parts.push(format!("Summary:\n{}", heads.collect::<Vec<_>>().join("\n")));
        }
        parts.join("\n\n")
    }
}

fn join_lines(lines: &[String]) -> String {
    lines.join("\n").trim_end().to_owned()
}

/// Runs the test runner and shows its output. If it fails, the error ends with the failed assertions.
pub fn run(mut runner: Command, on_line: impl Fn(&str) + Send + 'static) -> Result<()> {
    let (output, input) = io::pipe()?;
    let mut child = runner.stdout(input.try_clone()?).stderr(input).spawn().context("cannot start the test runner")?;
    // The command holds the writing end of the pipe.
    drop(runner);

    let failures = Arc::new(Mutex::new(Failures::default()));
    let (reader_guard, finished) = mpsc::channel::<()>();
    let shared_failures = failures.clone();
    thread::spawn(move || {
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            // Keep reading if our own output is closed, or the runner would block.
            let _ = writeln!(io::stdout(), "{line}");
            on_line(&line);
            shared_failures.lock().read(&line);
        }
        drop(reader_guard);
    });

    let status = child.wait()?;
    // Either result means that no more output is worth waiting for.
    let _ = finished.recv_timeout(LAST_OUTPUT_TIMEOUT);
    let failures = failures.lock().text();
    ensure!(status.success(), "the test runner failed ({status})\n\n{failures}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runner(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn several_failures_end_with_a_summary() {
        let mut failures = Failures::default();
        let output = "thread 'a' panicked at a.rs\n1\nthread 'b' panicked at b.rs\n1\n2\n3\n4";
        output.lines().for_each(|line| failures.read(line));
        let summary = "4\n\nSummary:\nthread 'a' panicked at a.rs\n1\nthread 'b' panicked at b.rs\n1\n2\n3";
        assert!(failures.text().ends_with(summary), "{}", failures.text());
    }

    #[test]
    fn the_error_ends_with_the_assertions_and_not_with_server_logs() {
        let script = "echo PASS one; echo \"thread 'two' (7) panicked at it/two.rs:3:5:\" >&2; echo 'left: 1' >&2; \
                      echo '--- orca on n1'; echo 'INFO started'; exit 100";
        let error = run(runner(script), |_| {}).unwrap_err().to_string();
        assert!(error.ends_with("\n\nthread 'two' (7) panicked at it/two.rs:3:5:\nleft: 1"), "{error}");
    }

    #[test]
    fn a_long_message_is_cut_and_an_expected_panic_fails_nothing() {
        let mut failures = Failures::default();
        failures.read("thread 'one' panicked at one.rs:1:1:");
        (0..1000).for_each(|_| failures.read("row"));
        assert_eq!(failures.text().lines().count(), LINES_MAX);
        run(runner("echo \"thread 'one' panicked at one.rs:1:1:\""), |_| {}).unwrap();
    }
}
