//! Repeats the current command under sudo.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::{Command, ExitCode, Stdio};

use orca_client::exit::{Exit, Failure};
use orca_client::output::Output;
use orca_client::output::text::{Text, TextStyle};

/// Runs this command line, followed by `extra`, as root, and returns its exit code. The join token goes to standard
/// input, because sudo writes its arguments to the system log.
pub fn rerun_as_root(extra: &[OsString], token: Option<&str>, output: &Output) -> Result<ExitCode, Failure> {
    output.print_notice(&Text::styled(TextStyle::Dim, "This requires root; running it with sudo."));
    let mut sudo = Command::new("sudo");
    sudo.arg("--").arg(std::env::current_exe().map_err(sudo_failure)?);
    sudo.args(without_token(std::env::args_os().skip(1))).args(extra);
    if token.is_some() {
        sudo.stdin(Stdio::piped());
    }
    let mut child = sudo.spawn().map_err(sudo_failure)?;
    if let Some((mut input, token)) = child.stdin.take().zip(token) {
        // If sudo has already exited, its message and exit code give the cause.
        let _ = input.write_all(token.as_bytes());
    }
    let code = child.wait().map_err(sudo_failure)?.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(Exit::Interrupted.into(), ExitCode::from))
}

fn sudo_failure(error: std::io::Error) -> Failure {
    Failure::new(Exit::Unauthorised, "this command requires root, and sudo cannot be run")
        .with_cause(error.to_string())
        .with_fix("run it as root")
}

fn without_token(mut arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut remaining = Vec::new();
    while let Some(argument) = arguments.next() {
        if argument == "--token" {
            arguments.next();
        } else if !argument.as_encoded_bytes().starts_with(b"--token=") {
            remaining.push(argument);
        }
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_not_passed_as_an_argument() {
        for line in ["install-service --token secret --leader a", "install-service --leader a --token=secret"] {
            assert_eq!(without_token(line.split(' ').map(OsString::from)), ["install-service", "--leader", "a"]);
        }
    }
}
