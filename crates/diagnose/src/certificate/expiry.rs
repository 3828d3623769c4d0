//! The expiry of node certificates and of user-provided certificates, and the orders of attached domains. Other ACME
//! certificates are checked with their services.

use std::time::Duration;

use orca_model::certificate::{CertificateFailure, Problem};
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::domain::DnsCheck;
use orca_model::report::symptoms::NodeCertificate;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};

const WARN_BEFORE: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// The third failure in a row comes three minutes after the first.
const FAILURES_MIN: usize = 3;

pub(crate) fn check(inputs: &Inputs<'_>) -> Check {
    let wall_time = inputs.view.wall_time();
    let mut check = Check::new("certificates", "no node certificate or user-provided certificate expires soon");

    for (id, node) in &inputs.view.state.nodes {
        let name = &node.name;
        let Some(NodeCertificate { renew_at, not_after }) =
            inputs.symptoms_of(*id).and_then(|symptoms| symptoms.certificate)
        else {
            check.unknown_reason = Some(format!("{name} has not reported its certificate"));
            continue;
        };
        // The renewal is overdue once a quarter of the time between its due time and the expiry has passed.
        if wall_time > renew_at + not_after.since(renew_at) / 4 {
            let cause =
                format!("the certificate of node {name} was not renewed; expiry: {}", not_after.format_utc_minute());
            let fix = format!("check the clock of {name}, and look for renewal errors in its log");
            check.findings.push(Finding {
                impact: Impact::critical_if(wall_time >= not_after),
                nodes: vec![name.clone()],
                evidence: observations([format!("the renewal was due at {}", renew_at.format_utc_minute())]),
                ..warning(HealthCode::NodeCertificateExpiring, name, cause, fix)
            });
        }
    }

    for (name, not_after) in inputs.supplied_certificates.iter().filter(|(name, _)| inputs.includes(name)) {
        let Some(not_after) = *not_after else {
            check.unknown_reason = Some(format!("the certificate of {name} cannot be read"));
            continue;
        };
        if not_after.since(wall_time) >= WARN_BEFORE {
            continue;
        }

        let is_expired = wall_time >= not_after;
        let (code, verb) =
            if is_expired { (Code::CertificateExpired, "expired") } else { (Code::CertificateNotRenewed, "expires") };
        let cause = format!("its own certificate {verb} at {}", not_after.format_utc_minute());
        let fix = "store a new certificate and key in the secrets that its `tls` setting names";
        check.findings.push(Finding {
            key: format!("own-certificate:{name}"),
            impact: Impact::critical_if(is_expired),
            ..Finding::new(code, cause, fix).about(name)
        });
    }
    check.findings.extend(attached_domain_finding(inputs));
    check
}

/// The orders of attached domains that keep failing for a cause that their customers cannot fix.
fn attached_domain_finding(inputs: &Inputs<'_>) -> Option<Finding> {
    let state = inputs.view.state;
    let is_operators = |failure: &CertificateFailure| {
        matches!(failure.problem, Problem::Unreachable | Problem::Untrusted | Problem::Other)
    };

    let repeated = state.certificates.hosts.iter().filter(|(_, record)| record.failures.len() >= FAILURES_MIN);
    let mut failing = repeated.filter_map(|(host, record)| {
        let domain = state.domains.get(host).filter(|it| it.dns.is_some_and(DnsCheck::has_passed))?;
        let service = domain.services.iter().find(|service| inputs.includes(service))?;
        Some((host, service, record.last_failure().filter(|failure| is_operators(failure))?))
    });

    let (host, service, failure) = failing.next()?;
    let count = 1 + failing.count();
    let cause = format!("no certificate can be ordered for {count} of the attached domains: {}", failure.problem);
    let fix =
        format!("check `acme_directory` and the servers' access to it; `orca domain ls {service}` shows each host");
    Some(Finding {
        key: "attached-domains".to_owned(),
        evidence: observations([format!("{host}: {}", failure.detail)]),
        ..Finding::new(Code::CertificateNotRenewed, cause, fix).about(service)
    })
}
