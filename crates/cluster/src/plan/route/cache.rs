//! Builds the routing tables incrementally. The leader needs them for every step of a rollout, and a step changes only
//! one of possibly hundreds of services. An unchanged entry keeps its pointer, so it is also cheap to compare.
//!
//! Every input of `upstream`, which builds one service's entry, must be compared here.
//! Debug builds check each result against a complete computation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::share;
use orca_model::route::{BackendLocation, RouteKey, Tables, Upstream};
use orca_model::shared::CowMap;
use orca_model::state::{DeployedService, Placement, State};

use super::{Claims, assemble, localize, specialize, unready, upstream};
use crate::view::View;

#[derive(Debug, Default)]
pub struct TableCache {
    /// The cluster state from which the last tables were built.
    state: Option<Arc<State>>,
    /// Sorted by name.
    entries: Vec<Entry>,
    routes: CowMap<RouteKey, ServiceName>,
}

/// A service's entry in the tables, and the inputs it was built from.
#[derive(Debug)]
struct Entry {
    name: ServiceName,
    deployed: Arc<DeployedService>,
    replicas: Vec<(ReplicaId, Placement, ServingStatus)>,
    upstream: Arc<Upstream>,
    /// The entry for each node that has one of the backends.
    local: BTreeMap<NodeId, Arc<Upstream>>,
}

/// Whether a replica may receive requests, with its reported address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServingStatus {
    Ready(Option<SocketAddr>),
    Unready(SocketAddr),
    Withdrawn,
    Unlisted,
}

impl TableCache {
    /// Returns the same as [`super::tables`]. `state` is the state of the view.
    pub fn tables(&mut self, state: &Arc<State>, view: View<'_>) -> Tables {
        let last = self.state.replace(Arc::clone(state));
        let is_reusable = last.is_some_and(|last| has_same_cluster_inputs(&last, state));
        let mut has_changed = !is_reusable || self.entries.len() != state.services.len();
        let mut entries = Vec::with_capacity(state.services.len());
        let mut previous = std::mem::take(&mut self.entries).into_iter().peekable();

        for (name, deployed) in state.services.entries() {
            while previous.next_if(|entry| entry.name < *name).is_some() {}
            match previous.next_if(|entry| entry.name == *name) {
                Some(entry) if is_reusable && entry.is_current(view, deployed) => entries.push(entry),
                outdated => {
                    has_changed = true;
                    entries.push(Entry::new(view, name, deployed, outdated));
                }
            }
        }

        let services: BTreeMap<ServiceName, Arc<Upstream>> =
            entries.iter().map(|entry| (entry.name.clone(), Arc::clone(&entry.upstream))).collect();
        self.entries = entries;
        if has_changed {
            let routes = Claims::new(view).resolve(&services);
            if routes != self.routes {
                self.routes = routes;
            }
        }

        let tables = assemble(view, services, self.routes.clone());
        debug_assert_eq!(tables, super::tables(view));
        tables
    }

    /// Returns the same as [`super::tables_for_node`] for the last tables and their view.
    pub fn tables_for_node(&self, view: View<'_>, tables: &Tables, node: NodeId) -> Tables {
        let mut localized = specialize(view, tables, node);
        let mut entries = self.entries.iter();
        for shared in localized.services.values_mut() {
            let entry = entries.next().filter(|entry| Arc::ptr_eq(&entry.upstream, &*shared));
            match entry.and_then(|entry| entry.local.get(&node)) {
                Some(local) => *shared = Arc::clone(local),
                None => localize(view, shared, node),
            }
        }

        debug_assert_eq!(localized, super::tables_for_node(view, tables, node));
        localized
    }
}

impl Entry {
    /// The parts that equal those of the `outdated` entry keep their pointers.
    fn new(view: View<'_>, name: &ServiceName, deployed: &Arc<DeployedService>, outdated: Option<Entry>) -> Entry {
        let mut shared = Arc::new(upstream(view, name, deployed, None));
        let mut local: BTreeMap<NodeId, Arc<Upstream>> = BTreeMap::new();
        for backend in shared.replicas() {
            if let BackendLocation::Remote(node) = backend.location {
                local.entry(node).or_insert_with(|| {
                    let mut localized = Arc::clone(&shared);
                    localize(view, &mut localized, node);
                    localized
                });
            }
        }

        if let Some(outdated) = outdated {
            share(&mut local, &outdated.local);
            if outdated.upstream == shared {
                shared = outdated.upstream;
            }
        }

        let placements = view.state.placements_of(name);
        let replicas = placements.map(|(id, placement)| (id, placement.clone(), serving_status(view, id, placement)));
        Entry {
            name: name.clone(),
            deployed: Arc::clone(deployed),
            replicas: replicas.collect(),
            upstream: shared,
            local,
        }
    }

    fn is_current(&self, view: View<'_>, deployed: &Arc<DeployedService>) -> bool {
        let placements = view.state.placements_of(&self.name);
        let current = placements.map(|(id, placement)| (id, placement, serving_status(view, id, placement)));
        let previous = self.replicas.iter().map(|(id, placement, status)| (*id, placement, *status));
        Arc::ptr_eq(&self.deployed, deployed) && current.eq(previous)
    }
}

fn serving_status(view: View<'_>, replica: ReplicaId, placement: &Placement) -> ServingStatus {
    if let Some(address) = view.inherited_address(replica, placement) {
        return ServingStatus::Ready(Some(address));
    }

    match view.serving_report(replica, placement) {
        Some(report) => ServingStatus::Ready(report.address),
        None if view.inventory.is_withdrawn(placement.node, replica) => ServingStatus::Withdrawn,
        None => {
            unready::running_address(view, replica, placement).map_or(ServingStatus::Unlisted, ServingStatus::Unready)
        }
    }
}

/// Compares everything that entries and routes depend on, apart from services and their placements.
fn has_same_cluster_inputs(previous: &State, current: &State) -> bool {
    previous.version == current.version
        && previous.settings.service_cidr() == current.settings.service_cidr()
        && previous.routes.is_shared_with(&current.routes)
        && previous.secrets.is_shared_with(&current.secrets)
        && previous.previews == current.previews
        && previous.overlay == current.overlay
        && previous.volume_move == current.volume_move
        && previous.volumes.is_shared_with(&current.volumes)
}
