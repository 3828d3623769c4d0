//! `completions`: prints a script with which a shell asks this program for the completions of a command line.

pub mod names;

use std::process::ExitCode;

use clap::Args;
use clap_complete::Shell;
use clap_complete::env::Shells;

use crate::commands::exit_success;
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// The environment variable in which the script passes the name of its shell.
pub const SHELL_VARIABLE: &str = "ORCA_COMPLETE";

/// Zsh runs a file in `fpath` in place of the first completion, which the script alone would only register.
const ZSH_FIRST_COMPLETION: &str = "if [[ $funcstack[1] == _orca ]]; then _clap_dynamic_completer_orca; fi\n";

#[derive(Debug, Clone, Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

pub fn run(args: &CompletionsArgs, output: &Output) -> Result<ExitCode, Failure> {
    // A completion prints no errors, so an invalid value is reported when the shell loads the script.
    names::timeout()?;

    let shells = Shells::builtins();
    let shell = shells
        .completer(&args.shell.to_string())
        .ok_or_else(|| Failure::invalid_input(format!("{} is not supported", args.shell)))?;

    let mut script = Vec::new();
    shell
        .write_registration(SHELL_VARIABLE, "orca", "orca", "orca", &mut script)
        .map_err(|error| Failure::from_error(Exit::General, &error))?;

    output.print(&String::from_utf8_lossy(&script));
    if args.shell == Shell::Zsh {
        output.print(ZSH_FIRST_COMPLETION);
    }
    exit_success()
}
