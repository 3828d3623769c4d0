//! Converts published ports. Compose maps host ports to container ports regardless of protocol. Orca routes HTTP
//! through its proxy by domain and exposes everything else directly, so each port must be classified.

use std::collections::BTreeMap;

use orca_config::toml::Kind;
use orca_model::spec::check::EXPOSED_MAX;

use crate::keys::Section;
use crate::problem::{SourceSpan, printable};
use crate::reader::{Fields, NoteSeverity, Report};
use crate::write::{Item, Table};
use crate::yaml::{Node, Value};

#[derive(Debug, Clone, PartialEq, Eq)]
struct PublishedPort {
    span: SourceSpan,
    address: Option<String>,
    host: Option<u16>,
    container: u16,
    is_udp: bool,
    /// Derived from `app_protocol`.
    is_http: Option<bool>,
}

/// Well-known images, each with its port and whether that serves HTTP.
const WELL_KNOWN_IMAGES: &[(&str, u16, bool)] = &[
    ("postgres", 5432, false),
    ("postgresql", 5432, false),
    ("postgis", 5432, false),
    ("pgvector", 5432, false),
    ("timescaledb", 5432, false),
    ("pgbouncer", 5432, false),
    ("mysql", 3306, false),
    ("mariadb", 3306, false),
    ("percona", 3306, false),
    ("redis", 6379, false),
    ("redis-stack-server", 6379, false),
    ("valkey", 6379, false),
    ("keydb", 6379, false),
    ("dragonfly", 6379, false),
    ("mongo", 27017, false),
    ("mongodb", 27017, false),
    ("memcached", 11211, false),
    ("rabbitmq", 5672, false),
    ("kafka", 9092, false),
    ("nats", 4222, false),
    ("eclipse-mosquitto", 1883, false),
    ("cassandra", 9042, false),
    ("etcd", 2379, false),
    ("zookeeper", 2181, false),
    ("mailhog", 8025, true),
    ("mailpit", 8025, true),
    ("clickhouse-server", 8123, true),
    ("elasticsearch", 9200, true),
    ("opensearch", 9200, true),
    ("meilisearch", 7700, true),
    ("minio", 9000, true),
    ("nginx", 80, true),
    ("httpd", 80, true),
    ("caddy", 80, true),
    ("traefik", 80, true),
    ("adminer", 8080, true),
    ("grafana", 3000, true),
    ("prometheus", 9090, true),
    ("chrome", 9222, true),
];

/// Container ports that serve HTTP by convention. Any other stays a TCP port, which works for every protocol.
const HTTP_PORTS: &[u16] = &[80, 3000, 4200, 5000, 5173, 8000, 8080];
/// The node ports of Orca's proxy.
const PROXY_PORTS: [u16; 2] = [80, 443];

/// How a port is reached from outside.
enum PortExposure {
    /// The port is reached through the proxy, by domain.
    Web,
    /// The port is reached directly on every node.
    Exposed,
    /// The port is published only on the host's loopback address.
    Loopback,
    /// The port is published on one other address of the host. It is not exposed, because Orca would open it on all
    /// addresses of all nodes.
    SingleAddress,
}

impl PublishedPort {
    fn node_port(&self) -> u16 {
        self.host.unwrap_or(self.container)
    }

    /// Whether `next` continues the same range of the Compose file.
    fn is_followed_by(&self, next: &PublishedPort) -> bool {
        self.span == next.span && self.node_port().checked_add(1) == Some(next.node_port())
    }

    /// `well_known_port` is the result of [`image_port`] for the service's image.
    fn is_http(&self, well_known_port: Option<(u16, bool)>) -> bool {
        self.is_http.unwrap_or_else(|| match well_known_port {
            Some((port, is_http)) if port == self.container => is_http,
            _ => HTTP_PORTS.contains(&self.container) || PROXY_PORTS.contains(&self.host.unwrap_or(self.container)),
        })
    }

    fn exposure(&self, well_known_port: Option<(u16, bool)>) -> PortExposure {
        match self.address.as_deref() {
            None | Some("0.0.0.0" | "::") if !self.is_udp && self.is_http(well_known_port) => PortExposure::Web,
            None | Some("0.0.0.0" | "::") => PortExposure::Exposed,
            Some(address) if address.starts_with("127.") || address == "::1" => PortExposure::Loopback,
            Some(_) => PortExposure::SingleAddress,
        }
    }
}

/// Whether a service has a port that the proxy routes to.
pub fn is_web(service: &Node) -> bool {
    let well_known_port = service.get("image").and_then(Node::text).and_then(|image| image_port(&image.expanded()));
    let ports = service.get("ports").map(|node| read_ports(node, "", &mut Report::default())).unwrap_or_default();
    ports.iter().any(|port| matches!(port.exposure(well_known_port), PortExposure::Web))
}

/// Whether a service is Traefik or nginx-proxy, and publishes port 80 or 443 on only one address.
pub fn is_private_proxy(service: &Node) -> bool {
    let image = service.get_string("image").unwrap_or_default();
    if !matches!(image_name(&image), Some("traefik" | "nginx-proxy")) {
        return false;
    }
    let ports = service.get("ports").map(|node| read_ports(node, "", &mut Report::default())).unwrap_or_default();
    ports.iter().any(|port| {
        let is_entry_point =
            PROXY_PORTS.contains(&port.container) || port.host.is_some_and(|host| PROXY_PORTS.contains(&host));
        is_entry_point && matches!(port.exposure(None), PortExposure::Loopback | PortExposure::SingleAddress)
    })
}

/// The name of an image without its registry, namespace, tag and digest.
fn image_name(image: &str) -> Option<&str> {
    image.split('@').next()?.rsplit('/').next()?.split(':').next()
}

/// The usual port of a well-known image, and whether it serves HTTP.
pub fn image_port(image: &str) -> Option<(u16, bool)> {
    let name = image_name(image)?;
    WELL_KNOWN_IMAGES.iter().find(|(candidate, ..)| *candidate == name).map(|(_, port, is_http)| (*port, *is_http))
}

/// The inputs besides `ports` that determine a service's ports.
pub struct PortContext<'a> {
    /// The service's name in the cluster.
    pub name: &'a str,
    pub image: &'a str,
    /// The port to which other services of the project connect.
    pub inferred_port: Option<u16>,
    /// The service's existing hosts, taken from proxy labels.
    pub domains: Vec<String>,
    /// The default if `domains` is empty.
    pub domain: String,
    /// The port to which Traefik or nginx-proxy connects.
    pub proxied_port: Option<u16>,
    pub has_host_network: bool,
    pub is_job: bool,
}

/// Writes `port`, `domain` and `expose`, and returns the port.
pub fn convert(
    fields: &mut Fields<'_>,
    context: &PortContext<'_>,
    table: &mut Table,
    report: &mut Report,
) -> Option<u16> {
    let key = fields.key("ports");
    let mut published = fields.take("ports").map(|entry| read_ports(&entry.node, &key, report)).unwrap_or_default();
    let internal_ports = read_internal_ports(fields, report);
    if context.is_job {
        if let Some(port) = published.first() {
            report.note(NoteSeverity::ToDo, &key, port.span, "a job cannot have ports: it runs to completion");
        }
        return None;
    }

    if context.has_host_network
        && let Some(port) = std::mem::take(&mut published).first()
    {
        report.note(NoteSeverity::NotNeeded, &key, port.span, "Compose also ignores it on the host's network");
    }

    let well_known_port = image_port(context.image);

    let mut exposed = Vec::new();
    let mut web = Vec::new();
    let mut unexposed = Vec::new();
    for port in &published {
        match port.exposure(well_known_port) {
            PortExposure::Loopback | PortExposure::SingleAddress => unexposed.push(port),
            PortExposure::Web
                if context.proxied_port.is_some_and(|proxied| proxied != port.container)
                    && port.host.is_some_and(|host| !PROXY_PORTS.contains(&host)) =>
            {
                exposed.push(port)
            }
            PortExposure::Web => web.push(port),
            PortExposure::Exposed => exposed.push(port),
        }
    }

    // TLS ports are the last choice, because Orca's proxy connects without TLS.
    web.sort_by_key(|port| matches!(port.container, 443 | 8443));
    let web_port = web.first().map(|port| port.container);

    // Ports to which a proxy or another service is known to connect take precedence.
    let port = context
        .proxied_port
        .or(web_port)
        .or(context.inferred_port)
        .or_else(|| first_tcp_port(&exposed).or_else(|| first_tcp_port(&unexposed)))
        .or_else(|| internal_ports.first().copied())
        .or_else(|| well_known_port.map(|(port, _)| port))
        .or_else(|| exposed.first().map(|port| port.container));

    if let Some(port) = port {
        table.set("port", Item::Integer(port.into()));
    }

    match (&context.domains[..], web.first()) {
        ([], None) => {}
        ([], Some(first)) => {
            let domain = &context.domain;
            let comment = match first.host {
                Some(host) => format!("Compose published this on port {host}. Replace with your own domain."),
                None => "Replace with your own domain.".to_owned(),
            };
            table.set_with_comment("domain", Item::text(domain), comment);
            let text = "HTTP is routed through Orca's proxy by domain: `domain` is set to a local name; \
                     replace it with your own";
            report.note(NoteSeverity::Changed, &key, first.span, text);
        }
        ([domain], _) => table.set("domain", Item::text(domain)),
        (domains, _) => table.set("domains", Item::texts(domains.iter().cloned())),
    }

    for port in web.iter().skip(1) {
        if matches!(port.host, Some(443)) || port.container == 443 || port.container == 8443 {
            let text = "Orca's proxy terminates HTTPS and obtains the certificates: remove TLS from this \
                     service's configuration";
            report.note(NoteSeverity::ToDo, &key, port.span, text);
        } else {
            let text = format!(
                "port {} is exposed directly; if it also serves HTTP, move it from `expose` to `port_routes`, \
                     protect it with a firewall, or use `orca proxy {} {}`",
                port.container, context.name, port.container
            );
            report.note(NoteSeverity::Changed, &key, port.span, text);
            exposed.push(port);
        }
    }

    let entries = exposures(&exposed, &key, report);
    if !entries.is_empty() {
        let comment = "Open to all clients on every node, as in Compose. Remove it if only services of this \
                 project connect.";
        table.set_with_comment("expose", Item::texts(entries), comment);
    }

    report_unexposed(unexposed, well_known_port, context.name, &key, report);

    port
}

fn first_tcp_port(ports: &[&PublishedPort]) -> Option<u16> {
    ports.iter().find(|port| !port.is_udp).map(|port| port.container)
}

/// Adds a note for each port or range that Compose published on only one address.
fn report_unexposed(
    mut ports: Vec<&PublishedPort>,
    well_known_port: Option<(u16, bool)>,
    service: &str,
    key: &str,
    report: &mut Report,
) {
    // The ports of a range have the same span.
    ports.dedup_by_key(|port| port.span);

    for port in ports {
        let proxy = format!("`orca proxy {} {}`", service, port.container);
        if let PortExposure::SingleAddress = port.exposure(well_known_port)
            && let Some(address) = &port.address
        {
            let text = format!(
                "published only on {}, so it is not exposed: Orca would open it on all addresses. In service.toml, use \
                 `expose` with `from`, or `domain` with `allow`; or connect with `orca proxy {} PORT`",
                printable(address),
                service
            );
            report.note(NoteSeverity::ToDo, key, port.span, text);
            continue;
        }

        let text = if port.is_http(well_known_port) {
            format!(
                "published only on localhost, so it has no domain: set `domain` to make it \
                     public, or connect with {proxy}"
            )
        } else {
            format!("published only on localhost, so it is not exposed; to connect: {proxy}")
        };
        report.note(NoteSeverity::Changed, key, port.span, text);
    }
}

/// The entries of `expose`: one for each port or range of the Compose file.
fn exposures(ports: &[&PublishedPort], key: &str, report: &mut Report) -> Vec<String> {
    let mut entries = Vec::new();
    let mut count = 0;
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

        if count + range.len() > EXPOSED_MAX {
            let text =
                format!("{entry} is not exposed: a service can expose {EXPOSED_MAX} ports; use the host's network");
            report.note(NoteSeverity::ToDo, key, first.span, text);
        } else if !entries.contains(&entry) {
            count += range.len();
            entries.push(entry);
        }
    }

    entries
}

fn format_range(from: u16, to: u16) -> String {
    if from == to { from.to_string() } else { format!("{from}-{to}") }
}

/// Reads Compose's `expose`, which lists ports for other containers only.
fn read_internal_ports(fields: &mut Fields<'_>, report: &mut Report) -> Vec<u16> {
    let key = fields.key("expose");
    let mut ports = Vec::new();
    for (text, span) in fields.texts("expose", report) {
        let text = text.expanded();
        let (numbers, _) = text.split_once('/').unwrap_or((&text, ""));
        match parse_range(numbers) {
            Some((first, _)) => ports.push(first),
            None => report_invalid_port(&text, span, report),
        }
        if ports.len() == 2 {
            let text = "a service has one `port`; the other services of its project reach all of its ports by name";
            report.note(NoteSeverity::Changed, &key, span, text);
        }
    }

    ports
}

fn report_invalid_port(text: &str, span: SourceSpan, report: &mut Report) {
    let message = format!("`{}` is not a port", printable(text));
    report.error(span, Kind::Value, message, Some("for example \"8080:80\" or \"5353:53/udp\""));
}

fn read_ports(node: &Node, key: &str, report: &mut Report) -> Vec<PublishedPort> {
    let Value::List(items) = &node.value else {
        report.expected(node, "a list of ports");
        return Vec::new();
    };

    let mut ports = Vec::new();
    for item in items {
        match &item.value {
            Value::Text(text) => {
                let text = text.expanded();
                match parse_short_syntax(&text, item.span) {
                    Some(parsed) => ports.extend(parsed),
                    None => report_invalid_port(&text, item.span, report),
                }
            }
            Value::Map(_) => ports.extend(parse_long_syntax(item, key, report)),
            Value::Null | Value::List(_) => report.expected(item, "a port"),
        }
        if ports.len() > usize::from(u16::MAX) {
            report.error(item.span, Kind::Size, format!("this service publishes more than {} ports", u16::MAX), None);
            return Vec::new();
        }
    }

    ports
}

fn parse_long_syntax(item: &Node, key: &str, report: &mut Report) -> Vec<PublishedPort> {
    let mut fields = Fields::new(item, Section::Port, key, report);
    let target = fields.parse("target", report, "a port", parse_range);
    let published = fields.parse("published", report, "a port", parse_range);
    let address = fields.string("host_ip", report);
    let is_udp = fields.string("protocol", report).is_some_and(|protocol| protocol == "udp");
    let is_http = fields.string("app_protocol", report).map(|protocol| protocol.starts_with("http"));
    fields.finish(report);

    let Some(target) = target else {
        if item.get("target").is_none() {
            report.error(item.span, Kind::Missing, "this port has no `target`", Some("add the container's port"));
        }
        return Vec::new();
    };

    let ports = pair_ports(published, target).map(|(host, container)| PublishedPort {
        span: item.span,
        address: address.clone(),
        host,
        container,
        is_udp,
        is_http,
    });

    ports.collect()
}

/// Parses `[ADDRESS:][HOST:]CONTAINER[/PROTOCOL]`, with ranges.
fn parse_short_syntax(text: &str, span: SourceSpan) -> Option<Vec<PublishedPort>> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let is_udp = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => false,
        "udp" => true,
        _ => return None,
    };

    let (rest, container) = numbers.rsplit_once(':').unwrap_or(("", numbers));
    let (address, host) = rest.rsplit_once(':').unwrap_or(("", rest));
    let host = match host {
        "" => None,
        host => Some(parse_range(host)?),
    };
    let container = parse_range(container)?;

    // One container port may be published on any port of a range.
    if host.is_some_and(|(_, length)| container.1 > 0 && length != container.1) {
        return None;
    }

    let address = Some(address.trim_matches(['[', ']']).to_owned()).filter(|address| !address.is_empty());
    let ports = pair_ports(host, container).map(|(host, container)| PublishedPort {
        span,
        address: address.clone(),
        host,
        container,
        is_udp,
        is_http: None,
    });

    Some(ports.collect())
}

/// Parses a port or a range into its first port and the number of ports that follow it.
fn parse_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    let length = last.checked_sub(first)?;
    (first > 0).then_some((first, length))
}

/// Pairs each container port of a range with its host port.
fn pair_ports(host: Option<(u16, u16)>, (container, length): (u16, u16)) -> impl Iterator<Item = (Option<u16>, u16)> {
    (0..=length).map(move |number| {
        let host = host.map(|(first, length)| first + number.min(length));
        (host, container + number)
    })
}

/// The ports at which services call each other, inferred from their variables and commands, as in `http://api:3000`.
pub fn infer_ports<'a>(texts: impl Iterator<Item = &'a str>, services: &[&str]) -> BTreeMap<String, u16> {
    let mut counts: BTreeMap<(&str, u16), usize> = BTreeMap::new();
    for text in texts {
        for (colon, _) in text.match_indices(':') {
            let digits = text[colon + 1..].find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len() - colon - 1);
            let Ok(port) = text[colon + 1..colon + 1 + digits].parse::<u16>() else { continue };

            let start = text[..colon].rfind(|c| !is_host_name_char(c)).map_or(0, |position| position + 1);
            // `start` is not a character boundary if the character before the name has several bytes.
            let Some(name) = text.get(start..colon) else { continue };
            if let Some(service) = services.iter().find(|service| **service == name).filter(|_| port > 0) {
                *counts.entry((service, port)).or_default() += 1;
            }
        }
    }

    let mut most_called: BTreeMap<String, (u16, usize)> = BTreeMap::new();
    for ((service, port), count) in counts {
        let best = most_called.entry(service.to_owned()).or_insert((port, count));
        if count > best.1 {
            *best = (port, count);
        }
    }

    most_called.into_iter().map(|(service, (port, _))| (service, port)).collect()
}

fn is_host_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The address, host port and container port of a published port.
    type Mapping = (Option<String>, Option<u16>, u16);

    fn mappings(text: &str) -> Option<Vec<Mapping>> {
        let ports = parse_short_syntax(text, SourceSpan::default())?;
        Some(ports.into_iter().map(|port| (port.address, port.host, port.container)).collect())
    }

    #[test]
    fn every_short_form_is_read() {
        assert_eq!(mappings("80"), Some(vec![(None, None, 80)]));
        assert_eq!(mappings("8080:80/tcp"), Some(vec![(None, Some(8080), 80)]));
        assert_eq!(mappings("127.0.0.1:5433:5432"), Some(vec![(Some("127.0.0.1".to_owned()), Some(5433), 5432)]));
        assert_eq!(mappings("[::1]:1:2"), Some(vec![(Some("::1".to_owned()), Some(1), 2)]));
        assert_eq!(mappings("127.0.0.1::80"), Some(vec![(Some("127.0.0.1".to_owned()), None, 80)]));
        assert_eq!(mappings("90-91:80-81"), Some(vec![(None, Some(90), 80), (None, Some(91), 81)]));
        for invalid in ["", "x", "80:", "0:80", "80/sctp", "70000:80", "5-4", "90:80-81"] {
            assert_eq!((invalid, mappings(invalid)), (invalid, None));
        }
    }

    #[test]
    fn a_port_is_inferred_from_addresses_in_other_services() {
        let texts = ["http://api:3000/x", "api:3000", "my-api:9", "x.api:8", "api:0", "redis://:é:6379", "é:api:4"];
        let ports = infer_ports(texts.into_iter(), &["api", "redis"]);
        assert_eq!(ports, BTreeMap::from([("api".to_owned(), 3000)]));
    }
}
