//! A Compose file maps host ports to container ports, as in `"8080:80"`, but does not specify which of them serves the
//! website. Orca's proxy needs that port to route a domain to the service. [`DeclaredPorts`] collects the evidence for
//! one service: `ports`, `expose`, the image, the labels for Traefik or nginx-proxy, and Orca's own keys in `x-orca`.
//! It infers nothing from the variables of other services, because a wrong guess could make a private port public.
//!
//! An entry of `ports` is *public* if Compose publishes it on all addresses of the host, unlike `"127.0.0.1:8080:80"`.
//! Its host port becomes a *node port*, which Orca opens on every node. The *proxy ports*, 80 and 443, are the
//! exception, because Orca's proxy has them. The protocol of a port is guessed from its number and the image, and
//! [`PortProtocol::Other`] means that it is known not to be HTTP or HTTPS.

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::project::DeployedProject;
use orca_model::spec::{ExposedPort, Host, Service, Transport};

use crate::networks::Networks;
use crate::ports::{self, HTTP_PORT, HTTPS_PORT, PortExposure, PortProtocol, PublishedPort};
use crate::problem::SourceSpan;
use crate::proxy::{self, Proxy, Route, RouteError};
use crate::reader::{NoteSeverity, Report};
use crate::yaml::{Node, Value};
use crate::{label, overrides};

/// Images that serve HTTP, but are rarely the website of their project: admin interfaces, search engines and the like.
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
/// Images that expose exactly one port. Traefik reads that port from the image, so a Compose file need not mention it.
/// This list supplements the images that [`ports::image_port`] knows.
const SINGLE_PORT_IMAGES: &[(&str, u16)] =
    &[("ghost", 2368), ("n8n", 5678), ("nextcloud", 80), ("uptime-kuma", 3001), ("whoami", 80), ("wordpress", 80)];

/// The ports of one service, according to its Compose files and its deployed specification.
pub struct DeclaredPorts<'a> {
    /// The name in the Compose file.
    pub key: &'a str,
    /// The name in the cluster.
    pub name: String,
    /// The service's definition in the Compose file.
    pub node: &'a Node,
    pub image: String,
    /// The usual port of a well-known image, and whether it serves HTTP. For `postgres`, it is `(5432, false)`.
    pub well_known_port: Option<(u16, bool)>,
    /// The entries of `ports`. Empty if the service uses the host's network or has no internet access, because Compose
    /// then publishes nothing.
    pub published: Vec<PublishedPort>,
    /// The container ports that only other containers reach: those in `expose`, and the TCP ports in `ports` if the
    /// service has no internet access.
    pub internal: Vec<u16>,
    /// Whether `ports` has a public port that usually serves HTTP, such as 3000, even if the host's network is used.
    pub has_conventional_web_port: bool,
    pub has_host_network: bool,
    /// The port to which Traefik or nginx-proxy connects, if the service specifies it.
    pub proxied_port: Option<u16>,
    /// The route that Traefik or nginx-proxy serves for it. Empty if there is none, or if there is a `route_error`.
    pub route: Route,
    /// The reason that the route cannot be imported.
    route_error: Option<RouteError>,
    /// Whether this service is itself the project's Traefik or nginx-proxy, whose routes Orca's proxy takes over.
    pub is_replaced_proxy: bool,
    /// The value of `x-orca.publish`. `None` if it is missing or invalid.
    pub publish: Option<bool>,
    /// The specification that the cluster has now. `None` for a new service.
    pub deployed: Option<&'a Service>,
    /// Whether the deployed service was not converted by these rules, so that they could open what it keeps closed.
    pub has_other_rules: bool,
}

/// The evidence that a service is the website of its project, strongest first. If `orca deploy --domain` names no
/// service, this decides which one receives the domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryRank {
    /// It already has a route, from proxy labels or from `x-orca`.
    Routed,
    /// It publishes host port 80 or 443.
    ProxyPort,
    /// It publishes an HTTP port on a fixed host port, and is not one of the [`AUXILIARY_IMAGES`].
    Http,
    /// It publishes a port that may serve HTTP.
    Possible,
}

impl<'a> DeclaredPorts<'a> {
    /// Reads the service that is named `key` in the Compose file. `project` is the deployed state of its project.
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
        let has_other_rules = deployed.is_some() && !record.is_some_and(|record| record.publishes_by_default);

        let image = node.get_string("image").unwrap_or_default();
        let well_known_port = ports::image_port(&image);

        let mut published = ports::published_ports(node);
        let mut internal = ports::internal_ports(node);
        if networks.is_isolated(key, node) {
            // Compose publishes no ports of a service without internet access, but other containers still reach them.
            let tcp_ports = published.drain(..).filter(|port| !port.is_udp);
            internal.extend(tcp_ports.map(|port| port.container));
        }

        // This is decided before `published` is cleared below, because it also applies on the host's network.
        let has_conventional_web_port =
            published.iter().any(|port| port.exposure(well_known_port) == PortExposure::Web);
        let has_host_network = uses_host_network(node);
        if has_host_network {
            // The process listens directly on the host, so Compose ignores `ports`.
            published.clear();
        }

        let mut service = DeclaredPorts {
            key,
            name,
            node,
            image,
            well_known_port,
            has_conventional_web_port,
            published,
            internal,
            has_host_network,
            proxied_port: proxy::port(node),
            route: Route::default(),
            route_error: None,
            is_replaced_proxy: proxy.is_replaced(node),
            publish: overrides::get(node, "publish").and_then(parse_flag),
            deployed,
            has_other_rules,
        };

        // The route is derived from the other fields, so it is filled in last.
        match service.read_route(proxy) {
            Ok(route) => service.route = route,
            Err(error) => service.route_error = Some(error),
        }

        service
    }

    /// The route in the service's proxy labels.
    fn read_route(&self, proxy: &Proxy) -> Result<Route, RouteError> {
        let route = proxy.route(self.node)?;
        // Traefik can read the port from the image. This conversion cannot, so the route would have no destination. A
        // route that is in use is kept, so that the missing port fails the deploy.
        if route.has_hosts() && self.imported_route_port().is_none() && !self.serves_any(&route.domains) {
            return Err(RouteError::new("only its image has its port: list the port under `expose`"));
        }

        Ok(route)
    }

    /// Whether the deployed service has a route for one of these domains.
    pub fn serves_any(&self, domains: &[String]) -> bool {
        domains.iter().filter_map(|domain| domain.parse().ok()).any(|host| self.serves(&host))
    }

    pub fn serves(&self, host: &Host) -> bool {
        self.deployed.is_some_and(|deployed| deployed.routes.iter().any(|route| route.host == *host))
    }

    /// Whether the deployed service already receives the connections to this host port.
    pub fn is_deployed(&self, port: &PublishedPort) -> bool {
        let Some(deployed) = self.deployed else { return false };

        // Port 80 of the nodes belongs to Orca's proxy, so a service receives it through a route for every host name.
        if port.is_on_host_port(HTTP_PORT) && self.serves(&Host::Any) {
            return true;
        }

        node_port(port).is_some_and(|node_port| deployed.expose.contains_key(&node_port))
    }

    /// Whether `x-orca` sets one of the keys to a value.
    pub fn has_override(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| overrides::get(self.node, key).is_some_and(|node| node.value != Value::Null))
    }

    /// Whether `x-orca` has one of the keys without a value, which removes that key from the converted service.
    pub fn has_removal(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| overrides::get(self.node, key).is_some_and(|node| node.value == Value::Null))
    }

    /// The value of `x-orca.port`.
    pub fn overridden_port(&self) -> Option<u16> {
        let text = overrides::get(self.node, "port")?.text()?;
        text.expanded().parse().ok()
    }

    /// Adds a note about an entry of `ports` that is not applied as it is written.
    pub fn note(&self, report: &mut Report, severity: NoteSeverity, span: SourceSpan, text: impl Into<String>) {
        report.difference(severity, &format!("services.{}.ports", self.key), span, text.into());
    }

    /// Reports an `x-orca.publish` that is not a boolean.
    pub fn check_publish_key(&self, report: &mut Report) {
        let Some(node) = overrides::get(self.node, "publish") else { return };
        if self.publish.is_none() {
            report.error(node.span, Kind::Type, "expected `true` or `false`", None);
        }
    }

    /// Reports the parts of its proxy labels that are not converted.
    pub fn report_route(&self, report: &mut Report) {
        let key = format!("services.{}.labels", self.key);
        let span = self.node.get("labels").map_or(self.node.span, |labels| labels.span);

        // If the user has defined a route in `x-orca`, the route of the labels is not needed.
        if let Some(reason) = &self.route_error
            && !self.has_route_override()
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

    fn has_route_override(&self) -> bool {
        self.has_override(&["domain", "domains", "routes"])
    }

    /// The public ports that serve HTTP by convention.
    pub fn conventional_web_ports(&self) -> Vec<&PublishedPort> {
        let mut ports: Vec<&PublishedPort> =
            self.published.iter().filter(|port| self.is_conventional_web_port(port)).collect();

        // The proxy connects without TLS, so a TLS port must be first only if there is no other.
        ports.stable_sort_by_key(|port| is_tls_container_port(port));
        ports
    }

    /// The public ports that are not among the [`conventional_web_ports`](Self::conventional_web_ports), such as `"5432:5432"`.
    pub fn direct_ports(&self) -> Vec<&PublishedPort> {
        self.published.iter().filter(|port| port.is_public() && !self.is_conventional_web_port(port)).collect()
    }

    fn is_conventional_web_port(&self, port: &PublishedPort) -> bool {
        port.exposure(self.well_known_port) == PortExposure::Web && !self.bypasses_proxy(port)
    }

    /// Whether the service is behind Traefik or nginx-proxy, but clients connect to this port directly. An example is
    /// an admin interface at `"8080:8080"`, in a service whose proxied port is 3000.
    fn bypasses_proxy(&self, port: &PublishedPort) -> bool {
        let Some(proxied_port) = self.proxied_port else { return false };

        let has_own_host_port = port.host.is_some() && !port.is_on_proxy_port();
        has_own_host_port && port.container != proxied_port
    }

    /// The entry for host port 443, if the service terminates TLS there itself.
    pub fn tls_port(&self) -> Option<&PublishedPort> {
        // Orca's proxy terminates TLS in place of this service.
        if self.is_replaced_proxy {
            return None;
        }

        let port = self.published.iter().find(|port| port.is_on_host_port(HTTPS_PORT))?;

        // With `"443:80"`, or with both `"80:3000"` and `"443:3000"`, the container port serves plain HTTP.
        let also_receives_http =
            self.published.iter().any(|other| other.is_on_host_port(HTTP_PORT) && other.container == port.container);
        if port.container == HTTP_PORT || also_receives_http {
            return None;
        }

        Some(port)
    }

    /// The protocol that this TCP port of the container probably serves.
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

    /// The container port that serves the service's website, or `None` if the files do not determine it. Unlike
    /// [`conventional_web_ports`](Self::conventional_web_ports), this considers all evidence, and may be a port that is not public.
    pub fn web_port(&self) -> Option<u16> {
        if self.route.has_hosts() {
            return self.imported_route_port();
        }
        if let Some(number) = self.explicit_port() {
            return Some(number);
        }

        // A port on one address, such as `"127.0.0.1:9000:9000"`, is often an admin interface. It is considered only if
        // no public port can serve HTTP.
        let (public, private): (Vec<&PublishedPort>, Vec<&PublishedPort>) =
            self.published.iter().partition(|port| port.is_public());
        for entries in [public, private] {
            if let Some(port) = entries.iter().find(|port| port.is_on_host_port(HTTP_PORT)) {
                return Some(port.container);
            }

            let protocols = entries.iter().map(|port| (port.container, port.protocol(self.well_known_port)));
            let candidates: SortedMap<u16, PortProtocol> =
                protocols.filter(|(_, protocol)| *protocol != PortProtocol::Other).collect();
            if !candidates.is_empty() {
                return self.select_web_port(&candidates);
            }
        }

        // No published port can serve HTTP, which leaves the internal ones.
        let candidates: SortedMap<u16, PortProtocol> =
            self.internal.iter().map(|number| (*number, self.protocol_of(*number))).collect();
        self.select_web_port(&candidates)
    }

    /// The container port that the user has specified, in `x-orca` or for Traefik or nginx-proxy.
    fn explicit_port(&self) -> Option<u16> {
        self.overridden_port().or(self.proxied_port)
    }

    /// Selects the container port that most likely serves the website. Returns `None` if none can serve it, or if the
    /// best candidates are equally likely, as 3000 and 8080 are.
    fn select_web_port(&self, candidates: &SortedMap<u16, PortProtocol>) -> Option<u16> {
        if let Some(number) = self.image_http_port()
            && candidates.contains_key(&number)
        {
            return Some(number);
        }
        if candidates.contains_key(&HTTP_PORT) {
            return Some(HTTP_PORT);
        }

        for preferred in [PortProtocol::Http, PortProtocol::Https, PortProtocol::Unknown] {
            let mut matching = candidates.iter().filter(|(_, protocol)| **protocol == preferred);
            let Some((number, _)) = matching.next() else { continue };

            let is_ambiguous = matching.next().is_some();
            return if is_ambiguous { None } else { Some(*number) };
        }

        None
    }

    /// The container port for a route that is imported from proxy labels. Unless the user has specified one, it is the
    /// lowest port that can serve HTTP, because Traefik connects to the lowest port that a container exposes.
    fn imported_route_port(&self) -> Option<u16> {
        if let Some(number) = self.explicit_port() {
            return Some(number);
        }

        for number in self.container_ports() {
            if PortProtocol::of_port(number, self.well_known_port) != PortProtocol::Other {
                return Some(number);
            }
        }

        // With `build`, `image` only names the result, which may differ from the well-known image of that name.
        if self.node.get("build").is_some() {
            return None;
        }
        self.image_http_port()
    }

    /// The port on which the image is known to serve HTTP, such as 3000 for `grafana`.
    fn image_http_port(&self) -> Option<u16> {
        if let Some((number, is_http)) = self.well_known_port {
            return is_http.then_some(number);
        }

        let name = ports::image_name(&self.image)?;
        SINGLE_PORT_IMAGES.iter().find(|(image, _)| *image == name).map(|(_, number)| *number)
    }

    /// The strongest evidence that this service is the website of its project. `None` if it serves no website to other
    /// machines, or is a proxy that Orca replaces.
    pub fn rank(&self) -> Option<EntryRank> {
        if self.is_replaced_proxy {
            return None;
        }
        if self.route.has_hosts() || self.has_route_override() {
            return Some(EntryRank::Routed);
        }

        self.published.iter().filter_map(|port| self.rank_of_port(port)).min()
    }

    fn rank_of_port(&self, port: &PublishedPort) -> Option<EntryRank> {
        let protocol = port.protocol(self.well_known_port);
        if !port.is_public() || protocol == PortProtocol::Other {
            return None;
        }
        if port.is_on_proxy_port() {
            return Some(EntryRank::ProxyPort);
        }

        let has_fixed_host_port = port.host.is_some();
        let is_auxiliary = ports::image_name(&self.image).is_some_and(|name| AUXILIARY_IMAGES.contains(&name));
        if protocol == PortProtocol::Http && has_fixed_host_port && !is_auxiliary {
            return Some(EntryRank::Http);
        }

        Some(EntryRank::Possible)
    }
}

/// The port of the nodes that corresponds to a host port.
pub fn node_port(port: &PublishedPort) -> Option<ExposedPort> {
    let transport = if port.is_udp { Transport::Udp } else { Transport::Tcp };
    let number = port.node_port().try_into().ok()?;

    Some(ExposedPort { number, transport })
}

/// Whether `network_mode` or `x-orca.network` is `host`.
fn uses_host_network(service: &Node) -> bool {
    let is_host = |mode: Option<&Node>| mode.and_then(Node::text).is_some_and(|text| text.expanded() == "host");
    is_host(service.get("network_mode")) || is_host(overrides::get(service, "network"))
}

fn is_tls_container_port(port: &PublishedPort) -> bool {
    matches!(port.container, 443 | 8443)
}

fn parse_flag(node: &Node) -> Option<bool> {
    let text = node.text()?.expanded();
    text.to_ascii_lowercase().parse().ok()
}
