//! The per-service diagnoses of [`why`](mod@crate::why), except those of normal operation.

use orca_model::diagnosis::health::{HealthFinding, NODE_CUT_OFF, NODE_UNREACHABLE};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::state::Evidence;
use orca_model::status::{ServiceState, ServiceStatus};

use super::check::{Check, Inputs, severity};
use crate::{status, why};

pub(super) fn check(inputs: &Inputs<'_>, causes: &[HealthFinding]) -> Check {
    let view = inputs.view;
    let mut check = Check::new("services", "all replicas run as deployed");
    for (name, deployed) in inputs.services() {
        let waiting = inputs.waiting.get(name).map_or(&[][..], Vec::as_slice);
        if view.state.placements_of(name).any(|(_, placement)| view.inventory.heard(placement.node).is_none()) {
            check.unknown = Some(format!("a node of {name} has not reported yet"));
        }

        // The full status is expensive, and most services need none.
        let Some(diagnosis) = why::why(view, name, waiting) else { continue };
        let service = status::service(view, name, deployed, waiting);
        if is_intended_or_recovered(&service, diagnosis.code) {
            continue;
        }
        if is_in_progress(inputs, &service, diagnosis.code) {
            check.unknown = Some(format!("{name} is not ready yet"));
            continue;
        }

        let explains = |cause: &&HealthFinding| match diagnosis.code {
            Code::NodeUnreachable => [NODE_UNREACHABLE, NODE_CUT_OFF].contains(&cause.code.as_str()),
            Code::Errors | Code::BadResponse => cause.diagnosis_code() == Some(Code::LinkBlocked),
            _ => false,
        };
        match causes.iter().filter(|cause| cause.services.contains(name)).find(explains) {
            Some(cause) => check.failed = Some(format!("{name}: {}", cause.cause)),
            None => check.findings.push(finding(&service, diagnosis)),
        }
    }
    check
}

/// A state that a user requested, or a single exit after which the service has recovered.
fn is_intended_or_recovered(service: &ServiceStatus, code: Code) -> bool {
    match code {
        Code::Stopped | Code::Removing => true,
        Code::Exited | Code::EndedWithEngine | Code::RemovedOutside => {
            service.ready >= service.desired_replicas && service.rollout.is_none()
        }
        _ => false,
    }
}

/// A start within its timeout, or a node that is about to return or to be reported.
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
        Code::NodeUnreachable => {
            service.replicas.iter().any(|replica| !inputs.reports(replica.node) && !inputs.is_unreachable(replica.node))
        }
        _ => false,
    }
}

fn finding(service: &ServiceStatus, diagnosis: Diagnosis) -> HealthFinding {
    let name = &service.name;
    let is_down = service.desired_replicas > 0 && service.ready == 0;
    let fails_requests = matches!(diagnosis.code, Code::Errors | Code::CertificateExpired | Code::ModuleMemory);
    let replica = service.replicas.iter().filter(|replica| Some(replica.id) == diagnosis.replica);
    let text = |evidence: Evidence| match evidence {
        Evidence::Seen(line) | Evidence::Printed(line) => line,
    };

    HealthFinding {
        key: HealthFinding::service_key(name),
        code: diagnosis.code.to_string(),
        severity: severity(is_down || fails_requests),
        services: vec![name.clone()],
        nodes: replica.map(|replica| replica.node_name.clone()).collect(),
        cause: format!("{name}: {}", diagnosis.cause),
        evidence: diagnosis.evidence.into_iter().map(text).collect(),
        fix: diagnosis.fix,
    }
}
