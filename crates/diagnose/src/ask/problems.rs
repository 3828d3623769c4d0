//! Selects the findings of the [engine](crate::health) that a question is about. Their order and text do not change.

use std::time::Duration;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::diagnosis::Code;
use orca_model::diagnosis::ask::{Confidence, Evidence, Kind};
use orca_model::diagnosis::health::{HealthCode, HealthFinding};
use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::id::ServiceName;
use orca_model::state::Evidence as DiagnosisEvidence;

use super::facts::{Facts, ServiceFacts};
use super::question::Question;
use super::statement::{Statement, event_evidence, summarize_names};
use crate::finding::{Finding, Origin};

/// How long a change or a failure is cited.
const EVENT_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The findings about the services and nodes in the question, or all findings if it names nothing.
pub fn select(facts: &Facts, question: &Question, targets: &SortedSet<ServiceName>) -> Vec<Statement> {
    let mut selected: Vec<&Finding> = Vec::new();
    for finding in facts.problems.iter().filter(|finding| is_symptomatic(finding)) {
        let is_target = finding.services.iter().any(|service| targets.contains(service));
        if !question.has_named_target()
            || is_target
            || affects_everything(finding)
            || is_on_named_node(finding, facts, question)
        {
            selected.push(finding);
        }
    }

    // The finding of a named service comes before those that only list it.
    selected.stable_sort_by_key(|finding| !is_primary(facts, question, finding));
    let mut statements: Vec<Statement> = selected.into_iter().map(|finding| describe_finding(facts, finding)).collect();

    // A stop or a past restart is no problem, but it can be the reason for the question.
    for service in question.services.iter().filter_map(|name| facts.services.get(name)) {
        if let Some(finding) = service.finding.as_ref().filter(|finding| !finding.is_problem()) {
            statements.push(describe_service(facts, service, finding));
        }
    }
    statements
}

/// Replicas that share a node cause no symptom, and the backups of volumes are described from the service's status.
fn is_symptomatic(finding: &Finding) -> bool {
    let is_volume_backup = finding.code == HealthCode::BackupFailed && !finding.services.is_empty();
    finding.code != HealthCode::NotSpread && !is_volume_backup
}

fn affects_everything(finding: &Finding) -> bool {
    finding.code == Code::DiskHangs
}

fn is_on_named_node(finding: &Finding, facts: &Facts, question: &Question) -> bool {
    facts.nodes.iter().any(|node| question.nodes.contains(&node.id) && finding.nodes.contains(&node.name))
}

/// Whether `orca why` shows this finding for a service in the question.
fn is_primary(facts: &Facts, question: &Question, finding: &Finding) -> bool {
    affects_everything(finding)
        || question.services.iter().any(|name| {
            match facts.services.get(name).and_then(|service| service.finding.as_ref()).map(|own| &own.origin) {
                Some(Origin::Finding(key)) => finding.key == *key,
                Some(_) | None => finding.key == HealthFinding::service_key(name),
            }
        })
}

fn describe_finding(facts: &Facts, finding: &Finding) -> Statement {
    // The description of a merge conflict names its service itself.
    let in_conflict = finding.services.first().filter(|_| finding.code == HealthCode::MergeConflict);
    let service = finding.subject.as_ref().or(in_conflict);
    if let Some(service) = service.and_then(|name| facts.services.get(name)).filter(|_| finding.is_service_diagnosis())
        && let Some(own) = &service.finding
    {
        return describe_service(facts, service, own);
    }

    let mut text = finding.headline();
    if service.is_none() && !finding.services.is_empty() {
        text += &format!("; this affects {}", summarize_names(finding.services.iter().map(ToString::to_string)));
    }

    let kind = if service.is_some() { Kind::Observation } else { Kind::Node };
    let mut lines: Vec<String> = finding.evidence.iter().map(ToString::to_string).collect();
    if lines.is_empty() {
        lines.push(finding.headline());
    }
    Statement {
        text,
        fix: finding.fix.clone(),
        service: service.cloned(),
        evidence: lines.iter().map(|line| Evidence::of(kind, None, service, line)).collect(),
        confidence: Confidence::Certain,
    }
}

fn describe_service(facts: &Facts, service: &ServiceFacts, finding: &Finding) -> Statement {
    let name = &service.status.name;
    let Finding { code, evidence, fix, .. } = finding;

    let mut cited: Vec<Evidence> = Vec::new();
    cited.extend(last_change(facts, service).filter(|_| *code == Code::Stopped));
    for item in evidence {
        cited.push(match item {
            DiagnosisEvidence::LogLine(line) => Evidence::of(Kind::Log, None, Some(name), line),
            DiagnosisEvidence::Observation(line) => Evidence::observation(name, line),
        });
    }
    cited.extend(last_change(facts, service).filter(|_| *code != Code::Stopped));
    if cited.is_empty() {
        cited.push(Evidence::observation(name, readiness(service)));
    }

    let to_fix = match &finding.origin {
        Origin::Dependency(other) if facts.services.contains_key(other) => other,
        Origin::Dependency(_) | Origin::Service | Origin::Overload(_) | Origin::Finding(_) => name,
    };
    Statement {
        text: finding.sentence_naming(name),
        fix: fix.clone(),
        service: Some(to_fix.clone()),
        evidence: cited,
        // The symptom is measured, but its cause is inferred.
        confidence: if finding.is_effect() { Confidence::Likely } else { Confidence::Certain },
    }
}

pub fn readiness(service: &ServiceFacts) -> String {
    if service.status.job {
        return "it is a job, which has no permanent replicas".to_owned();
    }
    format!("{} of {} replicas ready", service.status.ready, service.status.desired_replicas)
}

/// The latest recent change of the service itself, or of a secret that it uses.
pub fn last_change(facts: &Facts, service: &ServiceFacts) -> Option<Evidence> {
    let mut recent = facts.events.iter().rev().take_while(|event| facts.now.since(event.at) < EVENT_AGE_MAX);
    recent.find(|event| event.is_change() && changes_service(event, service)).map(|event| event_evidence(event))
}

fn changes_service(event: &Event, service: &ServiceFacts) -> bool {
    match event.kind {
        EventKind::Deployed
        | EventKind::Scaled
        | EventKind::Stopped
        | EventKind::Started
        | EventKind::Restarted
        | EventKind::Promoted
        | EventKind::RolledBack => event.service.as_ref() == Some(&service.status.name),
        EventKind::SecretSet | EventKind::SecretRemoved => ChangeText::decode(event.kind, &event.text)
            .is_some_and(|text| service.secrets.iter().any(|secret| secret.to_string() == text.name)),
        _ => false,
    }
}
