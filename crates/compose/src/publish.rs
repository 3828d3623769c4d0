//! Decides how clients reach each service: by a host of Orca's proxy, and by the ports of the nodes.
//!
//! A published port is reachable as under Compose, except that ports 80 and 443 belong to the proxy. The cluster
//! [omits](orca_model::project::ports::ServicePorts) what another project already uses.

mod confirmation;
mod declared;
mod domains;
mod expose;
mod main_port;

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::ports::{AssignedDomain, ProjectPorts, ServicePorts};
use orca_model::spec::Host;

use self::declared::{DeclaredPorts, EntryRank};
use self::domains::WebEntries;
use self::expose::PortClaims;
use self::main_port::MainPort;
use crate::Request;
use crate::networks::Networks;
use crate::ports::{self, HTTPS_PORT, PortProtocol};
use crate::proxy::Proxy;
use crate::reader::{Fields, NoteSeverity, Report};
use crate::secret::Secrets;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node};

/// The keys of `x-orca` with which the user decides how TLS is handled.
const TLS_KEYS: [&str; 3] = ["protocol", "tls", "tls_passthrough"];
/// The keys of `x-orca` for which the proxy must read the requests.
const HTTP_RULE_KEYS: [&str; 17] = [
    "allow",
    "ban",
    "basic_auth",
    "compress",
    "deny",
    "error_pages",
    "forward_auth",
    "headers",
    "hsts",
    "max_body",
    "port_routes",
    "rate_limit",
    "redirects",
    "request_buffering",
    "routes",
    "sticky",
    "strip_prefix",
];

/// The decisions that concern all services of a project.
pub struct Publisher<'a> {
    request: &'a Request,
    project: &'a str,
    jobs: SortedSet<String>,
    /// For each service, the port to which other services connect, as inferred from their variables.
    inferred_ports: SortedMap<String, u16>,
    networks: Networks<'a>,
    proxy: Proxy,
    entries: WebEntries,
    claims: PortClaims,
    has_one_web_service: bool,
    pub record: ProjectPorts,
}

/// The result for one service.
pub struct Publication {
    pub port: Option<u16>,
    pub is_port_guessed: bool,
    pub record: ServicePorts,
}

/// The hosts at which Orca's proxy serves a service.
enum Hosts {
    None,
    /// `x-orca` has the keys.
    Overridden,
    /// The domains from `--domain` and from proxy labels.
    Chosen(Vec<String>),
    /// A name below the cluster's `apps_domain`.
    BelowAppsDomain(String),
    /// Every host, as port 80 under Compose, or else this local name.
    Any(String),
    Local(String),
}

impl Hosts {
    fn has_public_domain(&self) -> bool {
        matches!(self, Hosts::Overridden | Hosts::Chosen(_) | Hosts::BelowAppsDomain(_))
    }

    /// Whether the deployed service lacks one of these hosts, and neither `x-orca` nor `--domain` names it.
    fn is_new_without_request(&self, service: &DeclaredPorts<'_>, assigned: &[&AssignedDomain]) -> bool {
        let is_new = |domain: &String| !service.serves_any(std::slice::from_ref(domain));
        let is_assigned = |domain: &String| assigned.iter().any(|other| other.name.eq_ignore_ascii_case(domain));
        match self {
            Hosts::None | Hosts::Overridden | Hosts::Local(_) => false,
            Hosts::Chosen(domains) => domains.iter().any(|domain| is_new(domain) && !is_assigned(domain)),
            Hosts::BelowAppsDomain(host) => is_new(host),
            Hosts::Any(_) => !service.serves(&Host::Any),
        }
    }

    fn default_host(&self) -> Option<String> {
        match self {
            Hosts::BelowAppsDomain(host) | Hosts::Any(host) | Hosts::Local(host) => Some(host.clone()),
            Hosts::None | Hosts::Overridden | Hosts::Chosen(_) => None,
        }
    }

    fn write(&self, service: &DeclaredPorts<'_>, table: &mut Table) {
        match self {
            Hosts::Any(_) if !service.route.has_paths() => {
                table.set_with_comment(
                    "routes",
                    Item::texts(["/*"]),
                    "Port 80 of every host name. Replace with `domain`.",
                );
            }
            Hosts::None | Hosts::Overridden | Hosts::Any(_) => {}
            Hosts::Chosen(domains) => match domains.as_slice() {
                [domain] => table.set("domain", Item::text(domain)),
                _ => table.set("domains", Item::texts(domains)),
            },
            Hosts::BelowAppsDomain(host) => table.set("domain", Item::text(host)),
            Hosts::Local(host) => table.set_with_comment("domain", Item::text(host), "Replace with your own domain."),
        }
    }
}

impl<'a> Publisher<'a> {
    pub fn new(
        request: &'a Request,
        project: &'a str,
        services: &[&Entry],
        networks: Networks<'a>,
        jobs: &SortedSet<String>,
        inferred_ports: SortedMap<String, u16>,
        report: &mut Report,
    ) -> Publisher<'a> {
        let proxy = Proxy::from_services(services);
        let mut entries = WebEntries::default();
        let mut claims = PortClaims::default();
        let mut web_service_count = 0;
        for Entry { key, key_span, node } in services {
            let service = DeclaredPorts::read(key, node, &request.deployed, &proxy, networks);
            web_service_count += usize::from(service.has_conventional_web_port);
            if !jobs.contains(key) {
                entries.add(&service, *key_span);
                claims.reserve(&service);
            }
        }

        Publisher {
            request,
            project,
            jobs: jobs.clone(),
            inferred_ports,
            networks,
            proxy,
            record: entries.assign_domains(request, report),
            entries,
            claims,
            has_one_web_service: web_service_count == 1,
        }
    }

    /// Writes `port`, `expose` and the keys of the proxy. `key` is the service's name in the Compose file.
    pub fn convert(
        &mut self,
        key: &str,
        node: &Node,
        fields: &mut Fields<'_>,
        table: &mut Table,
        secrets: &mut Secrets,
        report: &mut Report,
    ) -> Publication {
        ports::check_syntax(fields, report);
        let service = DeclaredPorts::read(key, node, &self.request.deployed, &self.proxy, self.networks);
        service.check_publish_key(report);
        let publishes_by_default = !confirmation::is_pending(&service);
        let mut record = ServicePorts { publishes_by_default, ..ServicePorts::default() };

        if self.jobs.contains(key) {
            if let Some(port) = service.published.first() {
                service.note(report, NoteSeverity::ToDo, port.span, "a job cannot have ports: it runs to completion");
            }
            return Publication { port: None, is_port_guessed: false, record };
        }

        let hosts = self.select_hosts(&service, report);
        if hosts.is_new_without_request(&service, &self.entries.domains_of(&self.record, &service.name)) {
            confirmation::require_for_route(&service, report);
        } else if !matches!(hosts, Hosts::None) {
            confirmation::require_for_paths(&service, report);
        }
        let port = self.select_port(&service, &hosts, report);
        let number = port.map(|port| port.number);
        if let Some(number) = number {
            table.set("port", Item::Integer(number.into()));
        }

        service.report_route(report);
        if !matches!(hosts, Hosts::None) {
            service.route.write(&service.name, table, secrets);
        }
        hosts.write(&service, table);
        record.default_host = hosts.default_host();
        Self::convert_tls(&service, &hosts, number, table, report);

        if !service.has_override(&["expose"]) && !service.has_removal(&["expose"]) {
            let opened = self.claims.open_ports(&service, number, report);
            confirmation::require_for_ports(&service, &opened, report);
            expose::write(&service, &opened, table, report);
            expose::record_ports(&service, &opened, self.entries.is_only_entry(&service.name), &mut record);
            expose::report_closed_ports(&service, hosts.has_public_domain(), report);
        }

        Publication { port: number, is_port_guessed: port.is_some_and(|port| port.is_guessed), record }
    }

    fn select_hosts(&mut self, service: &DeclaredPorts<'_>, report: &mut Report) -> Hosts {
        if service.has_override(&["domain", "domains"]) {
            return Hosts::Overridden;
        }
        if service.has_removal(&["domain", "domains"]) {
            return if service.has_override(&["routes"]) { Hosts::Overridden } else { Hosts::None };
        }

        let assigned = self.entries.domains_of(&self.record, &service.name);
        let mut domains: Vec<String> = assigned.iter().map(|domain| domain.name.clone()).collect();
        for domain in &service.route.domains {
            if assigned.iter().all(|other| !other.name.eq_ignore_ascii_case(domain)) {
                domains.push(domain.clone());
            }
        }

        if !domains.is_empty() {
            Hosts::Chosen(domains)
        } else if service.has_override(&["routes"]) {
            Hosts::Overridden
        } else if service.publish == Some(false) || service.is_replaced_proxy {
            Hosts::None
        } else if let Some(host) = self.apps_host(service) {
            Hosts::BelowAppsDomain(host)
        } else if service.route.is_for_any_host || self.claims.claim_http_port(service, report) {
            Hosts::Any(self.local_host(service))
        } else if service.conventional_web_ports().is_empty() {
            Hosts::None
        } else {
            Hosts::Local(self.local_host(service))
        }
    }

    /// The name below `apps_domain`, for a service that is known to serve HTTP to all clients.
    fn apps_host(&self, service: &DeclaredPorts<'_>) -> Option<String> {
        let apps_domain = self.request.deployed.apps_domain.as_ref().filter(|_| self.record.uses_apps_domain)?;
        let is_site = service.rank().is_some_and(|rank| rank <= EntryRank::Http) && service.web_port().is_some();
        if !is_site {
            return None;
        }

        let is_main = self
            .record
            .main_service
            .as_ref()
            .is_some_and(|main| self.entries.is_same_site(main.as_str(), &service.name));
        let name = if is_main { self.project.to_owned() } else { format!("{}-{}", service.name, self.project) };
        let host = format!("{}.{apps_domain}", name.replace('_', "-"));
        host.parse::<Host>().is_ok().then_some(host)
    }

    /// A local name that is unique to the project. A project's only site uses the project's name.
    fn local_host(&self, service: &DeclaredPorts<'_>) -> String {
        let is_main = self.has_one_web_service || service.route.is_for_any_host || service.name == self.project;
        let name = if is_main { self.project.to_owned() } else { format!("{}.{}", service.name, self.project) };
        format!("{}.localhost", name.replace('_', "-"))
    }

    fn select_port(&self, service: &DeclaredPorts<'_>, hosts: &Hosts, report: &mut Report) -> Option<MainPort> {
        let assigned = self.entries.domains_of(&self.record, &service.name);
        let named_port =
            assigned.iter().filter(|domain| domain.service.as_str() == service.name).find_map(|domain| domain.port);
        if let Some(number) = service.overridden_port().or(named_port) {
            return Some(MainPort::known(number));
        }

        let inferred_port = self.inferred_ports.get(service.key).copied();
        match hosts {
            Hosts::None => main_port::unrouted_port(service, inferred_port),
            Hosts::Local(_) => main_port::likely_port(service, inferred_port),
            Hosts::Any(_) | Hosts::BelowAppsDomain(_) => service.web_port().map(MainPort::known),
            Hosts::Overridden | Hosts::Chosen(_) => {
                let number = main_port::domain_port(service);
                if number.is_none() && !service.has_override(&["port"]) {
                    let message = format!("the HTTP port of `{}` is unknown, so it cannot have a domain", service.name);
                    let hint = format!("use `--domain {}:PORT=DOMAIN`, or add `x-orca: {{port: PORT}}`", service.name);
                    report.error(service.node.span, Kind::Missing, message, Some(&hint));
                }
                number.map(MainPort::known)
            }
        }
    }

    /// Passes TLS through to a service that publishes port 443, because it has its own certificates and redirects.
    fn convert_tls(
        service: &DeclaredPorts<'_>,
        hosts: &Hosts,
        port: Option<u16>,
        table: &mut Table,
        report: &mut Report,
    ) {
        if service.has_override(&TLS_KEYS) {
            return;
        }

        let has_domain = hosts.has_public_domain();
        let has_http_rules = service.route.has_http_rules() || service.has_override(&HTTP_RULE_KEYS);
        let tls_port = service.tls_port();

        if let Some(tls_port) = tls_port.filter(|_| has_domain && !has_http_rules) {
            table.set("tls_passthrough", Item::Integer(tls_port.container.into()));
            let text = "HTTPS for its domains is passed through, so it needs its own certificates; to let Orca \
                        terminate HTTPS instead, add `x-orca: {tls: auto}`";
            return service.note(report, NoteSeverity::Changed, tls_port.span, text);
        }

        if has_domain && port.is_some_and(|port| service.protocol_of(port) == PortProtocol::Https) {
            return table.set("protocol", Item::text("https"));
        }

        let Some(tls_port) = tls_port.filter(|port| port.is_public() && service.publish != Some(false)) else { return };
        let text = match has_domain {
            true => format!(
                "Orca's proxy terminates HTTPS and forwards plain HTTP. If the service has its own certificates, add \
                 `x-orca: {{tls_passthrough: {}}}`; otherwise remove port {HTTPS_PORT}",
                tls_port.container
            ),
            false => format!(
                "port {HTTPS_PORT} belongs to Orca's proxy, which selects a service by domain: run `orca deploy --domain \
                 DOMAIN`, or use another host port"
            ),
        };
        service.note(report, NoteSeverity::ToDo, tls_port.span, text);
    }
}
