//! The findings of the health checks as possible causes. A finding that affects several services is one cause.

use orca_model::diagnosis::Code;
use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::diagnosis::cause::ServiceCause;
use orca_model::diagnosis::health::{
    BACKUP_FAILED, HOST, HOST_UNWRITABLE, HealthFinding, HealthSeverity, NODE_CUT_OFF, NODE_UNREACHABLE, NOT_SPREAD,
};
use orca_model::id::ServiceName;

use super::{CandidateCause, cluster_cause, topic};
use crate::ask::facts::Facts;
use crate::ask::question::Question;
use crate::ask::summarize_names;

pub fn service_causes(facts: &Facts, name: &ServiceName) -> Vec<CandidateCause> {
    findings(facts).filter(|finding| finding.services.contains(name)).map(candidate).collect()
}

/// The findings about the nodes in the question; all findings if it names nothing.
pub fn cluster_causes(facts: &Facts, question: &Question) -> Vec<CandidateCause> {
    findings(facts)
        .filter(|finding| !question.has_named_target() || is_about_named_node(finding, facts, question))
        .map(candidate)
        .collect()
}

pub fn is_on_unreachable_node(facts: &Facts, name: &ServiceName) -> bool {
    findings(facts).any(|finding| is_unreachable_node(finding) && finding.services.contains(name))
}

fn is_unreachable_node(finding: &HealthFinding) -> bool {
    [NODE_UNREACHABLE, NODE_CUT_OFF].contains(&finding.code.as_str())
}

/// The health findings, except service diagnoses and volume backups, which are derived from each service's status, and
/// replicas that share a node, which cause no symptom.
fn findings(facts: &Facts) -> impl Iterator<Item = &HealthFinding> {
    let findings = facts.health.findings.iter().filter(|finding| finding.code != NOT_SPREAD);
    findings.filter(|finding| !(finding.is_service_diagnosis() || is_volume_backup(finding)))
}

fn candidate(finding: &HealthFinding) -> CandidateCause {
    let code = finding.diagnosis_code();
    let is_symptom = code == Some(Code::Errors);

    let weight = match code {
        _ if is_symptom => 45,
        _ if is_unreachable_node(finding) => 97,
        _ if finding.severity == HealthSeverity::Critical => 96,
        Some(Code::LinkBlocked | Code::DnsFailing | Code::CallDenied | Code::OutOfMemory) => 85,
        _ if finding.code == HOST_UNWRITABLE => 84,
        _ if finding.code == HOST => 70,
        _ => 60,
    };

    let service = match finding.services.as_slice() {
        [only] if ServiceCause::decode(&finding.cause, only).is_some() => Some(only),
        _ => None,
    };
    let mut text = finding.cause.clone();
    if service.is_none() && !finding.services.is_empty() {
        text += &format!("; this affects {}", summarize_names(finding.services.iter().map(ToString::to_string)));
    }

    let kind = if service.is_some() { Kind::Observation } else { Kind::Node };
    let lines = if finding.evidence.is_empty() { std::slice::from_ref(&finding.cause) } else { &finding.evidence[..] };
    let evidence = lines.iter().map(|line| Evidence::of(kind, None, service, line)).collect();
    let candidate = cluster_cause(weight, text, finding.fix.clone().unwrap_or_default(), evidence);
    CandidateCause { service: service.cloned(), is_symptom, topic: code.and_then(topic), ..candidate }
}

fn is_about_named_node(finding: &HealthFinding, facts: &Facts, question: &Question) -> bool {
    facts.nodes.iter().any(|node| question.nodes.contains(&node.id) && finding.nodes.contains(&node.name))
}

fn is_volume_backup(finding: &HealthFinding) -> bool {
    finding.code == BACKUP_FAILED && !finding.services.is_empty()
}
