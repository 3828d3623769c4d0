//! Single endpoints that reject or misdirect every request, on a site that serves others. Crawlers and faulty clients get
//! such responses from every site, so each rule needs a sign that the request should have succeeded.

use orca_model::report::requests::{PathProblems, RedirectTarget, RequestKind, RequestRecord};

use super::finding::{Confirmation, Symptom, SymptomKind};
use super::measurements::Measurements;
use super::paths::{has_recent_success, is_current, merge_nodes, rejection_fix, share_text};
use super::statuses::describe_redirect;

/// The fewest rejections if one faulty client can cause them.
const LIKELY_REJECTIONS_MIN: u64 = 10;
/// A chain of this many redirects is a loop.
const REDIRECT_CHAIN_MAX: usize = 6;
/// Each page loads its assets, so a missing one is requested at least once for this many successes.
const SUCCESSES_PER_ASSET_MAX: u64 = 10;

/// The symptoms and suspicions of rejected endpoints, those with the most requests first.
pub(super) fn judge(service: &Measurements<'_>) -> Vec<Symptom> {
    let paths = merge_nodes(&service.rejected_paths);

    let mut symptoms = Vec::new();
    for path in paths.iter().filter(|path| is_current(service, path, path.counts.rejected, RequestRecord::is_rejected))
    {
        let symptom = redirected(service, path, &paths).or_else(|| rejected(service, path));
        symptoms.extend(symptom.map(|symptom| Symptom {
            paths: vec![path.path.to_string()],
            has_never_worked: path.served == 0,
            introduced_by: path.is_lost.then_some(path.revision),
            ..symptom
        }));
    }
    symptoms
}

fn redirected(service: &Measurements<'_>, path: &PathProblems, paths: &[PathProblems]) -> Option<Symptom> {
    let mut target = usual_redirect(service, path)?;
    for _ in 0..REDIRECT_CHAIN_MAX {
        let RedirectTarget::SameHost(fingerprint) = target else { break };
        let next =
            paths.iter().find(|next| next.kind == RequestKind::Read && next.path.fingerprint() == fingerprint)?;
        target = usual_redirect(service, next)?;
    }

    let (destination, fix) = describe_redirect(target);
    let cause = format!("{} were redirected {destination}", share_text(path, path.counts.rejected));
    Some(Symptom::warning(SymptomKind::RedirectLoop, path.since, cause, fix.to_owned()))
}

/// The redirect of an endpoint that serves nothing else.
fn usual_redirect(service: &Measurements<'_>, path: &PathProblems) -> Option<RedirectTarget> {
    let counts = &path.counts;
    counts.redirect.filter(|_| serves_nothing(service, path) && counts.client_errors < counts.rejected / 2)
}

fn serves_nothing(service: &Measurements<'_>, path: &PathProblems) -> bool {
    path.counts.served() == 0 && !has_recent_success(service, path)
}

fn rejected(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    let counts = &path.counts;
    if counts.status == 200 && path.kind == RequestKind::Read {
        return wrong_type(service, path);
    }
    if counts.status < 400 && path.kind != RequestKind::Upgrade {
        return None;
    }

    let cause = format!("{} got status {}", share_text(path, counts.rejected), counts.status);
    let fix = format!("{}; its log may have the reason: orca logs {} --tail 50", rejection_fix(path), service.name);
    let mut symptom = Symptom::warning(SymptomKind::ClientErrors, path.since, cause, fix);
    match sign_of_fault(service, path) {
        Some(sign) => {
            symptom.cause += sign;
            Some(symptom)
        }
        None if matches!(counts.status, 404 | 410) => None,
        None => Some(symptom.if_confirmed_by(Confirmation::Rejection)),
    }
}

/// A script or style sheet that browsers refuse, usually because the server has sent its index page instead.
fn wrong_type(service: &Measurements<'_>, path: &PathProblems) -> Option<Symptom> {
    if !serves_nothing(service, path) || !serves_pages_without_assets(service, path) {
        return None;
    }

    let cause = format!(
        "{} got an HTML page, so its pages lack their scripts or style \
         sheets",
        share_text(path, path.counts.rejected)
    );
    let fix =
        "check that the image has these files under that path; its web server responds with the index page instead";
    Some(Symptom::warning(SymptomKind::ClientErrors, path.since, cause, fix.to_owned()))
}

/// Why the rejections are not those of a crawler or of one faulty client, as the end of the cause.
fn sign_of_fault(service: &Measurements<'_>, path: &PathProblems) -> Option<&'static str> {
    let counts = &path.counts;
    if counts.status == 413 {
        return Some(", because the application finds their bodies too large");
    }
    if !serves_nothing(service, path) {
        return None;
    }

    let is_frequent = counts.rejected >= LIKELY_REJECTIONS_MIN;
    let is_from_own_page = counts.from_own_page > counts.rejected / 2;
    let has_credentials = counts.with_credentials > counts.rejected / 2;
    let has_never_served = path.served == 0;

    let (is_fault, sign) = match (path.kind, counts.status) {
        (_, 429) => return None,
        (RequestKind::Upgrade, 401) => (has_credentials || is_from_own_page, ", so no WebSocket connects"),
        (RequestKind::Upgrade, status) => (status != 404 || is_frequent, ", so no WebSocket connects"),
        (_, 401 | 403) if has_credentials => (is_frequent, ", although they had a token"),
        (RequestKind::Read, 403 | 404) if path.path.is_asset() => (
            has_never_served && (is_from_own_page || serves_pages_without_assets(service, path)),
            ", so its pages lack their scripts or style sheets",
        ),
        (RequestKind::Write, 403 | 411 | 415 | 419) => (is_frequent || is_from_own_page, ", and none succeeded"),
        (RequestKind::Read, 400 | 403) if !has_never_served => (is_frequent, ", although that path used to work"),
        (_, 403..=405) => (
            has_never_served && is_from_own_page && (counts.status == 403 || !path.path.as_str().contains(['.', '*'])),
            ", although its own pages request that path",
        ),
        _ => return None,
    };
    is_fault.then_some(sign)
}

fn serves_pages_without_assets(service: &Measurements<'_>, path: &PathProblems) -> bool {
    let total = service.subject().total;
    let successes = service.requests.last_minute.successes;
    total.successes > 0 && total.asset_successes == 0 && path.counts.rejected >= successes / SUCCESSES_PER_ASSET_MAX
}
