//! The `x-orca` block of a service. Its keys are those of service.toml, and they replace what the conversion produces.
//! The reader of service.toml validates them.

use orca_config::toml::Kind;

use crate::reader::Report;
use crate::secret::Secrets;
use crate::write::{Item, Line, Table};
use crate::yaml::{Entry, Node, Part, Text, Value};

pub const BLOCK: &str = "x-orca";

/// The keys that control the conversion and do not exist in service.toml.
const CONVERSION_KEYS: [&str; 4] = ["acknowledge", "job", "mounts", "publish"];
/// The arrays of tables whose elements are identified by their `path`.
const MOUNT_KEYS: [&str; 2] = ["file", "volume"];
/// The keys of a probe that select its kind.
const PROBE_KINDS: [&str; 4] = ["exec", "grpc", "path", "tcp"];
/// Each key, with the converted keys that cannot be used together with it.
const EXCLUSIONS: [(&str, &[&str]); 7] = [
    ("autoscale", &["replicas"]),
    ("build", &["image"]),
    ("domain", &["domains"]),
    ("domains", &["domain"]),
    ("health", &["liveness", "readiness"]),
    ("image", &["build"]),
    ("module", &["build", "image"]),
];
/// The keys whose values are strings, even if they look like numbers or flags.
const STRING_KEYS: [&str; 17] = [
    "args",
    "before",
    "check",
    "command",
    "content",
    "entrypoint",
    "env",
    "exec",
    "headers",
    "labels",
    "mode",
    "name",
    "node",
    "owner",
    "password",
    "sysctls",
    "user",
];

/// The value of a key in the block of this service.
pub fn get<'a>(service: &'a Node, key: &str) -> Option<&'a Node> {
    service.get(BLOCK)?.get(key)
}

/// Applies the block of `service` to its converted table. A key without a value removes the converted one.
pub fn apply(service: &Node, name: &str, table: &mut Table, secrets: &mut Secrets, report: &mut Report) {
    let Some(block) = service.get(BLOCK).filter(|block| block.value != Value::Null) else { return };
    let Some(entries) = block.map() else { return report.expected(block, "a mapping") };

    for Entry { key, key_span, node } in entries.iter().filter(|entry| !CONVERSION_KEYS.contains(&entry.key.as_str())) {
        if key == "name" {
            let hint = "rename the service under `services`";
            report.error(*key_span, Kind::Conflict, "`x-orca` cannot change the name of a service", Some(hint));
            continue;
        }
        let Some(item) = convert_value(node, STRING_KEYS.contains(&key.as_str()), name, secrets) else {
            table.retain(|existing| existing != key);
            continue;
        };

        for (_, excluded) in EXCLUSIONS.iter().filter(|(excluding, _)| excluding == key) {
            table.retain(|existing| !excluded.contains(&existing) || block.get(existing).is_some());
        }
        match MOUNT_KEYS.iter().find(|mount_key| *mount_key == key) {
            Some(mount_key) => merge_mounts(table, mount_key, item),
            None => merge_key(table, key, item),
        }
    }
}

/// Returns `None` for a null value.
fn convert_value(node: &Node, is_string: bool, service: &str, secrets: &mut Secrets) -> Option<Item> {
    Some(match &node.value {
        Value::Null => return None,
        Value::Text(text) => {
            let rendered = render_text(text, service, secrets);
            if is_string || node.is_quoted { Item::Text(rendered) } else { parse_scalar(rendered) }
        }
        Value::List(items) => {
            Item::List(items.iter().filter_map(|item| convert_value(item, is_string, service, secrets)).collect())
        }
        Value::Map(entries) => {
            let entries = entries.iter().filter_map(|Entry { key, node, .. }| {
                let is_string = is_string || STRING_KEYS.contains(&key.as_str());
                Some((key.clone(), convert_value(node, is_string, service, secrets)?))
            });
            Item::Table(entries.collect())
        }
    })
}

/// Secret variables become references. Literal text stays as it is, so `$${secrets.NAME}` is a reference too.
fn render_text(text: &Text, service: &str, secrets: &mut Secrets) -> String {
    let parts = text.parts.iter().map(|part| match part {
        Part::Literal(literal) => literal.clone(),
        Part::Variable { .. } => secrets.convert_argument(&Text { parts: vec![part.clone()] }, service),
    });
    parts.collect()
}

fn parse_scalar(text: String) -> Item {
    let is_decimal = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if let Ok(flag) = text.parse() {
        Item::Bool(flag)
    } else if let Some(integer) = text.parse().ok().filter(|_| is_decimal) {
        Item::Integer(integer)
    } else if let Some(number) = text.parse().ok().filter(|_| is_decimal) {
        Item::Number(number)
    } else {
        Item::Text(text)
    }
}

/// Merges a mapping into the converted one, and replaces any other value.
fn merge_key(table: &mut Table, key: &str, item: Item) {
    let item = match item {
        Item::Table(additions) => {
            let mut entries = converted_entries(table, key);
            let is_probe = matches!(key, "liveness" | "readiness");
            if is_probe && additions.iter().any(|(name, _)| PROBE_KINDS.contains(&name.as_str())) {
                entries.retain(|(name, _)| !PROBE_KINDS.contains(&name.as_str()));
            }
            entries.retain(|(name, _)| additions.iter().all(|(added, _)| added != name));
            entries.extend(additions);
            Item::Table(entries)
        }
        other => other,
    };

    table.retain(|existing| existing != key);
    table.set(key, item);
}

/// The entries of a converted table, which is inline or a subtable.
fn converted_entries(table: &Table, key: &str) -> Vec<(String, Item)> {
    if let Some((_, _, subtable)) = table.tables.iter().find(|(name, ..)| *name == key) {
        return subtable.lines.iter().map(|line| (line.key.clone(), line.item.clone())).collect();
    }
    match table.lines.iter().find(|line| line.key == key).map(|line| &line.item) {
        Some(Item::Table(entries)) => entries.clone(),
        // `build = "./api"` is short for a table with `path`.
        Some(path @ Item::Text(_)) if key == "build" => vec![("path".to_owned(), path.clone())],
        _ => Vec::new(),
    }
}

/// Adds each mount, or merges it into the converted one that has its `path`.
fn merge_mounts(table: &mut Table, key: &'static str, item: Item) {
    let mounts = match item {
        Item::List(items) => items,
        other => vec![other],
    };

    for mount in mounts {
        let Item::Table(entries) = mount else {
            // The reader of service.toml reports the wrong type.
            return merge_key(table, key, mount);
        };
        let path = entries.iter().find(|(name, _)| name == "path").map(|(_, path)| path);
        let has_path = |mount: &Table| mount.lines.iter().any(|line| line.key == "path" && Some(&line.item) == path);
        let position = table.tables.iter().position(|(name, _, mount)| *name == key && has_path(mount));
        let position = position.unwrap_or_else(|| {
            table.tables.push((key, true, Table::default()));
            table.tables.len() - 1
        });

        let lines = &mut table.tables[position].2.lines;
        if entries.iter().any(|(name, _)| is_mount_source(name)) {
            lines.retain(|line| !is_mount_source(&line.key));
        }
        lines.retain(|line| entries.iter().all(|(name, _)| *name != line.key));
        lines.extend(entries.into_iter().map(|(key, item)| Line { key, item, comment: None }));
    }
}

fn is_mount_source(key: &str) -> bool {
    matches!(key, "content" | "host" | "name" | "nfs" | "source")
}
