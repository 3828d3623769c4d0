//! The problem that [`why`](mod@crate::why) finds in each service, and its severity. Normal operation has none.

use orca_model::collections::SortedMap;
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthSeverity;
use orca_model::id::ServiceName;
use orca_model::status::{ServiceState, ServiceStatus};

use super::check::{Check, Inputs, severity};
use crate::status;
use crate::why::{self, Candidate};

pub(super) const CHECK: &str = "services";

#[derive(Debug, Clone)]
pub(super) struct OwnProblem {
    pub candidate: Candidate,
    pub impact: Impact,
    /// The code of the diagnosis in the service's status.
    pub status_code: Code,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Impact {
    /// A state that a user requested.
    Intended,
    /// A single exit, after which the service serves again.
    Recovered,
    /// A start within its timeout, or a node that is about to return or to be reported.
    InProgress,
    Problem(HealthSeverity),
}

impl Impact {
    pub fn severity(self) -> Option<HealthSeverity> {
        match self {
            Impact::Problem(severity) => Some(severity),
            Impact::Intended | Impact::Recovered | Impact::InProgress => None,
        }
    }
}

/// The check has no findings yet: the [ranking](super::ranking) turns the problems into findings.
pub(super) fn check(inputs: &Inputs<'_>) -> (Check, SortedMap<ServiceName, OwnProblem>) {
    let view = inputs.view;
    let mut check = Check::new(CHECK, "all replicas are ready");
    let mut problems = SortedMap::new();

    for (name, _) in inputs.services() {
        if view.state.placements_of(name).any(|(_, placement)| view.inventory.last_report_at(placement.node).is_none())
        {
            check.unknown_reason = Some(format!("a node of {name} has not reported yet"));
        }

        let Some(problem) = own_problem(inputs, name) else { continue };
        if problem.impact == Impact::InProgress {
            check.unknown_reason = Some(format!("{name} is not ready yet"));
        }
        problems.insert(name.clone(), problem);
    }

    (check, problems)
}

pub(super) fn own_problem(inputs: &Inputs<'_>, name: &ServiceName) -> Option<OwnProblem> {
    let view = inputs.view;
    let deployed = view.state.services.get(name)?;
    let waiting = inputs.waiting.get(name).map_or(&[][..], Vec::as_slice);

    // The full status is expensive, and most services need none.
    let candidate = why::worst_problem(view, name, waiting)?;
    let service = status::service(view, name, deployed, waiting);
    let impact = impact_of(inputs, &service, &candidate);
    let status_code = candidate.diagnosis.code;

    // One starting replica must not hide the failures of those that serve.
    if impact == Impact::InProgress
        && service.ready > 0
        && service.rollout.is_none()
        && let Some(candidate) = why::serving_problem(view, name, deployed)
    {
        return Some(OwnProblem { impact: impact_of(inputs, &service, &candidate), candidate, status_code });
    }
    Some(OwnProblem { candidate, impact, status_code })
}

/// The problem that remains if the service's symptom is dismissed.
pub(super) fn minor_problem(inputs: &Inputs<'_>, name: &ServiceName) -> Option<OwnProblem> {
    let deployed = inputs.view.state.services.get(name)?;
    let waiting = inputs.waiting.get(name).map_or(&[][..], Vec::as_slice);

    let candidate = why::minor_problem(inputs.view, name, deployed, waiting)?;
    let impact = impact_of(inputs, &status::service(inputs.view, name, deployed, waiting), &candidate);
    Some(OwnProblem { status_code: candidate.diagnosis.code, candidate, impact })
}

fn impact_of(inputs: &Inputs<'_>, service: &ServiceStatus, candidate: &Candidate) -> Impact {
    if let Some(symptom) = &candidate.symptom {
        return Impact::Problem(symptom.severity);
    }

    let code = candidate.diagnosis.code;
    let is_complete = service.ready >= service.desired_replicas && service.rollout.is_none();
    let is_server = inputs.view.state.services.get(&service.name).is_some_and(|deployed| deployed.spec().is_server());
    match code {
        Code::Stopped | Code::Removing => Impact::Intended,
        Code::Exited if is_server && service.is_completed() => Impact::Problem(HealthSeverity::Critical),
        Code::Exited | Code::EndedWithEngine | Code::RemovedOutside if is_complete => Impact::Recovered,
        _ if is_in_progress(inputs, service, code) => Impact::InProgress,
        Code::CertificateExpired | Code::ModuleMemory | Code::PromotionBlocked => {
            Impact::Problem(HealthSeverity::Critical)
        }
        Code::BadResponse => {
            let traffic = &service.recent_traffic;
            // A response that ends in the middle of its body has already sent a successful status.
            let failures = traffic.errors.max(traffic.interrupted);
            Impact::Problem(severity(failures >= why::ERRORS_MIN && failures * 2 >= traffic.requests))
        }
        _ => Impact::Problem(severity(service.desired_replicas > 0 && service.ready == 0)),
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
