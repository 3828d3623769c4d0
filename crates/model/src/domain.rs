//! Attached domains: hosts that belong to a service and not to one of its revisions. An application adds its customers'
//! hosts in this way, so there can be thousands, and their names are untrusted input.
//!
//! The state, the routing tables and their deltas keep these hosts in [`ChunkedMap`]s, so that a change of one host
//! copies and sends only that host.

pub mod status;
pub mod tables;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::ServiceName;
use crate::shared::chunked::ChunkedMap;
use crate::spec::{Host, Service};
use crate::time::Timestamp;

/// The maximum number of attached domains in a cluster. Every node has a certificate for each.
pub const DOMAINS_MAX: usize = 20_000;

/// The attached domains by host name.
pub type Domains = ChunkedMap<String, Domain>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Domain {
    /// At least one service. All are of one project, and each serves its own paths.
    pub services: SortedSet<ServiceName>,
    /// When it was last added, by the wall clock. Recent domains are checked more often.
    pub added: Timestamp,
    /// The result of the last check. `None` until the first one has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsCheck>,
}

/// Where the requests for a host arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsCheck {
    Unresolved,
    OtherServer,
    /// The certificate order that is due may start.
    ReachesCluster,
    /// The last check passed, but the next order needs a new one.
    ReachedCluster,
}

impl DnsCheck {
    pub fn has_passed(self) -> bool {
        matches!(self, DnsCheck::ReachesCluster | DnsCheck::ReachedCluster)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DomainUpdate {
    /// Attaches all hosts or none. A host that is attached and has no certificate yet is checked again immediately.
    Add {
        service: ServiceName,
        hosts: SortedSet<String>,
        /// Detach the hosts from the services of the project that serve one of the same paths.
        may_move: bool,
    },
    Remove {
        service: ServiceName,
        hosts: SortedSet<String>,
    },
    RecordCheck {
        host: String,
        result: DnsCheck,
    },
}

/// Why a host cannot be attached, or a deploy cannot change a service. The messages for a host name no service of
/// another project, because an application may show them to its customers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum DomainRefusal {
    #[error("{0} has no routes; give it `domain` or `routes` in its service file, and deploy it")]
    NoRoutes(ServiceName),
    #[error("{0} is in use by another service of this cluster, or is reserved; use another host")]
    Unavailable(String),
    #[error("{0} would take requests from a service of another project that serves every host; give that one a domain")]
    CatchAll(String),
    #[error("{host} is attached to {owner}, which serves the same path; add `--move` to take it over")]
    SamePath { host: String, owner: ServiceName },
    #[error("the cluster would have more than {DOMAINS_MAX} attached domains; remove some with `orca domain rm`")]
    TooMany,
    #[error(
        "{service} cannot have {host}, because {attached} is attached to {owner}; use another domain, or run: orca \
         domain rm {owner} {attached}"
    )]
    Attached { service: ServiceName, host: Box<Host>, attached: String, owner: Box<ServiceName> },
    #[error(
        "this change would leave the attached domains of {0} without a route; first move them with `orca domain add \
         --move`, or remove them with `orca domain rm`"
    )]
    WouldBeUnserved(ServiceName),
    #[error(
        "{service} and {other} would both serve the same path of {host}; change `routes`, or run: orca domain rm \
         {service} {host}"
    )]
    WouldSharePath { service: ServiceName, other: Box<ServiceName>, host: String },
}

impl Service {
    /// The paths that it serves on an attached domain: those of its main host. The paths of its other hosts may be
    /// meant for those hosts only.
    pub fn attached_paths(&self) -> impl Iterator<Item = &String> {
        let is_main = |host: &Host| matches!(host, Host::Exact(name) if Some(name.as_str()) == self.probe_host());
        let mut hosts = self.served_routes().map(|route| &route.host);
        let first = hosts.next();
        let main = hosts.find(|host| is_main(host)).or(first);

        self.served_routes().filter(move |route| Some(&route.host) == main).map(|route| &route.path)
    }

    /// A service with `tls_passthrough` receives the connections for all paths.
    pub fn shares_attached_path(&self, other: &Service) -> bool {
        self.edge.tls_passthrough.or(other.edge.tls_passthrough).is_some()
            || self.attached_paths().any(|path| other.attached_paths().any(|other_path| path == other_path))
    }
}
