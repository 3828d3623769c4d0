//! Reads `service.toml` and `cluster.toml`. Parsing is strict and reports all errors in a file, each with its position
//! and a hint. Keys reserved for later versions are rejected by name, never silently accepted.
//!
//! There are three passes: the `toml` crate builds a tree with spans ([`parse`]), [`service`] and [`settings`] convert
//! it to values, and [`check`] validates those values. The caller reads the files; this module does no I/O.
//!
//! Reading continues after an error, so a service is first read into a [*draft*](ServiceDraft), which has placeholders
//! for invalid values. A *claim* is a route or an exposed port, which only one service in a cluster can have. A file
//! may grow while it is read, for example through variables, so all files share a size [`budget`].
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
mod floating_address;
mod grant;
#[cfg(test)]
mod host_tests;
mod job;
mod module;
mod observability;
mod problem;
mod public_dns;
mod registry;
mod release;
mod scheduling;
mod service;
mod settings;
mod table;
mod timezone;
mod value;
mod variables;

use std::ops::Range;

use ::toml::de::{DeTable, DeValue};
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::expansion::Budget;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{ExposedPort, Exposure, Project, Route, Service, Settings};
use orca_rules::check::{self, KeyPath, KeySegment, ValidationError};
pub use orca_rules::suggest::suggestion;
use toml_parser::lexer::TokenKind;
use toml_writer::{ToTomlValue as _, TomlStringBuilder};

pub use self::budget::EXPANDED_BYTES_MAX;
use self::budget::new_budget;
pub use self::problem::{Kind, Problem, render};
use self::service::{NameState, ServiceDraft};
pub use self::table::PROBLEMS_MAX;
use self::table::{Part, Report, Table};
pub use self::variables::{FILE as VARIABLES_FILE, used as used_variables};
use super::env_file;
use super::text::{self, EncodingError};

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

/// Reads one `service.toml` that refers to no other files. The project is named `default_name` unless the file
/// specifies a name.
pub fn project(file: &SourceFile, default_name: &Label) -> Result<Project, Vec<Problem>> {
    let (parsed, problems) = read_project(file, default_name, &refuse_file_read, &new_budget());
    if problems.is_empty() { Ok(parsed.project) } else { Err(problems) }
}

/// Reads service files that Orca has generated, such as that of a Compose project. They name their projects and have
/// no variables left, so the variables file beside them is not read.
pub fn generated_projects(files: &[SourceFile], read_file: FileReader<'_>) -> Result<Vec<Project>, Vec<Problem>> {
    // The name is never used, because each file has its own.
    let default_name = Label::new("default").expect("this is a label");
    let named: Vec<(SourceFile, Label)> = files.iter().map(|file| (file.clone(), default_name.clone())).collect();
    projects(&named, &|file, path| match path {
        VARIABLES_FILE => Err(FileReadError::Absent),
        _ => read_file(file, path),
    })
}

/// Reads several service files, each with its default name, and checks that they can coexist in one cluster.
pub fn projects(files: &[(SourceFile, Label)], read_file: FileReader<'_>) -> Result<Vec<Project>, Vec<Problem>> {
    let mut projects = Vec::new();
    let mut problems = Vec::new();
    let mut names: SortedMap<Label, &SourceFile> = SortedMap::new();

    let mut claimed: SortedMap<Claim, ClaimOwner> = SortedMap::new();
    let budget = new_budget();

    for (file_index, (file, default_name)) in files.iter().enumerate() {
        let (parsed, mut file_problems) = read_project(file, default_name, read_file, &budget);

        // This report only converts spans to lines and columns, for which it needs no parse tree.
        let placeholder_root = DeValue::Boolean(false);
        let report = Report::new(file, &placeholder_root);
        let name = &parsed.project.name;

        if let Some(first) = names.get(name) {
            let message = format!("the project `{name}` is already defined in {}", first.name);
            let hint = "each project has one file; put `project = \"…\"` at the top of one of the two";
            file_problems.push(report.problem(parsed.name_span.clone(), Kind::Conflict, &message, Some(hint)));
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
                    file_problems.push(report.problem(span, Kind::Conflict, &message, Some(hint)));
                }
                None => {
                    let location = format!("{}:{}", file.name, report.line_of(span.start));
                    claimed.insert(claim, ClaimOwner { file_index, service, location });
                }
            }
        }

        problems.extend(file_problems);
        projects.push(parsed.project);

        if budget.is_exceeded() || problems.len() >= TOTAL_PROBLEMS_MAX {
            break;
        }
    }

    if problems.is_empty() { Ok(projects) } else { Err(problems) }
}

/// Reads `cluster.toml`.
pub fn settings(file: &SourceFile) -> Result<Settings, Vec<Problem>> {
    let (settings, problems) = parse(file, &refuse_file_read, &new_budget(), |root| {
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
pub fn locate_conflicts(file: &SourceFile, errors: &[(Label, ValidationError)]) -> Vec<Problem> {
    // The file is parsed again only for its positions, so the problems that `parse` itself finds are discarded.
    let (conflicts, _parse_problems) = parse(file, &refuse_file_read, &new_budget(), |root| {
        let drafts = read_drafts(root);
        errors
            .iter()
            .filter_map(|(name, error)| locate_conflict(root.report, &drafts, name, error))
            .collect::<Vec<Problem>>()
    });

    let mut problems = conflicts.unwrap_or_default();
    problems.stable_sort_by_key(|problem| problem.span.start);
    problems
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
    Some(report.problem(span, error.kind, &error.message, error.hint.as_deref()))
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

/// Reads one service file. The project is incomplete if there are problems, and empty if the text cannot be parsed.
fn read_project(
    file: &SourceFile,
    default_name: &Label,
    read_file: FileReader<'_>,
    budget: &Budget,
) -> (ParsedProject, Vec<Problem>) {
    let (parsed, problems) = parse(file, read_file, budget, |root| {
        let name = root.get("project").and_then(|item| item.parse(Label::new, None));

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
        if budget.is_exceeded() {
            // The file is refused, so its services need no comparison.
            drafts.clear();
        }

        if drafts.is_empty() {
            let hint = "start each service with a `[[service]]` line";
            root.report.add_at(0..0, Kind::Missing, "there is no service in this file", Some(hint));
        }

        root.report.report_misplaced_secrets(service::allows_secrets);
        check_service_relations(root.report, &drafts);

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
                name: name.unwrap_or_else(|| default_name.clone()),
                services: drafts
                    .into_iter()
                    .map(|ServiceDraft { service, .. }| (service.name.clone(), service))
                    .collect(),
            },
        }
    });

    let parsed = parsed.unwrap_or_else(|| ParsedProject {
        project: Project { name: default_name.clone(), services: SortedMap::new() },
        name_span: 0..0,
        claims: Vec::new(),
    });

    (parsed, problems)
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

/// Parses the text and passes its top-level table to `read`. Returns the result of `read` and all problems. If the file
/// exceeds a size or nesting limit, there is no result, and that is the only problem.
fn parse<T>(
    file: &SourceFile,
    read_file: FileReader<'_>,
    budget: &Budget,
    read: impl FnOnce(&mut Table<'_>) -> T,
) -> (Option<T>, Vec<Problem>) {
    if file.text.len() > FILE_BYTES_MAX {
        let message = format!("the file has {} bytes; the limit is {FILE_BYTES_MAX}", file.text.len());
        let hint = "service files are usually small; check that this is the right file";
        return (None, vec![size_problem(file, 0..0, &message, hint)]);
    }

    if let Some(span) = find_excessive_nesting(&file.text) {
        let message = format!("nested more than {NESTING_MAX} levels deep");
        let hint = "check for an unclosed bracket earlier in the file";
        return (None, vec![size_problem(file, span, &message, hint)]);
    }

    // The parser recovers from syntax errors, so that the rest of the file is still checked.
    let (tree, errors) = DeTable::parse_recoverable(&file.text);
    let mut root = DeValue::Table(tree.into_inner());

    let substitution = substitute_variables(file, read_file, budget, &mut root);
    if budget.charge(file.text.len() + substitution.file_bytes).is_err() {
        return (None, vec![expansion_limit_problem(file)]);
    }

    // Rewrite the keys of another orchestrator's format. The tree is final afterwards, so the report can borrow it.
    alternative::translate(&mut root);

    let mut report = Report::new(file, &root);
    report.budget = budget.clone();
    report.read_file = read_file;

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
        return (None, vec![expansion_limit_problem(file)]);
    }

    // Report one error per line. Later errors on a line usually follow from the first, and a hostile line could have a
    // million.
    let mut syntax_errors = SortedMap::new();
    for error in &errors {
        syntax_errors.entry(report.line_of(error.span().unwrap_or_default().start)).or_insert(error);
    }

    let syntax_errors = syntax_errors.into_iter().map(|(line, error)| (line, syntax_problem(&report, error)));
    (Some(value), report.finish(syntax_errors.take(PROBLEMS_MAX).collect()))
}

/// The result of substituting the variables of the `.env` file beside a service file.
#[derive(Default)]
struct Substitution {
    /// The size of the `.env` file, or 0 if it was not read.
    file_bytes: usize,
    /// The references to variables that look like secrets.
    secret_uses: Vec<variables::SecretVariableUse>,
    /// Why the `.env` file cannot be used.
    error: Option<String>,
}

/// Replaces `${NAME}` in the strings of the tree with the values from the `.env` file, if there is one.
fn substitute_variables(
    file: &SourceFile,
    read_file: FileReader<'_>,
    budget: &Budget,
    root: &mut DeValue<'_>,
) -> Substitution {
    // A file without variables ignores the `.env` file, which may exist for another purpose. `${secrets.NAME}` is a
    // reference to a secret, not a variable.
    let has_variables = file.text.replace("${secrets.", "").contains("${");
    if !has_variables {
        return Substitution::default();
    }

    let text = match read_file(file, variables::FILE).and_then(|bytes| Ok(text::decode(&bytes)?)) {
        Ok(text) => text,
        Err(FileReadError::Absent | FileReadError::NoDirectory) => return Substitution::default(),
        Err(error @ (FileReadError::NotUtf8 | FileReadError::Encoding(_) | FileReadError::Failed(_))) => {
            let message = format!("`{}` cannot be read: {error}", variables::FILE);
            return Substitution { error: Some(message), ..Substitution::default() };
        }
    };

    let values: SortedMap<&str, String> = match env_file::assignments(&text) {
        Ok(assignments) => assignments.into_iter().collect(),
        Err(line) => {
            let message = format!("line {line} of `{}` is not NAME=value", variables::FILE);
            return Substitution { file_bytes: text.len(), secret_uses: Vec::new(), error: Some(message) };
        }
    };

    // `substitute` is recursive, and takes these properties of the current value. The root has neither.
    let (span, is_command) = (0..0, false);
    let secret_uses = variables::substitute(root, span, &values, is_command, budget);
    Substitution { file_bytes: text.len(), secret_uses, error: None }
}

fn expansion_limit_problem(file: &SourceFile) -> Problem {
    let message = format!("the configuration exceeds the limit of {} MiB after expansion", EXPANDED_BYTES_MAX >> 20);
    let hint = "every use of a variable or referenced file counts, as does every route and port; move large values \
                into the image or a volume";

    size_problem(file, 0..0, &message, hint)
}

/// Reports an exceeded limit. The file has no usable parse tree at this point, so a placeholder is its root.
fn size_problem(file: &SourceFile, span: Range<usize>, message: &str, hint: &str) -> Problem {
    Report::new(file, &DeValue::Boolean(false)).problem(span, Kind::Size, message, Some(hint))
}

/// A hint on how to turn a file's variable into a secret.
fn secret_import_hint(file: &str, name: &str) -> String {
    format!(
        "run `orca secrets import {file} --project PROJECT`, and write `${{secrets.{name}}}` \
             here; if it is not a secret, put its value in `[service.env]`"
    )
}

/// The first position at which brackets and dotted keys nest too deeply. Depth is counted on tokens, before a tree is
/// built. A bracket is closed only by its own kind, so invalid input can be overcounted but never undercounted.
fn find_excessive_nesting(text: &str) -> Option<Range<usize>> {
    // The brackets that are not closed yet, outermost first.
    let mut open = Vec::new();
    // The number of dots in the current key, for the line itself and for each open bracket. Each dot of `a.b.c` nests a
    // table. The key ends with its entry: at a comma, or at the end of a line outside all brackets.
    let mut dots = vec![0_usize];
    for token in toml_parser::Source::new(text).lex() {
        let innermost = open.last().copied();
        match token.kind() {
            kind @ (TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket) => {
                open.push(kind);
                dots.push(0);
            }
            TokenKind::RightSquareBracket if innermost == Some(TokenKind::LeftSquareBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::RightCurlyBracket if innermost == Some(TokenKind::LeftCurlyBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::Dot => *dots.last_mut().expect("the line's counter is never popped") += 1,
            TokenKind::Comma => *dots.last_mut().expect("the line's counter is never popped") = 0,
            TokenKind::Newline if open.is_empty() => dots[0] = 0,
            _ => continue,
        }

        if open.len() + dots.iter().sum::<usize>() > NESTING_MAX {
            let span = token.span();
            return Some(span.start()..span.end());
        }
    }

    None
}

/// Converts an error of the `toml` crate, adding the text that it refers to.
fn syntax_problem(report: &Report<'_>, error: &::toml::de::Error) -> Problem {
    let span = error.span().unwrap_or_default();
    let text = report.text(&span);

    match error.message() {
        "duplicate key" => {
            let hint = match text {
                "module" => Some("put the path in the `[service.module]` table: `path = \"./api.wasm\"`"),
                _ => Some("keep one of them"),
            };
            report.problem(span, Kind::Conflict, &format!("`{text}` is given twice"), hint)
        }
        message => report.problem(span, Kind::Syntax, message, None),
    }
}
