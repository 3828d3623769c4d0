//! The state of each attached domain, and the DNS records that direct it to the cluster.

use std::net::IpAddr;

use orca_model::certificate::{HostCertificate, Problem, UntrustedReason};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::domain::status::{DnsRecord, DomainState, DomainStatus};
use orca_model::domain::{DnsCheck, Domain, DomainRefusal};
use orca_model::id::ServiceName;
use orca_model::spec::Host;
use orca_model::state::State;
use orca_model::time::Timestamp;

use super::checks::is_loopback_name;
use crate::apply::ownership::domains::is_apex;
use crate::certificate::{self, allowance, attached, queue};
use crate::nat;
use crate::view::View;

const NO_EMAIL: &str = "no certificate is ordered, because `acme_email` is not set in cluster.toml";
const NOT_PUBLIC: &str = "no public certificate authority issues a certificate for this name";
const UNRESOLVED: &str = "the host has no DNS record";
const OTHER_SERVER: &str = "the DNS record of the host points to another server";
const STAGING: &str =
    "clients do not trust the certificate of a staging certificate authority; change `acme_directory` in cluster.toml";

/// The data that the statuses of all domains share.
#[derive(Debug)]
pub struct DomainStatuses<'a> {
    state: &'a State,
    wall_time: Timestamp,
    addresses: SortedSet<IpAddr>,
    /// The number of first orders that start before that of each waiting host.
    queue_positions: SortedMap<&'a String, usize>,
}

impl<'a> DomainStatuses<'a> {
    pub fn new(view: View<'a>) -> DomainStatuses<'a> {
        let wall_time = view.wall_time();
        let queued = queue::due_first_orders(view.state, wall_time);
        DomainStatuses {
            state: view.state,
            wall_time,
            addresses: public_addresses(view),
            queue_positions: queued.into_iter().zip(0..).collect(),
        }
    }

    pub fn of(&self, host: &String, domain: &Domain, service: &ServiceName) -> DomainStatus {
        let record = self.state.certificates.hosts.get(host);
        // A failed rollout can return to a revision without routes.
        let is_routed = self.state.services.get(service).is_some_and(|it| it.spec().attached_paths().next().is_some());
        let (state, cause) = match is_routed {
            true => self.progress(host, domain, record),
            false => (DomainState::Failed, Some(DomainRefusal::NoRoutes(service.clone()).to_string())),
        };

        let allowed_at =
            self.queue_positions.get(host).map(|position| allowance::allowed_at(self.state, *position, self.wall_time));
        let retry_at = certificate::order_at(self.state, host, self.wall_time).filter(|_| cause.is_some());
        let order_at = allowed_at.or(retry_at).filter(|at| *at > self.wall_time);
        let queue_cause = (state == DomainState::Ordering && order_at.is_some())
            .then(|| "the order waits for the rate limit of the certificate authority".to_owned());

        DomainStatus {
            host: host.clone(),
            service: service.clone(),
            state,
            cause: cause.or(queue_cause),
            records: self.records(host, service),
            order_at,
            not_after: record.and_then(|record| Some(record.issued.as_ref()?.not_after)),
        }
    }

    fn progress(&self, host: &str, domain: &Domain, record: Option<&HostCertificate>) -> (DomainState, Option<String>) {
        if is_loopback_name(host) {
            return (DomainState::Active, None);
        }

        let settings = &self.state.settings;
        let uses_tls = attached::uses_tls(self.state, domain);
        let issued =
            record.and_then(|record| record.issued.as_ref()).filter(|issued| self.wall_time < issued.not_after);
        let is_trusted = issued.is_some_and(|issued| !issued.is_staging());

        if uses_tls && !is_trusted && !attached::needs_certificate(self.state, host, domain) {
            let cause = match certificate::untrusted_reason(settings, &Host::Exact(host.to_owned())) {
                Some(UntrustedReason::NoEmail) => NO_EMAIL,
                Some(_) | None => NOT_PUBLIC,
            };
            return (DomainState::Failed, Some(cause.to_owned()));
        }

        match domain.dns {
            None => return (DomainState::WaitingForDns, None),
            Some(DnsCheck::Unresolved) => return (DomainState::WaitingForDns, Some(UNRESOLVED.to_owned())),
            Some(DnsCheck::OtherServer) => return (DomainState::WaitingForDns, Some(OTHER_SERVER.to_owned())),
            Some(DnsCheck::ReachesCluster | DnsCheck::ReachedCluster) => {}
        }

        let failure = record.and_then(HostCertificate::last_failure).filter(|it| it.problem != Problem::Interrupted);
        let failure = failure.map(|failure| format!("{}: {}", failure.problem, failure.detail));
        let is_ordering =
            domain.dns == Some(DnsCheck::ReachesCluster) || record.is_some_and(|record| record.order.is_some());

        if !uses_tls {
            (DomainState::Active, None)
        } else if is_trusted {
            (DomainState::Active, failure)
        } else if issued.is_some_and(|issued| issued.directory == settings.acme_directory()) {
            (DomainState::Failed, Some(STAGING.to_owned()))
        } else if failure.is_some() && !is_ordering {
            (DomainState::Failed, failure)
        } else {
            (DomainState::Ordering, None)
        }
    }

    /// A `CNAME` record follows changes of the cluster's addresses, but the apex of a zone cannot have one.
    fn records(&self, host: &str, service: &ServiceName) -> Vec<DnsRecord> {
        let record = |kind: &str, value: String| DnsRecord { kind: kind.to_owned(), name: host.to_owned(), value };

        match alias_target(self.state, service).filter(|target| *target != host && !is_apex(host)) {
            Some(target) => vec![record("CNAME", target.to_owned())],
            None => {
                let kind = |address: &IpAddr| if address.is_ipv4() { "A" } else { "AAAA" };
                self.addresses.iter().map(|address| record(kind(address), address.to_string())).collect()
            }
        }
    }
}

/// The name to which the `CNAME` record of a service's attached domain points.
pub fn alias_target<'a>(state: &'a State, service: &ServiceName) -> Option<&'a str> {
    let own = state.services.get(service).and_then(|deployed| deployed.spec().probe_host());
    own.into_iter().chain(state.settings.domain.as_deref()).find(|name| certificate::is_public(name, &state.settings))
}

/// The addresses at which clients reach the cluster: the floating ones, or else that of each node with a proxy.
fn public_addresses(view: View<'_>) -> SortedSet<IpAddr> {
    let floating = &view.state.floating_address;
    if floating.is_active {
        return floating.addresses.iter().copied().collect();
    }

    let nodes = view.state.nodes.iter().filter(|(_, node)| !node.witness && !node.dead);
    nodes.filter_map(|(id, _)| nat::public_address(view, *id).parse().ok()).collect()
}
