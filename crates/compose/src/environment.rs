//! Reads the variables of each service, from its `env_file` and its `environment`.

use orca_config::toml::Kind;
use orca_model::collections::SortedMap;

use crate::load::join;
use crate::problem::{LoadedFile, SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};
use crate::secret::{Location, can_keep_env_file, is_secret};
use crate::variables::{Variables, assignments};
use crate::yaml::{Entry, Node, Part, Text, Value};
use crate::{Files, PathKind, Request};

/// A variable of a service's environment.
#[derive(Debug, Clone)]
pub struct Variable {
    /// `None` if the value should come from the shell and is not set there.
    pub text: Option<Text>,
    /// The position among the service's variables, which the output preserves.
    pub order: usize,
    /// The path of the `env_file` that sets it.
    pub env_file: Option<String>,
    /// The variable is in an `env_file` that service.toml refers to, so it is not copied to `env`.
    pub is_in_env_file: bool,
    /// The position of a value that refers to an unset variable, in a project without any file of variables.
    pub unset_reference: Option<SourceSpan>,
}

pub struct EnvironmentReader<'a> {
    pub request: &'a Request,
    pub variables: &'a Variables<'a>,
    pub files: &'a dyn Files,
    pub loaded_files: &'a [LoadedFile],
    /// The variables of each `env_file` that was read or taken from the record, by its path.
    pub env_files: SortedMap<String, SortedMap<String, String>>,
}

impl Variable {
    pub fn location<'a>(&'a self, service: &'a str, name: &'a str) -> Location<'a> {
        Location { service, variable: Some(name), env_file: self.env_file.as_deref() }
    }
}

/// The variables that a missing `env_file` had in the last deploy.
pub fn recorded_env_file<'a>(request: &'a Request, path: &str) -> Option<&'a SortedMap<String, String>> {
    request.deployed.record.inputs.env_files.get(path).filter(|_| !request.drop_missing_inputs)
}

impl EnvironmentReader<'_> {
    /// The variables of a service. Those in `environment` override those from `env_file`.
    pub fn read(&mut self, service: &Node, name: &str, report: &mut Report) -> SortedMap<String, Variable> {
        let mut assigned = Vec::new();
        if let Some(Value::List(items)) = service.get("env_file").map(|node| &node.value) {
            for item in items {
                assigned.extend(self.read_env_file(item, report));
            }
        }

        let entries = match service.get("environment") {
            None | Some(Node { value: Value::Null, .. }) => &[][..],
            Some(node) => node.map().unwrap_or_else(|| {
                report.expected(node, "a mapping or a list of strings");
                &[]
            }),
        };
        assigned.extend(entries.iter().map(|entry| (entry.key.clone(), self.read_entry(entry, name, report))));

        let ordered = assigned.into_iter().enumerate();
        ordered.map(|(order, (name, variable))| (name, Variable { order, ..variable })).collect()
    }

    fn read_env_file(&mut self, item: &Node, report: &mut Report) -> Vec<(String, Variable)> {
        let path = item.text().or_else(|| item.get("path").and_then(Node::text)).map(Text::expanded);
        let Some(path) = path else { return Vec::new() };
        let directory = self.loaded_files.get(item.span.file).map_or("", |loaded| &loaded.directory);
        let joined = join(directory, &path);

        let mut is_in_env_file = false;
        let pairs = match self.files.read_decoded(&joined) {
            Ok(source) => match assignments(&source.text, &|name| self.variables.get(name), &self.variables.budget) {
                Ok(pairs) => {
                    is_in_env_file = can_keep_env_file(&source.text, &pairs);
                    pairs
                }
                Err((line, reason)) => {
                    let message = format!("line {line} of {} cannot be read: {reason}", printable(&path));
                    report.error(item.span, Kind::Syntax, message, None);
                    return Vec::new();
                }
            },
            // The conversion of `env_file` reports it.
            Err(_) if self.files.kind(&joined) == PathKind::Missing => {
                let Some(recorded) = recorded_env_file(self.request, &joined) else { return Vec::new() };
                let bytes = recorded.iter().map(|(name, value)| name.len() + value.len()).sum();
                if self.variables.budget.charge(bytes).is_err() {
                    return Vec::new();
                }
                recorded.clone().into_iter().collect()
            }
            Err(reason) => {
                report.error(item.span, Kind::Value, format!("{} cannot be read: {reason}", printable(&path)), None);
                return Vec::new();
            }
        };

        self.env_files.insert(joined.clone(), pairs.iter().cloned().collect());
        let variables = pairs.into_iter().map(|(name, value)| {
            let text = Some(Text::literal(value));
            (name, Variable { text, order: 0, env_file: Some(joined.clone()), is_in_env_file, unset_reference: None })
        });
        variables.collect()
    }

    fn read_entry(&self, Entry { key, key_span, node }: &Entry, service: &str, report: &mut Report) -> Variable {
        let mut is_unset = self.variables.has_unset_reference(node.span);
        let text = match &node.value {
            Value::Text(text) => Some(text.clone()),
            // `NAME` without a value takes its value from the shell.
            Value::Null => {
                let value = self.variables.get(key);
                is_unset = value.is_none();
                let is_known = !is_unset || is_secret(key);
                is_known.then(|| Text { parts: vec![Part::Variable { name: key.clone(), value }] })
            }
            Value::List(_) | Value::Map(_) => {
                report.expected(node, "a string");
                None
            }
        };

        if text.is_none() && node.value == Value::Null {
            let note = "as in Compose, a variable without a value is omitted unless the shell or `.env` sets it";
            report.note(NoteSeverity::Changed, &format!("services.{service}.environment"), *key_span, note);
        }

        let unset_reference = (is_unset && self.variables.loaded_paths.is_empty()).then_some(*key_span);
        Variable { text, order: 0, env_file: None, is_in_env_file: false, unset_reference }
    }
}
