//! Runs commands in the repository, using the cargo that started xtask.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// A command that runs beside other work, and is killed when this value is dropped.
#[derive(Debug)]
pub struct BackgroundCommand(Child);

impl BackgroundCommand {
    pub fn start(command: &mut Command) -> Result<BackgroundCommand> {
        let child = command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))?;
        Ok(BackgroundCommand(child))
    }

    pub fn wait(mut self) -> Result<()> {
        let status = self.0.wait()?;
        ensure!(status.success(), "the command failed: {status}");
        Ok(())
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Creates a cargo command that runs in the repository root.
pub fn cargo(root: &Path, arguments: &[&str]) -> Command {
    configure(Command::new(cargo_path()), root, arguments)
}

/// Like [`cargo`], for a command that should use only idle CPU time.
pub fn cargo_at_low_priority(root: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(cargo_path());
    configure(command, root, arguments)
}

fn cargo_path() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

fn configure(mut command: Command, root: &Path, arguments: &[&str]) -> Command {
    command.current_dir(root).args(arguments).stdin(Stdio::null());
    command
}

/// Whether `cargo NAME` is installed.
pub fn has_subcommand(name: &str) -> bool {
    let mut command = Command::new("cargo");
    command.args([name, "--version"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Runs a command with inherited output, which also explains any failure.
pub fn run(command: &mut Command) -> Result<()> {
    let mut line = vec![command.get_program().to_string_lossy().into_owned()];
    line.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    // Cargo is invoked by its full path.
    line[0] = line[0].rsplit('/').next().unwrap_or_default().to_owned();
    let line = line.join(" ");

    let status = command.status().with_context(|| format!("cannot run `{line}`"))?;
    ensure!(status.success(), "`{line}` failed: {status}");
    Ok(())
}

/// Whether this is continuous integration, where nothing may be skipped.
pub fn in_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}
