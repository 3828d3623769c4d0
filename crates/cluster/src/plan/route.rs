//! Computes the complete routing tables of every node from placements and readiness. Requests go only to replicas
//! that were last reported ready, on nodes that are not suspect. While a peer still reaches a suspect node, its replicas
//! leave only the tables of the nodes whose probes of it fail. Canary weights are applied here.
//!
//! # Route ownership
//!
//! Configuration changes immediately, but replicas take time to start. A route that always followed the newest
//! configuration would return 404 or 503 until a replica is ready, which may never happen. Each route therefore has a
//! *holder*, stored in [`State::routes`](orca_model::state::State::routes): the last service that had the route in a settled
//! revision, or the first to serve it.
//!
//! 1. The holder keeps its route as long as it claims it. Other services that claim the route wait, and `why` reports
//!    this.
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

pub mod cache;
mod unready;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::id::{NodeId, Revision, ServiceName};
use orca_model::network::overlay;
use orca_model::route::{
    Absence, Backend, Certificates, Endpoint, Exposed, Ingress, Reach, Rewrite, RouteKey, Tables, Upstream,
};
use orca_model::shared::CowMap;
use orca_model::spec::{ExposedPort, Route, Service, Strategy};
use orca_model::state::{Availability, Deployed, Direction, Placement, PlacementState, State};
use orca_model::version::ClusterVersion;
use orca_model::{certificate, network};

use crate::plan::certificate::reachability;
use crate::view::View;

/// The approximate sum of a service's backend weights when they are unequal.
const WEIGHT_TOTAL: u32 = 1000;
/// Where containers reach a module: `http://name`.
const MODULE_PORT: u16 = 80;
/// The approximate duration of a graceful WebSocket close.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// The tables for a node without replicas. The sender fills in their number.
pub fn tables(view: View<'_>) -> Tables {
    let services = view.state.services.iter();
    let services =
        services.map(|(name, deployed)| (name.clone(), Arc::new(upstream(view, name, deployed, &[])))).collect();
    let routes = Claims::new(view).settle(&services);
    assemble(view, services, routes)
}

fn assemble(
    view: View<'_>,
    services: BTreeMap<ServiceName, Arc<Upstream>>,
    routes: CowMap<RouteKey, ServiceName>,
) -> Tables {
    let certificates = certificates(view.state);
    let (number, generation, neighbours) = Default::default();
    let service_cidr = Some(view.state.settings.service_cidr());
    let exposed = exposed(view);
    let xdp = view.state.settings.xdp;
    Tables {
        number,
        generation,
        routes,
        services,
        certificates,
        neighbours,
        service_cidr,
        xdp,
        exposed,
        overlay: None,
        aliases: aliases(view.state),
        http_connections_per_second: view.state.settings.connections_per_second,
        ingress: ingress(view.state),
    }
}

fn ingress(state: &State) -> Option<Arc<Ingress>> {
    let in_maintenance = state.services.iter().filter(|(_, deployed)| deployed.maintenance);
    let ingress = Ingress {
        settings: state.settings.proxy.as_deref().cloned().unwrap_or_default(),
        is_draining: false,
        maintenance: in_maintenance.map(|(name, _)| name.clone()).collect(),
    };
    (ingress != Ingress::default()).then(|| Arc::new(ingress))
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
    let (staying, leaving): (Vec<_>, Vec<_>) =
        view.state.services.iter().partition(|(_, deployed)| deployed.removal.is_none());
    for (name, deployed) in staying.into_iter().chain(leaving) {
        for (port, exposure) in &deployed.spec().expose {
            exposed.entry(*port).or_insert_with(|| Exposed::new(name.clone(), exposure.clone()));
        }
    }
    for node in view.state.nodes.keys() {
        let closed = view.inventory.observed(*node).into_iter().flat_map(|seen| seen.facts.closed_ports.keys());
        for port in closed {
            if let Some(exposed) = exposed.get_mut(port) {
                exposed.closed_on.insert(*node);
            }
        }
    }
    exposed
}

/// The tables for this node, whose local replicas are reached directly.
pub fn tables_of(view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
    let mut own = specialize(view, tables, node);
    for upstream in own.services.values_mut() {
        localize(view, upstream, node);
    }
    own
}

/// Gives the backends on this node their local addresses.
fn localize(view: View<'_>, upstream: &mut Arc<Upstream>, node: NodeId) {
    if !upstream.replicas().any(|backend| backend.reach == Reach::Via(node)) {
        return;
    }
    for backend in Arc::make_mut(upstream).replicas_mut() {
        if backend.reach == Reach::Via(node) {
            let address = view.inventory.replica(node, backend.replica).and_then(|report| report.address);
            backend.reach = address.map_or(Reach::Module, Reach::Here);
            backend.routed = None;
        }
    }
}

/// The tables for this node, except for the addresses of its local replicas.
fn specialize(view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
    let mut own = tables.clone();
    let hidden: Vec<NodeId> =
        view.state.nodes.keys().copied().filter(|other| view.is_hidden_from(*other, node)).collect();
    let is_hidden = |backend: &Backend| matches!(backend.reach, Reach::Via(other) if hidden.contains(&other));
    for (name, shared) in &mut own.services {
        if shared.replicas().any(is_hidden)
            && let Some(deployed) = view.state.services.get(name)
        {
            // Weights and the choice between revisions depend on the replicas that remain.
            *shared = Arc::new(upstream(view, name, deployed, &hidden));
        }
    }
    let others =
        view.state.nodes.iter().filter(|(id, other)| **id != node && (!other.dead || stays_in_mesh(view, **id)));
    let mesh = |id: NodeId| Some((id, view.inventory.observed(id)?.facts.mesh?));
    own.neighbours = others.filter_map(|(id, _)| mesh(*id)).collect();
    own.overlay = view.state.overlay_of(node).map(Arc::new);
    if let Some(ingress) = own.ingress.as_mut().filter(|ingress| ingress.settings.health_path.is_some())
        && view.state.nodes.get(&node).is_some_and(|node| node.duty != Availability::Serve)
    {
        Arc::make_mut(ingress).is_draining = true;
    }
    own
}

/// Whether a dead node remains a peer of the others. While they reach it, its proxy needs their replicas. While it has
/// replicas, they keep probing it, so that those return to the tables even if its link to the leader stays cut.
fn stays_in_mesh(view: View<'_>, node: NodeId) -> bool {
    view.is_reached_by_peer(node) || view.state.placements.values().any(|placement| placement.node == node)
}

/// The steps that record which service holds each route.
pub fn next(view: View<'_>, tables: &Tables) -> Vec<Step> {
    let held = &view.state.routes;
    if held.iter().eq(&tables.routes) {
        return Vec::new();
    }
    let has_settled = |name: &ServiceName, route: &Route| {
        let settled = view.state.services.get(name).and_then(Deployed::settled_record);
        settled.is_some_and(|record| record.spec.routes.contains(route))
    };
    let taken = tables
        .routes
        .iter()
        .filter(|(route, name)| match held.get(*route) {
            Some(holder) => holder != *name && has_settled(name, &route.0),
            None => has_settled(name, &route.0) || answers(&tables.services, name),
        })
        .map(|(route, name)| Step::Route { route: route.clone(), service: Some(name.clone()) });
    let dropped = held.keys().filter(|route| !tables.routes.contains_key(*route));
    taken.chain(dropped.map(|route| Step::Route { route: route.clone(), service: None })).collect()
}

/// The route that blocks a service's removal, and the successor that does not serve it yet. This also applies while the
/// service is unready, because it may soon recover.
pub fn awaited(view: View<'_>, tables: &Tables, name: &ServiceName) -> Option<(RouteKey, ServiceName)> {
    view.state.services.get(name)?.removal.filter(|removal| removal.hands_over)?;
    view.state.placements_of(name).find(|(_, placement)| placement.state == PlacementState::Serve)?;
    let is_taken = |route| {
        let answering = tables.routes.get(route).filter(|answering| *answering != name);
        answering.is_some_and(|answering| is_ready_for_new(view, answering, &tables.services))
    };
    let held = view.state.routes.iter().filter(|(route, holder)| *holder == name && !is_taken(*route));
    // Includes routes that it serves in place of an unavailable holder.
    let answered = tables.routes.iter().filter(|(_, answering)| *answering == name);
    held.chain(answered).map(|(route, _)| route).find_map(|route| {
        let mut others = view.state.services.iter().filter(|(other, _)| *other != name);
        let (taker, _) = others.find(|(_, other)| was_asked_for(other, &route.0))?;
        Some((route.clone(), taker.clone()))
    })
}

/// Whether a user requested this route for the service. That rollout may have since been aborted, and may be retried.
fn was_asked_for(deployed: &Deployed, route: &Route) -> bool {
    deployed.removal.is_none()
        && (deployed.newest_record().spec.routes.contains(route) || deployed.spec().routes.contains(route))
}

/// The services with a claim on each route.
struct Claims<'a> {
    view: View<'a>,
    routes: BTreeMap<&'a Route, Claim<'a>>,
}

#[derive(Default)]
struct Claim<'a> {
    holder: Option<&'a ServiceName>,
    /// The services that currently claim the route.
    wanting: Vec<&'a ServiceName>,
    /// The services for which the route was last requested.
    asked: Vec<&'a ServiceName>,
}

impl<'a> Claims<'a> {
    fn new(view: View<'a>) -> Claims<'a> {
        let state: &'a State = view.state;
        let held = state.routes.iter().map(|(route, holder)| {
            let holder = state.services.get_key_value(holder).map(|(name, _)| name);
            (&route.0, Claim { holder, ..Claim::default() })
        });
        let mut routes: BTreeMap<&'a Route, Claim<'a>> = held.collect();
        for (name, deployed) in &view.state.services {
            let settled = deployed.settled_record();
            let (wanted, asked) = (&deployed.spec().routes, &deployed.newest_record().spec.routes);
            if deployed.removal.is_none()
                && wanted == asked
                && settled.is_some_and(|record| record.spec.routes == *wanted)
            {
                // The usual case needs one lookup for each route instead of three.
                for route in wanted {
                    let claim = routes.entry(route).or_default();
                    claim.holder.get_or_insert(name);
                    claim.wanting.push(name);
                    claim.asked.push(name);
                }
                continue;
            }
            // Covers routes that predate holder records or were only just added.
            for route in settled.iter().flat_map(|record| &record.spec.routes) {
                routes.entry(route).or_default().holder.get_or_insert(name);
            }
            if deployed.removal.is_some() {
                continue;
            }
            for route in wanted {
                routes.entry(route).or_default().wanting.push(name);
            }
            for route in asked {
                routes.entry(route).or_default().asked.push(name);
            }
        }
        Claims { view, routes }
    }

    /// The service for each route. Routes that no service serves are omitted.
    fn settle(&self, services: &BTreeMap<ServiceName, Arc<Upstream>>) -> CowMap<RouteKey, ServiceName> {
        let mut held = Vec::with_capacity(self.routes.len());
        for (route, claim) in &self.routes {
            if let Some(holder) = claim.holder
                && let Some(name) = self.held(route, claim, holder, services)
            {
                let taker = || self.taker(claim, name, services);
                let stand_in = || self.stand_in(route, services).or_else(taker).unwrap_or(name);
                held.push((*route, if answers(services, name) { name } else { stand_in() }));
            }
        }
        // Collecting sorted entries is faster than inserting them.
        let mut answering: BTreeMap<&Route, &ServiceName> = held.into_iter().collect();
        let mut new = BTreeMap::new();
        for (route, claim) in self.routes.iter().filter(|(_, claim)| claim.holder.is_none()) {
            let ready = claim.wanting.iter().find(|name| is_ready_for_new(self.view, name, services));
            let first = || claim.wanting.first().filter(|name| !is_answered(&answering, route, name, services));
            new.extend(ready.or_else(first).map(|name| (*route, *name)));
        }
        answering.extend(new);
        answering.into_iter().map(|(route, name)| (RouteKey(route.clone()), name.clone())).collect()
    }

    fn held(
        &self,
        route: &Route,
        claim: &Claim<'a>,
        holder: &'a ServiceName,
        services: &BTreeMap<ServiceName, Arc<Upstream>>,
    ) -> Option<&'a ServiceName> {
        if claim.wanting.contains(&holder) {
            return Some(holder);
        }
        if let Some(taker) = claim.wanting.iter().find(|name| is_ready_for_new(self.view, name, services)) {
            return Some(taker);
        }
        let mut others = claim.asked.iter().chain(&claim.wanting);
        // A holder that cannot serve leaves the page to its successor, if there is one.
        let is_awaited = others.any(|name| *name != holder) && (answers(services, holder) || claim.wanting.is_empty());
        let keeps = self.view.state.services.get(holder).is_some_and(|deployed| match deployed.removal {
            None => is_awaited || deployed.claims(route),
            Some(removal) => is_awaited && removal.hands_over,
        });
        if keeps { Some(holder) } else { claim.wanting.first().copied() }
    }

    /// The service that requested a route and can serve it, if the holder has it back only because its own rollout was
    /// aborted.
    fn taker(
        &self,
        claim: &Claim<'a>,
        holder: &ServiceName,
        services: &BTreeMap<ServiceName, Arc<Upstream>>,
    ) -> Option<&'a ServiceName> {
        if claim.asked.contains(&holder) {
            return None;
        }
        let mut asked = claim.wanting.iter().filter(|name| **name != holder && claim.asked.contains(*name));
        asked.find(|name| is_ready_for_new(self.view, name, services)).copied()
    }

    /// The service that has served a route since a deploy that was superseded before it settled. It can do so while
    /// replicas of that deploy exist.
    fn stand_in(&self, route: &Route, services: &BTreeMap<ServiceName, Arc<Upstream>>) -> Option<&'a ServiceName> {
        let mut all = self.view.state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
        let (name, _) = all.find(|(name, deployed)| {
            let has_route = |backend: &Backend| {
                let template = backend.revision;
                let settled = deployed.settled_record().map(|record| record.template);
                let is_overtaken = template != deployed.template() && settled != Some(template);
                let record = deployed.record_for(template).filter(|_| is_overtaken);
                record.is_some_and(|record| record.spec.routes.contains(route))
            };
            services.get(*name).is_some_and(|upstream| upstream.backends.iter().any(has_route))
        })?;
        Some(name)
    }
}

/// Whether a service has a ready replica of its target that is not just a canary. A canary runs beside replicas that
/// may not support a new route.
fn is_ready_for_new(view: View<'_>, name: &ServiceName, services: &BTreeMap<ServiceName, Arc<Upstream>>) -> bool {
    let Some(deployed) = view.state.services.get(name) else { return false };
    let backends = services.get(name).map_or(&[][..], |upstream| &upstream.backends);
    let template = deployed.template();
    let fresh = backends.iter().filter(|backend| backend.revision == template).count();
    fresh > 0 && (fresh == backends.len() || canary_weight(deployed).is_none())
}

fn answers(services: &BTreeMap<ServiceName, Arc<Upstream>>, name: &ServiceName) -> bool {
    services.get(name).is_some_and(|upstream| !upstream.backends.is_empty())
}

/// Whether another service serves the requests of a pending route until this one takes it over.
fn is_answered(
    answering: &BTreeMap<&Route, &ServiceName>,
    route: &Route,
    name: &ServiceName,
    services: &BTreeMap<ServiceName, Arc<Upstream>>,
) -> bool {
    // A host that has a route of its own never falls through to a more general one.
    let is_known = answering.keys().any(|other| other.host == route.host);
    answering.iter().any(|(other, owner)| {
        let may_answer = !is_known || other.host == route.host;
        let is_near = owner.project == name.project || other.host == route.host;
        may_answer && is_near && other.covers(route) && *owner != name && answers(services, owner)
    })
}

/// The share of requests that an unpromoted canary receives.
fn canary_weight(deployed: &Deployed) -> Option<u8> {
    let rollout = deployed.rollout.as_ref().filter(|rollout| rollout.direction == Direction::Forward)?;
    match deployed.revisions.get(&rollout.to)?.spec.deploy.strategy {
        Strategy::Canary { weight } if !rollout.promoted => Some(weight),
        Strategy::Canary { .. } | Strategy::Rolling | Strategy::Recreate | Strategy::BlueGreen => None,
    }
}

/// Whether a canary with `auto_promote` runs. This includes its start, so that connections opened meanwhile count later.
fn is_measured(deployed: &Deployed) -> bool {
    canary_weight(deployed).is_some()
        && deployed.spec().deploy.auto_promote.is_some()
        && deployed.settled_record().is_some_and(|settled| settled.template != deployed.template())
}

/// Whether the replicas of a service without a port are listed, with port 0, so that its name works on every node. They
/// are not while a port is being added or removed, because routes and exposed ports could then lead to them.
fn lists_portless(state: &State, name: &ServiceName, deployed: &Deployed) -> bool {
    let has_port = |spec: &Service| spec.is_module() || spec.listens_on().is_some();
    if state.version < ClusterVersion::V2 || has_port(deployed.spec()) {
        return false;
    }
    let serves_port = state.placements_of(name).any(|(_, placement)| {
        let record = deployed.revisions.get(&placement.revision);
        placement.state == PlacementState::Serve && record.is_some_and(|record| has_port(&record.spec))
    });
    let has_route = deployed.settled_record().is_some_and(|record| !record.spec.routes.is_empty())
        || state.routes.values().any(|holder| holder == name);
    !serves_port && !has_route
}

/// Whether a container's address is in its node's subnet of its project, and therefore unique in the cluster.
fn is_routed(state: &State, placement: &Placement, address: SocketAddr) -> bool {
    let IpAddr::V4(ip) = address.ip() else { return false };
    let own = state.overlay.blocks.get(&placement.node).zip(state.overlay.projects.get(&placement.service.project));
    own.is_some_and(|(block, index)| overlay::subnet(*block, *index).contains(&ip))
}

/// A service's entry in the tables, without its replicas on the `hidden` nodes. A new input must also be compared in
/// [`cache`].
fn upstream(view: View<'_>, name: &ServiceName, deployed: &Deployed, hidden: &[NodeId]) -> Upstream {
    let spec = deployed.spec();
    // A service may be switching between a container and a module.
    let is_module =
        |revision| deployed.revisions.get(&revision).map_or(spec.is_module(), |record| record.spec.is_module());
    let template = deployed.template();
    let mut old = Vec::new();
    let mut new = Vec::new();
    let mut placed = false;
    let lists_portless = lists_portless(view.state, name, deployed);
    for (replica, placement) in view.state.placements_of(name) {
        if placement.state != PlacementState::Serve {
            continue;
        }
        placed = true;
        let Some(report) = view.serving_report(replica, placement) else { continue };
        let address = if lists_portless { report.address } else { report.service_address() };
        let reachable = is_module(placement.revision) || address.is_some();
        if !reachable || hidden.contains(&placement.node) {
            continue;
        }
        let Placement { revision, node, .. } = *placement;
        let protocol = deployed.record_for(revision).map_or(spec.edge.protocol, |record| record.spec.edge.protocol);
        let routed = address.filter(|address| is_routed(view.state, placement, *address));
        let backend = Backend { replica, revision, reach: Reach::Via(node), routed, weight: 1, protocol };
        if placement.revision == template { new.push(backend) } else { old.push(backend) }
    }
    if let Some(rollout) = &deployed.rollout {
        // During a rollback, the replicas of the new revision leave.
        let forward = rollout.direction == Direction::Forward;
        let complete = new.len() >= deployed.wanted() as usize;
        let (tried, before) = if forward { (&mut new, &mut old) } else { (&mut old, &mut new) };
        match deployed.revisions.get(&rollout.to).map(|record| record.spec.deploy.strategy) {
            // An aborted revision gets no more requests once there are enough replicas without it.
            _ if !forward && complete => tried.clear(),
            // During `min_healthy_secs` the old replicas run without requests, unless no new one is ready.
            Some(Strategy::BlueGreen) if forward && rollout.verification.is_some() && !tried.is_empty() => {
                before.clear()
            }
            // All traffic switches together, provided that the old replicas still serve.
            Some(Strategy::BlueGreen) if forward && !before.is_empty() => tried.clear(),
            Some(Strategy::Canary { weight }) if !rollout.promoted && !before.is_empty() && !tried.is_empty() => {
                share(tried, u32::from(weight));
                share(before, 100 - u32::from(weight));
            }
            _ => {}
        }
    }
    old.append(&mut new);
    let given_up = deployed.settled.is_none() && deployed.rollout.is_none();
    let is_swapped = deployed.rollout.as_ref().is_some_and(|rollout| rollout.left.is_some());
    let is_moved = view.state.is_stopped_for_move(name) && deployed.removal.is_none();
    let absence = match deployed.wanted() {
        _ if is_moved => Absence::Failing,
        _ if deployed.stopped || deployed.removal.is_some() => Absence::Stopped,
        0 => Absence::ScaledToZero,
        _ if is_swapped || given_up || placed && deployed.settled.is_some() => Absence::Failing,
        _ => Absence::Starting,
    };
    let module = match old.as_slice() {
        [] => spec.is_module(),
        backends => backends.iter().any(|backend| is_module(backend.revision)),
    };
    // With replicas of two revisions, use the longest timeout so that neither is cut short by the other's setting.
    let of_backend = |backend: &Backend| Some(deployed.record_for(backend.revision)?.spec.response_timeout());
    let response_timeout = old.iter().filter_map(of_backend).max().unwrap_or_else(|| spec.response_timeout());
    let of_backend = |backend: &Backend| deployed.record_for(backend.revision)?.spec.response_head_max;
    let response_head_max = old.iter().filter_map(of_backend).max().or(spec.response_head_max);
    let deploy = &spec.deploy;
    let hold = (is_swapped || is_moved).then_some(deploy.hold);
    let websocket_drain = match is_swapped {
        // Their backend stops now, and no replacement is available in the meantime.
        true => Duration::ZERO,
        // Leave clients time to respond before the drain timeout.
        false => deploy.websocket_drain.min(deploy.drain_timeout.saturating_sub(CLOSE_TIME)),
    };
    let leaving = view.state.placements_of(name).filter_map(|(replica, placement)| match placement.state {
        PlacementState::Serve | PlacementState::Prepare | PlacementState::Once { .. } => None,
        PlacementState::Drain { .. } => Some((replica, websocket_drain)),
        PlacementState::Stop { .. } => Some((replica, Duration::ZERO)),
    });
    let leaving = leaving.collect();
    let edge = spec.edge.clone();
    // An older node would ignore these fields, and nodes would disagree.
    let is_v2 = view.state.version >= ClusterVersion::V2;
    let rewrites = if is_v2 { rewrites(deployed, &old) } else { BTreeMap::new() };
    let measured = is_v2 && is_measured(deployed);
    let means = |secret: &str| Some((secret.to_owned(), view.state.secret(&name.project, secret)?.0));
    let secrets = edge.secrets().filter_map(means).collect();
    let endpoint = Endpoint {
        address: deployed.address_index.and_then(|index| network::address(view.state.settings.service_cidr(), index)),
        port: if module { Some(spec.port.unwrap_or(MODULE_PORT)) } else { spec.listens_on().map(|(port, _)| port) },
        internal: spec.internal,
    };
    Upstream {
        unready: if is_v2 { unready::replicas(view, name, &old, hidden) } else { Vec::new() },
        backends: old,
        absence,
        response_timeout,
        response_head_max,
        module,
        hold,
        leaving,
        edge,
        rewrites,
        secrets,
        endpoint,
        dotted_aliases: spec.dotted_aliases.iter().filter(|_| deployed.removal.is_none()).cloned().collect(),
        measured,
        follows_deadlines: is_v2 && spec.follows_deadlines(),
    }
}

fn rewrites(deployed: &Deployed, backends: &[Backend]) -> BTreeMap<Revision, Rewrite> {
    let rewrite = |revision| Some((revision, Rewrite::between(&deployed.record_for(revision)?.spec, deployed.spec())?));
    let others = backends.iter().map(|backend| backend.revision).filter(|revision| *revision != deployed.template());
    others.filter_map(rewrite).collect()
}

fn certificates(state: &State) -> Certificates {
    let hosts = || state.certificates.hosts.iter();
    let chain = |(host, record): (&String, &certificate::HostCertificate)| {
        Some((host.clone(), record.issued.as_ref()?.chain.clone()))
    };
    let challenge = |(host, record): (&String, &certificate::HostCertificate)| {
        let (challenge, _) = record.order.as_ref()?.challenge.as_ref()?;
        Some((host.clone(), challenge.clone()))
    };
    let check = reachability::challenge(state).map(|check| (reachability::CHECK_HOST.to_owned(), check));
    Certificates {
        authority: state.certificates.own.as_ref().map(|own| own.authority.clone()),
        chains: hosts().filter_map(chain).collect(),
        challenges: hosts().filter_map(challenge).chain(check).collect(),
        api_host: state.settings.domain.clone(),
    }
}

/// Gives a group of backends this many per cent of the requests together.
fn share(backends: &mut [Backend], percent: u32) {
    let each = WEIGHT_TOTAL * percent / 100 / u32::try_from(backends.len()).unwrap_or(u32::MAX).max(1);
    for backend in backends {
        backend.weight = u16::try_from(each).unwrap_or(u16::MAX).max(1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use orca_model::command::{Applied, Command, Entry, NewNode};
    use orca_model::event::Actor;
    use orca_model::id::ReplicaId;
    use orca_model::network::overlay::WireguardKey;
    use orca_model::report::replica::{Observed, Phase, ReplicaReport};
    use orca_model::secret::{Opaque, SealingPublicKey};
    use orca_model::spec::Protocol;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;
    use crate::inventory::Inventory;

    const NODE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const NOW: Timestamp = Timestamp(1_000_000);

    #[derive(Default)]
    struct World {
        state: State,
        ready: BTreeMap<ReplicaId, Arc<ReplicaReport>>,
        key: Option<WireguardKey>,
    }

    impl World {
        fn new() -> World {
            let mut world = World::default();
            let sealing_key = SealingPublicKey(Opaque(vec![]));
            world.apply(Command::Admit(NewNode::server("one", "one:1", sealing_key)));
            world
        }

        fn apply(&mut self, command: Command) {
            let entry = Entry { at: NOW, actor: Actor::Orca, source: None, command };
            let applied = self.state.apply(self.state.generation.0 + 1, entry);
            assert!(matches!(applied, Applied::Done { .. }), "{applied:?}");
        }

        /// A project with one service `web` of these routes.
        fn deploy(&mut self, project: &str, routes: &str) {
            let text = format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\n{routes}\n");
            self.apply(Command::PutServices(put(project, &text)));
        }

        /// Gives the service a ready replica of its target and finishes its rollout.
        fn serve(&mut self, name: &str) {
            let service: ServiceName = name.parse().unwrap();
            let deployed = self.state.services.get_mut(&service).unwrap();
            (deployed.settled, deployed.rollout) = (Some(deployed.target), None);
            let revision = deployed.template();
            self.state.replicas_made += 1;
            let id = ReplicaId(self.state.replicas_made);
            let state = PlacementState::Serve;
            let placement =
                Placement { service: service.clone(), revision, node: NODE, since: NOW, state, gpus: Vec::new() };
            self.state.placements.insert(id, placement);
            self.ready.insert(id, Arc::new(ready(service, revision, id)));
        }

        /// The service for each route.
        fn routes(&self) -> Vec<(String, String)> {
            let routes = self.tables().routes;
            routes.iter().map(|(route, name)| (String::from(route.clone()), name.to_string())).collect()
        }

        fn tables(&self) -> Tables {
            self.with_view(tables)
        }

        fn tables_of(&self, node: NodeId) -> Tables {
            self.with_view(|view| tables_of(view, &tables(view), node))
        }

        fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
            let mut inventory = Inventory::new(NOW);
            let mut report = Observed { at: NOW, replicas: self.ready.clone(), ..Observed::default() };
            report.facts.network.key = self.key;
            inventory.record(NODE, report, NOW);
            let (sent, recent) = Default::default();
            read(View { state: &self.state, inventory: &inventory, sent: &sent, recent: &recent, now: NOW })
        }

        /// A cluster of version 2 with a second node, which has no replicas.
        fn of_two() -> World {
            let mut world = World::new();
            world.state.version = ClusterVersion::V2;
            world.apply(Command::Admit(NewNode::server("two", "two:1", SealingPublicKey(Opaque(vec![])))));
            world
        }

        /// Serves `shop/web` with a new replica at this address.
        fn serve_at(&mut self, address: &str) {
            self.serve("shop/web");
            Arc::make_mut(self.ready.values_mut().next_back().unwrap()).address = address.parse().ok();
        }

        fn backends(&self, node: NodeId) -> Vec<Backend> {
            self.tables_of(node).services[&"shop/web".parse().unwrap()].backends.clone()
        }
    }

    fn ready(service: ServiceName, revision: Revision, id: ReplicaId) -> ReplicaReport {
        ReplicaReport {
            address: Some(([10, 0, 0, id.0 as u8], 80).into()),
            ..ReplicaReport::bare(service, revision, Phase::Ready, NOW)
        }
    }

    fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
        all.iter().map(|(route, name)| ((*route).to_owned(), (*name).to_owned())).collect()
    }

    #[test]
    fn cached_tables_follow_changes_and_keep_the_entries_of_other_services() {
        let mut cache = cache::TableCache::default();
        let mut cached = |world: &World| {
            let state = Arc::new(world.state.clone());
            let own = world.with_view(|view| {
                let tables = cache.tables(&state, view);
                cache.tables_of(view, &tables, NODE)
            });
            assert_eq!(own, world.tables_of(NODE));
            own
        };
        let (blog, shop): (ServiceName, ServiceName) = ("blog/web".parse().unwrap(), "shop/web".parse().unwrap());
        let mut world = World::of_two();
        world.deploy("blog", "domain = \"blog.test\"");
        world.deploy("shop", "domain = \"shop.test\"");
        world.serve("blog/web");
        let first = cached(&world);
        world.serve_at("10.224.1.2:80");
        assert_eq!(cached(&world).services[&shop].backends.len(), 1);

        // Only the report changes.
        let address: SocketAddr = "10.224.1.3:80".parse().unwrap();
        Arc::make_mut(world.ready.values_mut().next_back().unwrap()).address = Some(address);
        assert_eq!(cached(&world).services[&shop].backends[0].reach, Reach::Here(address));
        world.ready.pop_last();
        assert!(cached(&world).services[&shop].backends.is_empty());

        assert!(world.state.services.remove(&shop));
        let last = cached(&world);
        assert_eq!((last.services.len(), last.routes.len()), (1, 1));
        assert!(Arc::ptr_eq(&first.services[&blog], &last.services[&blog]));
    }

    #[test]
    fn other_nodes_get_a_replicas_address_only_if_it_is_in_its_subnet() {
        let mut world = World::of_two();
        world.deploy("shop", "");
        // Its own subnet, Docker's, that of another project, and that of another node.
        for address in ["10.224.1.2:80", "172.18.0.2:80", "10.224.2.2:80", "10.225.1.2:80"] {
            world.serve_at(address);
        }
        let routed = |node| world.backends(node).iter().map(|backend| backend.routed).collect::<Vec<_>>();
        assert_eq!(routed(OTHER), ["10.224.1.2:80".parse().ok(), None, None, None]);
        assert_eq!(routed(NODE), [None; 4]);
    }

    #[test]
    fn replicas_without_a_port_are_listed_unless_a_port_or_route_could_lead_to_them() {
        let mut world = World::of_two();
        world.apply(Command::PutServices(put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")));
        world.serve_at("10.224.1.2:0");
        let address = "10.224.1.2:0".parse().unwrap();
        assert_eq!(world.backends(NODE)[0].reach, Reach::Here(address));
        assert_eq!(world.backends(OTHER)[0].routed, Some(address));
        let Endpoint { address, port, .. } = world.tables().services[&"shop/web".parse().unwrap()].endpoint;
        assert_eq!((address.is_some(), port), (true, None));

        world.state.version = ClusterVersion::V1;
        assert!(world.backends(OTHER).is_empty(), "an older node would connect to port 0");
        world.state.version = ClusterVersion::V2;
        world.state.routes.insert(RouteKey::try_from("a.test/".to_owned()).unwrap(), "shop/web".parse().unwrap());
        assert!(world.backends(OTHER).is_empty(), "it still holds a route");
        world.state.routes.clear();
        world.deploy("shop", "domain = \"a.test\"");
        assert!(world.backends(OTHER).is_empty(), "it is getting a port");
    }

    #[test]
    fn a_running_replica_is_listed_as_unready_until_it_is_ready() {
        let mut world = World::of_two();
        world.deploy("shop", "");
        world.serve_at("10.224.1.2:80");

        let name: ServiceName = "shop/web".parse().unwrap();
        let address = "10.224.1.2:80".parse().unwrap();
        let mut cache = cache::TableCache::default();

        for (phase, expected) in
            [(Phase::Creating, (0, 0)), (Phase::Starting, (0, 1)), (Phase::Ready, (1, 0)), (Phase::Unready, (0, 1))]
        {
            Arc::make_mut(world.ready.values_mut().next().unwrap()).phase = phase;
            let state = Arc::new(world.state.clone());
            let tables = world.with_view(|view| cache.tables(&state, view));

            let upstream = &tables.services[&name];
            assert_eq!((upstream.backends.len(), upstream.unready.len()), expected, "{phase:?}");
        }

        assert_eq!(world.tables_of(NODE).services[&name].unready[0].reach, Reach::Here(address));
        assert_eq!(world.tables_of(OTHER).services[&name].unready[0].routed, Some(address));
    }

    #[test]
    fn every_node_has_the_canary_weights_of_all_replicas_behind_an_exposed_port() {
        const KEYS: &str =
            "domain = \"a.test\"\nexpose = [\"9001/tcp\"]\ndeploy = { strategy = \"canary\", canary_weight = 20 }";
        let mut world = World::of_two();
        world.deploy("shop", KEYS);
        world.serve("shop/web");
        world.serve("shop/web");
        world.deploy("shop", &format!("{KEYS}\nenv = {{ V = \"2\" }}"));
        let name: ServiceName = "shop/web".parse().unwrap();
        let before = world.state.services[&name].clone();
        world.serve("shop/web");
        // `serve` has also finished the rollout.
        world.state.services.insert(name, before);
        for node in [NODE, OTHER] {
            assert_eq!(world.backends(node).iter().map(|backend| backend.weight).collect::<Vec<_>>(), [400, 400, 200]);
        }
    }

    #[test]
    fn aliases_apply_immediately_and_never_hide_a_service() {
        let mut world = World::of_two();
        world.deploy("shop", "aliases = [\"www\", \"db\"]");
        world.apply(Command::PutServices(put("shop", "[[service]]\nname = \"db\"\nimage = \"db:1\"\n")));
        let expected = BTreeMap::from([("shop/www".parse().unwrap(), "shop/web".parse().unwrap())]);
        assert_eq!(world.tables_of(OTHER).aliases, expected);
    }

    #[test]
    fn a_reported_key_reaches_the_peers_and_is_replaced_only_by_another() {
        let mut world = World::of_two();
        let (first, second) = (Some(WireguardKey([1; 32])), Some(WireguardKey([2; 32])));
        for (reported, proposed, stored) in
            [(first, 1, first), (first, 0, first), (None, 0, first), (second, 1, second)]
        {
            world.key = reported;
            let plan = world.with_view(|view| {
                crate::plan::plan(view, &tables(view), crate::plan::cause::explain_by_debug, Duration::ZERO)
            });
            assert_eq!(plan.steps.len(), proposed, "{:?}", plan.steps);
            world.apply(Command::Adopt { parent: plan.parent, steps: plan.steps, announcements: Vec::new() });
            let overlay = world.tables_of(OTHER).overlay.unwrap();
            assert_eq!((overlay.peers.len(), overlay.peers[&NODE].key), (1, stored));
        }
    }

    #[test]
    fn a_host_that_is_named_is_never_answered_by_what_another_project_has_for_others() {
        for general in ["routes = [\"/*\"]", "domain = \"*.test\"", "routes = [\"/*\", \"/api/*\"]"] {
            let mut world = World::new();
            world.deploy("blog", general);
            world.serve("blog/web");
            let before = world.routes();
            world.deploy("shop", "domain = \"first.test\"");
            let mut all = [before, pairs(&[("first.test/", "shop/web")])].concat();
            let mut routes = world.routes();
            all.sort();
            routes.sort();
            assert_eq!(routes, all, "it says itself that it is not ready yet");
        }
    }

    #[test]
    fn replicas_are_asked_in_what_they_speak_while_that_changes() {
        let mut world = World::new();
        world.deploy("shop", "");
        world.serve("shop/web");
        let speak = |world: &World| {
            let backends = &world.tables().services[&"shop/web".parse().unwrap()].backends;
            backends.iter().map(|backend| backend.protocol).collect::<Vec<_>>()
        };
        // Correcting only the protocol replaces no replicas.
        world.deploy("shop", "protocol = \"h2c\"");
        assert_eq!(speak(&world), [Protocol::H2c]);
        world.deploy("shop", "protocol = \"http1\"");
        assert_eq!(speak(&world), [Protocol::Http1]);
        // With a new template, the old replicas keep their protocol.
        world.deploy("shop", "protocol = \"h2c\"\nenv = { VERSION = \"2\" }");
        assert_eq!(speak(&world), [Protocol::Http1]);
        world.serve("shop/web");
        assert_eq!(speak(&world), [Protocol::Http1, Protocol::H2c]);
    }

    #[test]
    fn keys_that_rewrite_requests_follow_the_revision_and_access_rules_apply_immediately() {
        const NEW: &str = "routes = [\"/api/*\"]\nstrip_prefix = \"/api\"\ndeny = [\"10.0.0.0/8\"]";
        let upstream = |world: &World| Arc::clone(&world.tables().services[&"shop/web".parse().unwrap()]);
        for strategy in ["rolling", "recreate", "blue-green", "canary"] {
            let mut world = World::new();
            world.state.version = ClusterVersion::V2;
            world.deploy("shop", "routes = [\"/api/*\"]");
            world.serve("shop/web");
            let old = upstream(&world).backends[0].revision;
            world.deploy("shop", &format!("{NEW}\nenv = {{ V = \"2\" }}\ndeploy.strategy = \"{strategy}\""));
            let during = upstream(&world);
            assert_eq!(during.rewrites, BTreeMap::from([(old, Rewrite::default())]), "{strategy}");
            assert_eq!((during.edge.strip_prefix.as_deref(), during.edge.deny.len()), (Some("/api"), 1));
            world.state.version = ClusterVersion::V1;
            assert!(upstream(&world).rewrites.is_empty());
        }
        // Without new replicas, the change is meant for those that run.
        let mut world = World::new();
        world.state.version = ClusterVersion::V2;
        world.deploy("shop", "routes = [\"/api/*\"]");
        world.serve("shop/web");
        world.deploy("shop", NEW);
        assert!(upstream(&world).rewrites.is_empty());
    }

    #[test]
    fn calls_by_name_are_measured_only_during_a_canary_with_auto_promote() {
        const AUTO: &str = "deploy = { strategy = \"canary\", auto_promote = {} }";
        let is_measured = |world: &World| world.tables().services.values().all(|upstream| upstream.measured);
        for (deploy, version, expected) in [
            (AUTO, ClusterVersion::V2, true),
            (AUTO, ClusterVersion::V1, false),
            ("deploy.strategy = \"canary\"", ClusterVersion::V2, false),
        ] {
            let mut world = World::new();
            world.state.version = version;
            let deploy = format!("domain = \"shop.example.com\"\n{deploy}");
            world.deploy("shop", &deploy);
            assert!(!is_measured(&world), "a first deploy is no canary");
            world.serve("shop/web");
            world.deploy("shop", &format!("{deploy}\nenv = {{ V = \"2\" }}"));
            assert_eq!(is_measured(&world), expected, "{deploy} at version {version}");
            world.serve("shop/web");
            assert!(!is_measured(&world));
        }
    }

    #[test]
    fn the_proxy_header_follows_the_revision() {
        const PLAIN: &str = "expose = [\"9001/tcp\"]";
        const HEADER: &str = "expose = [{ port = \"9001/tcp\", proxy_protocol = \"v2\" }]";
        for (old, new) in [(PLAIN, HEADER), (HEADER, PLAIN)] {
            let mut world = World::new();
            world.state.version = ClusterVersion::V2;
            world.deploy("shop", old);
            world.serve("shop/web");
            world.deploy("shop", &format!("{new}\nenv = {{ V = \"2\" }}"));
            world.serve("shop/web");
            let tables = world.tables();
            let port = *tables.exposed.keys().next().unwrap();
            let backends = tables.services[&"shop/web".parse().unwrap()].backends.iter();
            let expect: Vec<_> = backends.map(|backend| tables.expects_proxy_header(port, backend.revision)).collect();
            assert_eq!(expect, [Some(old == HEADER), Some(new == HEADER)]);
            assert!(tables.needs_proxy_header(port));
        }
    }

    #[test]
    fn what_the_same_project_or_host_has_in_general_answers_until_a_new_route_is_served() {
        for (project, general, route) in [
            ("shop", "routes = [\"/*\"]", "domain = \"first.test\""),
            ("blog", "domain = \"first.test\"", "domain = \"first.test\"\nroutes = [\"/api/*\"]"),
        ] {
            let mut world = World::new();
            let text = format!("[[service]]\nname = \"old\"\nimage = \"web:1\"\nport = 80\n{general}\n");
            world.apply(Command::PutServices(put(project, &text)));
            world.serve(&format!("{project}/old"));
            let before = world.routes();
            world.deploy("shop", route);
            assert_eq!(world.routes(), before);
            world.serve("shop/web");
            assert_eq!(world.routes().len(), before.len() + 1);
        }
    }

    #[test]
    fn maintenance_mode_survives_a_deploy() {
        let mut world = World::new();
        world.deploy("shop", "domain = \"a.test\"");
        let service: ServiceName = "shop/web".parse().unwrap();
        world.apply(Command::SetMaintenance { service: service.clone(), enabled: true });
        world.deploy("shop", "domain = \"b.test\"");
        assert!(world.tables().ingress.unwrap().maintenance.contains(&service));
        world.apply(Command::SetMaintenance { service, enabled: false });
        assert_eq!(world.tables().ingress, None);
    }

    #[test]
    fn old_replicas_keep_their_port_routes_during_a_rollout() {
        let keys = |port: u16| {
            format!(
                "domain = \"a.test\"\nenv = {{ V = \"{port}\" }}\nport_routes = [{{ path = \"/ws\", port = {port} }}]"
            )
        };
        let mut world = World::of_two();
        world.deploy("shop", &keys(81));
        world.serve("shop/web");
        world.deploy("shop", &keys(82));
        let upstream = Arc::clone(&world.tables().services[&"shop/web".parse().unwrap()]);
        let old = upstream.rewrites[&upstream.backends[0].revision].port_routes.as_ref().unwrap();
        assert_eq!((old[0].port, upstream.edge.port_routes[0].port), (81, 82));
    }

    #[test]
    fn deadlines_override_the_timeout_only_if_the_service_does_not_set_it() {
        let mut world = World::of_two();
        for (timeout, expected) in [("", true), ("response_timeout_secs = 60", false), ("", true)] {
            world.deploy("shop", &format!("protocol = \"h2c\"\n{timeout}"));
            assert_eq!(world.tables().services[&"shop/web".parse().unwrap()].follows_deadlines, expected, "{timeout}");
        }
    }

    #[test]
    fn a_node_is_behind_until_it_acknowledges_a_change_or_is_dead() {
        let mut world = World::of_two();
        let behind = |world: &World, generation: u64| {
            world.with_view(|view| view.nodes_behind(Some(orca_model::id::Generation(generation))))
        };
        // `NODE` has acknowledged generation 0, and `OTHER` has never reported.
        assert_eq!(behind(&world, 1), [NODE, OTHER]);
        assert_eq!(behind(&world, 0), [OTHER]);
        assert_eq!(world.with_view(|view| view.nodes_behind(None)), [NODE, OTHER], "nothing was sent yet");
        world.state.nodes.get_mut(&OTHER).unwrap().dead = true;
        assert!(behind(&world, 0).is_empty());
    }

    #[test]
    fn only_a_drained_node_fails_its_health_path() {
        let mut world = World::new();
        world.state.settings.proxy.get_or_insert_default().health_path = Some("/up".to_owned());
        assert!(!world.tables_of(NODE).ingress.unwrap().is_draining);
        world.state.nodes.get_mut(&NODE).unwrap().duty = Availability::Drain;
        assert!(world.tables_of(NODE).ingress.unwrap().is_draining);
        assert!(!world.tables_of(OTHER).ingress.unwrap().is_draining);
    }
}
