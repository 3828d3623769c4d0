//! The entries of `orca certs`: every HTTPS host and the issuer of its certificate.

use orca_cluster::certificate;
use orca_model::certificate::status::{CertificateStatus, Origin};
use orca_model::certificate::wildcard_of;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Host, Service};
use orca_model::state::State;
use orca_model::time::Timestamp;

/// Determines which routes use HTTPS. Creating it reads all services, so one is shared by a list of them.
#[derive(Debug)]
pub struct HttpsHosts<'a> {
    state: &'a State,
    supplied: SortedSet<&'a Host>,
}

impl<'a> HttpsHosts<'a> {
    pub fn new(state: &'a State) -> HttpsHosts<'a> {
        let services = state.services.values().filter(|deployed| deployed.removal.is_none());
        let supplied = certificate::hosts_with_supplied_certificate(services.map(|deployed| deployed.spec()));
        HttpsHosts { state, supplied }
    }

    /// The routes of a service whose host has a certificate from the ACME CA or from a service, or whose
    /// replicas serve TLS themselves.
    pub(crate) fn routes(&self, spec: &Service) -> Vec<String> {
        let routes = spec.routes.iter().filter(|route| {
            let has_certificate = self.supplied.contains(&route.host) || has_acme_certificate(self.state, &route.host);
            spec.edge.tls_passthrough.is_some() || (spec.edge.tls != Tls::Off && has_certificate)
        });
        routes.map(ToString::to_string).collect()
    }
}

pub fn certificates(state: &State) -> Vec<CertificateStatus> {
    let services = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let supplied_hosts = HttpsHosts::new(state).supplied;

    let mut hosts: SortedMap<Host, Vec<ServiceName>> = SortedMap::new();
    for (name, deployed) in services.filter(|(_, deployed)| deployed.spec().edge.tls != Tls::Off) {
        let subjects = deployed.spec().routes.iter().map(|route| match supplied_hosts.contains(&route.host) {
            true => route.host.clone(),
            false => certificate::subject(state, &name.project, &route.host),
        });
        for host in subjects.collect::<SortedSet<Host>>() {
            hosts.entry(host).or_default().push(name.clone());
        }
    }
    if let Some(domain) = &state.settings.domain {
        let host = certificate::protected_wildcard(state, domain).unwrap_or_else(|| Host::Exact(domain.clone()));
        hosts.entry(host).or_default();
    }

    hosts
        .into_iter()
        .filter_map(|(host, services)| host_status(state, &host, supplied_hosts.contains(&host), services))
        .collect()
}

/// `is_supplied` is whether a service provides the host's certificate. Returns `None` for a route that matches all
/// hosts.
fn host_status(state: &State, host: &Host, is_supplied: bool, services: Vec<ServiceName>) -> Option<CertificateStatus> {
    let name = display_name(host)?;
    let untrusted = certificate::untrusted_reason(&state.settings, host).filter(|_| !is_supplied);
    let origin = if is_supplied {
        Origin::Custom
    } else if untrusted.is_none() && certificate::can_order(&state.settings, host) {
        Origin::Acme
    } else {
        Origin::Edge
    };

    let record = state.certificates.hosts.get(&name).filter(|_| origin == Origin::Acme);
    let issued = record.and_then(|record| record.issued.as_ref());
    Some(CertificateStatus {
        origin,
        untrusted,
        services,
        issuer: issued.map(|issued| issued.issuer.clone()),
        not_after: issued.map(|issued| issued.not_after),
        order_at: certificate::order_at(state, &name, Timestamp(u64::MAX)).filter(|_| origin == Origin::Acme),
        ordering: record.is_some_and(|record| record.order.is_some()),
        failure: record.and_then(|record| record.failures.back().cloned()),
        host: name,
    })
}

/// The host in display form. `None` for a route that matches all hosts.
fn display_name(host: &Host) -> Option<String> {
    match host {
        Host::Exact(name) => Some(name.clone()),
        Host::Wildcard(name) => Some(format!("*.{name}")),
        Host::Any => None,
    }
}

/// Whether the ACME CA has issued a certificate for the host, or a wildcard certificate that covers it.
fn has_acme_certificate(state: &State, host: &Host) -> bool {
    let Some(name) = display_name(host) else { return false };
    is_issued(state, &name) || wildcard_of(&name).is_some_and(|wildcard| is_issued(state, &wildcard))
}

fn is_issued(state: &State, name: &str) -> bool {
    state.certificates.hosts.get(name).is_some_and(|record| record.issued.is_some())
}
