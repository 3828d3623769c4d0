//! Refuses a conversion that would change who can reach a service, although the user has not asked for that.
//!
//! A deployed service can have [other rules](DeclaredPorts::has_other_rules) behind it: a `service.toml`, or a release that
//! kept its web ports closed. Its files must state what the user wants for one deploy, which records the present rules.

use orca_config::toml::Kind;

use super::declared::DeclaredPorts;
use crate::ports::PublishedPort;
use crate::reader::Report;

/// Whether a web port is closed, and the user has not chosen. An unrelated edit, such as the removal of a password, could
/// open it later, so the present rules are not recorded yet.
pub fn is_pending(service: &DeclaredPorts<'_>) -> bool {
    let is_closed = |port: &PublishedPort| port.host.is_some() && !service.is_deployed(port);
    service.has_other_rules && service.publish.is_none() && service.conventional_web_ports().into_iter().any(is_closed)
}

/// `opened` are the ports of the nodes that the conversion opens.
pub fn require_for_ports(service: &DeclaredPorts<'_>, opened: &[&PublishedPort], report: &mut Report) {
    if !service.has_other_rules || service.publish == Some(false) {
        return;
    }

    let is_opened = |port: &PublishedPort| opened.contains(&port) && !service.is_deployed(port);
    let web_ports = service.conventional_web_ports();
    if let Some(port) = web_ports.into_iter().find(|port| is_opened(port) && service.publish.is_none()) {
        let (host, container) = (port.node_port(), port.container);
        let message =
            format!("port {host} of `{}` is closed, and this deploy would open it on every node", service.name);
        let hint = format!(
            "to open it, add `x-orca: {{publish: true}}`; to keep it closed, write \"127.0.0.1:{host}:{container}\""
        );
        report.error(port.span, Kind::Conflict, message, Some(&hint));
    }

    let is_closed = |port: &&PublishedPort| port.is_public() && port.host.is_none() && service.is_deployed(port);
    if let Some(port) = service.published.iter().find(is_closed) {
        let number = port.container;
        let message = format!("port {number} of `{}` is open, and this deploy would close it", service.name);
        let hint = format!("to keep it open, write \"{number}:{number}\"; to close it, remove the entry");
        report.error(port.span, Kind::Conflict, message, Some(&hint));
    }
}

/// The conversion gives the service a public route that it does not have.
pub fn require_for_route(service: &DeclaredPorts<'_>, report: &mut Report) {
    if service.has_other_rules && service.publish != Some(true) {
        let message = format!("this deploy would give `{}` a public route that it does not have", service.name);
        let hint = "to add the route, add `x-orca: {publish: true}`; to omit it, add `x-orca: {domain: null}`";
        report.error(service.node.span, Kind::Conflict, message, Some(hint));
    }
}

/// The paths of the proxy labels replace those of the deployed routes, unless `x-orca` has `routes`.
pub fn require_for_paths(service: &DeclaredPorts<'_>, report: &mut Report) {
    let Some(deployed) = service.deployed.filter(|_| service.has_other_rules) else { return };
    let is_chosen = service.publish == Some(true) || service.has_override(&["routes"]);
    if !is_chosen
        && service.route.has_paths()
        && deployed.routes.iter().any(|route| !service.route.has_path(&route.path))
    {
        let message = format!("this deploy would limit the routes of `{}` to the paths of its labels", service.name);
        let hint = "to apply the labels, add `x-orca: {publish: true}`; to keep the routes, remove the labels";
        report.error(service.node.span, Kind::Conflict, message, Some(hint));
    }
}
