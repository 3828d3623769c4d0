//! Determines which project owns a host. Comparing routes is not enough, because the proxy uses only the most specific
//! host that matches a request. A name below another project's wildcard, or a longer path on its host, would take
//! requests from that project.

use orca_model::command::Refusal;
use orca_model::id::ServiceName;
use orca_model::spec::{Host, Service};
use orca_model::state::{DeployedService, State};

/// Checks the hosts of a service deployed with project-level permissions: none may belong to a service of another
/// project. The project's existing routes are exempt.
pub fn check(state: &State, service: &ServiceName, spec: &Service) -> Result<(), Refusal> {
    // A preview and its original have the same owner.
    let has_same_owner = |name: &ServiceName| state.owner(&name.project) == state.owner(&service.project);
    let current = state.services.get(service).filter(|deployed| deployed.removal.is_none()).map(DeployedService::spec);

    // The service's own routes are skipped first, because a scan for each of them is slow in a large project.
    for route in spec.routes.iter().filter(|route| current.is_none_or(|current| !current.routes.contains(*route))) {
        if active_services(state).any(|(name, deployed)| has_same_owner(name) && deployed.spec().routes.contains(route))
        {
            continue;
        }
        // The host of the API belongs to no project.
        if matches!(&route.host, Host::Exact(name) if Some(name) == state.settings.domain.as_ref()) {
            let service = service.clone();
            let host = Box::new(route.host.clone());
            return Err(Refusal::HostReservedForApi { service, host });
        }
        for covering_host in covering_hosts(&route.host) {
            let mut serving = active_services(state)
                .filter(|(_, deployed)| serves_host(deployed, &covering_host))
                .map(|(name, _)| name)
                .peekable();
            if serving.peek().is_none() {
                continue;
            }
            if let Some(owner) = serving.find(|name| !has_same_owner(name)) {
                let host = Box::new(route.host.clone());
                let covering_host = Box::new(covering_host);
                let service = service.clone();
                let owner = owner.clone();
                return Err(Refusal::HostTaken { service, host, owner, owner_host: covering_host });
            }
            // The project already receives this host's requests, regardless of any wildcard above it.
            break;
        }
    }

    Ok(())
}

/// The services that are not being removed.
fn active_services(state: &State) -> impl Iterator<Item = (&ServiceName, &DeployedService)> {
    state.services.iter().filter(|(_, deployed)| deployed.removal.is_none())
}

/// The hosts that match requests to this one, in the proxy's order of preference. A route without a host name conflicts
/// only with other such routes.
fn covering_hosts(host: &Host) -> Vec<Host> {
    let (mut hosts, mut rest) = match host {
        Host::Exact(name) | Host::Wildcard(name) => (vec![host.clone()], name.as_str()),
        Host::Any => return vec![Host::Any],
    };
    while let Some((_, parent)) = rest.split_once('.') {
        hosts.push(Host::Wildcard(parent.to_owned()));
        rest = parent;
    }
    hosts
}

/// Whether the service receives requests to this host, either now or after a failed rollout.
fn serves_host(deployed: &DeployedService, host: &Host) -> bool {
    deployed.target_and_fallback_records().any(|record| record.spec.routes.iter().any(|route| route.host == *host))
}

#[cfg(test)]
mod tests {
    use orca_model::command::put::PutServices;

    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::put::{CallerScope, dry_run};
    use crate::apply::service::tests::{deploy, web};

    #[test]
    fn no_project_can_claim_the_api_host() {
        let mut state = State::default();
        state.settings.domain = Some("orca.test".to_owned());
        let text = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\ndomain = \"orca.test\"\n";
        let refused = dry_run(&state, &put("blog", text), CallerScope::Project);
        assert!(matches!(refused, Err(Refusal::HostReservedForApi { .. })), "{refused:?}");
        assert!(dry_run(&state, &put("blog", text), CallerScope::Cluster).is_ok());
    }

    fn with_domain(domain: &str, route: &str) -> String {
        format!(
            "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\ndomain = \"{domain}\"\n\
                 routes = [\"{route}\"]\n"
        )
    }

    fn request(project: &str, domain: &str, route: &str) -> PutServices {
        put(project, &with_domain(domain, route))
    }

    fn without_domain(route: &str) -> String {
        format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\nroutes = [\"{route}\"]\n")
    }

    #[test]
    fn a_project_scoped_caller_cannot_claim_another_projects_host() {
        let mut state = State::default();
        deploy(&mut state, "shop", &with_domain("*.a.test", "/*"));
        deploy(&mut state, "blog", &with_domain("blog.test", "/*"));
        for (domain, route, is_taken) in [
            ("www.a.test", "/x", true),
            ("*.a.test", "/x", true),
            ("*.b.a.test", "/*", true),
            ("a.test", "/*", false),
            ("blog.test", "/x", false),
            ("www.blog.test", "/*", false),
        ] {
            let put = request("blog", domain, route);
            let refused = matches!(
                dry_run(&state, &put, CallerScope::Project),
                Err(Refusal::HostTaken { owner, .. }) if owner == web()
            );
            assert_eq!(refused, is_taken, "{domain}{route}");
            assert!(dry_run(&state, &put, CallerScope::Cluster).is_ok(), "{domain}{route}");
        }
        assert!(
            dry_run(&state, &request("shop", "www.a.test", "/*"), CallerScope::Project).is_ok(),
            "a project may use a host below its own wildcard"
        );

        // A longer path also takes requests from a route without a host name. A route with its own host name does not.
        deploy(&mut state, "hello", &without_domain("/*"));
        let refused = dry_run(&state, &put("blog", &without_domain("/login/*")), CallerScope::Project).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "blog/web has no domain, and hello/web already serves requests to any host; a token limited to blog \
             cannot claim them: give blog/web a domain"
        );
        assert!(dry_run(&state, &request("blog", "login.test", "/*"), CallerScope::Project).is_ok());

        // The project keeps exactly the routes that an authorized caller gave it.
        deploy(&mut state, "blog", &with_domain("www.a.test", "/blog"));
        assert!(dry_run(&state, &request("blog", "www.a.test", "/blog"), CallerScope::Project).is_ok());
    }
}
