//! Command output. Results go to standard output and everything else to standard error. With `--json`, each result is
//! one line of JSON that includes its schema version. Text is rendered by pure functions from a [`Screen`] and the
//! data.

pub mod backup;
pub mod history;
pub mod live_block;
mod load;
pub mod progress;
#[cfg(test)]
pub mod sample;
mod scheduling;
mod size;
pub mod status;
pub mod table;
pub mod text;
pub mod why;

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::{Arc, Once};

use jiff::tz::TimeZone;
use orca_model::human::{age, count, format_thousands};
use orca_model::id::Generation;
use orca_model::time::Timestamp;
use orca_wire::message::client::Staleness;
use parking_lot::Mutex;
use serde::Serialize;

pub use self::size::SizeUnits;
use self::text::{Text, TextStyle};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, StaleMarker};

/// Incremented when a field is removed or changes its meaning. New fields may be added at any time.
pub const SCHEMA_VERSION: u32 = 1;
/// The width of output that is not a terminal.
const DEFAULT_WIDTH: usize = 100;
/// The width of piped status output, unless $COLUMNS overrides it.
const WIDTH_PIPED: usize = 80;
/// No line of captured output is shortened or wrapped, because half of a secret would not be recognized.
const WIDTH_CAPTURED: usize = 1 << 20;

/// The rendering context: terminal width, colour support, current time and time zone.
#[derive(Debug, Clone)]
pub struct Screen {
    pub width: usize,
    pub colour: bool,
    /// Whether a script may read the output, which then has no table headers and has decimal sizes.
    pub is_piped: bool,
    pub now: Timestamp,
    pub zone: TimeZone,
}

#[derive(Debug, Clone)]
pub struct Output {
    pub json: bool,
    pub quiet: bool,
    pub verbose: u8,
    pub assume_yes: bool,
    /// Whether a terminal is available for prompts.
    pub is_interactive: bool,
    /// Whether standard error can be redrawn.
    pub can_redraw: bool,
    pub stdout_is_terminal: bool,
    stdout_colour: bool,
    stderr_colour: bool,
    stale: Option<StaleMarker>,
    stale_warning: Arc<Once>,
    capture: Option<Arc<Mutex<CapturedText>>>,
}

/// What a command would have written to standard output and standard error.
#[derive(Debug, Default)]
pub struct CapturedText {
    pub results: String,
    pub messages: String,
}

#[derive(Serialize)]
struct Envelope<'a, T: Serialize> {
    schema: u32,
    r#type: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stale: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    stale_source: Option<&'a Staleness>,
    #[serde(flatten)]
    value: &'a T,
}

/// One line of JSON.
fn json_line<T: Serialize>(kind: &str, stale_source: Option<&Staleness>, value: &T) -> String {
    let envelope =
        Envelope { schema: SCHEMA_VERSION, r#type: kind, stale: stale_source.is_some(), stale_source, value };
    serde_json::to_string(&envelope).expect("what is printed has text as keys") + "\n"
}

fn stale_warning(staleness: &Staleness) -> String {
    let Staleness { server, index, unapplied } = staleness;
    let omitted = match unapplied {
        0 => String::new(),
        1 => ", without 1 later entry that may have been committed".to_owned(),
        _ => format!(", without {unapplied} later entries that may have been committed"),
    };
    format!("stale data: {server} has no quorum; this is its state as of log index {index}{omitted}")
}

impl Output {
    pub fn new(global: &GlobalOptions) -> Output {
        let stdout_is_terminal = io::stdout().is_terminal();
        let stderr_is_terminal = io::stderr().is_terminal();
        // According to https://no-color.org, the variable disables colour if it is set and not empty.
        let allows_colour = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");

        Output {
            json: global.json,
            quiet: global.quiet,
            verbose: global.verbose,
            assume_yes: global.yes,
            is_interactive: io::stdin().is_terminal() && stderr_is_terminal,
            can_redraw: stderr_is_terminal && !is_dumb && !global.quiet && !global.json,
            stdout_is_terminal,
            stdout_colour: stdout_is_terminal && allows_colour && !is_dumb,
            stderr_colour: stderr_is_terminal && allows_colour && !is_dumb,
            stale: global.stale.clone(),
            stale_warning: Arc::new(Once::new()),
            capture: None,
        }
    }

    /// An output that appends plain text to `capture`, and never prompts.
    pub fn captured(capture: Arc<Mutex<CapturedText>>) -> Output {
        Output {
            is_interactive: false,
            can_redraw: false,
            stdout_is_terminal: false,
            stdout_colour: false,
            stderr_colour: false,
            capture: Some(capture),
            ..Output::new(&GlobalOptions::default())
        }
    }

    pub fn is_captured(&self) -> bool {
        self.capture.is_some()
    }

    /// The source of the command's data, if that data is stale.
    pub fn staleness(&self) -> Option<&Staleness> {
        self.stale.as_ref()?.get()
    }

    /// Prints the warning about stale data, at most once.
    pub fn warn_if_stale(&self) {
        if let Some(staleness) = self.staleness() {
            self.stale_warning.call_once(|| self.warn(&stale_warning(staleness)));
        }
    }

    fn is_piped(&self) -> bool {
        self.json || !self.stdout_is_terminal
    }

    pub fn size_units(&self) -> SizeUnits {
        SizeUnits::new(self.is_piped())
    }

    pub fn size(&self, bytes: u64) -> String {
        self.size_units().format(bytes)
    }

    /// Adds the index of the cluster state to a result, for scripts that pass it to `--if-index`.
    pub fn with_index(&self, result: &str, index: Generation) -> String {
        if self.is_piped() { format!("{result} (index {index})") } else { result.to_owned() }
    }

    /// The rendering context for standard output.
    pub fn screen(&self, now: Timestamp) -> Screen {
        let width = match (self.stdout_is_terminal, self.is_captured()) {
            (true, _) => terminal_width(io::stdout()),
            (false, true) => WIDTH_CAPTURED,
            (false, false) => piped_width(),
        };
        Screen { width, colour: self.stdout_colour, is_piped: self.is_piped(), now, zone: crate::time::local_zone() }
    }

    /// The rendering context for standard error.
    pub fn stderr_screen(&self, now: Timestamp) -> Screen {
        let width = if self.can_redraw { terminal_width(io::stderr()) } else { DEFAULT_WIDTH };
        Screen { width, colour: self.stderr_colour, is_piped: self.is_piped(), now, zone: crate::time::local_zone() }
    }

    /// Prints human-readable results.
    pub fn print(&self, text: &str) {
        if let Some(capture) = &self.capture {
            return capture.lock().results.push_str(text);
        }

        // The warning comes before the data, because a closed pipe ends the process.
        self.warn_if_stale();
        let mut out = io::stdout().lock();
        let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
        exit_if_unwritable(&written);
    }

    pub fn print_lines(&self, lines: &[Text]) {
        let text: String = lines.iter().map(|line| line.render(self.stdout_colour) + "\n").collect();
        self.print(&text);
    }

    /// Prints one machine-readable result on one line.
    pub fn print_json<T: Serialize>(&self, kind: &str, value: &T) {
        self.print(&json_line(kind, self.staleness(), value));
    }

    /// Prints progress and other messages that the user may safely ignore.
    pub fn print_notice(&self, line: &Text) {
        if !self.quiet && !self.json {
            self.print_to_stderr(&(line.render(self.stderr_colour) + "\n"));
        }
    }

    /// Prints a warning, even with `-q`.
    pub fn warn(&self, message: &str) {
        let line = Text::styled(TextStyle::Yellow, "warning:").append(TextStyle::Plain, format!(" {message}"));
        self.print_to_stderr(&(line.render(self.stderr_colour) + "\n"));
    }

    pub fn print_failure(&self, failure: &Failure) {
        if self.json {
            self.print_to_stderr(&json_line("error", self.staleness(), &FailureOutput { error: failure }));
            return;
        }
        self.print_to_stderr(&failure.report);
        let text: String = render_failure(failure).iter().map(|line| line.render(self.stderr_colour) + "\n").collect();
        self.print_to_stderr(&text);
    }

    /// Writes the text to standard error unchanged.
    pub fn print_to_stderr(&self, text: &str) {
        if let Some(capture) = &self.capture {
            return capture.lock().messages.push_str(text);
        }

        let mut err = io::stderr().lock();
        // There is nowhere left to report this failure.
        let _ = err.write_all(text.as_bytes()).and_then(|()| err.flush());
    }

    /// Prompts for confirmation unless `-y` is set. Without a terminal, fails and names the flag.
    pub fn confirm(&self, question: &str) -> Result<(), Failure> {
        if self.assume_yes {
            return Ok(());
        }
        if !self.is_interactive {
            return Err(Failure::invalid_input(format!("confirmation is required: {question}"))
                .with_cause("cannot prompt without a terminal")
                .with_fix("pass -y to confirm"));
        }

        self.print_to_stderr(&format!("{question} [y/N] "));
        let mut reply = String::new();
        let read = io::stdin().read_line(&mut reply);
        match (read, reply.trim().to_ascii_lowercase().as_str()) {
            (Ok(_), "y" | "yes") => Ok(()),
            _ => Err(Failure::general("cancelled; nothing was changed")),
        }
    }
}

/// The width of output that does not go to a terminal.
fn piped_width() -> usize {
    std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok()).unwrap_or(WIDTH_PIPED)
}

#[derive(Serialize)]
struct FailureOutput<'a> {
    error: &'a Failure,
}

/// Exits if standard output cannot be written. A closed pipe, as in `orca … | head`, is not an error.
fn exit_if_unwritable(written: &io::Result<()>) {
    if let Err(error) = written {
        let code = if error.kind() == io::ErrorKind::BrokenPipe { 0 } else { 1 };
        std::process::exit(code);
    }
}

fn terminal_width(terminal: impl rustix::fd::AsFd) -> usize {
    match rustix::termios::tcgetwinsize(terminal) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col),
        _ => DEFAULT_WIDTH,
    }
}

/// Renders an error and any related failures. The exit status comes last.
pub fn render_failure(failure: &Failure) -> Vec<Text> {
    let all = std::iter::once(failure).chain(&failure.others);
    let last = failure.others.len();
    all.enumerate()
        .flat_map(|(index, current)| failure_lines(current, (index == last).then_some(failure.exit)))
        .collect()
}

/// Renders the message, causes, evidence and next step.
fn failure_lines(failure: &Failure, exit: Option<Exit>) -> Vec<Text> {
    let mut lines =
        vec![Text::styled(TextStyle::Red, "error:").append(TextStyle::Plain, format!(" {}", failure.message))];

    push_labelled(&mut lines, "why", &failure.causes);
    push_labelled(&mut lines, "seen", &failure.observations);
    push_labelled(&mut lines, "logs", &failure.logs);
    push_labelled(&mut lines, "fix", &failure.fixes);
    if let Some(more) = &failure.see_also {
        let code = exit.map(|exit| format!("     exit code {}", exit.code())).unwrap_or_default();
        push_labelled(&mut lines, "more", &[format!("{more}{code}")]);
    }

    lines
}

/// Only the first line shows the label.
fn push_labelled(lines: &mut Vec<Text>, label: &str, texts: &[String]) {
    for (index, text) in texts.iter().enumerate() {
        let label = if index == 0 { label } else { "" };
        lines.push(Text::styled(TextStyle::Cyan, format!("  {label:<5} ")).append(TextStyle::Plain, text));
    }
}

impl Screen {
    pub fn age_of(&self, at: Timestamp) -> String {
        age(self.now.since(at))
    }

    pub fn size_units(&self) -> SizeUnits {
        SizeUnits::new(self.is_piped)
    }

    pub fn size(&self, bytes: u64) -> String {
        self.size_units().format(bytes)
    }

    /// A value in a table. Without a header, it is enclosed in the words that name it.
    pub fn cell(&self, prefix: &str, value: impl Display, suffix: &str) -> String {
        if self.is_piped { format!("{prefix}{value}{suffix}") } else { value.to_string() }
    }

    /// A number in a table. Without a header, its noun follows.
    pub fn count_cell(&self, number: impl Into<u64>, noun: &str) -> String {
        if self.is_piped { count(number, noun) } else { format_thousands(number.into()) }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::state::Evidence;

    use super::*;
    use crate::exit::Exit;

    #[test]
    fn an_error_names_the_object_the_cause_and_the_next_step() {
        let failure = Failure::new(
            Exit::RolledBack,
            "api did not become ready on n1; no traffic was moved, version 1.4.2 still serves all of it",
        )
        .with_cause("the process listens on 127.0.0.1:8080, but the proxy connects to the container's address")
        .with_evidence(&[
            Evidence::Observation("GET /healthz -> connection refused, 14 tries in 10.0 s".to_owned()),
            Evidence::LogLine("listening on http://127.0.0.1:8080".to_owned()),
            // Verbatim application output.
            Evidence::LogLine("log: ready".to_owned()),
        ])
        .with_fix("bind to 0.0.0.0:8080, or set `port` if the app uses another one")
        .with_see_also("orca logs api/r7");
        let text: Vec<String> = render_failure(&failure).iter().map(|line| line.render(false)).collect();
        expect_test::expect![[r#"
            error: api did not become ready on n1; no traffic was moved, version 1.4.2 still serves all of it
              why   the process listens on 127.0.0.1:8080, but the proxy connects to the container's address
              seen  GET /healthz -> connection refused, 14 tries in 10.0 s
              logs  listening on http://127.0.0.1:8080
                    log: ready
              fix   bind to 0.0.0.0:8080, or set `port` if the app uses another one
              more  orca logs api/r7     exit code 7"#]]
        .assert_eq(&text.join("\n"));
    }

    #[test]
    fn stale_data_is_marked_with_its_server_and_log_index() {
        let source = Staleness { server: "b".to_owned(), index: 41, unapplied: 2 };
        let value = serde_json::json!({});
        assert_eq!(json_line("nodes", None, &value).trim_end(), r#"{"schema":1,"type":"nodes"}"#);
        assert_eq!(
            json_line("nodes", Some(&source), &value).trim_end(),
            r#"{"schema":1,"type":"nodes","stale":true,"stale_source":{"server":"b","index":41,"unapplied":2}}"#
        );
        assert_eq!(
            stale_warning(&source),
            "stale data: b has no quorum; this is its state as of log index 41, without 2 later entries that may have \
             been committed"
        );
    }
}
