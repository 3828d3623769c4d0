//! Checks that an engine can run a container with Orca's restrictions. One that responds may still refuse all of them,
//! as the Docker snap does. The check is `check_engine` in `host.sh`.

use std::path::Path;
use std::process::{Command, Stdio};

use orca_model::diagnosis::finding::Finding;

use super::ssh::{HOST_SCRIPT, Ssh};
use crate::exit::Failure;
use crate::output::Output;
use crate::ssh::{Destination, last_lines};

const STEP: &str = "run a test container";
const FUNCTION: &str = "check_engine";
/// Any other output of a successful call is the reason why the check has no result.
const PASSED: &str = "passed";

/// Fails only if the engine has refused the container.
pub(super) async fn check_host(ssh: &Ssh, destination: &Destination, output: &Output) -> Result<(), Failure> {
    let reply = ssh.call(STEP, &[FUNCTION], b"").await;
    let reply = reply.map_err(|failure| failure.with_fix("repair or replace Docker, or pass --no-docker"))?;

    let result = last_lines(&reply.stdout).join("; ");
    if result != PASSED {
        output.warn(&format!("{destination}: no test container was run: {result}"));
    }
    Ok(())
}

/// The finding of `orca doctor` about the engine at this socket.
pub(crate) fn check_this_machine(socket: &Path) -> Finding {
    const SUBJECT: &str = "test container";
    let script = format!("{HOST_SCRIPT}\n{FUNCTION} \"$1\"");
    let result = match Command::new("/bin/sh").args(["-c", &script, "sh"]).arg(socket).stdin(Stdio::null()).output() {
        Ok(result) => result,
        Err(error) => return Finding::unknown(SUBJECT, format!("not checked: /bin/sh: {error}")),
    };

    if !result.status.success() {
        let cause = last_lines(&String::from_utf8_lossy(&result.stderr)).join("; ");
        return Finding::failed(SUBJECT, format!("Docker cannot run it: {cause}"), "repair or replace Docker");
    }
    match String::from_utf8_lossy(&result.stdout).trim() {
        PASSED => Finding::passed(SUBJECT, "Docker runs a container with Orca's restrictions"),
        reason => Finding::unknown(SUBJECT, format!("not checked: {reason}")),
    }
}
