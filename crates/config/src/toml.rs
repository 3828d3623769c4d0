//! Reads `service.toml` and `cluster.toml`. Parsing is strict and reports all errors in a file, each with its position
//! and a hint. Keys reserved for later versions are rejected by name, never silently accepted.
//!
//! There are three passes: the `toml` crate builds a tree with spans ([`parse`]), [`service`] and [`settings`] convert
//! it to values, and [`check`](orca_model::spec::check) validates those values. The caller reads the files; this module does no
//! I/O.

mod acme;
mod ai;
mod backup;
mod budget;
mod build;
mod compose;
mod container;
mod depends_on;
mod edge;
#[cfg(test)]
mod host_tests;
mod job;
mod observability;
mod problem;
mod release;
mod scheduling;
mod service;
mod settings;
mod table;
mod timezone;
mod value;
mod variables;

use std::collections::BTreeMap;
use std::ops::Range;

use ::toml::de::{DeTable, DeValue};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::check::{KeyPath, KeySegment, ValidationError};
pub use orca_model::spec::suggest::suggestion;
use orca_model::spec::{ExposedPort, Exposure, Project, Route, Service, Settings, check};
use toml_parser::lexer::TokenKind;

use self::budget::Budget;
pub use self::budget::EXPANDED_BYTES_MAX;
pub use self::problem::{Kind, Problem, render};
use self::service::{Name, ServiceDraft};
pub use self::table::PROBLEMS_MAX;
use self::table::{Part, Report, Table};
pub use self::variables::{FILE as VARIABLES_FILE, used as used_variables};
use super::env_file;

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
pub type FileReader<'a> = &'a dyn Fn(&SourceFile, &str) -> Result<String, FileReadError>;

/// The reason why a referenced file could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileReadError {
    #[error("there is no such file")]
    Absent,
    /// The service file was supplied without its directory.
    #[error("only `orca deploy` and `orca plan` read referenced files; inline the content here")]
    Alone,
    #[error("{0}")]
    Failed(String),
}

/// The reader for a service file that is supplied without its directory.
fn alone(_: &SourceFile, _: &str) -> Result<String, FileReadError> {
    Err(FileReadError::Alone)
}

/// Reads one `service.toml` that refers to no other files. The project is named `default_name` unless the file
/// specifies a name.
pub fn project(file: &SourceFile, default_name: &Label) -> Result<Project, Vec<Problem>> {
    let (written, problems) = read_project(file, default_name, &alone, &Budget::default());
    if problems.is_empty() { Ok(written.project) } else { Err(problems) }
}

/// Reads several service files, each with its default name, and checks that they can coexist in one cluster.
pub fn projects(files: &[(SourceFile, Label)], beside: FileReader<'_>) -> Result<Vec<Project>, Vec<Problem>> {
    let mut projects = Vec::new();
    let mut problems = Vec::new();
    let mut names: BTreeMap<Label, &SourceFile> = BTreeMap::new();
    let mut claimed: BTreeMap<Claim, (usize, ServiceName, String)> = BTreeMap::new();
    let budget = Budget::default();
    for (at, (file, default_name)) in files.iter().enumerate() {
        let (written, mut found) = read_project(file, default_name, beside, &budget);
        let nothing = DeValue::Boolean(false);
        let report = Report::new(file, &nothing);
        let name = &written.project.name;
        if let Some(first) = names.get(name) {
            let message = format!("the project `{name}` is already defined in {}", first.name);
            let hint = "each project has one file; put `project = \"…\"` at the top of one of the two";
            found.push(report.problem(written.name_span.clone(), Kind::Conflict, &message, Some(hint)));
        } else {
            names.insert(name.clone(), file);
        }
        for (claim, service, span) in written.claims {
            let owner = ServiceName::new(name.clone(), service);
            match claimed.get(&claim) {
                // A conflict within one file has already been reported.
                Some((other, ..)) if *other == at => {}
                Some((_, owner, place)) => {
                    let (message, hint) = match &claim {
                        Claim::Route(route) => (
                            format!("`{route}` is already routed to `{owner}` ({place})"),
                            "give one of them another domain or path",
                        ),
                        Claim::Port(port) => {
                            (format!("`{port}` is already exposed by `{owner}` ({place})"), Exposure::ELSEWHERE)
                        }
                    };
                    found.push(report.problem(span, Kind::Conflict, &message, Some(hint)));
                }
                None => {
                    let place = format!("{}:{}", file.name, report.line_of(span.start));
                    claimed.insert(claim, (at, owner, place));
                }
            }
        }
        problems.extend(found);
        projects.push(written.project);

        if budget.is_exceeded() || problems.len() >= TOTAL_PROBLEMS_MAX {
            break;
        }
    }
    if problems.is_empty() { Ok(projects) } else { Err(problems) }
}

/// Reads `cluster.toml`.
pub fn settings(file: &SourceFile) -> Result<Settings, Vec<Problem>> {
    let (settings, problems) = parse(file, &alone, &Budget::default(), |root| {
        let settings = settings::read(root);
        for fault in check::settings(&settings) {
            root.report.fault(&KeyPath::default(), &fault);
        }
        settings
    });
    match settings {
        Some(settings) if problems.is_empty() => Ok(settings),
        _ => Err(problems),
    }
}

/// Locates the cluster's conflicts with the services of an otherwise valid file, in file order.
pub fn locate_conflicts(file: &SourceFile, faults: &[(Label, ValidationError)]) -> Vec<Problem> {
    let (problems, _) = parse(file, &alone, &Budget::default(), |root| {
        let drafts = drafts(root);
        let report = root.report;
        let problem = |(name, fault): &(Label, ValidationError)| {
            let draft = drafts.iter().find(|draft| draft.service.name == *name)?;
            let mut fault = fault.clone();
            draft.find_written(&mut fault);
            let part = if fault.is_key { Part::Key } else { Part::Value };
            let span = report.locate(&draft.place.within(&fault.at), part);
            Some(report.problem(span, fault.kind, &fault.message, fault.hint.as_deref()))
        };
        faults.iter().filter_map(problem).collect::<Vec<Problem>>()
    });
    let mut problems = problems.unwrap_or_default();
    problems.sort_by_key(|problem| problem.span.start);
    problems
}

/// A project, and the positions of the parts that may conflict with other files.
struct ParsedProject {
    project: Project,
    name_span: Range<usize>,
    claims: Vec<(Claim, Label, Range<usize>)>,
}

/// A resource that only one service in a cluster can have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Route(Route),
    Port(ExposedPort),
}

fn read_project(
    file: &SourceFile,
    default_name: &Label,
    beside: FileReader<'_>,
    budget: &Budget,
) -> (ParsedProject, Vec<Problem>) {
    let (written, problems) = parse(file, beside, budget, |root| {
        let name = root.get("project").and_then(|item| item.parse(Label::new, None));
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
        let mut drafts = drafts(root);
        if budget.is_exceeded() {
            // The file is refused, so its services need no comparison.
            drafts.clear();
        }
        if drafts.is_empty() {
            let hint = "start each service with a `[[service]]` line";
            root.report.add_at(0..0, Kind::Missing, "there is no service in this file", Some(hint));
        }
        root.report.stray_secrets(service::is_filled_in);
        check_together(root.report, &drafts);

        let span = |place: &KeyPath| root.report.locate(place, Part::Value);
        let claims = drafts.iter().flat_map(|draft| {
            let name = &draft.service.name;
            let routes = draft.claims.iter().map(|(route, place)| (Claim::Route(route.clone()), place));
            let ports = draft.exposed.iter().map(|(port, place)| (Claim::Port(*port), place));
            routes.chain(ports).map(move |(claim, place)| (claim, name.clone(), span(place)))
        });
        ParsedProject {
            claims: claims.collect(),
            name_span: span(&KeyPath::of("project")),
            project: Project {
                name: name.unwrap_or_else(|| default_name.clone()),
                services: drafts
                    .into_iter()
                    .map(|ServiceDraft { service, .. }| (service.name.clone(), service))
                    .collect(),
            },
        }
    });
    let nothing = || ParsedProject {
        project: Project { name: default_name.clone(), services: BTreeMap::new() },
        name_span: 0..0,
        claims: Vec::new(),
    };
    (written.unwrap_or_else(nothing), problems)
}

/// Its services, and then its jobs.
fn drafts(root: &mut Table<'_>) -> Vec<ServiceDraft> {
    let mut drafts = root.tables("service", service::read_with_timezone);
    drafts.extend(root.tables("job", job::read));
    drafts
}

/// Checks the rules between services, for those that have a name.
fn check_together(report: &Report<'_>, drafts: &[ServiceDraft]) {
    let named: Vec<&ServiceDraft> = drafts.iter().filter(|draft| draft.name == Name::Right).collect();
    let services: Vec<&Service> = named.iter().map(|draft| &draft.service).collect();
    for (at, mut fault) in check::together(&services) {
        match fault.at.steps() {
            // The reference may be to a service whose name is missing.
            [KeySegment::Key(key), KeySegment::Key(_)]
                if key == "depends_on"
                    && fault.kind == Kind::Value
                    && drafts.iter().any(|draft| draft.name == Name::Absent) =>
            {
                continue;
            }
            _ => {}
        }
        named[at].find_written(&mut fault);
        report.fault(&named[at].place, &fault);
    }
}

/// Parses the text and passes the tree to a reader. Returns the reader's result, unless the text could not be parsed,
/// and all problems.
fn parse<T>(
    file: &SourceFile,
    beside: FileReader<'_>,
    budget: &Budget,
    read: impl FnOnce(&mut Table<'_>) -> T,
) -> (Option<T>, Vec<Problem>) {
    let nothing = DeValue::Boolean(false);
    let refuse = |span: Range<usize>, message: String, hint: &str| {
        (None, vec![Report::new(file, &nothing).problem(span, Kind::Size, &message, Some(hint))])
    };
    if file.text.len() > FILE_BYTES_MAX {
        let message = format!("the file has {} bytes; the limit is {FILE_BYTES_MAX}", file.text.len());
        return refuse(0..0, message, "service files are usually small; check that this is the right file");
    }
    if let Some(span) = too_deep(&file.text) {
        return refuse(
            span,
            format!("nested more than {NESTING_MAX} levels deep"),
            "check for an unclosed bracket earlier in the file",
        );
    }
    let (tree, errors) = DeTable::parse_recoverable(&file.text);
    let mut root = DeValue::Table(tree.into_inner());
    // Ignore a `.env` file that exists for another purpose.
    let has_variables = file.text.replace("${secrets.", "").contains("${");
    let variables = if has_variables { beside(file, variables::FILE) } else { Err(FileReadError::Absent) };
    let known = variables.as_deref().map(env_file::assignments);
    let secrets = match &known {
        Ok(Ok(known)) => variables::fill_in(&mut root, 0..0, &known.iter().cloned().collect(), false, budget),
        Ok(Err(_)) | Err(_) => Vec::new(),
    };
    if !budget.charge(file.text.len() + variables.as_ref().map_or(0, String::len)) {
        return (None, vec![too_large(file)]);
    }

    let mut report = Report::new(file, &root);
    report.budget = budget.clone();
    report.beside = beside;
    let broken = match &known {
        Ok(Ok(_)) | Err(FileReadError::Absent | FileReadError::Alone) => None,
        Ok(Err(line)) => Some(format!("line {line} of `{}` is not NAME=value", variables::FILE)),
        Err(FileReadError::Failed(error)) => Some(format!("`{}` cannot be read: {error}", variables::FILE)),
    };
    if let Some(message) = broken {
        report.add_at(0..0, Kind::Syntax, &message, None);
    }
    for variables::Secret { name, span } in secrets.into_iter().take(PROBLEMS_MAX) {
        let message =
            format!("`{name}` in `{}` looks like a secret, and would be stored in plain text", variables::FILE);
        report.add_at(span, Kind::Value, &message, Some(&secret_hint(variables::FILE, &name)));
    }
    let mut table = report.root();
    let value = read(&mut table);
    table.finish();
    if budget.is_exceeded() {
        // The other problems may result from values that were skipped.
        return (None, vec![too_large(file)]);
    }

    // Report one error per line. Later errors on a line usually follow from the first, and a hostile line could have a
    // million.
    let mut broken = BTreeMap::new();
    for error in &errors {
        broken.entry(report.line_of(error.span().unwrap_or_default().start)).or_insert(error);
    }
    let broken = broken.into_iter().map(|(line, error)| (line, syntax(&report, error)));
    (Some(value), report.finish(broken.take(PROBLEMS_MAX).collect()))
}

fn too_large(file: &SourceFile) -> Problem {
    let message = format!("the configuration exceeds the limit of {} MiB after expansion", EXPANDED_BYTES_MAX >> 20);
    let hint = "every use of a variable or referenced file counts, as does every route and port; move large values into \
                the image or a volume";

    Report::new(file, &DeValue::Boolean(false)).problem(0..0, Kind::Size, &message, Some(hint))
}

/// A hint on how to turn a file's variable into a secret.
fn secret_hint(file: &str, name: &str) -> String {
    format!(
        "run `orca secrets import {file} --project PROJECT`, and write `${{secrets.{name}}}` \
             here; if it is not a secret, put its value in `[service.env]`"
    )
}

/// The first position at which brackets and dotted keys nest too deeply. Depth is counted on tokens, before a tree is
/// built. A bracket is closed only by its own kind, so invalid input can be overcounted but never undercounted.
fn too_deep(text: &str) -> Option<Range<usize>> {
    let mut open = Vec::new();
    // The number of dots in the current key, for the line itself and for each open bracket.
    let mut dots = vec![0_usize];
    for token in toml_parser::Source::new(text).lex() {
        let closes = |bracket| open.last() == Some(&bracket);
        match token.kind() {
            kind @ (TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket) => {
                open.push(kind);
                dots.push(0);
            }
            TokenKind::RightSquareBracket if closes(TokenKind::LeftSquareBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::RightCurlyBracket if closes(TokenKind::LeftCurlyBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::Dot => *dots.last_mut().expect("the line's own is never taken away") += 1,
            TokenKind::Comma => *dots.last_mut().expect("the line's own is never taken away") = 0,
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
fn syntax(report: &Report<'_>, error: &::toml::de::Error) -> Problem {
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
