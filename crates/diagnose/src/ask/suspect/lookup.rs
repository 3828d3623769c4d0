//! Direct responses to questions that need not involve a failure: recent changes, a job's next run, requests that the
//! proxy is configured to reject, and unknown names.

use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::event::Event;
use orca_model::status::ServiceState;

use super::{CandidateCause, cluster_cause, event_evidence};
use crate::ask::facts::{Facts, ServiceFacts};
use crate::ask::question::{HistoryFilter, Question, Topic};
use crate::ask::{CAUSES_MAX, summarize_names};

/// The minimum weight of a likely cause; lower weights are only possible causes.
const LIKELY_WEIGHT_MIN: u32 = 50;
/// The maximum number of typos in a domain.
const TYPOS_MAX: usize = 2;

/// The requested changes, newest first.
pub fn requested_changes(facts: &Facts, question: &Question, history: &HistoryFilter) -> Vec<CandidateCause> {
    let HistoryFilter { from, until, .. } = history;
    let changes =
        facts.events.iter().rev().filter(|event| is_requested_change(event, question, history)).take(CAUSES_MAX);
    let candidates: Vec<CandidateCause> = changes.map(|event| describe_change(event)).collect();
    if !candidates.is_empty() {
        return candidates;
    }

    let subject = match question.services.is_empty() {
        true => String::new(),
        false => format!(" of {}", summarize_names(question.services.iter().map(ToString::to_string))),
    };
    let span = if from.0 == 0 {
        String::new()
    } else {
        format!(" from {} to {}", from.format_utc_minute(), until.format_utc_minute())
    };
    let retention = match facts.events.first() {
        Some(first) => format!("the events reach back to {}", first.at.format_utc_minute()),
        None => "there are no events".to_owned(),
    };

    let evidence = vec![Evidence::of(Kind::Event, None, None, retention)];
    let text = format!("no such change{subject} is known{span}");
    vec![cluster_cause(85, text, "list all events: orca events".to_owned(), evidence)]
}

fn describe_change(event: &Event) -> CandidateCause {
    let evidence = event_evidence(event);
    let kind = event.kind.to_string().replace('-', " ");
    let at = event.at.format_utc_minute();
    let (text, fix) = match &event.service {
        Some(service) => {
            (format!("{service} {kind} {at}: {}", evidence.text), format!("see its revisions: orca history {service}"))
        }
        None => (format!("{kind} {at}: {}", evidence.text), "list all events: orca events".to_owned()),
    };
    let candidate = cluster_cause(85, text, fix, vec![evidence]);
    CandidateCause { service: event.service.clone(), ..candidate }
}

/// Facts that are not problems but may answer the question.
pub fn relevant_facts(facts: &Facts, question: &Question) -> Vec<CandidateCause> {
    let relevant: Vec<&ServiceFacts> = facts
        .services
        .values()
        .filter(|service| !question.has_named_target() || question.services.contains(&service.status.name))
        .collect();
    let mut candidates: Vec<CandidateCause> =
        relevant.iter().flat_map(|service| configured_rejections(service, question)).collect();
    if question.topics.contains(&Topic::Backup) {
        candidates.extend(
            relevant.iter().filter(|service| !service.lacks_backup()).flat_map(|service| backup_status(service)),
        );
    } else if question.topics.contains(&Topic::Job) {
        let has_unhealthy_job =
            relevant.iter().any(|service| !service.status.schedules.is_empty() && service.is_unhealthy());
        candidates.extend(
            relevant
                .iter()
                .flat_map(|service| next_runs(service, if has_unhealthy_job { LIKELY_WEIGHT_MIN } else { 90 })),
        );
    }
    candidates
}

/// The rejections that the service's configuration causes.
fn configured_rejections(service: &ServiceFacts, question: &Question) -> Vec<CandidateCause> {
    let name = &service.status.name;
    let rules = service.rejection_rules.iter().filter(|(status, ..)| question.statuses.contains(status));
    let candidates = rules.map(|(status, key, description)| {
        let text = format!("{name}: the proxy answers {status} because of its `{key}`: {description}");
        let fix = format!("if that is too strict, change `{key}` in its file and deploy it; nothing restarts for that");
        CandidateCause::new(name, 94, text, fix)
            .with_evidence([Evidence::observation(name, format!("`{key}`: {description}"))])
    });
    candidates.collect()
}

fn backup_status(service: &ServiceFacts) -> Vec<CandidateCause> {
    let name = &service.status.name;
    let candidates = service.status.backups.iter().map(|backup| {
        let volume = &backup.volume;
        let (text, evidence) = match &backup.record.last {
            Some(last) => (
                format!("{name}: the newest backup of {volume} was made {}", last.at.format_utc_minute()),
                Evidence::of(Kind::Event, Some(last.at), Some(name), format!("{volume}: snapshot {}", last.short_id())),
            ),
            None => (
                format!("{name}: no backup of {volume} has been made yet"),
                Evidence::observation(name, format!("{volume}: no snapshot")),
            ),
        };
        let fix = "to create one now: orca backup create; to see whether it can be restored: orca backup drill";
        CandidateCause::new(name, 60, text, fix).with_evidence([evidence]).with_topic(Topic::Backup)
    });
    candidates.collect()
}

/// Reports when each of the service's schedules runs next.
fn next_runs(service: &ServiceFacts, weight: u32) -> Vec<CandidateCause> {
    let name = &service.status.name;
    let schedules = service.status.schedules.iter().filter(|_| service.status.state != ServiceState::Stopped);
    let candidates = schedules.filter_map(|(cron, record)| {
        let next = record.next?.format_utc_minute();
        let text = format!("{name} runs next {next}: its schedule is `{cron}`, in UTC");
        let last = match &record.last {
            Some(last) => format!("its last run was due {}", last.due.format_utc_minute()),
            None => "it has not been due yet".to_owned(),
        };
        let fix = match service.status.job {
            true => format!("to run it now: orca job run {name}; to see how its runs ended: orca job history {name}"),
            false => format!("to see how its runs ended: orca events {name}"),
        };
        Some(CandidateCause::new(name, weight, text, fix).with_evidence([Evidence::observation(name, last)]))
    });
    candidates.collect()
}

/// Reports unknown names first, because the other problems may then be unrelated to the question.
pub fn prepend_unknown_names(
    facts: &Facts,
    question: &Question,
    mut candidates: Vec<CandidateCause>,
) -> Vec<CandidateCause> {
    let hosts = question.unknown_hosts.iter().map(|host| missing_route_cause(facts, host));
    let names = question.unknown_names.iter().map(|name| {
        let deployed = match facts.services.is_empty() {
            true => "no service is deployed".to_owned(),
            false => format!("there are {}", summarize_names(facts.services.keys().map(ToString::to_string))),
        };
        let text = format!("nothing is called `{name}`: no service, project or node");
        let evidence = vec![Evidence::of(Kind::Observation, None, None, deployed)];
        cluster_cause(90, text, "list services and nodes: orca status".to_owned(), evidence)
    });
    let unmatched: Vec<CandidateCause> = hosts.chain(names).collect();

    if !unmatched.is_empty() {
        candidates.iter_mut().for_each(|candidate| candidate.weight = candidate.weight.min(LIKELY_WEIGHT_MIN - 1));
    }
    unmatched.into_iter().chain(candidates).collect()
}

fn missing_route_cause(facts: &Facts, host: &str) -> CandidateCause {
    let domains: Vec<&String> = facts.services.values().flat_map(|service| &service.hosts).collect();
    let fix = match domains.iter().find(|domain| strsim::osa_distance(domain, host) <= TYPOS_MAX) {
        Some(similar) => format!("is {similar} meant?"),
        None => format!("give the service that should serve it `domain = \"{host}\"`, and deploy it"),
    };
    let routes = match domains.first() {
        Some(_) => format!("there are routes for {}", summarize_names(domains.iter().copied().cloned())),
        None => "no service has a domain".to_owned(),
    };

    let text = format!("no service has a route for {host}");
    cluster_cause(90, text, fix, vec![Evidence::of(Kind::Observation, None, None, routes)])
}

fn is_requested_change(event: &Event, question: &Question, history: &HistoryFilter) -> bool {
    let is_of_named_service = event.service.as_ref().is_some_and(|service| question.services.contains(service));
    event.is_change()
        && (history.from..=history.until).contains(&event.at)
        && (history.kinds.is_empty() || history.kinds.contains(&event.kind))
        && (question.services.is_empty() || is_of_named_service)
}
