//! Converts the entries of Compose's `ports`, such as `"5432:5432"`, to Orca's `expose`, and explains those that stay
//! closed.
//!
//! Orca opens an exposed port on every node, so only one service can have each host port. A service *claims* a port to
//! become its owner. Of two services with the same host port, the one that has it in the cluster keeps it, or else the
//! first in the file. Ports 80 and 443 belong to Orca's proxy.
//!
//! `x-orca` is the block for Orca's own keys in a Compose service. Its `publish: false` closes all ports of the service,
//! and `true` also opens those that would bypass its access rules.
//!
//! An entry is *public* if Compose publishes it on all addresses of the host, unlike `"127.0.0.1:5432:5432"`.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::ports::ServicePorts;
use orca_model::spec::ExposedPort;
use orca_model::spec::expose::PortMapping;
use orca_rules::check::EXPOSED_MAX;

use super::declared::{DeclaredPorts, node_port};
use crate::overrides;
use crate::ports::{HTTP_PORT, PortExposure, PortProtocol, PublishedPort, published_ports};
use crate::problem::printable;
use crate::reader::{NoteSeverity, Report};
use crate::write::{Item, Table};
use crate::yaml::{Node, Value};

const SSH_PORT: u16 = 22;
/// The keys of `x-orca` that restrict requests, which a port of the nodes would bypass.
const RESTRICTION_KEYS: [&str; 4] = ["allow", "basic_auth", "deny", "forward_auth"];

/// The service that has each host port of the project.
#[derive(Default)]
pub struct PortClaims(SortedMap<ExposedPort, String>);

impl PortClaims {
    /// Reserves the ports that take precedence over the order of the file: those in `x-orca.expose`, and those that the
    /// deployed service already has. All services must be reserved before the first claim.
    pub fn reserve(&mut self, service: &DeclaredPorts<'_>) {
        if let Some(node) = overrides::get(service.node, "expose") {
            self.0.extend(overridden_ports(node).into_iter().map(|port| (port, service.name.clone())));
        } else if service.publish != Some(false) {
            let deployed = service.published.iter().filter(|port| port.is_public() && service.is_deployed(port));
            for port in deployed.filter_map(node_port) {
                self.0.entry(port).or_insert_with(|| service.name.clone());
            }
        }
    }

    /// Claims port 80 if the service publishes it. Returns whether the service receives the requests to that port of
    /// the nodes' addresses, through the proxy.
    pub fn claim_http_port(&mut self, service: &DeclaredPorts<'_>, report: &mut Report) -> bool {
        let port = service.published.iter().find(|port| port.is_public() && port.is_on_host_port(HTTP_PORT));
        port.is_some_and(|port| !service.is_replaced_proxy && self.claim(service, port, report))
    }

    /// Claims the ports that the service can expose, and returns those that it obtains. `main_port` is the container
    /// port to which Orca's proxy sends the service's requests.
    pub fn open_ports<'a>(
        &mut self,
        service: &'a DeclaredPorts<'_>,
        main_port: Option<u16>,
        report: &mut Report,
    ) -> Vec<&'a PublishedPort> {
        if service.publish == Some(false) {
            return Vec::new();
        }

        let public = service.published.iter().filter(|port| port.is_public() && port.host.is_some());
        let mut ports: Vec<&PublishedPort> = public.filter(|port| !port.is_on_proxy_port()).collect();

        // A file may list a port for both IPv4 and IPv6.
        let mut seen = SortedSet::new();
        ports.retain(|port| seen.insert(node_port(port)));

        let mut opened = Vec::new();
        for port in ports {
            if !check_restrictions(service, port, main_port, report) {
                continue;
            }

            let is_owner = self.claim(service, port, report);
            if is_owner {
                opened.push(port);
            }
        }
        opened
    }

    /// Makes the service the owner of a host port, and returns true. If the port is unavailable, a note explains why.
    fn claim(&mut self, service: &DeclaredPorts<'_>, port: &PublishedPort, report: &mut Report) -> bool {
        let Some(exposed) = node_port(port) else { return false };
        if port.is_on_host_port(SSH_PORT) {
            let text = "port 22 stays closed, because it is reserved for the nodes' SSH; use another host port";
            service.note(report, NoteSeverity::ToDo, port.span, text);
            return false;
        }

        let owner = self.0.entry(exposed).or_insert_with(|| service.name.clone());
        let is_owner = *owner == service.name;
        if !is_owner {
            // The text does not name the port, so that a range has one note.
            let text = format!("this host port stays closed, because `{owner}` uses it; use another one");
            service.note(report, NoteSeverity::ToDo, port.span, text);
        }
        is_owner
    }
}

/// Whether a port may open, and adds a note if not. Only Orca's proxy enforces the access rules in `x-orca`, so a port
/// that may serve the restricted site stays closed: any HTTP or HTTPS port, and any TCP port that the proxy routes to.
fn check_restrictions(
    service: &DeclaredPorts<'_>,
    port: &PublishedPort,
    main_port: Option<u16>,
    report: &mut Report,
) -> bool {
    // `publish: true` overrides the restrictions. With `false`, the caller opens no port at all.
    let is_restricted = service.has_override(&RESTRICTION_KEYS) && service.publish.is_none();
    let is_web = matches!(port.protocol(service.well_known_port), PortProtocol::Http | PortProtocol::Https);
    let is_routed = Some(port.container) == main_port || is_port_route_target(service.node, port.container);

    let is_closed = is_restricted && (is_web || (is_routed && !port.is_udp));
    if is_closed {
        let text = format!(
            "port {} stays closed, because it would bypass the restrictions in `x-orca`; to open it, add \
             `publish: true`",
            port.node_port()
        );
        service.note(report, NoteSeverity::Changed, port.span, text);
    }
    !is_closed
}

/// Whether an entry of `x-orca.port_routes` sends requests to this port of the container.
fn is_port_route_target(service: &Node, number: u16) -> bool {
    let Some(Value::List(entries)) = overrides::get(service, "port_routes").map(|node| &node.value) else {
        return false;
    };
    entries.iter().filter_map(|entry| entry.get("port")?.text()).any(|text| text.expanded().parse() == Ok(number))
}

/// The node ports in `x-orca.expose`. Invalid entries are reported when the result is validated.
fn overridden_ports(node: &Node) -> Vec<ExposedPort> {
    let Value::List(items) = &node.value else { return Vec::new() };
    let texts = items.iter().filter_map(|item| item.get("port").unwrap_or(item).text());
    let mappings = texts.filter_map(|text| PortMapping::range(&text.expanded(), EXPOSED_MAX).ok());
    mappings.flatten().map(|mapping| mapping.port).collect()
}

/// Writes `expose`, with one entry for each port or range of the Compose file.
pub fn write(service: &DeclaredPorts<'_>, ports: &[&PublishedPort], table: &mut Table, report: &mut Report) {
    let mut entries = Vec::new();
    let mut port_count = 0;

    // A range such as `"7000-7009:7000-7009"` arrives as single ports, which are grouped again. No group is empty.
    for range in ports.chunk_by(|left, right| left.is_followed_by(right)) {
        let first = range[0];
        let last = range[range.len() - 1];

        let node_ports = format_range(first.node_port(), last.node_port());
        let container_ports = format_range(first.container, last.container);
        let transport = if first.is_udp { "udp" } else { "tcp" };
        let entry = if node_ports == container_ports {
            format!("{node_ports}/{transport}")
        } else {
            format!("{node_ports}:{container_ports}/{transport}")
        };

        if port_count + range.len() > EXPOSED_MAX {
            let text =
                format!("{entry} is not exposed: a service can expose {EXPOSED_MAX} ports; use the host's network");
            service.note(report, NoteSeverity::ToDo, first.span, text);
        } else {
            port_count += range.len();
            entries.push(entry);
        }
    }

    if !entries.is_empty() {
        let comment = "Open to all clients on every node, as in Compose. Remove it if only services of this \
                 project connect.";
        table.set_with_comment("expose", Item::texts(entries), comment);
    }
}

fn format_range(from: u16, to: u16) -> String {
    if from == to { from.to_string() } else { format!("{from}-{to}") }
}

/// Fills the `record` that the cluster stores with the service. It lists which of the opened `ports` a browser can
/// open, and marks all as optional: one that is unavailable in the cluster stays closed without failing the deploy.
/// `is_only_site` is whether no other service can be the project's website.
pub fn record_ports(
    service: &DeclaredPorts<'_>,
    ports: &[&PublishedPort],
    is_only_site: bool,
    record: &mut ServicePorts,
) {
    record.has_optional_ports = !ports.is_empty();

    // A port of unknown protocol counts as HTTP only if it is the web port of the project's only possible site.
    let web_port = if is_only_site { service.web_port() } else { None };

    for port in ports.iter().take(EXPOSED_MAX) {
        let numbers = match port.protocol(service.well_known_port) {
            PortProtocol::Https => &mut record.https_ports,
            PortProtocol::Unknown if web_port != Some(port.container) => continue,
            PortProtocol::Http | PortProtocol::Unknown => &mut record.http_ports,
            PortProtocol::Other => continue,
        };
        numbers.insert(port.node_port());
    }
}

/// Adds a note for each port or range that is not meant to open, such as one on localhost. The ports that fail to open
/// get their notes in [`PortClaims::open_ports`].
pub fn report_closed_ports(service: &DeclaredPorts<'_>, has_domain: bool, report: &mut Report) {
    if service.has_host_network
        && let Some(port) = published_ports(service.node).first()
    {
        service.note(report, NoteSeverity::NotNeeded, port.span, "Compose also ignores it on the host's network");
    }
    if service.publish == Some(false) {
        return;
    }

    // The ports of a range have the same span.
    let mut ports: Vec<&PublishedPort> = service.published.iter().collect();
    ports.dedup_by_key(|port| port.span);

    for port in ports {
        let proxy_command = format!("`orca proxy {} {}`", service.name, port.container);
        let is_routed = has_domain && port.protocol(service.well_known_port) != PortProtocol::Other;
        let exposure = port.exposure(service.well_known_port);

        // A port on one address other than localhost had remote clients. Without a domain they lose access, so the user
        // has to act.
        if exposure == PortExposure::SingleAddress && !is_routed {
            let text = format!(
                "published only on {}, so it stays closed: Orca would open it on all addresses. To open it, remove the \
                 address, or set `expose` with `from` in `x-orca`. To keep it closed, use 127.0.0.1 and \
                 {proxy_command}",
                printable(port.address.as_deref().unwrap_or_default())
            );
            service.note(report, NoteSeverity::ToDo, port.span, text);
        } else if let Some(text) = describe_closed_port(service, port, is_routed, &proxy_command) {
            service.note(report, NoteSeverity::Changed, port.span, text);
        }
    }
}

/// Explains why a port stays closed, or returns `None` if it needs no note. `is_routed` means that the service has a
/// domain and the port may serve HTTP. `proxy_command` is the `orca proxy` command that connects to the port.
fn describe_closed_port(
    service: &DeclaredPorts<'_>,
    port: &PublishedPort,
    is_routed: bool,
    proxy_command: &str,
) -> Option<String> {
    let number = port.container;

    if service.is_replaced_proxy && port.is_on_proxy_port() {
        Some(
            "Orca's proxy has ports 80 and 443, and serves the routes of this proxy; you can remove the service"
                .to_owned(),
        )
    } else if !port.is_public() && !is_routed && port.protocol(service.well_known_port) == PortProtocol::Http {
        Some(format!(
            "published only on localhost, so it is private: connect with {proxy_command}, or make it public with \
             `orca deploy --domain {}=DOMAIN`",
            service.name
        ))
    } else if !port.is_public() {
        Some(format!("published only on one address, so it is not exposed; to connect: {proxy_command}"))
    } else if port.host.is_none() {
        Some(format!(
            "Compose would choose a random host port, so none is opened: write \"{number}:{number}\", or use \
             {proxy_command}"
        ))
    } else {
        None
    }
}
