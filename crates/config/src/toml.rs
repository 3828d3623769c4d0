//! Reads `service.toml` and `cluster.toml`. Parsing is strict and reports all errors in a file, each with its position
//! and a hint. Keys reserved for later versions are rejected by name, never silently accepted.
//!
//! There are three passes: the `toml` crate builds a tree with spans ([`syntax`]), [`service`] and [`settings`] convert
//! it to values, and [`check`] validates those values. The caller reads the files; this module does no I/O.
//!
//! Reading continues after an error, so a service is first read into a [*draft*](ServiceDraft), which has placeholders
//! for invalid values. A *claim* is a route or an exposed port, which only one service in a cluster can have. A file
//! may grow while it is read, for example through variables, so all files share a size [`budget`].
//!
//! A service file that [`extends`] others is merged with them after the first pass.
//!
//! A [`Problem`] is an error with its position in the text. A `Report` collects the problems of one file, and converts
//! a [`KeyPath`], such as `service[0].port`, to a position.

mod acme;
mod ai;
mod alternative;
mod auto_update;
mod backup;
mod budget;
mod build;
mod compose;
mod container;
mod depends_on;
mod edge;
mod extends;
mod floating_address;
mod grant;
#[cfg(test)]
mod host_tests;
mod job;
mod module;
mod observability;
mod position;
mod problem;
mod public_dns;
mod registry;
mod release;
mod scheduling;
mod service;
mod settings;
mod syntax;
mod table;
mod timezone;
mod tree;
mod value;
mod variables;

use std::ops::Range;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::expansion::Budget;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{ExposedPort, Exposure, Project, Route, Service, Settings};
use orca_rules::check::{self, KeyPath, KeySegment, ValidationError};
pub use orca_rules::suggest::suggestion;
use toml_writer::{ToTomlValue as _, TomlStringBuilder};

pub use self::budget::EXPANDED_BYTES_MAX;
use self::budget::{limit_problem, new_budget};
use self::extends::Layer;
pub use self::extends::{BASES_MAX, Base, BaseReader};
use self::position::Positions;
pub use self::problem::{Kind, PROBLEMS_MAX, Problem, render};
use self::service::{NameState, ServiceDraft};
use self::table::{Part, Report, Table};
pub use self::variables::{FILE as VARIABLES_FILE, used as used_variables};
use super::text::EncodingError;

/// The maximum size of one file, checked before parsing.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum nesting depth of tables, arrays and dotted keys. Valid files need five levels. The parser's tree is
/// freed recursively, so without a bound a hostile file could overflow the stack.
pub const NESTING_MAX: usize = 64;
/// No further file is read after this many problems, because a repository can have any number of invalid files.
const TOTAL_PROBLEMS_MAX: usize = 10 * PROBLEMS_MAX;

/// The text of a file, with its display name for messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceFile {
    pub name: String,
    pub text: String,
}

/// Reads a file by its path, which is relative to the directory of the service file that refers to it.
pub type FileReader<'a> = &'a dyn Fn(&SourceFile, &str) -> Result<Vec<u8>, FileReadError>;

/// The reason why a referenced file could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileReadError {
    #[error("there is no such file")]
    Absent,
    /// The service file was supplied without its directory.
    #[error("only `orca deploy` and `orca plan` read referenced files; inline the content here")]
    NoDirectory,
    #[error("it is not valid UTF-8")]
    NotUtf8,
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    #[error("{0}")]
    Failed(String),
}

/// The result of reading service files that may extend others.
#[derive(Debug)]
pub struct ProjectsWithBases {
    pub projects: Result<Vec<Project>, Vec<Problem>>,
    /// The bases of each file, nearest first. A problem may be in one of them.
    pub bases: Vec<Vec<Base>>,
}

/// What reading a file needs besides its text.
#[derive(Clone, Copy)]
struct Context<'a> {
    read_file: FileReader<'a>,
    budget: &'a Budget,
    /// False for `cluster.toml` and for generated files, in which `${NAME:-default}` is plain text.
    has_variables: bool,
}

/// Quotes text as a TOML string on one line. Single quotes are used where they make escapes unnecessary.
pub fn quoted(text: &str) -> String {
    let builder = TomlStringBuilder::new(text);
    let plain = builder.as_basic_pretty().or_else(|| builder.as_literal());
    plain.unwrap_or_else(|| builder.as_basic()).to_toml_value()
}

/// The reader for a service file that is supplied without its directory.
fn refuse_file_read(_: &SourceFile, _: &str) -> Result<Vec<u8>, FileReadError> {
    Err(FileReadError::NoDirectory)
}

fn refuse_base_read(_: &SourceFile, _: &str) -> Result<(SourceFile, Label), FileReadError> {
    Err(FileReadError::NoDirectory)
}

/// Reads one `service.toml` that refers to no other files. The project is named `default_name` unless the file
/// specifies a name.
pub fn project(file: &SourceFile, default_name: &Label) -> Result<Project, Vec<Problem>> {
    let context = Context { read_file: &refuse_file_read, budget: &new_budget(), has_variables: true };
    let (parsed, problems) = read_file_with_bases(file, default_name, &refuse_base_read, context, &mut Vec::new());
    if problems.is_empty() { Ok(parsed.project) } else { Err(problems) }
}

/// Reads service files that Orca has generated, such as that of a Compose project. They name their projects and have
/// no variables left, so the variables file beside them is not read.
pub fn generated_projects(files: &[SourceFile], read_file: FileReader<'_>) -> Result<Vec<Project>, Vec<Problem>> {
    // The name is never used, because each file has its own.
    let default_name = Label::new("default").expect("this is a label");
    let named: Vec<(SourceFile, Label)> = files.iter().map(|file| (file.clone(), default_name.clone())).collect();
    let context = Context { read_file, budget: &new_budget(), has_variables: false };
    read_projects(&named, &refuse_base_read, context).projects
}

/// Reads several service files, each with its default name, and checks that they can coexist in one cluster. `extends`
/// is refused.
pub fn projects(files: &[(SourceFile, Label)], read_file: FileReader<'_>) -> Result<Vec<Project>, Vec<Problem>> {
    projects_with_bases(files, read_file, &refuse_base_read).projects
}

/// Like [`projects`], for files that may extend others.
pub fn projects_with_bases(
    files: &[(SourceFile, Label)],
    read_file: FileReader<'_>,
    read_base: BaseReader<'_>,
) -> ProjectsWithBases {
    read_projects(files, read_base, Context { read_file, budget: &new_budget(), has_variables: true })
}

fn read_projects(files: &[(SourceFile, Label)], read_base: BaseReader<'_>, context: Context<'_>) -> ProjectsWithBases {
    let mut projects = Vec::new();
    let mut all_bases = Vec::new();
    let mut problems = Vec::new();
    let mut names: SortedMap<Label, &SourceFile> = SortedMap::new();
    let mut claimed: SortedMap<Claim, ClaimOwner> = SortedMap::new();

    for (file_index, (file, default_name)) in files.iter().enumerate() {
        let mut bases = Vec::new();
        let (parsed, mut file_problems) = read_file_with_bases(file, default_name, read_base, context, &mut bases);

        let positions = Positions::new(extends::layers(file, &bases).into_iter().map(|layer| layer.file));
        let name = &parsed.project.name;

        if let Some(first) = names.get(name) {
            let message = format!("the project `{name}` is already defined in {}", first.name);
            let hint = "each project has one file; put `project = \"…\"` at the top of one of the two";
            file_problems.push(positions.problem(parsed.name_span.clone(), Kind::Conflict, &message, Some(hint)));
        } else {
            names.insert(name.clone(), file);
        }

        for (claim, service, span) in parsed.claims {
            let service = ServiceName::new(name.clone(), service);
            match claimed.get(&claim) {
                // A conflict within one file has already been reported.
                Some(owner) if owner.file_index == file_index => {}
                Some(ClaimOwner { service: owner, location, .. }) => {
                    let (message, hint) = match &claim {
                        Claim::Route(route) => (
                            format!("`{route}` is already routed to `{owner}` ({location})"),
                            "give one of them another domain or path",
                        ),
                        Claim::Port(port) => (
                            format!("`{port}` is already exposed by `{owner}` ({location})"),
                            Exposure::PORT_CONFLICT_HINT,
                        ),
                    };
                    file_problems.push(positions.problem(span, Kind::Conflict, &message, Some(hint)));
                }
                None => {
                    let location = positions.describe(&span);
                    claimed.insert(claim, ClaimOwner { file_index, service, location });
                }
            }
        }

        problems.extend(file_problems.into_iter().map(|problem| (problem, file)));
        projects.push(parsed.project);
        all_bases.push(bases);

        if context.budget.is_exceeded() || problems.len() >= TOTAL_PROBLEMS_MAX {
            break;
        }
    }

    let projects = if problems.is_empty() { Ok(projects) } else { Err(extends::attribute_problems(&problems)) };
    ProjectsWithBases { projects, bases: all_bases }
}

/// Reads `cluster.toml`.
pub fn settings(file: &SourceFile) -> Result<Settings, Vec<Problem>> {
    let context = Context { read_file: &refuse_file_read, budget: &new_budget(), has_variables: false };
    let (settings, problems) = parse(&extends::layers(file, &[]), context, |root| {
        let settings = settings::read(root);
        for error in check::settings(&settings) {
            root.report.add_validation_error(&KeyPath::default(), &error);
        }
        settings
    });
    match settings {
        Some(settings) if problems.is_empty() => Ok(settings),
        _ => Err(problems),
    }
}

/// Finds the positions of errors that the cluster has reported for the services of a valid file, such as a route that
/// another project has. Each error comes with the name of its service. The problems are returned in file order.
pub fn locate_conflicts(file: &SourceFile, bases: &[Base], errors: &[(Label, ValidationError)]) -> Vec<Problem> {
    let context = Context { read_file: &refuse_file_read, budget: &new_budget(), has_variables: true };
    // The file is parsed again only for its positions, so the problems that `parse` itself finds are discarded.
    let (conflicts, _parse_problems) = parse(&extends::layers(file, bases), context, |root| {
        let drafts = read_drafts(root);
        errors
            .iter()
            .filter_map(|(name, error)| locate_conflict(root.report, &drafts, name, error))
            .collect::<Vec<Problem>>()
    });

    let mut problems = conflicts.unwrap_or_default();
    problems.stable_sort_by(|a, b| (&a.file, a.span.start).cmp(&(&b.file, b.span.start)));
    extends::attribute_problems(&problems.into_iter().map(|problem| (problem, file)).collect::<Vec<_>>())
}

/// Converts the error of the service `name` to a problem at its position. Returns `None` if the file has no such
/// service.
fn locate_conflict(
    report: &Report<'_>,
    drafts: &[ServiceDraft],
    name: &Label,
    error: &ValidationError,
) -> Option<Problem> {
    let draft = drafts.iter().find(|draft| draft.service.name == *name)?;
    let mut error = error.clone();
    draft.locate_error(&mut error);
    let part = if error.is_key { Part::Key } else { Part::Value };
    let span = report.locate(&draft.key_path.join(&error.at), part);
    Some(report.positions.problem(span, error.kind, &error.message, error.hint.as_deref()))
}

/// A project, and the positions of the parts that may conflict with other files.
struct ParsedProject {
    project: Project,
    name_span: Range<usize>,
    /// Each claim with the name of its service and its position.
    claims: Vec<(Claim, Label, Range<usize>)>,
}

/// A resource that only one service in a cluster can have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Route(Route),
    Port(ExposedPort),
}

/// The first service that has made a claim.
struct ClaimOwner {
    file_index: usize,
    service: ServiceName,
    /// The position of the claim, as `file:line`.
    location: String,
}

impl ParsedProject {
    fn empty(name: &Label) -> ParsedProject {
        let project = Project::new(name.clone(), SortedMap::new());
        ParsedProject { project, name_span: 0..0, claims: Vec::new() }
    }
}

/// Reads one service file, and adds the files that it extends to `bases`.
fn read_file_with_bases(
    file: &SourceFile,
    default_name: &Label,
    read_base: BaseReader<'_>,
    context: Context<'_>,
    bases: &mut Vec<Base>,
) -> (ParsedProject, Vec<Problem>) {
    if let Err(problems) = extends::read_bases(file, read_base, context.budget, bases) {
        return (ParsedProject::empty(default_name), problems);
    }

    // The result is compared with the project of each base. Their problems are ignored, because this file may complete
    // a base or replace its invalid values.
    let mut base_projects = Vec::new();
    for index in 0..bases.len() {
        let layers = extends::layers(&bases[index].file, &bases[index + 1..]);
        let (parsed, _) = read_project(&layers, &bases[index].project, &[], context);
        bases[index].project = parsed.project.name.clone();
        base_projects.push(parsed.project);
    }

    read_project(&extends::layers(file, bases), default_name, &base_projects, context)
}

/// Reads the layers of one project. It is incomplete if there are problems, and empty if the text cannot be parsed.
fn read_project(
    layers: &[Layer<'_>],
    default_name: &Label,
    bases: &[Project],
    context: Context<'_>,
) -> (ParsedProject, Vec<Problem>) {
    let (parsed, problems) = parse(layers, context, |root| {
        let name = root.get("project").and_then(|item| item.parse(Label::new, None));
        let name = name.unwrap_or_else(|| default_name.clone());
        // Its value has been read with the bases.
        root.get(extends::KEY);

        // `read_drafts` accepts a single `[service]` table too, so that its keys are still checked.
        let is_single_table = root.get("service").is_some_and(|item| item.value.is_table());
        if is_single_table {
            let hint = "write `[[service]]`: a file can define several services";
            root.report.add(
                &KeyPath::of("service"),
                Part::Value,
                Kind::Type,
                "expected an array of tables",
                Some(hint),
            );
        }

        let mut drafts = read_drafts(root);
        if context.budget.is_exceeded() {
            // The file is refused, so its services need no comparison.
            drafts.clear();
        }

        if drafts.is_empty() {
            let hint = "start each service with a `[[service]]` line";
            root.report.add_at(0..0, Kind::Missing, "there is no service in this file", Some(hint));
        }

        root.report.report_misplaced_secrets(service::allows_secrets);
        check_service_relations(root.report, &drafts);
        for base in bases {
            extends::isolation::check(root.report, &name, &drafts, base);
        }

        // The positions of the claims are resolved here, because the parse tree does not outlive this closure.
        let report = root.report;
        let claims = drafts.iter().flat_map(|draft| {
            let name = &draft.service.name;
            let routes = draft.routes.iter().map(|(route, key_path)| (Claim::Route(route.clone()), key_path));
            let ports = draft.exposed.iter().map(|(port, key_path)| (Claim::Port(*port), key_path));
            routes
                .chain(ports)
                .map(move |(claim, key_path)| (claim, name.clone(), report.locate(key_path, Part::Value)))
        });

        ParsedProject {
            claims: claims.collect(),
            name_span: report.locate(&KeyPath::of("project"), Part::Value),
            project: Project {
                name,
                inherited_secrets: if bases.is_empty() {
                    SortedSet::new()
                } else {
                    extends::secrets::inherited(report, &drafts)
                },
                services: drafts
                    .into_iter()
                    .map(|ServiceDraft { service, .. }| (service.name.clone(), service))
                    .collect(),
            },
        }
    });

    (parsed.unwrap_or_else(|| ParsedProject::empty(default_name)), problems)
}

/// Reads the services of a file, followed by its jobs.
fn read_drafts(root: &mut Table<'_>) -> Vec<ServiceDraft> {
    let mut drafts = root.tables("service", service::read_with_timezone);
    drafts.extend(root.tables("job", job::read));
    drafts
}

/// Checks the rules between services, for those that have a name.
fn check_service_relations(report: &Report<'_>, drafts: &[ServiceDraft]) {
    let named: Vec<&ServiceDraft> = drafts.iter().filter(|draft| draft.name == NameState::Valid).collect();
    let services: Vec<&Service> = named.iter().map(|draft| &draft.service).collect();
    let has_unnamed_service = drafts.iter().any(|draft| draft.name == NameState::Absent);

    // The indexes refer to `services`, which has the same order as `named`.
    for (index, mut error) in check::service_relations(&services) {
        // An invalid entry of `depends_on` may refer to the service whose name is missing, which is already reported.
        // Its key path is `depends_on.NAME`.
        let is_about_dependency =
            matches!(error.at.steps(), [KeySegment::Key(key), KeySegment::Key(_)] if key == "depends_on");
        if has_unnamed_service && is_about_dependency && error.kind == Kind::Value {
            continue;
        }

        named[index].locate_error(&mut error);
        report.add_validation_error(&named[index].key_path, &error);
    }
}

/// Parses the layers and passes their merged top-level table to `read`. Returns the result of `read` and all problems.
/// If a file exceeds a size or nesting limit, there is no result, and that is the only problem.
fn parse<T>(
    layers: &[Layer<'_>],
    context: Context<'_>,
    read: impl FnOnce(&mut Table<'_>) -> T,
) -> (Option<T>, Vec<Problem>) {
    let Context { read_file, budget, has_variables } = context;
    let file = layers[0].file;

    let mut trees = Vec::new();
    // Only a file without bases can still have syntax errors here.
    let mut syntax_errors = SortedMap::new();
    for (depth, layer) in layers.iter().enumerate() {
        match syntax::parse(layer.file) {
            Ok((tree, errors)) => {
                trees.push(position::shift(tree, depth));
                syntax_errors.extend(errors);
            }
            Err(problem) => return (None, vec![problem]),
        }
    }

    let substitution = match has_variables {
        true => variables::substitute_layers(layers, &mut trees, read_file, budget),
        false => variables::Substitution::default(),
    };
    if budget.charge(layers.iter().map(|layer| layer.file.text.len()).sum()).is_err() {
        return (None, vec![limit_problem(file)]);
    }

    // Rewrite the keys of another orchestrator's format, so that both forms merge.
    trees.iter_mut().for_each(alternative::translate);
    let positions = Positions::new(layers.iter().map(|layer| layer.file));
    let (root, merge_problems) = extends::combine(trees, layers, &positions);

    let mut report = Report::new(positions, &root);
    report.budget = budget.clone();
    report.read_file = read_file;
    merge_problems.into_iter().for_each(|problem| report.add_problem(problem));

    if let Some(message) = substitution.error {
        report.add_at(0..0, Kind::Syntax, &message, None);
    }

    for variables::SecretVariableUse { name, span } in substitution.secret_uses.into_iter().take(PROBLEMS_MAX) {
        let message =
            format!("`{name}` in `{}` looks like a secret, and would be stored in plain text", variables::FILE);
        report.add_at(span, Kind::Value, &message, Some(&secret_import_hint(variables::FILE, &name)));
    }

    // `finish` reports the keys that `read` has not requested as unknown.
    let mut table = report.root();
    let value = read(&mut table);
    table.finish();

    if budget.is_exceeded() {
        // The other problems may result from values that were skipped.
        return (None, vec![limit_problem(file)]);
    }

    (Some(value), report.finish(syntax_errors))
}

/// A hint on how to turn a file's variable into a secret.
fn secret_import_hint(file: &str, name: &str) -> String {
    format!(
        "run `orca secrets import {file} --project PROJECT`, and write `${{secrets.{name}}}` \
             here; if it is not a secret, put its value in `[service.env]`"
    )
}
