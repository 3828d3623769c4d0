//! Collects the additional names at which Compose resolves a service: network aliases, `container_name`, `hostname`,
//! and the aliases in other services' `links`.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::spec::DottedAlias;

use crate::problem::{SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};
use crate::yaml::{Entry, Node, Value};

/// A name that the Compose file declares for a service.
struct DeclaredAlias {
    service: String,
    name: String,
    /// The path of the key that declares the name.
    key: String,
    span: SourceSpan,
}

/// The reason that a name cannot be an alias.
struct InvalidAlias(String);

impl DeclaredAlias {
    fn new(service: &str, name: &str, key: String, span: SourceSpan) -> DeclaredAlias {
        DeclaredAlias { service: service.to_owned(), name: name.to_ascii_lowercase(), key, span }
    }
}

/// The aliases of each service. A name that is invalid or taken is reported and omitted.
pub fn aliases(services: &[&Entry], jobs: &SortedSet<String>, report: &mut Report) -> SortedMap<String, Vec<String>> {
    let mut owners: SortedMap<String, String> = services
        .iter()
        .filter_map(|entry| {
            Some((Label::new(&crate::label(&entry.key)).ok()?.hyphenated().to_owned(), entry.key.clone()))
        })
        .collect();

    let mut aliases: SortedMap<String, Vec<String>> = SortedMap::new();
    for DeclaredAlias { service, name, key, span } in declared_aliases(services) {
        let reason = match normalize(&name, &key) {
            Ok(alias) if owners.get(&alias) == Some(&service) => continue,
            _ if jobs.contains(&service) => {
                report.note(NoteSeverity::NotNeeded, &key, span, "no service connects to a job");
                continue;
            }
            Ok(alias) if owners.contains_key(&alias) => "the name is already in use".to_owned(),
            Ok(alias) => {
                owners.insert(alias, service.clone());
                aliases.entry(service).or_default().push(name);
                continue;
            }
            Err(InvalidAlias(reason)) => reason,
        };
        let text =
            format!("the alias `{}` is omitted: {reason}; use `{}` instead", printable(&name), crate::label(&service));
        let is_public_name = key.ends_with(".hostname") && name.contains('.');
        report.note(if is_public_name { NoteSeverity::Changed } else { NoteSeverity::ToDo }, &key, span, text);
    }

    aliases
}

fn declared_aliases(services: &[&Entry]) -> Vec<DeclaredAlias> {
    let mut declared = Vec::new();
    for Entry { key: service, node, .. } in services {
        let path = |key: &str| format!("services.{service}.{key}");

        // The service is renamed, but others still connect to it by this name.
        if DottedAlias::new(&service.to_ascii_lowercase()).is_ok() {
            declared.push(DeclaredAlias::new(service, service, format!("services.{service}"), node.span));
        }
        for network in node.get("networks").and_then(Node::map).unwrap_or_default() {
            for (name, span) in non_empty_strings(network.node.get("aliases")) {
                declared.push(DeclaredAlias::new(
                    service,
                    &name,
                    path(&format!("networks.{}.aliases", network.key)),
                    span,
                ));
            }
        }

        for key in ["container_name", "hostname"] {
            for (name, span) in non_empty_strings(node.get(key)) {
                declared.push(DeclaredAlias::new(service, &name, path(key), span));
            }
        }

        for (link, span) in non_empty_strings(node.get("links")) {
            if let Some((target, name)) = link.split_once(':') {
                declared.push(DeclaredAlias::new(target, name, path("links"), span));
            }
        }
    }

    declared
}

/// The form in which aliases are compared, or the reason why the name is not an alias.
fn normalize(name: &str, key: &str) -> Result<String, InvalidAlias> {
    // A `hostname` with a dot is usually the service's public domain, which must keep resolving to the proxy.
    if name.contains('.') && !key.ends_with(".hostname") {
        return DottedAlias::new(name).map(|alias| alias.to_string()).map_err(|error| InvalidAlias(error.to_string()));
    }

    Label::new(name).map(|alias| alias.hyphenated().to_owned()).map_err(|error| InvalidAlias(error.to_string()))
}

/// The non-empty strings of a list, or a single one.
fn non_empty_strings(node: Option<&Node>) -> Vec<(String, SourceSpan)> {
    let items = match node {
        Some(Node { value: Value::List(items), .. }) => items.as_slice(),
        Some(node) => std::slice::from_ref(node),
        None => &[],
    };
    items
        .iter()
        .filter_map(|item| Some((item.text()?.expanded(), item.span)))
        .filter(|(text, _)| !text.is_empty())
        .collect()
}
