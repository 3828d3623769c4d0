//! The jobs of the reader, which run in the child process. A result is one line of JSON, followed by the bytes of the
//! Wasm modules that it lists.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use orca_compose::SeedSource;
use orca_compose::checkout::{CheckoutError, CheckoutProject, ConvertedCheckout};
use orca_compose::directory::find_nested;
use orca_config::files::{ConfigLoadError, ConfigPaths, LoadedConfig, ReadOptions, summarize_problems};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use orca_model::project::{DeployInputs, DeployedProject};
use orca_model::spec::{BuildSpec, Settings};
use orca_rules::check::ValidProject;
use serde::{Deserialize, Serialize};

/// Maximum file errors to report. `orca plan` shows all.
const PROBLEMS_MAX: usize = 3;

/// `root` is the root of a checkout. Nothing outside it is read.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Job {
    /// The result is a [`ConfigSummary`]. `path` is the directory with the projects, or lists Compose files.
    Config { root: PathBuf, path: Option<String> },
    /// The result is a [`ComposeSummary`]. `deployed` is what the cluster has deployed under the project's name.
    Compose { root: PathBuf, path: Option<String>, deployed: Box<DeployedProject> },
    /// The result is a [`Context`](orca_source::Context). The `path` of the build is relative to `directory`.
    BuildContext { root: PathBuf, directory: PathBuf, service: ServiceName, build: Box<BuildSpec> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConfigSummary {
    pub projects: Vec<ValidProject>,
    pub service_files: Vec<PathBuf>,
    pub settings: Option<Settings>,
    /// The digest and size of each module that follows.
    pub modules: Vec<(String, usize)>,
    pub compose_sources: Vec<ComposeSource>,
    pub invalid_files: SortedMap<Label, String>,
}

/// A Compose project that has not been converted yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct ComposeSource {
    pub name: Label,
    /// The `path` of its [`Job::Compose`].
    pub path: Option<String>,
    /// It is below `services`, and so one of several projects.
    pub is_nested: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ComposeSummary {
    pub project: ValidProject,
    /// The directory to which the paths of its builds are relative.
    pub directory: PathBuf,
    pub inputs: DeployInputs,
    /// The initial data of each new volume.
    pub seeds: SortedMap<String, SeedSource>,
}

struct FoundConfig {
    config: LoadedConfig,
    compose_sources: Vec<ComposeSource>,
    invalid_files: SortedMap<Label, String>,
}

/// A mistake in the files of a repository, with paths relative to its root.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct InvalidFiles {
    pub message: String,
    pub fix: Option<String>,
}

impl Job {
    /// Runs the job and writes its result. A mistake in the files is a result too, so this fails only if writing does.
    pub(super) fn run(&self, output: &mut impl Write) -> io::Result<()> {
        match self {
            Job::Config { root, path } => match read_files(root, path.as_deref()) {
                Ok(config) => write_config(config, output),
                Err(error) => write_error(root, &format_load_error(&error), None, output),
            },
            Job::Compose { root, path, deployed } => match convert_compose(root, path.as_deref(), deployed) {
                Ok(summary) => write_result(Ok(summary), output),
                Err(error) => write_error(root, &format_load_error(&error), None, output),
            },
            Job::BuildContext { root, directory, service, build } => {
                let checkout_root = Some(root.as_path());
                match orca_source::read(orca_source::Request { service, build, directory, checkout_root }) {
                    Ok(context) => write_result(Ok(context), output),
                    Err(error) => {
                        let message = [vec![error.message], error.why].concat().join(": ");
                        write_error(root, &message, error.fix.into_iter().next(), output)
                    }
                }
            }
        }
    }
}

fn write_config(found: FoundConfig, output: &mut impl Write) -> io::Result<()> {
    let FoundConfig { config, compose_sources, invalid_files } = found;
    let LoadedConfig { projects, settings, modules, sources, bases: _, referenced_files: _ } = config;
    let summary = ConfigSummary {
        projects: projects.into_iter().map(ValidProject).collect(),
        service_files: sources.into_iter().map(|source| PathBuf::from(source.name)).collect(),
        settings,
        modules: modules.iter().map(|(digest, bytes)| (digest.clone(), bytes.len())).collect(),
        compose_sources,
        invalid_files,
    };

    write_result(Ok(summary), output)?;
    modules.values().try_for_each(|bytes| output.write_all(bytes))
}

/// Writes an error as the result. Its paths are made relative to the root of the repository.
fn write_error(root: &Path, message: &str, fix: Option<String>, output: &mut impl Write) -> io::Result<()> {
    write_result(Err::<(), _>(InvalidFiles { message: with_relative_paths(root, message), fix }), output)
}

fn with_relative_paths(root: &Path, message: &str) -> String {
    message.replace(&format!("{}/", root.display()), "")
}

fn write_result(result: Result<impl Serialize, InvalidFiles>, output: &mut impl Write) -> io::Result<()> {
    // `serde_json::to_writer` would add a second copy of the result's serializers to the binary.
    output.write_all(&serde_json::to_vec(&result)?)?;
    output.write_all(b"\n")
}

/// Loads the configuration in this directory of the repository, or in its root. In each directory, a service.toml takes
/// precedence over a Compose project, of which only the name is read.
fn read_files(root: &Path, path: Option<&str>) -> Result<FoundConfig, ConfigLoadError> {
    let (found, nested) = match listed_compose_files(root, path) {
        Some(_) => (ConfigPaths::default(), Vec::new()),
        None => find_projects(root, &config_directory(root, path)?)?,
    };

    let mut compose_sources = Vec::new();
    if found.services.is_empty() && nested.is_empty() {
        let name = compose_name(root, path)?;
        compose_sources.push(ComposeSource { name, path: path.map(str::to_owned), is_nested: false });
    }

    let (config, mut invalid_files) = read_valid_files(root, found, !nested.is_empty())?;
    for directory in nested {
        let path = directory.strip_prefix(root).unwrap_or(&directory).display().to_string();
        match compose_name(root, Some(&path)) {
            Ok(name) => {
                let mut names = config.projects.iter().map(|project| &project.name);
                if names.any(|other| *other == name) || compose_sources.iter().any(|other| other.name == name) {
                    return Err(load_error(format!("{path} and another directory both define the project {name}")));
                }
                compose_sources.push(ComposeSource { name, path: Some(path), is_nested: true });
            }
            Err(error) => {
                let text = format!("{path}: {}", with_relative_paths(root, &format_load_error(&error)));
                invalid_files.insert(orca_config::files::default_name_for_directory(&directory)?, text);
            }
        }
    }
    Ok(FoundConfig { config, compose_sources, invalid_files })
}

/// The service files of a directory, and the directories of its Compose projects unless it is one itself.
fn find_projects(root: &Path, directory: &Path) -> Result<(ConfigPaths, Vec<PathBuf>), ConfigLoadError> {
    let found = orca_config::files::find_in_directory(directory)?;
    let is_compose_project =
        found.services.is_empty() && CheckoutProject::find(root, directory).map_err(compose_load_error)?.is_some();
    Ok((found, if is_compose_project { Vec::new() } else { find_nested(directory) }))
}

fn compose_name(root: &Path, path: Option<&str>) -> Result<Label, ConfigLoadError> {
    let name = find_compose(root, path)?.name().map_err(compose_load_error)?;
    Label::new(&name).map_err(|error| load_error(error.to_string()))
}

/// Leaves out the service files that are invalid by themselves, and returns their errors by the name of their directory.
/// Fails if no project remains, or if the mistake is in the settings or between the files.
fn read_valid_files(
    root: &Path,
    found: ConfigPaths,
    has_compose_projects: bool,
) -> Result<(LoadedConfig, SortedMap<Label, String>), ConfigLoadError> {
    let read = |paths: &ConfigPaths| {
        orca_config::files::read(paths, ReadOptions { root: Some(root), describe_invalid_module })
    };
    let error = match read(&found) {
        Ok(config) => return Ok((config, SortedMap::new())),
        Err(error) if found.services.len() < 2 && !has_compose_projects => return Err(error),
        Err(error) => error,
    };

    let mut services = Vec::new();
    let mut invalid_files = SortedMap::new();
    for path in found.services {
        let Err(own_error) = read(&ConfigPaths { services: vec![path.clone()], settings: None }) else {
            services.push(path);
            continue;
        };
        let directory = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()?.parse().ok());
        let Some(directory) = directory else { return Err(error) };
        invalid_files.insert(directory, with_relative_paths(root, &format_load_error(&own_error)));
    }

    if services.is_empty() && !has_compose_projects {
        return Err(error);
    }
    Ok((read(&ConfigPaths { services, settings: found.settings })?, invalid_files))
}

/// The Compose files that `path` lists instead of a directory. Colons separate them, as in `COMPOSE_FILE`.
fn listed_compose_files(root: &Path, path: Option<&str>) -> Option<Vec<String>> {
    let path = path.filter(|path| !root.join(path).is_dir())?;
    let are_yaml = path.split(':').all(|name| name.ends_with(".yaml") || name.ends_with(".yml"));
    are_yaml.then(|| path.split(':').map(str::to_owned).collect())
}

fn config_directory(root: &Path, path: Option<&str>) -> Result<PathBuf, ConfigLoadError> {
    let Some(path) = path else { return Ok(root.to_owned()) };

    let directory = root.join(path);
    if !directory.is_dir() {
        return Err(load_error(format!("the repository has no directory {path} (set by `path`); nothing was changed")));
    }
    Ok(directory)
}

fn find_compose(root: &Path, path: Option<&str>) -> Result<CheckoutProject, ConfigLoadError> {
    let found = match listed_compose_files(root, path) {
        Some(names) => CheckoutProject::of_files(root, &names),
        None => CheckoutProject::find(root, &config_directory(root, path)?),
    };
    found.map_err(compose_load_error)?.ok_or_else(|| {
        let location = path.map_or_else(|| "the repository".to_owned(), |path| format!("{path} (set by `path`)"));
        load_error(format!(
            "there is no service.toml, services/*/service.toml or compose.yaml in {location}; nothing was changed. To \
             deploy Compose files with other names, list them in `path`, separated by colons"
        ))
    })
}

fn convert_compose(
    root: &Path,
    path: Option<&str>,
    deployed: &DeployedProject,
) -> Result<ComposeSummary, ConfigLoadError> {
    let found = find_compose(root, path)?;
    let directory = found.directory().to_owned();
    let ConvertedCheckout { project, imported } = found.convert(deployed.clone()).map_err(compose_load_error)?;
    Ok(ComposeSummary {
        project: ValidProject(project),
        directory,
        inputs: imported.deploy_inputs(),
        seeds: imported.seeds,
    })
}

fn compose_load_error(error: CheckoutError) -> ConfigLoadError {
    let CheckoutError::Invalid(problems) = error else { return load_error(error.to_string()) };

    // The first problems go into `why` with their hints, which name the setting that resolves them. In `problems`,
    // `format_load_error` would omit the hints.
    let why = problems.iter().take(PROBLEMS_MAX).map(ToString::to_string).collect();
    // `summarize_problems` takes each problem with the text of its file, but does not use the text.
    let problems: Vec<_> = problems.into_iter().map(|problem| (problem, "".into())).collect();
    ConfigLoadError { why, ..load_error(summarize_problems(&problems)) }
}

fn load_error(message: String) -> ConfigLoadError {
    ConfigLoadError { message, ..ConfigLoadError::default() }
}

/// The description and the hint for a module file that cannot be deployed.
fn describe_invalid_module(bytes: &[u8]) -> Option<(String, &'static str)> {
    // Every WebAssembly file starts with these bytes.
    if bytes.starts_with(b"\0asm") {
        return orca_source::component::describe_invalid(bytes);
    }
    match bytes.starts_with(b"version https://git-lfs") {
        true => Some(("a Git LFS pointer, not the file itself".to_owned(), "commit the module itself")),
        false => Some(("not WebAssembly".to_owned(), "commit the .wasm file that your build produces")),
    }
}

/// Formats the error on one line.
fn format_load_error(error: &ConfigLoadError) -> String {
    let problems = error.problems.iter().take(PROBLEMS_MAX);
    let problems = problems.map(|(problem, _)| format!("{}:{}: {}", problem.file, problem.line, problem.message));
    let details: Vec<String> = problems.chain(error.why.iter().cloned()).collect();
    if details.is_empty() { error.message.clone() } else { format!("{}: {}", error.message, details.join("; ")) }
}
