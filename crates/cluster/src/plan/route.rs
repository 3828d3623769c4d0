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
#[cfg(test)]
mod tests;
mod unready;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use orca_model::id::{NodeId, ServiceName};
use orca_model::route::{Backend, BackendLocation, Certificates, Exposed, Ingress, RouteKey, Tables, Upstream};
use orca_model::shared::CowMap;
use orca_model::spec::ExposedPort;
use orca_model::state::{Availability, State};
use orca_model::version::ClusterVersion;

use self::backends::upstream;
use self::claims::Claims;
pub use self::claims::{next, pending_handover};
use crate::nat;
use crate::plan::certificate::reachability;
use crate::view::View;

/// The fewest voters that keep a quorum when one of them fails.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// The tables for a node without replicas. Their sequence number is set when they are sent.
pub fn tables(view: View<'_>) -> Tables {
    let services = view.state.services.iter();
    let services =
        services.map(|(name, deployed)| (name.clone(), Arc::new(upstream(view, name, deployed, None)))).collect();
    let routes = Claims::new(view).resolve(&services);
    assemble(view, services, routes)
}

fn assemble(
    view: View<'_>,
    services: BTreeMap<ServiceName, Arc<Upstream>>,
    routes: CowMap<RouteKey, ServiceName>,
) -> Tables {
    let certificates = certificates(view.state);

    let service_cidr = Some(view.state.settings.service_cidr());
    let exposed = exposed(view);
    let xdp = view.state.settings.xdp;
    Tables {
        number: Default::default(),
        generation: Default::default(),
        routes,
        services,
        certificates,
        mesh_peers: Default::default(),
        nat_peers: Default::default(),
        service_cidr,
        xdp,
        exposed,
        overlay: None,
        aliases: aliases(view.state),
        http_connections_per_second: view.state.settings.connections_per_second,
        ingress: ingress(view),
        dead_nodes: dead_nodes(view.state),
    }
}

fn ingress(view: View<'_>) -> Option<Arc<Ingress>> {
    let settings = view.state.settings.proxy.as_deref().cloned().unwrap_or_default();
    let has_three_voters = view.state.version >= ClusterVersion::V3
        && settings.health_path.is_some()
        && view.inventory.voter_count() >= REDUNDANT_VOTERS_MIN;

    let in_maintenance = view.state.services.iter().filter(|(_, deployed)| deployed.maintenance);
    let maintenance = in_maintenance.map(|(name, _)| name.clone()).collect();
    let ingress = Ingress { settings, has_three_voters, maintenance, ..Ingress::default() };
    (ingress != Ingress::default()).then(|| Arc::new(ingress))
}

fn dead_nodes(state: &State) -> BTreeSet<NodeId> {
    let dead_nodes = state.nodes.iter().filter(|(_, node)| node.dead && state.version >= ClusterVersion::V3);
    dead_nodes.map(|(id, _)| *id).collect()
}

/// The service that each alias names. A rollback can restore an alias that was taken in the meantime: the name of a
/// service then has precedence, followed by the alias of the first service.
fn aliases(state: &State) -> BTreeMap<ServiceName, ServiceName> {
    let mut aliases = BTreeMap::new();
    for (name, deployed) in state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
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
fn exposed(view: View<'_>) -> BTreeMap<ExposedPort, Exposed> {
    let mut exposed = BTreeMap::new();
    let (active, terminating): (Vec<_>, Vec<_>) =
        view.state.services.iter().partition(|(_, deployed)| deployed.removal.is_none());

    for (name, deployed) in active.into_iter().chain(terminating) {
        for (port, exposure) in &deployed.spec().expose {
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
    let mut node_tables = specialize(view, tables, node);
    for upstream in node_tables.services.values_mut() {
        localize(view, upstream, node);
    }
    node_tables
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

/// The tables for this node, except for the addresses of its local replicas.
fn specialize(view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
    let mut node_tables = tables.clone();
    let suspects: Vec<NodeId> =
        view.state.nodes.keys().copied().filter(|other| *other != node && view.is_suspect(*other)).collect();

    for (name, shared) in &mut node_tables.services {
        if shared.replicas().any(|backend| is_on_any_node(backend, &suspects))
            && let Some(deployed) = view.state.services.get(name)
        {
            // Weights and the choice between revisions depend on the replicas that remain.
            *shared = Arc::new(upstream(view, name, deployed, Some(node)));
        }
    }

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

    node_tables
}

fn is_on_any_node(backend: &Backend, nodes: &[NodeId]) -> bool {
    matches!(backend.location, BackendLocation::Remote(node) if nodes.contains(&node))
}

/// Whether a dead node remains a peer of the others. While they reach it, its proxy needs their replicas. While it has
/// replicas, they keep probing it, so that those return to the tables even if its link to the leader stays cut.
fn stays_in_mesh(view: View<'_>, node: NodeId) -> bool {
    view.is_reached_by_peer(node) || view.state.placements.values().any(|placement| placement.node == node)
}

fn certificates(state: &State) -> Certificates {
    let hosts = &state.certificates.hosts;
    let challenges = hosts.iter().filter_map(|(host, record)| {
        let (challenge, _) = record.order.as_ref()?.challenge.as_ref()?;
        Some((host.clone(), challenge.clone()))
    });

    let check = reachability::challenge(state).map(|check| (reachability::CHECK_HOST.to_owned(), check));
    Certificates {
        authority: state.certificates.internal_credentials.as_ref().map(|own| own.authority.clone()),
        chains: hosts
            .iter()
            .filter_map(|(host, record)| Some((host.clone(), record.issued.as_ref()?.chain.clone())))
            .collect(),
        challenges: challenges.chain(check).collect(),
        api_host: state.settings.domain.clone(),
    }
}
