//! The URLs that a deploy prints. Each must open from the user's machine, so a service without a domain is shown at the
//! public address of a node, and a local name only if the cluster is on this machine.

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::project::ports::ServicePorts;
use orca_model::spec::Transport;
use orca_model::status::{NodeStatus, ServiceStatus};
use tokio::time::timeout;

use crate::commands::wait::rollout::{RolloutResult, Urls};
use crate::exit::Failure;
use crate::files::ProjectFiles;
use crate::options::ServiceArg;
use crate::output::Output;
use crate::output::status::route_url;
use crate::public_address;
use crate::session::Session;

/// The deploy has succeeded, so an unreachable cluster must not delay its result for long.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// With more sites, the text output of a deploy without changes lists none.
const LISTED_SITES_MAX: usize = 20;
/// With more sites, the text output of a deploy with changes lists only those that it has rolled out.
const LISTED_SITES_AFTER_CHANGE_MAX: usize = 3;

/// The services of a deploy that a browser may be able to open, with their web ports.
pub struct Sites(SortedMap<ServiceName, ServicePorts>);

impl Sites {
    /// An empty `selection` selects all services.
    pub fn of(files: &ProjectFiles, selection: &[ServiceArg]) -> Sites {
        let record = files.converted.as_ref().map(|converted| &converted.imported.record);
        let mut sites = SortedMap::new();
        for project in &files.projects {
            for (label, spec) in &project.services {
                let name = project.service_name(label);
                let service_record = record.and_then(|record| record.services.get(label));
                let ports = service_record.map(|record| record.ports.clone()).unwrap_or_default();
                let is_site = !spec.routes.is_empty() || !ports.http_ports.is_empty() || !ports.https_ports.is_empty();
                if is_site && (selection.is_empty() || selection.iter().any(|arg| is_selected(arg, &name))) {
                    sites.insert(name, ports);
                }
            }
        }
        Sites(sites)
    }

    /// Omits the unchanged sites of a large project, which would hide the result, and whose status is slow to fetch.
    fn retain_listed(&mut self, rolled_out: &SortedSet<&ServiceName>) {
        let sites_max = if rolled_out.is_empty() { LISTED_SITES_MAX } else { LISTED_SITES_AFTER_CHANGE_MAX };
        if self.0.len() > sites_max {
            self.0.retain(|name, _| rolled_out.contains(name));
        }
    }

    pub async fn add_urls(mut self, session: &Session, output: &Output, result: RolloutResult) -> RolloutResult {
        if !output.json && !result.is_detached() {
            self.retain_listed(&result.services().collect());
        }
        if self.0.is_empty() || result.has_failed() {
            return result;
        }

        match timeout(STATUS_TIMEOUT, self.fetch_urls(session)).await {
            Ok(Ok(urls)) if !urls.is_empty() => result.with_urls(urls),
            Ok(_) | Err(_) => result,
        }
    }

    async fn fetch_urls(&self, session: &Session) -> Result<Urls, Failure> {
        let only = self.0.keys().next().filter(|_| self.0.len() == 1);
        let status = session.status(only.cloned()).await?;
        let nodes = session.nodes().await?;
        let is_on_node = session.is_on_node();

        let mut urls = Urls::new();
        for service in &status.services {
            let Some(ports) = self.0.get(&service.name) else { continue };
            urls.insert(service.name.clone(), service_urls(service, ports, &nodes, is_on_node));
        }
        urls.retain(|_, urls| !urls.is_empty());
        Ok(urls)
    }
}

/// The arguments are full names by now.
fn is_selected(arg: &ServiceArg, name: &ServiceName) -> bool {
    matches!(arg, ServiceArg::Full(selected) if selected == name)
}

/// The URLs of its routes, or else those of its web ports.
fn service_urls(service: &ServiceStatus, ports: &ServicePorts, nodes: &[NodeStatus], is_on_node: bool) -> Vec<String> {
    let Some(node) = public_address::select_node(nodes) else { return Vec::new() };
    let host = public_address::url_host(node, None);

    let mut urls = Vec::new();
    let mut has_public_route = false;
    for route in &service.routes {
        let is_local = route.split('/').next().is_some_and(|host| host == "localhost" || host.ends_with(".localhost"));
        if !is_local || is_on_node {
            urls.push(route_url(route, service.https_routes.contains(route), nodes));
        }
        has_public_route |= !is_local;
    }

    for port in service.ports.keys().filter(|port| port.transport == Transport::Tcp && !has_public_route) {
        let number = port.number.get();
        if ports.http_ports.contains(&number) {
            urls.push(format!("http://{host}:{number}/"));
        } else if ports.https_ports.contains(&number) {
            urls.push(format!("https://{host}:{number}/"));
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::sample;

    #[test]
    fn only_a_large_project_omits_its_unchanged_sites() {
        let name = |index: usize| format!("shop/s{index}").parse::<ServiceName>().unwrap();
        for (count, listed) in [(3, 3), (4, 1)] {
            let mut sites = Sites((0..count).map(|index| (name(index), ServicePorts::default())).collect());
            sites.retain_listed(&SortedSet::from([&name(2)]));
            assert_eq!(sites.0.len(), listed);
            assert!(sites.0.contains_key(&name(2)));
        }
    }

    #[test]
    fn a_url_opens_from_the_machine_of_the_user() {
        let ports = ServicePorts { http_ports: [5174].into(), ..ServicePorts::default() };
        for (route, address, expected) in [
            ("shop.localhost/*", "192.0.2.7", "http://192.0.2.7:5174/"),
            ("shop.localhost/*", "127.0.0.1", "http://shop.localhost/ http://localhost:5174/"),
            ("/*", "2001:db8::7", "http://[2001:db8::7]/"),
            ("shop.example.com/*", "192.0.2.7", "http://shop.example.com/"),
        ] {
            let mut service = sample::status().services.remove(0);
            service.routes = vec![route.to_owned()];
            service.https_routes.clear();
            service.ports =
                ["5174/tcp", "2222/tcp"].map(|port| (port.to_owned().try_into().unwrap(), Default::default())).into();

            let mut node = NodeStatus { public_address: address.to_owned(), ..sample::node() };
            node.facts.as_mut().unwrap().http_addresses = vec!["0.0.0.0:80".parse().unwrap()];

            assert_eq!(service_urls(&service, &ports, &[node], address == "127.0.0.1").join(" "), expected);
        }
    }
}
