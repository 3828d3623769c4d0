//! Failed TLS handshakes with replicas, and failed requests and connections that no other finding explains.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::id::ServiceName;
use orca_model::report::symptoms::{ConnectResult, Rejection, ServiceSymptoms};

use super::check::{Check, Inputs, count_connections, is_connect_failure, service_cause, severity, warning};

const FAILURES_MIN: u64 = 10;
const PERCENT_MIN: u64 = 5;
/// The one-minute window, and the delay until a sample is reported.
const COUNTING_PERIOD: Duration = Duration::from_secs(70);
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

pub(super) fn check(inputs: &Inputs<'_>, causes: &[HealthFinding]) -> Check {
    let view = inputs.view;
    let mut check = Check::new("requests", "few or no requests failed in the last minute");
    check.unknown_reason = inputs.missing_measurements();

    let nodes = inputs.symptoms();
    for (name, _) in inputs.services_with_symptoms().into_iter().filter(|(_, deployed)| deployed.desired_replicas() > 0)
    {
        check.findings.extend(handshake_finding(inputs, name));

        let has_served_whole_window = has_served_for_the_window(inputs, name);
        let mut failed = 0;
        let mut total = 0;
        let mut failing_nodes = Vec::new();
        let mut evidence = Vec::new();
        for (node, symptoms) in &nodes {
            let Some(service) = symptoms.services.get(name) else { continue };
            let failures = count_failures(service, has_served_whole_window);
            let attempts = service.requests.last_minute + count_connections(service, |_| true);
            failed += failures;
            total += attempts;
            if failures > 0 {
                let node = view.state.node_name(*node);
                evidence.push(format!("{failures} of {attempts} failed through {node}"));
                evidence.extend(proxy_errors(&node, service));
                failing_nodes.push(node);
            }
        }

        if failed < FAILURES_MIN || failed * 100 < total * PERCENT_MIN {
            continue;
        }
        let symptom =
            service_cause(name, &format!("{failed} of {total} requests and connections failed in the last minute"));
        if causes.iter().any(|cause| cause.severity == HealthSeverity::Critical && cause.services.contains(name)) {
            check.explained_symptom = Some(symptom);
            continue;
        }

        let cause = format!("{symptom}; the cause is unknown");
        let fix = format!("read its log: orca logs {name} --tail 50");
        check.findings.push(HealthFinding {
            severity: severity(failed * 2 >= total),
            services: vec![name.clone()],
            nodes: failing_nodes,
            evidence,
            ..warning(Code::Errors, name, cause, fix)
        });
    }
    check
}

/// The most frequent reason for failed handshakes.
fn handshake_finding(inputs: &Inputs<'_>, name: &ServiceName) -> Option<HealthFinding> {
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
    let cause = service_cause(name, &format!("the TLS handshake with its replicas fails: {cause}"));
    Some(HealthFinding {
        severity: severity(failed >= FAILURES_MIN && failed * 2 >= requests),
        services: vec![name.clone()],
        nodes,
        evidence: vec![evidence],
        ..warning(Code::BadResponse, format!("{name}:tls"), cause, fix.to_owned())
    })
}

fn has_served_for_the_window(inputs: &Inputs<'_>, name: &ServiceName) -> bool {
    let view = inputs.view;
    let mut serving = view.state.placements_of(name).filter_map(|(id, placement)| view.serving_report(id, placement));
    serving.any(|report| view.now.since(report.since) >= COUNTING_PERIOD)
}

/// Until a replica has served for the whole window, failures to reach one belong to an outage that has ended or has its
/// own finding.
fn count_failures(symptoms: &ServiceSymptoms, has_served_whole_window: bool) -> u64 {
    let explained = HANDSHAKE_FAILURES.into_iter().map(|(reason, ..)| reason).chain([Rejection::Stopped]);
    let explained: u64 = explained.map(|reason| rejection_count(symptoms, reason)).sum();
    let requests = symptoms.failures.last_minute.saturating_sub(explained);
    if has_served_whole_window {
        return requests + count_connections(symptoms, is_connect_failure);
    }
    requests.saturating_sub(
        rejection_count(symptoms, Rejection::NoReplica) + rejection_count(symptoms, Rejection::ConnectFailed),
    ) + count_connections(symptoms, |result| result == ConnectResult::TimedOut)
}

fn proxy_errors(node: &str, symptoms: &ServiceSymptoms) -> Vec<String> {
    let errors = symptoms.rejections.iter().filter(|(_, count)| count.last_minute > 0).filter_map(|(reason, count)| {
        let reason = match reason {
            Rejection::NoReplica => "no replica was available",
            Rejection::ConnectFailed => "the connection to the replica failed",
            Rejection::BadResponse => "the response was invalid or incomplete",
            Rejection::ResponseTimeout => "the response exceeded `response_timeout_secs`",
            Rejection::ModuleTrapped => "the module trapped",
            Rejection::ModuleOutOfMemory => "the module ran out of memory",
            Rejection::ModuleTimeout => "the module exceeded `timeout_secs`",
            Rejection::ModuleBusy => "the module reached `max_concurrent`",
            _ => return None,
        };
        Some(format!("{} times on {node}: {reason}", count.last_minute))
    });
    errors.collect()
}

fn rejection_count(symptoms: &ServiceSymptoms, reason: Rejection) -> u64 {
    symptoms.rejections.get(&reason).map_or(0, |count| count.last_minute)
}
