//! The dashboard's terminal and keyboard input. The terminal is restored on every exit path: when the screen is
//! dropped, and before a panic is printed.

use std::io::{self, Stdout, stdout};
use std::process::Stdio;
use std::thread;

use orca_tui::Model;
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{self, Event};
use ratatui::crossterm::execute;
use ratatui::crossterm::terminal::{EnterAlternateScreen, enable_raw_mode};
use tokio::process::Command;
use tokio::sync::mpsc;

/// Starts the best shell that is available in the container.
const SHELL_COMMAND: &str = "command -v bash >/dev/null && exec bash || exec sh";

pub struct Screen {
    terminal: Terminal<CrosstermBackend<Stdout>>,
}

impl Screen {
    pub fn open() -> io::Result<Screen> {
        Ok(Screen { terminal: ratatui::try_init()? })
    }

    pub fn size(&self) -> io::Result<(u16, u16)> {
        self.terminal.size().map(|size| (size.width, size.height))
    }

    pub fn draw(&mut self, model: &Model) -> io::Result<()> {
        self.terminal.draw(|frame| orca_tui::draw(model, frame)).map(drop)
    }

    /// Releases the terminal for other use.
    pub fn leave(&mut self) -> io::Result<()> {
        self.terminal.show_cursor()?;
        ratatui::try_restore()
    }

    /// Reacquires the terminal.
    pub fn reacquire(&mut self) -> io::Result<()> {
        enable_raw_mode()?;
        execute!(stdout(), EnterAlternateScreen)?;
        // The last frame is no longer on the screen.
        self.terminal.clear()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The error can be neither reported nor handled here.
        let _ = self.leave();
    }
}

/// Opens a shell in a replica, like `orca exec`, and returns its error message. It is a separate process, so it reads
/// the terminal only until it exits and consumes no key meant for the dashboard.
pub async fn open_shell(context: Option<&str>, name: &str) -> Option<String> {
    let failure_text = |error: io::Error| format!("cannot open a shell in {name}: {error}");
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return Some(failure_text(error)),
    };

    let mut command = Command::new(program);
    command.arg("exec").args(context.map(|context| format!("--context={context}")));
    command.args([name, "--", "sh", "-c", SHELL_COMMAND]).stderr(Stdio::piped());

    // The shell writes to standard output, so standard error carries only Orca's errors.
    let output = match command.spawn() {
        Ok(child) => child.wait_with_output().await,
        Err(error) => Err(error),
    };
    match output {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stderr);
            let lines = text.lines().map(without_label).filter(|line| !line.is_empty());
            Some(lines.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
        }
        Err(error) => Some(failure_text(error)),
    }
}

/// Removes the label from a line of a CLI error.
fn without_label(line: &str) -> &str {
    let line = line.trim();
    let labels = ["error:", "why  ", "fix  ", "seen ", "more "];
    labels.iter().find_map(|label| line.strip_prefix(label)).unwrap_or(line).trim()
}

/// Reads keys on its own thread, one at a time and only on request, so that another process using the terminal in
/// between gets all input.
pub struct Keyboard {
    requests: std::sync::mpsc::Sender<()>,
    events: mpsc::Receiver<io::Result<Event>>,
    is_requested: bool,
}

impl Keyboard {
    pub fn start() -> Keyboard {
        let (requests, request_receiver) = std::sync::mpsc::channel();
        let (event_sender, events) = mpsc::channel(1);
        thread::spawn(move || {
            while request_receiver.recv().is_ok() {
                // The receiver was dropped because the process is exiting.
                let Ok(()) = event_sender.blocking_send(event::read()) else { return };
            }
        });
        Keyboard { requests, events, is_requested: false }
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> io::Result<Event> {
        if !self.is_requested {
            self.is_requested = self.requests.send(()).is_ok();
        }
        let event = self.events.recv().await;
        self.is_requested = false;
        event.unwrap_or_else(|| Err(io::Error::other("the keyboard input thread has stopped")))
    }
}
