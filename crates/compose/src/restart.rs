//! Reads the keys that decide whether a service runs to completion: `restart`, `deploy.restart_policy`, and `job` and
//! `restart` in `x-orca`.

use orca_model::project::DeployedProject;
use orca_model::spec::restart::RestartPolicy;

use crate::yaml::{Entry, Node};
use crate::{label, overrides};

/// The policy in the Compose keys, if it is valid. As in Compose, `deploy.restart_policy` takes precedence.
pub fn declared_policy(service: &Node) -> Option<RestartPolicy> {
    let deploy_policy = service.get("deploy").and_then(|deploy| deploy.get("restart_policy"));

    match deploy_policy.and_then(|policy| policy.get_string("condition")).as_deref() {
        Some("any") => Some(RestartPolicy::Always),
        Some("none" | "no") => Some(RestartPolicy::No),
        Some("on-failure" | "on_failure") => {
            let attempts = deploy_policy.and_then(|policy| policy.get_string("max_attempts"));
            let retries = attempts.and_then(|attempts| attempts.trim().parse::<u32>().ok());
            Some(RestartPolicy::OnFailure { retries: retries.filter(|retries| *retries > 0) })
        }
        Some(_) | None => parse_policy(&service.get_string("restart")?),
    }
}

/// Parses the value of `restart`. A tool that reads YAML 1.1 rewrites an unquoted `no` as `false`.
pub fn parse_policy(text: &str) -> Option<RestartPolicy> {
    match text.split_once(':').map_or(text, |(name, _)| name) {
        "false" => Some(RestartPolicy::No),
        "on-failure" => Some(text.parse().unwrap_or(RestartPolicy::OnFailure { retries: None })),
        name => name.parse().ok(),
    }
}

/// The value of `job` in `x-orca`, if it is valid.
pub fn declared_job(service: &Node) -> Option<bool> {
    overrides::get(service, "job")?.text()?.expanded().parse().ok()
}

/// Whether the name and the command of a service may make it a job. A policy that lets the service complete needs no such
/// guess, but a deployed job stays one.
pub fn may_infer_job(service: &Entry, deployed: &DeployedProject) -> bool {
    if ["exclusive", "restart"].iter().any(|key| overrides::get(&service.node, key).is_some()) {
        return false;
    }

    let is_deployed_job = deployed.service(&label(&service.key)).is_some_and(|spec| spec.job.is_some());
    let can_complete = declared_policy(&service.node).is_some_and(|policy| !policy.is_always());
    is_deployed_job || !can_complete
}
