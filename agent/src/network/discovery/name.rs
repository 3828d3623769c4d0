//! Determines what a DNS name refers to for a client. This module performs no I/O.

use std::net::Ipv4Addr;

use orca_model::desired::project_of_network;
use orca_model::id::{Label, ServiceName};
use orca_model::route::{Tables, Upstream};

use crate::host::resolv_conf::SEARCH_DOMAIN;
use crate::network::callers::Caller;

/// The prefix of the name that lists a service's replicas, as in Docker Swarm.
const TASKS_PREFIX: &str = "tasks.";
/// The prefix of the same list without the caller. A PostgreSQL standby finds its primary there, ready or not.
pub const PEERS_PREFIX: &str = "peers.tasks.";

#[derive(Debug, Clone, Copy)]
pub(super) enum Resolution<'a> {
    Service(NamedService<'a>),
    /// The name does not exist externally either.
    Missing,
    /// Docker may know the name, for example as that of a container. Otherwise it is external.
    Local,
    External,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct NamedService<'a> {
    pub name: &'a ServiceName,
    pub upstream: &'a Upstream,
    /// The query is for `tasks.NAME`.
    pub lists_replicas: bool,
    /// The query is for `peers.tasks.NAME`.
    pub omits_caller: bool,
}

/// `name` is in lower case and has no final dot.
pub(super) fn resolve<'a>(name: &str, tables: &'a Tables, caller: &Caller) -> Resolution<'a> {
    let relative = strip_search_domain(name);
    let service = find_service(relative, tables, caller);
    if let Some(service) = service.filter(|service| caller.may_use(service.name, &service.upstream.endpoint)) {
        return Resolution::Service(service);
    }

    let peers = relative.strip_prefix(PEERS_PREFIX);
    let tasks =
        peers.or_else(|| relative.strip_prefix(TASKS_PREFIX)).and_then(|name| find_service(name, tables, caller));
    if let Some(service) = tasks.filter(|service| caller.is_in(&service.name.project)) {
        return Resolution::Service(NamedService { lists_replicas: true, omits_caller: peers.is_some(), ..service });
    }

    if service.is_some() || tasks.is_some() || relative != name || name == SEARCH_DOMAIN {
        Resolution::Missing
    } else if is_local(name, caller) {
        Resolution::Local
    } else {
        Resolution::External
    }
}

pub(super) fn strip_search_domain(name: &str) -> &str {
    name.strip_suffix(SEARCH_DOMAIN).and_then(|rest| rest.strip_suffix('.')).unwrap_or(name)
}

/// The service with this name or alias, even if the caller may not use it. An alias is valid only within its project.
pub(super) fn find_service<'a>(name: &str, tables: &'a Tables, caller: &Caller) -> Option<NamedService<'a>> {
    if name.contains('.') {
        let mut in_project = tables.services.iter().filter(|(service, _)| caller.is_in(&service.project));
        let aliased =
            in_project.find(|(_, upstream)| upstream.dotted_aliases.iter().any(|alias| alias.as_str() == name));
        if let Some((name, upstream)) = aliased {
            return Some(NamedService { name, upstream, lists_replicas: false, omits_caller: false });
        }
    }

    let name = qualify(name, caller)?;
    let name = tables.aliases.get(&name).filter(|_| caller.is_in(&name.project)).unwrap_or(&name);
    let (name, upstream) = tables.services.get_key_value(name)?;

    Some(NamedService { name, upstream, lists_replicas: false, omits_caller: false })
}

/// Parses `service.project`, or `service` in the caller's project.
pub(super) fn qualify(name: &str, caller: &Caller) -> Option<ServiceName> {
    let (service, project) = match (name.split_once('.'), caller) {
        (Some((service, project)), _) => (service, Label::new(project).ok()?),
        (None, Caller::Project { project, .. }) => (name, project.clone()),
        (None, Caller::Host | Caller::Unknown) => return None,
    };

    Some(ServiceName::new(project, Label::new(service).ok()?))
}

/// Docker resolves `CONTAINER`, `CONTAINER.NETWORK`, and the addresses in the caller's network.
fn is_local(name: &str, caller: &Caller) -> bool {
    let Caller::Project { project, network } = caller else { return false };

    if let Some(reversed) = name.strip_suffix(".in-addr.arpa").and_then(|octets| octets.parse::<Ipv4Addr>().ok()) {
        return network.contains(&Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()));
    }

    match name.split('.').nth(1) {
        Some(label) => project_of_network(label).as_ref() == Some(project),
        None => !name.is_empty(),
    }
}
