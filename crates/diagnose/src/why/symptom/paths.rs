//! Single paths that fail, have become slow, or were lost in an update, while the service as a whole looks healthy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use orca_model::report::requests::{PathProblems, RequestPath, RequestRecord, SLOW_WAIT_MIN};

use super::finding::{Symptom, SymptomKind};
use super::measurements::Measurements;
use super::tally::{has_recovered, is_guessed, is_recent, mean_interval};

/// Fewer affected requests may be one user's retries.
const AFFECTED_MIN: u64 = 5;
/// The same for a path that has less than 1 % of the service's requests.
const RARE_AFFECTED_MIN: u64 = 20;
/// The fewest quick responses that show that a path does not wait by design.
const QUICK_BEFORE_MIN: u64 = 10;

/// The symptoms of single paths, those with the most affected requests first.
pub(super) fn judge(service: &Measurements<'_>) -> Vec<Symptom> {
    let mut merged: BTreeMap<RequestPath, PathProblems> = BTreeMap::new();
    for path in service.paths.iter().filter(|path| !is_guessed(path.path)) {
        merged.entry(path.path).and_modify(|known| merge(known, path)).or_insert(*path);
    }

    let mut paths: Vec<PathProblems> = merged.into_values().collect();
    paths.sort_by_key(|path| Reverse((path.counts.failures, path.counts.requests)));
    let symptoms = paths.iter().filter_map(|path| {
        let symptom = failing(service, path).or_else(|| lost(service, path)).or_else(|| slow(service, path))?;
        Some(Symptom { paths: vec![path.path.to_string()], ..symptom })
    });

    let mut by_kind: BTreeMap<SymptomKind, Symptom> = BTreeMap::new();
    for symptom in symptoms {
        if let Some(worst) = by_kind.get_mut(&symptom.kind) {
            worst.evidence.push(symptom.cause);
            worst.paths.extend(symptom.paths);
        } else {
            by_kind.insert(symptom.kind, symptom);
        }
    }
    by_kind.into_values().collect()
}

fn merge(known: &mut PathProblems, other: &PathProblems) {
    known.counts.add(&other.counts);
    known.since = known.since.min(other.since);
    known.first = known.first.min(other.first);
    known.quick_before = known.quick_before.saturating_add(other.quick_before);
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
    let cause = format!("{} of the last {} requests for {} {effect}", counts.failures, counts.requests, path.path);
    let fix = format!("read its log: orca logs {} --tail 50", service.name);
    let introduced_by = path.is_lost.then_some(path.revision);
    Some(Symptom { introduced_by, ..Symptom::warning(SymptomKind::FailingPath, path.since, cause, fix) })
}

fn lost(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    // The first callers after an update may lack credentials, or request IDs that do not exist.
    let is_ambiguous = matches!(counts.status, 401 | 407) || path.path.as_str().contains('*');
    let has_success = service.requests.records().any(|request| request.path == path.path && request.is_success());
    if !path.is_lost
        || is_ambiguous
        || has_success
        || !is_current(service, path, counts.client_errors, RequestRecord::is_client_error)
    {
        return None;
    }

    let cause = format!(
        "{} of the last {} requests for {} got status {}, although the previous revision served that path",
        counts.client_errors, counts.requests, path.path, counts.status
    );
    let fix = "restore the path, or update the clients that request it".to_owned();
    let symptom = Symptom::warning(SymptomKind::ClientErrors, path.since, cause, fix);
    Some(Symptom { introduced_by: Some(path.revision), ..symptom })
}

fn slow(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    if path.quick_before < QUICK_BEFORE_MIN || !is_current(service, path, counts.slow, RequestRecord::is_slow) {
        return None;
    }

    let cause = format!(
        "{} of the last {} requests for {} waited at least {} s for a response, although that path used to be quick",
        counts.slow,
        counts.requests,
        path.path,
        SLOW_WAIT_MIN.as_secs()
    );
    let fix = format!("find out what it waits for: orca logs {} --tail 50", service.name);
    Some(Symptom::warning(SymptomKind::Slow, path.since, cause, fix))
}

/// Whether most requests for the path are affected, and still are.
fn is_current(
    service: &Measurements<'_>,
    path: &PathProblems,
    affected: u64,
    is_affected: fn(&RequestRecord) -> bool,
) -> bool {
    let is_rare = affected < service.requests.last_minute.requests / 100;
    let affected_min = if is_rare { RARE_AFFECTED_MIN } else { AFFECTED_MIN };

    // A node at which the path has had no problem does not report it, but its latest requests show a recovery.
    let latest = service.requests.records().rev().filter(|request| request.path == path.path);
    let clean_run = path.requests_after.max(latest.take_while(|request| !is_affected(request)).count() as u64);

    affected >= affected_min
        && affected >= path.counts.requests.div_ceil(2)
        && !has_recovered(affected, path.counts.requests.saturating_sub(clean_run), clean_run)
        && is_recent(path.last, mean_interval(path.first, path.last, affected), service.view.now)
}
