//! The networks of a Compose project. Orca has one network for each project, so only their effect on access to the
//! internet is converted: a service whose networks are all internal gets `internet = false`.

use orca_config::toml::Kind;
use orca_model::project::DeployedProject;

use crate::acknowledge::is_acknowledged;
use crate::note_digest;
use crate::reader::{NoteSeverity, Report};
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node};
use crate::{Request, label, overrides};

/// The network of a service that names none.
const DEFAULT_NETWORK: &str = "default";
/// The number of separated pairs of services that a note names.
const PAIRS_MAX: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct Networks<'a> {
    request: &'a Request,
    /// The top-level `networks`.
    declarations: Option<&'a Node>,
}

impl<'a> Networks<'a> {
    pub fn new(root: &'a Node, request: &'a Request) -> Networks<'a> {
        Networks { request, declarations: root.get("networks") }
    }

    pub fn declaration(self, name: &str) -> Option<&'a Node> {
        self.declarations?.get(name)
    }

    /// Whether a service gets `internet = false`. As in Compose, its published ports then stay closed.
    pub fn is_isolated(self, name: &str, service: &Node) -> bool {
        if let Some(value) = overrides::get(service, "internet") {
            return value.text().is_some_and(|text| text.expanded().eq_ignore_ascii_case("false"));
        }

        let deployed = &self.request.deployed;
        let keeps_access = |key| {
            is_acknowledged(service, key)
                && deployed.service(&label(name)).is_some_and(|spec| !spec.container.is_internet_blocked)
        };
        self.isolating_key(service).is_some_and(|key| !keeps_access(key))
            && (!deployed.has_earlier_conversion(&label(name))
                || deployed.service(&label(name)).is_some_and(|spec| spec.container.is_internet_blocked))
    }

    /// Writes `internet = false`, or refuses a service for which the user must choose.
    pub fn convert_isolation(self, name: &str, service: &Node, table: &mut Table, report: &mut Report) {
        if overrides::get(service, "internet").is_some() {
            if let Some(ports) = service.get("ports").filter(|_| self.is_isolated(name, service)) {
                let text = "the ports stay closed, because the service has `internet: false`";
                report.note(NoteSeverity::Changed, &format!("services.{name}.ports"), ports.span, text);
            }
            return;
        }
        let Some(isolating_key) = self.isolating_key(service) else { return };

        let service_key = if isolating_key == "internal" { "networks" } else { isolating_key };
        let key = format!("services.{name}.{service_key}");
        let span = service.get(service_key).unwrap_or(service).span;
        report.notes.retain(|note| note.key != key || note.severity != NoteSeverity::NotNeeded);

        if self.is_isolated(name, service) {
            table.set("internet", Item::Bool(false));
            let text = "the service has no internet access and publishes no port; it reaches the project's services";
            report.note(NoteSeverity::Changed, &key, span, text);
        } else if !is_acknowledged(service, isolating_key) {
            let message = format!("unlike in Compose, the deployed service `{}` can reach the internet", label(name));
            let hint = "to block that and close its ports, add `x-orca: {internet: false}`; to keep both, add \
                 `x-orca: {internet: true}`";
            report.error(span, Kind::Conflict, message, Some(hint));
        }
    }

    /// The key that denies a service access to the internet in Compose.
    fn isolating_key(self, service: &Node) -> Option<&'static str> {
        if let Some(mode) = network_mode(service) {
            return (mode == "none").then_some("network_mode");
        }

        let mut declarations = memberships(service).into_iter().map(|name| self.declaration(name));
        declarations.all(|network| network.is_some_and(|network| is_enabled(network, "internal"))).then_some("internal")
    }
}

fn network_mode(service: &Node) -> Option<String> {
    service.get_string("network_mode").filter(|mode| !mode.is_empty())
}

/// The names of a service's networks. It has none if it has a `network_mode`.
pub fn memberships(service: &Node) -> Vec<&str> {
    if network_mode(service).is_some() {
        return Vec::new();
    }

    match service.get("networks").and_then(Node::map).unwrap_or_default() {
        [] => vec![DEFAULT_NETWORK],
        networks => networks.iter().map(|network| network.key.as_str()).collect(),
    }
}

/// Whether a network has a flag. Older files write `external` as a mapping.
pub fn is_enabled(network: &Node, flag: &str) -> bool {
    let is_true = network
        .get_string(flag)
        .is_some_and(|value| matches!(value.to_ascii_lowercase().as_str(), "true" | "yes" | "on"));
    is_true || network.get(flag).and_then(Node::map).is_some()
}

/// Refuses a project in which Compose keeps some services apart, unless the user has accepted that Orca does not, or
/// the last deploy had the same pairs.
pub fn report_separated_services(services: &[&Entry], deployed: &DeployedProject, report: &mut Report) {
    let networks: Vec<Vec<&str>> = services.iter().map(|service| memberships(&service.node)).collect();

    let mut pairs = Vec::new();
    let mut span = None;
    for (index, service) in services.iter().enumerate().filter(|(index, _)| !networks[*index].is_empty()) {
        for (other, other_networks) in services.iter().zip(&networks).skip(index + 1) {
            let is_separated =
                !other_networks.is_empty() && other_networks.iter().all(|name| !networks[index].contains(name));
            if is_separated && pairs.len() <= PAIRS_MAX {
                pairs.push(format!("`{}` and `{}`", label(&service.key), label(&other.key)));
                span.get_or_insert(service.key_span);
            }
        }
    }

    let Some(span) = span else { return };
    if let Some(excess) = pairs.get_mut(PAIRS_MAX) {
        "others".clone_into(excess);
    }
    let text = format!(
        "these services share no network in Compose, but can reach each other in Orca: {}. To separate them, deploy \
         them as separate projects",
        pairs.join(", ")
    );
    let is_accepted = services.iter().any(|service| is_acknowledged(&service.node, "networks"));
    if is_accepted || deployed.record.shown_notes.contains(&note_digest("networks", &text)) {
        report.note(NoteSeverity::Changed, "networks", span, text);
    } else {
        let hint = "to accept this, add `x-orca: {acknowledge: [networks]}` to one of the services";
        report.error(span, Kind::Unsupported, text, Some(hint));
    }
}
