//! Sites that respond without failing and still serve nobody: every request gets a 4xx status, or a redirect that leads
//! nowhere. Both statuses are normal in any number while users get pages, so only the requests after the last success
//! are judged.

use orca_model::collections::StableSort as _;
use orca_model::human::format_thousands;
use orca_model::report::requests::{LATEST_REQUESTS_MAX, RedirectTarget, RequestRecord};

use super::finding::{Symptom, SymptomKind};
use super::measurements::{COUNTING_PERIOD, Subject};
use super::tally::{Tally, is_from_user};

/// The number of consecutive requests that are reported if they should have succeeded.
const CERTAIN_RUN_MIN: usize = 5;
/// The number if one faulty client can cause them.
const LIKELY_RUN_MIN: usize = 10;
/// The number if they are often normal.
const POSSIBLE_RUN_MIN: usize = 15;
/// A chain of this many redirects among the latest requests is a loop.
const REDIRECT_CHAIN_MAX: usize = 6;

/// The evidence that a service responds usefully to some requests.
#[derive(Clone, Copy)]
struct Usefulness {
    /// The current revision has had a success.
    has_served: bool,
    /// Any revision has, or the service only redirects, requires a login or streams.
    has_purpose: bool,
    /// Callers used to have valid credentials, and none has now.
    has_lost_logins: bool,
}

pub(super) fn judge_client_errors(subject: &Subject<'_>) -> Option<Symptom> {
    let requests = unsuccessful_run(subject);
    let tally = Tally::new(&requests, RequestRecord::is_client_error)?;

    let service = subject.service;
    let has_purpose = service.totals.values().any(|total| total.successes > 0)
        || service.open_requests() > 0
        || subject.window.records().any(|request| is_external_redirect(request) || needs_login(request));
    let usefulness =
        Usefulness { has_served: subject.total.successes > 0, has_purpose, has_lost_logins: has_lost_logins(subject) };

    let mut needed: Vec<usize> = tally.affected.iter().filter_map(|request| run_needed(request, usefulness)).collect();
    needed.stable_sort();
    if !needed.iter().enumerate().any(|(index, needed)| index + 1 >= *needed) {
        return None;
    }

    let (status, is_only_status) = tally.main_status()?;
    let statuses = if is_only_status { format!("status {status}") } else { format!("a 4xx status, most {status}") };
    let cause = format!("{} got {statuses}, and none succeeded", tally.share_text());
    let fix = format!("{}; its log may have the reason: orca logs {} --tail 50", advice(status), subject.log_source);

    // A 404 for a path that has never worked may be the request's fault.
    let is_certain = tally.affected.iter().all(|request| run_needed(request, usefulness) == Some(CERTAIN_RUN_MIN));
    let is_lost = is_certain && (status != 404 || tally.affected[0].earlier_successes > 0);
    // An API has nothing at its root, while its health endpoint succeeds.
    let may_be_api = status == 404 && tally.paths().len() == 1 && service.last_success_at().is_some();
    let is_critical = is_lost || (!may_be_api && requests.iter().any(|request| is_failed_page(request, usefulness)));
    describe(subject, &tally, Symptom::warning(SymptomKind::ClientErrors, tally.first_at(), cause, fix), is_critical)
}

pub(super) fn judge_redirects(subject: &Subject<'_>) -> Option<Symptom> {
    let requests = unsuccessful_run(subject);
    let tally = Tally::new(&requests, |request| leads_nowhere(request, &requests))?;
    if tally.count() < CERTAIN_RUN_MIN {
        return None;
    }

    let (target, fix) = describe_redirect(tally.affected.last()?.redirect?);
    let (status, _) = tally.main_status()?;
    let cause = format!("{} were redirected {target} (status {status}), and none succeeded", tally.share_text());
    describe(
        subject,
        &tally,
        Symptom::warning(SymptomKind::RedirectLoop, tally.first_at(), cause, fix.to_owned()),
        true,
    )
}

/// Where a redirect leads, and the fix.
pub(super) fn describe_redirect(target: RedirectTarget) -> (String, &'static str) {
    const PUBLIC_URL_FIX: &str = "set the application's public URL to its domain";
    match target {
        RedirectTarget::SameHost(_) => (
            "in a loop".to_owned(),
            "set the application's public URL to its domain; if it redirects to HTTPS, make it trust X-Forwarded-Proto",
        ),
        RedirectTarget::Unusable => ("to localhost or without a location".to_owned(), PUBLIC_URL_FIX),
        RedirectTarget::InternalHost => ("to an internal host that clients cannot reach".to_owned(), PUBLIC_URL_FIX),
        RedirectTarget::OtherPort(port) => (
            format!("to port {port}, which is not the port that clients use"),
            "make it send relative redirects (nginx: absolute_redirect off), or set its public URL to its domain",
        ),
        RedirectTarget::PlainHttp => (
            "from HTTPS to HTTP".to_owned(),
            "make it trust X-Forwarded-Proto, because the proxy terminates TLS, or set its public URL to https://",
        ),
    }
}

pub(super) fn is_local_redirect(request: &RequestRecord) -> bool {
    request.redirect.is_some()
}

/// The users' requests after the last useful response. Empty if most requests of the last minute succeeded, because the
/// run is then one client's burst.
fn unsuccessful_run<'a>(subject: &Subject<'a>) -> Vec<&'a RequestRecord> {
    let minute = &subject.window.last_minute;
    if minute.successes > minute.requests / 2 && minute.requests > LATEST_REQUESTS_MAX as u64 {
        return Vec::new();
    }

    let responses = subject.window.records().filter(|request| request.status.is_some() && is_from_user(request));
    let run = responses.rev().take_while(|request| !request.is_success() && !is_external_redirect(request));
    let mut run: Vec<&RequestRecord> = run.collect();
    run.reverse();
    run
}

/// How many client errors like this one are a symptom. `None` if any number is normal.
fn run_needed(request: &RequestRecord, usefulness: Usefulness) -> Option<usize> {
    let is_missing = matches!(request.status, Some(404 | 405 | 410));
    let was_served = request.earlier_successes > 0;

    if needs_login(request) {
        let refuses_every_token = request.has_credentials && !usefulness.has_served;
        return (refuses_every_token || usefulness.has_lost_logins && was_served).then_some(LIKELY_RUN_MIN);
    }
    if !usefulness.has_purpose {
        // An API has nothing at its root.
        return Some(match (is_missing, request.path.is_root()) {
            (true, true) => LIKELY_RUN_MIN,
            (true, false) => POSSIBLE_RUN_MIN,
            (false, _) => CERTAIN_RUN_MIN,
        });
    }

    // Other IDs in the same position may well exist.
    let has_id = request.path.as_str().contains('*');
    if was_served && !(usefulness.has_served && (has_id || request.is_write)) {
        return Some(CERTAIN_RUN_MIN);
    }
    (!is_missing).then_some(if request.is_write { POSSIBLE_RUN_MIN } else { LIKELY_RUN_MIN })
}

/// Whether an unsuccessful request was for a page that should exist: the start page, or one that used to work. With one
/// in the run, the errors are not only those of a crawler or a faulty client.
fn is_failed_page(request: &RequestRecord, usefulness: Usefulness) -> bool {
    let should_exist = !request.is_write && (request.path.is_root() || request.earlier_successes > 0);
    // The token of a service's only client may have expired.
    let may_be_logged_out = needs_login(request) && usefulness.has_served;
    let has_failed = is_local_redirect(request) || run_needed(request, usefulness).is_some();
    should_exist && has_failed && !may_be_logged_out
}

/// Only a change distinguishes a broken login from callers without credentials: an update after which nothing succeeds,
/// or a busy minute without a success.
fn has_lost_logins(subject: &Subject<'_>) -> bool {
    let total = &subject.total;
    if total.successes == 0 {
        return subject
            .change
            .is_some_and(|change| change.previous_total.successes > change.previous_total.requests / 2);
    }

    let window = subject.window;
    let now = subject.service.view.now;
    window.last_minute.requests >= LATEST_REQUESTS_MAX as u64
        && window.unsuccessful_since.is_some_and(|since| now.since(since) >= COUNTING_PERIOD)
        && total.successes > total.requests.saturating_sub(window.last_minute.requests) / 2
}

fn needs_login(request: &RequestRecord) -> bool {
    matches!(request.status, Some(401 | 407))
}

fn is_external_redirect(request: &RequestRecord) -> bool {
    matches!(request.status, Some(300..400)) && !request.is_success() && request.redirect.is_none()
}

/// Follows a redirect through the other requests.
fn leads_nowhere(request: &RequestRecord, requests: &[&RequestRecord]) -> bool {
    let mut redirect = request.redirect;
    for _ in 0..REDIRECT_CHAIN_MAX {
        let Some(RedirectTarget::SameHost(target)) = redirect else { break };
        redirect = requests.iter().rfind(|next| next.path.fingerprint() == target).and_then(|next| next.redirect);
    }
    redirect.is_some()
}

pub(super) fn advice(status: u16) -> &'static str {
    match status {
        400 | 421 => "add its domain to the application's allowed hosts, and check `protocol`",
        401 | 407 => "check the credentials of its clients, and the keys with which it verifies them",
        403 => "check the application's allowed hosts and addresses, and the permissions of its files",
        404 | 405 | 410 => "check that the image has these paths, and whether the route needs `strip_prefix`",
        413 => "raise the application's limit on request bodies (nginx: client_max_body_size)",
        429 => "make the application's rate limit use X-Forwarded-For, because all requests come from the proxy",
        _ => "check the application's configuration",
    }
}

/// Completes a symptom. `None` if its requests are old.
fn describe(subject: &Subject<'_>, tally: &Tally<'_>, mut symptom: Symptom, is_critical: bool) -> Option<Symptom> {
    // The latest user request was not a success, whatever a monitor has received since.
    if !tally.is_recent(None, subject.service.view.now) {
        return None;
    }

    symptom.since = subject.window.unsuccessful_since.map_or(symptom.since, |since| since.min(symptom.since));
    symptom.paths = tally.path_names();
    symptom.nodes = subject.window.entry_nodes(|request| !request.is_success());
    symptom.evidence.push(tally.path_evidence());

    let total = &subject.total;
    symptom.has_never_worked = total.successes == 0;
    match subject.change {
        Some(change) if total.successes == 0 && change.previous_total.successes > 0 => {
            let before = change.previous_total;
            let [successes, requests] = [before.successes, before.requests].map(format_thousands);
            symptom.evidence.push(format!("with {}, {successes} of {requests} requests succeeded", change.previous));
            symptom.introduced_by = Some(change.current);
        }
        Some(_) | None => {
            let [successes, requests] = [total.successes, total.requests].map(format_thousands);
            symptom.evidence.push(format!("{successes} of the {requests} requests to this revision have succeeded"));
        }
    }
    Some(symptom.critical_if(is_critical))
}
