//! Responses that start late, and clients that stop waiting for them. Some endpoints wait by design, such as long polls
//! and report generators. They are recognized by their names, or by being the exception: one or two paths of a service
//! that is otherwise quick.

use std::time::Duration;

use orca_model::collections::StableSort as _;
use orca_model::human::{format_thousands, latency};
use orca_model::report::requests::{QUICK_WAIT_MAX, RequestCounts, RequestPath, RequestRecord};
use orca_model::report::symptoms::Throttling;
use orca_model::report::traffic::Histogram;

use super::finding::{Symptom, SymptomKind};
use super::measurements::{COUNTING_PERIOD, NodeSymptoms, Subject};
use super::tally::{Tally, is_from_user};

/// A page that takes this long is slow whatever the service's past.
const PAGE_WAIT_MAX: Duration = Duration::from_secs(5);
/// A shorter wait is not reported, however quick the service used to be.
const NOTICEABLE_WAIT_MIN: Duration = Duration::from_secs(1);
/// A regression is a wait of this many times the usual one.
const SLOWDOWN_MIN: u32 = 5;
/// The fewest quick responses that are a basis for a comparison.
const COMPARISON_REQUESTS_MIN: u64 = 10;
/// Fewer abandoned or moderately slow requests may be those of one user.
const AFFECTED_MIN: usize = 5;
/// This many consecutive slow responses are unusual even for a service of which half the responses are slow.
const LONG_RUN_MIN: usize = 15;
const EXCEPTIONAL_PATHS_MAX: usize = 2;
/// The fewest moderately slow pages that are reported without a comparison.
const SLOW_PAGES_MIN: usize = 10;
/// Five seconds of scheduler periods. A quiet service runs in few of them.
const THROTTLED_PERIODS_MIN: u64 = 50;
/// The starts of the words in paths that wait for an event.
const WAITING_WORDS: &str =
    "notification message change next inbox queue receive dequeue feed hold long tail poll wait event update";
/// The same for paths whose work takes long.
const LENGTHY_WORDS: &str = "report export download generat render convert import upload backup batch bulk completion \
                             chat predict infer transcri pdf archive zip build analy";

pub(super) fn judge(subject: &Subject<'_>) -> Option<Symptom> {
    let timed = subject.window.records().filter(|request| request.wait_us.is_some());
    let considered = timed.filter(|request| !request.is_failure() && !request.is_client_error());
    let requests: Vec<&RequestRecord> = considered.filter(|request| is_from_user(request)).collect();

    let tally = very_slow(subject, &requests)
        .or_else(|| slower_than_before(subject, &requests))
        .or_else(|| mostly_slow(subject, &requests))
        .or_else(|| slow_while_throttled(subject, &requests))?;
    Some(describe(subject, &tally))
}

pub(super) fn is_delayed(request: &RequestRecord) -> bool {
    request.is_abandoned || request.wait() >= Some(NOTICEABLE_WAIT_MIN)
}

/// Whether the name of a path suggests a long poll.
pub(super) fn may_wait(path: RequestPath) -> bool {
    has_word(path, WAITING_WORDS)
}

/// Whether the name of a path suggests a long poll or lengthy work.
pub(super) fn may_take_long(path: RequestPath) -> bool {
    may_wait(path) || has_word(path, LENGTHY_WORDS)
}

fn has_word(path: RequestPath, starts: &str) -> bool {
    let path = path.as_str().to_ascii_lowercase();
    path.split(['/', '-', '_', '.']).any(|word| starts.split(' ').any(|start| word.starts_with(start)))
}

fn very_slow<'a>(subject: &Subject<'_>, requests: &[&'a RequestRecord]) -> Option<Tally<'a>> {
    let tally = Tally::new(requests, |request| request.is_abandoned || is_slow_page(request))?;
    let is_enough = tally.count() >= AFFECTED_MIN || tally.affected.iter().all(|request| is_slow_page(request));
    (is_enough && is_current(subject, requests, &tally)).then_some(tally)
}

fn is_slow_page(request: &RequestRecord) -> bool {
    !request.is_write && request.wait() >= Some(PAGE_WAIT_MAX)
}

fn slower_than_before<'a>(subject: &Subject<'_>, requests: &[&'a RequestRecord]) -> Option<Tally<'a>> {
    let tally = Tally::new(requests, is_delayed)?;
    let is_widespread = tally.count() >= AFFECTED_MIN && (tally.is_majority() || tally.affected_run >= AFFECTED_MIN);
    let is_regression = was_quicker(subject, &tally) || was_previous_revision_quicker(subject, &tally);
    (is_widespread && is_regression && is_current(subject, requests, &tally)).then_some(tally)
}

fn mostly_slow<'a>(subject: &Subject<'_>, requests: &[&'a RequestRecord]) -> Option<Tally<'a>> {
    let tally = Tally::new(requests, |request| !request.is_write && request.is_slow())?;
    let is_widespread = tally.count() >= SLOW_PAGES_MIN && tally.count() * 4 >= tally.total * 3;
    (is_widespread && is_current(subject, requests, &tally)).then_some(tally)
}

/// A shorter wait counts if the CPU limit explains it.
fn slow_while_throttled<'a>(subject: &Subject<'_>, requests: &[&'a RequestRecord]) -> Option<Tally<'a>> {
    let service = subject.service;
    let tally = Tally::new(requests, |request| request.wait() >= Some(QUICK_WAIT_MAX))?;
    let mut throttling = service.placements.iter().filter_map(|(id, placement)| {
        NodeSymptoms::of(service.view, placement.node)?.symptoms.replicas.get(id)?.throttling
    });

    let is_widespread = tally.count() >= AFFECTED_MIN && tally.is_significant(false) && !tally.has_recovered();
    (is_widespread && throttling.any(delays_requests)).then_some(tally)
}

/// Whether a replica has reached its CPU limit often enough in the last minute to explain slow responses.
pub fn delays_requests(throttling: Throttling) -> bool {
    let throttled = throttling.throttled.last_minute;
    throttled >= THROTTLED_PERIODS_MIN && throttled >= throttling.periods.last_minute / 4
}

fn is_current(subject: &Subject<'_>, requests: &[&RequestRecord], tally: &Tally<'_>) -> bool {
    let waits = &subject.window.last_minute.waits;
    let is_majority_of_minute = waits.count_from(NOTICEABLE_WAIT_MIN) >= waits.total().div_ceil(2);
    let last_quick_at = requests.iter().rfind(|request| !is_delayed(request)).map(|request| request.at);

    tally.is_significant(is_majority_of_minute)
        && !tally.has_recovered()
        && tally.is_recent(last_quick_at, subject.service.view.now)
        && !is_slow_by_design(subject, tally, last_quick_at > Some(tally.first_at()))
}

/// Whether the delays are limited to endpoints that may wait by design. If those used to be quick, the rule for paths
/// reports them.
fn is_slow_by_design(subject: &Subject<'_>, tally: &Tally<'_>, has_later_quick_response: bool) -> bool {
    let paths = tally.paths();
    if paths.len() > EXCEPTIONAL_PATHS_MAX || paths.iter().any(|(path, _)| path.is_root()) {
        return false;
    }

    let window = subject.window;
    let waits = &window.last_minute.waits;
    let has_lasted = window.slow_since.is_some_and(|since| subject.service.view.now.since(since) >= COUNTING_PERIOD);
    has_later_quick_response
        || (has_lasted && waits.count_from(QUICK_WAIT_MAX) < waits.total())
        || tally.affected.iter().all(|request| request.is_write)
        || tally.affected.iter().all(|request| may_take_long(request.path) && !request.is_abandoned)
}

/// Whether the same revision used to respond much sooner.
fn was_quicker(subject: &Subject<'_>, tally: &Tally<'_>) -> bool {
    let current = subject.window.last_minute.waits.count_from(median_wait(tally) / SLOWDOWN_MIN);
    is_mostly_quicker(&subject.total.waits, current.max(tally.count() as u64), tally)
}

fn was_previous_revision_quicker(subject: &Subject<'_>, tally: &Tally<'_>) -> bool {
    subject.change.is_some_and(|change| is_mostly_quicker(&change.previous_total.waits, 0, tally))
}

/// Whether the waits, without `current` slow ones, are much shorter than those of the affected requests.
fn is_mostly_quicker(waits: &Histogram, current: u64, tally: &Tally<'_>) -> bool {
    let slow = waits.count_from(median_wait(tally) / SLOWDOWN_MIN);
    let quick = waits.total().saturating_sub(slow);
    let ratio_min = if tally.affected_run >= LONG_RUN_MIN { 1 } else { 9 };
    quick >= COMPARISON_REQUESTS_MIN && quick / ratio_min >= slow.saturating_sub(current)
}

fn median_wait(tally: &Tally<'_>) -> Duration {
    let mut waits: Vec<Duration> = tally.affected.iter().filter_map(|request| request.wait()).collect();
    waits.stable_sort();
    waits.get(waits.len() / 2).copied().unwrap_or_default()
}

fn describe(subject: &Subject<'_>, tally: &Tally<'_>) -> Symptom {
    let window = subject.window;
    let wait = wait_text(median_wait(tally));
    let abandoned = tally.affected.iter().filter(|request| request.is_abandoned).count();
    let (kind, cause) = match abandoned * 2 >= tally.count() {
        true => (
            SymptomKind::Abandoned,
            format!("clients gave up on {abandoned} of its last {} requests, which took about {wait}", tally.total),
        ),
        false => (SymptomKind::Slow, format!("{} waited about {wait} for a response", tally.share_text())),
    };

    let since = window.slow_since.unwrap_or(tally.first_at());
    let fix = format!(
        "find out what it waits for: orca logs {} --tail 50; add replicas or CPU if `orca top` shows it busy, or run \
         `orca restart {}` if it is blocked",
        subject.log_source, subject.service.name
    );
    let mut symptom = Symptom::warning(kind, since, cause, fix);
    symptom.has_never_worked = subject.total.waits.count_from(QUICK_WAIT_MAX) == subject.total.waits.total();
    symptom.paths = tally.path_names();
    symptom.nodes = window.entry_nodes(is_delayed);
    symptom.evidence.push(tally.path_evidence());

    if window.last_minute.abandoned > 0 {
        let [abandoned, requests] = [window.last_minute.abandoned, window.last_minute.requests].map(format_thousands);
        symptom.evidence.push(format!("clients abandoned {abandoned} of {requests} requests in the last minute"));
    }

    if was_quicker(subject, tally) {
        symptom.evidence.push(format!("this revision used to respond at least {SLOWDOWN_MIN} times as fast"));
    } else if let Some(change) = subject.change.filter(|_| was_previous_revision_quicker(subject, tally)) {
        symptom.evidence.push(format!(
            "with {}, the median was {}",
            change.previous,
            median_text(change.previous_total)
        ));
        symptom.introduced_by = Some(change.current);
    }
    symptom.critical_if(kind == SymptomKind::Abandoned && tally.is_majority())
}

fn median_text(counts: &RequestCounts) -> String {
    wait_text(counts.waits.quantile(0.5).unwrap_or_default())
}

pub(super) fn wait_text(wait: Duration) -> String {
    latency(u64::try_from(wait.as_micros()).unwrap_or(u64::MAX))
}
