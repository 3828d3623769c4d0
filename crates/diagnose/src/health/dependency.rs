//! Finds the dependency whose outage explains the symptom of a service.

use orca_cluster::view::View;
use orca_model::collections::SortedSet;
use orca_model::diagnosis::health::HealthSeverity;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::Source;
use orca_model::state::State;

use crate::check::Inputs;
use crate::line::Peer;
use crate::log::{reachable_services, ready_replica_exists};
use crate::symptom::symptoms;

const DATABASE_IMAGES: [&str; 5] = ["postgres", "mysql", "mariadb", "mongo", "mssql"];

/// The unavailable service that `name` uses. If its log names a peer, only that one counts: the host may be written in
/// the application instead of in a variable. Services in `path` are ignored, so that a cycle ends.
pub(super) fn find_unavailable(
    inputs: &Inputs<'_>,
    name: &ServiceName,
    peer: Option<&Peer>,
    path: &[ServiceName],
) -> Option<ServiceName> {
    let view = inputs.view;
    let candidates = match peer.filter(|peer| peer.host.is_some()) {
        Some(peer) => services_at(view, name, peer),
        None => configured(view.state, name),
    };

    candidates.into_iter().find(|other| !path.contains(other) && is_unavailable(view, other))
}

/// The database of the same project that the service uses, judging by the name of its image.
pub(super) fn database(view: View<'_>, name: &ServiceName) -> Option<ServiceName> {
    let dependencies = configured(view.state, name);
    let others = reachable_services(view, name).into_iter();
    let mut used = others.filter(|other| other.name.project == name.project && dependencies.contains(&other.name));

    used.find(|other| is_database(view.state, &other.name)).map(|other| other.name)
}

pub(super) fn is_database(state: &State, name: &ServiceName) -> bool {
    let source = state.services.get(name).map(|deployed| &deployed.spec().source);
    matches!(source, Some(Source::Image(image)) if DATABASE_IMAGES.iter().any(|known| image.contains(known)))
}

/// The services in `depends_on`, and those with a port that a variable names as a host.
pub(super) fn configured(state: &State, name: &ServiceName) -> SortedSet<ServiceName> {
    let Some(spec) = state.services.get(name).map(|deployed| deployed.spec()) else { return SortedSet::new() };
    let mut dependencies: SortedSet<ServiceName> =
        spec.depends_on.iter().map(|label| ServiceName::new(name.project.clone(), label.clone())).collect();

    let hosts = spec.hosts_in_variables();
    let named = hosts.iter().filter_map(|host| resolve_host(state, name, host));
    dependencies.extend(named.filter(|other| has_port(state, other)));

    dependencies.remove(name);
    dependencies
}

/// The services that a peer in a log line can be. Drivers often print the address to which the name resolved.
fn services_at(view: View<'_>, name: &ServiceName, peer: &Peer) -> SortedSet<ServiceName> {
    let host = peer.host.as_deref().unwrap_or_default();
    if peer.is_own_container() {
        return SortedSet::new();
    }
    if host.parse::<std::net::IpAddr>().is_err() {
        return resolve_host(view.state, name, host).filter(|other| other != name).into_iter().collect();
    }

    let others = reachable_services(view, name).into_iter();
    others.filter(|other| other.port.is_some() && other.port == peer.port).map(|other| other.name).collect()
}

/// The service that a container of `from` reaches by this name.
fn resolve_host(state: &State, from: &ServiceName, host: &str) -> Option<ServiceName> {
    let (service, project) = match host.split_once('.') {
        Some((service, project)) => (service, Label::new(project).ok()?),
        None => (host, from.project.clone()),
    };

    let name = ServiceName::new(project, Label::new(service).ok()?);
    let is_reachable = name.project == from.project || state.services.get(&name)?.spec().internal;
    (is_reachable && state.services.contains_key(&name)).then_some(name)
}

fn has_port(state: &State, name: &ServiceName) -> bool {
    state.services.get(name).is_some_and(|deployed| deployed.spec().port.is_some())
}

/// Whether a service has no ready replica, or fails most of its requests. A task that has finished is not expected to
/// have a replica.
fn is_unavailable(view: View<'_>, name: &ServiceName) -> bool {
    let Some(deployed) = view.state.services.get(name) else { return false };
    if deployed.spec().job.is_some() || deployed.has_completed_replicas() {
        return false;
    }

    !ready_replica_exists(view, name)
        || symptoms(view, name).iter().any(|symptom| symptom.severity == HealthSeverity::Critical)
}
