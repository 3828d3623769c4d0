//! Runs the operator's program to change a record. The arguments are those of lego's `exec` provider, so that existing
//! scripts work.

use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use orca_outbound::PROXY_VARIABLES;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use crate::tasks::acme::error::DnsError;

const TIMEOUT: Duration = Duration::from_secs(120);
/// How long the error output is still read after a failure.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the end of the error output is kept.
const OUTPUT_BYTES_MAX: usize = 4096;

pub async fn run(program: &str, action: &str, name: &str, value: &str) -> Result<(), DnsError> {
    let mut command = Command::new(program);
    // The server's environment may contain the unseal key.
    command.args([action, format!("{name}.").as_str(), value]).env_clear();
    for variable in ["PATH", "HOME"].into_iter().chain(PROXY_VARIABLES) {
        if let Some(value) = std::env::var_os(variable) {
            command.env(variable, value);
        }
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);

    let mut child = command.spawn().map_err(|error| DnsError::ProgramSpawn { program: program.to_owned(), error })?;
    let mut stderr = child.stderr.take().expect("it is piped");
    let mut output: Vec<u8> = Vec::new();

    let finished = async {
        let mut reading = pin!(async {
            while stderr.read_buf(&mut output).await.is_ok_and(|count| count > 0) {
                output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
            }
        });
        // A background process, such as a shared SSH connection, may keep the pipe open after the program exits.
        let exited = tokio::select! {
            () = &mut reading => None,
            status = child.wait() => Some(status),
        };
        let Some(status) = exited else { return child.wait().await };
        if !status.as_ref().is_ok_and(|status| status.success()) {
            let _ = timeout(OUTPUT_TIMEOUT, reading).await;
        }
        status
    };

    let outcome = timeout(TIMEOUT, finished).await;
    let status =
        outcome.map_err(|_| DnsError::ProgramTimeout { program: program.to_owned(), seconds: TIMEOUT.as_secs() })?;
    let status = status.map_err(|error| DnsError::ProgramWait { program: program.to_owned(), error })?;
    if status.success() {
        return Ok(());
    }

    let output = String::from_utf8_lossy(&output);
    let last_line = output.trim().lines().next_back().unwrap_or("no error output").replace(char::is_control, " ");
    Err(DnsError::ProgramFailed { program: program.to_owned(), status, last_line })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    async fn the_program_gets_the_record_and_its_last_error_line_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hook");
        let program = path.to_str().unwrap();
        assert!(run(program, "present", "a.test", "v").await.unwrap_err().to_string().starts_with("cannot run"));

        // For `present`, it leaves a process behind that holds the pipe until the test ends.
        let script = "#!/bin/sh\nif [ \"$1\" = present ]; then tail -f /dev/null --pid=$PPID & exit 0; fi\n\
                      echo first >&2\necho \"$* [$CARGO_PKG_NAME]\" >&2\nexit 3\n";
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();

        run(program, "present", "a.test", "v").await.unwrap();
        let error = run(program, "cleanup", "a.test", "v").await.unwrap_err().to_string();
        assert_eq!(error, format!("{program} failed (exit status: 3): cleanup a.test. v []"));
    }
}
