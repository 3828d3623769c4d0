//! Updates the routing tables incrementally. The leader needs them for every step of a rollout, and a step changes only
//! one of possibly hundreds of services. An unchanged entry keeps its pointer, so it is also cheap to compare.

use std::mem::take;
use std::sync::Arc;

use orca_model::certificate::HostCertificate;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::route::{Certificates, Tables};
use orca_model::shared::chunked::ChunkedMap;

use super::claims::{Claims, UncontestedRoutes};
use super::domains::DomainTableCache;
use super::{affects_cluster_fields, cluster_fields, host_certificates, upstream};
use crate::plan::changes::Changes;
use crate::view::View;

#[derive(Debug, Default)]
pub struct TableCache {
    tables: Tables,
    /// The services that appear outside their own entries and routes.
    in_cluster_fields: SortedSet<ServiceName>,
    uncontested: SortedMap<ServiceName, UncontestedRoutes>,
    /// The records from which `host_certificates` was derived.
    certificate_hosts: ChunkedMap<String, HostCertificate>,
    host_certificates: Certificates,
    domains: DomainTableCache,
}

impl TableCache {
    /// The same as [`super::tables`] for the view of the last update.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// `changes` are those since the last update.
    pub fn update(&mut self, view: View<'_>, changes: &Changes) {
        let mut may_change_routes = changes.affects_all || changes.has_route_changes;
        for name in &changes.services {
            may_change_routes |= self.update_service(view, name);
        }

        let services = take(&mut self.tables.services);
        let mut routes = take(&mut self.tables.routes);
        if may_change_routes {
            let resolved = Claims::new(view).resolve(&services);
            // A shared map is compared by its pointer.
            routes = if resolved == view.state.routes { view.state.routes.clone() } else { resolved };
        }

        // The chains take kilobytes for each host.
        if !self.certificate_hosts.is_shared_with(&view.state.certificates.hosts) {
            self.certificate_hosts = view.state.certificates.hosts.clone();
            self.host_certificates = host_certificates(view.state);
        }
        let domains = self.domains.update(view.state, !changes.services.is_empty());

        let listed = self.in_cluster_fields.iter().filter_map(|name| view.state.services.get_key_value(name));
        let listed: Vec<_> = listed.collect();
        self.tables =
            Tables { services, routes, domains, ..cluster_fields(view, &listed, self.host_certificates.clone()) };
    }

    /// Returns whether the change can give a route to another service.
    fn update_service(&mut self, view: View<'_>, name: &ServiceName) -> bool {
        let previous_routes = self.uncontested.remove(name);
        self.in_cluster_fields.remove(name);
        let Some(deployed) = view.state.services.get(name) else {
            self.tables.services.remove(name);
            return true;
        };

        if affects_cluster_fields(deployed) {
            self.in_cluster_fields.insert(name.clone());
        }

        let entry = upstream(view, name, deployed, None);
        let routes = UncontestedRoutes::of(view.state, name, deployed, &entry);
        if self.tables.services.get(name).is_none_or(|previous| **previous != entry) {
            self.tables.services.insert(name.clone(), Arc::new(entry));
        }

        let may_change_routes = routes.is_none() || routes != previous_routes;
        self.uncontested.extend(routes.map(|routes| (name.clone(), routes)));
        may_change_routes
    }
}
