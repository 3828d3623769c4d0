//! Turns the paths on the command line into the projects that `orca deploy` sends to the cluster.
//!
//! There are three kinds of input, which are tried in this order:
//!
//! 1. Compose files, which are converted to the text of a service.toml.
//! 2. A directory that has only source code, for which the text of a service.toml is generated.
//! 3. Orca's own service.toml files.
//!
//! Each project therefore has a service.toml text. That text is kept after parsing, so that a problem can be shown at
//! its line and column even if only the cluster detects it, such as a route that another project owns.
//!
//! A project that comes from Compose files is called *converted*. The cluster stores a *record* of such a project, with
//! the options and variables of its last deploy, which the next conversion reuses. The passwords in its Compose files
//! become secrets, whose values are sent with the deploy.
//!
//! Before a deploy, the cluster *plans* it: it reports what would change, without changing anything.

mod choice;
pub mod compose;
mod foreign;
mod nested;
mod selection;
mod source;

use std::fmt::Write as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use orca_cluster::apply::put::validation_errors_of;
use orca_compose::ImportResult;
use orca_config::files::{CLUSTER_FILE, ConfigLoadError, ConfigPaths, ReadOptions, SERVICE_FILE};
use orca_config::toml;
use orca_config::toml::{Base, Problem, SourceFile};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ServiceName};
use orca_model::project::inputs::SecretUpdate;
use orca_model::project::{DeployInputs, DeployedProject};
use orca_model::spec::{Project, Service, Settings};
use orca_source::component::describe_invalid;
use orca_wire::message::build::BuildResult;

pub use self::choice::check_assumed_service;
pub use self::nested::{defines_several_projects, split_selection};
pub use self::selection::FileSelection;
use crate::exit::{Exit, Failure};

/// The files are the user's own, so they may refer to files outside their directory.
const READ_OPTIONS: ReadOptions<'static> = ReadOptions { root: None, describe_invalid_module: describe_invalid };
/// Ends the message about a problem that is found before the project is sent to the cluster.
const NOTHING_SENT: &str = "nothing was sent";
pub const SETTINGS_HINT: &str = "to apply only the cluster's settings: orca deploy -f cluster.toml";

/// The parsed contents of the configuration files.
#[derive(Debug)]
pub struct ProjectFiles {
    pub projects: Vec<Project>,
    /// The contents of the cluster.toml, if there is one.
    pub settings: Option<Settings>,
    /// The bytes of the Wasm modules, by hex SHA-256.
    pub modules: SortedMap<String, Vec<u8>>,
    /// The service.toml text of each project, in the order of `projects`.
    sources: Vec<SourceFile>,
    /// The files that each project extends, in the same order.
    bases: Vec<Vec<Base>>,
    /// Present if the project comes from Compose files.
    pub converted: Option<Converted>,
    /// The service.toml that is assumed for a directory that has only source code.
    pub assumed_service_file: Option<String>,
    /// The names of all files that were read.
    pub files_read: Vec<String>,
    /// The files and options from the command line. It is empty for generated text.
    selection: FileSelection,
    /// Whether problems are shown in colour.
    colour: bool,
}

/// The conversion of a Compose project.
pub struct Converted {
    /// The generated service.toml, with the secrets and the record of the project.
    pub imported: ImportResult,
    /// The project as it was deployed before.
    pub deployed: DeployedProject,
}

/// The files of a Compose project.
struct ComposePaths {
    /// There is at least one. The first determines the project's directory.
    files: Vec<PathBuf>,
    /// The cluster.toml of the selected directory.
    settings: Option<PathBuf>,
}

/// A directory that has source code and no service.toml.
struct SourceDirectory {
    /// The service.toml that is assumed for it.
    service_file: SourceFile,
    /// Its cluster.toml.
    settings: Option<PathBuf>,
}

impl Converted {
    /// The value that Compose would use for a secret. If the project defines none, Compose treats an optional secret as
    /// empty, and any other secret has no value.
    pub fn value(&self, name: &str) -> Option<&str> {
        match self.imported.secrets.get(name)? {
            Some(value) => Some(value.as_str()),
            None if self.imported.optional_secrets.contains(name) => Some(""),
            None => None,
        }
    }
}

/// Omits the secret values.
impl std::fmt::Debug for Converted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Converted").field("project", &self.imported.project).finish_non_exhaustive()
    }
}

impl ProjectFiles {
    /// A copy of a converted project that does not refer to these secrets.
    ///
    /// The cluster refuses to plan a project whose secrets are missing, but the secrets of a Compose project are not
    /// stored yet when its deploy is planned. The copy is planned instead. It is never deployed.
    pub fn without_secrets(&self, names: &SortedSet<String>) -> Result<ProjectFiles, Failure> {
        // Most references are replaced with a placeholder in the text. Those in `edge`, the proxy settings of a
        // service, are not, because a placeholder is not a valid password hash for `basic_auth`. The `basic_auth` users
        // that need them are removed after parsing instead.
        let edge_secrets: SortedSet<&str> = self.services().flat_map(|service| service.edge.secrets()).collect();

        let mut sources = self.sources.clone();
        for source in &mut sources {
            for name in names.iter().filter(|name| !edge_secrets.contains(name.as_str())) {
                source.text = replace_with_placeholder(&source.text, name);
            }
        }

        let mut files = parse_generated(sources, self.settings.clone(), self.colour)?;
        let services = files.projects.iter_mut().flat_map(|project| project.services.values_mut());
        // The copy has the same projects and services as the original, in the same order.
        for (service, original) in services.zip(self.services()) {
            // Remove the references that could not be replaced in the text.
            if let Some(build) = &mut service.build {
                build.secrets.retain(|_, name| !names.contains(name.as_str()));
            }
            service.edge.basic_auth.retain(|user| user.secrets().all(|name| !names.contains(name)));

            // The original may have changed since it was parsed: a build sets its image.
            service.source.clone_from(&original.source);
        }

        Ok(files)
    }

    fn services(&self) -> impl Iterator<Item = &Service> {
        self.projects.iter().flat_map(|project| project.services.values())
    }

    /// The secrets and the record that the deploy of a Compose project sends with its services. The cluster stores the
    /// record, so that a later deploy can reuse the options and variables of this one.
    ///
    /// `selected` is `None` if all services are deployed. `update` chooses the stored secrets that the values in the
    /// files replace. Returns `None` for other kinds of project.
    pub fn deploy_inputs(&self, selected: Option<&[Label]>, update: SecretUpdate) -> Option<Box<DeployInputs>> {
        let converted = self.converted.as_ref()?;
        let mut inputs = converted.imported.deploy_inputs();
        inputs.secrets.update = update;
        if let Some(selected) = selected {
            inputs.record.services.retain(|name, _| selected.contains(name));
        }

        Some(Box::new(inputs))
    }

    /// Whether the cluster's record of a Compose project may be outdated. A deploy is then needed even if no service
    /// changes.
    pub fn has_new_record(&self) -> bool {
        let Some(Converted { imported, deployed }) = &self.converted else { return false };

        // Only the cluster can compare a secret with its stored digest, so any value in the files may be a new one.
        let has_secret_values = imported.secrets.values().any(Option::is_some);
        if has_secret_values {
            return true;
        }

        let record_after_deploy = deployed.record.updated(&imported.record);
        record_after_deploy != deployed.record
    }

    /// The directory to which the paths of a project are relative.
    pub fn directory(&self, project: &Label) -> PathBuf {
        let index = self.projects.iter().position(|candidate| candidate.name == *project);
        let file_name = index.map_or("", |index| self.sources[index].name.as_str());

        compose::project_directory(Path::new(file_name)).to_owned()
    }

    /// The directories of the files that a project extends.
    pub fn base_directories(&self, project: &Label) -> Vec<&Path> {
        let bases = self.projects.iter().zip(&self.bases).filter(|(candidate, _)| candidate.name == *project);
        bases.flat_map(|(_, bases)| bases).map(|base| compose::project_directory(Path::new(&base.file.name))).collect()
    }

    /// Sets the image or module that a build has produced or will produce.
    pub fn set_build_result(&mut self, name: &ServiceName, built: &BuildResult) {
        let Some(project) = self.projects.iter_mut().find(|project| project.name == name.project) else { return };
        let Some(service) = project.services.get_mut(&name.service) else { return };

        built.apply_to(&mut service.source);
    }

    /// One line for each `.env` whose variables are used, such as `from .env: TAG=1.4, PORT=8080`.
    pub fn variables(&self) -> Vec<String> {
        // The variables of a Compose project were substituted during its conversion.
        if self.converted.is_some() {
            return Vec::new();
        }

        let projects = self.sources.iter().zip(&self.bases);
        projects.flat_map(|(file, bases)| describe_variables(&with_bases(file, bases), &self.selection)).collect()
    }

    /// Shows why the cluster refused a deploy at the lines that caused it, such as a route that is already taken. A
    /// failure that concerns nothing in the files is returned unchanged.
    pub fn locate_conflicts(&self, failure: Failure) -> Failure {
        let mut problems = Vec::new();
        for ((project, file), bases) in self.projects.iter().zip(&self.sources).zip(&self.bases) {
            let errors = validation_errors_of(project, &failure.conflicts);
            for problem in toml::locate_conflicts(file, bases, &errors) {
                let source = with_bases(file, bases).into_iter().find(|source| source.name == problem.file);
                problems.push((problem, Arc::<str>::from(source.unwrap_or(file).text.as_str())));
            }
        }

        if problems.is_empty() {
            return failure;
        }

        let mut located = problems_failure(problems, "nothing was deployed", self.colour);
        located.conflicts.clone_from(&failure.conflicts);

        // If the token lacks a permission, the files may be correct, so the exit code must not report invalid input.
        if failure.exit == Exit::Unauthorised {
            located.exit = failure.exit;
        }
        located
    }
}

/// Replaces each `${secrets.NAME}` in the text of a converted project with plain text.
fn replace_with_placeholder(text: &str, name: &str) -> String {
    let reference = format!("${{secrets.{name}}}");
    let placeholder = format!("(new secret {name})");

    let mut replaced = String::new();
    for line in text.split_inclusive('\n') {
        // This line lists the secrets of a build. They must be references, so a placeholder would not parse.
        if line.starts_with("secrets = {") {
            replaced.push_str(line);
        } else {
            replaced.push_str(&line.replace(&reference, &placeholder));
        }
    }
    replaced
}

/// A service.toml, followed by the files that it extends.
fn with_bases<'a>(file: &'a SourceFile, bases: &'a [Base]) -> Vec<&'a SourceFile> {
    std::iter::once(file).chain(bases.iter().map(|base| &base.file)).collect()
}

/// Lists the variables that a service.toml and its bases use, with one line for each origin: the `.env` in the
/// directory of each file. The files after `--env-file` replace the first one. An origin that cannot be read is
/// omitted.
fn describe_variables(files: &[&SourceFile], selection: &FileSelection) -> Vec<String> {
    let Ok(mut env_files_text) = selection.variables() else { return Vec::new() };
    let mut lines = Vec::new();
    let mut listed = SortedSet::new();

    for (index, file) in files.iter().enumerate() {
        let (paths, text) = match env_files_text.take() {
            Some(text) => (selection.env_files.clone(), text),
            None => {
                let path = Path::new(&file.name).with_file_name(toml::VARIABLES_FILE);
                let Ok(text) = read_text(&path) else { continue };
                (vec![path], text)
            }
        };

        let variables = toml::used_variables(&files[index..], &text);
        let unlisted = variables.into_iter().filter(|(name, _)| listed.insert(name.clone()));
        let assignments: Vec<String> = unlisted.map(|(name, value)| format!("{name}={value}")).collect();
        if !assignments.is_empty() {
            lines.push(format!("from {}: {}", file_names(&paths).join(", "), assignments.join(", ")));
        }
    }
    lines
}

/// The names of files for display, without duplicates and without `./`.
fn file_names<P: AsRef<Path>>(paths: impl IntoIterator<Item = P>) -> Vec<String> {
    let mut names = Vec::new();
    for path in paths {
        let path: PathBuf = path.as_ref().components().filter(|part| *part != Component::CurDir).collect();
        let name = path.display().to_string();
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

impl From<ConfigLoadError> for Failure {
    fn from(error: ConfigLoadError) -> Failure {
        let mut failure = Failure::invalid_input(error.message);
        failure.causes = error.why;
        failure.fixes = error.fix;
        failure
    }
}

/// Reads `paths`, or the files in the current directory if it is empty. The failure includes every problem in every
/// file.
pub fn read(paths: &[PathBuf], colour: bool) -> Result<ProjectFiles, Failure> {
    read_selected(&FileSelection::of_paths(paths), DeployedProject::default(), colour)
}

/// The name of the selected Compose project, or `None` if the files are of another kind. The caller needs the name to
/// fetch the deployed project for [`read_selected`].
pub fn compose_project_name(selection: &FileSelection, colour: bool) -> Result<Option<Label>, Failure> {
    let Some(ComposePaths { files, .. }) = find_compose(selection)? else { return Ok(None) };

    let request = selection.compose_request(compose::project_directory(&files[0]));
    let name = compose::project_name(&files, request, NOTHING_SENT, colour)?;
    let name = Label::new(&name).map_err(|error| Failure::from_error(Exit::InvalidInput, &error))?;

    Ok(Some(name))
}

/// Like [`read`], with options such as `--env-file`. `deployed` is the project as the cluster has it now, which only
/// the conversion of a Compose project uses.
pub fn read_selected(
    selection: &FileSelection,
    deployed: DeployedProject,
    colour: bool,
) -> Result<ProjectFiles, Failure> {
    if let Some(paths) = find_compose(selection)? {
        return read_compose(paths, selection, deployed, colour);
    }

    selection.check_without_compose()?;
    let mut files = match find_source_directory(&selection.files)? {
        Some(directory) => read_source_directory(directory, colour)?,
        None => read_service_files(selection, colour)?,
    };

    if let Some(name) = &selection.project_name {
        let [project] = files.projects.as_mut_slice() else {
            let message = format!("-p names one project, but the files define {}", files.projects.len());
            return Err(Failure::invalid_input(message).with_fix("select one service.toml with -f"));
        };
        if let Some(base) = files.bases.iter().flatten().find(|base| base.project == *name) {
            let message = format!("-p names `{name}`, which is the project of the base {}", base.file.name);
            return Err(Failure::invalid_input(message)
                .with_fix("choose another name, or omit -p")
                .with_fix(format!("to deploy `{name}` itself: orca deploy -f {}", base.file.name)));
        }
        project.name = name.clone();
    }

    Ok(files)
}

/// The Compose project that the selection names, if any: either only Compose files, or one directory that has Compose
/// files and no service.toml.
fn find_compose(selection: &FileSelection) -> Result<Option<ComposePaths>, Failure> {
    let paths = selection.files.as_slice();
    let Some(directory) = single_directory(paths) else {
        // `paths` is not empty here, because no path means the current directory.
        let are_compose_files = paths.iter().all(|path| is_compose_file(path));
        return Ok(are_compose_files.then(|| ComposePaths { files: paths.to_vec(), settings: None }));
    };

    // A directory may have both kinds, for example after `orca import compose`. Its service.toml is then used.
    let found = orca_config::files::find_in_directory(directory)?;
    if !found.services.is_empty() {
        return Ok(None);
    }

    let env_files = compose::project_paths(directory, &selection.env_files);
    let files = compose::find(directory, &env_files);
    if files.is_empty() {
        return Ok(None);
    }

    Ok(Some(ComposePaths { files, settings: selection.settings.clone().or(found.settings) }))
}

/// The directory that `paths` names, if it names nothing else. Without paths, this is the current directory.
fn single_directory(paths: &[PathBuf]) -> Option<&Path> {
    match paths {
        [] => Some(Path::new(".")),
        [path] if path.is_dir() => Some(path.as_path()),
        _ => None,
    }
}

fn is_compose_file(path: &Path) -> bool {
    read_text(path).is_ok_and(|text| foreign::is_compose(path, &text))
}

fn read_compose(
    paths: ComposePaths,
    selection: &FileSelection,
    deployed: DeployedProject,
    colour: bool,
) -> Result<ProjectFiles, Failure> {
    let (files, chosen) = choice::choose(&paths.files, selection, &deployed, NOTHING_SENT, colour)?;
    let paths = ComposePaths { files, ..paths };
    let first_file = &paths.files[0];
    let settings = read_settings(paths.settings.clone(), colour)?;

    let mut request = selection.compose_request(compose::project_directory(first_file));
    request.deployed = deployed.clone();
    // The cluster.toml is deployed together with the project, so its `apps_domain` replaces the cluster's current one.
    if let Some(settings) = &settings {
        request.deployed.apps_domain.clone_from(&settings.apps_domain);
    }
    let mut imported = compose::convert(&paths.files, request, NOTHING_SENT, colour)?;
    imported.record.selection.compose_files = Some(chosen);
    imported.record_shown_notes(&deployed);

    let source = SourceFile { name: format!("{} (converted)", first_file.display()), text: imported.text.clone() };
    let parsed = parse_generated(vec![source], settings, colour)?;

    let referenced = imported.files_read.iter().map(PathBuf::from);
    let files_read = file_names(paths.files.into_iter().chain(referenced).chain(paths.settings));

    Ok(ProjectFiles { converted: Some(Converted { imported, deployed }), files_read, ..parsed })
}

/// The directory that `paths` names, if it has recognized source code and no service.toml.
fn find_source_directory(paths: &[PathBuf]) -> Result<Option<SourceDirectory>, Failure> {
    let Some(directory) = single_directory(paths) else { return Ok(None) };

    let found = orca_config::files::find_in_directory(directory)?;
    if !found.services.is_empty() {
        return Ok(None);
    }

    // If `-f` names a directory that has a cluster.toml, the user deploys those settings and not the code next to them.
    let is_named_explicitly = !paths.is_empty();
    if is_named_explicitly && found.settings.is_some() {
        return Ok(None);
    }

    let Some(service_file) = source::default_service_file(directory)? else { return Ok(None) };
    Ok(Some(SourceDirectory { service_file, settings: found.settings }))
}

fn read_source_directory(directory: SourceDirectory, colour: bool) -> Result<ProjectFiles, Failure> {
    let assumed_service_file = Some(directory.service_file.text.clone());
    let files_read = file_names(&directory.settings);

    let settings = read_settings(directory.settings, colour)?;
    let parsed = parse_generated(vec![directory.service_file], settings, colour)?;

    Ok(ProjectFiles { assumed_service_file, files_read, ..parsed })
}

fn read_service_files(selection: &FileSelection, colour: bool) -> Result<ProjectFiles, Failure> {
    let found = find_service_files(&selection.files)?;

    // The user may have named another tool's file, such as fly.toml. Its syntax errors would not explain the mistake.
    for path in &found.services {
        // A file that cannot be read as text may still be recognized by its name.
        let text = read_text(path).ok();
        if let Some(failure) = foreign::foreign_file_failure(path, text.as_deref()) {
            return Err(failure);
        }
    }

    let variables = selection.variables()?;
    let loaded = orca_config::files::read_with_variables(&found, READ_OPTIONS, variables.as_deref())
        .map_err(|error| load_failure(error, colour))?;

    let bases: Vec<PathBuf> = loaded.bases.iter().flatten().map(|base| PathBuf::from(&base.file.name)).collect();
    let referenced = bases.iter().chain(&selection.env_files).chain(&loaded.referenced_files);
    let files_read = file_names(found.services.iter().chain(referenced).chain(&found.settings));

    Ok(ProjectFiles {
        projects: loaded.projects,
        settings: loaded.settings,
        modules: loaded.modules,
        sources: loaded.sources,
        bases: loaded.bases,
        converted: None,
        assumed_service_file: None,
        files_read,
        selection: selection.clone(),
        colour,
    })
}

/// The service.toml files and the cluster.toml that `paths` names, either directly or by their directory.
fn find_service_files(paths: &[PathBuf]) -> Result<ConfigPaths, Failure> {
    if paths.is_empty() {
        return find_in_current_directory();
    }

    let mut all = ConfigPaths::default();
    for path in paths {
        let metadata = fs::metadata(path).map_err(|error| orca_config::files::unreadable(path, &error))?;
        if metadata.is_dir() {
            let found = find_in_named_directory(path)?;
            all.services.extend(found.services);
            all.settings = all.settings.or(found.settings);
        } else if path.file_name().is_some_and(|name| name == CLUSTER_FILE) {
            all.settings = Some(path.clone());
        } else {
            all.services.push(path.clone());
        }
    }

    Ok(all)
}

/// Whether no file is selected, and the current directory has a cluster.toml but nothing that may be a project.
pub fn has_only_settings(selection: &FileSelection) -> bool {
    let directory = Path::new(".");
    selection.files.is_empty()
        && orca_config::files::find_in_directory(directory)
            .is_ok_and(|found| found.services.is_empty() && found.settings.is_some())
        && matches!(find_compose(selection), Ok(None))
        && orca_compose::directory::find_nested(directory).is_empty()
        && matches!(find_source_directory(&[]), Ok(None))
        && choice::other_compose_files(directory).is_empty()
}

/// The current directory must have a service.toml. A cluster.toml alone is deployed only if `-f` selects it.
fn find_in_current_directory() -> Result<ConfigPaths, Failure> {
    let directory = Path::new(".");
    let found = orca_config::files::find_in_directory(directory)?;
    if !found.services.is_empty() {
        return Ok(found);
    }

    let mut failure = Failure::invalid_input("there is no service.toml or services/*/service.toml in this directory");
    if found.settings.is_some() {
        failure = failure.with_fix(SETTINGS_HINT);
    }
    Err(add_foreign_file_hints(failure, directory)
        .with_fix("change to the project's directory, or specify a file or directory with -f")
        .with_fix("create a project: orca init"))
}

/// A directory after `-f` must have a service.toml or a cluster.toml.
fn find_in_named_directory(directory: &Path) -> Result<ConfigPaths, Failure> {
    let found = orca_config::files::find_in_directory(directory)?;
    if !found.services.is_empty() || found.settings.is_some() {
        return Ok(found);
    }

    let message = format!("there is no service.toml or services/*/service.toml in {}", directory.display());
    let service_file = directory.join(SERVICE_FILE);
    Err(add_foreign_file_hints(Failure::invalid_input(message), directory)
        .with_fix("specify another file or directory")
        .with_fix(format!("create a project: orca init web --file {}", service_file.display())))
}

/// Adds a hint about other tools' files in a directory without Orca files.
fn add_foreign_file_hints(failure: Failure, directory: &Path) -> Failure {
    let failure = choice::add_compose_file_hint(failure, &choice::other_compose_files(directory));
    foreign::describe_foreign_files(directory).into_iter().fold(failure, Failure::with_cause)
}

/// Parses the cluster.toml at this path, if there is one.
fn read_settings(path: Option<PathBuf>, colour: bool) -> Result<Option<Settings>, Failure> {
    let paths = ConfigPaths { services: Vec::new(), settings: path };
    let loaded = orca_config::files::read(&paths, READ_OPTIONS).map_err(|error| load_failure(error, colour))?;

    Ok(loaded.settings)
}

/// Parses service.toml text that Orca has generated, for a Compose project or for a directory of source code.
fn parse_generated(
    sources: Vec<SourceFile>,
    settings: Option<Settings>,
    colour: bool,
) -> Result<ProjectFiles, Failure> {
    let projects = toml::generated_projects(&sources, &|file, path| READ_OPTIONS.read_referenced_file(file, path))
        .map_err(|problems| generated_text_failure(problems, &sources, colour))?;

    Ok(ProjectFiles {
        projects,
        settings,
        modules: SortedMap::new(),
        bases: vec![Vec::new(); sources.len()],
        sources,
        converted: None,
        assumed_service_file: None,
        files_read: Vec::new(),
        selection: FileSelection::default(),
        colour,
    })
}

/// The user cannot edit generated text, so the failure also explains where to correct the problems.
fn generated_text_failure(problems: Vec<Problem>, sources: &[SourceFile], colour: bool) -> Failure {
    let mut problems_with_text = Vec::new();
    for problem in problems {
        let source = sources.iter().find(|source| source.name == problem.file);
        let text = source.map_or("", |source| source.text.as_str());
        problems_with_text.push((problem, Arc::<str>::from(text)));
    }

    problems_failure(problems_with_text, NOTHING_SENT, colour)
        .with_fix("change the Compose file, or run `orca import compose` and edit the service.toml")
}

fn load_failure(error: ConfigLoadError, colour: bool) -> Failure {
    // An error such as an unreadable file has no position to show.
    if error.problems.is_empty() {
        return error.into();
    }

    problems_failure(error.problems, NOTHING_SENT, colour)
}

/// A failure that underlines each problem in the text of its file. `consequence` ends the message, as in
/// `4 problems in 3 files; nothing was sent`.
pub fn problems_failure(problems: Vec<(Problem, Arc<str>)>, consequence: &str, colour: bool) -> Failure {
    let summary = orca_config::files::summarize_problems(&problems);
    let mut failure = Failure::invalid_input(format!("{summary}; {consequence}"));

    for (problem, text) in problems {
        // Writing to a String cannot fail.
        let _ = writeln!(failure.report, "{}", toml::render(&problem, &text, colour));
        failure.problems.push(problem);
    }
    failure
}

/// Reads a file up to one byte over the size limit, so that an oversized file can be detected.
pub fn read_text(path: &Path) -> io::Result<String> {
    READ_OPTIONS.text(path)
}

/// Parses the text of one service file, together with its `.env` and the other files that it refers to.
pub fn parse_project(file: SourceFile, default_name: &Label) -> Result<Project, Vec<Problem>> {
    let files = [(file, default_name.clone())];
    let read_file = |file: &SourceFile, path: &str| READ_OPTIONS.read_referenced_file(file, path);
    let read_base = |file: &SourceFile, path: &str| READ_OPTIONS.read_base(file, path);
    let mut projects = toml::projects_with_bases(&files, &read_file, &read_base).projects?;
    Ok(projects.pop().expect("a valid file has a project"))
}

/// A project without an explicit name is named after its directory.
pub fn default_project_name(path: &Path) -> Result<Label, Failure> {
    Ok(orca_config::files::default_name(path)?)
}

/// The name of a project in this directory.
pub fn project_name_from_directory(directory: &Path) -> Result<Label, Failure> {
    Ok(orca_config::files::default_name_for_directory(directory)?)
}

#[cfg(test)]
mod tests {
    use orca_model::command::Refusal;

    use super::*;

    const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"nginx:1\"\nport = 80\n";

    fn write(directory: &Path, path: &str, text: &str) -> PathBuf {
        let path = directory.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    #[test]
    fn an_environment_lists_the_files_and_variables_of_its_base_and_cannot_take_its_name() {
        let tree = tempfile::tempdir().unwrap();
        let base = write(tree.path(), "shop/service.toml", &format!("{WEB}env = {{ A = '${{A}}', B = '${{B}}' }}"));
        write(tree.path(), "shop/.env", "A=1\nB=1\n");
        write(tree.path(), "staging/.env", "B=2\n");
        let paths = [write(tree.path(), "staging/service.toml", "extends = '../shop/service.toml'")];

        let files = read(&paths, false).unwrap();
        assert_eq!(files.files_read[1], base.display().to_string());
        assert_eq!(files.base_directories(&files.projects[0].name), [tree.path().join("shop")]);
        let variables = files.variables().join("\n").replace(tree.path().to_str().unwrap(), "");
        assert_eq!(variables, "from /staging/.env: B=2\nfrom /shop/.env: A=1");

        let selection = FileSelection { project_name: "shop".parse().ok(), ..FileSelection::of_paths(&paths) };
        let failure = read_selected(&selection, DeployedProject::default(), false).unwrap_err();
        assert!(failure.message.contains("the project of the base"), "{}", failure.message);
    }

    #[test]
    fn a_directory_holds_one_service_file_or_one_subdirectory_per_project() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), "lone/My Shop/service.toml", WEB);
        let lone = read(&[tree.path().join("lone/My Shop")], false).unwrap();
        assert_eq!(lone.projects[0].name.as_str(), "my-shop");

        write(tree.path(), "cluster.toml", "[policy]\nallow_host = [\"network\"]\n");
        write(tree.path(), "services/blog/service.toml", WEB);
        write(tree.path(), "services/shop/service.toml", WEB);
        let read = read(&[tree.path().to_owned()], false).unwrap();
        let names: Vec<&str> = read.projects.iter().map(|project| project.name.as_str()).collect();
        assert_eq!(names, ["blog", "shop"]);
        assert!(read.settings.is_some());
    }

    #[test]
    fn a_compose_project_is_read_unless_a_service_file_is_beside_it() {
        let tree = tempfile::tempdir().unwrap();
        write(
            tree.path(),
            "compose.yaml",
            "services:\n  api:\n    image: a\n    environment: {API_KEY: hidden-value}\n",
        );
        let paths = [tree.path().to_owned()];
        let files = read(&paths, false).unwrap();
        // The conversion turns the variable API_KEY of the service `api` into the secret API__API_KEY.
        assert_eq!(files.converted.as_ref().unwrap().value("API__API_KEY"), Some("hidden-value"));
        assert!(!format!("{files:?}").contains("hidden-value"));

        let planned = files.without_secrets(&["API__API_KEY".to_owned()].into()).unwrap();
        assert!(planned.projects[0].services.values().all(|service| service.secrets().is_empty()));

        write(tree.path(), "service.toml", WEB);
        assert!(read(&paths, false).unwrap().converted.is_none());
    }

    #[test]
    fn a_directory_of_source_code_is_one_service_with_a_build() {
        let tree = tempfile::tempdir().unwrap();
        let paths = [tree.path().join("My App")];
        write(&paths[0], "notes.txt", "");
        assert!(read(&paths, false).unwrap_err().message.contains("no service.toml"));

        // The files accumulate, so the Dockerfile takes precedence over package.json. Node.js defaults to port 3000.
        for (file, text, port) in [("package.json", "{}", 3000), ("Dockerfile", "FROM a\nEXPOSE 8080", 8080)] {
            write(&paths[0], file, text);
            let files = read(&paths, false).unwrap();
            let project = &files.projects[0];
            let service = &project.services[&project.name];
            assert_eq!((project.name.as_str(), service.port, service.routes.len()), ("my-app", Some(port), 1));
            assert!(service.build.is_some() && files.assumed_service_file.as_ref().unwrap().contains(file));
            assert_eq!(files.directory(&project.name), paths[0]);
        }

        write(&paths[0], "service.toml", WEB);
        assert!(read(&paths, false).unwrap().assumed_service_file.is_none());
    }

    #[test]
    fn a_plan_without_secrets_keeps_the_image_of_a_build() {
        let tree = tempfile::tempdir().unwrap();
        let text = "project = \"shop\"\n[[service]]\nname = \"web\"\n[service.build]\nsecrets = { key = \"${secrets.KEY}\" }\n";
        let mut files = read(&[write(tree.path(), "service.toml", text)], false).unwrap();
        let outcome = orca_wire::message::build::BuildOutcome::Built;
        let built =
            BuildResult { image: "built:1".to_owned(), module: None, outcome, commit: None, warnings: Vec::new() };
        files.set_build_result(&"shop/web".parse().unwrap(), &built);
        let planned = files.without_secrets(&["KEY".to_owned()].into()).unwrap();
        let service = planned.projects[0].services.values().next().unwrap();
        assert_eq!(service.source, orca_model::spec::Source::Image("built:1".to_owned()));
        assert!(service.build_secrets().is_empty());
    }

    #[test]
    fn every_problem_of_every_file_is_reported_and_nothing_is_sent() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), "services/a/service.toml", &WEB.replace("port", "prot"));
        write(tree.path(), "services/b/service.toml", "[[service]]\nname = \"B\"\nimage = \"x\"\n");
        write(tree.path(), "cluster.toml", "[clutser]\n");
        let failure = read(&[tree.path().to_owned()], false).unwrap_err();
        assert_eq!(failure.exit, Exit::InvalidInput);
        assert!(failure.problems.len() >= 3, "{:?}", failure.problems);
        assert!(failure.message.ends_with("in 3 files; nothing was sent"), "{}", failure.message);
        assert!(
            failure.report.contains("did you mean `port`?") && failure.report.contains("^^^^"),
            "{}",
            failure.report
        );
    }

    #[test]
    fn a_conflict_with_the_cluster_is_underlined_in_the_file() {
        let tree = tempfile::tempdir().unwrap();
        let text = "project = \"shop\"\n[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\nroutes = [\"/x\", \"/api/*\"]\n\
                    depends_on = [\"db\"]\nenv = { URL = \"${secrets.USER}:${secrets.PASSWORD}\" }\n\
                    [[service]]\nname = \"db\"\nimage = \"b\"\nregistry = { username = \"u\", password = \"${secrets.KEY}\" }\n";
        let read = read(&[write(tree.path(), "service.toml", text)], false).unwrap();
        let route = orca_model::spec::Route { host: orca_model::spec::Host::Any, path: "/api".to_owned() };
        // else/where is not in the file, so its missing secret is not among the problems.
        let missing = [("shop/api", "PASSWORD"), ("shop/api", "USER"), ("shop/db", "KEY"), ("else/where", "KEY")];
        let missing = missing.map(|(name, secret)| (service_name(name), secret.to_owned())).to_vec();

        let mut failure = Failure::invalid_input("refused");
        failure.conflicts = vec![
            Refusal::RouteTaken { service: service_name("shop/api"), route, owner: service_name("hello/web") },
            Refusal::SecretsMissing { missing },
        ];

        let located = read.locate_conflicts(failure);
        let messages: Vec<String> = located
            .problems
            .iter()
            .map(|problem| format!("{}:{} {}", problem.line, problem.column, problem.message))
            .collect();
        expect_test::expect![[r#"
            6:17 `/api/*` is already routed to `hello/web`
            8:15 `api` needs secret PASSWORD, which is not set
            8:15 `api` needs secret USER, which is not set
            12:41 `db` needs secret KEY, which is not set"#]]
        .assert_eq(&messages.join("\n"));
        assert!(located.message.starts_with("4 problems in ") && located.report.contains("^^^"), "{}", located.report);
        assert!(located.report.contains("hint: orca secrets set KEY --project shop"), "{}", located.report);
        assert_eq!(
            read.locate_conflicts(Failure::invalid_input("of nothing in the files")).message,
            "of nothing in the files"
        );
    }

    fn service_name(text: &str) -> ServiceName {
        text.parse().unwrap()
    }

    #[test]
    fn a_host_of_another_project_is_underlined_where_it_is_written() {
        let tree = tempfile::tempdir().unwrap();
        // Each position is the line and column of the conflicting host.
        for (written, position) in
            [("domain = \"WWW.a.test\"", "5:10"), ("domains = [\"b.test\", \"www.a.test\"]", "5:22")]
        {
            let text =
                format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\n{written}\nroutes = [\"/x\"]\n");
            let read = read(&[write(tree.path(), "blog/service.toml", &text)], false).unwrap();
            let service = "blog/web".parse().unwrap();
            let owner = "shop/web".parse().unwrap();
            let host = |text: &str| Box::new(text.parse().unwrap());
            let mut failure = Failure::invalid_input("refused");
            failure.conflicts =
                vec![Refusal::HostTaken { service, host: host("www.a.test"), owner, owner_host: host("*.a.test") }];
            let located = read.locate_conflicts(failure);
            let [problem] = &located.problems[..] else { panic!("{located:?}") };
            assert_eq!(format!("{}:{}", problem.line, problem.column), position, "{written}");
        }
    }

    #[test]
    fn the_examples_can_run_beside_each_other() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
        let written = read(&[examples.join("hello"), examples.join("shop")], false);
        let written = written.unwrap_or_else(|failure| panic!("{failure}\n{}", failure.report));
        assert_eq!(written.projects.len(), 2);
    }

    #[test]
    fn a_module_path_is_relative_to_its_file_and_the_module_is_keyed_by_digest() {
        let tree = tempfile::tempdir().unwrap();
        let file = write(tree.path(), "p/service.toml", "[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n");
        let missing = read(std::slice::from_ref(&file), false).unwrap_err();
        assert!(missing.message.contains("web.wasm"), "{}", missing.message);

        write(tree.path(), "p/web.wasm", "hello");
        assert!(read(std::slice::from_ref(&file), false).unwrap_err().message.contains("not WebAssembly"));

        // This is one byte more than the largest size that a server accepts.
        let large = write(tree.path(), "p/web.wasm", "\0asm");
        fs::File::options().write(true).open(large).unwrap().set_len(64 * 1024 * 1024 + 1).unwrap();
        let refused = read(std::slice::from_ref(&file), false).unwrap_err();
        assert!(refused.message.contains("exceeds the limit of 64 MiB"), "{}", refused.message);

        // The Wasm magic number alone is accepted. `digest` is the SHA-256 of these four bytes.
        write(tree.path(), "p/web.wasm", "\0asm");
        let read = read(&[file], false).unwrap();
        let digest = "cd5d4935a48c0672cb06407bb443bc0087aff947c6b864bac886982c73b3027f";
        assert_eq!(read.modules.keys().collect::<Vec<_>>(), [digest]);
    }
}
