//! Replicas that log errors continuously. Servers log their clients' mistakes as errors, so the rate alone is a symptom
//! only where no better measure exists, or where it has changed. Otherwise it is a suspicion, and the text decides.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::human::{age, format_thousands};
use orca_model::id::ReplicaId;
use orca_model::report::error_lines::{ErrorLines, RevisionLines};
use orca_model::report::requests::RequestCounts;
use orca_model::report::symptoms::RECONNECT_PERIOD;
use orca_model::time::Timestamp;

use super::finding::{Confirmation, Symptom, SymptomKind};
use super::measurements::{Measurements, NodeSymptoms};
use super::tally::mean_interval;

const ERRORS_MIN: u64 = 5;
/// A shorter series is one event, such as a stack trace or the wait for a database that starts.
const DURATION_MIN: Duration = Duration::from_secs(15);
/// A series has ended after this long without an error, or after four of its usual intervals if those are longer.
const PAUSE_MIN: Duration = Duration::from_secs(30);
/// In a rolling update, the connections to the old replica end about this long after its successor has become ready.
const REPLACEMENT_OVERLAP: Duration = Duration::from_secs(60);
/// Percentages of all lines.
const NOTABLE_PERCENT_MIN: u64 = 10;
const FREQUENT_PERCENT_MIN: u64 = 30;
const DOMINANT_PERCENT_MIN: u64 = 50;
/// How long a successful request shows that the service does its work.
const SUCCESS_VALIDITY: Duration = Duration::from_secs(60 * 60);
/// The error lines that one unsuccessful request explains, as with a chain of exceptions.
const LINES_PER_REQUEST_MAX: u64 = 5;
/// A back end fails continuously if its error lines are at most this far apart on average.
const CONTINUOUS_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// A regression has this many times the rate of the previous revision.
const INCREASE_MIN: u64 = 10;

/// What else shows whether a service does its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Recent requests have succeeded.
    Serving,
    /// It has had requests, and none has succeeded.
    Requested,
    /// Its clients are not visible here, as with a database.
    Internal,
    Worker,
}

#[derive(Debug, Clone, Copy)]
enum Level {
    Errors,
    /// Includes errors.
    Warnings,
}

pub(super) fn judge(service: &Measurements<'_>) -> Option<Symptom> {
    let mut affected = current_series(service, Level::Errors);
    affected.retain(|(_, lines)| is_symptom(service, lines));
    describe(service, &affected, Level::Errors)
}

/// The series that are a symptom if their text confirms it.
pub(super) fn suspect(service: &Measurements<'_>) -> Vec<Symptom> {
    let mut suspicions = Vec::new();
    for level in [Level::Errors, Level::Warnings] {
        let affected = current_series(service, level);
        let Some(confirmation) = affected.iter().map(|(_, lines)| confirmation(service, lines)).max() else { continue };
        suspicions.extend(describe(service, &affected, level).map(|symptom| symptom.if_confirmed_by(confirmation)));
    }
    suspicions.extend(service.placements.keys().find_map(|id| idle_worker(service, *id)));
    suspicions
}

/// The start of a replica's current series of error lines, on the clock of the view.
pub fn errors_since(view: View<'_>, id: ReplicaId) -> Option<Timestamp> {
    let node = NodeSymptoms::of(view, view.state.placements.get(&id)?.node)?;
    Some(node.to_view_time(node.symptoms.error_lines.get(&id)?.since))
}

/// A worker whose last line is an error or a warning. It may be idle, or the part of it that works may have ended.
fn idle_worker(service: &Measurements<'_>, id: ReplicaId) -> Option<Symptom> {
    let node = NodeSymptoms::of(service.view, service.placements.get(&id)?.node)?;
    let since = node.to_view_time(*node.symptoms.idle_since.get(&id)?);
    if service.spec.port.is_some() || service.last_exit_at(id).is_some_and(|at| at + DURATION_MIN > since) {
        return None;
    }
    if has_reconnected(service, node, id, since) {
        return None;
    }

    let name = service.name;
    let cause = format!("replica {id} has logged nothing since an error, so it may have stopped working");
    let fix = format!("orca restart {name}");
    let symptom = Symptom::warning(SymptomKind::ErrorLines, since, cause, fix);
    Some(Symptom { replica: Some(id), ..symptom }.if_confirmed_by(Confirmation::Halt))
}

/// Whether a worker is connected to a service of its project that restarted at the time of its last error. It has then
/// opened that connection since, although it has not logged this.
fn has_reconnected(service: &Measurements<'_>, node: NodeSymptoms<'_>, id: ReplicaId, error_at: Timestamp) -> bool {
    let view = service.view;
    let Some(ports) = node.symptoms.idle_connections.get(&id) else { return false };
    let Some(worker) = view.inventory.replica(node.id, id) else { return false };

    // A server that started together with the worker proves nothing about an error after the first connection.
    let restart_period =
        (error_at - REPLACEMENT_OVERLAP).max(worker.since + DURATION_MIN)..=error_at + RECONNECT_PERIOD;
    let in_project = view.state.placements.iter().filter(|(_, other)| other.service.project == service.name.project);
    in_project.filter_map(|(id, other)| view.inventory.replica(other.node, *id)).any(|server| {
        restart_period.contains(&server.since) && server.address.is_some_and(|address| ports.contains(&address.port()))
    })
}

/// The replicas whose series is long enough and has not ended.
fn current_series(service: &Measurements<'_>, level: Level) -> Vec<(ReplicaId, ErrorLines)> {
    service.placements.keys().filter_map(|id| Some((*id, replica_series(service, *id, level)?))).collect()
}

fn replica_series(service: &Measurements<'_>, id: ReplicaId, level: Level) -> Option<ErrorLines> {
    let node = NodeSymptoms::of(service.view, service.placements.get(&id)?.node)?;
    let lines = match level {
        Level::Errors => node.symptoms.error_lines.get(&id)?,
        Level::Warnings => node.symptoms.warning_lines.get(&id)?,
    };
    let [since, first, last] = [lines.since, lines.first, lines.last].map(|at| node.to_view_time(at));

    let started_at = service.last_exit_at(id).unwrap_or_default();
    let pause_max = mean_interval(first, last, lines.counts.errors).saturating_mul(4).max(PAUSE_MIN);
    let is_current = lines.counts.errors >= ERRORS_MIN
        && last.since(first.max(started_at)) >= DURATION_MIN
        && service.view.now.since(last) <= pause_max;
    is_current.then_some(ErrorLines { since: since.max(started_at), first, last, ..*lines })
}

fn role(service: &Measurements<'_>) -> Role {
    let now = service.view.now;
    if service.last_success_at().is_some_and(|at| now.since(at) < SUCCESS_VALIDITY) {
        Role::Serving
    } else if service.requests.records().any(|request| now.since(request.at) < SUCCESS_VALIDITY) {
        Role::Requested
    } else if service.spec.port.is_some() && service.spec.routes.is_empty() {
        Role::Internal
    } else {
        Role::Worker
    }
}

fn is_symptom(service: &Measurements<'_>, lines: &ErrorLines) -> bool {
    let counts = lines.counts;
    let has_system_errors = is_frequent(counts.system_errors, counts.lines, NOTABLE_PERCENT_MIN);
    let has_new_system_errors = has_system_errors && lines.clean_secs > 0;

    match role(service) {
        Role::Serving => has_new_system_errors || quieter_revision(service, lines).is_some(),
        Role::Requested | Role::Internal => has_system_errors,
        Role::Worker => {
            has_new_system_errors
                || is_frequent(counts.system_errors, counts.lines, FREQUENT_PERCENT_MIN)
                || is_frequent(counts.errors, counts.lines, DOMINANT_PERCENT_MIN)
                || quieter_revision(service, lines).is_some()
        }
    }
}

/// The less is known about the reasons for the lines, the more kinds of them confirm a suspicion.
fn confirmation(service: &Measurements<'_>, lines: &ErrorLines) -> Confirmation {
    let counts = lines.counts;
    let (failures, client_errors) = unsuccessful_requests(service, lines);

    match role(service) {
        Role::Serving | Role::Requested if is_explained(lines, failures) => Confirmation::Limit,
        Role::Serving | Role::Requested if is_explained(lines, client_errors) => Confirmation::Fault,
        Role::Serving | Role::Requested => Confirmation::Bug,
        Role::Worker if is_frequent(counts.errors, counts.lines, FREQUENT_PERCENT_MIN) => Confirmation::AnyFailure,
        Role::Worker if is_frequent(counts.errors, counts.lines, NOTABLE_PERCENT_MIN) => Confirmation::Bug,
        Role::Internal if is_continuous(lines) => Confirmation::Exception,
        Role::Internal | Role::Worker => Confirmation::Limit,
    }
}

/// A back end without an access log may print nothing but a rare exception, so the share of errors is not enough.
fn is_continuous(lines: &ErrorLines) -> bool {
    is_frequent(lines.counts.errors, lines.counts.lines, NOTABLE_PERCENT_MIN)
        && mean_interval(lines.first, lines.last, lines.counts.errors) <= CONTINUOUS_INTERVAL_MAX
}

/// The numbers of failures and of client errors during the series.
fn unsuccessful_requests(service: &Measurements<'_>, lines: &ErrorLines) -> (u64, u64) {
    let mut latest = RequestCounts::default();
    for request in service.requests.records().filter(|request| request.at >= lines.since) {
        latest.record(request);
    }

    let minute = &service.requests.last_minute;
    (minute.failures.max(latest.failures), minute.client_errors().max(latest.client_errors()))
}

/// Whether this many requests account for the lines. Other rules judge those requests.
fn is_explained(lines: &ErrorLines, requests: u64) -> bool {
    requests.saturating_mul(LINES_PER_REQUEST_MAX) >= lines.counts.errors
}

/// The previous revision, if it did its work with far fewer errors.
fn quieter_revision(service: &Measurements<'_>, lines: &ErrorLines) -> Option<RevisionLines> {
    let counts = lines.counts;
    let previous = lines.previous.filter(|previous| previous.observed_secs >= DURATION_MIN.as_secs())?;
    let has_worked = previous.counts.lines >= ERRORS_MIN.saturating_mul(2)
        || service.totals.get(&previous.revision).is_some_and(|total| total.successes >= ERRORS_MIN);

    let (failures, client_errors) = unsuccessful_requests(service, lines);
    let period_secs = lines.last.since(lines.first).as_secs();
    let usual_errors = previous.counts.errors.saturating_mul(period_secs) / previous.observed_secs;
    let has_increased = usual_errors.saturating_mul(INCREASE_MIN) < counts.errors
        && is_frequent(counts.errors, counts.lines, NOTABLE_PERCENT_MIN)
        && !is_explained(lines, failures.saturating_add(client_errors));

    // Errors that started long after the update have another cause.
    let updated_at = service.placements.values().map(|placement| placement.since).max()?;
    let is_since_update = lines.since.since(updated_at) < PAUSE_MIN.saturating_mul(2);
    (has_worked && has_increased && is_since_update).then_some(previous)
}

fn describe(service: &Measurements<'_>, affected: &[(ReplicaId, ErrorLines)], level: Level) -> Option<Symptom> {
    let (id, lines) = *affected.iter().max_by_key(|(_, lines)| lines.counts.errors)?;
    let is_only_one = affected.len() == 1 && service.placements.len() > 1;
    let (subject, source) = match is_only_one {
        true => (format!("replica {id}"), format!("{}/{id}", service.name)),
        false => ("it".to_owned(), service.name.to_string()),
    };

    let kind = match level {
        Level::Errors => "errors",
        Level::Warnings => "errors or warnings",
    };
    let [errors, total] = [lines.counts.errors, lines.counts.lines].map(format_thousands);
    let cause = format!("{subject} logs {kind} continuously: {errors} of its last {total} lines");
    let fix = format!("read its log: orca logs {source} --tail 50");
    let mut symptom = Symptom::warning(SymptomKind::ErrorLines, lines.since, cause, fix);
    symptom.replica = is_only_one.then_some(id);

    if lines.clean_secs > 0 && lines.counts.system_errors > 0 {
        let clean_time = age(Duration::from_secs(lines.clean_secs));
        symptom.evidence.push(format!("it had run for {clean_time} without such errors"));
    }
    if let Some(previous) = quieter_revision(service, &lines) {
        let [errors, total] = [previous.counts.errors, previous.counts.lines].map(format_thousands);
        symptom.evidence.push(format!("with {}, {errors} of {total} lines were errors", previous.revision));
        symptom.introduced_by = service.placements.get(&id).map(|placement| placement.revision);
    }
    Some(symptom)
}

fn is_frequent(errors: u64, lines: u64, percent_min: u64) -> bool {
    errors >= ERRORS_MIN && errors.saturating_mul(100) >= lines.saturating_mul(percent_min)
}
