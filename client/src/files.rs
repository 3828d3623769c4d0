//! Reads the configuration files named on the command line, and reports each problem at its position in the file.

pub mod compose;
mod foreign;
mod selection;
mod source;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use orca_cluster::apply::put::validation_errors_of;
use orca_compose::{ImportResult, Request};
use orca_config::files::{CLUSTER_FILE, ConfigLoadError, ConfigPaths, ReadOptions, SERVICE_FILE};
use orca_config::toml;
use orca_config::toml::{Problem, SourceFile};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ServiceName};
use orca_model::project::inputs::SecretUpdate;
use orca_model::project::{DeployInputs, DeployedProject};
use orca_model::spec::{Project, Settings};
use orca_source::component::describe_invalid;
use orca_wire::message::build::BuildResult;

pub use self::selection::FileSelection;
use crate::exit::{Exit, Failure};

/// A user's files may be at any path.
const READ_OPTIONS: ReadOptions<'static> = ReadOptions { root: None, describe_invalid_module: describe_invalid };

/// The parsed contents of the configuration files.
#[derive(Debug)]
pub struct ProjectFiles {
    pub projects: Vec<Project>,
    pub settings: Option<Settings>,
    /// The bytes of the Wasm modules, by hex SHA-256.
    pub modules: SortedMap<String, Vec<u8>>,
    /// The files of the projects, in the same order.
    sources: Vec<SourceFile>,
    /// Present if the project comes from Compose files.
    pub converted: Option<Converted>,
    /// The service.toml that is assumed for a directory that has only source code.
    pub assumed_service_file: Option<String>,
    /// The names of all files that were read.
    pub files_read: Vec<String>,
    selection: FileSelection,
    colour: bool,
}

/// The conversion of a Compose project.
pub struct Converted {
    pub imported: ImportResult,
    /// The project as it was deployed before.
    pub deployed: DeployedProject,
}

impl Converted {
    /// The value that Compose would use for a secret.
    pub fn value(&self, name: &str) -> Option<&str> {
        let value = self.imported.secrets.get(name)?.as_deref();
        value.or_else(|| self.imported.optional_secrets.contains(name).then_some(""))
    }
}

/// Omits the secret values.
impl std::fmt::Debug for Converted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Converted").field("project", &self.imported.project).finish_non_exhaustive()
    }
}

impl ProjectFiles {
    /// A converted project with placeholders for these secrets, so that it can be planned before they are stored.
    pub fn without_secrets(&self, names: &SortedSet<String>) -> Result<ProjectFiles, Failure> {
        let services = self.projects.iter().flat_map(|project| project.services.values());
        // A placeholder is not a valid password hash, so those users are removed after parsing.
        let hashes: SortedSet<&str> = services.flat_map(|service| service.edge.secrets()).collect();

        let mut sources = self.sources.clone();
        for source in &mut sources {
            for name in names.iter().filter(|name| !hashes.contains(name.as_str())) {
                let reference = format!("${{secrets.{name}}}");
                let placeholder = format!("(new secret {name})");
                // A build's secrets must be references, so they are removed after parsing too.
                let replace = |line: &str| match line.starts_with("secrets = {") {
                    true => line.to_owned(),
                    false => line.replace(&reference, &placeholder),
                };
                source.text = source.text.split_inclusive('\n').map(replace).collect();
            }
        }

        let mut files = parse_converted(sources, self.settings.clone(), self.colour)?;
        let originals = self.projects.iter().flat_map(|project| project.services.values());
        let services = files.projects.iter_mut().flat_map(|project| project.services.values_mut());
        for (service, original) in services.zip(originals) {
            if let Some(build) = &mut service.build {
                build.secrets.retain(|_, name| !names.contains(name.as_str()));
            }
            service.edge.basic_auth.retain(|user| user.secrets().all(|name| !names.contains(name)));
            // The text does not have the name of a built image.
            service.source.clone_from(&original.source);
            // The text also has the aliases that the cluster does not support yet.
            service.dotted_aliases.clone_from(&original.dotted_aliases);
        }

        Ok(files)
    }

    /// What the deploy of a converted project sends besides its services. `selected` is `None` for all services.
    pub fn deploy_inputs(&self, selected: Option<&[Label]>, update: SecretUpdate) -> Option<Box<DeployInputs>> {
        let converted = self.converted.as_ref().filter(|converted| converted.deployed.supports_records())?;
        let mut inputs = converted.imported.deploy_inputs();
        inputs.secrets.update = update;
        inputs.record.services.retain(|name, _| selected.is_none_or(|selected| selected.contains(name)));
        Some(Box::new(inputs))
    }

    /// Whether the cluster's record of the project may be outdated, so that a deploy is needed even if no service
    /// changes. Only the cluster can compare the digests of secrets.
    pub fn has_new_record(&self) -> bool {
        self.converted.as_ref().is_some_and(|Converted { imported, deployed }| {
            let has_values = imported.secrets.values().any(Option::is_some);
            deployed.supports_records() && (has_values || deployed.record.updated(&imported.record) != deployed.record)
        })
    }

    /// The directory to which the paths of a project are relative.
    pub fn directory(&self, project: &Label) -> PathBuf {
        let file = self.projects.iter().zip(&self.sources).find(|(candidate, _)| candidate.name == *project);
        compose::project_directory(Path::new(file.map_or("", |(_, file)| file.name.as_str()))).to_owned()
    }

    /// Sets the image or module that a build has produced or will produce.
    pub fn set_build_result(&mut self, name: &ServiceName, built: &BuildResult) {
        let project = self.projects.iter_mut().find(|project| project.name == name.project);
        if let Some(service) = project.and_then(|project| project.services.get_mut(&name.service)) {
            built.apply_to(&mut service.source);
        }
    }

    /// The variables that each file received from the `.env` next to it, one line each.
    pub fn variables(&self) -> Vec<String> {
        let sources = self.sources.iter().filter(|_| self.converted.is_none());
        sources.filter_map(|file| describe_variables(file, &self.selection)).collect()
    }

    /// Converts a refusal by the cluster into problems located in the files, if it concerns them.
    pub fn locate_conflicts(&self, failure: Failure) -> Failure {
        let mut problems = Vec::new();
        for (project, file) in self.projects.iter().zip(&self.sources) {
            let found = toml::locate_conflicts(file, &validation_errors_of(project, &failure.conflicts));
            problems.extend(found.into_iter().map(|problem| (problem, file.text.as_str().into())));
        }

        if problems.is_empty() {
            return failure;
        }

        let mut located = problems_failure(problems, "nothing was deployed", self.colour);
        located.conflicts.clone_from(&failure.conflicts);
        // A missing permission is not an error in the files.
        if failure.exit == Exit::Unauthorised {
            located.exit = failure.exit;
        }
        located
    }
}

/// Lists the variables that a service file takes from the variables file beside it, or from the files that replace it.
fn describe_variables(file: &SourceFile, selection: &FileSelection) -> Option<String> {
    let mut paths = selection.env_files.clone();
    let text = if let Some(text) = selection.variables().ok()? {
        text
    } else {
        paths.push(Path::new(&file.name).with_file_name(toml::VARIABLES_FILE));
        READ_OPTIONS.read_referenced_file(file, toml::VARIABLES_FILE).ok()?
    };

    let variables = toml::used_variables(file, &text);
    let assignments: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    (!assignments.is_empty()).then(|| format!("from {}: {}", file_names(&paths).join(", "), assignments.join(", ")))
}

/// The names of files as a user would write them, each once.
fn file_names<P: AsRef<Path>>(paths: impl IntoIterator<Item = P>) -> Vec<String> {
    let mut names = Vec::new();
    for path in paths {
        let path: PathBuf = path.as_ref().components().filter(|part| *part != std::path::Component::CurDir).collect();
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

/// The name of the selected Compose project, or `None` if the files are of another kind.
pub fn compose_project_name(selection: &FileSelection, colour: bool) -> Result<Option<Label>, Failure> {
    let Some((files, _)) = find_compose(selection)? else { return Ok(None) };
    let request = selection.compose_request(compose::project_directory(&files[0]));
    let name = compose::project_name(&files, request, "nothing was sent", colour)?;
    Label::new(&name).map(Some).map_err(|error| Failure::from_error(Exit::InvalidInput, &error))
}

/// Like [`read`]. A Compose project is converted for a cluster in which it is `deployed`.
pub fn read_selected(
    selection: &FileSelection,
    deployed: DeployedProject,
    colour: bool,
) -> Result<ProjectFiles, Failure> {
    if let Some((files, settings_file)) = find_compose(selection)? {
        let settings = read_settings(settings_file.clone(), colour)?;
        let request = selection.compose_request(compose::project_directory(&files[0]));
        let mut request = Request { deployed: deployed.clone(), ..request };
        if let Some(settings) = &settings {
            request.deployed.apps_domain.clone_from(&settings.apps_domain);
        }
        let imported = compose::convert(&files, request, "nothing was sent", colour)?;

        let source = SourceFile { name: format!("{} (converted)", files[0].display()), text: imported.text.clone() };
        let parsed = parse_converted(vec![source], settings, colour)?;
        let referenced = imported.files_read.iter().map(PathBuf::from);
        let files_read = file_names(files.into_iter().chain(referenced).chain(settings_file));
        return Ok(ProjectFiles { converted: Some(Converted { imported, deployed }), files_read, ..parsed });
    }

    selection.check_without_compose()?;
    let mut files = read_service_files(selection, colour)?;
    if let Some(name) = &selection.project_name {
        let [project] = files.projects.as_mut_slice() else {
            let message = format!("-p names one project, but the files define {}", files.projects.len());
            return Err(Failure::invalid_input(message).with_fix("select one service.toml with -f"));
        };
        project.name = name.clone();
    }
    Ok(files)
}

fn read_service_files(selection: &FileSelection, colour: bool) -> Result<ProjectFiles, Failure> {
    let paths = selection.files.as_slice();
    if let Some((file, settings)) = find_source(paths)? {
        let assumed_service_file = Some(file.text.clone());
        let files_read = file_names(&settings);
        return Ok(ProjectFiles {
            assumed_service_file,
            files_read,
            ..parse_converted(vec![file], read_settings(settings, colour)?, colour)?
        });
    }

    let found = find(paths)?;
    for path in &found.services {
        let failure = match read_text(path) {
            Ok(text) => foreign::foreign_file_failure(path, Some(&text)),
            // A file that is not text may still be recognized by its name.
            Err(_) => foreign::foreign_file_failure(path, None),
        };
        if let Some(failure) = failure {
            return Err(failure);
        }
    }

    let read = orca_config::files::read_with_variables(&found, READ_OPTIONS, selection.variables()?.as_deref());
    let read = read.map_err(|error| load_failure(error, colour))?;
    let referenced = selection.env_files.iter().chain(&read.referenced_files);
    Ok(ProjectFiles {
        files_read: file_names(found.services.iter().chain(referenced).chain(&found.settings)),
        selection: selection.clone(),
        projects: read.projects,
        settings: read.settings,
        modules: read.modules,
        sources: read.sources,
        converted: None,
        assumed_service_file: None,
        colour,
    })
}

fn read_settings(settings: Option<PathBuf>, colour: bool) -> Result<Option<Settings>, Failure> {
    let read = orca_config::files::read(&ConfigPaths { services: Vec::new(), settings }, READ_OPTIONS);
    Ok(read.map_err(|error| load_failure(error, colour))?.settings)
}

fn load_failure(error: ConfigLoadError, colour: bool) -> Failure {
    if error.problems.is_empty() { error.into() } else { problems_failure(error.problems, "nothing was sent", colour) }
}

/// Compose files, and the cluster.toml of their directory.
type ComposePaths = (Vec<PathBuf>, Option<PathBuf>);

/// The Compose project that the paths name: only Compose files, or one directory without a service.toml.
fn find_compose(selection: &FileSelection) -> Result<Option<ComposePaths>, Failure> {
    let paths = selection.files.as_slice();
    let directory = match paths {
        [] => Path::new("."),
        [path] if path.is_dir() => path.as_path(),
        _ => {
            return Ok(paths.iter().all(|path| is_compose_file(path)).then(|| (paths.to_vec(), None)));
        }
    };

    let found = orca_config::files::find_in_directory(directory)?;
    let env_files = compose::project_paths(directory, &selection.env_files);
    let files = if found.services.is_empty() { compose::find(directory, &env_files) } else { Vec::new() };
    Ok((!files.is_empty()).then_some((files, found.settings)))
}

fn is_compose_file(path: &Path) -> bool {
    read_text(path).is_ok_and(|text| foreign::is_compose(path, &text))
}

/// The assumed project and the cluster.toml of one directory that has source code and no service.toml.
fn find_source(paths: &[PathBuf]) -> Result<Option<(SourceFile, Option<PathBuf>)>, Failure> {
    let directory = match paths {
        [] => Path::new("."),
        [path] if path.is_dir() => path.as_path(),
        _ => return Ok(None),
    };

    let found = orca_config::files::find_in_directory(directory)?;
    // `-f DIRECTORY` with only a cluster.toml deploys the settings.
    if !found.services.is_empty() || (found.settings.is_some() && !paths.is_empty()) {
        return Ok(None);
    }
    Ok(source::default_service_file(directory)?.map(|file| (file, found.settings)))
}

/// Parses the service.toml text of converted projects.
fn parse_converted(
    sources: Vec<SourceFile>,
    settings: Option<Settings>,
    colour: bool,
) -> Result<ProjectFiles, Failure> {
    let projects = toml::generated_projects(&sources, &|file, path| READ_OPTIONS.read_referenced_file(file, path));
    let projects = projects.map_err(|problems| {
        let with_text = |problem: Problem| {
            let text = sources.iter().find(|source| source.name == problem.file).map(|source| source.text.clone());
            (problem, text.unwrap_or_default().into())
        };
        problems_failure(problems.into_iter().map(with_text).collect(), "nothing was sent", colour)
            .with_fix("change the Compose file, or run `orca import compose` and edit the service.toml")
    })?;

    Ok(ProjectFiles {
        projects,
        settings,
        modules: SortedMap::new(),
        sources,
        converted: None,
        assumed_service_file: None,
        files_read: Vec::new(),
        selection: FileSelection::default(),
        colour,
    })
}

/// A failure that shows each problem in its file. `consequence` ends its message.
pub fn problems_failure(problems: Vec<(Problem, Arc<str>)>, consequence: &str, colour: bool) -> Failure {
    let mut failure =
        Failure::invalid_input(format!("{}; {consequence}", orca_config::files::summarize_problems(&problems)));
    for (problem, text) in problems {
        let _ = writeln!(failure.report, "{}", toml::render(&problem, &text, colour)); // Writing to a String cannot fail.
        failure.problems.push(problem);
    }
    failure
}

fn find(paths: &[PathBuf]) -> Result<ConfigPaths, Failure> {
    if paths.is_empty() {
        let found = orca_config::files::find_in_directory(Path::new("."))?;
        if found.services.is_empty() {
            let failure =
                Failure::invalid_input("there is no service.toml or services/*/service.toml in this directory");
            return Err(add_foreign_file_hints(failure, Path::new("."))
                .with_fix("change to the project's directory, or specify a file or directory with -f")
                .with_fix("create a project: orca init"));
        }
        return Ok(found);
    }

    let mut all = ConfigPaths::default();
    for path in paths {
        let metadata =
            fs::metadata(path).map_err(|error| Failure::from(orca_config::files::unreadable(path, &error)))?;
        if metadata.is_dir() {
            let found = orca_config::files::find_in_directory(path)?;
            if found.services.is_empty() && found.settings.is_none() {
                let directory = path.display();
                let failure = Failure::invalid_input(format!(
                    "there is no service.toml or services/*/service.toml in {directory}"
                ));
                return Err(add_foreign_file_hints(failure, path)
                    .with_fix("specify another file or directory")
                    .with_fix(format!(
                        "create a project: orca init web --file {}",
                        path.join(SERVICE_FILE).display()
                    )));
            }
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

/// Adds a hint about other tools' files in a directory without Orca files.
fn add_foreign_file_hints(failure: Failure, directory: &Path) -> Failure {
    foreign::describe_foreign_files(directory).into_iter().fold(failure, Failure::with_cause)
}

/// Reads a file up to one byte over the size limit, so that an oversized file can be detected.
pub fn read_text(path: &Path) -> io::Result<String> {
    READ_OPTIONS.text(path)
}

/// Parses the text of one service file, together with its `.env` and the other files that it refers to.
pub fn parse_project(file: SourceFile, default_name: &Label) -> Result<Project, Vec<Problem>> {
    let files = [(file, default_name.clone())];
    let mut projects = toml::projects(&files, &|file, path| READ_OPTIONS.read_referenced_file(file, path))?;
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
    fn a_directory_holds_one_service_file_or_one_subdirectory_per_project() {
        let tree = tempfile::tempdir().unwrap();
        write(tree.path(), "lone/My Shop/service.toml", WEB);
        let read = read(&[tree.path().join("lone/My Shop")], false).unwrap();
        assert_eq!(read.projects[0].name.as_str(), "my-shop");

        write(tree.path(), "cluster.toml", "[policy]\nallow_host = [\"network\"]\n");
        write(tree.path(), "services/blog/service.toml", WEB);
        write(tree.path(), "services/shop/service.toml", WEB);
        let read = super::read(&[tree.path().to_owned()], false).unwrap();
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
        write(tree.path(), "p/web.wasm", "\0asm");
        let read = read(&[file], false).unwrap();
        let digest = "cd5d4935a48c0672cb06407bb443bc0087aff947c6b864bac886982c73b3027f";
        assert_eq!(read.modules.keys().collect::<Vec<_>>(), [digest]);
    }
}
