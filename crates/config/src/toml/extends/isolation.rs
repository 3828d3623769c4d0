//! Keeps a project apart from those of its bases, so that staging can neither receive the requests of production nor
//! change its data. Named volumes and service names belong to a project, so they need no rule.
//!
//! Domains and exposed ports are not inherited. Anything else that both projects would share has no safe replacement,
//! and is refused. The extending file then gives its own value, or repeats the inherited one to share it on purpose.

use std::fmt::Display;

use ::toml::de::{DeTable, DeValue};
use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::spec::host::{is_monitoring_mount, is_time_zone_mount};
use orca_model::spec::{ExposedPort, Host, Project, Route, Service, VolumeSource};
use orca_rules::check::{KeyPath, Kind};

use super::{merge, references};
use crate::toml::position::is_inherited;
use crate::toml::service::ServiceDraft;
use crate::toml::table::{Part, Report};
use crate::toml::tree::Value;

/// Removes the inherited keys that name the domains of the base. [`service::read`](crate::toml::service::read) removes
/// the exposed ports, because the default of `port` depends on them.
pub(super) fn remove_inherited_routes(service: &mut DeTable<'_>) {
    let remove = |service: &mut DeTable<'_>, name: &str| {
        if service.get_key_value(name).is_some_and(|(key, _)| is_inherited(&key.span())) {
            service.remove(name);
        }
    };

    remove(service, "domain");
    remove(service, "domains");
    // A custom certificate covers only the domains of the base.
    if service.get("tls").is_some_and(|tls| tls.get_ref().is_table()) {
        remove(service, "tls");
    }
    // Without a domain, the paths would apply to every host.
    if !service.contains_key("domain") && !service.contains_key("domains") {
        remove(service, "routes");
    }

    remove_inherited_entries(service, "port_routes", &|route| route.get_ref().get("domain").is_some());
    remove_inherited_entries(service, "redirects", &|redirect| {
        let from = redirect.get_ref().get("from").and_then(|from| from.get_ref().as_str());
        from.is_some_and(|from| !from.starts_with('/'))
    });
}

/// Removes the entries of an inherited list that name a domain, and the list if none remains.
fn remove_inherited_entries(service: &mut DeTable<'_>, key: &str, has_domain: &dyn Fn(&Value<'_>) -> bool) {
    let Some(value) = service.get_mut(key).filter(|value| is_inherited(&value.span())) else { return };
    let is_empty = match value.get_mut() {
        DeValue::Array(list) => {
            merge::retain(list, &|entry| !has_domain(entry));
            list.is_empty()
        }
        _ => has_domain(value),
    };
    if is_empty {
        service.remove(key);
    }
}

/// Reports what the project `name` would share with the project of a base.
pub(in crate::toml) fn check(report: &Report<'_>, name: &Label, drafts: &[ServiceDraft], base: &Project) {
    if *name == base.name {
        let message = format!("this file and its base both define the project `{name}`");
        let hint = format!("give this file its own name at the top, such as `project = \"{name}-staging\"`");
        let has_name = !report.locate(&KeyPath::of("project"), Part::Value).is_empty();
        let key = if has_name { "project" } else { super::KEY };
        return report.add(&KeyPath::of(key), Part::Value, Kind::Conflict, &message, Some(&hint));
    }

    check_claims(report, drafts, base);
    for draft in drafts {
        if let Some(original) = base.services.get(&draft.service.name) {
            check_host_resources(report, draft, original, &base.name);
        }
    }
    references::check(report, name, drafts, base);
}

/// The cluster refuses only an identical route, and only once the base is deployed.
fn check_claims(report: &Report<'_>, drafts: &[ServiceDraft], base: &Project) {
    let routes: SortedSet<&Route> = base.services.values().flat_map(|service| &service.routes).collect();
    let hosts: SortedSet<&Host> = routes.iter().map(|route| &route.host).filter(|host| **host != Host::Any).collect();
    let ports: SortedSet<&ExposedPort> = base.services.values().flat_map(|service| service.expose.keys()).collect();

    let refuse = |key_path: &KeyPath, claim: &dyn Display, hint| {
        let message = format!("`{claim}` belongs to the base project `{}`", base.name);
        report.add(key_path, Part::Value, Kind::Conflict, &message, Some(hint));
    };

    for draft in drafts {
        for (route, key_path) in &draft.routes {
            // A module receives all requests by default, and its `triggers` are inherited for their schedules.
            let is_implicit = *key_path == draft.key_path || report.is_inherited(key_path);
            if route.host == Host::Any && is_implicit && base.services.contains_key(&draft.service.name) {
                let name = &draft.service.name;
                let message = format!("`{name}` inherits no domain, and would receive the requests for every host");
                let hint = format!("give it a `domain` in the extending file, or add `omit = [\"{name}\"]` there");
                report.add(&draft.key_path, Part::Value, Kind::Conflict, &message, Some(&hint));
            } else if hosts.contains(&route.host) {
                let domain = draft.hosts.iter().find(|(host, _)| *host == route.host);
                refuse(domain.map_or(key_path, |(_, key_path)| key_path), &route.host, "use another domain");
            } else if routes.contains(route) {
                refuse(key_path, route, "add a `domain`, or use another path");
            }
        }

        for (port, key_path) in draft.exposed.iter().filter(|(port, _)| ports.contains(port)) {
            refuse(key_path, port, "expose another port of the nodes, as in \"15432:5432/tcp\"");
        }
    }
}

fn check_host_resources(report: &Report<'_>, draft: &ServiceDraft, original: &Service, base: &Label) {
    let service = &draft.service;
    let refuse_inherited = |key_path: &KeyPath, key: &str, resource: &str| {
        if report.is_inherited(key_path) {
            let name = &service.name;
            let message = format!("`{name}` would share {resource} with the base project `{base}`");
            let hint =
                format!("set `{key}` for `{name}` in the extending file, or add `omit = [\"{name}.{key}\"]` there");
            report.add(key_path, Part::Value, Kind::Conflict, &message, Some(&hint));
        }
    };

    let sources: Vec<&VolumeSource> = original.volumes.iter().map(|volume| &volume.source).collect();
    for (volume, key_path) in service.volumes.iter().zip(&draft.volumes) {
        // A read-only mount is refused too: it may have the data of the base, or the socket of its database.
        let (key, location) = match &volume.source {
            VolumeSource::Named(_) => continue,
            VolumeSource::Host(path) if is_time_zone_mount(path, volume.read_only) => continue,
            VolumeSource::Host(path) if is_monitoring_mount(path, volume.read_only) => continue,
            VolumeSource::Host(path) => ("host", path),
            VolumeSource::Nfs(export) => ("nfs", &export.address),
        };
        // A variable may have given it another value than in the base.
        if sources.contains(&&volume.source) {
            refuse_inherited(&key_path.key(key), "volume", &format!("`{location}`"));
        }
    }

    for (is_shared, key, resource) in [
        (service.host.network, "network", "the ports of the host"),
        (service.container.docker_socket.is_some(), "docker_socket", "the Docker socket"),
        (
            service.container.devices.iter().any(|device| original.container.devices.contains(device)),
            "devices",
            "a device",
        ),
    ] {
        if is_shared {
            refuse_inherited(&draft.key_path.key(key), key, resource);
        }
    }
}
