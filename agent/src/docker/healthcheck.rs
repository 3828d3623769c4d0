//! Probes a container with its image's `HEALTHCHECK`. Docker runs the check in every container of the image and reports
//! status changes; Orca uses that status.
//!
//! Docker first runs the check one interval after the start (30 seconds by default, five minutes in some images) and
//! reports `starting` until then. That is too slow for a rollout, so while the status is `starting`, Orca runs the same
//! command itself and considers the container ready when it passes.

use std::time::Duration;

use bollard::models::{ContainerInspectResponse, Health, HealthConfig, HealthStatusEnum};
use orca_model::id::ReplicaId;
use orca_model::report::replica::ProbeFailure;

use super::{Docker, is_running};

/// The engine's default for a check that specifies no timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Bytes of check output to keep; the engine keeps more.
const OUTPUT_MAX: usize = 400;
/// The engine's exit code and message for a check that timed out.
const TIMED_OUT: (i64, &str) = (-1, "Health check exceeded timeout");

/// Whether this container has a check that the engine runs.
pub fn is_in(inspected: &ContainerInspectResponse) -> bool {
    config(inspected).is_some()
}

fn config(inspected: &ContainerInspectResponse) -> Option<&HealthConfig> {
    let config = inspected.config.as_ref()?.healthcheck.as_ref()?;
    match config.test.as_deref()? {
        [] => None,
        [kind, ..] if kind == "NONE" || kind.is_empty() => None,
        [..] => Some(config),
    }
}

impl Docker {
    /// The result of the replica's own health check; `None` if the engine does not respond.
    pub async fn own_check(&self, replica: ReplicaId) -> Option<Result<(), ProbeFailure>> {
        let id = self.find(replica).await.ok()??;
        let inspected = self.inspect(&id).await.ok()??;
        // The container's exit is reported separately.
        if !is_running(&inspected) {
            return None;
        }
        let health = inspected.state.as_ref().and_then(|state| state.health.as_ref());
        match health.and_then(|health| health.status) {
            Some(HealthStatusEnum::HEALTHY) => Some(Ok(())),
            Some(HealthStatusEnum::UNHEALTHY) => Some(Err(health.map_or(ProbeFailure::TimedOut, last_result))),
            Some(HealthStatusEnum::STARTING) => self.run_check(replica, &inspected).await,
            Some(HealthStatusEnum::NONE | HealthStatusEnum::EMPTY) | None => {
                Some(Err(ProbeFailure::Error("Docker does not run the image's health check".to_owned())))
            }
        }
    }

    async fn run_check(
        &self,
        replica: ReplicaId,
        inspected: &ContainerInspectResponse,
    ) -> Option<Result<(), ProbeFailure>> {
        let shell = inspected.config.as_ref().and_then(|config| config.shell.clone());
        let (argv, timeout) = match config(inspected) {
            Some(check) => (command(check, shell), timeout(check)),
            None => (Vec::new(), TIMEOUT_DEFAULT),
        };
        self.run_probe(replica, &argv, timeout).await
    }
}

/// The command that the engine runs: literal arguments, or a single shell string.
fn command(check: &HealthConfig, shell: Option<Vec<String>>) -> Vec<String> {
    let shell =
        shell.filter(|shell| !shell.is_empty()).unwrap_or_else(|| ["/bin/sh", "-c"].map(str::to_owned).to_vec());
    match check.test.as_deref().unwrap_or_default() {
        [kind, text @ ..] if kind == "CMD-SHELL" => [shell, text.to_vec()].concat(),
        [kind, words @ ..] if kind == "CMD" => words.to_vec(),
        // Old builders write a plain shell string.
        words => [shell, words.to_vec()].concat(),
    }
}

fn timeout(check: &HealthConfig) -> Duration {
    let nanos = check.timeout.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    nanos.map_or(TIMEOUT_DEFAULT, Duration::from_nanos)
}

/// The newest result that the engine has.
fn last_result(health: &Health) -> ProbeFailure {
    let Some(last) = health.log.as_ref().and_then(|log| log.last()) else { return ProbeFailure::TimedOut };
    let code = last.exit_code.unwrap_or_default();
    let output = last.output.as_deref().unwrap_or_default().trim();
    if code == TIMED_OUT.0 && output.starts_with(TIMED_OUT.1) {
        return ProbeFailure::TimedOut;
    }
    let start = output.ceil_char_boundary(output.len().saturating_sub(OUTPUT_MAX));
    ProbeFailure::Exit { code, output: output[start..].to_owned() }
}

#[cfg(test)]
mod tests {
    use bollard::models::{ContainerConfig, HealthcheckResult};

    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    fn check(test: &[&str]) -> HealthConfig {
        HealthConfig { test: Some(texts(test)), ..Default::default() }
    }

    #[test]
    fn none_is_no_check() {
        let has_check = |healthcheck| {
            let config = ContainerConfig { healthcheck, ..Default::default() };
            is_in(&ContainerInspectResponse { config: Some(config), ..Default::default() })
        };
        assert!(has_check(Some(check(&["CMD", "true"]))) && has_check(Some(check(&["CMD-SHELL", "exit 1"]))));
        for none in [None, Some(HealthConfig::default()), Some(check(&[])), Some(check(&["NONE"]))] {
            assert!(!has_check(none));
        }
    }

    #[test]
    fn it_is_run_as_the_engine_runs_it() {
        assert_eq!(command(&check(&["CMD", "curl", "-f", "x"]), None), texts(&["curl", "-f", "x"]));
        assert_eq!(command(&check(&["CMD-SHELL", "a || b"]), None), texts(&["/bin/sh", "-c", "a || b"]));
        let bash = Some(texts(&["/bin/bash", "-ec"]));
        assert_eq!(command(&check(&["CMD-SHELL", "a"]), bash), texts(&["/bin/bash", "-ec", "a"]));
        assert_eq!(timeout(&HealthConfig { timeout: Some(2_000_000_000), ..check(&[]) }), Duration::from_secs(2));
        assert_eq!(timeout(&HealthConfig { timeout: Some(0), ..check(&[]) }), TIMEOUT_DEFAULT);
    }

    #[test]
    fn the_newest_result_is_what_people_are_shown() {
        let health = |results: &[(i64, &str)]| {
            let result = |(code, output): &(i64, &str)| HealthcheckResult {
                exit_code: Some(*code),
                output: Some((*output).to_owned()),
                ..Default::default()
            };
            Health { log: Some(results.iter().map(result).collect()), ..Default::default() }
        };
        let saw = |code, output: &str| ProbeFailure::Exit { code, output: output.to_owned() };
        assert_eq!(last_result(&health(&[(0, "fine"), (1, "no database\n")])), saw(1, "no database"));
        assert_eq!(last_result(&health(&[(-1, "Health check exceeded timeout (3s)")])), ProbeFailure::TimedOut);
        assert_eq!(last_result(&health(&[])), ProbeFailure::TimedOut);
        let long = "ü".repeat(OUTPUT_MAX);
        let ProbeFailure::Exit { output, .. } = last_result(&health(&[(1, &long)])) else { panic!("it has a code") };
        assert!(output.len() <= OUTPUT_MAX && output.ends_with('ü'));
    }
}
