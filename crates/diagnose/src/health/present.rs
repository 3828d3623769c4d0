//! Converts the results of the health checks into the response type of `orca doctor`.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::{
    BACKUP_FAILED, BACKUP_OVERDUE, CLOCK_SKEW, CheckOutcome, HOST, HOST_UNWRITABLE, Health, HealthFinding,
    HealthSeverity, NODE_CUT_OFF, NODE_UNREACHABLE, REPLICATION, WAL_ARCHIVE_INCOMPLETE, WAL_ARCHIVE_STALLED,
};

use super::{hosts, replication};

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
        || [WAL_ARCHIVE_STALLED, WAL_ARCHIVE_INCOMPLETE].contains(&finding.code.as_str())
        || matches!(finding.diagnosis_code(), Some(Code::LinkBlocked | Code::DnsFailing))
        || matches!(
            finding.diagnosis_code(),
            Some(Code::Unprotected | Code::NoStandbyNode | Code::StandbyUnsuitable | Code::StandbyBypassed)
        )
}
