//! Replicas that reject the requests that another replica accepts, as when each has its own session key or its own files.

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::ReplicaId;
use orca_model::report::requests::{Endpoint, RequestKind, RequestRecord};
use orca_model::spec::edge::Sticky;

use super::finding::{Symptom, SymptomKind};
use super::measurements::Measurements;
use super::tally::{Tally, is_from_user};

/// The fewest requests of a replica that show how it treats an endpoint.
const REQUESTS_MIN: usize = 5;
/// Path segments of protocols whose requests must all reach the process that has their session.
const SESSION_PROTOCOLS: [&str; 3] = ["socket.io", "engine.io", "sockjs"];

pub(super) fn judge(service: &Measurements<'_>) -> Option<Symptom> {
    if service.replicas.len() < 2 {
        return None;
    }

    let rejected = service.requests.records().filter(|request| request.is_rejected() && is_from_user(request));
    let endpoints: SortedSet<Endpoint> = rejected.map(RequestRecord::endpoint).collect();
    endpoints.into_iter().find_map(|endpoint| judge_endpoint(service, endpoint)).or_else(|| judge_sessions(service))
}

/// Every replica accepts the sessions that it has created, and rejects those of the others.
fn judge_sessions(service: &Measurements<'_>) -> Option<Symptom> {
    if service.spec.edge.sticky != Sticky::Off {
        return None;
    }

    let requests: Vec<&RequestRecord> = service.requests.records().filter(|request| has_session(request)).collect();
    let rejections = requests.iter().filter(|request| request.is_client_error()).count();
    if rejections < REQUESTS_MIN || rejections * 4 < requests.len() || !requests.iter().any(|each| each.is_success()) {
        return None;
    }

    let tally = Tally::new(&requests, RequestRecord::is_client_error)?;
    if !tally.is_recent(service.last_success_at(), service.view.now) {
        return None;
    }

    let (status, _) = tally.main_status()?;
    let cause = format!(
        "{rejections} of its last {} Socket.IO or SockJS requests got status {status}; without session affinity, they \
         reach replicas that do not have their session",
        requests.len()
    );
    let fix = "set `sticky = \"cookie\"`, or let its clients use only WebSockets";
    let symptom = Symptom::warning(SymptomKind::ClientErrors, tally.first_at(), cause, fix.to_owned());
    Some(Symptom { paths: tally.path_names(), ..symptom })
}

/// A rejected upgrade does not count: if only those fail, the sessions reach their replicas.
fn has_session(request: &RequestRecord) -> bool {
    let Endpoint { path, kind } = request.endpoint();
    kind != RequestKind::Upgrade && path.as_str().split('/').any(|segment| SESSION_PROTOCOLS.contains(&segment))
}

fn judge_endpoint(service: &Measurements<'_>, endpoint: Endpoint) -> Option<Symptom> {
    let mut accepting: Vec<ReplicaId> = Vec::new();
    let mut rejecting: Vec<ReplicaId> = Vec::new();
    let mut rejected: Vec<&RequestRecord> = Vec::new();
    for (id, window) in &service.replicas {
        let requests: Vec<&RequestRecord> = window.records().filter(|request| request.endpoint() == endpoint).collect();
        let successes = requests.iter().filter(|request| request.is_success()).count();
        if successes >= REQUESTS_MIN && successes * 4 >= requests.len() * 3 {
            accepting.push(*id);
        } else if requests.len() >= REQUESTS_MIN && requests.iter().all(|request| request.is_rejected()) {
            rejecting.push(*id);
            rejected.extend(requests);
        }
    }

    rejected.stable_sort_by_key(|request| request.at);
    let tally = Tally::new(&rejected, RequestRecord::is_rejected)?;
    if accepting.is_empty() || !tally.is_recent(service.last_success_at(), service.view.now) {
        return None;
    }

    let (status, _) = tally.main_status()?;
    let cause = format!(
        "its replicas disagree: requests for {} succeed on {}, and get status {status} on {}",
        endpoint.path,
        list(&accepting),
        list(&rejecting)
    );
    let fix = "give all replicas the same secret key and a shared store for sessions and files, or run one replica";
    let symptom = Symptom::warning(SymptomKind::ClientErrors, tally.first_at(), cause, fix.to_owned());
    Some(Symptom { paths: tally.path_names(), ..symptom })
}

fn list(replicas: &[ReplicaId]) -> String {
    replicas.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
