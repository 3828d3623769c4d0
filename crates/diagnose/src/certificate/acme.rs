//! Explains why a host has no certificate that browsers trust. This does not depend on the replicas, so it is checked
//! only for a service that is ready.

use std::time::Duration;

use orca_cluster::certificate::{reachability, subject};
use orca_cluster::nat;
use orca_cluster::view::View;
use orca_model::certificate::{CertificateFailure, HostCertificate, IssuedCertificate, Problem};
use orca_model::collections::StableSort as _;
use orca_model::diagnosis::Code;
use orca_model::id::{Label, NodeId};
use orca_model::spec::Settings;
use orca_model::spec::edge::Tls;
use orca_model::spec::outbound::is_public;
use orca_model::state::DeployedService;
use orca_model::time::Timestamp;

use crate::finding::Finding;

/// How long a renewal may be overdue before its failure is reported. Certificates are renewed weeks before expiry, and
/// most failures are transient. A short-lived certificate gets a quarter of the time between renewal and expiry.
const RENEWAL_GRACE: Duration = Duration::from_secs(24 * 60 * 60);

/// An expired certificate, which browsers reject regardless of the service's response.
pub(crate) fn diagnose_expiry(view: View<'_>, project: &Label, deployed: &DeployedService) -> Option<Finding> {
    let wall_time = view.wall_time();
    let expired = records(view, project, deployed).into_iter().filter_map(|(host, record)| {
        let issued = record.issued.as_ref().filter(|issued| issued.not_after <= wall_time)?;
        Some((issued.not_after, host, record))
    });
    let (expired_at, host, record) = expired.min_by_key(|(expired_at, ..)| *expired_at)?;

    let cause = format!("browsers refuse to open {host}: its certificate expired {}", expired_at.format_utc_minute());
    let failure = record.last_failure();
    let fix = match failure {
        _ if view.state.settings.acme_email.is_none() => {
            "set `acme_email` under [cluster] in cluster.toml and deploy it: without it no certificate is renewed"
                .to_owned()
        }
        Some(failure) => fix(view, host, failure),
        None => {
            format!("correct the clock if it is not {}; then: orca certs retry {host}", wall_time.format_utc_minute())
        }
    };

    Some(Finding::new(Code::CertificateExpired, cause, fix).with_observations(evidence(view, record)))
}

/// A certificate that cannot be obtained or renewed.
pub(crate) fn diagnose_order_failure(view: View<'_>, project: &Label, deployed: &DeployedService) -> Option<Finding> {
    view.state.settings.acme_email.as_ref()?;
    let wall_time = view.wall_time();
    if let Some(diagnosis) = diagnose_staging_ca(view, project, deployed) {
        return Some(diagnosis);
    }

    let failing = records(view, project, deployed).into_iter().filter_map(|(host, record)| {
        let failure = record.last_failure()?;
        let from_current_ca =
            record.issued.as_ref().filter(|issued| issued.directory == view.state.settings.acme_directory());
        from_current_ca.is_none_or(|issued| overdue_at(issued) <= wall_time).then_some((host, record, failure))
    });
    // A host without a certificate is more urgent than one whose certificate is still valid.
    let (host, record, failure) =
        failing.min_by_key(|(_, record, _)| record.issued.as_ref().map(|issued| issued.not_after))?;

    let problem = failure.problem;
    let (code, cause) = match &record.issued {
        None => (
            Code::CertificateMissing,
            format!("it serves, but {host} has no certificate that browsers trust: {problem}"),
        ),
        Some(IssuedCertificate { not_after, .. }) => (
            Code::CertificateNotRenewed,
            format!(
                "it serves, but the certificate of {host} expires {} and cannot be renewed: {problem}",
                not_after.format_utc_minute()
            ),
        ),
    };
    Some(Finding::new(code, cause, fix(view, host, failure)).with_observations(evidence(view, record)))
}

/// A trusted certificate that is due, and is not renewed because the configured CA would issue an untrusted one.
fn diagnose_staging_ca(view: View<'_>, project: &Label, deployed: &DeployedService) -> Option<Finding> {
    records(view, project, deployed).into_iter().find_map(|(host, record)| {
        let expires = record.trusted_certificate_expiry(view.state.settings.acme_directory())?.format_utc_minute();
        record.issued.as_ref().filter(|issued| issued.renew_at <= view.wall_time())?;
        let cause = format!(
            "it serves, but the certificate of {host} expires {expires} and is not renewed: `acme_directory` is a \
             staging environment"
        );
        let fix = "remove `acme_directory` from cluster.toml or set a production CA, and deploy it".to_owned();
        Some(Finding::new(Code::CertificateNotRenewed, cause, fix))
    })
}

/// The records of the certificates that are ordered for the service's hosts.
fn records<'a>(view: View<'a>, project: &Label, deployed: &DeployedService) -> Vec<(&'a str, &'a HostCertificate)> {
    let state = view.state;
    if state.certificates.hosts.is_empty() {
        return Vec::new();
    }

    let spec = deployed.spec();
    let routes = spec.routes.iter().filter(|_| spec.edge.tls == Tls::Auto);
    let mut names: Vec<String> = routes.map(|route| subject(state, project, &route.host).to_string()).collect();
    names.dedup();
    let entries = names.iter().filter_map(|name| state.certificates.hosts.get_key_value(name));
    entries.map(|(name, record)| (name.as_str(), record)).collect()
}

fn evidence(view: View<'_>, record: &HostCertificate) -> Vec<String> {
    let failure = record.last_failure();
    let detail = failure.filter(|failure| !failure.detail.is_empty());
    let detail = detail.map(|failure| format!("{}: {}", failure.at.format_utc_minute(), failure.detail));
    let next_order = match record.order_at(view.state.settings.acme_directory(), Timestamp(u64::MAX)) {
        _ if view.state.settings.acme_email.is_none() => None,
        None => Some("a new order is under way".to_owned()),
        Some(at) if at <= view.wall_time() => Some("the next try begins now".to_owned()),
        Some(at) => Some(format!("next try {}", at.format_utc_minute())),
    };
    let port = failure.filter(|failure| failure.problem == Problem::Connection).and_then(|_| wrong_proxy_port(view));

    detail.into_iter().chain(port).chain(next_order).collect()
}

/// Reports that no proxy listens on the port that CAs use for validation.
fn wrong_proxy_port(view: View<'_>) -> Option<String> {
    let mut ports = view
        .inventory
        .all()
        .flat_map(|(_, node_report)| &node_report.facts.http_addresses)
        .map(std::net::SocketAddr::port);
    let first = ports.next()?;
    let is_elsewhere = first != 80 && ports.all(|port| port != 80);
    is_elsewhere.then(|| format!("the proxy listens on port {first}, and the authority connects to port 80"))
}

/// The name of a node, with its public address unless that is a private one, which a CA cannot reach.
fn describe_node(view: View<'_>, node: NodeId) -> String {
    let name = view.state.node_name(node);
    let address = nat::public_address(view, node);
    let is_usable = address.parse().map_or_else(|_| address.contains('.'), is_public);

    if is_usable { format!("{name} ({address})") } else { name }
}

fn fix(view: View<'_>, host: &str, failure: &CertificateFailure) -> String {
    let settings = &view.state.settings;
    let directory = settings.acme_directory();
    // A shell would expand a wildcard.
    let quote = if host.starts_with('*') { "'" } else { "" };
    let retry = format!("then: orca certs retry {quote}{host}{quote}");
    let dead = reachability::dead_nodes(view.state, &[], &failure.detail);

    match failure.problem {
        Problem::Connection | Problem::WrongResponse if !dead.is_empty() => {
            format!("{host} points to a node that is down: start {}, or remove the DNS record; {retry}", dead.join(" and "))
        }
        Problem::Other if settings.dns_zone(host).is_some() => {
            format!("correct the error above; check the zone's [[acme.dns]] entry in cluster.toml and its secret; {retry}")
        }
        Problem::Unreachable => {
            format!("find out why the control node cannot reach it (`curl {directory}`); Orca keeps trying")
        }
        Problem::Untrusted => format!(
            "correct the control node's clock if it is not {}; for an authority of your own, make the control node \
             trust its root certificate; {retry}",
            view.wall_time().format_utc_minute()
        ),
        Problem::RateLimited => {
            "nothing to do: Orca tries again when the authority allows it; for experiments, set `acme_directory` to its staging \
             environment"
                .to_owned()
        }
        Problem::Dns => {
            // The router of a node behind NAT may forward no port to it.
            let nodes = view.state.nodes.iter().filter(|(_, node)| !node.dead && !node.witness);
            let mut nodes: Vec<NodeId> = nodes.map(|(id, _)| *id).collect();
            nodes.stable_sort_by_key(|node| nat::translated_address(view, *node).is_some());
            let nodes: Vec<String> = nodes.into_iter().take(3).map(|node| describe_node(view, node)).collect();
            format!("create an A or AAAA record for {host} with the public address of {}; {retry}", nodes.join(" or "))
        }
        Problem::Connection => format!(
            "open ports 80 and 443 to the internet, also at your provider, and check that {host} has only the \
             addresses of this cluster; {retry}"
        ),
        Problem::WrongResponse => format!(
            "make {host} point only to this cluster (A and AAAA records), and let a proxy or CDN in front pass on \
             /.well-known/acme-challenge/; {retry}"
        ),
        Problem::Caa => {
            format!("allow {} in the CAA records of {host} and the domains above it; {retry}", issuer(settings))
        }
        Problem::Rejected => "use another domain, or give `tls` your own certificate".to_owned(),
        Problem::Interrupted | Problem::Other => format!("do what the authority says; {retry}"),
    }
}

/// The CA's name in a CAA record.
fn issuer(settings: &Settings) -> &str {
    let is_lets_encrypt = settings.acme_directory().contains("letsencrypt.org");
    if is_lets_encrypt { "`letsencrypt.org`" } else { "your certificate authority" }
}

/// The time after which a renewal that has not succeeded is reported.
fn overdue_at(issued: &IssuedCertificate) -> Timestamp {
    issued.renew_at + RENEWAL_GRACE.min(issued.not_after.since(issued.renew_at) / 4)
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};
    use orca_model::time::Timestamp;

    use super::*;
    use crate::why::tests::World;

    const HOST: &str = "shop.example.com";
    /// 2026-12-18 21:00 UTC.
    const NOW: Timestamp = Timestamp(1_797_627_600_000);
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    fn world(record: HostCertificate) -> World {
        let mut world = World::new("domain = \"shop.example.com\"\n");
        world.wall_time = NOW;
        world.state.settings.acme_email = Some("ops@example.com".to_owned());
        world.state.certificates.hosts.insert(HOST.to_owned(), record);
        world
    }

    fn certificate_failure(problem: Problem, detail: &str) -> CertificateFailure {
        CertificateFailure { at: NOW - DAY / 24, problem, detail: detail.to_owned(), retry_at: Some(NOW + DAY) }
    }

    fn issued_certificate(not_after: Timestamp, renew_at: Timestamp) -> IssuedCertificate {
        let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
        let key = SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value };
        IssuedCertificate {
            intermediates: None,
            proxy_key: None,
            chain: "".into(),
            key,
            directory: Settings::ACME_DIRECTORY.to_owned(),
            issuer: "R11".to_owned(),
            not_before: NOW - 60 * DAY,
            not_after,
            renew_at,
        }
    }

    #[track_caller]
    fn check_missing(problem: Problem, detail: &str, expect: &Expect) {
        world(HostCertificate {
            failures: [certificate_failure(problem, detail)].into(),
            ..HostCertificate::default()
        })
        .assert_diagnosis(expect);
    }

    #[test]
    fn a_dns_hint_has_the_address_of_a_node_only_if_it_is_public() {
        let failures = [certificate_failure(Problem::Dns, "NXDOMAIN")].into();
        let mut world = world(HostCertificate { failures, ..HostCertificate::default() });
        for (address, expected) in [("one.example.com:6880", "n1 (one.example.com);"), ("10.0.0.1:6880", "n1;")] {
            world.state.nodes.get_mut(&NodeId(1)).unwrap().address = address.to_owned();
            let fix = world.why().unwrap().fix.unwrap();
            assert!(fix.contains(&format!("the public address of {expected}")), "{fix}");
        }
    }

    #[test]
    fn each_issuance_problem_is_reported_with_its_fix() {
        check_missing(
            Problem::Dns,
            "NXDOMAIN looking up A for shop.example.com",
            &expect![[r#"
            certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the name does not resolve
              2026-12-18 20:00 UTC: NXDOMAIN looking up A for shop.example.com
              next try 2026-12-19 21:00 UTC
              fix: create an A or AAAA record for shop.example.com with the public address of n1; then: orca certs retry shop.example.com
        "#]],
        );
        check_missing(
            Problem::Connection,
            "203.0.113.7: timeout during connect",
            &expect![[r#"
            certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority cannot connect to this name
              2026-12-18 20:00 UTC: 203.0.113.7: timeout during connect
              next try 2026-12-19 21:00 UTC
              fix: open ports 80 and 443 to the internet, also at your provider, and check that shop.example.com has only the addresses of this cluster; then: orca certs retry shop.example.com
        "#]],
        );
        check_missing(
            Problem::WrongResponse,
            "the key authorization is wrong: got \"<html>\"",
            &expect![[r#"
                certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: another server responds at this name
                  2026-12-18 20:00 UTC: the key authorization is wrong: got "<html>"
                  next try 2026-12-19 21:00 UTC
                  fix: make shop.example.com point only to this cluster (A and AAAA records), and let a proxy or CDN in front pass on /.well-known/acme-challenge/; then: orca certs retry shop.example.com
            "#]],
        );
        check_missing(
            Problem::Caa,
            "CAA record for example.com prevents issuance",
            &expect![[r#"
            certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: a CAA record forbids this certificate authority
              2026-12-18 20:00 UTC: CAA record for example.com prevents issuance
              next try 2026-12-19 21:00 UTC
              fix: allow `letsencrypt.org` in the CAA records of shop.example.com and the domains above it; then: orca certs retry shop.example.com
        "#]],
        );
        check_missing(
            Problem::RateLimited,
            "too many certificates already issued",
            &expect![[r#"
                certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority's rate limit was reached
                  2026-12-18 20:00 UTC: too many certificates already issued
                  next try 2026-12-19 21:00 UTC
                  fix: nothing to do: Orca tries again when the authority allows it; for experiments, set `acme_directory` to its staging environment
            "#]],
        );
        check_missing(
            Problem::Unreachable,
            "connection refused",
            &expect![[r#"
                certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority does not respond
                  2026-12-18 20:00 UTC: connection refused
                  next try 2026-12-19 21:00 UTC
                  fix: find out why the control node cannot reach it (`curl https://acme-v02.api.letsencrypt.org/directory`); Orca keeps trying
            "#]],
        );
        check_missing(
            Problem::Untrusted,
            "certificate not valid yet",
            &expect![[r#"
                certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority's TLS certificate is not trusted
                  2026-12-18 20:00 UTC: certificate not valid yet
                  next try 2026-12-19 21:00 UTC
                  fix: correct the control node's clock if it is not 2026-12-18 21:00 UTC; for an authority of your own, make the control node trust its root certificate; then: orca certs retry shop.example.com
            "#]],
        );
        check_missing(
            Problem::Rejected,
            "policy forbids issuing for name",
            &expect![[r#"
                certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority does not issue certificates for this name
                  2026-12-18 20:00 UTC: policy forbids issuing for name
                  next try 2026-12-19 21:00 UTC
                  fix: use another domain, or give `tls` your own certificate
            "#]],
        );
        check_missing(Problem::Interrupted, "", &expect!["nothing"]);
    }

    #[test]
    fn a_connection_failure_mentions_a_proxy_that_is_not_on_port_80() {
        let mut world = world(HostCertificate {
            failures: [certificate_failure(Problem::Connection, "")].into(),
            ..HostCertificate::default()
        });
        world.node_report.facts.http_addresses = vec!["0.0.0.0:8080".parse().unwrap()];
        world.assert_diagnosis(&expect![[r#"
            certificate-missing: it serves, but shop.example.com has no certificate that browsers trust: the certificate authority cannot connect to this name
              the proxy listens on port 8080, and the authority connects to port 80
              next try 2026-12-19 21:00 UTC
              fix: open ports 80 and 443 to the internet, also at your provider, and check that shop.example.com has only the addresses of this cluster; then: orca certs retry shop.example.com
        "#]]);
    }

    #[test]
    fn an_expired_certificate_comes_before_one_that_is_missing() {
        let failures = [certificate_failure(Problem::Caa, "CAA record for example.com prevents issuance")];
        let expired = HostCertificate {
            issued: Some(issued_certificate(NOW - DAY, NOW - 30 * DAY)),
            failures: failures.into(),
            ..HostCertificate::default()
        };
        let mut world = world(expired.clone());
        world.assert_diagnosis(&expect![[r#"
            certificate-expired: browsers refuse to open shop.example.com: its certificate expired 2026-12-17 21:00 UTC
              2026-12-18 20:00 UTC: CAA record for example.com prevents issuance
              next try 2026-12-19 21:00 UTC
              fix: allow `letsencrypt.org` in the CAA records of shop.example.com and the domains above it; then: orca certs retry shop.example.com
        "#]]);

        world.state.settings.acme_email = None;
        world.assert_diagnosis(&expect![[r#"
            certificate-expired: browsers refuse to open shop.example.com: its certificate expired 2026-12-17 21:00 UTC
              2026-12-18 20:00 UTC: CAA record for example.com prevents issuance
              fix: set `acme_email` under [cluster] in cluster.toml and deploy it: without it no certificate is renewed
        "#]]);

        world.state.settings.acme_email = Some("ops@example.com".to_owned());
        world.state.certificates.hosts.insert(HOST.to_owned(), HostCertificate { failures: [].into(), ..expired });
        world.assert_diagnosis(&expect![[r#"
            certificate-expired: browsers refuse to open shop.example.com: its certificate expired 2026-12-17 21:00 UTC
              the next try begins now
              fix: correct the clock if it is not 2026-12-18 21:00 UTC; then: orca certs retry shop.example.com
        "#]]);
    }

    #[test]
    fn a_renewal_that_fails_is_reported_when_it_is_late() {
        let renewing = |renew_at| {
            let failures = [certificate_failure(Problem::Unreachable, "connection refused")].into();
            world(HostCertificate {
                issued: Some(issued_certificate(NOW + 20 * DAY, renew_at)),
                failures,
                ..HostCertificate::default()
            })
        };
        renewing(NOW - DAY / 2).assert_diagnosis(&expect!["nothing"]);
        renewing(NOW - 2 * DAY).assert_diagnosis(&expect![[r#"
            certificate-not-renewed: it serves, but the certificate of shop.example.com expires 2027-01-07 21:00 UTC and cannot be renewed: the certificate authority does not respond
              2026-12-18 20:00 UTC: connection refused
              next try 2026-12-19 21:00 UTC
              fix: find out why the control node cannot reach it (`curl https://acme-v02.api.letsencrypt.org/directory`); Orca keeps trying
        "#]]);
    }

    #[test]
    fn a_renewal_blocked_by_a_staging_ca_is_reported() {
        let issued = Some(issued_certificate(NOW + 20 * DAY, NOW - DAY));
        let mut world = world(HostCertificate { issued, ..HostCertificate::default() });
        world.state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
        world.assert_diagnosis(&expect![[r#"
            certificate-not-renewed: it serves, but the certificate of shop.example.com expires 2027-01-07 21:00 UTC and is not renewed: `acme_directory` is a staging environment
              fix: remove `acme_directory` from cluster.toml or set a production CA, and deploy it
        "#]]);
    }

    #[test]
    fn a_service_without_automatic_tls_gets_no_certificate_diagnosis() {
        let mut world = world(HostCertificate {
            failures: [certificate_failure(Problem::Dns, "NXDOMAIN")].into(),
            ..HostCertificate::default()
        });
        let deployed = world.api();
        let record = deployed.revisions.get_mut(&deployed.target).unwrap();
        record.spec.edge.tls = Tls::Off;
        world.assert_diagnosis(&expect!["nothing"]);
    }
}
