//! Formats service.toml: short values inline, keys in the order of docs/reference/service.toml, and a comment above each value
//! that the user may want to change.

use std::fmt::{self, Write as _};

use orca_config::toml::quoted;
use orca_model::collections::StableSort as _;
use toml_writer::{ToTomlKey as _, ToTomlValue as _, TomlKeyBuilder, TomlStringBuilder};

/// The maximum line width. Longer lines are wrapped.
const WIDTH_MAX: usize = 120;
/// The maximum number of entries in an inline table.
const INLINE_MAX: usize = 5;

#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    Text(String),
    Integer(u64),
    Number(f64),
    Bool(bool),
    List(Vec<Item>),
    Table(Vec<(String, Item)>),
}

impl Item {
    pub fn text(text: impl Into<String>) -> Item {
        Item::Text(text.into())
    }

    pub fn texts<T: Into<String>>(texts: impl IntoIterator<Item = T>) -> Item {
        Item::List(texts.into_iter().map(Item::text).collect())
    }
}

impl fmt::Display for Item {
    /// Formats the item on one line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::Text(text) => f.write_str(&quoted(text)),
            Item::Integer(number) => write!(f, "{number}"),
            // Keep the decimal point, so that the value stays a float.
            Item::Number(number) => write!(f, "{number:?}"),
            Item::Bool(value) => write!(f, "{value}"),
            Item::List(items) => {
                f.write_char('[')?;
                for (index, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", if index == 0 { "" } else { ", " })?;
                }
                f.write_char(']')
            }
            Item::Table(entries) if entries.is_empty() => f.write_str("{}"),
            Item::Table(entries) => {
                for (index, (name, item)) in entries.iter().enumerate() {
                    write!(f, "{}{} = {item}", if index == 0 { "{ " } else { ", " }, key(name))?;
                }
                f.write_str(" }")
            }
        }
    }
}

fn key(name: &str) -> String {
    TomlKeyBuilder::new(name).as_default().to_toml_key()
}

#[derive(Debug, Clone)]
pub struct Line {
    pub key: String,
    pub item: Item,
    /// A comment above the line that explains a decision.
    pub comment: Option<String>,
}

/// `[[service]]`, or one of its tables, with its lines.
#[derive(Debug, Clone, Default)]
pub struct Table {
    pub lines: Vec<Line>,
    /// The subtables, each with its name and whether it belongs to an array of tables.
    pub tables: Vec<(&'static str, bool, Table)>,
    /// Comments above the table's header.
    pub comments: Vec<String>,
}

impl Table {
    pub fn set(&mut self, key: &str, item: Item) {
        self.lines.push(Line { key: key.to_owned(), item, comment: None });
    }

    /// Appends a string to the list under this key.
    pub fn push(&mut self, key: &str, text: String) {
        match self.lines.iter_mut().find(|line| line.key == key).map(|line| &mut line.item) {
            Some(Item::List(items)) => items.push(Item::Text(text)),
            _ => self.set(key, Item::texts([text])),
        }
    }

    pub fn set_with_comment(&mut self, key: &str, item: Item, comment: impl Into<String>) {
        self.lines.push(Line { key: key.to_owned(), item, comment: Some(comment.into()) });
    }

    /// Sets a table with these entries: inline if it is short, otherwise as a subtable.
    pub fn set_table(&mut self, name: &'static str, entries: Vec<(String, Item)>) {
        if entries.is_empty() {
            return;
        }

        let item = Item::Table(entries);
        if name.len() + 3 + item.to_string().chars().count() <= WIDTH_MAX
            && matches!(&item, Item::Table(entries) if entries.len() <= INLINE_MAX)
        {
            return self.set(name, item);
        }

        let Item::Table(entries) = item else { return };
        let lines = entries.into_iter().map(|(key, item)| Line { key, item, comment: None }).collect();
        self.tables.push((name, false, Table { lines, ..Table::default() }));
    }

    /// Sorts the keys and the subtables in the order of docs/reference/service.toml.
    pub fn sort(&mut self) {
        self.lines.stable_sort_by_key(|line| rank(&line.key));
        self.tables.stable_sort_by_key(|(name, ..)| rank(name));
    }

    /// Keeps the keys that `keep` accepts, and returns the removed keys.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) -> Vec<String> {
        let mut removed: Vec<String> = Vec::new();
        for name in self.lines.iter().map(|line| line.key.as_str()).chain(self.tables.iter().map(|(name, ..)| *name)) {
            if !keep(name) && !removed.iter().any(|other| other == name) {
                removed.push(name.to_owned());
            }
        }
        self.lines.retain(|line| keep(&line.key));
        self.tables.retain(|(name, ..)| keep(name));
        removed
    }

    pub fn write(&self, out: &mut String, path: &str, is_array: bool) {
        for comment in &self.comments {
            write_comment(out, comment);
        }

        let header = if is_array { format!("[[{path}]]") } else { format!("[{path}]") };
        out.push_str(&header);
        out.push('\n');
        for Line { key: name, item, comment } in &self.lines {
            if let Some(comment) = comment {
                write_comment(out, comment);
            }
            let _ = writeln!(out, "{} = {}", key(name), format_value(name, item)); // Writing to a String cannot fail.
        }

        for (name, is_array, table) in &self.tables {
            out.push('\n');
            table.write(out, &format!("{path}.{name}"), *is_array);
        }
    }
}

/// The position of a key in the output. Unlisted keys come last.
fn rank(key: &str) -> usize {
    KEY_ORDER.iter().position(|listed| *listed == key).unwrap_or(KEY_ORDER.len())
}

/// Formats an item after its key, on several lines if it is long.
fn format_value(key: &str, item: &Item) -> String {
    let line = item.to_string();
    match item {
        Item::List(items) if key.len() + 3 + line.chars().count() > WIDTH_MAX && items.len() > 1 => {
            let items: String = items.iter().map(|item| format!("    {item},\n")).collect();
            format!("[\n{items}]")
        }
        Item::Text(text) if text.contains('\n') => {
            let builder = TomlStringBuilder::new(text);
            builder.as_ml_basic_pretty().unwrap_or_else(|| builder.as_ml_basic()).to_toml_value()
        }
        _ => line,
    }
}

fn write_comment(out: &mut String, text: &str) {
    let mut line = String::from("#");
    for word in text.split_whitespace() {
        if line.chars().count() + 1 + word.chars().count() > WIDTH_MAX && line.len() > 1 {
            out.push_str(&line);
            out.push('\n');
            line = String::from("#");
        }
        line.push(' ');
        line.extend(word.chars().filter(|c| !c.is_control()));
    }

    out.push_str(&line);
    out.push('\n');
}

/// The keys of a service and of its tables in the order of docs/reference/service.toml.
const KEY_ORDER: [&str; 65] = [
    "name",
    "aliases",
    "image",
    "pull_policy",
    "port",
    "replicas",
    "exclusive",
    "sleep_after",
    "restart",
    "domain",
    "domains",
    "routes",
    "strip_prefix",
    "basic_auth",
    "allow",
    "sticky",
    "health",
    "entrypoint",
    "command",
    "run_on_deploy",
    "schedule",
    "retries",
    "timeout_secs",
    "depends_on",
    "user",
    "working_dir",
    "hostname",
    "init",
    "stop_signal",
    "read_only",
    "tmpfs",
    "shm_size",
    "ulimits",
    "cap_add",
    "cap_drop",
    "extra_hosts",
    "internet",
    "labels",
    "log",
    "expose",
    "privileged",
    "network",
    "docker_socket",
    "devices",
    "sysctls",
    "create_paths",
    "selinux_labels",
    "build",
    "env_file",
    "env",
    "resources",
    "liveness",
    "readiness",
    "deploy",
    "placement",
    "registry",
    "volume",
    "volume_files",
    "file",
    "merge",
    "release",
    "path",
    "source",
    "content",
    "mode",
];
