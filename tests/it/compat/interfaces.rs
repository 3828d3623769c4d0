//! The command line and HTTP API of the previous release.

use orca_model::collections::SortedSet;
use serde_json::Value;

use super::compare::walk;
use super::release::PREVIOUS_RELEASE;
use crate::support::{Node, NodeSetup};

/// Adds the subcommands, flags, arguments, defaults and exit codes in the help of `command` and its subcommands.
fn read_help(node: &Node, command: &[&str], lines: &mut SortedSet<String>) {
    let name = [&["orca"], command].concat().join(" ");
    let help = node.orca(&[&["help"], command].concat()).assert_success().stdout;
    lines.insert(name.clone());

    let mut section = "";
    let mut items: Vec<(&str, String)> = Vec::new();
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim_start();
        match line.len() - text.len() {
            0 => section = line,
            1..=6 => items.push((section, text.to_owned())),
            // A description, or its continuation.
            _ => items.iter_mut().rev().take(1).for_each(|(_, item)| *item += &format!("  {text}")),
        }
    }

    let mut position = 0;
    for (section, item) in &items {
        let term = item.split("  ").next().unwrap();
        let subject = match *section {
            heading if heading.ends_with("Commands:") => {
                read_help(node, &[command, &[term]].concat(), lines);
                continue;
            }
            "Environment:" => format!("{name} ${term}"),
            "Exit codes:" => format!("{name} exits {}", term.split(' ').next().unwrap()),
            "Arguments:" => {
                position += 1;
                format!("{name} argument {position}")
            }
            // The placeholder of a value is only documentation.
            _ if term.starts_with('-') => match term.split_once(" <") {
                Some((flag, _)) => format!("{name} {flag} VALUE"),
                None => format!("{name} {term}"),
            },
            _ => continue,
        };

        // A flag may gain a short form.
        if let Some((_, long)) = subject.split_once(", ") {
            lines.insert(format!("{name} {long}"));
        }

        // A default of several words is a description.
        let default = annotation(item, "[default:").filter(|default| !default.contains(' '));
        lines.extend(default.map(|default| format!("{subject} defaults to {default}")));

        let listed = item.split("  - ").skip(1).filter_map(|value| value.split([':', ' ']).next());
        let values = annotation(item, "values:").into_iter().flat_map(|values| values.split(',')).chain(listed);
        lines.extend(values.map(|value| format!("{subject} accepts {}", value.trim())));
        lines.insert(subject);
    }
}

/// The text between `label` and the next `]`, as in `[default: 30]`.
fn annotation<'a>(item: &'a str, label: &str) -> Option<&'a str> {
    Some(item.split_once(label)?.1.split_once(']')?.0.trim())
}

#[test]
fn every_released_command_and_flag_exists() {
    let mut lines = SortedSet::new();
    read_help(&Node::prepare(NodeSetup::default()), &[], &mut lines);
    PREVIOUS_RELEASE.check_lines("command-line.txt", &lines);
}

#[test]
fn the_openapi_document_has_every_released_route_and_field() {
    let document = Node::start().api("GET", "/api/v1/openapi.json", "").json();
    let mut lines = SortedSet::new();
    for part in ["paths", "components"] {
        walk(part, &document[part], &[], &mut |path, value| {
            let is_prose = value.is_string() && (path.ends_with(".description") || path.ends_with(".summary"));
            if !is_prose && !matches!(value, Value::Object(_) | Value::Array(_)) {
                lines.insert(format!("{path} = {value}"));
            }
        });
    }

    PREVIOUS_RELEASE.check_lines("openapi.txt.zst", &lines);
}
