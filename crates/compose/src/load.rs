//! Loads Compose files into one project: substitutes variables, reads included files and extended services, and merges
//! the results.
//!
//! `include` adds everything in another file to the project, and `extends` copies the keys of one service into another.
//! In both cases, the keys of the referring file take precedence. A `directory` parameter is the base of a file's
//! relative paths. It is relative to the project's directory, and is either empty or ends in a slash.
//!
//! Variables come from the shell and from env files such as `.env`. A deploy also *stores* the variables that it used
//! in the cluster, so that a later deploy works on a machine that lacks the env file.

use std::rc::Rc;

use orca_config::toml::{Kind, SourceFile};
use orca_model::collections::SortedMap;
use orca_model::expansion::Budget;
use orca_rules::check::SERVICES_MAX;

use crate::budget::limit_error;
use crate::merge::{merge, normalize_service, remove_resets};
use crate::problem::{ImportError, LoadedFile, SourceSpan, printable};
use crate::variables::{Variables, assignments};
use crate::yaml::{self, Entry, Node, Value};
use crate::{Files, PathKind, normalize_text};

/// The limit on a project's files. It also ends a cycle of `include`.
const FILES_MAX: usize = 64;
/// The limit on the length of an `extends` chain, which may be cyclic.
const EXTENDS_DEPTH_MAX: usize = 16;
/// The `directory` of the files that the user has named.
const PROJECT_DIRECTORY: &str = "";
/// [`merge`] takes the key whose values it merges, which decides how lists are combined. Whole files and services need
/// no such rule.
const NO_KEY: &str = "";

pub struct Loader<'a> {
    pub files: &'a dyn Files,
    /// The files read so far. The `file` of a [`SourceSpan`] is an index into this list.
    pub loaded_files: Vec<LoadedFile>,
    pub variables: Variables<'a>,
    /// The parsed files that `extends` refers to, by path.
    extended_files: SortedMap<String, Rc<Node>>,
}

/// A file with the project's variables.
pub struct EnvFile {
    pub path: String,
    /// The user named the file on the command line, so it must exist unless its variables are stored.
    pub is_required: bool,
}

impl<'a> Loader<'a> {
    pub fn new(files: &'a dyn Files, shell: &'a dyn Fn(&str) -> Option<String>, budget: Budget) -> Loader<'a> {
        Loader {
            files,
            loaded_files: Vec::new(),
            variables: Variables::new(shell, budget),
            extended_files: SortedMap::new(),
        }
    }

    /// Loads the project's variables. Later files take precedence, and can refer to the variables of earlier ones.
    pub fn load_variables(&mut self, env_files: &[EnvFile]) -> Result<(), ImportError> {
        for EnvFile { path, is_required } in env_files {
            let is_absent = matches!(self.files.kind(path), PathKind::Missing | PathKind::Directory);
            let may_be_absent = !*is_required || self.is_replaced_by_stored_variables(path);
            if is_absent && may_be_absent {
                continue;
            }

            // For a required file that is absent, this returns the error.
            let pairs = self.read_env_file(path, SourceSpan::default())?;
            self.variables.add_file(path, pairs);
        }
        Ok(())
    }

    /// Whether the file is missing, and stored variables of the last deploy take its place.
    fn is_replaced_by_stored_variables(&self, path: &str) -> bool {
        let mut stored = self.variables.stored.values();
        stored.any(|stored| stored.is_file_missing && stored.record.file.as_deref() == Some(path))
    }

    /// The top-level `name` of the last file that has one.
    pub fn declared_name(&mut self, sources: &[SourceFile]) -> Result<Option<String>, ImportError> {
        for source in sources.iter().rev() {
            let text = normalize_text(source.text.clone());
            let file = self.register_file(SourceFile { name: source.name.clone(), text }, PROJECT_DIRECTORY);
            let documents = yaml::parse(&self.loaded_files[file].source.text, file)?;

            if let Some(mut name) = documents.iter().rev().find_map(|root| root.get("name")).cloned() {
                self.variables.substitute(&mut name)?;
                return Ok(name.text().map(yaml::Text::expanded).filter(|name| !name.is_empty()));
            }
        }
        Ok(None)
    }

    /// Merges these files into one project. Later files take precedence.
    pub fn project(&mut self, sources: Vec<SourceFile>) -> Result<Node, ImportError> {
        let mut project = Node::new(SourceSpan::default(), Value::Map(Vec::new()));
        for source in sources {
            let root = self.load_file(source, PROJECT_DIRECTORY)?;
            project = merge(project, root, NO_KEY);
        }

        // A value tagged `!reset` deletes that of an earlier file, so the tags are needed until all files are merged.
        remove_resets(&mut project);
        Ok(project)
    }

    /// Adds the variables of the `env_file` of an `include`. Existing variables take precedence.
    fn load_include_env_file(&mut self, path: &str, span: SourceSpan) -> Result<(), ImportError> {
        if !self.is_replaced_by_stored_variables(path) {
            let mut pairs = self.read_env_file(path, span)?;
            pairs.retain(|name, _| !self.variables.files.contains_key(name));
            self.variables.add_file(path, pairs);
        }
        Ok(())
    }

    /// The variables of a file. The last assignment of a name takes precedence.
    fn read_env_file(&mut self, path: &str, span: SourceSpan) -> Result<SortedMap<String, String>, ImportError> {
        let source = self.files.read_decoded(path).map_err(|reason| unreadable(path, &reason, span))?;
        let variables = &self.variables;
        let lookup = |name: &str| (variables.shell)(name).or_else(|| variables.files.get(name).cloned());
        match assignments(&source.text, &lookup, &variables.budget) {
            Ok(pairs) => Ok(pairs.into_iter().collect()),
            Err((line, reason)) => {
                // The error points to the start of the line, whose number is one-based.
                let start = source.text.split_inclusive('\n').take(line - 1).map(str::len).sum();
                let span = SourceSpan { file: self.register_file(source, PROJECT_DIRECTORY), start, end: start };
                Err(ImportError::new(span, Kind::Syntax, format!("this line cannot be read: {reason}"), None))
            }
        }
    }

    /// Counts a node's size against the project's budget, which bounds how much a small file can expand.
    fn charge_node(&self, node: &Node) -> Result<(), ImportError> {
        self.variables.budget.charge(node.bytes()).map_err(|exceeded| limit_error(exceeded, node.span))
    }

    /// Records a file for error messages and relative paths, and returns its index.
    fn register_file(&mut self, source: SourceFile, directory: &str) -> usize {
        self.loaded_files.push(LoadedFile { source, directory: directory.to_owned() });
        self.loaded_files.len() - 1
    }

    /// Loads a file, and resolves its `include` and `extends`.
    fn load_file(&mut self, source: SourceFile, directory: &str) -> Result<Node, ImportError> {
        let mut root = self.parse_file(source, directory)?;

        let mut merged = Node::new(root.span, Value::Map(Vec::new()));
        if let Some(include) = root.get("include") {
            let items = match &include.value {
                Value::List(items) => items.as_slice(),
                _ => std::slice::from_ref(include),
            };
            for item in items {
                let included = self.load_include(item, directory)?;
                merged = merge(merged, included, NO_KEY);
            }
        }

        let extended = self.extend_services(&root)?;
        if let Value::Map(entries) = &mut root.value {
            entries.retain(|entry| entry.key != "include");
            replace_services(entries, extended);
        }

        Ok(merge(merged, root, NO_KEY))
    }

    /// All services of a file by name, each merged with the service that it extends.
    fn extend_services(&mut self, root: &Node) -> Result<SortedMap<String, Node>, ImportError> {
        let names: Vec<String> = match root.get("services").and_then(Node::map) {
            Some(services) => services.iter().map(|entry| entry.key.clone()).collect(),
            None => Vec::new(),
        };

        if names.len() > SERVICES_MAX {
            let message = format!("this file has {} services; the limit is {SERVICES_MAX}", names.len());
            return Err(ImportError::new(root.span, Kind::Size, message, Some("split it into several projects")));
        }

        let mut extended = SortedMap::new();
        for name in names {
            // The service starts a chain, so no `extends` refers to it.
            let (reference_span, depth) = (SourceSpan::default(), 0);
            let service = self.resolve_extends(root, &name, reference_span, depth)?;
            self.charge_node(&service)?;
            extended.insert(name, service);
        }

        Ok(extended)
    }

    /// Parses a file, substitutes variables and normalizes its services for merging.
    fn parse_file(&mut self, source: SourceFile, directory: &str) -> Result<Node, ImportError> {
        let text = normalize_text(source.text);
        let file = self.register_file(SourceFile { text, ..source }, directory);
        if self.loaded_files.len() > FILES_MAX {
            let message = format!("this project has more than {FILES_MAX} files");
            return Err(ImportError::new(
                SourceSpan { file, ..SourceSpan::default() },
                Kind::Size,
                message,
                Some("check whether a file includes itself"),
            ));
        }

        // A file may have several YAML documents, which are merged like separate files.
        let documents = yaml::parse(&self.loaded_files[file].source.text, file)?;
        let mut root = Node::new(SourceSpan { file, ..SourceSpan::default() }, Value::Map(Vec::new()));
        for mut document in documents {
            match document.value {
                Value::Null => continue,
                Value::Map(_) => {}
                Value::Text(_) | Value::List(_) => {
                    let message = format!("expected a mapping with `services`, not {}", document.kind());
                    return Err(ImportError::new(
                        document.span,
                        Kind::Type,
                        message,
                        Some("check that this is a Compose file"),
                    ));
                }
            }

            self.charge_node(&document)?;
            self.variables.substitute(&mut document)?;
            normalize_services(&mut document);
            root = merge(root, document, NO_KEY);
        }

        Ok(root)
    }

    /// Loads the files of one `include` entry.
    fn load_include(&mut self, item: &Node, directory: &str) -> Result<Node, ImportError> {
        // The entry is either a mapping with options, or only the path.
        let (paths, env_files, project_directory) = match &item.value {
            Value::Map(entries) => {
                let known_keys = ["path", "project_directory", "env_file"];
                if let Some(entry) = entries.iter().find(|entry| !known_keys.contains(&entry.key.as_str())) {
                    let message = format!("`{}` is not a key of `include`", printable(&entry.key));
                    return Err(ImportError::new(entry.key_span, Kind::UnknownKey, message, None));
                }
                let paths = item.get("path").map(Node::strings).unwrap_or_default();
                let env_files = item.get("env_file").map(Node::strings).unwrap_or_default();
                (paths, env_files, item.get_string("project_directory"))
            }
            _ => (item.strings(), Vec::new(), None),
        };

        let Some(first_path) = paths.first() else {
            let message = "this `include` entry specifies no file";
            return Err(ImportError::new(item.span, Kind::Missing, message, Some("write `path: other.yaml`")));
        };

        // Relative paths in all files of the entry start at `project_directory`, or else at the first file's directory.
        let base_directory = match project_directory {
            Some(project_directory) => format!("{}/", join(directory, project_directory.trim_end_matches('/'))),
            None => parent(&join(directory, first_path)),
        };

        for path in env_files {
            self.load_include_env_file(&join(directory, &path), item.span)?;
        }

        let mut merged = Node::new(item.span, Value::Map(Vec::new()));
        for path in paths {
            let path = join(directory, &path);
            let source = self.files.read_decoded(&path).map_err(|reason| unreadable(&path, &reason, item.span))?;
            let root = self.load_file(source, &base_directory)?;
            merged = merge(merged, root, NO_KEY);
        }
        Ok(merged)
    }

    /// Merges the service `name` of the file `root` over the one that it extends. `reference_span` is the `extends`
    /// that led to this service, for errors.
    fn resolve_extends(
        &mut self,
        root: &Node,
        name: &str,
        reference_span: SourceSpan,
        depth: usize,
    ) -> Result<Node, ImportError> {
        let Some(service) = root.get("services").and_then(|services| services.get(name)) else {
            let message = format!("there is no service `{}` to extend", printable(name));
            return Err(ImportError::new(reference_span, Kind::Missing, message, None));
        };
        let Some(extends) = service.get("extends") else { return Ok(service.clone()) };

        if depth > EXTENDS_DEPTH_MAX {
            let message = format!(
                "`{}` extends itself, or its `extends` chain is longer than {EXTENDS_DEPTH_MAX}",
                printable(name)
            );
            return Err(ImportError::new(extends.span, Kind::Conflict, message, None));
        }

        // The value is either the name of a service in the same file, or a mapping with `service` and `file`.
        // Without `service`, it refers to the service that has the same name as this one.
        let (target, file) = match &extends.value {
            Value::Text(text) => (text.expanded(), None),
            _ => (extends.get_string("service").unwrap_or_else(|| name.to_owned()), extends.get_string("file")),
        };

        let base = match file {
            None => self.resolve_extends(root, &target, extends.span, depth + 1)?,
            Some(file) => {
                let other_root = self.load_extended_file(&file, extends.span)?;
                self.resolve_extends(&other_root, &target, extends.span, depth + 1)?
            }
        };

        let mut overrides = service.clone();
        if let Value::Map(entries) = &mut overrides.value {
            entries.retain(|entry| entry.key != "extends");
        }

        Ok(merge(base, overrides, NO_KEY))
    }

    /// The file that the `extends` at `span` refers to. Each file is parsed once, however many services refer to it.
    fn load_extended_file(&mut self, file: &str, span: SourceSpan) -> Result<Rc<Node>, ImportError> {
        let directory = self.loaded_files.get(span.file).map_or("", |loaded| &loaded.directory).to_owned();
        let path = join(&directory, file);
        if let Some(root) = self.extended_files.get(&path) {
            return Ok(Rc::clone(root));
        }

        let source = self.files.read_decoded(&path).map_err(|reason| unreadable(&path, &reason, span))?;
        let root = Rc::new(self.parse_file(source, &parent(&path))?);
        self.extended_files.insert(path, Rc::clone(&root));
        Ok(root)
    }
}

/// Replaces the definitions under `services` in the top-level entries of a file.
fn replace_services(entries: &mut [Entry], mut replacements: SortedMap<String, Node>) {
    let Some(entry) = entries.iter_mut().find(|entry| entry.key == "services") else { return };
    let Value::Map(services) = &mut entry.node.value else { return };

    for service in services {
        if let Some(node) = replacements.remove(&service.key) {
            service.node = node;
        }
    }
}

fn normalize_services(document: &mut Node) {
    let Value::Map(entries) = &mut document.value else { return };

    for entry in entries.iter_mut().filter(|entry| entry.key == "services") {
        if let Value::Map(services) = &mut entry.node.value {
            services.iter_mut().for_each(|service| normalize_service(&mut service.node));
        }
    }
}

fn unreadable(path: &str, reason: &str, span: SourceSpan) -> ImportError {
    ImportError::new(span, Kind::Missing, format!("{} cannot be read: {reason}", printable(path)), None)
}

/// Converts a path relative to `directory` into one relative to the project's directory, and resolves `.` and
/// `..`. An absolute path, or one in the home directory, is returned unchanged.
pub fn join(directory: &str, path: &str) -> String {
    if path.starts_with(['/', '~']) {
        return path.to_owned();
    }

    let mut parts: Vec<&str> = Vec::new();
    for part in directory.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }

    let root = if directory.starts_with('/') { "/" } else { "" };
    format!("{root}{}", parts.join("/"))
}

/// Formats a project-relative path for service.toml.
pub fn format_path(path: &str) -> String {
    if path.starts_with(['/', '~']) || path.starts_with("../") { path.to_owned() } else { format!("./{path}") }
}

/// The directory of a path with its final slash, or an empty string if the path has no directory.
fn parent(path: &str) -> String {
    path.rfind('/').map(|slash| path[..=slash].to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::join;

    #[test]
    fn joined_paths_are_relative_to_the_project_directory() {
        let joined = [
            ("", "./a.conf"),
            ("sub/", "../b"),
            ("sub/", "./x/../c"),
            ("", "../d"),
            ("sub/", "/etc/e"),
            ("/srv/", "f"),
        ];
        let joined = joined.map(|(directory, path)| join(directory, path));
        assert_eq!(joined, ["a.conf", "b", "sub/c", "../d", "/etc/e", "/srv/f"]);
    }
}
