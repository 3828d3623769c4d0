//! Single paths that fail, are slow, or were lost in an update, while the service as a whole looks healthy.

use std::cmp::Reverse;
use std::time::Duration;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::report::requests::{Endpoint, PathProblems, RequestKind, RequestRecord, SLOW_WAIT_MIN};

use super::finding::{Confirmation, Symptom, SymptomKind};
use super::latency::{may_take_long, may_wait, wait_text};
use super::measurements::Measurements;
use super::statuses::advice;
use super::tally::{has_recovered, is_from_scanner, is_recent, mean_interval};

/// Fewer affected requests may be one user's retries.
const AFFECTED_MIN: u64 = 5;
/// The same for a path that has less than 1 % of the service's requests.
const RARE_AFFECTED_MIN: u64 = 20;
/// The fewest quick responses that show that a path does not wait by design.
const QUICK_BEFORE_MIN: u64 = 5;
/// The mean wait from which a path that was never quick is reported.
const ALWAYS_SLOW_WAIT_MIN: Duration = Duration::from_secs(3);
/// A client that waits this long for a GET request, again and again, is probably polling.
const POLL_WAIT_MIN: Duration = Duration::from_secs(15);

/// The symptoms and suspicions of single paths, those with the most affected requests first.
pub(super) fn judge(service: &Measurements<'_>) -> Vec<Symptom> {
    let mut symptoms = Vec::new();
    for path in &merge_nodes(&service.paths) {
        let symptom = failing(service, path)
            .or_else(|| lost(service, path))
            .or_else(|| abandoned(service, path))
            .or_else(|| slow(service, path));
        symptoms.extend(symptom.map(|symptom| Symptom { paths: vec![path.path.to_string()], ..symptom }));
    }
    symptoms
}

/// Keeps the first symptom of each kind, with the others as its evidence.
pub(super) fn combine(symptoms: impl Iterator<Item = Symptom>) -> impl Iterator<Item = Symptom> {
    let mut by_kind: SortedMap<SymptomKind, Symptom> = SortedMap::new();
    for symptom in symptoms {
        match by_kind.get_mut(&symptom.kind) {
            Some(worst) if symptom.paths.iter().all(|path| worst.paths.contains(path)) => {}
            Some(worst) => {
                worst.evidence.push(symptom.cause);
                worst.paths.extend(symptom.paths);
            }
            None => _ = by_kind.insert(symptom.kind, symptom),
        }
    }
    by_kind.into_values()
}

/// One entry for each endpoint that users request, those with the most failures and requests first.
pub(super) fn merge_nodes(paths: &[PathProblems]) -> Vec<PathProblems> {
    let mut merged: SortedMap<Endpoint, PathProblems> = SortedMap::new();
    for path in paths.iter().filter(|path| !is_from_scanner(path.path, path.counts.status)) {
        merged.entry(path.endpoint()).and_modify(|known| merge(known, path)).or_insert(*path);
    }

    let mut paths: Vec<PathProblems> = merged.into_values().collect();
    paths.stable_sort_by_key(|path| Reverse((path.counts.failures, path.counts.requests)));
    paths
}

/// `5 of the last 6 requests for /cart`.
pub(super) fn share_text(path: &PathProblems, affected: u64) -> String {
    let requests = match path.kind {
        RequestKind::Read => "requests",
        RequestKind::Write => "write requests (such as POST)",
        RequestKind::Upgrade => "WebSocket handshakes",
    };
    format!("{affected} of the last {} {requests} for {}", path.counts.requests, path.path)
}

/// A node at which an endpoint has had no problem does not report it, but its latest requests show a success.
pub(super) fn has_recent_success(service: &Measurements<'_>, path: &PathProblems) -> bool {
    service.requests.records().any(|request| request.endpoint() == path.endpoint() && request.is_success())
}

fn merge(known: &mut PathProblems, other: &PathProblems) {
    known.counts.add(&other.counts);
    known.since = known.since.min(other.since);
    known.first = known.first.min(other.first);
    known.quick_before = known.quick_before.saturating_add(other.quick_before);
    known.served = known.served.saturating_add(other.served);
    known.is_lost &= other.is_lost;
    if other.last > known.last {
        known.last = other.last;
        known.requests_after = other.requests_after;
    }
}

fn failing(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    if !is_current(service, path, counts.failures, RequestRecord::is_failure) {
        return None;
    }

    let effect = match counts.status {
        ..500 => "ended with an incomplete response".to_owned(),
        status => format!("failed with status {status}"),
    };
    let cause = format!("{} {effect}", share_text(path, counts.failures));
    let fix = format!("read its log: orca logs {} --tail 50", service.name);
    let introduced_by = path.is_lost.then_some(path.revision);
    let symptom = Symptom::warning(SymptomKind::FailingPath, path.since, cause, fix);
    Some(Symptom { introduced_by, has_never_worked: path.served == 0, ..symptom })
}

fn lost(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    // The first callers after an update may lack credentials, or request IDs that do not exist.
    let has_id = path.path.as_str().contains('*') && matches!(counts.status, 404 | 410);
    let is_ambiguous = has_id || matches!(counts.status, 401 | 407) && counts.with_credentials == 0;
    if !path.is_lost
        || is_ambiguous
        || has_recent_success(service, path)
        || !is_current(service, path, counts.client_errors, RequestRecord::is_client_error)
    {
        return None;
    }

    let cause = format!(
        "{} got status {}, although the previous revision served that path",
        share_text(path, counts.client_errors),
        counts.status
    );
    let fix = match counts.status {
        404 | 410 if !path.path.is_asset() => "restore the path, or update the clients that request it".to_owned(),
        _ => rejection_fix(path).to_owned(),
    };
    let symptom = Symptom::warning(SymptomKind::ClientErrors, path.since, cause, fix);
    Some(Symptom { introduced_by: Some(path.revision), has_never_worked: true, ..symptom })
}

/// The fix for an endpoint whose requests get a client error.
pub(super) fn rejection_fix(path: &PathProblems) -> &'static str {
    match (path.kind, path.counts.status) {
        (RequestKind::Upgrade, 401 | 403) => "add its domain to the origins from which it accepts WebSockets",
        (RequestKind::Upgrade, _) => {
            "install the server's WebSocket support; a proxy inside the container must forward the Upgrade and \
             Connection headers over HTTP/1.1"
        }
        (RequestKind::Write, 403 | 419) => {
            "if its CSRF check rejects them, add its public URL to the trusted origins, and make it trust \
             X-Forwarded-Proto"
        }
        (RequestKind::Read, 404) if path.path.is_asset() => {
            "check that the image has its static files and serves them, and that their base path matches the route"
        }
        // A host that is not allowed would fail on every path.
        (RequestKind::Read | RequestKind::Write, 400 | 422) => {
            "check what clients send to this path, and what the application accepts there"
        }
        (RequestKind::Read | RequestKind::Write, status) => advice(status),
    }
}

fn abandoned(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let count = path.counts.abandoned;
    if may_wait(path.path) || !is_current(service, path, count, |request| request.is_abandoned) {
        return None;
    }

    let cause = format!("clients gave up on {} while they waited for a response", share_text(path, count));
    let symptom = Symptom::warning(SymptomKind::Abandoned, path.since, cause, wait_fix(service));
    Some(Symptom { has_never_worked: path.quick_before == 0, ..symptom })
}

fn slow(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    if !is_current(service, path, counts.slow, RequestRecord::is_slow) {
        return None;
    }

    let share = share_text(path, counts.slow);
    let mean_wait = Duration::from_millis(counts.slow_wait_ms / counts.slow.max(1)).max(SLOW_WAIT_MIN);
    let cause = format!("{share} waited about {} for a response", wait_text(mean_wait));
    let mut symptom = Symptom::warning(SymptomKind::Slow, path.since, cause, wait_fix(service));
    if path.quick_before >= QUICK_BEFORE_MIN {
        symptom.cause += ", although that path used to be quick";
        return Some(symptom);
    }

    symptom.has_never_worked = true;
    let may_be_poll = path.kind == RequestKind::Read && mean_wait >= POLL_WAIT_MIN;
    let may_be_intended = may_be_poll || may_take_long(path.path) || mean_wait < ALWAYS_SLOW_WAIT_MIN;
    Some(if may_be_intended { symptom.if_confirmed_by(Confirmation::Fault) } else { symptom })
}

fn wait_fix(service: &Measurements<'_>) -> String {
    format!("find out what it waits for: orca logs {} --tail 50", service.name)
}

/// Whether most requests for the path are affected, and still are.
pub(super) fn is_current(
    service: &Measurements<'_>,
    path: &PathProblems,
    affected: u64,
    is_affected: fn(&RequestRecord) -> bool,
) -> bool {
    let is_rare = affected < service.requests.last_minute.requests / 100;
    let affected_min = if is_rare { RARE_AFFECTED_MIN } else { AFFECTED_MIN };

    // A node at which the path has had no problem does not report it, but its latest requests show a recovery.
    let latest = service.requests.records().rev().filter(|request| request.endpoint() == path.endpoint());
    let clean_run = path.requests_after.max(latest.take_while(|request| !is_affected(request)).count() as u64);

    affected >= affected_min
        && affected >= path.counts.requests.div_ceil(2)
        && !has_recovered(affected, path.counts.requests.saturating_sub(clean_run), clean_run)
        && is_recent(path.last, mean_interval(path.first, path.last, affected), service.view.now)
}
