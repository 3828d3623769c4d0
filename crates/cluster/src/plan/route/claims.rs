//! Decides which service serves each route. A service *claims* the routes in its specification. The *holder* of a route
//! is its recorded owner, and keeps serving it until a new claimant is ready. The [parent module](super) has the full
//! rules.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::route::{Backend, RouteKey, Tables, Upstream};
use orca_model::shared::CowMap;
use orca_model::spec::Route;
use orca_model::state::{DeployedService, PlacementState, State};

use super::backends::canary_weight;
use crate::view::View;

/// The steps that record which service holds each route.
pub fn next(view: View<'_>, tables: &Tables) -> Vec<Step> {
    let held = &view.state.routes;
    if *held == tables.routes {
        return Vec::new();
    }

    let acquired = tables
        .routes
        .iter()
        .filter(|(route, name)| match held.get(*route) {
            Some(holder) => holder != *name && has_settled_with(view.state, name, &route.0),
            None => has_settled_with(view.state, name, &route.0) || has_backends(&tables.services, name),
        })
        .map(|(route, name)| Step::AssignRoute { route: route.clone(), service: Some(name.clone()) });
    let dropped = held.keys().filter(|route| !tables.routes.contains_key(*route));
    acquired.chain(dropped.map(|route| Step::AssignRoute { route: route.clone(), service: None })).collect()
}

/// Whether the settled revision of a service has this route.
fn has_settled_with(state: &State, name: &ServiceName, route: &Route) -> bool {
    let settled = state.services.get(name).and_then(DeployedService::settled_record);
    settled.is_some_and(|record| record.spec.routes.contains(route))
}

/// The route that blocks a service's removal, and the successor that does not serve it yet. This also applies while the
/// service is unready, because it may soon recover.
pub fn pending_handover(view: View<'_>, tables: &Tables, name: &ServiceName) -> Option<(RouteKey, ServiceName)> {
    view.state.services.get(name)?.removal.filter(|removal| removal.awaits_route_handover)?;
    view.state.placements_of(name).find(|(_, placement)| placement.state == PlacementState::Serve)?;

    let held =
        view.state.routes.iter().filter(|(route, holder)| *holder == name && !is_taken_over(view, tables, route, name));
    // Includes routes that it serves in place of an unavailable holder.
    let served = tables.routes.iter().filter(|(_, serving)| *serving == name);

    held.chain(served).map(|(route, _)| route).find_map(|route| {
        let mut others = view.state.services.iter().filter(|(other, _)| *other != name);
        let (successor, _) = others.find(|(_, other)| was_requested_for(other, &route.0))?;
        Some((route.clone(), successor.clone()))
    })
}

/// Whether a service other than `holder` is ready and serves this route.
fn is_taken_over(view: View<'_>, tables: &Tables, route: &RouteKey, holder: &ServiceName) -> bool {
    let serving = tables.routes.get(route).filter(|serving| *serving != holder);
    serving.is_some_and(|serving| is_ready_for_new_route(view, serving, &tables.services))
}

/// Whether a user requested this route for the service. That rollout may have since been aborted, and may be retried.
fn was_requested_for(deployed: &DeployedService, route: &Route) -> bool {
    deployed.removal.is_none()
        && (deployed.newest_record().spec.routes.contains(route) || deployed.spec().routes.contains(route))
}

/// Everything that [`Claims::resolve`] reads of a service that holds all of its routes, and has the same routes in every
/// revision that counts. While this value stays the same, a rollout of the service moves no route.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UncontestedRoutes {
    routes: Vec<RouteKey>,
    has_backends: bool,
}

impl UncontestedRoutes {
    /// `None` if the service is gaining or losing a route. `upstream` is its entry in the tables.
    pub(super) fn of(
        state: &State,
        name: &ServiceName,
        deployed: &DeployedService,
        upstream: &Upstream,
    ) -> Option<UncontestedRoutes> {
        let target_routes = &deployed.spec().routes;
        let serving = upstream.backends.iter().filter_map(|backend| deployed.revision_for_template(backend.revision));
        let mut records = serving.chain([deployed.settled_record()?, deployed.newest_record()]);
        if deployed.removal.is_some() || records.any(|record| record.spec.routes != *target_routes) {
            return None;
        }

        let routes: Vec<RouteKey> = target_routes.iter().cloned().map(RouteKey).collect();
        let is_holder = routes.iter().all(|route| state.routes.get(route) == Some(name));
        is_holder.then_some(UncontestedRoutes { routes, has_backends: !upstream.backends.is_empty() })
    }
}

/// The services with a claim on each route.
pub(super) struct Claims<'a> {
    view: View<'a>,
    routes: SortedMap<&'a Route, Claim<'a>>,
}

#[derive(Default)]
struct Claim<'a> {
    holder: Option<&'a ServiceName>,
    /// The services that currently claim the route.
    claimants: Vec<&'a ServiceName>,
    /// The services for which the route was last requested.
    requesters: Vec<&'a ServiceName>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(view: View<'a>) -> Claims<'a> {
        let state: &'a State = view.state;
        let held = state.routes.iter().map(|(route, holder)| {
            let holder = state.services.get_key_value(holder).map(|(name, _)| name);
            (&route.0, Claim { holder, ..Claim::default() })
        });

        let mut routes: SortedMap<&'a Route, Claim<'a>> = held.collect();
        for (name, deployed) in &view.state.services {
            let settled = deployed.settled_record();
            let current_routes = &deployed.spec().routes;
            let requested_routes = &deployed.newest_record().spec.routes;
            if deployed.removal.is_none()
                && current_routes == requested_routes
                && settled.is_some_and(|record| record.spec.routes == *current_routes)
            {
                // The usual case needs one lookup for each route instead of three.
                for route in current_routes {
                    let claim = routes.entry(route).or_default();
                    claim.holder.get_or_insert(name);
                    claim.claimants.push(name);
                    claim.requesters.push(name);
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
            for route in current_routes {
                routes.entry(route).or_default().claimants.push(name);
            }
            for route in requested_routes {
                routes.entry(route).or_default().requesters.push(name);
            }
        }

        Claims { view, routes }
    }

    /// The service for each route. Routes that no service serves are omitted.
    pub(super) fn resolve(&self, services: &SortedMap<ServiceName, Arc<Upstream>>) -> CowMap<RouteKey, ServiceName> {
        let mut held = Vec::with_capacity(self.routes.len());
        for (route, claim) in &self.routes {
            if let Some(holder) = claim.holder
                && let Some(name) = self.resolve_held(route, claim, holder, services)
            {
                let server = if has_backends(services, name) {
                    name
                } else {
                    self.superseded_claimant(route, services)
                        .or_else(|| self.ready_requester(claim, name, services))
                        .unwrap_or(name)
                };
                held.push((*route, server));
            }
        }

        // Collecting sorted entries is faster than inserting them.
        let mut serving: SortedMap<&Route, &ServiceName> = held.into_iter().collect();
        let mut new = SortedMap::new();

        for (route, claim) in self.routes.iter().filter(|(_, claim)| claim.holder.is_none()) {
            let ready = claim.claimants.iter().find(|name| is_ready_for_new_route(self.view, name, services));
            let selected = ready.or_else(|| {
                claim.claimants.first().filter(|name| !is_served_by_another(&serving, route, name, services))
            });
            new.extend(selected.map(|name| (*route, *name)));
        }

        serving.extend(new);
        serving.into_iter().map(|(route, name)| (RouteKey(route.clone()), name.clone())).collect()
    }

    /// The service for a route that has a holder.
    fn resolve_held(
        &self,
        route: &Route,
        claim: &Claim<'a>,
        holder: &'a ServiceName,
        services: &SortedMap<ServiceName, Arc<Upstream>>,
    ) -> Option<&'a ServiceName> {
        if claim.claimants.contains(&holder) {
            return Some(holder);
        }

        if let Some(successor) = claim.claimants.iter().find(|name| is_ready_for_new_route(self.view, name, services)) {
            return Some(successor);
        }

        let mut others = claim.requesters.iter().chain(&claim.claimants);
        // If the holder has no backends and another service claims the route, that service's error page is shown.
        let awaits_successor =
            others.any(|name| *name != holder) && (has_backends(services, holder) || claim.claimants.is_empty());
        let keeps_route = self.view.state.services.get(holder).is_some_and(|deployed| match deployed.removal {
            None => awaits_successor || deployed.claims(route),
            Some(removal) => awaits_successor && removal.awaits_route_handover,
        });

        if keeps_route { Some(holder) } else { claim.claimants.first().copied() }
    }

    /// The service that requested a route and can serve it, if the holder has it back only because its own rollout was
    /// aborted.
    fn ready_requester(
        &self,
        claim: &Claim<'a>,
        holder: &ServiceName,
        services: &SortedMap<ServiceName, Arc<Upstream>>,
    ) -> Option<&'a ServiceName> {
        if claim.requesters.contains(&holder) {
            return None;
        }
        let mut requesters = claim.claimants.iter().filter(|name| **name != holder && claim.requesters.contains(*name));
        requesters.find(|name| is_ready_for_new_route(self.view, name, services)).copied()
    }

    /// The service that has served a route since a deploy that was superseded before it settled. It can do so while
    /// replicas of that deploy exist.
    fn superseded_claimant(
        &self,
        route: &Route,
        services: &SortedMap<ServiceName, Arc<Upstream>>,
    ) -> Option<&'a ServiceName> {
        let mut active = self.view.state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
        let (name, _) = active.find(|(name, deployed)| {
            services.get(*name).is_some_and(|upstream| {
                upstream.backends.iter().any(|backend| is_superseded_with_route(deployed, backend, route))
            })
        })?;

        Some(name)
    }
}

/// Whether a backend belongs to a superseded deploy that has this route.
fn is_superseded_with_route(deployed: &DeployedService, backend: &Backend, route: &Route) -> bool {
    let template = backend.revision;
    let settled = deployed.settled_record().map(|record| record.template);
    let is_superseded = template != deployed.template() && settled != Some(template);
    let record = deployed.revision_for_template(template).filter(|_| is_superseded);
    record.is_some_and(|record| record.spec.routes.contains(route))
}

/// Whether a service has a ready replica of its target that is not just a canary. A canary runs beside replicas that
/// may not support a new route.
fn is_ready_for_new_route(
    view: View<'_>,
    name: &ServiceName,
    services: &SortedMap<ServiceName, Arc<Upstream>>,
) -> bool {
    let Some(deployed) = view.state.services.get(name) else { return false };
    let backends = services.get(name).map_or(&[][..], |upstream| &upstream.backends);
    let template = deployed.template();
    let updated_count = backends.iter().filter(|backend| backend.revision == template).count();
    updated_count > 0 && (updated_count == backends.len() || canary_weight(deployed).is_none())
}

fn has_backends(services: &SortedMap<ServiceName, Arc<Upstream>>, name: &ServiceName) -> bool {
    services.get(name).is_some_and(|upstream| !upstream.backends.is_empty())
}

/// Whether another service serves the requests of a pending route until this one takes it over.
fn is_served_by_another(
    serving: &SortedMap<&Route, &ServiceName>,
    route: &Route,
    name: &ServiceName,
    services: &SortedMap<ServiceName, Arc<Upstream>>,
) -> bool {
    // A host that has a route of its own never falls through to a more general one.
    let host_has_route = serving.keys().any(|other| other.host == route.host);
    serving.iter().any(|(other, owner)| {
        let may_serve = !host_has_route || other.host == route.host;
        let is_related = owner.project == name.project || other.host == route.host;
        may_serve && is_related && other.covers(route) && *owner != name && has_backends(services, owner)
    })
}
