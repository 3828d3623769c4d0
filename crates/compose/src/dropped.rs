//! Orca has no equivalent for some Compose keys, and *drops* them: it converts the service without them. Usually that
//! only causes a warning. A use of such a key is *harmful* if dropping it changes where the service's data is stored or
//! what the service can reach. An example is `network_mode: service:vpn`, without which traffic bypasses the VPN.
//!
//! A service with a harmful use is refused, unless it [acknowledges](crate::acknowledge) the key.
//! The table of [keys](crate::keys) lists the harmful uses,
//! and this module recognizes them.
//!
//! The conversion runs first, and adds a *general warning* for every dropped key: a note of severity `ToDo`, whose
//! `key` is a path such as `services.web.ipc`. For a harmful use, this module replaces it with a specific message.

use orca_config::toml::Kind;
use orca_model::collections::SortedSet;

use crate::acknowledge::{self, is_acknowledged};
use crate::keys::Section;
use crate::networks::{Networks, is_enabled, memberships};
use crate::problem::{SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};
use crate::volumes::Mounts;
use crate::yaml::{Entry, Node, Value};

/// The OCI runtimes that confine a container no more than Docker's default does.
const ORDINARY_RUNTIMES: [&str; 5] = ["runc", "crun", "io.containerd.runc.v2", "nvidia", "amd"];
/// Parts of the names of reverse proxies, in images, labels and network names.
const PROXY_NAMES: [&str; 7] = ["proxy", "traefik", "caddy", "nginx", "swag", "coolify", "dokploy"];
/// Other words in the conventional names of a reverse proxy's network.
const PROXY_NETWORK_WORDS: [&str; 8] = ["web", "npm", "public", "frontend", "front", "edge", "ingress", "gateway"];
const VOLUME_CONSEQUENCE: &str = "the data would be stored in a new volume on one node's disk";

/// A harmful use of a key.
struct DroppedKey {
    /// The kind of Compose mapping that has the key, such as a service or a network.
    section: Section,
    name: &'static str,
    /// The key's path, such as `services.web.ipc`. It identifies the general warning that the conversion has added.
    path: String,
    span: SourceSpan,
    /// What would happen without the key, as a clause for the message.
    consequence: String,
}

/// Replaces the general warnings about harmful uses with specific notes or errors. It must run after the conversion,
/// whose notes show which volumes were not converted.
pub fn review(services: &[&Entry], networks: Networks<'_>, mounts: &Mounts<'_>, report: &mut Report) {
    let proxy_networks = find_proxy_networks(services, networks);
    for name in &proxy_networks {
        let text = "Orca's proxy replaces the reverse proxy in this network; its other containers are not reachable";
        replace_warning(report, &format!("networks.{name}.external"), NoteSeverity::Changed, text);
    }

    let mut dropped_keys = Vec::new();
    for service in services {
        accept_defaults(service, report);

        let mut keys = find_service_keys(service);
        keys.extend(find_mount_keys(service, mounts, report));
        keys.extend(find_network_keys(service, networks, &proxy_networks));
        dropped_keys.extend(keys.into_iter().map(|key| (*service, key)));
    }

    // Remove the general warnings. All mounts of a service have the same path, so the span distinguishes them.
    for (_, key) in &dropped_keys {
        report.notes.retain(|note| {
            let is_other_mount = key.section == Section::Mount && note.span != key.span;
            let is_general_warning = note.key == key.path && !is_other_mount;
            !is_general_warning
        });
    }

    // Services share top-level keys such as `networks.lan.driver`, and one service's acknowledgement silences all notes
    // about such a key. The harmful uses are reported afterwards, so that each service has to acknowledge its own.
    for service in services {
        acknowledge::apply(service, report);
    }
    for (service, key) in &dropped_keys {
        report_dropped_key(service, key, report);
    }
}

/// Reports a harmful use: as a note if it is acknowledged, and otherwise as an error.
fn report_dropped_key(service: &Entry, key: &DroppedKey, report: &mut Report) {
    let DroppedKey { section, name, path, span, consequence } = key;
    debug_assert!(section.key(name).is_some_and(|key| key.harmful_uses.is_some()), "{name} is not in the table");

    let message = format!("`{}` cannot keep `{name}`: {consequence}", printable(&service.key));
    let hint = acknowledge::hint(name);
    if is_acknowledged(&service.node, name) {
        report.note(NoteSeverity::Changed, path, *span, message);
    } else {
        report.error(*span, Kind::Unsupported, message, Some(&hint));
    }
}

/// Downgrades the warnings about keys whose values are the ones that Orca uses anyway.
fn accept_defaults(service: &Entry, report: &mut Report) {
    for name in ["security_opt", "ipc", "runtime"] {
        let values = service.node.get(name).map(Node::strings).unwrap_or_default();
        if values.iter().all(|value| is_default(name, value)) {
            let path = format!("services.{}.{name}", service.key);
            replace_warning(report, &path, NoteSeverity::NotNeeded, "this is Orca's default");
        }
    }
}

fn is_default(name: &str, value: &str) -> bool {
    matches!(
        (name, value),
        ("security_opt", "no-new-privileges" | "no-new-privileges:true" | "no-new-privileges=true")
            | ("ipc", "private" | "shareable")
            | ("runtime", "runc")
    )
}

/// Changes the severity and text of the notes about the key at `path`, if there are any.
fn replace_warning(report: &mut Report, path: &str, severity: NoteSeverity, text: &str) {
    for note in report.notes.iter_mut().filter(|note| note.key == path) {
        note.severity = severity;
        text.clone_into(&mut note.text);
    }
}

/// The harmful uses among a service's own keys, such as `network_mode`.
fn find_service_keys(service: &Entry) -> Vec<DroppedKey> {
    let mut keys = Vec::new();
    for key in Section::Service.keys().iter().filter(|key| key.harmful_uses.is_some()) {
        let Some(node) = service.node.get(key.name) else { continue };
        let Some(consequence) = node.strings().iter().find_map(|value| describe_service_key(key.name, value)) else {
            continue;
        };

        let path = format!("services.{}.{}", service.key, key.name);
        keys.push(DroppedKey { section: Section::Service, name: key.name, path, span: node.span, consequence });
    }

    keys
}

/// The consequence of dropping a value, or `None` if it is harmless.
fn describe_service_key(name: &str, value: &str) -> Option<String> {
    let names_other_container = value.starts_with("service:") || value.starts_with("container:");
    let value = printable(value);

    match name {
        _ if value.is_empty() => None,
        "network_mode" if names_other_container => Some(format!(
            "its traffic would leave directly instead of through `{value}`, and they would not share `localhost`"
        )),
        "network_mode" if !matches!(value.as_str(), "host" | "none" | "bridge" | "default") => {
            Some(format!("it would not reach the containers in the network `{value}`"))
        }
        "ipc" if names_other_container => Some(format!("it would not share memory with `{value}`")),
        "pid" if names_other_container => Some(format!("it would not see the processes of `{value}`")),
        "runtime" if !ORDINARY_RUNTIMES.contains(&value.as_str()) => {
            Some(format!("it would run without the isolation of `{value}`"))
        }
        "volumes_from" => {
            Some(format!("it would not see the volumes of `{value}`, unless both services list them under `volumes`"))
        }
        "external_links" => Some(format!("it would not reach `{value}`, which is outside the project")),
        _ => None,
    }
}

/// The harmful uses in a service's mounts: a mounted image, or a volume whose driver or options were not converted.
fn find_mount_keys(service: &Entry, mounts: &Mounts<'_>, report: &Report) -> Vec<DroppedKey> {
    let Some(Value::List(items)) = service.node.get("volumes").map(|node| &node.value) else { return Vec::new() };

    let mut keys = Vec::new();
    let mut volumes: SortedSet<String> = SortedSet::new();
    for mount in items {
        if mount.get_string("type").as_deref() == Some("image") {
            keys.push(DroppedKey {
                section: Section::Mount,
                name: "image",
                path: format!("services.{}.volumes", service.key),
                span: mount.span,
                consequence: "the files of the mounted image would be missing".to_owned(),
            });
        } else if let Some(text) = mount.text() {
            // The short syntax is `SOURCE:TARGET`.
            volumes.extend(text.split_once(&[':']).map(|(source, _)| source));
        } else {
            volumes.extend(mount.get_string("source"));
        }
    }

    // The options of an NFS volume are converted. Any other volume is reported once, for the first key that is dropped.
    for volume in volumes.iter().filter(|volume| !mounts.nfs_volumes.contains_key(*volume)) {
        let key = ["driver", "driver_opts"].into_iter().find_map(|name| find_volume_key(volume, name, report));
        keys.extend(key);
    }

    keys
}

/// The key `name` of a top-level volume, if the conversion has warned that it is dropped.
fn find_volume_key(volume: &str, name: &'static str, report: &Report) -> Option<DroppedKey> {
    let path = format!("volumes.{volume}.{name}");
    let note = report.notes.iter().find(|note| note.key == path && note.severity == NoteSeverity::ToDo)?;

    let consequence = format!("{VOLUME_CONSEQUENCE} ({})", note.text);
    Some(DroppedKey { section: Section::Volume, name, path, span: note.span, consequence })
}

/// The harmful uses in a service's networks. The `proxy_networks` are harmless, because Orca's proxy replaces them.
fn find_network_keys(service: &Entry, networks: Networks<'_>, proxy_networks: &SortedSet<&str>) -> Vec<DroppedKey> {
    let mut keys = Vec::new();
    for network in memberships(&service.node) {
        let Some(node) = networks.declaration(network) else { continue };
        let shown_name = printable(network);

        let (name, consequence) = if matches!(node.get_string("driver").as_deref(), Some("macvlan" | "ipvlan")) {
            ("driver", format!("it would have no address of its own on the physical network of `{shown_name}`"))
        } else if is_enabled(node, "external") && !proxy_networks.contains(network) {
            let remark = Section::Network.key("external").map_or("", |key| key.remark);
            ("external", format!("it would not reach the other containers in `{shown_name}` ({remark})"))
        } else {
            continue;
        };

        let path = format!("networks.{network}.{name}");
        keys.push(DroppedKey { section: Section::Network, name, path, span: node.span, consequence });
    }

    keys
}

/// The declared networks whose name or members show that they connect services to a reverse proxy.
fn find_proxy_networks<'a>(services: &[&'a Entry], networks: Networks<'_>) -> SortedSet<&'a str> {
    let mut proxy_networks = SortedSet::new();
    for &service in services {
        for network in memberships(&service.node) {
            let Some(node) = networks.declaration(network) else { continue };
            // The network's name in Docker may differ from its key in the file.
            let docker_name = node.get_string("name").or_else(|| node.get("external")?.get_string("name"));

            if is_proxy_network_name(network)
                || docker_name.is_some_and(|name| is_proxy_network_name(&name))
                || uses_reverse_proxy(&service.node, network)
            {
                proxy_networks.insert(network);
            }
        }
    }

    proxy_networks
}

fn is_proxy_network_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    PROXY_NAMES.iter().any(|proxy| name.contains(proxy))
        || name.split(['-', '_', '.']).any(|word| PROXY_NETWORK_WORDS.contains(&word))
}

/// Whether a service is a reverse proxy that discovers containers, or has routes for one in this network.
fn uses_reverse_proxy(service: &Node, network: &str) -> bool {
    let labels = service.get("labels").or_else(|| service.get("deploy")?.get("labels"));
    if let Some(proxy_network) = labels.and_then(|labels| labels.get_string("traefik.docker.network")) {
        return proxy_network == network;
    }

    let mut label_names = labels.and_then(Node::map).unwrap_or_default().iter().map(|entry| entry.key.as_str());
    let image = service.get_string("image").unwrap_or_default();

    let has_proxy_labels = label_names.any(|name| PROXY_NAMES.iter().any(|proxy| name.starts_with(proxy)));
    // nginx-proxy reads a container's route from this variable.
    let has_virtual_host =
        service.get("environment").is_some_and(|environment| environment.get("VIRTUAL_HOST").is_some());
    let is_proxy = ["traefik", "nginx-proxy", "caddy-docker-proxy"].iter().any(|proxy| image.contains(proxy));

    has_proxy_labels || has_virtual_host || is_proxy
}
