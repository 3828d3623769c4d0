//! Selects the port of a replica for a request. A service's `port_routes` send some hosts and paths to other ports.
//! Each replica uses the `port_routes` of its own revision, because only that revision is known to listen on those
//! ports.

use std::cmp::Reverse;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::Revision;
use orca_model::network::path::covers;
use orca_model::route::Upstream;
use orca_model::spec::edge::PortRoute;

/// The requests below a path, on one host or on all hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    pub domain: Option<String>,
    pub path: String,
}

impl Scope {
    /// The scopes of a service, most specific first. Requests with the same first matching scope match the same
    /// entries in the `port_routes` of every revision.
    pub fn all(upstream: &Upstream) -> Vec<Scope> {
        // Revisions other than the service's target revision may have their own port routes.
        let revision_routes =
            upstream.revision_overrides.values().filter_map(|rewrite| rewrite.port_routes.as_ref()).flatten();
        let routes: Vec<&PortRoute> = upstream.edge.port_routes.iter().chain(revision_routes).collect();
        let mut scopes = SortedSet::new();

        for domain_route in &routes {
            // Combine this route's domain with the path of every route nested in it, including itself.
            let nested_routes = routes.iter().filter(|path_route| {
                (path_route.domain.is_none() || path_route.domain == domain_route.domain)
                    && covers(domain_route.path.as_bytes(), path_route.path.as_bytes())
            });
            scopes.extend(
                nested_routes
                    .map(|path_route| Scope { domain: domain_route.domain.clone(), path: path_route.path.clone() }),
            );
        }

        let mut scopes: Vec<Scope> = scopes.into_iter().collect();
        scopes.stable_sort_by_key(|scope| (scope.domain.is_none(), Reverse(scope.path.len())));
        scopes
    }

    pub fn contains(&self, host: Option<&str>, path: &[u8]) -> bool {
        is_match(self.domain.as_deref(), &self.path, host, path)
    }

    /// The entry that applies to replicas of this revision; `None` for the service's own port.
    pub fn route<'a>(&self, upstream: &'a Upstream, revision: Revision) -> Option<&'a PortRoute> {
        let revision_routes =
            upstream.revision_overrides.get(&revision).and_then(|rewrite| rewrite.port_routes.as_ref());
        let host = self.domain.as_deref();
        let path = self.path.as_bytes();
        let mut routes = revision_routes.unwrap_or(&upstream.edge.port_routes).iter();
        routes.find(|route| is_match(route.domain.as_deref(), &route.path, host, path))
    }
}

fn is_match(domain: Option<&str>, prefix: &str, host: Option<&str>, path: &[u8]) -> bool {
    (domain.is_none() || domain == host) && covers(prefix.as_bytes(), path)
}
