//! `completions`: prints a shell completion script.

use std::process::ExitCode;

use clap::Args;

use crate::commands::exit_success;
use crate::exit::Failure;
use crate::output::Output;

#[derive(Debug, Clone, Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: clap_complete::Shell,
}

pub fn run(args: &CompletionsArgs, mut root_command: clap::Command, output: &Output) -> Result<ExitCode, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root_command, "orca", &mut script);
    output.print(&String::from_utf8_lossy(&script));
    exit_success()
}
