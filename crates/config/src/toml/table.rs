//! A TOML table reader that accounts for every key. A key is known once a reader has requested it; keys that remain
//! afterwards are reported as unknown. Reading continues after an error: the reader gets [`None`] for an invalid or
//! absent value, and the [`Report`] records the error.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use ::toml::de::{DeTable, DeValue};
use orca_model::spec::check::{KeyPath, KeySegment, Kind, ValidationError};
use orca_model::spec::template::REFERENCE;

use super::budget::Budget;
use super::compose::Counterpart;
use super::problem::{Problem, printable};
use super::{FileReader, SourceFile, suggestion};
use crate::compose_keys::{Key, KeySupport};

/// The maximum number of problems reported per file. More are not useful, and a crafted file could have millions.
pub const PROBLEMS_MAX: usize = 100;

/// The errors found in a file so far.
pub(super) struct Report<'f> {
    file: &'f SourceFile,
    /// Reads the files that this file references.
    pub beside: FileReader<'f>,
    pub budget: Budget,
    root: &'f DeValue<'f>,
    /// Where each line starts.
    lines: Vec<usize>,
    found: RefCell<Vec<(KeyPath, Problem)>>,
    /// Secret references in places where secrets are not substituted. Other errors in such a value are redundant.
    strays: RefCell<Vec<(KeyPath, Problem)>>,
}

impl<'f> Report<'f> {
    pub fn new(file: &'f SourceFile, root: &'f DeValue<'f>) -> Report<'f> {
        let lines = std::iter::once(0).chain(file.text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        Report {
            file,
            beside: &super::alone,
            budget: Budget::default(),
            root,
            lines,
            found: RefCell::default(),
            strays: RefCell::default(),
        }
    }

    pub fn root(&self) -> Table<'_> {
        Table::new(self, KeyPath::default(), self.root.as_table())
    }

    /// All problems, in file order. `broken` has the lines with syntax errors. The parse tree is unreliable there, so
    /// only the syntax error is reported for such a line or below such a header, and no key in the file is reported as
    /// missing.
    pub fn finish(&self, broken: BTreeMap<usize, Problem>) -> Vec<Problem> {
        let strays = self.strays.take();
        let is_echo = |place: &KeyPath| {
            let around = |stray: &KeyPath| place.steps().len() >= stray.steps().len() && stray.touches(place);
            strays.iter().any(|(stray, _)| around(stray))
        };
        let found = self.found.take().into_iter().filter(|(place, _)| !is_echo(place));
        let mut problems: Vec<Problem> = found.chain(strays.iter().cloned()).map(|(_, problem)| problem).collect();
        if !broken.is_empty() {
            let is_header = |line: &usize| self.line(*line).trim_start().starts_with('[');
            let headers: Vec<usize> = (1..=self.lines.len()).filter(is_header).collect();
            let is_guess = |problem: &Problem| {
                let header = headers[..headers.partition_point(|line| *line <= problem.line)].last();
                broken.contains_key(&problem.line) || header.is_some_and(|line| broken.contains_key(line))
            };
            problems.retain(|problem| problem.kind != Kind::Missing && !is_guess(problem));
            problems.extend(broken.into_values());
        }
        problems.sort_by_key(|problem| problem.span.start);
        problems.dedup();
        problems.truncate(PROBLEMS_MAX);
        problems
    }

    pub fn text(&self, span: &Range<usize>) -> &'f str {
        self.file.text.get(span.clone()).unwrap_or_default()
    }

    fn line(&self, number: usize) -> &'f str {
        let end = self.lines.get(number).copied().unwrap_or(self.file.text.len());
        &self.file.text[self.lines[number - 1]..end]
    }

    pub fn line_of(&self, at: usize) -> usize {
        self.lines.partition_point(|start| *start <= at)
    }

    pub fn problem(&self, span: Range<usize>, kind: Kind, message: &str, hint: Option<&str>) -> Problem {
        let text = &self.file.text;
        let start = text.floor_char_boundary(span.start);
        let end = text.floor_char_boundary(span.end).max(start);
        let line = self.line_of(start);
        Problem {
            file: self.file.name.clone(),
            span: start..end,
            line,
            column: text[self.lines[line - 1]..start].chars().count() + 1,
            kind,
            message: printable(message),
            hint: hint.map(printable),
        }
    }

    /// Reports every secret reference, except at the key paths that `is_filled_in` accepts.
    pub fn stray_secrets(&self, is_filled_in: impl Fn(&[KeySegment]) -> bool) {
        self.strays_below(&KeyPath::default(), self.root, &is_filled_in);
    }

    fn strays_below(&self, place: &KeyPath, value: &DeValue<'_>, is_filled_in: &impl Fn(&[KeySegment]) -> bool) {
        if self.strays.borrow().len() >= PROBLEMS_MAX {
            return;
        }
        match value {
            DeValue::String(text) => {
                let Some(at) = text.find(REFERENCE).filter(|at| !text[..*at].ends_with('$')) else { return };
                if is_filled_in(place.steps()) {
                    return;
                }
                let reference = text[at..].split_inclusive('}').next().unwrap_or_default();
                let key = place.steps().iter().rev().find_map(|step| match step {
                    KeySegment::Key(key) => Some(key.as_ref()),
                    KeySegment::Index(_) => None,
                });
                let message = format!("a secret cannot be used in `{}`: `{reference}`", key.unwrap_or_default());
                let hint = "use secrets in `env`, `command`, `entrypoint`, `file`, `registry`, `tls` and `basic_auth`, and in \
                            `exec` and `headers` of a probe";
                let span = self.locate(place, Part::Value);
                let problem = self.problem(span, Kind::Value, &message, Some(hint));
                self.strays.borrow_mut().push((place.clone(), problem));
            }
            DeValue::Array(array) => {
                for (at, element) in array.iter().enumerate() {
                    self.strays_below(&place.index(at), element.get_ref(), is_filled_in);
                }
            }
            DeValue::Table(table) => {
                for (key, value) in table.iter() {
                    self.strays_below(&place.key(key.get_ref().to_string()), value.get_ref(), is_filled_in);
                }
            }
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {}
        }
    }

    /// Reports a problem that belongs to no key.
    pub fn add_at(&self, span: Range<usize>, kind: Kind, message: &str, hint: Option<&str>) {
        self.push(KeyPath::default(), self.problem(span, kind, message, hint));
    }

    pub fn add(&self, place: &KeyPath, part: Part, kind: Kind, message: &str, hint: Option<&str>) {
        if !self.is_full() {
            self.push(place.clone(), self.problem(self.locate(place, part), kind, message, hint));
        }
    }

    fn push(&self, place: KeyPath, problem: Problem) {
        self.found.borrow_mut().push((place, problem));
    }

    /// Whether enough problems have been collected. More are kept than shown, because they are not found in file order.
    fn is_full(&self) -> bool {
        self.found.borrow().len() >= 2 * PROBLEMS_MAX
    }

    /// Reports a validation error for a value read from `within`, unless one of its inputs was already reported. Each
    /// mistake thus produces one problem.
    pub fn fault(&self, within: &KeyPath, fault: &ValidationError) {
        if self.is_full() {
            return;
        }
        let at = within.within(&fault.at);
        let is_known = |place: &KeyPath| {
            let found = self.found.borrow();
            found.iter().any(|(other, _)| other.steps().len() > within.steps().len() && other.touches(place))
        };
        if is_known(&at) || fault.given.iter().any(|given| is_known(&within.within(given))) {
            return;
        }
        let part = if fault.is_key { Part::Key } else { Part::Value };
        self.add(&at, part, fault.kind, &fault.message, fault.hint.as_deref());
    }

    /// The span of a key path, or of the innermost enclosing table if the path is not in the file.
    pub fn locate(&self, place: &KeyPath, part: Part) -> Range<usize> {
        let mut here = self.root;
        let mut span = 0..0;
        for (at, step) in place.steps().iter().enumerate() {
            let is_last = at + 1 == place.steps().len();
            match (step, here) {
                (KeySegment::Key(key), DeValue::Table(table)) => {
                    // Names of headers are kept in lower case.
                    let alike = || table.iter().find(|(other, _)| other.get_ref().eq_ignore_ascii_case(key));
                    let Some((key, value)) = table.get_key_value(key.as_ref()).or_else(alike) else { break };
                    here = value.get_ref();
                    let points_at_key = is_last && part == Part::Key;
                    span = if points_at_key || value.span().is_empty() { key.span() } else { value.span() };
                }
                (KeySegment::Key(text), DeValue::Array(array)) => {
                    let is_it = |element: &str| element.eq_ignore_ascii_case(text);
                    let element = array.iter().find(|element| element.get_ref().as_str().is_some_and(is_it));
                    let Some(element) = element else { break };
                    here = element.get_ref();
                    span = element.span();
                }
                (KeySegment::Index(index), DeValue::Array(array)) => {
                    let Some(element) = array.get(*index) else {
                        break;
                    };
                    here = element.get_ref();
                    span = element.span();
                }
                // One table where there could be an array of them.
                (KeySegment::Index(_), _) => {}
                (KeySegment::Key(_), _) => break,
            }
        }
        span
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Key,
    Value,
}

/// The message prefix for keys that are valid but have no effect yet.
pub(super) const NOT_YET: &str = "not supported yet: ";

/// A table that is being read. It may be absent from the file.
pub(super) struct Table<'r> {
    pub report: &'r Report<'r>,
    pub place: KeyPath,
    inner: Option<&'r DeTable<'r>>,
    known: Vec<&'static str>,
    /// Whether keys may have any name.
    is_open: Cell<bool>,
}

impl<'r> Table<'r> {
    fn new(report: &'r Report<'r>, place: KeyPath, inner: Option<&'r DeTable<'r>>) -> Table<'r> {
        Table { report, place, inner, known: Vec::new(), is_open: Cell::new(false) }
    }

    pub fn is_present(&self) -> bool {
        self.inner.is_some()
    }

    /// Returns the value of a key and marks the key as known.
    pub fn get(&mut self, key: &'static str) -> Option<Item<'r>> {
        if !self.known.contains(&key) {
            self.known.push(key);
        }
        let value = self.inner?.get(key)?;
        Some(Item { report: self.report, place: self.place.key(key), value: value.get_ref() })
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
        let mut table = Table::new(self.report, self.place.key(key), inner);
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
            DeValue::Table(_) => vec![Item { place: item.place.index(0), ..item }],
            _ => item.items(),
        };
        let mut values = Vec::new();
        for item in items {
            let Some(inner) = item.value.as_table() else {
                let tables: Vec<&str> = self.place.steps().iter().filter_map(KeySegment::as_key).chain([key]).collect();
                let hint = format!("add a `[[{}]]` line, followed by its keys", tables.join("."));
                item.mistyped("a table", Some(hint));
                continue;
            };
            if !self.report.budget.charge(size_of::<T>()) {
                break;
            }

            let mut table = Table::new(self.report, item.place, Some(inner));
            values.push(read(&mut table));
            table.finish();
        }
        values
    }

    /// All entries of a table with user-defined keys.
    pub fn entries(&self) -> Vec<(&'r str, Item<'r>)> {
        self.is_open.set(true);
        let all = self.inner.into_iter().flat_map(DeTable::iter);
        all.map(|(key, value)| {
            let place = self.place.key(key.get_ref().to_string());
            (key.get_ref().as_ref(), Item { report: self.report, place, value: value.get_ref() })
        })
        .collect()
    }

    pub fn missing(&self, key: &'static str, message: &str, hint: &str) {
        self.report.add(&self.place.key(key), Part::Key, Kind::Missing, message, Some(hint));
    }

    /// Reports the keys that no reader requested.
    pub fn finish(self) {
        if self.is_open.get() {
            return;
        }
        for key in self.inner.into_iter().flat_map(DeTable::keys) {
            let key: &str = key.get_ref();
            if self.report.is_full() {
                return;
            }
            if self.known.contains(&key) {
                continue;
            }
            let unknown = format!("unknown key `{key}`");
            let (kind, message, hint) = match self.compose_key(key) {
                Some(entry) if entry.fate == KeySupport::Absent => {
                    (Kind::Unsupported, format!("{NOT_YET}`{key}`"), entry.hint())
                }
                Some(entry) => (Kind::UnknownKey, unknown, entry.hint().or_else(|| self.advice(key))),
                None => (Kind::UnknownKey, unknown, self.advice(key)),
            };
            self.report.add(&self.place.key(key.to_owned()), Part::Key, kind, &message, hint.as_deref());
        }
    }

    /// The entry for `key` in the table of Compose keys.
    fn compose_key(&self, key: &str) -> Option<&'static Key> {
        // There are no services in the cluster's own file.
        let is_of_services = !self.place.steps().is_empty() || self.known.contains(&"service");
        Counterpart::at(self.place.steps()).filter(|_| is_of_services)?.key(key)
    }

    fn advice(&self, key: &str) -> Option<String> {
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
        /// Keys that are often misplaced in the parent table.
        const HOMES: [(&str, &str); 34] = [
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
        if let Some((_, ours)) = ALIASES.iter().find(|(theirs, ours)| *theirs == key && self.known.contains(ours)) {
            return Some(format!("did you mean `{ours}`?"));
        }
        if let Some(hint) = suggestion(key, self.known.iter().copied()) {
            return Some(hint);
        }
        match self.place.steps() {
            [] if self.known.contains(&"service") && key != "cluster" => {
                Some("service keys belong under a `[[service]]` line".to_owned())
            }
            [] | [KeySegment::Key(_), KeySegment::Index(_)] => {
                let (_, home) = HOMES.iter().find(|(theirs, _)| *theirs == key)?;
                Some(format!("`{key}` belongs in `{home}`"))
            }
            _ => {
                let known: Vec<String> = self.known.iter().map(|key| format!("`{key}`")).collect();
                Some(format!("valid keys here: {}", known.join(", ")))
            }
        }
    }
}

/// A value with its key path.
pub(super) struct Item<'r> {
    pub report: &'r Report<'r>,
    pub place: KeyPath,
    pub value: &'r DeValue<'r>,
}

impl<'r> Item<'r> {
    /// Reports a value that has the right type but is invalid.
    pub fn wrong(&self, message: impl AsRef<str>, hint: Option<&str>) {
        self.report.add(&self.place, Part::Value, Kind::Value, message.as_ref(), hint);
    }

    /// Reports that the value conflicts with another setting.
    pub fn conflict(&self, message: impl AsRef<str>, hint: &str) {
        self.report.add(&self.place, Part::Key, Kind::Conflict, message.as_ref(), Some(hint));
    }

    /// Reports that the value is valid but would have no effect.
    pub fn unsupported(&self, what: &str, meanwhile: &str) {
        let message = format!("{NOT_YET}{what}");
        self.report.add(&self.place, Part::Value, Kind::Unsupported, &message, Some(meanwhile));
    }

    pub fn unsupported_key(&self, what: &str, meanwhile: &str) {
        let message = format!("{NOT_YET}{what}");
        self.report.add(&self.place, Part::Key, Kind::Unsupported, &message, Some(meanwhile));
    }

    pub fn mistyped(&self, wanted: &str, hint: Option<String>) {
        let message = format!("expected {wanted}, found {}", type_name(self.value));
        self.report.add(&self.place, Part::Value, Kind::Type, &message, hint.as_deref());
    }

    pub fn string(&self) -> Option<&'r str> {
        if let Some(text) = self.value.as_str() {
            return Some(text);
        }
        // No key expects "true" as a string.
        self.mistyped("a string", self.in_quotes().filter(|_| !matches!(self.value, DeValue::Boolean(_))));
        None
    }

    /// The contents of the file that this value names.
    pub fn text_of_file(&self) -> Option<String> {
        let path = self.string()?;
        if self.report.budget.is_exceeded() {
            return None;
        }

        match (self.report.beside)(self.report.file, path) {
            Ok(text) => self.report.budget.charge(text.len()).then_some(text),
            Err(error) => {
                self.wrong(
                    format!("`{path}` cannot be read: {error}"),
                    Some("the path is relative to the file that refers to it"),
                );
                None
            }
        }
    }

    /// A free-form string, such as the value of a variable.
    pub fn free_text(&self) -> Option<&'r str> {
        if let Some(text) = self.value.as_str() {
            return Some(text);
        }
        self.mistyped("a string", self.in_quotes());
        None
    }

    fn in_quotes(&self) -> Option<String> {
        scalar_text(self.value).map(|text| format!("write it in quotes: \"{text}\""))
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
        self.mistyped("true or false", hint);
        None
    }

    pub fn table(&self) -> Option<&'r DeTable<'r>> {
        if let Some(table) = self.value.as_table() {
            return Some(table);
        }
        self.mistyped("a table", None);
        None
    }

    /// A non-negative integer.
    pub fn count(&self) -> Option<u32> {
        let DeValue::Integer(number) = self.value else {
            let hint = self.value.as_str().and_then(|text| text.parse::<u32>().ok());
            self.mistyped("a whole number", hint.map(|number| format!("write it without quotes: {number}")));
            return None;
        };
        match i128::from_str_radix(number.as_str(), number.radix()).map(u32::try_from) {
            Ok(Ok(number)) => Some(number),
            Ok(Err(_)) | Err(_) => {
                let sign = if number.as_str().starts_with('-') { "negative" } else { "too large" };
                self.wrong(format!("the number is {sign}"), None);
                None
            }
        }
    }

    /// A non-negative integer or float.
    pub fn number(&self) -> Option<f64> {
        let number = match self.value {
            DeValue::Integer(_) => return self.count().map(f64::from),
            DeValue::Float(number) => number.as_str().parse::<f64>().unwrap_or(f64::NAN),
            _ => {
                self.mistyped("a number", None);
                return None;
            }
        };
        if number >= 0.0 && number <= f64::from(u32::MAX) {
            return Some(number);
        }
        self.wrong(if number < 0.0 { "the number is negative" } else { "the number is too large" }, None);
        None
    }

    /// A duration in seconds, with millisecond precision.
    pub fn seconds(&self) -> Option<Duration> {
        if let Some(text) = self.value.as_str() {
            let hint = seconds_of(text).map(|seconds| format!("write the number of seconds: {seconds}"));
            self.mistyped("a number of seconds", hint);
            return None;
        }
        let millis = (self.number()? * 1000.0).round();
        // In range: at most 2^32 seconds.
        Some(Duration::from_millis(millis as u64))
    }

    /// Reads this value, which must be a table.
    pub fn read_table<T>(&self, read: impl FnOnce(&mut Table<'r>) -> T) -> T {
        let mut table = Table::new(self.report, self.place.clone(), self.value.as_table());
        let value = read(&mut table);
        table.finish();
        value
    }

    /// The elements of an array.
    pub fn items(&self) -> Vec<Item<'r>> {
        let Some(array) = self.value.as_array() else {
            let text = scalar_text(self.value).or_else(|| self.value.as_str().map(str::to_owned));
            self.mistyped("an array", text.map(|text| format!("write it in brackets: [\"{text}\"]")));
            return Vec::new();
        };
        let element = |(at, value): (usize, &'r ::toml::Spanned<DeValue<'r>>)| Item {
            report: self.report,
            place: self.place.index(at),
            value: value.get_ref(),
        };
        array.iter().enumerate().map(element).collect()
    }

    /// The arguments of a command. A single string is not split; the user must specify the boundaries.
    pub fn arguments(&self) -> Vec<(Item<'r>, &'r str)> {
        if let Some(text) = self.value.as_str() {
            self.mistyped("an array", arguments_of(text).map(|list| format!("write each argument separately: {list}")));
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
                self.wrong(error.to_string(), hint);
                None
            }
        }
    }

    /// A string that must be one of `words`.
    pub fn word(&self, words: &[&'static str]) -> Option<&'static str> {
        let Some(text) = self.value.as_str() else {
            self.mistyped(&orca_model::spec::check::one_of(words), None);
            return None;
        };
        if let Some(word) = words.iter().find(|word| **word == text) {
            return Some(word);
        }
        let choices = orca_model::spec::check::one_of(words);
        let hint = suggestion(text, words.iter().copied());
        self.wrong(format!("`{text}` is not {choices}"), hint.as_deref());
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

/// Parses a duration in the format of other tools into seconds: `90s`, `1m30s`, `500ms`, `1.5h`.
fn seconds_of(text: &str) -> Option<f64> {
    let mut rest = text.trim();
    let mut sum = 0.0;
    if rest.is_empty() || rest.len() > 32 {
        return None;
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(digits);
        let unit = after.trim_start();
        let letters = unit.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(unit.len());
        let (unit, after) = unit.split_at(letters);
        let millis = match unit {
            "ms" => 1.0,
            "" | "s" | "sec" | "secs" | "second" | "seconds" => 1000.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000.0,
            "h" | "hour" | "hours" => 3_600_000.0,
            _ => return None,
        };
        sum += number.parse::<f64>().ok()? * millis;
        rest = after.trim_start();
    }
    Some(sum.round() / 1000.0)
}

/// Formats a command string as an argument list. It is split as in Compose, unless it needs a shell.
fn arguments_of(text: &str) -> Option<String> {
    const SHOWN_MAX: usize = 200;
    let needs_shell = text.contains(['|', '&', ';', '<', '>', '`', '*', '\n']) || text.contains("$(");
    let arguments = match needs_shell {
        true => vec!["sh".to_owned(), "-c".to_owned(), text.to_owned()],
        false => shlex::split(text)?,
    };
    let list: Vec<String> = arguments.iter().map(|argument| quoted(argument)).collect();
    let list = format!("[{}]", list.join(", "));
    (!arguments.is_empty() && list.len() <= SHOWN_MAX).then_some(list)
}

/// As a TOML string.
fn quoted(text: &str) -> String {
    match text.contains(['"', '\\']) && !text.contains(['\'', '\n']) {
        true => format!("'{text}'"),
        false => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")),
    }
}
