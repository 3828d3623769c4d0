//! `x-orca.acknowledge`: the unsupported keys without which a service may be deployed. Their warnings become notes.

use orca_config::toml::{Kind, suggestion};

use crate::keys::{KeySupport, Section};
use crate::overrides;
use crate::problem::printable;
use crate::reader::{NoteSeverity, Report};
use crate::yaml::{Entry, Node, Value};

const KEY: &str = "acknowledge";

/// Whether the service lists a key, by its name or by a path such as `volumes.data.driver`.
pub fn is_acknowledged(service: &Node, name: &str) -> bool {
    listed_keys(service).iter().any(|path| last_segment(path) == name)
}

/// The next step for a key that a service has not acknowledged.
pub fn hint(name: &str) -> String {
    format!("to accept this, add `{}: {{{KEY}: [{name}]}}` to the service", overrides::BLOCK)
}

/// Validates a service's list, and silences the warnings about its keys. Top-level keys belong to every service.
pub fn apply(service: &Entry, report: &mut Report) {
    let Some(list) = overrides::get(&service.node, KEY) else { return };
    let is_valid = match &list.value {
        Value::List(items) => items.iter().all(|item| item.text().is_some()),
        Value::Null | Value::Text(_) => true,
        Value::Map(_) => false,
    };
    if !is_valid {
        return report.expected(list, "a list of Compose keys, such as `[network_mode]`");
    }

    let prefix = format!("services.{}.", service.key);
    for path in list.strings() {
        let name = last_segment(&path);
        let keys: Vec<_> = Section::ALL.iter().filter_map(|section| section.key(name)).collect();
        if keys.is_empty() {
            let known_names = Section::ALL.iter().flat_map(|section| section.keys()).map(|key| key.name);
            let message = format!("`{}` is not a Compose key", printable(&path));
            report.error(list.span, Kind::UnknownKey, message, suggestion(name, known_names).as_deref());
        }
        if keys.iter().all(|key| key.support != KeySupport::Absent) {
            continue;
        }

        for note in &mut report.notes {
            let is_in_scope = note.key.starts_with(&prefix) || !note.key.starts_with("services.");
            if is_in_scope && note.severity == NoteSeverity::ToDo && last_segment(&note.key) == name {
                note.severity = NoteSeverity::Changed;
            }
        }
    }
}

fn listed_keys(service: &Node) -> Vec<String> {
    overrides::get(service, KEY).map(Node::strings).unwrap_or_default()
}

fn last_segment(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}
