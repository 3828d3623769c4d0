//! Selects the findings of the [engine](crate::health) that a question is about. Their order and text do not change.

use std::time::Duration;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::diagnosis::ask::{Confidence, Evidence, Kind};
use orca_model::diagnosis::cause::{CauseSentence, ServiceCause};
use orca_model::diagnosis::health::{BACKUP_FAILED, HealthFinding, NOT_SPREAD};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::id::ServiceName;
use orca_model::state::Evidence as DiagnosisEvidence;

use super::facts::{Facts, ServiceFacts};
use super::question::Question;
use super::statement::{Statement, event_evidence, summarize_names};
use crate::health::{Origin, ServiceFinding};
use crate::why::is_effect;

/// How long a change or a failure is cited.
const EVENT_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The findings about the services and nodes in the question, or all findings if it names nothing.
pub fn select(facts: &Facts, question: &Question, targets: &SortedSet<ServiceName>) -> Vec<Statement> {
    let mut selected: Vec<&HealthFinding> = Vec::new();
    for finding in facts.health.findings.iter().filter(|finding| is_symptomatic(finding)) {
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
        if let Some(finding @ ServiceFinding { severity: None, .. }) = &service.finding {
            statements.push(describe_service(facts, service, finding));
        }
    }
    statements
}

/// Replicas that share a node cause no symptom, and the backups of volumes are described from the service's status.
fn is_symptomatic(finding: &HealthFinding) -> bool {
    let is_volume_backup = finding.code == BACKUP_FAILED && !finding.services.is_empty();
    finding.code != NOT_SPREAD && !is_volume_backup
}

fn affects_everything(finding: &HealthFinding) -> bool {
    finding.diagnosis_code() == Some(Code::DiskHangs)
}

fn is_on_named_node(finding: &HealthFinding, facts: &Facts, question: &Question) -> bool {
    facts.nodes.iter().any(|node| question.nodes.contains(&node.id) && finding.nodes.contains(&node.name))
}

/// Whether `orca why` shows this finding for a service in the question.
fn is_primary(facts: &Facts, question: &Question, finding: &HealthFinding) -> bool {
    affects_everything(finding)
        || question.services.iter().any(|name| {
            match facts.services.get(name).and_then(|service| service.finding.as_ref()).map(|own| &own.origin) {
                Some(Origin::Finding(key)) => finding.key == *key,
                Some(_) | None => finding.key == HealthFinding::service_key(name),
            }
        })
}

fn describe_finding(facts: &Facts, finding: &HealthFinding) -> Statement {
    let service = match finding.services.as_slice() {
        [only] if ServiceCause::decode(&finding.cause, only).is_some() => Some(only),
        _ => None,
    };
    if let Some(service) = service.and_then(|name| facts.services.get(name)).filter(|_| finding.is_service_diagnosis())
        && let Some(own) = &service.finding
    {
        return describe_service(facts, service, own);
    }

    let mut text = finding.cause.clone();
    if service.is_none() && !finding.services.is_empty() {
        text += &format!("; this affects {}", summarize_names(finding.services.iter().map(ToString::to_string)));
    }

    let kind = if service.is_some() { Kind::Observation } else { Kind::Node };
    let lines = if finding.evidence.is_empty() { std::slice::from_ref(&finding.cause) } else { &finding.evidence[..] };
    Statement {
        text,
        fix: finding.fix.clone(),
        service: service.cloned(),
        evidence: lines.iter().map(|line| Evidence::of(kind, None, service, line)).collect(),
        confidence: Confidence::Certain,
    }
}

fn describe_service(facts: &Facts, service: &ServiceFacts, finding: &ServiceFinding) -> Statement {
    let name = &service.status.name;
    let Diagnosis { code, cause, evidence, fix, .. } = &finding.diagnosis;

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
        text: CauseSentence::decode(cause).with_service(name),
        fix: fix.clone(),
        service: Some(to_fix.clone()),
        evidence: cited,
        // The symptom is measured, but its cause is inferred.
        confidence: if is_effect(*code) { Confidence::Likely } else { Confidence::Certain },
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
