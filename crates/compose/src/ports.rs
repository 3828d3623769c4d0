//! Reads the ports of a service. Compose maps host ports to container ports regardless of protocol, but Orca's proxy
//! routes only HTTP by domain, so each port is also classified.

use orca_config::toml::Kind;
use orca_model::collections::SortedMap;

use crate::keys::Section;
use crate::problem::{SourceSpan, printable};
use crate::reader::{Fields, NoteSeverity, Report};
use crate::yaml::{Node, Value};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedPort {
    pub span: SourceSpan,
    pub address: Option<String>,
    /// `None` if Compose chooses a random port.
    pub host: Option<u16>,
    pub container: u16,
    pub is_udp: bool,
    /// Derived from `app_protocol`.
    is_http: Option<bool>,
}

/// Well-known images, each with its port and whether that serves HTTP. A change would replace deployed replicas.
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

/// Container ports that serve HTTP by convention, and get a local domain. A change would alter deployed routes.
const HTTP_PORTS: &[u16] = &[80, 3000, 4200, 5000, 5173, 8000, 8080];
/// Other ports that widely used web applications listen on.
const APPLICATION_HTTP_PORTS: &[u16] =
    &[81, 1337, 2283, 2368, 3001, 5601, 5678, 8001, 8008, 8065, 8069, 8081, 8090, 8096, 8888, 9000];
const HTTPS_PORTS: &[u16] = &[443, 8443, 9443];
/// The ports of SSH, mail, DNS, databases, brokers and debuggers.
const NON_HTTP_PORTS: &[u16] = &[
    21, 22, 25, 53, 110, 143, 389, 465, 587, 636, 993, 995, 1025, 1433, 1883, 2181, 2222, 3306, 4190, 4222, 5044, 5432,
    5672, 6379, 6543, 9042, 9092, 9229, 11211, 27017,
];
pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
/// The node ports of Orca's proxy.
const PROXY_PORTS: [u16; 2] = [HTTP_PORT, HTTPS_PORT];

/// How a port is reached from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortExposure {
    /// The port is published on all addresses, and serves HTTP by convention.
    Web,
    /// Any other port that is published on all addresses.
    Exposed,
    /// The port is published only on the host's loopback address.
    Loopback,
    /// The port is published on one other address of the host. It is not exposed, because Orca would open it on all
    /// addresses of all nodes.
    SingleAddress,
}

/// The protocol that a port probably serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortProtocol {
    Http,
    Https,
    Unknown,
    Other,
}

impl PortProtocol {
    /// `well_known_port` is the result of [`image_port`] for the service's image.
    pub fn of_port(number: u16, well_known_port: Option<(u16, bool)>) -> PortProtocol {
        match well_known_port {
            Some((port, true)) if port == number => PortProtocol::Http,
            Some((port, false)) if port == number => PortProtocol::Other,
            _ if HTTP_PORTS.contains(&number) || APPLICATION_HTTP_PORTS.contains(&number) => PortProtocol::Http,
            _ if HTTPS_PORTS.contains(&number) => PortProtocol::Https,
            _ if NON_HTTP_PORTS.contains(&number) => PortProtocol::Other,
            _ => PortProtocol::Unknown,
        }
    }
}

impl PublishedPort {
    pub fn node_port(&self) -> u16 {
        self.host.unwrap_or(self.container)
    }

    /// Whether `next` continues the same range of the Compose file.
    pub fn is_followed_by(&self, next: &PublishedPort) -> bool {
        self.span == next.span && self.node_port().checked_add(1) == Some(next.node_port())
    }

    /// `well_known_port` is the result of [`image_port`] for the service's image.
    fn is_http(&self, well_known_port: Option<(u16, bool)>) -> bool {
        self.is_http.unwrap_or_else(|| match well_known_port {
            Some((port, is_http)) if port == self.container => is_http,
            _ => HTTP_PORTS.contains(&self.container) || PROXY_PORTS.contains(&self.host.unwrap_or(self.container)),
        })
    }

    /// Whether Compose publishes it on all addresses of the host.
    pub fn is_public(&self) -> bool {
        matches!(self.address.as_deref(), None | Some("0.0.0.0" | "::"))
    }

    /// Whether it is published on this TCP port of the host.
    pub fn is_on_host_port(&self, number: u16) -> bool {
        !self.is_udp && self.host == Some(number)
    }

    pub fn is_on_proxy_port(&self) -> bool {
        PROXY_PORTS.iter().any(|number| self.is_on_host_port(*number))
    }

    pub fn protocol(&self, well_known_port: Option<(u16, bool)>) -> PortProtocol {
        match PortProtocol::of_port(self.container, well_known_port) {
            _ if self.is_udp || self.is_http == Some(false) => PortProtocol::Other,
            PortProtocol::Https => PortProtocol::Https,
            PortProtocol::Unknown if self.is_on_host_port(HTTPS_PORT) => PortProtocol::Https,
            _ if self.is_http == Some(true) || self.is_on_host_port(HTTP_PORT) => PortProtocol::Http,
            protocol @ (PortProtocol::Http | PortProtocol::Unknown | PortProtocol::Other) => protocol,
        }
    }

    pub fn exposure(&self, well_known_port: Option<(u16, bool)>) -> PortExposure {
        match self.address.as_deref() {
            None | Some("0.0.0.0" | "::") if !self.is_udp && self.is_http(well_known_port) => PortExposure::Web,
            None | Some("0.0.0.0" | "::") => PortExposure::Exposed,
            Some(address) if address.starts_with("127.") || address == "::1" => PortExposure::Loopback,
            Some(_) => PortExposure::SingleAddress,
        }
    }
}

/// The ports in `ports`. [`check_syntax`] reports those that are invalid.
pub fn published_ports(service: &Node) -> Vec<PublishedPort> {
    service.get("ports").map(|node| read_ports(node, "", &mut Report::default())).unwrap_or_default()
}

/// The ports in Compose's `expose`, which lists them for other containers only.
pub fn internal_ports(service: &Node) -> Vec<u16> {
    let texts = service.get("expose").map(Node::strings).unwrap_or_default();
    texts.iter().map(String::as_str).filter_map(parse_internal_port).collect()
}

/// Whether a service is Traefik or nginx-proxy, which read their routes from the other containers.
pub fn is_container_proxy(service: &Node) -> bool {
    matches!(image_name(&service.get_string("image").unwrap_or_default()), Some("traefik" | "nginx-proxy"))
}

/// Whether a service is such a proxy, and publishes port 80 or 443 on only one address.
pub fn is_private_proxy(service: &Node) -> bool {
    if !is_container_proxy(service) {
        return false;
    }
    let ports = published_ports(service);
    ports.iter().any(|port| {
        let is_entry_point =
            PROXY_PORTS.contains(&port.container) || port.host.is_some_and(|host| PROXY_PORTS.contains(&host));
        is_entry_point && matches!(port.exposure(None), PortExposure::Loopback | PortExposure::SingleAddress)
    })
}

/// The name of an image without its registry, namespace, tag and digest.
pub fn image_name(image: &str) -> Option<&str> {
    image.split('@').next()?.rsplit('/').next()?.split(':').next()
}

/// The usual port of a well-known image, and whether it serves HTTP.
pub fn image_port(image: &str) -> Option<(u16, bool)> {
    let name = image_name(image)?;
    WELL_KNOWN_IMAGES.iter().find(|(candidate, ..)| *candidate == name).map(|(_, port, is_http)| (*port, *is_http))
}

/// Consumes `ports` and `expose`, and reports their invalid entries.
pub fn check_syntax(fields: &mut Fields<'_>, report: &mut Report) {
    let key = fields.key("ports");
    if let Some(entry) = fields.take("ports") {
        read_ports(&entry.node, &key, report);
    }

    let key = fields.key("expose");
    for (index, (text, span)) in fields.texts("expose", report).into_iter().enumerate() {
        let text = text.expanded();
        if parse_internal_port(&text).is_none() {
            report_invalid_port(&text, span, report);
        } else if index == 1 {
            let text = "a service has one `port`; the other services of its project reach all of its ports by name";
            report.note(NoteSeverity::Changed, &key, span, text);
        }
    }
}

fn parse_internal_port(text: &str) -> Option<u16> {
    parse_range(text.split('/').next()?).map(|(first, _)| first)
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
pub fn infer_ports<'a>(texts: impl Iterator<Item = &'a str>, services: &[&str]) -> SortedMap<String, u16> {
    let mut counts: SortedMap<(&str, u16), usize> = SortedMap::new();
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

    let mut most_called: SortedMap<String, (u16, usize)> = SortedMap::new();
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
        assert_eq!(ports, SortedMap::from([("api".to_owned(), 3000)]));
    }
}
