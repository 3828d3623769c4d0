//! A TOML table reader that accounts for every key. A key is known once a reader has requested it; keys that remain
//! afterwards are reported as unknown. Reading continues after an error: the reader gets [`None`] for an invalid or
//! absent value, and the [`Report`] records the error.
//!
//! A [`Table`] is a table that is being read, and an [`Item`] is one of its values. Both know their *key path*, which
//! is their position in the tree, such as `service[0].deploy.strategy`. The [`Report`] converts a key path to a
//! position in the text. A "reader" is any function that takes a table and requests its keys.
//!
//! Each error in the file becomes a [`Problem`], which has a position, a message and often a *hint* that suggests a
//! correction. One mistake should produce one problem, so the report drops those that only follow from another.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use ::toml::de::{DeTable, DeValue};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::expansion::Budget;
use orca_model::template::SECRET_REFERENCE_PREFIX;
use orca_rules::check::{KeyPath, KeySegment, Kind, ValidationError};

use super::alternative::hint;
use super::budget::new_budget;
use super::compose::ComposeEquivalentTable;
use super::position::{self, Positions};
use super::problem::{PROBLEMS_MAX, Problem};
use super::{FileReadError, FileReader, quoted, suggestion};
use crate::compose_keys::{Key, KeySupport};
use crate::{duration, text};

/// The errors found in a file and its bases so far.
pub(super) struct Report<'f> {
    pub positions: Positions<'f>,
    /// Reads the files that this file references.
    pub read_file: FileReader<'f>,
    /// Limits the size to which the file may expand. See [`super::budget`].
    pub budget: Budget,
    pub root: &'f DeValue<'f>,
    /// The problems in the order of their discovery, each with the key path that it concerns.
    problems_found: RefCell<Vec<(KeyPath, Problem)>>,
    /// References such as `${secrets.KEY}` in values where secrets are not substituted. They are kept separately,
    /// because they replace the entries of `problems_found` for the same value.
    misplaced_secrets: RefCell<Vec<(KeyPath, Problem)>>,
}

impl<'f> Report<'f> {
    pub fn new(positions: Positions<'f>, root: &'f DeValue<'f>) -> Report<'f> {
        Report {
            positions,
            read_file: &super::refuse_file_read,
            budget: new_budget(),
            root,
            problems_found: RefCell::default(),
            misplaced_secrets: RefCell::default(),
        }
    }

    pub fn root(&self) -> Table<'_> {
        Table::new(self, KeyPath::default(), self.root.as_table())
    }

    /// All problems, in file order.
    ///
    /// `syntax_errors` has the parser's errors by line number. The parser continues after an error, but its tree is
    /// then incomplete, so problems that may only result from that are dropped.
    pub fn finish(&self, syntax_errors: SortedMap<usize, Problem>) -> Vec<Problem> {
        let misplaced_secrets = self.misplaced_secrets.take();

        let mut problems: Vec<Problem> = Vec::new();
        for (key_path, problem) in self.problems_found.take() {
            let has_misplaced_secret =
                misplaced_secrets.iter().any(|(secret_path, _)| is_at_or_below(&key_path, secret_path));
            if !has_misplaced_secret {
                problems.push(problem);
            }
        }
        problems.extend(misplaced_secrets.into_iter().map(|(_, problem)| problem));

        if !syntax_errors.is_empty() {
            // A key may be missing only because its line was not parsed. A line with a syntax error is unreliable, and
            // so is a whole table if that line is its `[header]`.
            let header_lines = self.positions.own().headers();
            problems.retain(|problem| {
                problem.kind != Kind::Missing && !is_affected_by_syntax_error(problem, &header_lines, &syntax_errors)
            });
            problems.extend(syntax_errors.into_values());
        }

        problems.stable_sort_by(|a, b| (&a.file, a.span.start).cmp(&(&b.file, b.span.start)));
        problems.dedup();
        problems.truncate(PROBLEMS_MAX);
        problems
    }

    /// Reports every secret reference, except at the key paths that `allows_secrets` accepts.
    pub fn report_misplaced_secrets(&self, allows_secrets: impl Fn(&[KeySegment]) -> bool) {
        self.find_misplaced_secrets(&KeyPath::default(), self.root, &allows_secrets);
    }

    fn find_misplaced_secrets(
        &self,
        key_path: &KeyPath,
        value: &DeValue<'_>,
        allows_secrets: &impl Fn(&[KeySegment]) -> bool,
    ) {
        // Building a key path allocates, so the search descends only into values that contain a reference.
        if self.misplaced_secrets.borrow().len() >= PROBLEMS_MAX || !has_secret_prefix(value) {
            return;
        }
        match value {
            DeValue::String(text) => {
                let Some(offset) = text.find(SECRET_REFERENCE_PREFIX) else { return };
                // `$${` is the notation for a literal `${`.
                let is_escaped = text[..offset].ends_with('$');
                if is_escaped || allows_secrets(key_path.steps()) {
                    return;
                }

                let reference = text[offset..].split_inclusive('}').next().unwrap_or_default();
                let innermost_key = key_path.steps().iter().rev().find_map(KeySegment::as_key);

                let message =
                    format!("a secret cannot be used in `{}`: `{reference}`", innermost_key.unwrap_or_default());
                let hint = "use secrets in `env`, `command`, `entrypoint`, `file`, `registry`, `tls` and `basic_auth`, and in \
                            `exec` and `headers` of a probe";
                let span = self.locate(key_path, Part::Value);
                let problem = self.positions.problem(span, Kind::Value, &message, Some(hint));
                self.misplaced_secrets.borrow_mut().push((key_path.clone(), problem));
            }
            DeValue::Array(array) => {
                for (index, element) in array.iter().enumerate() {
                    self.find_misplaced_secrets(&key_path.index(index), element.get_ref(), allows_secrets);
                }
            }
            DeValue::Table(table) => {
                for (key, value) in table.iter() {
                    self.find_misplaced_secrets(
                        &key_path.key(key.get_ref().to_string()),
                        value.get_ref(),
                        allows_secrets,
                    );
                }
            }
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {}
        }
    }

    /// Reports a problem that belongs to no key.
    pub fn add_at(&self, span: Range<usize>, kind: Kind, message: &str, hint: Option<&str>) {
        self.add_problem(self.positions.problem(span, kind, message, hint));
    }

    pub fn add_problem(&self, problem: Problem) {
        self.push(KeyPath::default(), problem);
    }

    /// Reports a problem at the key or the value that `key_path` names.
    pub fn add(&self, key_path: &KeyPath, part: Part, kind: Kind, message: &str, hint: Option<&str>) {
        if !self.is_full() {
            self.push(key_path.clone(), self.positions.problem(self.locate(key_path, part), kind, message, hint));
        }
    }

    fn push(&self, key_path: KeyPath, problem: Problem) {
        self.problems_found.borrow_mut().push((key_path, problem));
    }

    /// Whether enough problems have been collected. More are kept than shown, because they are not found in file order.
    fn is_full(&self) -> bool {
        self.problems_found.borrow().len() >= 2 * PROBLEMS_MAX
    }

    /// Reports a validation error for a value read from `table_path`, unless its key or a related key already has a
    /// problem. A reader replaces an invalid value with a placeholder, which may then fail validation too, and each
    /// mistake should produce only one problem.
    pub fn add_validation_error(&self, table_path: &KeyPath, error: &ValidationError) {
        if self.is_full() {
            return;
        }

        let error_path = table_path.join(&error.at);
        let has_related_problem =
            error.related_keys.iter().any(|related| self.is_reported(table_path, &table_path.join(related)));
        if self.is_reported(table_path, &error_path) || has_related_problem {
            return;
        }

        let part = if error.is_key { Part::Key } else { Part::Value };
        self.add(&error_path, part, error.kind, &error.message, error.hint.as_deref());
    }

    /// Whether a problem has been reported for this key path, or for a path above or below it. Problems of the table
    /// `table_path` itself and of its parents do not count, because they are above every key.
    fn is_reported(&self, table_path: &KeyPath, key_path: &KeyPath) -> bool {
        let problems_found = self.problems_found.borrow();
        problems_found
            .iter()
            .any(|(other, _)| other.steps().len() > table_path.steps().len() && other.overlaps(key_path))
    }

    /// Whether the value at a key path comes from a base.
    pub fn is_inherited(&self, key_path: &KeyPath) -> bool {
        position::is_inherited(&self.locate(key_path, Part::Value))
    }

    /// The span of a key path, or of the innermost enclosing table if the path is not in the file.
    pub fn locate(&self, key_path: &KeyPath, part: Part) -> Range<usize> {
        let mut current = self.root;
        let mut span = 0..0;
        for (position, step) in key_path.steps().iter().enumerate() {
            let is_last = position + 1 == key_path.steps().len();
            match (step, current) {
                (KeySegment::Key(key), DeValue::Table(table)) => {
                    // A key path has the name of an HTTP header in lower case, but the file may use another case.
                    let entry = table
                        .get_key_value(key.as_ref())
                        .or_else(|| table.iter().find(|(other, _)| other.get_ref().eq_ignore_ascii_case(key)));
                    let Some((key, value)) = entry else { break };
                    current = value.get_ref();
                    let points_at_key = is_last && part == Part::Key;
                    span = if points_at_key || value.span().is_empty() { key.span() } else { value.span() };
                }
                // Validation names an element of a set by its text, because it does not know the index.
                (KeySegment::Key(text), DeValue::Array(array)) => {
                    let element = array.iter().find(|element| {
                        element.get_ref().as_str().is_some_and(|element| element.eq_ignore_ascii_case(text))
                    });
                    let Some(element) = element else { break };
                    current = element.get_ref();
                    span = element.span();
                }
                (KeySegment::Index(index), DeValue::Array(array)) => {
                    let Some(element) = array.get(*index) else {
                        break;
                    };
                    current = element.get_ref();
                    span = element.span();
                }
                // A single table may be written in place of an array of tables. It is then its own first element.
                (KeySegment::Index(_), _) => {}
                (KeySegment::Key(_), _) => break,
            }
        }

        span
    }
}

fn has_secret_prefix(value: &DeValue<'_>) -> bool {
    match value {
        DeValue::String(text) => text.contains(SECRET_REFERENCE_PREFIX),
        DeValue::Array(array) => array.iter().any(|element| has_secret_prefix(element.get_ref())),
        DeValue::Table(table) => table.iter().any(|(_, value)| has_secret_prefix(value.get_ref())),
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => false,
    }
}

fn is_at_or_below(key_path: &KeyPath, ancestor: &KeyPath) -> bool {
    key_path.steps().len() >= ancestor.steps().len() && ancestor.overlaps(key_path)
}

/// Whether the problem's line, or the table header above it, has a syntax error. `headers` has sorted line numbers.
fn is_affected_by_syntax_error(
    problem: &Problem,
    headers: &[usize],
    syntax_errors: &SortedMap<usize, Problem>,
) -> bool {
    let header = headers[..headers.partition_point(|line| *line <= problem.line)].last();
    syntax_errors.contains_key(&problem.line) || header.is_some_and(|line| syntax_errors.contains_key(line))
}

/// The part of a key-value pair that a problem points at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Key,
    Value,
}

/// The message prefix for keys that are valid but have no effect yet.
pub(super) const UNSUPPORTED_PREFIX: &str = "not supported yet: ";

/// A table that is being read. It may be absent from the file.
pub(super) struct Table<'r> {
    pub report: &'r Report<'r>,
    pub key_path: KeyPath,
    /// The parsed table, or `None` if the file does not have it.
    inner: Option<&'r DeTable<'r>>,
    /// The keys that readers have requested, whether or not the file has them. A key may be listed several times. The
    /// list stays empty for an absent table, which cannot have unknown keys.
    known_keys: Vec<&'static str>,
    /// Set by [`Table::entries`] for a table whose keys the user names, such as `env`. It has no unknown keys.
    allows_any_key: Cell<bool>,
}

impl<'r> Table<'r> {
    fn new(report: &'r Report<'r>, key_path: KeyPath, inner: Option<&'r DeTable<'r>>) -> Table<'r> {
        Table { report, key_path, inner, known_keys: Vec::new(), allows_any_key: Cell::new(false) }
    }

    pub fn is_present(&self) -> bool {
        self.inner.is_some()
    }

    /// Returns the value of a key and marks the key as known.
    pub fn get(&mut self, key: &'static str) -> Option<Item<'r>> {
        let inner = self.inner?;
        self.known_keys.push(key);

        let value = inner.get(key)?;
        Some(Item { report: self.report, key_path: self.key_path.key(key), value: value.get_ref() })
    }

    pub fn string(&mut self, key: &'static str) -> Option<&'r str> {
        self.get(key)?.string()
    }

    pub fn flag(&mut self, key: &'static str) -> Option<bool> {
        self.get(key)?.flag()
    }

    pub fn count(&mut self, key: &'static str) -> Option<u32> {
        self.get(key)?.count()
    }

    pub fn seconds(&mut self, key: &'static str) -> Option<Duration> {
        self.get(key)?.seconds()
    }

    /// Reads the table below a key; if there is none, `read` sees an empty one.
    pub fn table<T>(&mut self, key: &'static str, read: impl FnOnce(&mut Table<'r>) -> T) -> T {
        let item = self.get(key);
        let inner = item.and_then(|item| item.table());
        let mut table = Table::new(self.report, self.key_path.key(key), inner);
        let value = read(&mut table);
        table.finish();
        value
    }

    /// Reads each of the tables below a key: an array of them, or a single one.
    pub fn tables<T>(&mut self, key: &'static str, mut read: impl FnMut(&mut Table<'r>) -> T) -> Vec<T> {
        let Some(item) = self.get(key) else {
            return Vec::new();
        };

        let items = match item.value {
            DeValue::Table(_) => vec![Item { key_path: item.key_path.index(0), ..item }],
            _ => item.items(),
        };

        let mut values = Vec::new();
        for item in items {
            let Some(inner) = item.value.as_table() else {
                let tables: Vec<&str> =
                    self.key_path.steps().iter().filter_map(KeySegment::as_key).chain([key]).collect();
                let hint = format!("add a `[[{}]]` line, followed by its keys", tables.join("."));
                item.report_wrong_type("a table", Some(hint));
                continue;
            };

            // A short table in the file may become a large value, so its size counts towards the expansion limit.
            if self.report.budget.charge(size_of::<T>()).is_err() {
                break;
            }

            let mut table = Table::new(self.report, item.key_path, Some(inner));
            values.push(read(&mut table));
            table.finish();
        }

        values
    }

    /// All entries of a table with user-defined keys.
    pub fn entries(&self) -> Vec<(&'r str, Item<'r>)> {
        self.allows_any_key.set(true);
        let entries = self.inner.into_iter().flat_map(DeTable::iter);
        entries
            .map(|(key, value)| {
                let key_path = self.key_path.key(key.get_ref().to_string());
                (key.get_ref().as_ref(), Item { report: self.report, key_path, value: value.get_ref() })
            })
            .collect()
    }

    pub fn report_missing(&self, key: &'static str, message: &str, hint: &str) {
        self.report.add(&self.key_path.key(key), Part::Key, Kind::Missing, message, Some(hint));
    }

    /// Reports the keys that no reader requested.
    pub fn finish(self) {
        if self.allows_any_key.get() {
            return;
        }
        for (key, value) in self.inner.into_iter().flat_map(DeTable::iter) {
            let key: &str = key.get_ref();
            if self.report.is_full() {
                return;
            }
            if !self.known_keys.contains(&key) {
                self.report_unknown_key(key, value.get_ref());
            }
        }
    }

    /// Reports a key that no reader requested, with the most specific hint that applies.
    fn report_unknown_key(&self, key: &str, value: &DeValue<'_>) {
        let key_path = self.key_path.key(key.to_owned());

        // Some keys of another orchestrator's format have a prepared hint.
        if let Some(hint) = hint::find(&key_path, value) {
            let message = format!("`{key}` cannot be used here");
            self.report.add(&key_path, Part::Key, Kind::UnknownKey, &message, Some(hint));
            return;
        }

        let unknown = format!("unknown key `{key}`");
        let (kind, message, hint) = match self.compose_key(key) {
            // Docker Compose has this key, and Orca lacks the feature.
            Some(entry) if entry.support == KeySupport::Absent => {
                (Kind::Unsupported, format!("{UNSUPPORTED_PREFIX}`{key}`"), entry.hint())
            }
            // Docker Compose has this key, and Orca has an equivalent or does not need one.
            Some(entry) => (Kind::UnknownKey, unknown, entry.hint().or_else(|| self.unknown_key_hint(key))),
            None => (Kind::UnknownKey, unknown, self.unknown_key_hint(key)),
        };

        self.report.add(&key_path, Part::Key, kind, &message, hint.as_deref());
    }

    /// Describes how Orca supports `key`, if Docker Compose has that key in the place that corresponds to this table.
    fn compose_key(&self, key: &str) -> Option<&'static Key> {
        // `cluster.toml` has no counterpart in Compose. Only its top level needs this check, because it has the same
        // empty key path as the top level of a service file.
        let is_cluster_root = self.key_path.steps().is_empty() && !self.accepts_services();
        if is_cluster_root {
            return None;
        }

        ComposeEquivalentTable::at(self.key_path.steps())?.key(key)
    }

    /// Whether a reader has requested `[[service]]` here. This distinguishes a service file from `cluster.toml`.
    fn accepts_services(&self) -> bool {
        self.known_keys.contains(&"service")
    }

    /// Suggests the key or table that the user probably meant.
    fn unknown_key_hint(&self, key: &str) -> Option<String> {
        /// Names that tools other than Compose use for Orca's keys.
        const ALIASES: [(&str, &str); 16] = [
            ("args", "command"),
            ("cmd", "command"),
            ("compression", "compress"),
            ("envs", "env"),
            ("gzip", "compress"),
            ("health_check", "health"),
            ("host", "domain"),
            ("hosts", "domains"),
            ("https", "tls"),
            ("instances", "replicas"),
            ("liveness_probe", "liveness"),
            ("livenessProbe", "liveness"),
            ("readiness_probe", "readiness"),
            ("readinessProbe", "readiness"),
            ("periodSeconds", "interval_secs"),
            ("ssl", "tls"),
        ];

        /// Keys that users often write one level too high, each with the table in which it belongs.
        const OWNING_TABLES: [(&str, &str); 35] = [
            ("strategy", "[service.deploy]"),
            ("max_surge", "[service.deploy]"),
            ("max_unavailable", "[service.deploy]"),
            ("canary_weight", "[service.deploy]"),
            ("auto_promote", "[service.deploy]"),
            ("ready_timeout_secs", "[service.deploy]"),
            ("min_healthy_secs", "[service.deploy]"),
            ("drain_timeout_secs", "[service.deploy]"),
            ("websocket_drain_secs", "[service.deploy]"),
            ("hold_secs", "[service.deploy]"),
            ("stop_grace_secs", "[service.deploy]"),
            ("memory", "[service.resources]"),
            ("cpu", "[service.resources]"),
            ("gpu", "[service.resources]"),
            ("node", "[service.placement]"),
            ("spread", "[service.placement]"),
            ("username", "[service.registry]"),
            ("password", "[service.registry]"),
            ("max_concurrent", "[service.module]"),
            ("outbound", "[service.module]"),
            ("reuse_instances", "[service.module]"),
            ("requests_per_second", "[service.rate_limit]"),
            ("burst", "[service.rate_limit]"),
            ("acme_email", "[cluster]"),
            ("acme_directory", "[cluster]"),
            ("domain", "[cluster]"),
            ("log_level", "[cluster]"),
            ("allow_host", "[policy]"),
            ("service_cidr", "[network]"),
            ("xdp", "[network]"),
            ("container_cidr", "[network]"),
            ("tunnel", "[network]"),
            ("tunnel_port", "[network]"),
            ("index", "[update]"),
            ("otlp_endpoint", "[observability]"),
        ];

        if let Some((_, orca_key)) =
            ALIASES.iter().find(|(alias, orca_key)| *alias == key && self.known_keys.contains(orca_key))
        {
            return Some(format!("did you mean `{orca_key}`?"));
        }

        if let Some(hint) = suggestion(key, self.known_keys.iter().copied()) {
            return Some(hint);
        }

        match self.key_path.steps() {
            // The top level of a service file. `[cluster]` is not a service key, so this hint would be wrong for it.
            [] if self.accepts_services() && key != "cluster" => {
                Some("service keys belong under a `[[service]]` line".to_owned())
            }
            // The top level of `cluster.toml`, or a table such as `[[service]]`.
            [] | [KeySegment::Key(_), KeySegment::Index(_)] => {
                let (_, table) = OWNING_TABLES.iter().find(|(name, _)| *name == key)?;
                Some(format!("`{key}` belongs in `{table}`"))
            }
            // Any other table has few enough keys to list them.
            _ => {
                let mut seen = SortedSet::new();
                let distinct = self.known_keys.iter().filter(|key| seen.insert(**key));
                let known_keys: Vec<String> = distinct.map(|key| format!("`{key}`")).collect();
                Some(format!("valid keys here: {}", known_keys.join(", ")))
            }
        }
    }
}

/// A value with its key path. If the value does not have the requested type, an accessor reports that and returns
/// `None` or an empty list.
pub(super) struct Item<'r> {
    pub report: &'r Report<'r>,
    pub key_path: KeyPath,
    pub value: &'r DeValue<'r>,
}

impl<'r> Item<'r> {
    /// Reports a value that has the right type but is invalid.
    pub fn report_invalid(&self, message: impl AsRef<str>, hint: Option<&str>) {
        self.report.add(&self.key_path, Part::Value, Kind::Value, message.as_ref(), hint);
    }

    /// Reports that the value conflicts with another setting.
    pub fn report_conflict(&self, message: impl AsRef<str>, hint: &str) {
        self.report.add(&self.key_path, Part::Key, Kind::Conflict, message.as_ref(), Some(hint));
    }

    /// Reports that the value is valid but would have no effect.
    pub fn report_unsupported(&self, feature: &str, workaround: &str) {
        let message = format!("{UNSUPPORTED_PREFIX}{feature}");
        self.report.add(&self.key_path, Part::Value, Kind::Unsupported, &message, Some(workaround));
    }

    /// Like [`Item::report_unsupported`], but points at the key instead of its value.
    pub fn report_unsupported_key(&self, feature: &str, workaround: &str) {
        let message = format!("{UNSUPPORTED_PREFIX}{feature}");
        self.report.add(&self.key_path, Part::Key, Kind::Unsupported, &message, Some(workaround));
    }

    pub fn report_wrong_type(&self, expected: &str, hint: Option<String>) {
        let message = format!("expected {expected}, found {}", type_name(self.value));
        self.report.add(&self.key_path, Part::Value, Kind::Type, &message, hint.as_deref());
    }

    pub fn string(&self) -> Option<&'r str> {
        if let Some(text) = self.value.as_str() {
            return Some(text);
        }

        // The caller expects a name, a path or similar, for which "true" in quotes would be wrong too.
        let hint = if matches!(self.value, DeValue::Boolean(_)) { None } else { self.quoting_hint() };
        self.report_wrong_type("a string", hint);
        None
    }

    /// The contents of the file that this value names. If they exceed the budget, no problem is reported here, because
    /// the whole file is refused later.
    pub fn file_contents(&self) -> Option<String> {
        self.read_file(|bytes| String::from_utf8(bytes).map_err(|_| FileReadError::NotUtf8))
    }

    /// Like [`Item::file_contents`], for a file that Orca parses, and which may therefore be in another encoding.
    pub fn decoded_file(&self) -> Option<String> {
        self.read_file(|bytes| Ok(text::decode(&bytes)?))
    }

    fn read_file(&self, decode: fn(Vec<u8>) -> Result<String, FileReadError>) -> Option<String> {
        let path = self.string()?;
        if self.report.budget.is_exceeded() {
            return None;
        }

        match (self.report.read_file)(self.report.positions.own().file, path).and_then(decode) {
            Ok(text) => self.report.budget.charge(text.len()).is_ok().then_some(text),
            Err(error) => {
                self.report_invalid(
                    format!("`{path}` cannot be read: {error}"),
                    Some("the path is relative to the file that refers to it"),
                );
                None
            }
        }
    }

    /// A string with any content, such as the value of a variable. Unlike [`Item::string`], this also suggests quotes
    /// for a Boolean.
    pub fn free_form_string(&self) -> Option<&'r str> {
        if let Some(text) = self.value.as_str() {
            return Some(text);
        }
        self.report_wrong_type("a string", self.quoting_hint());
        None
    }

    fn quoting_hint(&self) -> Option<String> {
        scalar_text(self.value).map(|text| format!("write it in quotes: \"{text}\""))
    }

    /// For a key that `false` turns off, and that otherwise has another type.
    pub fn is_false(&self) -> bool {
        self.value.as_bool() == Some(false)
    }

    pub fn flag(&self) -> Option<bool> {
        if let Some(flag) = self.value.as_bool() {
            return Some(flag);
        }

        let hint = self.value.as_str().and_then(|text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Some("write it without quotes: true".to_owned()),
            "false" | "no" | "off" => Some("write it without quotes: false".to_owned()),
            _ => None,
        });
        self.report_wrong_type("true or false", hint);
        None
    }

    pub fn table(&self) -> Option<&'r DeTable<'r>> {
        if let Some(table) = self.value.as_table() {
            return Some(table);
        }
        self.report_wrong_type("a table", None);
        None
    }

    /// A non-negative integer.
    pub fn count(&self) -> Option<u32> {
        let DeValue::Integer(number) = self.value else {
            let quoted_number = self.value.as_str().and_then(|text| text.parse::<u32>().ok());
            let hint = quoted_number.map(|number| format!("write it without quotes: {number}"));
            self.report_wrong_type("a whole number", hint);
            return None;
        };

        if let Ok(wide) = i128::from_str_radix(number.as_str(), number.radix())
            && let Ok(count) = u32::try_from(wide)
        {
            return Some(count);
        }

        let defect = if number.as_str().starts_with('-') { "negative" } else { "too large" };
        self.report_invalid(format!("the number is {defect}"), None);
        None
    }

    /// A non-negative integer or float.
    pub fn number(&self) -> Option<f64> {
        let number = match self.value {
            DeValue::Integer(_) => return self.count().map(f64::from),
            DeValue::Float(number) => number.as_str().parse::<f64>().unwrap_or(f64::NAN),
            _ => {
                self.report_wrong_type("a number", None);
                return None;
            }
        };

        if number >= 0.0 && number <= f64::from(u32::MAX) {
            return Some(number);
        }

        self.report_invalid(if number < 0.0 { "the number is negative" } else { "the number is too large" }, None);
        None
    }

    /// A duration in seconds, with millisecond precision.
    pub fn seconds(&self) -> Option<Duration> {
        if let Some(text) = self.value.as_str() {
            let written = duration::parse(text).or_else(|| duration::parse(&format!("{}s", text.trim())));
            let hint = written.map(|written| format!("write the number of seconds: {}", written.as_secs_f64()));
            self.report_wrong_type("a number of seconds", hint);
            return None;
        }
        let millis = (self.number()? * 1000.0).round();
        // The cast is safe, because the value is at most 2^32 seconds.
        Some(Duration::from_millis(millis as u64))
    }

    /// A duration with a unit, such as `"15m"`, in whole seconds.
    pub fn duration(&self) -> Option<Duration> {
        let Some(written) = self.value.as_str().and_then(duration::parse) else {
            self.report_invalid("this is not a duration", Some("for example \"30s\", \"15m\", \"2h\" or \"7d\""));
            return None;
        };
        Some(Duration::from_secs(written.as_secs()))
    }

    /// Reads this value, which must be a table.
    pub fn read_table<T>(&self, read: impl FnOnce(&mut Table<'r>) -> T) -> T {
        let mut table = Table::new(self.report, self.key_path.clone(), self.value.as_table());
        let value = read(&mut table);
        table.finish();
        value
    }

    /// The elements of an array.
    pub fn items(&self) -> Vec<Item<'r>> {
        let Some(array) = self.value.as_array() else {
            let text = scalar_text(self.value).or_else(|| self.value.as_str().map(str::to_owned));
            self.report_wrong_type("an array", text.map(|text| format!("write it in brackets: [\"{text}\"]")));
            return Vec::new();
        };
        array
            .iter()
            .enumerate()
            .map(|(position, value)| Item {
                report: self.report,
                key_path: self.key_path.index(position),
                value: value.get_ref(),
            })
            .collect()
    }

    /// The arguments of a command. A single string is not split; the user must specify the boundaries.
    pub fn arguments(&self) -> Vec<(Item<'r>, &'r str)> {
        if let Some(text) = self.value.as_str() {
            self.report_wrong_type(
                "an array",
                format_argument_list(text).map(|list| format!("write each argument separately: {list}")),
            );
            return Vec::new();
        }
        self.strings()
    }

    /// The strings of an array.
    pub fn strings(&self) -> Vec<(Item<'r>, &'r str)> {
        self.items().into_iter().filter_map(|item| item.string().map(|text| (item, text))).collect()
    }

    /// Parses the string and reports the parser's error.
    pub fn parse<T, E: std::fmt::Display>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, E>,
        hint: Option<&str>,
    ) -> Option<T> {
        match parse(self.string()?) {
            Ok(value) => Some(value),
            Err(error) => {
                self.report_invalid(error.to_string(), hint);
                None
            }
        }
    }

    /// A string that must be one of `words`.
    pub fn word(&self, words: &[&'static str]) -> Option<&'static str> {
        let Some(text) = self.value.as_str() else {
            self.report_wrong_type(&orca_rules::check::one_of(words), None);
            return None;
        };
        if let Some(word) = words.iter().find(|word| **word == text) {
            return Some(word);
        }

        let choices = orca_rules::check::one_of(words);
        let hint = suggestion(text, words.iter().copied());
        self.report_invalid(format!("`{text}` is not {choices}"), hint.as_deref());
        None
    }
}

fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a number with a fraction",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "an array",
        DeValue::Table(_) => "a table",
    }
}

/// The text form of a number or boolean.
fn scalar_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::String(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => None,
    }
}

/// Formats a command string as a TOML array for a hint. The string is split into words, or passed to `sh -c` if it has
/// shell syntax. Returns `None` if it cannot be split, or if the result is empty or too long for a hint.
fn format_argument_list(text: &str) -> Option<String> {
    const LIST_LENGTH_MAX: usize = 200;
    let needs_shell = text.contains(['|', '&', ';', '<', '>', '`', '*', '\n']) || text.contains("$(");
    let arguments = match needs_shell {
        true => vec!["sh".to_owned(), "-c".to_owned(), text.to_owned()],
        false => shlex::split(text)?,
    };
    let list: Vec<String> = arguments.iter().map(|argument| quoted(argument)).collect();
    let list = format!("[{}]", list.join(", "));
    (!arguments.is_empty() && list.len() <= LIST_LENGTH_MAX).then_some(list)
}
