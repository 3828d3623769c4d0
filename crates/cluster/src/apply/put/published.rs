//! A Compose file publishes ports without regard to other projects, and its services get hosts that the user did not
//! choose. Such a claim is omitted from a deploy if it is unavailable, whereas any other conflict refuses the deploy.
//! The first claim stays, so a repeated deploy has the same result.

use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::project::ProjectRecord;
use orca_model::rights::Rights;
use orca_model::spec::{Edge, ExposedPort, Host, Route, Service};
use orca_model::state::{ClaimedRoutes, State};

use super::conflict::changes_or_removes;
use crate::apply::ownership::Claimant;
use crate::apply::ownership::domains::DomainOwners;
use crate::apply::ownership::ports::PortOwners;
use crate::inventory::Inventory;
use crate::warning::Warning;

/// The number of ports of one service that get a warning each. A range can have a hundred.
const PORT_WARNINGS_MAX: usize = 4;

/// The owners of the ports and hosts that a deploy may claim.
struct Owners<'a> {
    state: &'a State,
    put: &'a PutServices,
    ports: PortOwners<'a>,
    domains: DomainOwners<'a>,
    routes: ClaimedRoutes<'a>,
}

/// Removes the optional claims that are unavailable, and returns a warning for each.
pub fn omit_unavailable_claims(
    state: &State,
    inventory: &Inventory,
    put: &mut PutServices,
    record: &ProjectRecord,
    rights: &Rights,
) -> Vec<Warning> {
    let mut ports = record.services.values().map(|service| &service.ports);
    if !ports.any(|ports| ports.has_optional_ports || ports.default_host.is_some()) {
        return Vec::new();
    }

    // A service that loses its catch-all route may claim its default host instead.
    let with_default_hosts: Vec<Service> = record
        .services
        .iter()
        .filter_map(|(label, service)| Some((put.services.get(label)?, service.ports.default_host.as_ref()?)))
        .map(|(spec, host)| Service { routes: moved_to_host(&spec.routes, host), ..spec.clone() })
        .collect();

    let claimant = Claimant::of_put(state, put, rights);
    let owners = Owners {
        state,
        put,
        ports: PortOwners::new(claimant, inventory),
        domains: DomainOwners::new(claimant),
        routes: state.claimed_routes(&Vec::from_iter(put.services.values().chain(&with_default_hosts))),
    };

    let mut warnings = Vec::new();
    let mut reduced = Vec::new();
    for (label, service_record) in &record.services {
        let Some(mut spec) = put.services.get(label).cloned() else { continue };
        let name = ServiceName::new(put.project.clone(), label.clone());
        if service_record.ports.has_optional_ports {
            warnings.extend(owners.close_ports(&name, &mut spec));
        }
        if let Some(host) = &service_record.ports.default_host {
            warnings.extend(owners.release_catch_all(&name, &mut spec, host));
            warnings.extend(owners.release_default_host(&name, &mut spec, host));
        }
        reduced.push((label.clone(), spec));
    }

    put.services.extend(reduced);
    warnings
}

impl Owners<'_> {
    fn close_ports(&self, name: &ServiceName, spec: &mut Service) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for port in spec.expose.keys().copied().collect::<Vec<_>>() {
            if let Some(cause) = self.find_port_conflict(name, port) {
                spec.expose.remove(&port);
                warnings.push(Warning::PortOmitted { service: name.clone(), port, cause });
            }
        }

        if warnings.len() > PORT_WARNINGS_MAX {
            let omitted_count = warnings.split_off(PORT_WARNINGS_MAX - 1).len();
            warnings.push(Warning::MorePortsOmitted { service: name.clone(), count: omitted_count });
        }
        warnings
    }

    fn find_port_conflict(&self, name: &ServiceName, port: ExposedPort) -> Option<String> {
        match self.state.port_owner(port, name) {
            Some(owner) if !changes_or_removes(self.put, owner) => Some(format!("{owner} uses it")),
            Some(_) | None => self.ports.refuse_optional_port(name, port).map(|claim| claim.cause()),
        }
    }

    /// Moves the routes that match every host to `host`, if another service has the nodes' own addresses.
    fn release_catch_all(&self, name: &ServiceName, spec: &mut Service, host: &str) -> Option<Warning> {
        if !has_host(spec, &Host::Any) {
            return None;
        }
        let foreign_owner = self.find_foreign_catch_all(name).map(|owner| format!("{owner} uses it"));
        let cause = foreign_owner.or_else(|| self.find_route_conflict(name, spec, &Host::Any))?;

        spec.routes = moved_to_host(&spec.routes, host);
        Some(Warning::CatchAllOmitted { service: name.clone(), cause })
    }

    /// A service of another project that serves every host, unless this service already does too.
    fn find_foreign_catch_all(&self, name: &ServiceName) -> Option<&ServiceName> {
        if self.state.services.get(name).is_some_and(|deployed| has_host(deployed.spec(), &Host::Any)) {
            return None;
        }

        let mut foreign = self.state.services.iter().filter(|(other, _)| other.project != name.project);
        let owner = foreign.find(|(_, deployed)| deployed.removal.is_none() && has_host(deployed.spec(), &Host::Any));
        owner.map(|(owner, _)| owner)
    }

    fn release_default_host(&self, name: &ServiceName, spec: &mut Service, host: &str) -> Option<Warning> {
        let default_host = Host::Exact(host.to_owned());
        let cause = self.find_route_conflict(name, spec, &default_host)?;

        spec.routes.retain(|route| route.host != default_host);
        spec.main_domain = None;
        if spec.routes.is_empty() {
            spec.edge = Edge { protocol: spec.edge.protocol, ..Edge::default() };
        }

        // Only a cluster on the user's own machine serves a local name.
        (!host.ends_with(".localhost")).then(|| Warning::HostOmitted {
            service: name.clone(),
            host: host.to_owned(),
            cause,
        })
    }

    /// The reason that the service cannot have its routes on this host.
    fn find_route_conflict(&self, name: &ServiceName, spec: &Service, host: &Host) -> Option<String> {
        let routes = spec.routes.iter().filter(|route| route.host == *host);
        let mut owners = routes.clone().filter_map(|route| self.routes.owner(route, name));
        if let Some(owner) = owners.find(|owner| !changes_or_removes(self.put, owner)) {
            return Some(format!("{owner} uses it"));
        }

        let claim = Service { routes: routes.cloned().collect(), ..spec.clone() };
        let refusal = self.domains.check(name, &claim).err()?;
        Some(if let Refusal::ClaimRefused(claim) = &refusal {
            claim.cause()
        } else {
            "it has another owner".to_owned()
        })
    }
}

/// The routes, with this host in those that match every host.
fn moved_to_host(routes: &SortedSet<Route>, host: &str) -> SortedSet<Route> {
    let moved = routes.iter().map(|route| match route.host {
        Host::Any => Route { host: Host::Exact(host.to_owned()), path: route.path.clone() },
        Host::Exact(_) | Host::Wildcard(_) => route.clone(),
    });
    moved.collect()
}

fn has_host(spec: &Service, host: &Host) -> bool {
    spec.routes.iter().any(|route| route.host == *host)
}

#[cfg(test)]
mod tests {
    use orca_model::project::ServiceRecord;
    use orca_model::secret::Role;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::put::dry_run;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::deploy;

    fn service_file(keys: &str) -> String {
        format!("[[service]]\nname = 'web'\nimage = 'web:1'\nport = 80\n{keys}\n")
    }

    /// The claims that `blog/web` keeps beside `shop/web`, and the warnings.
    fn plan_blog(shop_keys: &str, blog_keys: &str, default_host: &str, rights: &Rights) -> String {
        let mut state = State::default();
        deploy(&mut state, "shop", &service_file(shop_keys));
        let mut service = ServiceRecord::default();
        service.ports.has_optional_ports = true;
        service.ports.default_host = Some(default_host.to_owned());
        let record = ProjectRecord { services: [("web".parse().unwrap(), service)].into(), ..ProjectRecord::default() };

        let mut put = put("blog", &service_file(blog_keys));
        let warnings = omit_unavailable_claims(&state, &Inventory::new(Timestamp(0)), &mut put, &record, rights);
        let outcome = dry_run(&state, &put, rights).unwrap();

        let ports = outcome.opened_ports.values().flatten().map(ToString::to_string);
        let routes = put.services.values().flat_map(|spec| &spec.routes).map(ToString::to_string);
        format!(
            "[{}] {}",
            ports.chain(routes).collect::<Vec<_>>().join(" "),
            crate::warning::render(&warnings).join("\n")
        )
    }

    #[test]
    fn a_published_port_that_is_taken_stays_closed() {
        let keys = "expose = ['8080:80/tcp', '6880/tcp', '9000/tcp']";
        let plan = plan_blog("expose = ['8080/tcp']", keys, "blog.localhost", &Rights::CLUSTER_ADMIN);

        assert!(plan.starts_with("[9000/tcp] "), "{plan}");
        assert!(plan.contains("port 8080/tcp stays closed: shop/web uses it"), "{plan}");
        assert!(plan.contains("`6880/tcp` is reserved for Orca's API"), "{plan}");
    }

    #[test]
    fn the_first_project_on_port_80_keeps_the_addresses_of_the_nodes() {
        let catch_all = "routes = ['/*']";
        let limited =
            Rights { role: Role::Deployer, projects: Some(orca_model::id::Label::new("blog").unwrap().into()) };
        assert_eq!(plan_blog("domain = 'shop.test'", catch_all, "blog.localhost", &limited), "[/*] ");

        let plan = plan_blog("routes = ['/api/*']", catch_all, "blog.localhost", &Rights::CLUSTER_ADMIN);
        assert!(plan.starts_with("[blog.localhost/*] ") && plan.contains("shop/web uses it"), "{plan}");
        let plan = plan_blog(catch_all, catch_all, "blog.localhost", &limited);
        assert!(plan.starts_with("[] ") && plan.contains("--domain"), "{plan}");
    }

    #[test]
    fn only_a_default_host_is_omitted_if_it_has_another_owner() {
        let keys = "domain = 'blog.apps.test'";
        let plan = plan_blog(keys, keys, "blog.apps.test", &Rights::CLUSTER_ADMIN);
        assert!(plan.starts_with("[] blog/web is not served at blog.apps.test: shop/web uses it"), "{plan}");
        assert_eq!(plan_blog("", keys, "blog.apps.test", &Rights::CLUSTER_ADMIN), "[blog.apps.test/*] ");
    }
}
