//! Converts the engine's result into the response types of `why` and `doctor`.

use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::{
    BACKUP_FAILED, BACKUP_OVERDUE, CLOCK_SKEW, CheckOutcome, HOST, HOST_UNWRITABLE, Health, HealthFinding,
    HealthSeverity, NODE_CUT_OFF, NODE_UNREACHABLE, REPLICATION,
};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::state::Evidence;

use super::{hosts, replication};

/// The diagnosis of a service: its `own`, unless a finding explains that. The other findings become evidence.
pub fn diagnosis(health: &Health, service: &ServiceName, own: Option<Diagnosis>) -> Option<Diagnosis> {
    let others = health.findings.iter().filter(|finding| !finding.is_service_diagnosis());
    let mut findings: Vec<(Code, &HealthFinding)> = others
        .filter_map(|finding| Some((finding.diagnosis_code()?, finding)))
        .filter(|(code, finding)| *code == Code::DiskHangs || finding.services.contains(service))
        .collect();

    let own_code = own.as_ref().map(|own| own.code);
    let replaces = |(code, _): &(Code, &HealthFinding)| match own_code {
        None => true,
        Some(Code::Errors | Code::BadResponse) => matches!(code, Code::DiskHangs | Code::LinkBlocked),
        Some(_) => *code == Code::DiskHangs,
    };

    let prefix = format!("{service}: ");
    let cause = |finding: &HealthFinding| finding.cause.strip_prefix(&prefix).unwrap_or(&finding.cause).to_owned();
    let mut diagnosis = match findings.iter().position(replaces) {
        Some(index) => {
            let (code, finding) = findings.remove(index);
            let fix = finding.fix.clone();
            Diagnosis { code, cause: cause(finding), evidence: Vec::new(), fix, replica: None }
                .seen(finding.evidence.iter().cloned())
                .seen(own.map(|own| format!("also: {}", own.cause)))
        }
        None => own?,
    };

    diagnosis.evidence.extend(findings.iter().map(|(_, finding)| Evidence::Seen(format!("also: {}", cause(finding)))));
    Some(diagnosis)
}

/// The lines of `orca doctor`. It shows replication and the hosts in more detail itself, so they are omitted.
pub fn doctor(health: &Health) -> Vec<Finding> {
    let checks =
        health.checks.iter().filter(|check| ![replication::CHECK, hosts::CHECK].contains(&check.name.as_str()));
    let checks = checks.filter_map(|check| match check.outcome {
        CheckOutcome::Passed => Some(Finding::good(&check.name, &check.detail)),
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

/// Other warnings are shown as notes.
fn fails_doctor(finding: &HealthFinding) -> bool {
    finding.severity == HealthSeverity::Critical
        || [NODE_UNREACHABLE, NODE_CUT_OFF, CLOCK_SKEW, BACKUP_FAILED, BACKUP_OVERDUE].contains(&finding.code.as_str())
        || matches!(finding.diagnosis_code(), Some(Code::LinkBlocked | Code::DnsFailing))
}
