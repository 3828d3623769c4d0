//! Requests that end with a 5xx status or an incomplete response.

use orca_model::human::{format_percent, format_thousands};
use orca_model::id::ServiceName;
use orca_model::report::requests::{RequestCounts, RequestRecord};
use orca_model::spec::Service;

use super::finding::{Symptom, SymptomKind};
use super::measurements::{Measurements, RevisionChange, Subject};
use super::tally::{Tally, has_recovered, is_from_user};
use orca_model::keys::Keys;

/// The fewest failures per minute, and their least percentage, that are reported for a busy service.
pub(super) const FAILURES_MIN: u64 = 10;
pub(super) const PERCENT_MIN: u64 = 5;
/// The same for a service with little traffic.
const INTERMITTENT_FAILURES_MIN: u64 = 5;
const INTERMITTENT_PERCENT_MIN: u64 = 8;
/// The percentage if the previous revision had far fewer failures.
const REGRESSION_PERCENT_MIN: u64 = 2;
/// A revision with fewer requests is no basis for a comparison.
const COMPARISON_REQUESTS_MIN: u64 = 3;
/// This many consecutive empty pages are reported.
const EMPTY_RUN_MIN: usize = 6;
/// This many consecutive failures are an outage.
const OUTAGE_RUN_MIN: usize = 5;

pub(super) fn judge(subject: &Subject<'_>) -> Option<Symptom> {
    let window = subject.window;
    let minute = &window.last_minute;
    let considered = window.records().filter(|request| request.status.is_some() && !request.is_client_error());
    let requests: Vec<&RequestRecord> = considered.filter(|request| is_from_user(request)).collect();
    let tally = Tally::new(&requests, RequestRecord::is_failure);

    let is_in_latest = tally.as_ref().is_some_and(|tally| is_current(subject, tally));
    let is_busy = is_frequent_in_minute(subject, tally.as_ref(), is_in_latest);
    let mut symptom = match &tally {
        _ if is_busy => {
            let share = format!("{} of its {}", format_thousands(minute.failures), format_thousands(minute.requests));
            let is_critical = is_majority(minute) || tally.as_ref().is_some_and(is_outage);
            describe(subject, format!("{share} requests in the last minute"), tally.as_ref()).critical_if(is_critical)
        }
        Some(tally) if is_in_latest => describe(subject, tally.share_text(), Some(tally)).critical_if(is_outage(tally)),
        Some(_) | None => return None,
    };

    let (failures, total) = match &tally {
        Some(tally) if !is_busy => (tally.count() as u64, tally.total as u64),
        Some(_) | None => (minute.failures, minute.requests),
    };
    if let Some(change) = regression(subject, failures as f64 / total as f64) {
        let before = change.previous_total;
        let share = format_percent(before.failures, before.requests);
        let requests = format_thousands(before.requests);
        symptom.evidence.push(format!("with {}, {share} of {requests} requests failed", change.previous));
        symptom.introduced_by = Some(change.current);
    }
    Some(symptom)
}

/// Pages without content, as when a web server does not pass the script to PHP. Other paths may be empty by design.
pub(super) fn judge_empty(subject: &Subject<'_>) -> Option<Symptom> {
    let pages = subject.window.records().filter(|request| request.is_success() && is_page(request));
    let requests: Vec<&RequestRecord> = pages.collect();
    let tally = Tally::new(&requests, |request| request.is_empty)?;
    if tally.affected_run < EMPTY_RUN_MIN || !tally.is_recent(None, subject.service.view.now) {
        return None;
    }

    let cause = format!("{} for pages got status 200 and an empty body", tally.share_text());
    let fix = format!(
        "read its log: orca logs {} --tail 50; for PHP, check that the web server passes SCRIPT_FILENAME",
        subject.log_source
    );
    let mut symptom = Symptom::warning(SymptomKind::ServerErrors, tally.first_at(), cause, fix);
    symptom.paths = tally.path_names();
    symptom.evidence.push(tally.path_evidence());
    symptom.has_never_worked = tally.count() == tally.total;
    // The root of an API may be empty by design.
    Some(symptom.critical_if(tally.paths().len() > 1))
}

fn is_page(request: &RequestRecord) -> bool {
    let path = request.path.as_str();
    !request.is_write && (request.path.is_root() || path.ends_with(".php") || path.ends_with(".html"))
}

/// Requests that found no replica that accepts connections, although one is ready.
pub(super) fn judge_unserved(service: &Measurements<'_>) -> Option<Symptom> {
    let minute = &service.unserved.last_minute;
    let oldest = service.unserved.records().next()?.at;
    let mut window = service.requests.clone();
    window.latest.retain(|(_, request)| request.is_success());
    window.add(&service.unserved);

    let requests: Vec<&RequestRecord> = window.records().collect();
    let tally = Tally::new(&requests, |request| !request.is_success());
    let total = service.requests.last_minute.requests.saturating_add(minute.requests);
    let is_most_of_minute = minute.requests >= total.div_ceil(2);

    let share = match &tally {
        _ if is_frequent(minute.requests, total, PERCENT_MIN)
            && !has_recovered(minute.requests, total, tally.as_ref().map_or(requests.len(), clean_run) as u64) =>
        {
            format!("{} of its {total} requests in the last minute", minute.requests)
        }
        // The cause is outside the replica and may be gone without a sign, so the symptom expires as after a success.
        Some(tally)
            if tally.is_significant(is_most_of_minute)
                && !tally.has_recovered()
                && tally.is_recent(Some(service.view.now), service.view.now) =>
        {
            tally.share_text()
        }
        Some(_) | None => return None,
    };

    let since = service.unserved.failing_since.unwrap_or(oldest);
    let fix = format!("check that it listens on its `port`, and read its log: orca logs {} --tail 50", service.name);
    let symptom = Symptom::warning(SymptomKind::Unreachable, since, format!("{share} reached no replica"), fix);
    let nodes = service.unserved.entry_nodes(|_| true);
    let names: Vec<String> = nodes.iter().map(|node| service.view.state.node_name(*node)).collect();
    let evidence = vec![format!("they entered through {}", names.join(", "))];
    Some(Symptom { nodes, evidence, ..symptom }.critical_if(tally.as_ref().is_some_and(is_outage)))
}

pub(super) fn is_frequent(failures: u64, total: u64, percent_min: u64) -> bool {
    failures >= FAILURES_MIN && failures.saturating_mul(100) >= total.saturating_mul(percent_min)
}

fn is_frequent_in_minute(subject: &Subject<'_>, tally: Option<&Tally<'_>>, is_in_latest: bool) -> bool {
    let minute = &subject.window.last_minute;
    let is_regression = regression(subject, failure_share(minute)).is_some();
    let percent_min = if is_regression { REGRESSION_PERCENT_MIN } else { PERCENT_MIN };

    let successes = tally.map_or(subject.window.latest.len(), clean_run) as u64;
    let is_short_burst = tally.is_some_and(|tally| tally.has_recovered() && tally.count() as u64 >= minute.failures);
    let is_intermittent = !is_in_latest
        && tally.is_some()
        && minute.failures >= INTERMITTENT_FAILURES_MIN
        && minute.failures.saturating_mul(100) >= minute.requests.saturating_mul(INTERMITTENT_PERCENT_MIN);

    (is_intermittent || is_frequent(minute.failures, minute.requests, percent_min))
        && !has_recovered(minute.failures, minute.requests, successes)
        && !is_short_burst
}

fn is_current(subject: &Subject<'_>, tally: &Tally<'_>) -> bool {
    let service = subject.service;
    tally.is_significant(is_majority(&subject.window.last_minute))
        && !tally.has_recovered()
        && tally.is_recent(service.last_success_at(), service.view.now)
}

fn describe(subject: &Subject<'_>, share: String, tally: Option<&Tally<'_>>) -> Symptom {
    let window = subject.window;
    let status = tally.and_then(Tally::main_status);
    let effect = match status {
        None => "failed".to_owned(),
        Some((..500, _)) => "ended with an incomplete response".to_owned(),
        Some((status, true)) => format!("failed with status {status}"),
        Some((status, false)) => format!("failed, most with status {status}"),
    };

    let logs = format!("orca logs {} --tail 50", subject.log_source);
    let Measurements { view, name, spec, .. } = subject.service;
    let (kind, fix) = match status {
        Some((504, _)) if spec.is_module() => {
            (SymptomKind::Timeouts, format!("if its work needs that long, raise `timeout_secs`; its log: {logs}"))
        }
        Some((504, _)) => (SymptomKind::Timeouts, timeout_fix(Keys::of(view.state, name), name, spec)),
        Some(_) | None => (SymptomKind::ServerErrors, format!("read its log: {logs}")),
    };

    let since = window.failing_since.unwrap_or(subject.service.view.now);
    let mut symptom = Symptom::warning(kind, since, format!("{share} {effect}"), fix);
    symptom.has_never_worked = subject.total.successes == 0;
    symptom.nodes = window.entry_nodes(RequestRecord::is_failure);
    symptom.paths = tally.map(Tally::path_names).unwrap_or_default();
    symptom.evidence.extend(tally.map(Tally::path_evidence));
    if window.last_minute.abandoned > 0 {
        let abandoned = format_thousands(window.last_minute.abandoned);
        symptom.evidence.push(format!("clients abandoned {abandoned} of the requests of the last minute"));
    }
    symptom
}

/// The change of revision, if the current one has always failed at about this rate and the previous one did not.
fn regression<'a>(subject: &Subject<'a>, share: f64) -> Option<RevisionChange<'a>> {
    subject.change.filter(|change| {
        let before = change.previous_total;
        // The previous revision must have had enough requests to show failures at this rate.
        before.requests as f64 * share >= COMPARISON_REQUESTS_MIN as f64
            && failure_share(before) * 10.0 < share
            && failure_share(&subject.total) * 2.0 >= share
    })
}

fn failure_share(counts: &RequestCounts) -> f64 {
    counts.failures as f64 / counts.requests.max(1) as f64
}

fn is_majority(counts: &RequestCounts) -> bool {
    counts.failures >= counts.requests.saturating_sub(counts.client_errors()).div_ceil(2)
}

fn is_outage(tally: &Tally<'_>) -> bool {
    tally.is_majority() || tally.affected_run >= OUTAGE_RUN_MIN
}

fn clean_run(tally: &Tally<'_>) -> usize {
    tally.clean_run
}

/// The next step for responses that exceed their timeout. A longer timeout does not help a deadlocked process, which
/// the default probe does not detect, because the kernel still accepts its connections.
pub fn timeout_fix(keys: &Keys, name: &ServiceName, spec: &Service) -> String {
    let prevention = match spec.liveness {
        Some(_) => format!("make {} request a path that hangs with the others", keys.liveness),
        None => "set `health` to a path that hangs with the others".to_owned(),
    };
    format!(
        "if it is blocked, run `orca restart {name}`, and {prevention}, so that Orca restarts it automatically; if it \
         is only slow, raise `response_timeout_secs`"
    )
}
