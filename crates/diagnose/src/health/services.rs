//! The per-service diagnoses of [`why`](mod@crate::why), except those of normal operation.

use orca_model::diagnosis::health::{HealthFinding, NODE_CUT_OFF, NODE_UNREACHABLE, VOLUME_DIVERGED};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::state::Evidence;
use orca_model::status::{ServiceState, ServiceStatus};

use super::check::{Check, Inputs, service_cause, severity};
use crate::{status, why};

pub(super) fn check(inputs: &Inputs<'_>, causes: &[HealthFinding]) -> Check {
    let view = inputs.view;
    let mut check = Check::new("services", "all replicas run as deployed");
    for (name, deployed) in inputs.services() {
        let waiting = inputs.waiting.get(name).map_or(&[][..], Vec::as_slice);
        if view.state.placements_of(name).any(|(_, placement)| view.inventory.last_report_at(placement.node).is_none())
        {
            check.unknown_reason = Some(format!("a node of {name} has not reported yet"));
        }

        // The full status is expensive, and most services need none.
        let Some(diagnosis) = why::why(view, name, waiting) else { continue };
        let service = status::service(view, name, deployed, waiting);
        if is_intended_or_recovered(&service, diagnosis.code) {
            continue;
        }
        if is_in_progress(inputs, &service, diagnosis.code) {
            check.unknown_reason = Some(format!("{name} is not ready yet"));
            continue;
        }

        match causes.iter().find(|cause| cause.services.contains(name) && explains(cause, diagnosis.code)) {
            Some(cause) => check.explained_symptom = Some(service_cause(name, &cause.cause)),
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
        Code::NodeUnreachable => service
            .replicas
            .iter()
            .any(|replica| !inputs.is_reporting(replica.node) && !inputs.is_unreachable(replica.node)),
        _ => false,
    }
}

fn finding(service: &ServiceStatus, diagnosis: Diagnosis) -> HealthFinding {
    let name = &service.name;
    let is_down = service.desired_replicas > 0 && service.ready == 0;
    let fails_requests = matches!(diagnosis.code, Code::Errors | Code::CertificateExpired | Code::ModuleMemory);
    let replica = service.replicas.iter().filter(|replica| Some(replica.id) == diagnosis.replica);

    HealthFinding {
        key: HealthFinding::service_key(name),
        code: diagnosis.code.to_string(),
        severity: severity(is_down || fails_requests),
        services: vec![name.clone()],
        nodes: replica.map(|replica| replica.node_name.clone()).collect(),
        cause: service_cause(name, &diagnosis.cause),
        evidence: diagnosis.evidence.into_iter().map(evidence_text).collect(),
        fix: diagnosis.fix,
    }
}

/// Whether the finding of an earlier check is the cause of a diagnosis with this code.
fn explains(cause: &HealthFinding, code: Code) -> bool {
    match code {
        Code::NodeUnreachable => [NODE_UNREACHABLE, NODE_CUT_OFF].contains(&cause.code.as_str()),
        Code::VolumeElsewhere => cause.code == VOLUME_DIVERGED,
        Code::Errors | Code::BadResponse => cause.diagnosis_code() == Some(Code::LinkBlocked),
        _ => false,
    }
}

fn evidence_text(evidence: Evidence) -> String {
    match evidence {
        Evidence::Observation(line) | Evidence::LogLine(line) => line,
    }
}
