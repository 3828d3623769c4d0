//! Validation of jobs, release commands and dependency conditions.

use orca_model::spec::{Condition, Job, Release, Service};

use super::{KeyPath, SpecValidator, TIMEOUT_MIN};

impl SpecValidator {
    pub(super) fn check_release(&mut self, service: &Service, release: &Release) {
        let Release { command, timeout } = release;
        if service.is_module() {
            let message = "only a container can have a release command".to_owned();
            self.add_at(KeyPath::of("release"), message).with_hint("run it as a `[[job]]` with an image");
            return;
        }

        if command.is_empty() {
            let at = KeyPath::of("release").key("command");
            self.add_at(at, "the release command is empty".to_owned()).with_hint("for example [\"./migrate\"]");
        }

        self.check_arguments("release.command", command, service.secrets_as);
        self.check_duration(KeyPath::of("release.timeout_secs"), *timeout, TIMEOUT_MIN, Job::TIMEOUT_MAX);
    }

    /// Validates jobs from API clients. The file reader has its own messages for keys that a job cannot have.
    pub(super) fn check_job(&mut self, service: &Service, job: &Job) {
        let Job { retries, timeout, run_on_deploy: _ } = *job;
        if service.is_module() {
            let message = "a job can only be a container".to_owned();
            self.add_at(KeyPath::of("module"), message)
                .with_hint("to schedule a module, define it as a `[[service]]` with the trigger \"cron:…\"");
        }

        let forbidden_keys = [
            ("aliases", !service.aliases.is_empty() || !service.dotted_aliases.is_empty()),
            ("autoscale", service.autoscale.is_some()),
            ("port", service.port.is_some()),
            ("routes", !service.routes.is_empty()),
            ("expose", !service.expose.is_empty()),
            ("replicas", service.replicas != 0),
            ("liveness", service.liveness.is_some()),
            ("readiness", service.readiness.is_some()),
            ("release", service.release.is_some()),
            ("restart", !service.container.restart.is_always()),
        ];

        for (key, _) in forbidden_keys.into_iter().filter(|(_, is_set)| *is_set) {
            self.add_at(KeyPath::of(key), format!("a job cannot have `{key}`"))
                .with_hint("remove it, or make it a `[[service]]`");
        }

        if retries > Job::RETRIES_MAX {
            let message = format!("a job can be retried at most {} times, not {retries}", Job::RETRIES_MAX);
            self.add_at(KeyPath::of("retries"), message);
        }

        self.check_duration(KeyPath::of("timeout_secs"), timeout, TIMEOUT_MIN, Job::TIMEOUT_MAX);
    }
}

/// Checks that `condition` can apply to the dependency: a service that is always restarted does not complete. The error
/// has the problem and a hint.
pub(super) fn check_condition(dependency: &Service, condition: Condition) -> Result<(), (String, &'static str)> {
    let name = &dependency.name;
    match (&dependency.job, condition) {
        (Some(_), Condition::Started) => {
            Err((format!("`{name}` is a job, so a dependency on it must wait for completion"), "write \"completed\""))
        }
        (None, Condition::Completed) if dependency.container.restart.is_always() => {
            Err((format!("`{name}` is a service, which does not complete"), "write \"healthy\" or \"started\""))
        }
        (Some(_), Condition::Healthy | Condition::Completed)
        | (None, Condition::Healthy | Condition::Started | Condition::Completed) => Ok(()),
    }
}
