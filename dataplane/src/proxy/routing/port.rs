//! Selects the port of a replica for a request. `port_routes` follow the replica's revision, because only that revision
//! is known to listen on those ports.

use std::cmp::Reverse;
use std::collections::BTreeSet;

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
        let of_others = upstream.rewrites.values().filter_map(|rewrite| rewrite.port_routes.as_ref()).flatten();
        let routes: Vec<&PortRoute> = upstream.edge.port_routes.iter().chain(of_others).collect();
        let mut scopes = BTreeSet::new();

        for outer in &routes {
            // Every entry matches its own scope.
            let within = routes.iter().filter(|inner| {
                (inner.domain.is_none() || inner.domain == outer.domain)
                    && covers(outer.path.as_bytes(), inner.path.as_bytes())
            });
            scopes.extend(within.map(|inner| Scope { domain: outer.domain.clone(), path: inner.path.clone() }));
        }

        let mut scopes: Vec<Scope> = scopes.into_iter().collect();
        scopes.sort_by_key(|scope| (scope.domain.is_none(), Reverse(scope.path.len())));
        scopes
    }

    pub fn contains(&self, host: Option<&str>, path: &[u8]) -> bool {
        is_match(self.domain.as_deref(), &self.path, host, path)
    }

    /// The entry that applies to replicas of this revision; `None` for the service's own port.
    pub fn route<'a>(&self, upstream: &'a Upstream, revision: Revision) -> Option<&'a PortRoute> {
        let own = upstream.rewrites.get(&revision).and_then(|rewrite| rewrite.port_routes.as_ref());
        let host = self.domain.as_deref();
        let path = self.path.as_bytes();
        let mut routes = own.unwrap_or(&upstream.edge.port_routes).iter();
        routes.find(|route| is_match(route.domain.as_deref(), &route.path, host, path))
    }
}

fn is_match(domain: Option<&str>, prefix: &str, host: Option<&str>, path: &[u8]) -> bool {
    (domain.is_none() || domain == host) && covers(prefix.as_bytes(), path)
}
