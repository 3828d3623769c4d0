//! The problem that [`why`](mod@crate::why) finds in each service, and its severity. Normal operation has none.

use orca_model::collections::SortedMap;
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::state::DeployedService;
use orca_model::status::{ServiceState, ServiceStatus};

use crate::check::{Check, Inputs};
use crate::finding::{Finding, Impact};
use crate::{status, why};

pub(super) const CHECK: &str = "services";

/// The check has no findings yet: the [ranking](super::ranking) turns the problems into findings. `status_codes`
/// receives the code of the diagnosis in each service's status.
pub(super) fn check(
    inputs: &Inputs<'_>,
    status_codes: &mut SortedMap<ServiceName, HealthCode>,
) -> (Check, SortedMap<ServiceName, Finding>) {
    let view = inputs.view;
    let mut check = Check::new(CHECK, "all replicas are ready");
    let mut problems = SortedMap::new();

    for (name, deployed) in inputs.services() {
        if view.state.placements_of(name).any(|(_, placement)| view.inventory.last_report_at(placement.node).is_none())
        {
            check.unknown_reason = Some(format!("a node of {name} has not reported yet"));
        }

        let Some(worst) = why::worst_problem(view, name, inputs.wait_reasons(name)) else { continue };
        status_codes.insert(name.clone(), worst.code);

        let problem = assess(inputs, name, deployed, worst);
        if problem.impact == Impact::InProgress {
            check.unknown_reason = Some(format!("{name} is not ready yet"));
        }
        problems.insert(name.clone(), problem);
    }
    (check, problems)
}

pub(super) fn own_problem(inputs: &Inputs<'_>, name: &ServiceName) -> Option<Finding> {
    let worst = why::worst_problem(inputs.view, name, inputs.wait_reasons(name))?;
    Some(assess(inputs, name, inputs.view.state.services.get(name)?, worst))
}

/// The problem that remains if the service's symptom is dismissed.
pub(super) fn minor_problem(inputs: &Inputs<'_>, name: &ServiceName) -> Option<Finding> {
    let deployed = inputs.view.state.services.get(name)?;
    let waiting = inputs.wait_reasons(name);
    let problem = why::minor_problem(inputs.view, name, deployed, waiting)?;
    let impact = impact_of(inputs, &status::service(inputs.view, name, deployed, waiting), &problem);
    Some(Finding { impact, ..problem })
}

/// Sets the impact of a service's worst problem.
fn assess(inputs: &Inputs<'_>, name: &ServiceName, deployed: &DeployedService, worst: Finding) -> Finding {
    // The full status is expensive, so only services with a problem get one.
    let service = status::service(inputs.view, name, deployed, inputs.wait_reasons(name));
    let impact = impact_of(inputs, &service, &worst);

    // One starting replica must not hide the failures of those that serve.
    if impact == Impact::InProgress
        && service.ready > 0
        && service.rollout.is_none()
        && let Some(problem) = why::serving_problem(inputs.view, name, deployed)
    {
        return Finding { impact: impact_of(inputs, &service, &problem), ..problem };
    }
    Finding { impact, ..worst }
}

fn impact_of(inputs: &Inputs<'_>, service: &ServiceStatus, problem: &Finding) -> Impact {
    // The rule that measured a symptom has also judged it.
    let (HealthCode::Service(code), None) = (problem.code, &problem.symptom) else { return problem.impact };

    let is_complete = service.ready >= service.desired_replicas && service.rollout.is_none();
    let is_server = inputs.view.state.services.get(&service.name).is_some_and(|deployed| deployed.spec().is_server());
    match code {
        Code::Stopped | Code::Removing => Impact::Intended,
        Code::Exited if is_server && service.is_completed() => Impact::Critical,
        Code::Exited | Code::EndedWithEngine | Code::RemovedOutside if is_complete => Impact::Recovered,
        _ if is_in_progress(inputs, service, code) => Impact::InProgress,
        Code::CertificateExpired | Code::ModuleMemory | Code::PromotionBlocked => Impact::Critical,
        Code::BadResponse => {
            let traffic = &service.recent_traffic;
            // A response that ends in the middle of its body has already sent a successful status.
            let failures = traffic.errors.max(traffic.interrupted);
            Impact::critical_if(failures >= why::ERRORS_MIN && failures * 2 >= traffic.requests)
        }
        _ => Impact::critical_if(service.desired_replicas > 0 && service.ready == 0),
    }
}

fn is_in_progress(inputs: &Inputs<'_>, service: &ServiceStatus, code: Code) -> bool {
    match code {
        Code::Starting => true,
        Code::Dependency
        | Code::NotListening
        | Code::ProbeFailing
        | Code::ProbeStatus
        | Code::ProbeTimeout
        | Code::ProbeExit
        | Code::ProbeGrpc => matches!(service.state, ServiceState::Starting | ServiceState::Updating),
        Code::NodeUnreachable => service
            .replicas
            .iter()
            .any(|replica| !inputs.is_reporting(replica.node) && !inputs.is_unreachable(replica.node)),
        _ => false,
    }
}
