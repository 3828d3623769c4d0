//! Direct responses to questions that need not involve a failure: recent changes, a job's next run, requests that the
//! proxy is configured to reject, and unknown names.

use orca_model::backup::status::VolumeBackup;
use orca_model::diagnosis::ask::{Evidence, Kind};
use orca_model::event::Event;
use orca_model::id::ServiceName;
use orca_model::report::waiting::WaitReason;
use orca_model::status::ServiceState;

use super::facts::{Facts, ServiceFacts};
use super::question::{HistoryFilter, Question, Topic};
use super::statement::{Statement, event_evidence, summarize_names};

/// The maximum number of typos in a domain.
const TYPOS_MAX: usize = 2;

/// The requested changes, newest first.
pub fn requested_changes(facts: &Facts, question: &Question, history: &HistoryFilter) -> Vec<Statement> {
    let HistoryFilter { from, until, .. } = history;
    let changes = facts.events.iter().rev().filter(|event| is_requested_change(event, question, history));
    let statements: Vec<Statement> = changes.map(|event| describe_change(event)).collect();
    if !statements.is_empty() {
        return statements;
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
    vec![Statement::new(text, "list all events: orca events", evidence)]
}

fn describe_change(event: &Event) -> Statement {
    let evidence = event_evidence(event);
    let kind = event.kind.to_string().replace('-', " ");
    let at = event.at.format_utc_minute();
    let (text, fix) = match &event.service {
        Some(service) => {
            (format!("{service} {kind} {at}: {}", evidence.text), format!("see its revisions: orca history {service}"))
        }
        None => (format!("{kind} {at}: {}", evidence.text), "list all events: orca events".to_owned()),
    };
    let statement = Statement::new(text, fix, vec![evidence]);
    Statement { service: event.service.clone(), ..statement }
}

/// The facts that the question explicitly requests.
pub fn requested_facts(facts: &Facts, question: &Question) -> Vec<Statement> {
    let services = services_in(facts, question);
    let mut statements: Vec<Statement> =
        services.iter().flat_map(|service| configured_rejections(service, question)).collect();

    // The failure of a job is more relevant than its next run.
    let has_failed_job = services.iter().any(|service| service.is_unhealthy() && is_scheduled(service));
    if question.topics.contains(&Topic::Backup) {
        statements.extend(services.iter().flat_map(|service| backup_failures(service)));
        statements.extend(
            services
                .iter()
                .filter(|service| !has_failed_job && !service.lacks_backup())
                .flat_map(|service| backup_status(service)),
        );
    } else if question.topics.contains(&Topic::Job) && !has_failed_job {
        statements.extend(services.iter().flat_map(|service| next_runs(service)));
    }
    statements
}

/// The facts that follow the findings: a canary for which a user may be waiting, and failed backups.
pub fn related_facts(facts: &Facts, question: &Question) -> Vec<Statement> {
    let mut statements = Vec::new();
    for service in services_in(facts, question) {
        let status = &service.status;
        statements.extend(status.waiting.iter().filter_map(|waiting| pending_canary(&status.name, waiting)));
        if !question.topics.contains(&Topic::Backup) {
            statements.extend(backup_failures(service));
        }
    }
    statements
}

fn services_in<'a>(facts: &'a Facts, question: &Question) -> Vec<&'a ServiceFacts> {
    let services = facts.services.values();
    services
        .filter(|service| !question.has_named_target() || question.services.contains(&service.status.name))
        .collect()
}

fn is_scheduled(service: &ServiceFacts) -> bool {
    service.status.job || !service.status.schedules.is_empty()
}

fn pending_canary(name: &ServiceName, waiting: &WaitReason) -> Option<Statement> {
    let (text, fix) = match waiting {
        WaitReason::ForPromotion { revision, weight } => (
            format!("{name}: its canary {revision} gets {weight} % of the requests until it is promoted"),
            format!("orca promote {name}, or orca rollback {name}"),
        ),
        WaitReason::ForMeasurement { revision, weight, until, requests, requests_min } => (
            format!(
                "{name}: its canary {revision} gets {weight} % of the requests and is being measured until {}, or until \
                 it has served {requests_min} requests (now {requests})",
                until.format_utc_minute()
            ),
            format!("wait, or decide it yourself: orca promote {name}, or orca rollback {name}"),
        ),
        _ => return None,
    };

    let evidence = Evidence::observation(name, "it runs two revisions at the same time");
    Some(Statement::new(text, fix, vec![evidence]).about(name))
}

fn backup_failures(service: &ServiceFacts) -> Vec<Statement> {
    service.status.backups.iter().filter_map(|backup| backup_failure(&service.status.name, backup)).collect()
}

/// The last backup of one of its volumes failed, or cannot be restored.
fn backup_failure(name: &ServiceName, backup: &VolumeBackup) -> Option<Statement> {
    let VolumeBackup { volume, record, .. } = backup;
    let (at, problem, reason) = match (&record.failure, &record.drill) {
        (Some(failure), _) => (failure.at, "failed", failure.reason.as_str()),
        (None, Some(drill)) => (drill.at, "cannot be restored", drill.reason.as_deref()?),
        (None, None) => return None,
    };

    let text = format!("{name}: the last backup of its volume {volume} {problem}: {}", reason.trim());
    let newest = match &record.last {
        Some(last) => format!("the newest backup of {volume} is of {}", last.at.format_utc_minute()),
        None => format!("there is no backup of {volume}"),
    };
    let evidence =
        vec![Evidence::of(Kind::Event, Some(at), Some(name), reason.trim()), Evidence::observation(name, newest)];
    Some(Statement::new(text, "correct the cause, then run: orca backup create", evidence).about(name))
}

/// The rejections that the service's configuration causes.
fn configured_rejections(service: &ServiceFacts, question: &Question) -> Vec<Statement> {
    let name = &service.status.name;
    let rules = service.rejection_rules.iter().filter(|(status, ..)| question.statuses.contains(status));
    let statements = rules.map(|(status, key, description)| {
        let text = format!("{name}: the proxy answers {status} because of its `{key}`: {description}");
        let fix = format!("if that is too strict, change `{key}` in its file and deploy it; nothing restarts for that");
        Statement::new(text, fix, vec![Evidence::observation(name, format!("`{key}`: {description}"))]).about(name)
    });
    statements.collect()
}

fn backup_status(service: &ServiceFacts) -> Vec<Statement> {
    let name = &service.status.name;
    let statements = service.status.backups.iter().map(|backup| {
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
        Statement::new(text, fix, vec![evidence]).about(name)
    });
    statements.collect()
}

/// Reports when each of the service's schedules runs next.
fn next_runs(service: &ServiceFacts) -> Vec<Statement> {
    let name = &service.status.name;
    let schedules = service.status.schedules.iter().filter(|_| service.status.state != ServiceState::Stopped);
    let statements = schedules.filter_map(|(cron, record)| {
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
        Some(Statement::new(text, fix, vec![Evidence::observation(name, last)]).about(name))
    });
    statements.collect()
}

/// The names and domains in the question that match nothing.
pub fn unknown_names(facts: &Facts, question: &Question) -> Vec<Statement> {
    let hosts = question.unknown_hosts.iter().map(|host| missing_route(facts, host));
    let names = question.unknown_names.iter().map(|name| {
        let deployed = match facts.services.is_empty() {
            true => "no service is deployed".to_owned(),
            false => format!("there are {}", summarize_names(facts.services.keys().map(ToString::to_string))),
        };
        let text = format!("nothing is called `{name}`: no service, project or node");
        let evidence = vec![Evidence::of(Kind::Observation, None, None, deployed)];
        Statement::new(text, "list services and nodes: orca status", evidence)
    });
    hosts.chain(names).collect()
}

fn missing_route(facts: &Facts, host: &str) -> Statement {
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
    Statement::new(text, fix, vec![Evidence::of(Kind::Observation, None, None, routes)])
}

fn is_requested_change(event: &Event, question: &Question, history: &HistoryFilter) -> bool {
    let is_of_named_service = event.service.as_ref().is_some_and(|service| question.services.contains(service));
    event.is_change()
        && (history.from..=history.until).contains(&event.at)
        && (history.kinds.is_empty() || history.kinds.contains(&event.kind))
        && (question.services.is_empty() || is_of_named_service)
}
