//! Changes that preceded a problem, as possible causes.

use std::time::Duration;

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::state::{Outcome, Window};
use orca_model::time::Timestamp;

use super::{CandidateCause, event_evidence};
use crate::ask::facts::{Facts, ServiceFacts};
use crate::ask::question::Topic;

/// A change that precedes a problem by more than this is probably unrelated.
const CHANGE_LEAD_TIME_MAX: Duration = Duration::from_secs(2 * 60 * 60);
/// The tolerance for clock skew and reporting delay.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
/// How long a change is reported.
const CHANGE_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The minimum number of requests for a meaningful error rate.
const REQUESTS_MIN: u64 = 10;

/// The last change shortly before the problem started, if any.
pub fn preceding_change(facts: &Facts, service: &ServiceFacts) -> Option<Evidence> {
    let started = problem_start(facts, service)?;
    changes(facts, service)
        .find(|event| event.at + CHANGE_LEAD_TIME_MAX >= started && event.at <= started + CLOCK_TOLERANCE)
        .map(event_evidence)
}

/// The last change to a healthy service.
pub fn last_change(facts: &Facts, service: &ServiceFacts) -> Option<CandidateCause> {
    let change = changes(facts, service).find(|event| facts.now.since(event.at) < CHANGE_AGE_MAX)?;
    let name = &service.status.name;
    let text = format!("{name} runs as deployed; it was last changed {}", change.at.format_utc_minute());
    let fix = format!("if it began then: orca history {name} shows what to go back to");
    Some(CandidateCause::new(name, 20, text, fix).with_evidence([event_evidence(change)]).with_topic(Topic::Deploy))
}

/// User changes that can affect the service, newest first.
fn changes<'a>(facts: &'a Facts, service: &'a ServiceFacts) -> impl Iterator<Item = &'a Event> {
    let events = facts.events.iter().rev().map(|event| &**event);
    events.filter(move |event| event.is_change() && affects_service(event, service))
}

fn affects_service(event: &Event, service: &ServiceFacts) -> bool {
    let name = &service.status.name;
    match event.kind {
        EventKind::Deployed
        | EventKind::Scaled
        | EventKind::Stopped
        | EventKind::Started
        | EventKind::Restarted
        | EventKind::Promoted
        | EventKind::RolledBack
        | EventKind::Executed => {
            event.service.as_ref().is_some_and(|changed| changed == name || service.dependencies.contains(changed))
        }
        EventKind::SecretSet | EventKind::SecretRemoved => ChangeText::decode(event.kind, &event.text)
            .is_some_and(|text| service.secrets.keys().any(|secret| secret.to_string() == text.name)),
        EventKind::SettingsChanged | EventKind::NodeDrained | EventKind::NodeRemoved | EventKind::Rebalanced => true,
        _ => false,
    }
}

/// When the service's problem started, if known.
fn problem_start(facts: &Facts, service: &ServiceFacts) -> Option<Timestamp> {
    let name = &service.status.name;
    let events = facts.events.iter().rev().filter(|event| event.service.as_ref() == Some(name));
    // The exits since the service was last healthy.
    let exits = events
        .take_while(|event| !matches!(event.kind, EventKind::ReplicaRecovered | EventKind::RolloutDone))
        .filter(|event| matches!(event.kind, EventKind::ReplicaExited | EventKind::RolloutFailed));
    let failing = service.status.replicas.iter().filter(|replica| replica.current_error.is_some());
    exits.map(|event| event.at).chain(failing.map(|replica| replica.since)).min()
}

/// Errors that started with the last deploy.
pub fn errors_since_deploy(service: &ServiceFacts) -> Option<CandidateCause> {
    let receipt = service.status.last_receipt.as_ref().filter(|receipt| receipt.outcome == Outcome::Done)?;
    let before = &receipt.before;
    let after = receipt.after.as_ref()?;
    let recent = &service.status.recent_traffic;
    let was_healthy = before.requests >= REQUESTS_MIN && before.errors * 20 < before.requests;
    if !(was_healthy && fails_often(after) && fails_often(recent)) {
        return None;
    }

    let name = &service.status.name;
    let text = format!(
        "{name}: the errors began with the deploy of {}, {}",
        receipt.revision,
        receipt.started.format_utc_minute()
    );
    let fix = format!("orca rollback {name}; then read its log: orca logs {name} --tail 50");

    let evidence = [
        Evidence::of(
            Kind::Observation,
            Some(receipt.started),
            Some(name),
            format!("before the deploy {} failed", failed_share(before)),
        ),
        Evidence::of(
            Kind::Observation,
            Some(receipt.ended),
            Some(name),
            format!("right after it {} failed", failed_share(after)),
        ),
        Evidence::of(
            Kind::Observation,
            None,
            Some(name),
            format!("in the last minute {} failed", failed_share(recent)),
        ),
    ];
    Some(CandidateCause::new(name, 88, text, fix).with_evidence(evidence).with_topic(Topic::Deploy))
}

fn fails_often(window: &Window) -> bool {
    window.requests >= REQUESTS_MIN && window.errors * 5 >= window.requests
}

fn failed_share(window: &Window) -> String {
    format!("{} of {} requests", window.errors, window.requests)
}
