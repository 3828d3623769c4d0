//! Refuses inherited addresses that lead out of the project: to a service or a domain of the base, or to a database
//! that the base uses too. A release command in staging would otherwise migrate the database of production.
//!
//! A plain name such as `db` resolves within the caller's project, so it is always safe.

use std::net::Ipv4Addr;

use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::spec::{Host, Project, Service};
use orca_rules::check::{KeyPath, Kind};
use orca_rules::database::{self, is_host_character};

use crate::toml::service::ServiceDraft;
use crate::toml::table::{Part, Report};

/// The search domain of containers.
const INTERNAL_DOMAIN: &str = ".orca.internal";

/// A value of a service that may contain an address.
struct Text {
    /// Relative to the table of the service.
    key_path: KeyPath,
    /// The key as a message shows it.
    name: String,
    /// A variable has the form `NAME=value`, because its name may identify the host of a database.
    text: String,
}

pub(super) fn check(report: &Report<'_>, project: &Label, drafts: &[ServiceDraft], base: &Project) {
    let own_hosts: SortedSet<String> =
        drafts.iter().flat_map(|draft| internal_hosts(&draft.service, project)).collect();
    let base_hosts: SortedSet<String> = base
        .services
        .values()
        .flat_map(|service| internal_hosts(service, &base.name).into_iter().chain(domains(service)))
        .filter(|host| host.contains('.') && !own_hosts.contains(host))
        .collect();

    for draft in drafts {
        let Some(original) = base.services.get(&draft.service.name) else { continue };
        let service = &draft.service.name;
        let refuse = |key_path: &KeyPath, name: &str, target: String| {
            let message = format!("`{name}` of `{service}` refers to {target} the base project `{}`", base.name);
            let hint =
                format!("set `{name}` for `{service}` in the extending file; repeat the value there to share it");
            report.add(key_path, Part::Value, Kind::Conflict, &message, Some(&hint));
        };

        let auth_path = draft.key_path.key("forward_auth").key("service");
        let auth = draft.service.edge.forward_auth.as_ref();
        if auth.is_some_and(|auth| auth.project.as_ref() == Some(&base.name)) && report.is_inherited(&auth_path) {
            refuse(&auth_path, "forward_auth.service", "a service of".to_owned());
        }

        // A text that a variable has changed may name another database on the same server.
        let original_texts: SortedSet<String> = texts(original).into_iter().map(|text| text.text).collect();
        for Text { key_path, name, text } in texts(&draft.service) {
            let key_path = locate(report, draft, &key_path);
            if !report.is_inherited(&key_path) {
                continue;
            }

            if let Some(host) = find_host(&text, &base_hosts) {
                refuse(&key_path, &name, format!("`{host}`, an address of"));
            } else if original_texts.contains(&text)
                && let Some(host) = database::hosts(&text).into_iter().find(|host| is_external(host, &own_hosts))
            {
                refuse(&key_path, &name, format!("`{host}`, a database of"));
            }
        }
    }
}

/// The names of a service inside the cluster, normalized for comparison.
fn internal_hosts(service: &Service, project: &Label) -> Vec<String> {
    let qualified = service.aliases.iter().chain([&service.name]).map(|name| format!("{name}.{project}"));
    qualified.chain(service.dotted_aliases.iter().map(ToString::to_string)).map(|host| normalize(&host)).collect()
}

fn domains(service: &Service) -> impl Iterator<Item = String> {
    service.routes.iter().filter_map(|route| match &route.host {
        Host::Exact(host) => Some(normalize(host)),
        Host::Wildcard(_) | Host::Any => None,
    })
}

fn normalize(host: &str) -> String {
    host.to_ascii_lowercase().trim_end_matches('.').trim_end_matches(INTERNAL_DOMAIN).replace('_', "-")
}

fn texts(service: &Service) -> Vec<Text> {
    let mut texts = Vec::new();
    let mut add = |key_path: KeyPath, name: &str, text| texts.push(Text { key_path, name: name.to_owned(), text });

    for (name, value) in &service.env {
        add(KeyPath::of("env").key(name.clone()), &format!("env.{name}"), format!("{name}={value}"));
    }
    for (name, value) in service.build.iter().flat_map(|build| &build.args) {
        let key_path = KeyPath::of("build").key("args").key(name.clone());
        add(key_path, &format!("build.args.{name}"), format!("{name}={value}"));
    }
    for (index, file) in service.container.files.iter().enumerate() {
        add(KeyPath::of("file").index(index), "file", file.content.clone());
    }

    add(KeyPath::of("command"), "command", service.command.join(" "));
    if let Some(entrypoint) = &service.container.entrypoint {
        add(KeyPath::of("entrypoint"), "entrypoint", entrypoint.join(" "));
    }
    if let Some(release) = &service.release {
        add(KeyPath::of("release").key("command"), "release.command", release.command.join(" "));
    }
    texts
}

/// The key path of a text in the file. A variable that is not in the table `env` comes from `env_file`.
pub(super) fn locate(report: &Report<'_>, draft: &ServiceDraft, key_path: &KeyPath) -> KeyPath {
    let key_path = draft.key_path.join(key_path);
    let env = draft.key_path.key("env");
    let is_from_file =
        env.overlaps(&key_path) && report.locate(&key_path, Part::Value) == report.locate(&env, Part::Value);
    if is_from_file { draft.key_path.key("env_file") } else { key_path }
}

/// The first word of a text that is one of these hosts, except in a path or an email address.
fn find_host(text: &str, hosts: &SortedSet<String>) -> Option<String> {
    for token in text.split_whitespace() {
        // In a URL, a colon precedes the `@`.
        let first_colon = token.find(':').unwrap_or(token.len());
        let mut start = 0;
        for part in token.split_inclusive(|c| !is_host_character(c)) {
            let before = &token[..start];
            let is_mailbox = before.ends_with('@') && start <= first_colon;
            let is_path = before.ends_with('/') && !before.ends_with("//");
            let word = part.trim_end_matches(|c| !is_host_character(c));
            if !is_mailbox && !is_path && hosts.contains(&normalize(word)) {
                return Some(word.to_owned());
            }
            start += part.len();
        }
    }
    None
}

/// A host in a secret is not external, because each project has its own secrets.
fn is_external(host: &str, own_hosts: &SortedSet<String>) -> bool {
    let host = normalize(host);
    let is_local = host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback() || address.is_unspecified());
    host.contains('.') && host.chars().all(is_host_character) && !is_local && !own_hosts.contains(&host)
}
