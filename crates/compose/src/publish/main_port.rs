//! Selects the `port` of a service. A change of it replaces the replicas, so the deployed one is kept where possible.

use orca_model::spec::{Host, Source};

use super::declared::DeclaredPorts;
use crate::ports::PortProtocol;

#[derive(Debug, Clone, Copy)]
pub struct MainPort {
    pub number: u16,
    /// The process may not listen on it.
    pub is_guessed: bool,
}

impl MainPort {
    pub fn known(number: u16) -> MainPort {
        MainPort { number, is_guessed: false }
    }
}

/// A TCP port that the files mention. Those to which a proxy or another service connects take precedence.
fn mentioned_port(service: &DeclaredPorts<'_>, inferred_port: Option<u16>) -> Option<u16> {
    let web_port = service.conventional_web_ports().first().map(|port| port.container);
    let private = service.published.iter().filter(|port| !port.is_public());
    let mut direct = service.direct_ports().into_iter().chain(private);
    let first_tcp_port = direct.find(|port| !port.is_udp).map(|port| port.container);

    service.proxied_port.or(web_port).or(inferred_port).or(first_tcp_port).or(service.internal.first().copied())
}

/// The port that the process most likely listens on.
pub fn likely_port(service: &DeclaredPorts<'_>, inferred_port: Option<u16>) -> Option<MainPort> {
    // A port on one address is often that of an optional interface, such as a debugger or an admin API.
    let is_private = |number: u16| {
        let mut entries = service.published.iter().filter(|port| port.container == number).peekable();
        entries.peek().is_some() && entries.all(|port| !port.is_public())
    };

    let http_port = service.web_port().filter(|number| service.protocol_of(*number) == PortProtocol::Http);
    if let Some(number) = service.proxied_port.or(http_port) {
        return Some(MainPort { number, is_guessed: service.proxied_port.is_none() && is_private(number) });
    }

    // A server's image also contains its client, which runs its own command against another service.
    let has_command = ["command", "entrypoint"].iter().any(|key| service.node.get(key).is_some());
    let is_client = has_command && service.node.get("depends_on").is_some();
    let usual_port = service.well_known_port.filter(|_| !is_client).map(|(number, _)| number);

    let number = mentioned_port(service, inferred_port).or(usual_port)?;
    Some(MainPort { number, is_guessed: is_private(number) || !service.container_ports().into_iter().eq([number]) })
}

/// The port of a service without routes. Adding or removing another entry of `ports` does not change it.
pub fn unrouted_port(service: &DeclaredPorts<'_>, inferred_port: Option<u16>) -> Option<MainPort> {
    let likely = likely_port(service, inferred_port);
    let same_image = service.deployed.filter(|deployed| {
        service.node.get("build").is_some()
            || matches!(&deployed.source, Source::Image(image) if *image == service.image)
    });
    let Some(number) = same_image.filter(|_| !service.has_host_network).and_then(|deployed| deployed.port) else {
        return likely;
    };

    let is_superseded = likely.is_some_and(|likely| {
        likely.number == number || !likely.is_guessed && !service.container_ports().contains(&number)
    });
    if is_superseded { likely } else { Some(MainPort { number, is_guessed: true }) }
}

/// The port that receives the service's domains. Removing its entry from `ports` must not move them to a remaining one.
pub fn domain_port(service: &DeclaredPorts<'_>) -> Option<u16> {
    let web_port = service.web_port();
    let Some(deployed) = service.deployed.filter(|_| !service.route.has_hosts() && service.proxied_port.is_none())
    else {
        return web_port;
    };
    let has_domain = deployed.routes.iter().any(|route| match &route.host {
        Host::Exact(name) | Host::Wildcard(name) => !name.ends_with(".localhost"),
        Host::Any => false,
    });
    let Some(deployed_port) = deployed.port.filter(|_| has_domain) else { return web_port };

    let was_exposed = deployed.expose.values().any(|exposure| Some(exposure.to.get()) == web_port);
    let is_public = service.published.iter().any(|port| port.is_public() && Some(port.container) == web_port);
    let is_edited = is_public && !was_exposed && !service.container_ports().contains(&deployed_port);
    if is_edited { web_port } else { Some(deployed_port) }
}
