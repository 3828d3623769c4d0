//! Finds the names of a directory's projects without converting or validating them. It cannot fail: the name in an
//! invalid file is taken from the line that declares it.

use std::fs;
use std::path::{Path, PathBuf};

use orca_compose::directory::find_nested;
use orca_config::toml::{SourceFile, VARIABLES_FILE};
use orca_model::id::Label;

use crate::files::compose::COMPOSE_FILES;
use crate::files::{self, FileSelection};

pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

#[derive(Debug, Default)]
pub struct CurrentProjects {
    pub names: Vec<Label>,
    /// Whether the directory has only source code, and so may never have been deployed under its own name.
    pub is_assumed: bool,
}

impl CurrentProjects {
    /// Whether the directory has a project, even if its name is unknown.
    pub fn exists(&self) -> bool {
        !self.names.is_empty() || !self.is_assumed
    }
}

/// `variable` is the value of `COMPOSE_PROJECT_NAME`. The kinds of file have the same precedence as in a deploy.
pub fn find(directory: &Path, variable: Option<&str>) -> CurrentProjects {
    let declared = |names: Vec<Label>| CurrentProjects { names, is_assumed: false };
    if let Some(name) = variable.filter(|name| !name.is_empty()) {
        return declared(Vec::from_iter(compose_label(name)));
    }

    let service_files = orca_config::files::find_in_directory(directory).unwrap_or_default().services;
    let nested = || find_nested(directory).into_iter().flat_map(|nested| find(&nested, None).names);
    if !service_files.is_empty() {
        return declared(service_files.iter().filter_map(|path| service_file_project(path)).chain(nested()).collect());
    }

    if can_read_variables(&directory.join(VARIABLES_FILE))
        && let Ok(Some(name)) = files::compose_project_name(&FileSelection::of_paths(&[directory.to_owned()]), false)
    {
        return declared(vec![name]);
    }

    let compose_files = find_compose_files(directory);
    if !compose_files.is_empty() {
        return declared(scan_compose_projects(directory, &compose_files));
    }

    let name = orca_source::detect(directory).and_then(|_| files::project_name_from_directory(directory).ok());
    match (name, Vec::from_iter(nested())) {
        (None, names) if !names.is_empty() => declared(names),
        (name, _) => CurrentProjects { names: Vec::from_iter(name), is_assumed: true },
    }
}

/// Password managers provide `.env` as a named pipe, and reading that can block.
fn can_read_variables(path: &Path) -> bool {
    path.is_file() || !path.exists()
}

fn service_file_project(path: &Path) -> Option<Label> {
    let default_name = files::default_project_name(path).ok()?;
    let text = read_lossy(path)?;
    let top_level = text.lines().map(str::trim_start).take_while(|line| !line.starts_with('['));
    let Some(name) = scan_value(top_level, "project", '=') else { return Some(default_name) };
    if let Ok(name) = Label::new(name) {
        return Some(name);
    }

    // The name may contain a variable.
    if !can_read_variables(&path.with_file_name(VARIABLES_FILE)) {
        return None;
    }
    let file = SourceFile { name: path.display().to_string(), text };
    files::parse_project(file, &default_name).ok().map(|project| project.name)
}

/// The default Compose file or, if there is none, files such as `docker-compose.production.yml`.
fn find_compose_files(directory: &Path) -> Vec<PathBuf> {
    if let Some(path) = COMPOSE_FILES.iter().map(|name| directory.join(name)).find(|path| path.is_file()) {
        return vec![path];
    }

    let is_compose_name = |name: &str| {
        (name.starts_with("compose") || name.starts_with("docker-compose"))
            && (name.ends_with(".yml") || name.ends_with(".yaml"))
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| is_compose_name(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// The projects of Compose files that a deploy without options cannot read.
fn scan_compose_projects(directory: &Path, paths: &[PathBuf]) -> Vec<Label> {
    let variables = read_lossy(&directory.join(VARIABLES_FILE)).unwrap_or_default();
    let assignments = variables.lines().rev().map(|line| line.trim_start().trim_start_matches("export "));
    if let Some(name) = scan_value(assignments, NAME_VARIABLE, '=') {
        return Vec::from_iter(compose_label(name));
    }

    let mut names = Vec::new();
    for text in paths.iter().filter_map(|path| read_lossy(path)) {
        let name = match scan_value(text.lines(), "name", ':') {
            Some(name) => compose_label(name),
            None => files::project_name_from_directory(directory).ok(),
        };
        if let Some(name) = name
            && !names.contains(&name)
        {
            names.push(name);
        }
    }
    names
}

/// `None` if the name contains a variable.
fn compose_label(name: &str) -> Option<Label> {
    Label::new(&orca_compose::label(name)).ok().filter(|_| !name.contains('$'))
}

/// The value in the first line that starts with the key, without quotes and without a comment.
fn scan_value<'a>(mut lines: impl Iterator<Item = &'a str>, key: &str, separator: char) -> Option<&'a str> {
    const QUOTES: [char; 2] = ['"', '\''];
    lines.find_map(|line| {
        let (name, rest) = line.split_once(separator)?;
        let value = rest.split('#').next()?.trim().trim_matches(QUOTES);
        (name.trim_end().trim_matches(QUOTES) == key && !value.is_empty()).then_some(value)
    })
}

/// The text of a regular file of an acceptable size, even if it is not valid UTF-8.
fn read_lossy(path: &Path) -> Option<String> {
    const BYTES_MAX: u64 = 16 << 20;
    fs::metadata(path).ok().filter(|metadata| metadata.is_file() && metadata.len() <= BYTES_MAX)?;
    let bytes = fs::read(path).ok()?;
    let text = orca_config::text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    Some(orca_compose::normalize_text(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The projects of a directory `shop` with these files.
    fn projects(contents: &[(&str, &str)], variable: Option<&str>) -> String {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("shop");
        fs::create_dir(&directory).unwrap();
        for (name, text) in contents {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        find(&directory, variable).names.iter().map(Label::as_str).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_variable_takes_precedence_over_the_files() {
        let compose = ("compose.yaml", "name: blog\nservices: {}\n");
        assert_eq!(projects(&[], None), "");
        assert_eq!(projects(&[compose], Some("")), "blog");
        assert_eq!(projects(&[compose], Some("Staging")), "staging");
        assert_eq!(projects(&[compose, (".env", "COMPOSE_PROJECT_NAME=test\n")], None), "test");
        assert_eq!(projects(&[compose, ("service.toml", "")], None), "shop");
        assert_eq!(projects(&[("services/a/service.toml", ""), ("services/b/service.toml", "")], None), "a b");
        assert_eq!(projects(&[("compose.prod.yaml", "services: {}\n")], None), "shop");
    }

    #[test]
    fn an_invalid_file_still_names_its_project() {
        for (name, text, expected) in [
            ("compose.yaml", "services: [\n  name: other\n", "shop"),
            ("compose.yaml", "name: 'blog' # live\nservices: [\n", "blog"),
            ("compose.yaml", "name: ${NAME}\nservices: [\n", ""),
            ("service.toml", "project = \"blog\"\n[[service\n", "blog"),
            ("service.toml", "[[service\nproject = \"blog\"\n", "shop"),
        ] {
            assert_eq!(projects(&[(name, text)], None), expected, "{text}");
        }
    }
}
