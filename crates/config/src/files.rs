//! Finds, reads and validates the files of a project directory, including the modules that they refer to. `orca deploy`
//! and GitOps deploys read a directory in the same way.
//!
//! A local deploy may refer to any file on the user's machine. A repository may not, because anyone with push access
//! could then read the server's files. Its reader therefore sets a [root](ReadOptions::root), outside which nothing is
//! opened.

mod modules;

use std::cell::RefCell;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{LABEL_LENGTH_MAX, Label};
use orca_model::spec::{Project, Settings};

use crate::toml::{Base, EXPANDED_BYTES_MAX, FILE_BYTES_MAX, FileReadError, Problem, SourceFile};
use crate::{text, toml};

pub const SERVICE_FILE: &str = "service.toml";
pub const CLUSTER_FILE: &str = "cluster.toml";
pub const SERVICES_DIRECTORY: &str = "services";

/// The configuration files that were found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConfigPaths {
    pub services: Vec<PathBuf>,
    pub settings: Option<PathBuf>,
}

/// The parsed contents of the configuration files.
#[derive(Debug)]
pub struct LoadedConfig {
    pub projects: Vec<Project>,
    pub settings: Option<Settings>,
    /// The bytes of their modules and of the archives of the modules' files, by hex SHA-256.
    pub modules: SortedMap<String, Vec<u8>>,
    /// The files of the projects, in the same order.
    pub sources: Vec<SourceFile>,
    /// The files that each project extends, in the same order.
    pub bases: Vec<Vec<Base>>,
    /// The files that the service files refer to, such as `.env`.
    pub referenced_files: SortedSet<PathBuf>,
}

/// How files are read.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions<'a> {
    /// Nothing outside this directory is opened, whatever the files name.
    pub root: Option<&'a Path>,
    /// Describes content that cannot run as a module, with a hint for fixing it.
    pub describe_invalid_module: fn(&[u8]) -> Option<(String, &'static str)>,
}

/// Why the files cannot be deployed.
#[derive(Debug, Default)]
pub struct ConfigLoadError {
    pub message: String,
    /// The causes.
    pub why: Vec<String>,
    /// The suggested next steps.
    pub fix: Vec<String>,
    /// All problems in the files, each with the text of its file. If there are any, the message gives their count.
    pub problems: Vec<(Problem, Arc<str>)>,
}

impl ConfigLoadError {
    fn new(message: String) -> ConfigLoadError {
        ConfigLoadError { message, ..ConfigLoadError::default() }
    }

    fn why(mut self, cause: impl Into<String>) -> ConfigLoadError {
        self.why.push(cause.into());
        self
    }

    fn fix(mut self, fix: impl Into<String>) -> ConfigLoadError {
        self.fix.push(fix.into());
        self
    }
}

pub fn unreadable(path: &Path, error: &io::Error) -> ConfigLoadError {
    ConfigLoadError::new(format!("{} cannot be read", path.display()))
        .why(error.to_string())
        .fix("specify a service.toml or a directory that contains one; `orca init` creates a new one")
}

/// Finds the directory's own service file, one in each directory below `services`, and the cluster's settings.
pub fn find_in_directory(directory: &Path) -> Result<ConfigPaths, ConfigLoadError> {
    let cluster_file = join_path(directory, CLUSTER_FILE);
    let service_file = join_path(directory, SERVICE_FILE);

    let mut paths = ConfigPaths::default();
    if cluster_file.is_file() {
        paths.settings = Some(cluster_file);
    }
    if service_file.is_file() {
        paths.services.push(service_file);
    }

    let services = join_path(directory, SERVICES_DIRECTORY);
    if services.is_dir() {
        let nested = nested_service_files(&services).map_err(|error| {
            ConfigLoadError::new(format!("{} cannot be read", services.display())).why(error.to_string())
        })?;
        paths.services.extend(nested);
    }

    Ok(paths)
}

/// The service files in the subdirectories of `directory`, sorted by path.
fn nested_service_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.path().join(SERVICE_FILE);
        if file.is_file() {
            files.push(file);
        }
    }
    files.stable_sort();
    Ok(files)
}

/// Joins the paths, and omits a leading `./` as a user would.
fn join_path(directory: &Path, name: &str) -> PathBuf {
    if directory == Path::new(".") { PathBuf::from(name) } else { directory.join(name) }
}

/// Reads the files that were found. The error contains every problem in every file.
pub fn read(paths: &ConfigPaths, options: ReadOptions<'_>) -> Result<LoadedConfig, ConfigLoadError> {
    read_with_variables(paths, options, None)
}

/// Like [`read`]. `variables` replaces the text of the `.env` beside each service file.
pub fn read_with_variables(
    paths: &ConfigPaths,
    options: ReadOptions<'_>,
    variables: Option<&str>,
) -> Result<LoadedConfig, ConfigLoadError> {
    let mut files = Vec::new();
    let mut total_bytes = 0;
    for path in &paths.services {
        let file = read_source_file(path, options)?;
        // With symbolic links, a small repository can contain one large file many times.
        total_bytes += file.text.len();
        if total_bytes > EXPANDED_BYTES_MAX {
            let message = format!("the service files exceed the limit of {} MiB in total", EXPANDED_BYTES_MAX >> 20);
            return Err(ConfigLoadError::new(message).fix("move large values into the image or a volume"));
        }

        files.push((file, default_name(path)?));
    }

    let mut problems: Vec<(Problem, Arc<str>)> = Vec::new();
    let referenced_files = RefCell::new(SortedSet::new());
    let read_file = |file: &SourceFile, path: &str| {
        // A base keeps its own variables, which determine the name and the domains of its project.
        if let Some(variables) = variables.filter(|_| path.trim_start_matches("./") == toml::VARIABLES_FILE)
            && files.iter().any(|(selected, _)| selected.name == file.name)
        {
            return Ok(variables.into());
        }
        let bytes = options.read_referenced_file(file, path)?;
        referenced_files.borrow_mut().insert(Path::new(&file.name).parent().unwrap_or(Path::new("")).join(path));
        Ok(bytes)
    };
    let toml::ProjectsWithBases { projects, bases } =
        toml::projects_with_bases(&files, &read_file, &|file, path| options.read_base(file, path));
    let projects = match projects {
        Ok(projects) => projects,
        Err(file_problems) => {
            let sources = files.iter().map(|(file, _)| file).chain(bases.iter().flatten().map(|base| &base.file));
            problems.extend(with_source_text(file_problems, &sources.collect::<Vec<_>>()));
            Vec::new()
        }
    };

    let settings = match &paths.settings {
        None => None,
        Some(path) => {
            let file = read_source_file(path, options)?;
            match toml::settings(&file) {
                Ok(settings) => Some(settings),
                Err(file_problems) => {
                    problems.extend(with_source_text(file_problems, &[&file]));
                    None
                }
            }
        }
    };

    if !problems.is_empty() {
        return Err(ConfigLoadError { message: summarize_problems(&problems), problems, ..ConfigLoadError::default() });
    }

    let sources = files.into_iter().map(|(file, _)| file).collect();
    let referenced_files = referenced_files.into_inner();
    let mut loaded = LoadedConfig { projects, settings, modules: SortedMap::new(), sources, bases, referenced_files };
    for (project, path) in loaded.projects.iter_mut().zip(&paths.services) {
        modules::read(options, project, path, &mut loaded.modules)?;
    }

    Ok(loaded)
}

fn read_source_file(path: &Path, options: ReadOptions<'_>) -> Result<SourceFile, ConfigLoadError> {
    match options.text(path) {
        Ok(text) => Ok(SourceFile { name: path.display().to_string(), text }),
        Err(error) => Err(unreadable(path, &error)),
    }
}

/// Pairs each problem with the text of its file.
fn with_source_text(problems: Vec<Problem>, files: &[&SourceFile]) -> Vec<(Problem, Arc<str>)> {
    let texts: SortedMap<&String, Arc<str>> =
        files.iter().map(|file| (&file.name, file.text.as_str().into())).collect();
    problems
        .into_iter()
        .map(|problem| {
            let text = texts.get(&problem.file).cloned();
            (problem, text.unwrap_or_default())
        })
        .collect()
}

/// Summarizes the problems, as in `3 problems in 2 files`.
pub fn summarize_problems(problems: &[(Problem, Arc<str>)]) -> String {
    let number = problems.len();
    let files: SortedSet<&str> = problems.iter().map(|(problem, _)| problem.file.as_str()).collect();
    let location = match files.len() {
        1 => problems[0].0.file.clone(),
        count => format!("{count} files"),
    };
    let noun = if number == 1 { "problem" } else { "problems" };
    format!("{number} {noun} in {location}")
}

impl ReadOptions<'_> {
    fn open(&self, path: &Path) -> io::Result<fs::File> {
        self.check_inside_root(path)?;
        fs::File::open(path)
    }

    fn check_inside_root(&self, path: &Path) -> io::Result<()> {
        if let Some(root) = self.root
            && !fs::canonicalize(path)?.starts_with(fs::canonicalize(root)?)
        {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is outside the repository"));
        }
        Ok(())
    }

    /// Reads a file, up to one byte more than [`FILE_BYTES_MAX`] so that an oversized file is detected.
    fn bytes(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// The [decoded](text::decode) text of a file. That of an oversized file is longer than [`FILE_BYTES_MAX`].
    pub fn text(&self, path: &Path) -> io::Result<String> {
        let bytes = self.bytes(path)?;
        // Decoding could shorten the truncated file enough to pass for a complete one.
        if bytes.len() > FILE_BYTES_MAX {
            return Ok(String::from_utf8_lossy(&bytes).into_owned());
        }
        text::decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// The content of a file that a service file names.
    pub fn read_referenced_file(&self, file: &SourceFile, path: &str) -> Result<Vec<u8>, FileReadError> {
        match self.bytes(&Path::new(&file.name).parent().unwrap_or(Path::new(".")).join(path)) {
            Ok(bytes) if bytes.len() > FILE_BYTES_MAX => {
                Err(FileReadError::Failed(format!("it is larger than {FILE_BYTES_MAX} bytes")))
            }
            Ok(bytes) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(FileReadError::Absent),
            Err(error) => Err(FileReadError::Failed(error.to_string())),
        }
    }

    /// The file that a service file extends, and the default name of its project.
    pub fn read_base(&self, file: &SourceFile, path: &str) -> Result<(SourceFile, Label), FileReadError> {
        let text = text::decode(&self.read_referenced_file(file, path)?)?;
        let path = shorten(&Path::new(&file.name).with_file_name("").join(path));
        let name = default_name(&path).map_err(|error| FileReadError::Failed(error.message))?;
        Ok((SourceFile { name: path.display().to_string(), text }, name))
    }
}

/// Removes `.` and `NAME/..` from a path, so that a file has the same name in every message. A symbolic link is kept,
/// because `..` leads to the parent of its target.
fn shorten(path: &Path) -> PathBuf {
    let mut short = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if short.file_name().is_some() && !short.is_symlink() => {
                short.pop();
            }
            other => short.push(other),
        }
    }
    short
}

/// A project without an explicit name is named after its directory.
pub fn default_name(path: &Path) -> Result<Label, ConfigLoadError> {
    let canonical = fs::canonicalize(path).map_err(|error| unreadable(path, &error))?;
    default_name_for_directory(canonical.parent().unwrap_or(&canonical))
}

/// The default name of a project in this directory.
pub fn default_name_for_directory(directory: &Path) -> Result<Label, ConfigLoadError> {
    let canonical = fs::canonicalize(directory).map_err(|error| unreadable(directory, &error))?;
    let directory = canonical.file_name().map(|name| name.to_string_lossy().to_lowercase());
    let name: String =
        directory.unwrap_or_default().chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let name: String = name.trim_matches('-').chars().take(LABEL_LENGTH_MAX).collect();
    Ok(Label::new(name.trim_matches('-')).unwrap_or_else(|_| Label::new("default").expect("this is a label")))
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    #[test]
    fn services_that_share_a_module_get_its_digest() {
        let directory = tempfile::tempdir().unwrap();
        let mut text = String::new();
        for (name, module) in [("a", "one"), ("b", "two"), ("c", "one")] {
            fs::write(directory.path().join(format!("{module}.wasm")), module).unwrap();
            writeln!(text, "[[service]]\nname = \"{name}\"\nmodule = \"{module}.wasm\"\nroutes = [\"/{name}/*\"]")
                .unwrap();
        }

        fs::write(directory.path().join(SERVICE_FILE), text).unwrap();
        let options = ReadOptions { root: None, describe_invalid_module: |_| None };
        let loaded = read(&find_in_directory(directory.path()).unwrap(), options).unwrap();
        let digests =
            loaded.projects[0].services.values().map(|service| service.source.module_digests().next().unwrap());
        let contents: Vec<&[u8]> = digests.map(|digest| loaded.modules[digest].as_slice()).collect();
        assert_eq!(contents.concat(), b"onetwoone");
    }

    fn read_directory(files: &[(&str, Vec<u8>)]) -> Option<Vec<Project>> {
        let directory = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, bytes)| fs::write(directory.path().join(name), bytes).unwrap());
        let options = ReadOptions { root: None, describe_invalid_module: |_| None };
        read(&find_in_directory(directory.path()).unwrap(), options).ok().map(|loaded| loaded.projects)
    }

    #[test]
    fn utf_16_files_are_read_like_plain_ones_but_a_mounted_file_keeps_its_bytes() {
        let service = "project = 'shop'\n[[service]]\nname = 'a'\nimage = 'a:${TAG}'\nenv_file = 'a.env'\n\
                       file = [{ path = '/a.conf', source = 'a.conf' }]\n";
        let utf_16 = |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let load = |encode: fn(&str) -> Vec<u8>, mounted| {
            let parsed = [(SERVICE_FILE, service), (".env", "TAG=7\n"), ("a.env", "COLOUR=gr\u{fc}n\n")];
            let mut files = Vec::from(parsed.map(|(name, text)| (name, encode(text))));
            files.push(("a.conf", mounted));
            read_directory(&files)
        };

        let plain = load(|text| text.into(), "\u{feff}mounted".into()).unwrap();
        assert_eq!(plain[0].services.values().next().unwrap().container.files[0].content, "\u{feff}mounted");
        assert_eq!(load(utf_16, "\u{feff}mounted".into()), Some(plain));
        assert_eq!(load(utf_16, utf_16("mounted")), None);
    }

    #[test]
    fn a_byte_order_mark_does_not_hide_that_a_file_is_too_large() {
        let text = format!("\u{feff}project = 'shop'\n{}#", service_with(""));
        for (length, is_read) in [(FILE_BYTES_MAX, true), (FILE_BYTES_MAX + 10, false)] {
            let mut bytes = text.clone().into_bytes();
            bytes.resize(length, b'x');
            assert_eq!(read_directory(&[(SERVICE_FILE, bytes)]).is_some(), is_read, "{length}");
        }
    }

    /// Reads copies of a service file, and expects one error that names the limit.
    #[track_caller]
    fn assert_too_large(copies: usize, text: &str) {
        let root = tempfile::tempdir().unwrap();
        for number in 0..copies {
            let directory = root.path().join(format!("services/p{number}"));
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(".env"), format!("TEXT={}", "x".repeat(100_000))).unwrap();
            fs::write(directory.join(SERVICE_FILE), text).unwrap();
        }

        let options = ReadOptions { root: Some(root.path()), describe_invalid_module: |_| None };
        let error = read(&find_in_directory(root.path()).unwrap(), options).map(drop).unwrap_err();

        let message = error.problems.last().map_or(&error.message, |(problem, _)| &problem.message);
        assert!(message.contains("the limit of 32 MiB"), "{message}");
    }

    fn service_with(keys: &str) -> String {
        format!("[[service]]\nname = 'web'\nimage = 'a'\nport = 80\n{keys}\n")
    }

    #[test]
    fn every_kind_of_expansion_stops_at_the_limit() {
        let networks: Vec<String> = (0..5000).map(|number| format!("2001:db8:{number:x}::/48")).collect();
        let domains: Vec<String> = (0..16).map(|number| format!("a{number}.test")).collect();
        let paths: Vec<String> = (0..16).map(|number| format!("/{number}")).collect();

        assert_too_large(1, &service_with(&format!("env.A = '{}'", "${TEXT}".repeat(1000))));
        assert_too_large(1, &service_with(&format!("command = {:?}", ["${TEXT}"; 1000])));
        assert_too_large(1, &service_with(&format!("env_file = {:?}", [".env"; 1000])));
        assert_too_large(1, &service_with(&"[[service.file]]\npath = '/a'\nsource = '.env'\n".repeat(1000)));
        assert_too_large(1, &service_with(&format!("expose = [{{ port = '7000-7127/tcp', from = {networks:?} }}]")));
        assert_too_large(1, &service_with(&format!("domains = {domains:?}\nroutes = {paths:?}")).repeat(600));
    }

    #[test]
    fn all_files_of_a_directory_share_the_limit() {
        assert_too_large(4, &service_with(&format!("env_file = {:?}", [".env"; 100])));
        assert_too_large(33, &"#".repeat(FILE_BYTES_MAX));
    }

    fn read_with_env_file(root: &Path, options: ReadOptions<'_>, path: &str) -> Result<LoadedConfig, ConfigLoadError> {
        let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nenv_file = \"{path}\"\n");
        fs::write(root.join("services/shop/service.toml"), text).unwrap();
        read(&find_in_directory(root).unwrap(), options)
    }

    #[test]
    fn a_repository_cannot_refer_to_files_outside_itself() {
        let tree = tempfile::tempdir().unwrap();
        fs::write(tree.path().join("outside.env"), "COLOUR=red\n").unwrap();
        let root = tree.path().join("repo");
        fs::create_dir_all(root.join("services/shop")).unwrap();
        std::os::unix::fs::symlink(tree.path().join("outside.env"), root.join("services/shop/link.env")).unwrap();
        fs::write(root.join("inside.env"), "COLOUR=red\n").unwrap();
        let outside = tree.path().join("outside.env");
        let options = ReadOptions { root: Some(&root), describe_invalid_module: |_| None };
        assert_eq!(read_with_env_file(&root, options, "../../inside.env").unwrap().projects.len(), 1);

        for path in ["../../../outside.env", "link.env", &outside.display().to_string()] {
            let error = format!("{:?}", read_with_env_file(&root, options, path).unwrap_err());
            assert!(error.contains("outside the repository") || error.contains("env_file"), "{error}");
        }

        let module = "[[service]]\nname = \"web\"\nmodule = \"../../../outside.env\"\n";
        fs::write(root.join("services/shop/service.toml"), module).unwrap();
        let error = read(&find_in_directory(&root).unwrap(), options).unwrap_err();
        assert!(error.why[0].contains("outside the repository"), "{error:?}");
    }
}
