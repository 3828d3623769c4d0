//! Compose's merge rules for override files and `extends`.

use crate::problem::SourceSpan;
use crate::yaml::{Entry, Node, Tag, Text, Value};

/// Service keys that accept a list or a mapping. They are normalized to mappings and merged by name.
const ASSIGNMENT_KEYS: [&str; 6] = ["environment", "labels", "annotations", "sysctls", "args", "extra_hosts"];
/// Service keys that accept a list of names or a mapping. They are also normalized to mappings.
const NAME_LIST_KEYS: [&str; 2] = ["depends_on", "networks"];
/// Keys that accept a string or a list.
const STRING_OR_LIST_KEYS: [&str; 6] = ["env_file", "tmpfs", "dns", "dns_search", "dns_opt", "label_file"];
/// Lists that are replaced instead of merged, because a partial command is meaningless.
const REPLACED_LIST_KEYS: [&str; 3] = ["command", "entrypoint", "test"];

/// Brings a service into the form in which it can be merged.
pub fn normalize_service(service: &mut Node) {
    let Value::Map(entries) = &mut service.value else { return };
    for Entry { key, node, .. } in entries {
        let span = node.span;
        let name = key.as_str();
        if ASSIGNMENT_KEYS.contains(&name) && matches!(node.value, Value::List(_)) {
            let separators: &[char] = if name == "extra_hosts" { &['=', ':'] } else { &['='] };
            node.value = list_to_mapping(std::mem::replace(&mut node.value, Value::Null), separators);
        } else if NAME_LIST_KEYS.contains(&name) && matches!(node.value, Value::List(_)) {
            node.value = list_to_mapping(std::mem::replace(&mut node.value, Value::Null), &[]);
        } else if STRING_OR_LIST_KEYS.contains(&name) && matches!(node.value, Value::Text(_) | Value::Map(_)) {
            let value = std::mem::replace(&mut node.value, Value::Null);
            node.value = Value::List(vec![Node::new(span, value)]);
        } else if name == "build" && matches!(node.value, Value::Text(_)) {
            let context = Node::new(span, std::mem::replace(&mut node.value, Value::Null));
            node.value = Value::Map(vec![Entry { key: "context".to_owned(), key_span: span, node: context }]);
        } else if name == "build" {
            normalize_service(node);
        }
    }
}

/// Converts `[A=1, B]` to a mapping. Non-string values are kept and rejected later.
fn list_to_mapping(list: Value, separators: &[char]) -> Value {
    let Value::List(items) = list else { return list };
    if !items.iter().all(|item| item.text().is_some()) {
        return Value::List(items);
    }

    let mut entries: Vec<Entry> = Vec::new();
    for item in items {
        let Some(text) = item.text() else { continue };
        let (key, value) = match text.split_once(separators) {
            Some((name, value)) => (name, Value::Text(value)),
            None => (text.expanded(), Value::Null),
        };
        let entry = Entry { key, key_span: item.span, node: Node::new(item.span, value) };
        match entries.iter_mut().find(|other| other.key == entry.key) {
            // As in a shell, the last assignment takes effect.
            Some(other) => *other = entry,
            None => entries.push(entry),
        }
    }

    Value::Map(entries)
}

/// Merges `overlay` into `base`. Both are values of `key`, which decides how lists are merged.
pub fn merge(base: Node, overlay: Node, key: &str) -> Node {
    if overlay.tag == Tag::Override {
        return Node { tag: Tag::None, ..overlay };
    }

    let span = overlay.span;
    let is_quoted = overlay.is_quoted;
    match (base.value, overlay.value) {
        (Value::Map(mut entries), Value::Map(additions)) => {
            for entry in additions {
                if entry.node.tag == Tag::Reset {
                    entries.retain(|existing| existing.key != entry.key);
                    continue;
                }
                match entries.iter().position(|existing| existing.key == entry.key) {
                    Some(index) => {
                        let existing = &mut entries[index];
                        let previous =
                            std::mem::replace(&mut existing.node, Node::new(SourceSpan::default(), Value::Null));
                        existing.key_span = entry.key_span;
                        existing.node = merge(previous, entry.node, &entry.key);
                    }
                    None => entries.push(entry),
                }
            }
            Node::new(span, Value::Map(entries))
        }
        (Value::List(mut items), Value::List(additions)) if !REPLACED_LIST_KEYS.contains(&key) => {
            for item in additions {
                match items.iter().position(|existing| replaces(&item, existing, key)) {
                    Some(index) => items[index] = item,
                    None => items.push(item),
                }
            }
            Node::new(span, Value::List(items))
        }
        (value @ (Value::Text(_) | Value::List(_) | Value::Map(_)), Value::Null) => {
            Node { is_quoted: base.is_quoted, ..Node::new(base.span, value) }
        }
        (_, value) => Node { is_quoted, ..Node::new(span, value) },
    }
}

/// Whether a list item of an override replaces an existing item, because it is equal or has the same target.
fn replaces(item: &Node, existing: &Node, key: &str) -> bool {
    existing.value == item.value
        || mount_target(existing, key).is_some_and(|path| Some(path) == mount_target(item, key))
}

/// The target of a list entry in the container, if targets must be unique.
fn mount_target(item: &Node, key: &str) -> Option<String> {
    match key {
        "volumes" => match &item.value {
            Value::Map(_) => item.get("target")?.text().map(Text::expanded),
            Value::Text(text) => {
                let text = text.expanded();
                let mut parts = text.split(':');
                let first = parts.next()?;
                Some(parts.next().unwrap_or(first).to_owned())
            }
            Value::Null | Value::List(_) => None,
        },
        "configs" | "secrets" => match &item.value {
            Value::Map(_) => item.get("target").or_else(|| item.get("source"))?.text().map(Text::expanded),
            Value::Text(text) => Some(text.expanded()),
            Value::Null | Value::List(_) => None,
        },
        _ => None,
    }
}

/// Removes the nodes tagged `!reset`, even if there was nothing to reset.
pub fn remove_resets(node: &mut Node) {
    match &mut node.value {
        Value::Map(entries) => {
            entries.retain(|entry| entry.node.tag != Tag::Reset);
            entries.iter_mut().for_each(|entry| remove_resets(&mut entry.node));
        }
        Value::List(items) => items.iter_mut().for_each(remove_resets),
        Value::Null | Value::Text(_) => {}
    }
}
