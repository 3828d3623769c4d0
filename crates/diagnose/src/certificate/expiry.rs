//! The expiry of node certificates and of user-provided certificates. ACME certificates are checked with
//! their services.

use std::time::Duration;

use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::report::symptoms::NodeCertificate;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};

const WARN_BEFORE: Duration = Duration::from_secs(14 * 24 * 60 * 60);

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
    check
}
