//! A real terminal, which tmux provides.

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::isolation::shell_quote;
use super::node::orca_binary;
use super::wait::{WAIT_TIMEOUT, wait_until};

/// A terminal with a shell in it, on a tmux server of its own.
#[derive(Debug)]
pub struct Terminal {
    client: Command,
    directory: TempDir,
}

impl Terminal {
    /// The shell has the working directory and the variables of `client`, and therefore uses the same cluster.
    pub fn open(client: Command) -> Terminal {
        let terminal = Terminal { client, directory: tempfile::tempdir().unwrap() };
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "100", "-y", "30", "env PS1='$ ' sh"]);
        terminal.wait_for_text("$");
        terminal
    }

    /// A terminal in which `orca tui` has connected, and shows a running service.
    pub fn dashboard(client: Command) -> Terminal {
        let terminal = Terminal::open(client);
        terminal.run_line(&format!("{} tui", shell_quote(orca_binary())));
        terminal.wait_for_text("running");
        terminal
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("tmux")
    }

    pub fn tmux(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("tmux");
        command.env_clear().envs(self.client.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.current_dir(self.client.get_current_dir().unwrap()).arg("-S").arg(self.socket()).args(arguments);
        let output = command.env("TERM", "xterm-256color").output().unwrap();
        assert!(output.status.success(), "tmux {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    pub fn type_text(&self, text: &str) {
        self.tmux(&["send-keys", "-l", text]);
    }

    pub fn press_key(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    pub fn run_line(&self, line: &str) {
        self.type_text(line);
        self.press_key("Enter");
    }

    #[track_caller]
    pub fn wait_for_text(&self, text: &str) {
        wait_until(&format!("`{text}` on the screen"), WAIT_TIMEOUT, || self.screen().contains(text));
    }

    /// Whether the pane shows the alternate screen, and whether it has a cursor.
    pub fn screen_and_cursor_flags(&self) -> String {
        self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]).trim().to_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the terminal\n{}", self.screen());
        }
        // The tmux server has already exited if its shell has.
        drop(Command::new("tmux").arg("-S").arg(self.socket()).arg("kill-server").output());
    }
}
