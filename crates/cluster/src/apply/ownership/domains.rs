//! Determines which project owns a domain. Comparing routes is not enough, because the proxy uses only the most specific
//! host that matches a request: a name below another project's wildcard or catch-all route, or a longer path on its
//! host, would take requests from that project. The names below a domain are needed for its previews.
//!
//! The most specific grant or route decides, and a grant has precedence over a route of the same name. Grants bind every
//! caller. The other rules bind only a limited caller, since any other may deploy the owning project too.

use std::cell::OnceCell;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Refusal;
use orca_model::command::claim::{ClaimConflict, SharedName};
use orca_model::domain::{Domain, DomainRefusal};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Host, Route, Service};

use super::Claimant;
use crate::preview::catch_all_host;

/// Labels below which the registries of countries sell domains, as in `co.uk` and `com.au`.
const REGISTRY_LABELS: [&str; 24] = [
    "ac", "biz", "co", "com", "edu", "firm", "gen", "go", "gob", "gouv", "gov", "govt", "info", "ltd", "me", "mil",
    "ne", "net", "nhs", "nom", "or", "org", "plc", "sch",
];
/// Other suffixes that unrelated sites on private networks and single servers share.
const SHARED_SUFFIXES: [&str; 4] = ["duckdns.org", "home.arpa", "nip.io", "sslip.io"];

/// The owners of the cluster's domains, indexed once for all services of a claimant.
#[derive(Debug)]
pub struct DomainOwners<'a> {
    claimant: Claimant<'a>,
    own_routes: SortedSet<&'a Route>,
    own_hosts: SortedSet<&'a Host>,
    /// A service of another project for each host that one serves.
    foreign_hosts: OnceCell<SortedMap<&'a Host, &'a ServiceName>>,
    /// A project for each granted host. It is the claimant's if that has the grant.
    grants: SortedMap<Host, &'a Label>,
}

impl<'a> DomainOwners<'a> {
    pub fn new(claimant: Claimant<'a>) -> DomainOwners<'a> {
        let mut grants = SortedMap::new();
        for (project, grant) in &claimant.settings.grants {
            for host in grant.hosts() {
                if project == claimant.owner() || !grants.contains_key(&host) {
                    grants.insert(host, project);
                }
            }
        }

        let own_routes: SortedSet<&Route> = claimant.own_specs().flat_map(|spec| &spec.routes).collect();
        let own_hosts = own_routes.iter().map(|route: &&'a Route| &route.host).collect();
        DomainOwners { claimant, own_routes, own_hosts, foreign_hosts: OnceCell::new(), grants }
    }

    /// Most deploys add no host, so the hosts of all other projects are sorted only on demand.
    fn foreign_hosts(&self) -> &SortedMap<&'a Host, &'a ServiceName> {
        self.foreign_hosts.get_or_init(|| {
            // Nothing else restricts an admin.
            if self.claimant.rights.is_cluster_admin() && self.grants.is_empty() {
                return SortedMap::new();
            }
            let foreign = self.claimant.active_specs().filter(|(name, _)| !self.claimant.owns(name));
            foreign.flat_map(|(name, spec)| spec.routes.iter().map(move |route| (&route.host, name))).collect()
        })
    }

    /// Checks the routes that the project does not have yet.
    pub fn check(&self, service: &ServiceName, spec: &Service) -> Result<(), Refusal> {
        let new_routes = spec.routes.iter().filter(|route| !self.own_routes.contains(route));
        let new_hosts: SortedSet<&Host> = new_routes.map(|route| &route.host).collect();

        let mut blocked = Vec::new();
        for host in new_hosts {
            if self.is_api_host(host) && !self.claimant.rights.is_cluster_admin() {
                return Err(Refusal::HostReservedForApi { service: service.clone(), host: Box::new(host.clone()) });
            }

            self.check_attached(service, host)?;
            match self.find_conflict(host) {
                Some(ClaimConflict::Below { owner, owner_host }) if owner_host == *host => {
                    let host = Box::new(host.clone());
                    let owner_host = Box::new(owner_host);
                    return Err(Refusal::HostTaken { service: service.clone(), host, owner, owner_host });
                }
                Some(conflict) => blocked.push((SharedName::Domain(host.clone()), conflict)),
                None => {}
            }
        }

        self.claimant.refuse(service, blocked).map_or(Ok(()), Err)
    }

    fn is_api_host(&self, host: &Host) -> bool {
        matches!(host, Host::Exact(name) if Some(name) == self.claimant.settings.domain.as_ref())
    }

    /// Whether a service of another project has exactly this host. A grant does not change that.
    pub(super) fn is_foreign(&self, host: &Host) -> bool {
        self.foreign_hosts().contains_key(host)
    }

    /// Refuses a host that matches an attached domain of another project. It binds every caller, because the domain
    /// would either lose its requests or take some of those that the route is meant for.
    fn check_attached(&self, service: &ServiceName, host: &Host) -> Result<(), DomainRefusal> {
        let domains = &self.claimant.state.domains;
        let foreign_owner = |domain: &'a Domain| domain.services.iter().find(|name| !self.claimant.owns(name));

        let conflict = match host {
            Host::Exact(name) => {
                domains.get_key_value(name).and_then(|(name, domain)| Some((name, foreign_owner(domain)?)))
            }
            Host::Wildcard(_) => domains.iter().find_map(|(name, domain)| {
                let owner = foreign_owner(domain)?;
                let attached = Host::Exact(name.clone());
                (host.covers(&attached) && !self.grants.contains_key(&attached)).then_some((name, owner))
            }),
            Host::Any => None,
        };

        let Some((attached, owner)) = conflict else { return Ok(()) };
        Err(DomainRefusal::Attached {
            service: service.clone(),
            host: Box::new(host.clone()),
            attached: attached.clone(),
            owner: Box::new(owner.clone()),
        })
    }

    pub(super) fn find_conflict(&self, host: &Host) -> Option<ClaimConflict> {
        let is_limited = self.claimant.rights.is_limited();
        let preview_precedence = self.preview_precedence(host);

        let mut own_match = None;
        for candidate in matching_hosts(host).into_iter().take(preview_precedence.unwrap_or(usize::MAX)) {
            let grantee = self.grants.get(&candidate).copied();
            if let Some(project) = grantee.filter(|project| *project != self.claimant.owner()) {
                return Some(ClaimConflict::Reserved { project: project.clone() });
            }
            if let Some(conflict) = self.find_foreign_route(&candidate).filter(|_| grantee.is_none()) {
                return is_limited.then_some(conflict);
            }
            // The project owns these requests, regardless of any wildcard above.
            if grantee.is_some() || self.own_hosts.contains(&candidate) {
                own_match = Some(candidate);
                break;
            }
        }

        if !is_limited || preview_precedence.is_some() || own_match.as_ref() == Some(host) {
            return None;
        }
        match &own_match {
            Some(wildcard) => self.find_parent_owner(host, wildcard),
            None => self.find_shared_name(host).or_else(|| self.find_parent_owner(host, &Host::Any)),
        }
    }

    fn find_foreign_route(&self, host: &Host) -> Option<ClaimConflict> {
        let owner = self.foreign_hosts().get(host).copied()?;
        Some(ClaimConflict::Below { owner: owner.clone(), owner_host: host.clone() })
    }

    /// For the host of a preview, the number of [matching hosts](matching_hosts) that have precedence over it. A wildcard
    /// or catch-all route above the original's domain has none.
    fn preview_precedence(&self, host: &Host) -> Option<usize> {
        let Host::Exact(name) = host else { return None };
        let preview = self.claimant.state.previews.get(self.claimant.project)?;
        if *name == catch_all_host(self.claimant.settings, self.claimant.project) {
            return Some(1);
        }

        let label = preview.name.hyphenated();
        let domain = name.strip_prefix(label)?.strip_prefix('.')?;
        if !self.own_hosts.contains(&Host::Exact(domain.to_owned())) {
            return None;
        }

        if is_pull_request_label(label) {
            return Some(1);
        }
        // The caller chooses any other label, such as `www`, so the wildcard of the same domain keeps its requests.
        (!is_public_suffix(domain)).then_some(2)
    }

    /// Checks a host that no route or grant of the same or a wildcard name matches.
    fn find_shared_name(&self, host: &Host) -> Option<ClaimConflict> {
        match host {
            Host::Any => return None,
            Host::Wildcard(name) if is_public_suffix(name) => return Some(ClaimConflict::PublicSuffix),
            Host::Exact(name) | Host::Wildcard(name) if self.is_node_address(name) => {
                return Some(ClaimConflict::NodeAddress);
            }
            Host::Exact(_) | Host::Wildcard(_) => {}
        }

        self.find_foreign_route(&Host::Any).or_else(|| self.find_covered_host(host))
    }

    /// The proxy matches an IPv4 address like a name, so `*.0.5` would receive the requests to `10.0.0.5`.
    fn is_node_address(&self, name: &str) -> bool {
        let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let mut nodes = self.claimant.state.nodes.values();
        is_numeric
            || nodes.any(|node| node.address.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case(name)))
    }

    fn find_covered_host(&self, host: &Host) -> Option<ClaimConflict> {
        if !matches!(host, Host::Wildcard(_)) {
            return None;
        }

        let foreign_grants = self.grants.iter().filter(|(_, project)| **project != self.claimant.owner());
        let mut foreign = self.foreign_hosts().keys().copied().chain(foreign_grants.map(|(granted, _)| granted));
        let covered = foreign.find(|other| host.covers(other))?;
        Some(ClaimConflict::Covers { owner_host: covered.clone() })
    }

    /// Checks the owner of the nearest domain above the host, among those that `scope` matches. The host of a pull
    /// request's preview always belongs to the owner of its parent.
    fn find_parent_owner(&self, host: &Host, scope: &Host) -> Option<ClaimConflict> {
        let nearest = match host {
            Host::Exact(name) => parent_domain(name),
            Host::Wildcard(name) => Some(name.as_str()),
            Host::Any => None,
        };
        let is_pull_request =
            matches!(host, Host::Exact(name) if name.split('.').next().is_some_and(is_pull_request_label));

        let parents = std::iter::successors(nearest, |name| parent_domain(name));
        for name in parents.take_while(|name| !is_public_suffix(name)) {
            let parent = Host::Exact(name.to_owned());
            let is_preview_domain = is_pull_request && Some(name) == nearest;
            if !is_preview_domain && !scope.covers(&parent) {
                return None;
            }

            if let Some(project) = self.grants.get(&parent).copied() {
                return (project != self.claimant.owner())
                    .then(|| ClaimConflict::Reserved { project: project.clone() });
            }
            if self.own_hosts.contains(&parent) {
                return None;
            }
            if let Some(conflict) = self.find_foreign_route(&parent) {
                return Some(conflict);
            }
        }
        None
    }
}

/// The host and the wildcards that match its requests, in the proxy's order of preference.
fn matching_hosts(host: &Host) -> Vec<Host> {
    let parent = match host {
        Host::Exact(name) | Host::Wildcard(name) => parent_domain(name),
        Host::Any => None,
    };
    let parents = std::iter::successors(parent, |name| parent_domain(name));
    std::iter::once(host.clone()).chain(parents.map(|name| Host::Wildcard(name.to_owned()))).collect()
}

fn parent_domain(name: &str) -> Option<&str> {
    name.split_once('.').map(|(_, parent)| parent)
}

/// Whether the name is a registered domain, such as `example.com`, and not a name below one.
pub(crate) fn is_apex(name: &str) -> bool {
    parent_domain(name).is_none_or(is_public_suffix)
}

fn is_pull_request_label(label: &str) -> bool {
    label.strip_prefix("pr-").is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Approximates the Public Suffix List, which changes too often to embed. A wildcard for a suffix that this misses is
/// still refused if it covers a domain of another project.
fn is_public_suffix(name: &str) -> bool {
    match name.split_once('.') {
        None => true,
        Some((label, country)) if country.len() == 2 && REGISTRY_LABELS.contains(&label) => true,
        Some(_) => SHARED_SUFFIXES.contains(&name),
    }
}
