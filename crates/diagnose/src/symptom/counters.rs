//! Failures that are only counted per minute: TCP connections, interrupted streams, and subrequests for `forward_auth`.

use std::time::Duration;

use orca_model::report::requests::ServiceRequests;
use orca_model::report::symptoms::{ConnectResult, Rejection, ServiceSymptoms};

use super::failures::{PERCENT_MIN, is_frequent};
use super::finding::{Symptom, SymptomKind};
use super::measurements::{COUNTING_PERIOD, Measurements, NodeSymptoms};

const MINUTE: Duration = Duration::from_secs(60);
/// Fewer errors in the last minute may be a client's mistake.
const ERRORS_MIN: u64 = 5;
/// These have findings of their own.
const EXPLAINED_REJECTIONS: [Rejection; 5] = [
    Rejection::Stopped,
    Rejection::TlsNameRejected,
    Rejection::TlsNotSpoken,
    Rejection::TlsCertificateRequired,
    Rejection::TlsHandshakeFailed,
];
const PROXY_ERRORS: [(Rejection, &str); 8] = [
    (Rejection::NoReplica, "no replica was available"),
    (Rejection::ConnectFailed, "the connection to the replica failed"),
    (Rejection::BadResponse, "the response was invalid or incomplete"),
    (Rejection::ResponseTimeout, "the response exceeded `response_timeout_secs`"),
    (Rejection::ModuleTrapped, "the module trapped"),
    (Rejection::ModuleOutOfMemory, "the module ran out of memory"),
    (Rejection::ModuleTimeout, "the module exceeded `timeout_secs`"),
    (Rejection::ModuleBusy, "the module reached `max_concurrent`"),
];

pub(super) fn judge(service: &Measurements<'_>) -> Option<Symptom> {
    judge_node_counts(service).or_else(|| judge_leader_window(service))
}

/// The errors with which the proxies have responded in the last minute, by node.
pub(super) fn proxy_errors(service: &Measurements<'_>) -> Vec<String> {
    let mut errors = Vec::new();
    for node in NodeSymptoms::all(service.view) {
        let Some(counts) = node.symptoms.services.get(service.name) else { continue };
        for (reason, text) in PROXY_ERRORS {
            let count = rejections(counts, reason);
            if count > 0 {
                errors.push(format!("{count} times on {}: {text}", service.view.state.node_name(node.id)));
            }
        }
    }
    errors
}

fn judge_node_counts(service: &Measurements<'_>) -> Option<Symptom> {
    let view = service.view;
    // Until a replica has served for the whole minute, failures to reach one belong to an outage that has ended or has
    // its own finding.
    let has_served_minute = service.ready_since.is_some_and(|since| view.now.since(since) >= COUNTING_PERIOD);

    let mut failed = 0_u64;
    let mut failed_connections = 0_u64;
    let mut total = 0_u64;
    let mut nodes = Vec::new();
    let mut evidence = Vec::new();
    for node in NodeSymptoms::all(view) {
        let Some(counts) = node.symptoms.services.get(service.name) else { continue };
        let history = node.symptoms.requests.get(service.name).map(|history| &**history);
        let refused = connections(counts, |result| is_failure(result, has_served_minute));
        let failures = other_failures(counts, history, has_served_minute).saturating_add(refused);
        let attempts = counts.requests.last_minute.saturating_add(connections(counts, |_| true));

        failed = failed.saturating_add(failures);
        failed_connections = failed_connections.saturating_add(refused);
        total = total.saturating_add(attempts);
        if failures > 0 {
            nodes.push(node.id);
            evidence.push(format!("{failures} of {attempts} failed through {}", view.state.node_name(node.id)));
        }
    }

    if !is_frequent(failed, total, PERCENT_MIN) {
        return None;
    }
    let kind = if failed_connections > failed / 2 { SymptomKind::Unreachable } else { SymptomKind::ServerErrors };
    let cause = format!("{failed} of {total} requests and connections failed in the last minute");
    let symptom = Symptom::warning(kind, view.now - MINUTE, cause, read_log(service));
    Some(Symptom { nodes, evidence, ..symptom }.critical_if(failed >= total.div_ceil(2)))
}

/// The proxies' totals, for a service of which no node has recorded a request.
fn judge_leader_window(service: &Measurements<'_>) -> Option<Symptom> {
    if !service.totals.is_empty() {
        return None;
    }

    let window = service.view.recent_window(service.name)?;
    let requests = window.requests.saturating_sub(window.unserved);
    let errors = window.errors.saturating_sub(window.unserved);
    if errors < ERRORS_MIN || errors < requests.div_ceil(2) {
        return None;
    }

    let cause = format!("{errors} of its {requests} requests in the last minute ended in an error (5xx)");
    let symptom = Symptom::warning(SymptomKind::ServerErrors, service.view.now - MINUTE, cause, read_log(service));
    Some(symptom.critical_if(true))
}

/// The failed requests that are not in the node's history, where other rules judge them.
fn other_failures(counts: &ServiceSymptoms, history: Option<&ServiceRequests>, has_served_minute: bool) -> u64 {
    let replicas = history.into_iter().flat_map(|history| history.replicas.values());
    // The proxy also counts an abandoned request as failed if it has to cancel it.
    let recorded = replicas.flat_map(|replica| [replica.last_minute.failures, replica.last_minute.abandoned]);
    let explained = EXPLAINED_REJECTIONS.map(|reason| rejections(counts, reason));
    let unserved = match has_served_minute {
        true => history.map_or(0, |history| history.unserved.last_minute.failures),
        false => rejections(counts, Rejection::NoReplica).saturating_add(rejections(counts, Rejection::ConnectFailed)),
    };

    recorded.chain(explained).chain([unserved]).fold(counts.failures.last_minute, u64::saturating_sub)
}

fn is_failure(result: ConnectResult, has_served_minute: bool) -> bool {
    match result {
        ConnectResult::Connected | ConnectResult::AddressDenied => false,
        ConnectResult::TimedOut => true,
        ConnectResult::NoReplica | ConnectResult::Refused | ConnectResult::Failed => has_served_minute,
    }
}

fn connections(counts: &ServiceSymptoms, matches: impl Fn(ConnectResult) -> bool) -> u64 {
    let matching = counts.by_name.iter().chain(&counts.by_port).filter(|(result, _)| matches(**result));
    matching.map(|(_, count)| count.last_minute).fold(0, u64::saturating_add)
}

fn rejections(counts: &ServiceSymptoms, reason: Rejection) -> u64 {
    counts.rejections.get(&reason).map_or(0, |count| count.last_minute)
}

fn read_log(service: &Measurements<'_>) -> String {
    format!("read its log: orca logs {} --tail 50", service.name)
}
