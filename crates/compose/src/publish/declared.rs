//! What the files and the last deploy declare about the ports of one service. Nothing here is a guess from other
//! services, so these ports may receive a public domain.

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::project::DeployedProject;
use orca_model::spec::{ExposedPort, Host, Service, Transport};

use crate::networks::Networks;
use crate::ports::{self, HTTP_PORT, HTTPS_PORT, PortExposure, PortProtocol, PublishedPort};
use crate::problem::SourceSpan;
use crate::proxy::{self, Proxy, Route, RouteError, RouterSupport};
use crate::reader::{NoteSeverity, Report};
use crate::yaml::{Node, Value};
use crate::{label, overrides};

/// Images that support an application and are rarely its site.
const AUXILIARY_IMAGES: &[&str] = &[
    "adminer",
    "cadvisor",
    "chrome",
    "clickhouse-server",
    "elasticsearch",
    "flower",
    "maildev",
    "mailhog",
    "mailpit",
    "meilisearch",
    "minio",
    "mongo-express",
    "opensearch",
    "pgadmin4",
    "phpmyadmin",
    "prometheus",
    "rabbitmq",
    "redis-commander",
];
/// More images whose only exposed port Traefik finds without a label.
const SINGLE_PORT_IMAGES: &[(&str, u16)] =
    &[("ghost", 2368), ("n8n", 5678), ("nextcloud", 80), ("uptime-kuma", 3001), ("whoami", 80), ("wordpress", 80)];

pub struct DeclaredPorts<'a> {
    /// The name in the Compose file.
    pub key: &'a str,
    /// The name in the cluster.
    pub name: String,
    pub node: &'a Node,
    pub image: String,
    pub well_known_port: Option<(u16, bool)>,
    /// Empty on the host's network, and without internet access.
    pub published: Vec<PublishedPort>,
    pub internal: Vec<u16>,
    pub has_conventional_web_port: bool,
    pub has_host_network: bool,
    /// The port to which Traefik or nginx-proxy connects, if the service specifies it.
    pub proxied_port: Option<u16>,
    /// Empty if the service is not behind a proxy, or if there is a `route_error`.
    pub route: Route,
    route_error: Option<RouteError>,
    pub is_replaced_proxy: bool,
    /// The value of `x-orca.publish`.
    pub publish: Option<bool>,
    pub deployed: Option<&'a Service>,
    /// The service keeps the conversion of the releases that had no record.
    pub is_legacy: bool,
    /// The entries that such a service does not open yet; see [`mapping`].
    pub withheld_ports: SortedSet<String>,
}

/// The evidence that a service is its project's site, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryRank {
    Routed,
    /// It publishes host port 80 or 443.
    ProxyPort,
    Http,
    /// It publishes a port that may serve HTTP.
    Possible,
}

impl<'a> DeclaredPorts<'a> {
    pub fn read(
        key: &'a str,
        node: &'a Node,
        project: &'a DeployedProject,
        proxy: &Proxy,
        networks: Networks<'_>,
    ) -> DeclaredPorts<'a> {
        let name = label(key);
        let deployed = project.service(&name);
        let record = project.service_record(&name).map(|record| &record.ports);
        let is_legacy = !project.supports_records()
            || deployed.is_some() && !record.is_some_and(|record| record.publishes_by_default);

        let image = node.get_string("image").unwrap_or_default();
        let well_known_port = ports::image_port(&image);
        let mut published = ports::published_ports(node);
        let mut internal = ports::internal_ports(node);
        if networks.is_isolated(key, node) {
            internal.extend(published.drain(..).filter(|port| !port.is_udp).map(|port| port.container));
        }

        let has_host_network = [node.get("network_mode"), overrides::get(node, "network")]
            .into_iter()
            .any(|mode| mode.and_then(Node::text).is_some_and(|mode| mode.expanded() == "host"));
        let mut service = DeclaredPorts {
            key,
            name,
            node,
            image,
            well_known_port,
            has_conventional_web_port: published.iter().any(|port| port.exposure(well_known_port) == PortExposure::Web),
            published: if has_host_network { Vec::new() } else { published },
            internal,
            has_host_network,
            proxied_port: proxy::port(node),
            route: Route::default(),
            route_error: None,
            is_replaced_proxy: proxy.is_replaced(node),
            publish: overrides::get(node, "publish").and_then(parse_flag),
            deployed,
            is_legacy,
            withheld_ports: SortedSet::new(),
        };

        service.read_route(proxy);
        if is_legacy && service.publish != Some(true) {
            service.withheld_ports =
                service.find_withheld_ports(record.and_then(|record| record.withheld_ports.as_ref()));
        }
        service
    }

    fn read_route(&mut self, proxy: &Proxy) {
        let support = if self.is_legacy { RouterSupport::Legacy } else { RouterSupport::Current };
        match proxy.route(self.node, support) {
            Ok(route) if route.has_hosts() && !self.is_legacy && self.router_port().is_none() => {
                let reason = "only its image has its port: list the port under `expose`";
                self.route_error = Some(RouteError::new(reason));
            }
            Ok(route) => self.route = route,
            Err(error) => self.route_error = Some(error),
        }
    }

    /// The HTTP ports that were not opened when the service was deployed, and that the user has not edited since.
    fn find_withheld_ports(&self, recorded: Option<&SortedSet<String>>) -> SortedSet<String> {
        if recorded.is_none() && self.has_new_web_port() {
            return SortedSet::new();
        }

        let exposed = self.legacy_exposed_ports();
        let exposed: SortedSet<String> = exposed.into_iter().filter(|port| !port.is_udp).map(mapping).collect();
        let closed = self.legacy_web_ports().into_iter().filter(|port| port.host.is_some() && !self.is_deployed(port));
        let closed = closed.map(mapping).filter(|entry| !exposed.contains(entry));

        closed.filter(|entry| recorded.is_none_or(|recorded| recorded.contains(entry))).collect()
    }

    /// Whether the deployed specification shows that the first web port was added or edited since.
    fn has_new_web_port(&self) -> bool {
        let expected_port = self.proxied_port.or(self.legacy_web_ports().first().map(|port| port.container));
        let is_edited = self.deployed.is_some_and(|deployed| deployed.port != expected_port);
        is_edited && !self.has_override(&["port"])
    }

    /// Whether the deployed service already receives the connections to this host port.
    pub fn is_deployed(&self, port: &PublishedPort) -> bool {
        let Some(deployed) = self.deployed else { return false };
        if port.is_on_host_port(HTTP_PORT) && deployed.routes.iter().any(|route| route.host == Host::Any) {
            return true;
        }
        node_port(port).is_some_and(|node_port| deployed.expose.contains_key(&node_port))
    }

    pub fn is_withheld(&self, port: &PublishedPort) -> bool {
        !port.is_udp && self.withheld_ports.contains(&mapping(port))
    }

    pub fn has_override(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| overrides::get(self.node, key).is_some_and(|node| node.value != Value::Null))
    }

    /// Whether `x-orca` has one of the keys without a value, which removes it.
    pub fn has_removal(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| overrides::get(self.node, key).is_some_and(|node| node.value == Value::Null))
    }

    pub fn overridden_port(&self) -> Option<u16> {
        overrides::get(self.node, "port")?.text()?.expanded().parse().ok()
    }

    /// Adds a note about `ports`.
    pub fn note(&self, report: &mut Report, severity: NoteSeverity, span: SourceSpan, text: impl Into<String>) {
        report.note(severity, &format!("services.{}.ports", self.key), span, text);
    }

    pub fn check_publish_key(&self, report: &mut Report) {
        if let Some(node) = overrides::get(self.node, "publish").filter(|_| self.publish.is_none()) {
            report.error(node.span, Kind::Type, "expected `true` or `false`", None);
        }
    }

    /// Reports the parts of its proxy labels that are not converted.
    pub fn report_route(&self, report: &mut Report) {
        let key = format!("services.{}.labels", self.key);
        let span = self.node.get("labels").map_or(self.node.span, |labels| labels.span);
        if let Some(reason) = self.route_error.as_ref().filter(|_| !self.has_override(&["domain", "domains", "routes"]))
        {
            let text = format!(
                "its route is not imported, because {reason}. Alternatively, set `domain` in `x-orca`, and restrict it \
                 with `basic_auth` or `allow`"
            );
            report.note(NoteSeverity::ToDo, &key, span, text);
        }

        for name in &self.route.omitted_middlewares {
            let text = format!(
                "the middleware `{name}` is omitted: replace it with `headers`, `compress` or `max_body` in `x-orca`"
            );
            report.note(NoteSeverity::ToDo, &key, span, text);
        }
    }

    /// The published ports that serve HTTP by convention. TLS ports are last, because the proxy connects without TLS.
    pub fn legacy_web_ports(&self) -> Vec<&PublishedPort> {
        let web = self.published.iter().filter(|port| port.exposure(self.well_known_port) == PortExposure::Web);
        let mut web: Vec<&PublishedPort> = web.filter(|port| !self.bypasses_proxy(port)).collect();
        web.stable_sort_by_key(|port| is_tls_container_port(port));
        web
    }

    /// The published ports that are not among the [`legacy_web_ports`](Self::legacy_web_ports).
    pub fn legacy_direct_ports(&self) -> Vec<&PublishedPort> {
        let public = self.published.iter().filter(|port| port.is_public());
        public
            .filter(|port| port.exposure(self.well_known_port) != PortExposure::Web || self.bypasses_proxy(port))
            .collect()
    }

    /// The ports that the releases without a record exposed.
    pub fn legacy_exposed_ports(&self) -> Vec<&PublishedPort> {
        let additional = self.legacy_web_ports().into_iter().skip(1);
        let mut ports = self.legacy_direct_ports();
        ports.extend(additional.filter(|port| port.host != Some(HTTPS_PORT) && !is_tls_container_port(port)));
        ports
    }

    fn bypasses_proxy(&self, port: &PublishedPort) -> bool {
        self.proxied_port.is_some_and(|proxied| proxied != port.container)
            && port.host.is_some()
            && !port.is_on_proxy_port()
    }

    /// The port that receives host port 443, unless it also receives plain HTTP.
    pub fn tls_port(&self) -> Option<&PublishedPort> {
        let port = self.published.iter().find(|port| port.is_on_host_port(HTTPS_PORT))?;
        let is_plain =
            self.published.iter().any(|other| other.is_on_host_port(HTTP_PORT) && other.container == port.container);
        (!is_plain && port.container != HTTP_PORT && !self.is_replaced_proxy).then_some(port)
    }

    pub fn protocol_of(&self, number: u16) -> PortProtocol {
        match self.published.iter().find(|port| !port.is_udp && port.container == number) {
            Some(port) => port.protocol(self.well_known_port),
            None => PortProtocol::of_port(number, self.well_known_port),
        }
    }

    /// The container's TCP ports in `ports` and `expose`.
    pub fn container_ports(&self) -> SortedSet<u16> {
        let published = self.published.iter().filter(|port| !port.is_udp).map(|port| port.container);
        published.chain(self.internal.iter().copied()).collect()
    }

    /// The port that serves the service's site, or `None` if the files do not determine it.
    pub fn web_port(&self) -> Option<u16> {
        if self.route.has_hosts() {
            return self.router_port();
        }
        if let Some(number) = self.overridden_port().or(self.proxied_port) {
            return Some(number);
        }

        for is_public in [true, false] {
            let ports = self.published.iter().filter(|port| port.is_public() == is_public);
            if let Some(port) = ports.clone().find(|port| port.is_on_host_port(HTTP_PORT)) {
                return Some(port.container);
            }

            let protocols = ports.map(|port| (port.container, port.protocol(self.well_known_port)));
            let protocols: SortedMap<u16, PortProtocol> =
                protocols.filter(|(_, protocol)| *protocol != PortProtocol::Other).collect();
            if !protocols.is_empty() {
                return self.select_web_port(&protocols);
            }
        }

        self.select_web_port(&self.internal.iter().map(|number| (*number, self.protocol_of(*number))).collect())
    }

    fn select_web_port(&self, protocols: &SortedMap<u16, PortProtocol>) -> Option<u16> {
        let mut usual_ports = self.image_http_port().into_iter().chain([HTTP_PORT]);
        if let Some(number) = usual_ports.find(|number| protocols.contains_key(number)) {
            return Some(number);
        }

        let preference = [PortProtocol::Http, PortProtocol::Https, PortProtocol::Unknown];
        let best = preference.into_iter().find(|candidate| protocols.values().any(|protocol| protocol == candidate))?;
        let mut numbers = protocols.iter().filter(|(_, protocol)| **protocol == best).map(|(number, _)| *number);
        let first = numbers.next()?;
        numbers.next().is_none().then_some(first)
    }

    /// The port to which Traefik connects: that of its label, or else the lowest one that the container exposes.
    fn router_port(&self) -> Option<u16> {
        let named = self.overridden_port().or(self.proxied_port);
        let mut declared = self.container_ports().into_iter();
        let lowest =
            declared.find(|number| PortProtocol::of_port(*number, self.well_known_port) != PortProtocol::Other);

        named.or(lowest).or_else(|| self.image_http_port().filter(|_| self.node.get("build").is_none()))
    }

    fn image_http_port(&self) -> Option<u16> {
        if let Some((number, is_http)) = self.well_known_port {
            return is_http.then_some(number);
        }
        let name = ports::image_name(&self.image)?;
        SINGLE_PORT_IMAGES.iter().find(|(image, _)| *image == name).map(|(_, number)| *number)
    }

    /// `None` if Compose serves no site of it to other machines.
    pub fn rank(&self) -> Option<EntryRank> {
        if self.is_replaced_proxy {
            return None;
        }
        if self.route.has_hosts() || self.has_override(&["domain", "domains", "routes"]) {
            return Some(EntryRank::Routed);
        }

        let is_auxiliary = ports::image_name(&self.image).is_some_and(|name| AUXILIARY_IMAGES.contains(&name));
        let public = self.published.iter().filter(|port| port.is_public());
        let ranks = public.filter_map(|port| match port.protocol(self.well_known_port) {
            PortProtocol::Other => None,
            _ if port.is_on_proxy_port() => Some(EntryRank::ProxyPort),
            PortProtocol::Http if port.host.is_some() && !is_auxiliary => Some(EntryRank::Http),
            PortProtocol::Http | PortProtocol::Https | PortProtocol::Unknown => Some(EntryRank::Possible),
        });
        ranks.min()
    }
}

/// The port of the nodes that corresponds to a host port.
pub fn node_port(port: &PublishedPort) -> Option<ExposedPort> {
    let transport = if port.is_udp { Transport::Udp } else { Transport::Tcp };
    Some(ExposedPort { number: port.node_port().try_into().ok()?, transport })
}

/// The form in which a record lists an entry of `ports`.
fn mapping(port: &PublishedPort) -> String {
    format!("{}:{}", port.node_port(), port.container)
}

fn is_tls_container_port(port: &PublishedPort) -> bool {
    matches!(port.container, 443 | 8443)
}

fn parse_flag(node: &Node) -> Option<bool> {
    node.text()?.expanded().to_ascii_lowercase().parse().ok()
}
