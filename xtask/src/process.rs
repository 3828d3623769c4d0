//! Runs commands whose output is shown only if they fail.

use std::process::Command;

use anyhow::{Context as _, Result, bail};

/// Runs a command with captured output, which becomes the error if it fails.
pub fn run_quietly(command: &mut Command) -> Result<()> {
    run_for_text(command).map(drop)
}

/// Like [`run_quietly`], but returns the output.
pub fn run_for_text(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{name} failed ({}): {}", output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
