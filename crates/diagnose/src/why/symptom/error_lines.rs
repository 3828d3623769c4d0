//! Replicas that log errors continuously. Servers log their clients' mistakes as errors, so the rate alone is a symptom
//! only where no better measure exists, or where the lines name a failure of a dependency or of the system.

use std::time::Duration;

use orca_model::human::{age, format_thousands};
use orca_model::id::ReplicaId;
use orca_model::report::error_lines::ErrorLines;

use super::finding::{Symptom, SymptomKind};
use super::measurements::{Measurements, NodeSymptoms};
use super::tally::mean_interval;

const ERRORS_MIN: u64 = 5;
/// A shorter series is one event, such as a stack trace or the wait for a database that starts.
const DURATION_MIN: Duration = Duration::from_secs(15);
/// A series has ended after this long without an error, or after four of its usual intervals if those are longer.
const PAUSE_MIN: Duration = Duration::from_secs(30);
/// The least percentages of all lines.
const SYSTEM_ERROR_PERCENT_MIN: u64 = 10;
const ERROR_PERCENT_MIN: u64 = 30;
/// How long a successful request shows that the service does its work.
const SUCCESS_VALIDITY: Duration = Duration::from_secs(60 * 60);

pub(super) fn judge(service: &Measurements<'_>) -> Option<Symptom> {
    let current = service.placements.keys().filter_map(|id| Some((*id, current_series(service, *id)?)));
    let affected: Vec<(ReplicaId, ErrorLines)> = current.filter(|(_, lines)| is_symptom(service, lines)).collect();
    let (id, lines) = *affected.iter().max_by_key(|(_, lines)| lines.counts.errors)?;

    let is_only_one = affected.len() == 1 && service.placements.len() > 1;
    let (subject, source) = match is_only_one {
        true => (format!("replica {id}"), format!("{}/{id}", service.name)),
        false => ("it".to_owned(), service.name.to_string()),
    };

    let [errors, total] = [lines.counts.errors, lines.counts.lines].map(format_thousands);
    let cause = format!("{subject} logs errors continuously: {errors} of its last {total} lines");
    let fix = format!("read its log: orca logs {source} --tail 50");
    let mut symptom = Symptom::warning(SymptomKind::ErrorLines, lines.since, cause, fix);
    symptom.replica = is_only_one.then_some(id);
    if lines.clean_secs > 0 && lines.counts.system_errors > 0 {
        let clean_time = age(Duration::from_secs(lines.clean_secs));
        symptom.evidence.push(format!("it had run for {clean_time} without such errors"));
    }
    Some(symptom)
}

/// The replica's series of errors, if it is long enough and has not ended.
fn current_series(service: &Measurements<'_>, id: ReplicaId) -> Option<ErrorLines> {
    let node = NodeSymptoms::of(service.view, service.placements.get(&id)?.node)?;
    let lines = node.symptoms.error_lines.get(&id)?;
    let [since, first, last] = [lines.since, lines.first, lines.last].map(|at| node.to_view_time(at));

    let started_at = service.last_exit_at(id).unwrap_or_default();
    let pause_max = mean_interval(first, last, lines.counts.errors).saturating_mul(4).max(PAUSE_MIN);
    let is_current = last.since(first.max(started_at)) >= DURATION_MIN && service.view.now.since(last) <= pause_max;
    is_current.then_some(ErrorLines { since: since.max(started_at), first, last, ..*lines })
}

fn is_symptom(service: &Measurements<'_>, lines: &ErrorLines) -> bool {
    let counts = lines.counts;
    let has_system_errors = is_frequent(counts.system_errors, counts.lines, SYSTEM_ERROR_PERCENT_MIN);

    let has_requests = service.requests.records().any(|request| service.view.now.since(request.at) < SUCCESS_VALIDITY);
    let is_serving = service.last_success_at().is_some_and(|at| service.view.now.since(at) < SUCCESS_VALIDITY);
    if is_serving {
        // A dependency that has always been missing is evidently optional.
        return has_system_errors && lines.clean_secs > 0;
    }

    // The clients of a database are not visible here, and neither is the share of their queries that it rejects.
    let has_unseen_clients = service.spec.port.is_some() && service.spec.routes.is_empty();
    has_system_errors
        || (!has_requests && !has_unseen_clients && is_frequent(counts.errors, counts.lines, ERROR_PERCENT_MIN))
}

fn is_frequent(errors: u64, lines: u64, percent_min: u64) -> bool {
    errors >= ERRORS_MIN && errors.saturating_mul(100) >= lines.saturating_mul(percent_min)
}
