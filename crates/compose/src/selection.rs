//! Selects the name, the env files and the profiles of a project. An option takes precedence over the environment, and
//! that over the options of the last deploy.

use orca_config::toml::Problem;
use orca_model::project::FileSelection;

use crate::budget::new_budget;
use crate::load::{EnvFile, Loader};
use crate::problem::{ImportError, problem};
use crate::{Files, Request, label};

const DEFAULT_ENV_FILE: &str = ".env";
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The options that the cluster remembers after this deploy.
pub fn selection(request: &Request, files: &dyn Files) -> FileSelection {
    let last = &request.deployed.record.selection;
    let mut env_files = requested_env_files(request, files);
    if env_files.is_empty() {
        env_files.clone_from(&last.env_files);
    } else if env_files == [DEFAULT_ENV_FILE] {
        env_files.clear();
    }

    let mut profiles = if request.profiles.is_empty() { last.profiles.clone() } else { request.profiles.clone() };
    profiles.retain(|profile| !profile.is_empty());

    let defines_project_name = last.defines_project_name || request.deployed.is_new();
    // The caller of the import has found the Compose files, and records them.
    FileSelection { env_files, profiles, defines_project_name, compose_files: None }
}

fn requested_env_files(request: &Request, files: &dyn Files) -> Vec<String> {
    if !request.env_files.is_empty() {
        return request.env_files.clone();
    }
    let listed = files.variable("COMPOSE_ENV_FILES").unwrap_or_default();
    listed.split(',').map(str::trim).filter(|path| !path.is_empty()).map(str::to_owned).collect()
}

/// The files that provide the variables. Later ones take precedence.
pub fn env_files(request: &Request, files: &dyn Files) -> Vec<EnvFile> {
    let is_required = !requested_env_files(request, files).is_empty();
    let mut paths = selection(request, files).env_files;
    if paths.is_empty() {
        paths.push(DEFAULT_ENV_FILE.to_owned());
    }
    paths.into_iter().map(|path| EnvFile { path, is_required }).collect()
}

/// Reads a variable of the command's environment, in which the option `-p` is `COMPOSE_PROJECT_NAME`.
pub fn shell_variable(request: &Request, files: &dyn Files, name: &str) -> Option<String> {
    request.project_name.clone().filter(|_| name == NAME_VARIABLE).or_else(|| files.variable(name))
}

pub fn project_name(request: &Request, files: &dyn Files) -> Result<String, Vec<Problem>> {
    let shell = |name: &str| shell_variable(request, files, name);
    let mut loader = Loader::new(files, &shell, new_budget());
    // The record may have the variables of a missing file. Otherwise, the import reports the file.
    let mut env_files = env_files(request, files);
    env_files.iter_mut().for_each(|file| file.is_required = false);

    match loader.load_variables(&env_files).and_then(|()| find_name(&mut loader, request)) {
        Ok(name) => Ok(label(name.as_deref().unwrap_or(&request.default_name))),
        Err(error) => Err(vec![problem(&loader.loaded_files, error)]),
    }
}

/// Loads the variables, and returns the project's name if they or the files specify one.
pub fn load_name(loader: &mut Loader<'_>, request: &Request, files: &dyn Files) -> Result<Option<String>, ImportError> {
    loader.load_variables(&env_files(request, files))?;
    find_name(loader, request)
}

fn find_name(loader: &mut Loader<'_>, request: &Request) -> Result<Option<String>, ImportError> {
    match loader.variables.get(NAME_VARIABLE).filter(|name| !name.is_empty()) {
        Some(name) => Ok(Some(name)),
        None => loader.declared_name(&request.sources),
    }
}

/// The project's name in Compose, which begins the names of its Docker volumes. It can differ from the name in Orca.
pub fn compose_name(name: Option<&str>, request: &Request, files: &dyn Files) -> String {
    let directory = files.directory_name();
    let mut name = name.or(directory.as_deref()).unwrap_or(&request.default_name).to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    name.trim_start_matches(['-', '_']).to_owned()
}
