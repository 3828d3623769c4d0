//! Converts the results of the health checks into the response types of `orca why` and `orca doctor`.

use orca_model::diagnosis::cause::ServiceCause;
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::{
    BACKUP_FAILED, BACKUP_OVERDUE, CLOCK_SKEW, CheckOutcome, HOST, HOST_UNWRITABLE, Health, HealthFinding,
    HealthSeverity, NODE_CUT_OFF, NODE_UNREACHABLE, REPLICATION,
};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::state::Evidence;

use super::{hosts, replication};

/// Returns `service_diagnosis`, unless a finding explains it and replaces it. Other findings become evidence.
pub fn diagnosis(health: &Health, service: &ServiceName, service_diagnosis: Option<Diagnosis>) -> Option<Diagnosis> {
    let others = health.findings.iter().filter(|finding| !finding.is_service_diagnosis());
    let mut findings: Vec<(Code, &HealthFinding)> = others
        .filter_map(|finding| Some((finding.diagnosis_code()?, finding)))
        .filter(|(code, finding)| *code == Code::DiskHangs || finding.services.contains(service))
        .collect();

    let service_code = service_diagnosis.as_ref().map(|service_diagnosis| service_diagnosis.code);
    let mut diagnosis = match findings.iter().position(|(code, _)| takes_precedence(*code, service_code)) {
        Some(index) => {
            let (code, finding) = findings.remove(index);
            let fix = finding.fix.clone();
            Diagnosis {
                code,
                cause: cause_without_service(finding, service).to_owned(),
                evidence: Vec::new(),
                fix,
                replica: None,
            }
            .with_observations(finding.evidence.iter().cloned())
            .with_observations(service_diagnosis.map(|service_diagnosis| format!("also: {}", service_diagnosis.cause)))
        }
        None => service_diagnosis?,
    };

    let other_causes = findings.iter().map(|(_, finding)| cause_without_service(finding, service));
    diagnosis.evidence.extend(other_causes.map(|cause| Evidence::Observation(format!("also: {cause}"))));
    Some(diagnosis)
}

/// Whether a finding with this code replaces the service's own diagnosis.
fn takes_precedence(code: Code, service_code: Option<Code>) -> bool {
    match service_code {
        None => true,
        Some(Code::Errors | Code::BadResponse) => matches!(code, Code::DiskHangs | Code::LinkBlocked),
        Some(_) => code == Code::DiskHangs,
    }
}

fn cause_without_service<'a>(finding: &'a HealthFinding, service: &'a ServiceName) -> &'a str {
    ServiceCause::decode(&finding.cause, service).map_or(finding.cause.as_str(), |decoded| decoded.cause)
}

/// The lines of `orca doctor`. It shows replication and the hosts in more detail itself, so they are omitted.
pub fn doctor(health: &Health) -> Vec<Finding> {
    let checks =
        health.checks.iter().filter(|check| ![replication::CHECK, hosts::CHECK].contains(&check.name.as_str()));
    let checks = checks.filter_map(|check| match check.outcome {
        CheckOutcome::Passed => Some(Finding::passed(&check.name, &check.detail)),
        CheckOutcome::Unknown => Some(Finding::unknown(&check.name, &check.detail)),
        CheckOutcome::Failed => None,
    });

    let findings =
        health.findings.iter().filter(|finding| ![REPLICATION, HOST, HOST_UNWRITABLE].contains(&finding.code.as_str()));
    let findings = findings.map(|finding| {
        let fix = finding.fix.clone().unwrap_or_else(|| "orca status".to_owned());
        Finding { ok: !fails_doctor(finding), ..Finding::note(subject(finding), &finding.cause, fix) }
    });
    checks.chain(findings).collect()
}

/// The finding's code, except where released versions of `orca doctor --json` have another subject.
fn subject(finding: &HealthFinding) -> String {
    match (finding.code.as_str(), finding.nodes.as_slice()) {
        (BACKUP_FAILED | BACKUP_OVERDUE, _) => "backups".to_owned(),
        (CLOCK_SKEW, [node]) => format!("node {node} clock"),
        (NODE_UNREACHABLE | NODE_CUT_OFF, [node, ..]) => format!("node {node}"),
        (code, _) => code.to_owned(),
    }
}

/// Whether the finding makes `orca doctor` fail. Other warnings are shown as notes.
fn fails_doctor(finding: &HealthFinding) -> bool {
    finding.severity == HealthSeverity::Critical
        || [NODE_UNREACHABLE, NODE_CUT_OFF, CLOCK_SKEW, BACKUP_FAILED, BACKUP_OVERDUE].contains(&finding.code.as_str())
        || matches!(finding.diagnosis_code(), Some(Code::LinkBlocked | Code::DnsFailing))
}
