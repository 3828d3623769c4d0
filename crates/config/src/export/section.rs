//! A TOML table that keeps its keys in insertion order, and the TOML forms of sizes, durations and lists.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::resource::Memory;
use toml::Value;

#[derive(Debug, Default)]
pub(super) struct Section {
    values: Vec<(String, Value)>,
    /// The subtables, each with its key and whether it is an element of an array of tables.
    tables: Vec<(&'static str, bool, Section)>,
}

impl Section {
    /// A table with user-defined keys.
    pub fn from_entries<T: ToString>(entries: &SortedMap<String, T>) -> Section {
        let values = entries.iter().map(|(key, value)| (key.clone(), Value::from(value.to_string()))).collect();
        Section { values, tables: Vec::new() }
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.values.push((key.to_owned(), value.into()));
    }

    pub fn set_optional(&mut self, key: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.set(key, value);
        }
    }

    /// Sets the key unless it has the default value.
    pub fn set_unless_default<T: PartialEq + Into<Value>>(&mut self, key: &str, value: T, default: T) {
        if value != default {
            self.set(key, value);
        }
    }

    /// Sets the key to an array, unless that is empty.
    pub fn set_list(&mut self, key: &str, values: impl IntoIterator<Item = Value>) {
        let values: Vec<Value> = values.into_iter().collect();
        if !values.is_empty() {
            self.set(key, Value::Array(values));
        }
    }

    /// Sets the key to an array of strings, unless that is empty.
    pub fn set_strings<T: ToString>(&mut self, key: &str, values: impl IntoIterator<Item = T>) {
        self.set_list(key, values.into_iter().map(|value| Value::from(value.to_string())));
    }

    /// Writes `key = { … }`, unless the table is empty.
    pub fn set_inline(&mut self, key: &str, table: Section) {
        if !table.values.is_empty() {
            self.set(key, table.into_value());
        }
    }

    /// Writes `[parent.key]`, unless the table is empty.
    pub fn add_table(&mut self, key: &'static str, table: Section) {
        if !table.values.is_empty() {
            self.tables.push((key, false, table));
        }
    }

    /// Writes `[[parent.key]]` for each table.
    pub fn add_tables(&mut self, key: &'static str, tables: impl IntoIterator<Item = Section>) {
        self.tables.extend(tables.into_iter().map(|table| (key, true, table)));
    }

    /// Converts the section to an inline table.
    pub fn into_value(self) -> Value {
        assert!(self.tables.is_empty(), "an inline table has no subtables");
        Value::Table(self.values.into_iter().collect())
    }

    pub fn write(&self, text: &mut String, path: &str, is_array: bool) {
        text.push_str(&if is_array { format!("[[{path}]]\n") } else { format!("[{path}]\n") });
        text.extend(self.values.iter().map(|(name, value)| format!("{} = {value}\n", format_key(name))));
        for (name, is_array, table) in &self.tables {
            text.push('\n');
            table.write(text, &format!("{path}.{name}"), *is_array);
        }
    }
}

fn format_key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    if is_bare { name.to_owned() } else { Value::from(name).to_string() }
}

pub(super) fn integer(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

pub(super) fn seconds(duration: Duration) -> Value {
    if duration.subsec_millis() == 0 {
        integer(duration.as_secs())
    } else {
        Value::Float(duration.as_millis() as f64 / 1000.0)
    }
}

/// Formats a size in the largest unit that divides it. `Display` rounds, and so would change the size.
pub(super) fn size(Memory(bytes): Memory) -> String {
    const UNITS: [(u64, &str); 7] = [
        (1 << 40, "Ti"),
        (1 << 30, "Gi"),
        (1_000_000_000, "G"),
        (1 << 20, "Mi"),
        (1_000_000, "M"),
        (1 << 10, "Ki"),
        (1_000, "k"),
    ];

    let (factor, unit) = UNITS.into_iter().find(|(factor, _)| bytes.is_multiple_of(*factor)).unwrap_or((1, "B"));
    format!("{}{unit}", bytes / factor)
}

/// Formats a stored path prefix as a pattern such as `/api/*`.
pub(super) fn format_path_prefix(path: &str) -> String {
    format!("{}/*", path.trim_end_matches('/'))
}
