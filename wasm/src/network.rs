//! The destinations of a module's [HTTP requests](http) and [`sockets`]. It can reach the services that a container of its
//! project can, by name, and the hosts that its service lists. All other names are refused before any DNS lookup.
//!
//! A listed host is reached only at a public address or in a network of `[policy] allow_outbound`. The address is checked
//! after the lookup, so a DNS change cannot bypass the check. No policy opens the addresses of containers and services.

mod http;
mod pool;
mod sockets;

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use orca_dataplane::Services;
use orca_logs::{Source, Writer};
use orca_model::collections::SortedSet;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::outbound::is_permitted;
use parking_lot::RwLock;

pub(super) use self::http::HttpClient;
pub(super) use self::sockets::Sockets;
pub use self::sockets::{ConnectionHandler, ServicePorts};

/// The networks in `[policy] allow_outbound`. All replicas of a node share the set, so a change applies to their next
/// connections.
pub(super) type AllowedNetworks = Arc<RwLock<SortedSet<IpNet>>>;

/// The rules for the connections of one replica.
pub(super) struct Access {
    /// The external hosts in the `outbound` list of the service.
    pub(super) listed: SortedSet<String>,
    pub(super) allowed_networks: AllowedNetworks,
    pub(super) project: Label,
    pub(super) services: Services,
    pub(super) service_ports: Option<Arc<dyn ServicePorts>>,
    pub(super) log: Writer,
}

/// Why a destination is refused, with the setting that allows it.
#[derive(Debug, thiserror::Error)]
enum Denial {
    #[error(
        "it is not a service of this project, and not listed in `outbound`; add it to `outbound` in [service.module], or \
         set `internal = true` in the service of another project"
    )]
    Unlisted,
    #[error("its port is not listed; add \"{host}:{port}\" to `outbound` in [service.module]")]
    UnlistedPort { host: String, port: u16 },
    #[error(
        "its name does not resolve to a public address; an admin can allow a private network with `[policy] \
         allow_outbound` in cluster.toml"
    )]
    NotPublic,
    #[error("its address is in `container_cidr` or `service_cidr`; call the service by its name")]
    ClusterAddress,
}

impl Access {
    /// The service that a host name such as `store` or `store.shop` refers to, if the module may use it.
    fn find_service(&self, host: &str) -> Option<ServiceName> {
        let host = host.strip_suffix(".orca.internal").unwrap_or(host);
        let (service, project) = host.split_once('.').unwrap_or((host, self.project.as_str()));
        let name = ServiceName::new(Label::new(project).ok()?, Label::new(service).ok()?);
        self.services.resolve(&name, &self.project)
    }

    /// Checks a host and port against the list. An entry without a port allows `default_ports`.
    fn check_listed(&self, host: &str, port: u16, default_ports: &[u16]) -> Result<(), Denial> {
        check_listed(&self.listed, host, port, default_ports)
    }

    fn is_host_listed(&self, host: &str) -> bool {
        listed_ports(&self.listed, host).next().is_some()
    }

    /// Checks an address of a listed host.
    fn check_address(&self, address: IpAddr) -> Result<(), Denial> {
        if !is_permitted(&self.allowed_networks.read(), address) {
            return Err(Denial::NotPublic);
        }
        // A network in `allow_outbound`, such as 10.0.0.0/8, may include the containers of all projects.
        if self.services.is_container_address(address) { Err(Denial::ClusterAddress) } else { Ok(()) }
    }

    /// Writes to the module's log.
    fn report(&self, text: &str) {
        self.log.line(Source::Orca, text);
    }
}

/// The form of a name or an address in which it is compared.
fn normalize_host(host: &str) -> String {
    host.trim_start_matches('[').trim_end_matches(']').trim_end_matches('.').to_ascii_lowercase()
}

fn check_listed(list: &SortedSet<String>, host: &str, port: u16, default_ports: &[u16]) -> Result<(), Denial> {
    let mut ports = listed_ports(list, host).peekable();
    if ports.peek().is_none() {
        return Err(Denial::Unlisted);
    }

    match ports.any(|listed| listed.map_or(default_ports.contains(&port), |listed| listed == port)) {
        true => Ok(()),
        false => Err(Denial::UnlistedPort { host: host.to_owned(), port }),
    }
}

/// The port, if any, of each entry that names the host. Entries look like `api.example.com` or `*.example.com:8443`.
fn listed_ports<'a>(list: &'a SortedSet<String>, host: &'a str) -> impl Iterator<Item = Option<u16>> + 'a {
    list.iter().filter_map(move |entry| {
        let (pattern, port) = match entry.rsplit_once(':') {
            Some((pattern, port)) if !pattern.contains(':') => (pattern, port.parse().ok()),
            _ => (entry.as_str(), None),
        };
        let is_match = match pattern.strip_prefix("*.") {
            // At least one label must precede the dot, as in routes.
            Some(suffix) => host.strip_suffix(suffix).is_some_and(|rest| rest.len() > 1 && rest.ends_with('.')),
            None => pattern == host,
        };
        is_match.then_some(port)
    })
}
