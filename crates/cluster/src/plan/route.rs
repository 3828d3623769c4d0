//! Computes the complete routing tables of every node from placements and readiness. Requests go only to replicas
//! that were last reported ready, on nodes that are not suspect. While a peer still reaches a replica on a suspect node,
//! it leaves only the tables of the nodes that do not. Canary weights are applied here.
//!
//! # Route ownership
//!
//! Configuration changes immediately, but replicas take time to start. A route that always followed the newest
//! configuration would return 404 or 503 until a replica is ready, which may never happen. Each route therefore has a
//! *holder*, stored in [`State::routes`](orca_model::state::State::routes): the last service that had the route in a
//! settled (successfully rolled out) revision, or the first to serve it.
//!
//! 1. The holder keeps its route as long as it claims it. Other services that claim the route wait, and `orca why`
//!    reports this.
//! 2. If the holder no longer claims the route, the first service that does serves it as soon as it has a ready replica
//!    of its target revision, outside a canary trial. That service becomes the holder once it has settled; if its
//!    rollout is abandoned first, the route reverts.
//! 3. Until then the holder continues to serve the route: while it may still roll back to the revision that has the
//!    route, and, if it has a ready replica, while another service claims the route and is not ready. A pruned service
//!    is kept for this purpose; one that is removed by `orca rm` is not. The same applies to a service that took the
//!    route in a deploy that was superseded before it settled, as long as no other service can serve it. It also
//!    applies to a service that claimed the route, while the holder is not ready and has the route again only because
//!    its own new revision was abandoned.
//! 4. A route without a holder is added immediately, so that its error page explains the problem. However, if another
//!    service of the same project or host serves those requests through a more general route, it continues to do so
//!    until the new service is ready. A catch-all route of another project never serves a named host.

mod backends;
pub mod cache;
mod claims;
mod domains;
#[cfg(test)]
mod tests;
mod unready;

use std::net::IpAddr;
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ServiceName};
use orca_model::network::nat::host_of;
use orca_model::route::{Backend, BackendLocation, Certificates, Exposed, Ingress, Tables, Upstream};
use orca_model::spec::ExposedPort;
use orca_model::state::{Availability, DeployedService, State};

use self::backends::upstream;
use self::claims::Claims;
pub use self::claims::{next, pending_handover};
use self::domains::DomainTableCache;
use crate::certificate::reachability;
use crate::nat;
use crate::plan::ServiceList;
use crate::view::View;

/// The fewest voters that keep a quorum when one of them fails.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// The tables for a node without replicas. Their sequence number is set when they are sent.
pub fn tables(view: View<'_>) -> Tables {
    let all: Vec<_> = view.state.services.iter().collect();
    let services = all.iter().map(|&(name, deployed)| (name.clone(), Arc::new(upstream(view, name, deployed, None))));
    let services = services.collect();
    let routes = Claims::new(view).resolve(&services);
    let domains = DomainTableCache::default().update(view.state, true);
    Tables { services, routes, domains, ..cluster_fields(view, &all, host_certificates(view.state)) }
}

/// Whether a service appears in the [`cluster_fields`].
fn affects_cluster_fields(deployed: &DeployedService) -> bool {
    let spec = deployed.spec();
    deployed.maintenance || !spec.aliases.is_empty() || !spec.expose.is_empty() || spec.edge.ban.is_some()
}

/// Tables without routes, domains and service entries. `services` must include all that [affect them](affects_cluster_fields).
fn cluster_fields(view: View<'_>, services: &ServiceList<'_>, hosts: Certificates) -> Tables {
    Tables {
        number: Default::default(),
        generation: Default::default(),
        routes: Default::default(),
        services: Default::default(),
        certificates: certificates(view.state, hosts),
        domains: Default::default(),
        mesh_peers: Default::default(),
        nat_peers: Default::default(),
        service_cidr: Some(view.state.settings.service_cidr()),
        xdp: view.state.settings.xdp,
        exposed: exposed(view, services),
        overlay: None,
        aliases: aliases(view.state, services),
        http_connections_per_second: view.state.settings.connections_per_second,
        ingress: ingress(view, services),
        dead_nodes: dead_nodes(view.state),
    }
}

fn ingress(view: View<'_>, services: &ServiceList<'_>) -> Option<Arc<Ingress>> {
    let settings = view.state.settings.proxy.as_deref().cloned().unwrap_or_default();
    let has_three_voters = (settings.health_path.is_some() || view.state.floating_settings().is_some())
        && view.inventory.voter_count() >= REDUNDANT_VOTERS_MIN;

    let in_maintenance = services.iter().copied().filter(|(_, deployed)| deployed.maintenance);
    let maintenance = in_maintenance.map(|(name, _)| name.clone()).collect();
    let has_ban_rules = services.iter().any(|(_, deployed)| deployed.spec().edge.ban.is_some());
    let node_addresses = if has_ban_rules || has_bans(view) { node_addresses(view) } else { SortedSet::new() };

    let ingress = Ingress { settings, has_three_voters, maintenance, node_addresses, ..Ingress::default() };
    (ingress != Ingress::default()).then(|| Arc::new(ingress))
}

/// Whether any node reports a ban. A manual ban needs no rule, and may cover a node that joins later.
fn has_bans(view: View<'_>) -> bool {
    let mut symptoms = view.state.nodes.keys().filter_map(|id| view.inventory.node_report(*id)?.symptoms.as_deref());
    symptoms.any(|symptoms| symptoms.bans.active > 0)
}

/// The known IP addresses of all nodes, private and public.
pub fn node_addresses(view: View<'_>) -> SortedSet<IpAddr> {
    let mut addresses = SortedSet::new();
    for (id, node) in &view.state.nodes {
        addresses.extend(host_of(&node.address).parse::<IpAddr>().ok());

        let Some(report) = view.inventory.node_report(*id) else { continue };
        addresses.extend(report.facts.public_address.as_ref().and_then(|host| host.parse::<IpAddr>().ok()));
        addresses.extend(report.facts.public_ipv6_addresses.iter().copied());
    }
    addresses
}

fn dead_nodes(state: &State) -> SortedSet<NodeId> {
    let dead_nodes = state.nodes.iter().filter(|(_, node)| node.dead);
    dead_nodes.map(|(id, _)| *id).collect()
}

/// The service that each alias names. A rollback can restore an alias that was taken in the meantime: the name of a
/// service then has precedence, followed by the alias of the first service.
fn aliases(state: &State, services: &ServiceList<'_>) -> SortedMap<ServiceName, ServiceName> {
    let mut aliases = SortedMap::new();
    for (name, deployed) in services.iter().copied().filter(|(_, deployed)| deployed.removal.is_none()) {
        for alias in &deployed.spec().aliases {
            let alias = ServiceName::new(name.project.clone(), alias.clone());
            if !state.services.contains_key(&alias) {
                aliases.entry(alias).or_insert_with(|| name.clone());
            }
        }
    }

    aliases
}

/// The target of each exposed port. A service being removed keeps its ports until another service claims them.
fn exposed(view: View<'_>, services: &ServiceList<'_>) -> SortedMap<ExposedPort, Exposed> {
    let mut exposed = SortedMap::new();
    let (active, terminating): (Vec<_>, Vec<_>) =
        services.iter().copied().partition(|(_, deployed)| deployed.removal.is_none());

    for (name, deployed) in active.into_iter().chain(terminating) {
        // Clients of an exposed port cannot get the maintenance page, so the port is closed.
        for (port, exposure) in deployed.spec().expose.iter().filter(|_| !deployed.maintenance) {
            exposed.entry(*port).or_insert_with(|| Exposed::new(name.clone(), exposure.clone()));
        }
    }

    for node in view.state.nodes.keys() {
        let closed =
            view.inventory.node_report(*node).into_iter().flat_map(|node_report| node_report.facts.closed_ports.keys());
        for port in closed {
            if let Some(exposed) = exposed.get_mut(port) {
                exposed.closed_on.insert(*node);
            }
        }
    }

    exposed
}

/// The tables for this node, whose local replicas are reached directly.
pub fn tables_for_node(view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
    let services = tables.services.iter();
    let services = services.map(|(name, shared)| (name.clone(), upstream_for_node(view, name, shared, node)));
    Tables { services: services.collect(), ..node_fields(view, tables, node) }
}

/// A service's entry in the tables of this node, given its entry in the [`tables`].
pub fn upstream_for_node(view: View<'_>, name: &ServiceName, shared: &Arc<Upstream>, node: NodeId) -> Arc<Upstream> {
    let is_on_suspect_peer = |backend: &Backend| matches!(backend.location, BackendLocation::Remote(other) if other != node && view.is_suspect(other));

    let mut entry = Arc::clone(shared);
    if shared.replicas().any(is_on_suspect_peer)
        && let Some(deployed) = view.state.services.get(name)
    {
        // Weights and the choice between revisions depend on the replicas that remain.
        entry = Arc::new(upstream(view, name, deployed, Some(node)));
    }

    localize(view, &mut entry, node);
    entry
}

/// Gives the backends on this node their local addresses.
fn localize(view: View<'_>, upstream: &mut Arc<Upstream>, node: NodeId) {
    if !upstream.replicas().any(|backend| backend.location == BackendLocation::Remote(node)) {
        return;
    }

    for backend in Arc::make_mut(upstream).replicas_mut() {
        if backend.location == BackendLocation::Remote(node) {
            let reported = view.inventory.replica(node, backend.replica).and_then(|report| report.address);
            let address = reported.or(backend.overlay_address);
            backend.location = address.map_or(BackendLocation::Module, BackendLocation::Local);
            backend.overlay_address = None;
        }
    }
}

/// The tables for this node, without the service entries.
pub fn node_fields(view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
    let mut node_tables = Tables {
        services: SortedMap::new(),
        routes: tables.routes.clone(),
        certificates: tables.certificates.clone(),
        domains: tables.domains.clone(),
        mesh_peers: SortedMap::new(),
        nat_peers: SortedMap::new(),
        exposed: tables.exposed.clone(),
        overlay: None,
        aliases: tables.aliases.clone(),
        ingress: tables.ingress.clone(),
        dead_nodes: tables.dead_nodes.clone(),
        ..*tables
    };

    let others =
        view.state.nodes.iter().filter(|(id, other)| **id != node && (!other.dead || stays_in_mesh(view, **id)));
    node_tables.mesh_peers =
        others.filter_map(|(id, _)| Some((*id, view.inventory.node_report(*id)?.facts.mesh_address?))).collect();
    node_tables.nat_peers = nat::nat_peers(view, node, &node_tables.mesh_peers);
    node_tables.overlay = view.state.overlay_of(node).map(Arc::new);
    if let Some(ingress) = node_tables.ingress.as_mut().filter(|ingress| ingress.settings.health_path.is_some())
        && (view.state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Serve)
            || view.inventory.is_shutting_down(node))
    {
        Arc::make_mut(ingress).is_draining = true;
    }
    if let Some(assignment) = view.state.floating_assignment(node) {
        Arc::make_mut(node_tables.ingress.get_or_insert_default()).floating_address = Some(assignment);
    }

    node_tables
}

/// Whether a dead node remains a peer of the others. While they reach it, its proxy needs their replicas. While it has
/// replicas, they keep probing it, so that those return to the tables even if its link to the leader stays cut.
fn stays_in_mesh(view: View<'_>, node: NodeId) -> bool {
    view.is_reached_by_peer(node) || view.state.placements.values().any(|placement| placement.node == node)
}

/// The chains and challenges of the hosts, which depend only on their certificate records.
fn host_certificates(state: &State) -> Certificates {
    let chains = state.certificates.sealed_to_nodes().map(|(host, issued)| (host.clone(), issued.chain.to_string()));
    let challenges = state.certificates.hosts.iter().filter_map(|(host, record)| {
        let (challenge, _) = record.order.as_ref()?.challenge.as_ref()?;
        Some((host.clone(), challenge.clone()))
    });

    Certificates { chains: chains.collect(), challenges: challenges.collect(), ..Certificates::default() }
}

/// Completes the [`host_certificates`].
fn certificates(state: &State, mut hosts: Certificates) -> Certificates {
    hosts.challenges.extend(reachability::challenge(state).map(|check| (reachability::CHECK_HOST.to_owned(), check)));

    Certificates {
        authority: state.certificates.internal_credentials.as_ref().map(|own| own.authority.clone()),
        api_host: state.settings.domain.clone(),
        ..hosts
    }
}
