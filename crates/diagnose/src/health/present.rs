//! Converts the results of the health checks into the response type of `orca doctor`.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthCode, HealthFinding, HealthSeverity};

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

    let findings = health.findings.iter().filter(|finding| {
        !matches!(finding.known_code(), Some(HealthCode::Replication | HealthCode::Host | HealthCode::HostUnwritable))
    });
    let findings = findings.map(|finding| {
        let fix = finding.fix.clone().unwrap_or_else(|| "orca status".to_owned());
        Finding { ok: !fails_doctor(finding), ..Finding::note(subject(finding), &finding.cause, fix) }
    });
    checks.chain(findings).collect()
}

/// The finding's code, except for backups, clocks and nodes. Scripts match the subjects of `orca doctor --json`.
fn subject(finding: &HealthFinding) -> String {
    match (finding.known_code(), finding.nodes.as_slice()) {
        (Some(HealthCode::BackupFailed | HealthCode::BackupOverdue), _) => "backups".to_owned(),
        (Some(HealthCode::ClockSkew), [node]) => format!("node {node} clock"),
        (Some(HealthCode::NodeUnreachable | HealthCode::NodeCutOff), [node, ..]) => format!("node {node}"),
        _ => finding.code.clone(),
    }
}

/// Whether the finding makes `orca doctor` fail. Other warnings are shown as notes.
fn fails_doctor(finding: &HealthFinding) -> bool {
    use Code::{DnsFailing, LinkBlocked, NoStandbyNode, StandbyBypassed, StandbyUnsuitable, Unprotected};

    let always_fails = match finding.known_code() {
        Some(HealthCode::NodeUnreachable | HealthCode::NodeCutOff | HealthCode::ClockSkew) => true,
        Some(HealthCode::BackupFailed | HealthCode::BackupOverdue) => true,
        Some(HealthCode::WalArchiveStalled | HealthCode::WalArchiveIncomplete) => true,
        Some(HealthCode::Service(LinkBlocked | DnsFailing)) => true,
        Some(HealthCode::Service(Unprotected | NoStandbyNode | StandbyUnsuitable | StandbyBypassed)) => true,
        Some(_) | None => false,
    };
    always_fails || finding.severity == HealthSeverity::Critical
}
