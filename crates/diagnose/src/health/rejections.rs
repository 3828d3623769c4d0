//! Requests that the proxy rejects because of a service's own rules. Occasional rejections are expected.

use orca_model::diagnosis::Code;
use orca_model::report::symptoms::Rejection;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

/// The reason, its status, its setting, and the least count per minute and percentage that are reported.
const RULES: [(Rejection, u16, &str, u64, u64); 4] = [
    (Rejection::RateLimited, 429, "`rate_limit`", 20, 25),
    (Rejection::BodyTooLarge, 413, "`max_body`", 5, 5),
    (Rejection::AddressDenied, 403, "`allow` or `deny`", 10, 90),
    // A browser's first request has no credentials.
    (Rejection::LoginRequired, 401, "`basic_auth`", 20, 90),
];

/// The fewest redirect loops per minute that are reported. Any client can cause one by sending a header.
const LOOPS_MIN: u64 = 3;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let mut check = Check::new("proxy rules", "the proxy rejects few or no requests");
    check.unknown_reason = inputs.missing_measurements();

    let nodes = inputs.symptoms();
    for (name, _) in inputs.services_with_symptoms() {
        let per_node: Vec<_> = nodes.iter().filter_map(|(_, symptoms)| symptoms.services.get(name)).collect();
        let requests: u64 = per_node.iter().map(|symptoms| symptoms.requests.last_minute).sum();

        let loops = per_node.iter().filter_map(|symptoms| symptoms.rejections.get(&Rejection::RedirectLoop));
        let loops: u64 = loops.map(|count| count.last_minute).sum();
        if loops >= LOOPS_MIN {
            let cause = "the redirect to HTTPS would loop, because a proxy that is not trusted forwards HTTPS requests \
                         over HTTP";
            let fix = "add that proxy to `[proxy] trusted_proxies` in cluster.toml, or make it connect over HTTPS";
            check.findings.push(Finding {
                evidence: observations([format!("{loops} of {requests} requests got status 421 in the last minute")]),
                ..warning(Code::RequestsRejected, format!("{name}:421"), cause.to_owned(), fix.to_owned()).about(name)
            });
        }

        for (reason, status, setting, count_min, percent_min) in RULES {
            let counts = per_node.iter().filter_map(|symptoms| symptoms.rejections.get(&reason));
            let rejected: u64 = counts.map(|count| count.last_minute).sum();
            if rejected < count_min || rejected * 100 < requests * percent_min {
                continue;
            }
            let cause = format!("the proxy rejects requests with status {status} because of its {setting}");
            let fix = format!("if these clients should be served, change {setting}, and deploy");
            check.findings.push(Finding {
                evidence: observations([format!("{rejected} of {requests} requests were rejected in the last minute")]),
                ..warning(Code::RequestsRejected, format!("{name}:{status}"), cause, fix).about(name)
            });
        }
    }
    check
}
