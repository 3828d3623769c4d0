//! Explains a service whose replicas have exited, and are not restarted because of its restart policy.

use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::state::DeployedService;

use crate::finding::Finding;

pub(super) fn diagnose_failure(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    let failure = deployed.final_failure()?;
    let policy = deployed.spec().container.restart;
    let cause = format!("{}; with `restart = \"{policy}\"`, it is not started again", failure.cause);

    let restart = format!("to run it again: orca restart {name}");
    let fix = match &failure.fix {
        Some(fix) => format!("{fix}; {restart}"),
        None => restart,
    };
    Some(Finding { evidence: failure.evidence.clone(), ..Finding::new(Code::Exited, cause, fix) })
}

pub(super) fn diagnose_completion(name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    if !deployed.has_completed_replicas() || deployed.stopped || deployed.removal.is_some() {
        return None;
    }

    let policy = deployed.spec().container.restart;
    if deployed.spec().is_server() {
        let cause =
            format!("it exited with code 0, and with `restart = \"{policy}\"` nothing serves its port any more");
        let fix = format!("orca restart {name}; to restart it after every exit, set `restart` to \"always\"");
        return Some(Finding::new(Code::Exited, cause, fix));
    }

    let cause = format!("it has completed with exit code 0; with `restart = \"{policy}\"`, it is not started again");
    Some(Finding::new(Code::Stopped, cause, format!("none; to run it again: orca restart {name}")))
}
