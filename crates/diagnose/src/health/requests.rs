//! Failed TLS handshakes with replicas. The check also fails for the [symptoms](crate::symptom) of requests, which
//! are part of the service's own finding.

use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::report::symptoms::{Rejection, ServiceSymptoms};

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};

pub(super) const CHECK: &str = "requests";

/// The fewest failed handshakes per minute that are critical.
const FAILURES_MIN: u64 = 10;
/// The fewest failed handshakes per minute that are reported. Any client of a wildcard domain can cause one.
const HANDSHAKE_FAILURES_MIN: u64 = 3;
/// The reason for a failed handshake, its cause and its fix.
const HANDSHAKE_FAILURES: [(Rejection, &str, &str); 4] = [
    (
        Rejection::TlsNameRejected,
        "it rejects the server name, which is the host of the request",
        "give it a certificate for each of its domains; a self-signed one suffices",
    ),
    (
        Rejection::TlsNotSpoken,
        "it does not speak TLS on that port",
        "correct the port, or remove `protocol = \"https\"`",
    ),
    (
        Rejection::TlsCertificateRequired,
        "it requires a client certificate, which the proxy does not have",
        "turn client authentication off, or use `tls_passthrough`",
    ),
    (
        Rejection::TlsHandshakeFailed,
        "its TLS settings or its certificate are not supported",
        "enable TLS 1.2 or 1.3 with ECDHE, and HTTP/1.1; the log of Orca on that node has the exact error",
    ),
];

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let mut check = Check::new(CHECK, "few or no recent requests failed");
    check.unknown_reason = inputs.missing_measurements();

    for (name, deployed) in inputs.services_with_symptoms() {
        check.findings.extend(handshake_finding(inputs, name).filter(|_| deployed.desired_replicas() > 0));
    }
    check
}

/// The most frequent reason for failed handshakes.
fn handshake_finding(inputs: &Inputs<'_>, name: &ServiceName) -> Option<Finding> {
    let nodes = inputs.symptoms();
    let per_node: Vec<_> =
        nodes.iter().filter_map(|(node, symptoms)| Some((*node, symptoms.services.get(name)?))).collect();
    let requests: u64 = per_node.iter().map(|(_, service)| service.requests.last_minute).sum();

    let count = |reason: Rejection| per_node.iter().map(|(_, service)| rejection_count(service, reason)).sum::<u64>();
    let (reason, cause, fix) = HANDSHAKE_FAILURES.into_iter().max_by_key(|(reason, ..)| count(*reason))?;
    let failed = count(reason);
    if failed < HANDSHAKE_FAILURES_MIN {
        return None;
    }

    let failing = per_node.iter().filter(|(_, service)| rejection_count(service, reason) > 0);
    let nodes: Vec<_> = failing.map(|(node, _)| inputs.view.state.node_name(*node)).collect();
    let evidence = format!("{failed} of {requests} requests failed in the last minute, through {}", nodes.join(", "));
    let cause = format!("the TLS handshake with its replicas fails: {cause}");
    Some(Finding {
        impact: Impact::critical_if(failed >= FAILURES_MIN && failed * 2 >= requests),
        nodes,
        evidence: observations([evidence]),
        ..warning(Code::BadResponse, format!("{name}:tls"), cause, fix.to_owned()).about(name)
    })
}

fn rejection_count(symptoms: &ServiceSymptoms, reason: Rejection) -> u64 {
    symptoms.rejections.get(&reason).map_or(0, |count| count.last_minute)
}
