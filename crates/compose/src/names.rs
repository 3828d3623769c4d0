//! Collects the additional names at which Compose resolves a service: network aliases, `container_name`, `hostname`,
//! and the aliases in other services' `links`.

use std::collections::{BTreeMap, BTreeSet};

use orca_model::id::Label;
use orca_model::spec::DottedAlias;

use crate::problem::{SourceSpan, printable};
use crate::reader::{Report, Weight};
use crate::yaml::{Entry, Node, Value};

/// The aliases of each service. A name that is invalid or taken is reported and omitted.
pub fn aliases(services: &[&Entry], jobs: &BTreeSet<String>, report: &mut Report) -> BTreeMap<String, Vec<String>> {
    // Each with its service, its key and its position.
    let mut wanted: Vec<(String, String, String, SourceSpan)> = Vec::new();
    for Entry { key: service, node, .. } in services {
        let mut want = |owner: &str, name: &str, key: &str, at| {
            wanted.push((owner.to_owned(), name.to_ascii_lowercase(), format!("services.{service}.{key}"), at));
        };
        for network in node.get("networks").and_then(Node::map).unwrap_or_default() {
            for (name, at) in texts(network.node.get("aliases")) {
                want(service, &name, &format!("networks.{}.aliases", network.key), at);
            }
        }
        for key in ["container_name", "hostname"] {
            for (name, at) in texts(node.get(key)) {
                want(service, &name, key, at);
            }
        }
        for (link, at) in texts(node.get("links")) {
            if let Some((target, name)) = link.split_once(':') {
                want(target, name, "links", at);
            }
        }
    }
    let mut owners: BTreeMap<String, String> = services
        .iter()
        .filter_map(|it| Some((Label::new(&crate::label(&it.key)).ok()?.hyphenated().to_owned(), it.key.clone())))
        .collect();
    let mut aliases: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (service, name, key, at) in wanted {
        let reason = match normalize(&name, &key) {
            Ok(alias) if owners.get(&alias) == Some(&service) => continue,
            _ if jobs.contains(&service) => {
                report.note(Weight::NotNeeded, &key, at, "no service connects to a job");
                continue;
            }
            Ok(alias) if owners.contains_key(&alias) => "the name is already in use".to_owned(),
            Ok(alias) => {
                owners.insert(alias, service.clone());
                aliases.entry(service).or_default().push(name);
                continue;
            }
            Err(reason) => reason,
        };
        let text =
            format!("the alias `{}` is omitted: {reason}; use `{}` instead", printable(&name), crate::label(&service));
        report.note(Weight::ToDo, &key, at, text);
    }
    aliases
}

/// The form in which aliases are compared, or the reason why the name is not an alias.
fn normalize(name: &str, key: &str) -> Result<String, String> {
    // A `hostname` with a dot is usually the service's public domain, which must keep resolving to the proxy.
    if name.contains('.') && !key.ends_with(".hostname") {
        return DottedAlias::new(name).map(|alias| alias.to_string()).map_err(|error| error.to_string());
    }

    Label::new(name).map(|alias| alias.hyphenated().to_owned()).map_err(|error| error.to_string())
}

/// The non-empty strings of a list, or a single one.
fn texts(node: Option<&Node>) -> Vec<(String, SourceSpan)> {
    let items = match node {
        Some(Node { value: Value::List(items), .. }) => items.as_slice(),
        Some(node) => std::slice::from_ref(node),
        None => &[],
    };
    items.iter().filter_map(|item| Some((item.text()?.flat(), item.at))).filter(|(text, _)| !text.is_empty()).collect()
}
