//! Enables Docker's `live-restore`, so that a restart or an upgrade of Docker stops no container. `orca node add` runs the
//! functions of `host.sh` over SSH, and `orca install-service` runs them on this machine. A failure is only a warning,
//! because a node works without the setting.

use std::process::{Command, Stdio};

use super::arguments::SetupArgs;
use super::facts::{DockerState, HostInfo, LiveRestore};
use super::ssh::{HOST_SCRIPT, Ssh};
use crate::exit::Failure;
use crate::output::Output;
use crate::ssh::Destination;

pub(super) const STEP: &str = "enable Docker's live-restore";
pub(super) const QUESTION: &str = "Enable Docker's live-restore, which restarts no container,";
const INSPECT_FUNCTION: &str = "inspect_live_restore";
const ENABLE_FUNCTION: &str = "enable_live_restore";

/// How a plan enables the setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LiveRestoreStep {
    /// As a part of the installation of Docker.
    NewEngine,
    /// After a prompt of its own.
    ExistingEngine,
}

/// The step for a host that needs Docker. `starts_docker` is whether its plan starts the engine.
pub(super) fn plan(
    facts: &HostInfo,
    starts_docker: bool,
    setup: &SetupArgs,
    warnings: &mut Vec<String>,
) -> Option<LiveRestoreStep> {
    if setup.no_docker || setup.no_live_restore {
        return None;
    }

    warnings.extend(facts.live_restore.warning());
    match facts.docker {
        DockerState::Missing => starts_docker.then_some(LiveRestoreStep::NewEngine),
        DockerState::Stopped => starts_docker.then_some(LiveRestoreStep::ExistingEngine),
        DockerState::Running => {
            (facts.live_restore == LiveRestore::Available).then_some(LiveRestoreStep::ExistingEngine)
        }
    }
}

/// Inspects the engine again first, because a package may have brought a configuration or flags with it.
pub(super) async fn enable_on_host(ssh: &Ssh, destination: &Destination, output: &Output) {
    let result = match ssh.query(STEP, &[INSPECT_FUNCTION], b"").await.map(|reply| LiveRestore::parse(&reply.stdout)) {
        Ok(LiveRestore::Available) => ssh.call(STEP, &[ENABLE_FUNCTION], b"").await.map(|_| None),
        inspected => inspected.map(|state| state.warning()),
    };

    if let Some(warning) = result.unwrap_or_else(|failure| Some(describe_failure(&failure))) {
        output.warn(&format!("{destination}: {warning}"));
    }
}

/// Enables the setting on this machine if `is_requested`, and otherwise offers to. It needs root.
pub fn offer_on_this_machine(is_requested: bool, output: &Output) {
    // `orca node add` passes --quiet, and has a step of its own.
    if output.quiet && !is_requested {
        return;
    }

    let result = match call_locally(INSPECT_FUNCTION).map(|text| LiveRestore::parse(&text)) {
        Ok(LiveRestore::Available) if is_requested || output.confirm(&format!("{QUESTION} now?")).is_ok() => {
            call_locally(ENABLE_FUNCTION).map(|_| None)
        }
        Ok(LiveRestore::Available) => Ok(Some(
            "a restart of Docker restarts every container; `orca install-service --live-restore` prevents that"
                .to_owned(),
        )),
        Ok(LiveRestore::Unknown) if is_requested => {
            Ok(Some("--live-restore has no effect, because Docker does not respond".to_owned()))
        }
        inspected => inspected.map(|state| state.warning()),
    };

    if let Some(warning) = result.unwrap_or_else(|failure| Some(describe_failure(&failure))) {
        output.warn(&warning);
    }
}

/// Returns the standard output of a function of `host.sh`.
fn call_locally(function: &str) -> Result<String, Failure> {
    let failure = Failure::general(format!("cannot {STEP}"));
    let script = format!("{HOST_SCRIPT}\n{function}");

    match Command::new("/bin/sh").args(["-c", &script]).stdin(Stdio::null()).output() {
        Ok(result) if result.status.success() => Ok(String::from_utf8_lossy(&result.stdout).into_owned()),
        Ok(result) => Err(String::from_utf8_lossy(&result.stderr).lines().fold(failure, Failure::with_cause)),
        Err(error) => Err(failure.with_cause(error.to_string())),
    }
}

fn describe_failure(failure: &Failure) -> String {
    format!("{}: {}", failure.message, failure.causes.join("; "))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_an_existing_engine_needs_a_prompt() {
        for (docker, live_restore, expected) in [
            (DockerState::Missing, LiveRestore::Unknown, Some(LiveRestoreStep::NewEngine)),
            (DockerState::Stopped, LiveRestore::Unknown, Some(LiveRestoreStep::ExistingEngine)),
            (DockerState::Running, LiveRestore::Available, Some(LiveRestoreStep::ExistingEngine)),
            (DockerState::Running, LiveRestore::Enabled, None),
        ] {
            let facts = HostInfo { docker, live_restore, ..HostInfo::default() };
            assert_eq!(plan(&facts, true, &SetupArgs::default(), &mut Vec::new()), expected, "{docker:?}");

            let declined = SetupArgs { no_live_restore: true, ..SetupArgs::default() };
            assert_eq!(plan(&facts, true, &declined, &mut Vec::new()), None);
        }
    }

    #[test]
    fn the_setting_is_added_once_and_the_other_keys_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("daemon.json");
        let call = format!("add_live_restore_setting '{}'", file.display());

        for (before, after) in [
            ("", json!({ "live-restore": true })),
            (" {\n}", json!({ "live-restore": true })),
            (
                "\n{\"log-opts\":{\"tag\":\"{{.ID}}\"}}",
                json!({ "live-restore": true, "log-opts": { "tag": "{{.ID}}" } }),
            ),
        ] {
            fs::write(&file, before).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            call_locally(&format!("{call}; {call}")).unwrap();

            let text = fs::read_to_string(&file).unwrap();
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), after);
            assert_eq!(text.matches("live-restore").count(), 1);
        }
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
