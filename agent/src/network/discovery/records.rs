//! Selects the addresses for a service's name. Clients such as nginx resolve a name only once, so the result depends neither
//! on the replicas nor on the state of eBPF: it is the virtual address. This module performs no I/O.
//!
//! A replica receives its own address instead, so that it can bind to its name and check its own health. `tasks.NAME` has
//! one address for each running replica.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::route::{Tables, Upstream};

use super::local_replicas::{address_in, replicas, routed_address};
use super::name::NamedService;
use crate::network::callers::Caller;
use crate::network::replica_addresses;

/// The limits of this node's listeners at the virtual addresses. By default there are none.
#[derive(Debug, Default)]
pub(super) struct ListenerCoverage {
    /// Neither eBPF nor nftables is available.
    pub only_declared_ports: bool,
    /// Addresses at which another process would respond.
    pub occupied_addresses: SortedSet<Ipv4Addr>,
}

/// `caller_address` is the caller's address if the caller is a replica of the service.
pub(super) fn addresses(
    service: NamedService<'_>,
    caller: &Caller,
    caller_address: Option<Ipv4Addr>,
    tables: &Tables,
    coverage: &ListenerCoverage,
) -> Vec<Ipv4Addr> {
    let upstream = service.upstream;
    let virtual_address = upstream.endpoint.address.filter(|address| !coverage.occupied_addresses.contains(address));
    let Caller::Project { network, .. } = *caller else { return Vec::from_iter(virtual_address) };

    if service.lists_replicas {
        // The tables do not list a replica that has only just started.
        let mut all = all_replicas(service, network, tables, coverage);
        all.extend(caller_address);
        all.retain(|address| !service.omits_caller || Some(*address) != caller_address);
        return Vec::from_iter(all);
    }

    if let Some(caller_address) = caller_address {
        return vec![caller_address];
    }

    // While a canary is measured, calls must use the virtual address, or they would not count toward its promotion.
    let is_measured = upstream.is_canary_measured && upstream.endpoint.port.is_some();
    if let Some(address) = virtual_address.filter(|_| !coverage.only_declared_ports || is_measured) {
        return vec![address];
    }

    let local = local_replicas(upstream, network);
    if local.is_empty() { Vec::from_iter(virtual_address) } else { local }
}

/// Each replica's own address if the network has a route to it, and otherwise its virtual address.
fn all_replicas(
    service: NamedService<'_>,
    network: Ipv4Net,
    tables: &Tables,
    coverage: &ListenerCoverage,
) -> SortedSet<Ipv4Addr> {
    let is_routed = tables.overlay.as_ref().and_then(|overlay| overlay.subnet(&service.name.project)) == Some(network);
    let mut addresses: SortedMap<ReplicaId, Ipv4Addr> = SortedMap::new();

    for backend in service.upstream.replicas() {
        let address = address_in(backend, network).or(routed_address(backend).filter(|_| is_routed));
        addresses.extend(address.map(|address| (backend.replica, *address.ip())));
    }

    if addresses.len() < service.upstream.replicas().count() && !coverage.only_declared_ports {
        for (address, (owner, replica)) in replica_addresses::assign(tables) {
            if owner == service.name {
                addresses.entry(replica).or_insert(address);
            }
        }
    }

    addresses.into_values().collect()
}

/// The ready replicas in the network. A service without a port is also reachable while it starts.
fn local_replicas(upstream: &Upstream, network: Ipv4Net) -> Vec<Ipv4Addr> {
    let ready: Vec<_> = replicas(upstream, network).map(|(_, address)| *address.ip()).collect();
    if !ready.is_empty() || upstream.endpoint.port.is_some() {
        return ready;
    }

    upstream.unready.iter().filter_map(|backend| Some(*address_in(backend, network)?.ip())).collect()
}
