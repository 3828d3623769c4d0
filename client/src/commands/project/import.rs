//! `import`: converts projects of other tools. `orca-compose` performs the conversion; this module reads and writes the
//! files.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_compose::{ImportResult, Note, NoteSeverity};
use orca_model::collections::SortedMap;
use orca_model::human::count;
use serde::Serialize;

use crate::commands::exit_success;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::{files, time};

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Convert a Compose project to a service.toml and list the differences in behaviour
    Compose(ImportComposeArgs),
}

#[derive(Debug, Clone, Default, Args)]
pub struct ImportComposeArgs {
    /// Compose file, or a directory that contains one [default: the current directory]
    #[arg(value_name = "PATH", conflicts_with = "files")]
    pub path: Option<PathBuf>,
    /// Compose file; can be repeated, and later files override earlier ones
    #[arg(short, long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Output file, or `-` for standard output [default: service.toml next to the Compose file]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Include the services of this profile; `*` includes all profiles
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// Read variables from this file instead of .env; can be repeated, and later files override earlier ones
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// Do not write the output file; exit with code 3 if it is out of date
    #[arg(long, conflicts_with_all = ["force", "secrets"])]
    pub check: bool,
    /// Also write secret values to this new file, for `orca secrets import`
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
    /// Overwrite the file if it exists
    #[arg(long)]
    pub force: bool,
}

pub fn import_compose(args: ImportComposeArgs, output: &Output) -> Result<ExitCode, Failure> {
    let paths = if args.files.is_empty() { find(args.path.as_deref())? } else { args.files.clone() };
    let directory = files::compose::project_directory(&paths[0]);
    let colour = output.stderr_screen(time::now()).colour;
    let env_files = files::compose::project_paths(directory, &args.env_files);
    let options = orca_compose::Request {
        profiles: args.profiles.clone(),
        env_files,
        is_for_service_file: true,
        ..Default::default()
    };
    let imported = files::compose::convert(&paths, options, "nothing was written", colour)?;
    let target = args.output.clone().unwrap_or_else(|| {
        // The path appears in messages, so it has no leading `./`.
        if directory == Path::new(".") { PathBuf::from("service.toml") } else { directory.join("service.toml") }
    });
    if args.check {
        return check(&target, &imported, output);
    }

    let to_stdout = target == Path::new("-");
    if to_stdout {
        if !output.json {
            output.print(&imported.text);
        }
    } else {
        write(&target, &imported.text, args.force, 0o666)?;
    }
    let secrets = match &args.secrets {
        Some(path) => Some(write_secrets(path, &imported.secrets)?),
        None => None,
    };

    let next = next_commands(&args, &target, &imported);
    if output.json {
        output.print_json("import", &ImportOutput::new(&target, &imported, &next, to_stdout));
        return exit_success();
    }

    let mut lines = Vec::new();
    if !to_stdout {
        let jobs = if imported.job_count > 0 {
            format!(" and {}", count(imported.job_count as u64, "job"))
        } else {
            String::new()
        };
        let services = count(imported.service_count as u64, "service");
        lines.push(Text::plain(format!("Wrote {}: {services}{jobs}.", target.display())));
    }
    lines.extend(secrets.map(Text::plain));
    lines.extend(render_notes(&imported.notes, output.screen(time::now()).width));
    if !to_stdout {
        lines.extend(validation_errors(&target));
    }
    lines.push(Text::new());
    lines.extend(
        next.into_iter().map(|command| Text::styled(TextStyle::Dim, "  then  ").append(TextStyle::Plain, command)),
    );

    if to_stdout {
        // The file alone goes to standard output.
        let text: String = lines.iter().map(|line| line.render(colour) + "\n").collect();
        output.print_to_stderr(&text);
    } else {
        output.print_lines(&lines);
    }
    exit_success()
}

#[derive(Serialize)]
struct ImportOutput<'a> {
    file: &'a Path,
    project: &'a str,
    #[serde(rename = "services")]
    service_count: usize,
    #[serde(rename = "jobs")]
    job_count: usize,
    notes: &'a [Note],
    #[serde(rename = "secrets")]
    secret_names: Vec<&'a str>,
    #[serde(rename = "next")]
    next_commands: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
}

impl<'a> ImportOutput<'a> {
    fn new(file: &'a Path, imported: &'a ImportResult, next: &'a [String], with_text: bool) -> ImportOutput<'a> {
        ImportOutput {
            file,
            project: &imported.project,
            service_count: imported.service_count,
            job_count: imported.job_count,
            notes: &imported.notes,
            secret_names: imported.secrets.keys().map(String::as_str).collect(),
            next_commands: next,
            text: with_text.then_some(&imported.text),
        }
    }
}

/// The files that Compose would take from this directory, or this file.
fn find(path: Option<&Path>) -> Result<Vec<PathBuf>, Failure> {
    let path = path.unwrap_or(Path::new("."));
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let found = files::compose::find(path, &[]);
    if found.is_empty() {
        let message = format!("there is no Compose file in {}", path.display());
        return Err(Failure::invalid_input(message)
            .with_cause(format!("expected one of {}", files::compose::COMPOSE_FILES.join(", ")))
            .with_fix("specify the file: orca import compose -f FILE"));
    }
    Ok(found)
}

fn write(path: &Path, text: &str, force: bool, mode: u32) -> Result<(), Failure> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).create_new(!force).mode(mode);
    let mut file = options.open(path).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::invalid_input(format!("{} already exists", path.display()))
            .with_fix("show the differences: orca import compose --check")
            .with_fix("write another file with --output, or replace this one with --force"),
        _ => write_failure(path, &error),
    })?;
    file.write_all(text.as_bytes()).map_err(|error| write_failure(path, &error))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::invalid_input(format!("{} cannot be written", path.display())).with_cause(error.to_string())
}

/// Writes the secrets in the format of `orca secrets import`, to a new file that only its owner can read.
fn write_secrets(path: &Path, secrets: &SortedMap<String, Option<String>>) -> Result<String, Failure> {
    let mut text = String::new();
    let mut unknown = Vec::new();
    for (name, value) in secrets {
        match value {
            Some(value) => {
                let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\t', "\\t");
                text.push_str(&format!("{name}=\"{value}\"\n"));
            }
            None => unknown.push(name.as_str()),
        }
    }

    write(path, &text, false, 0o600)?;

    let known = count((secrets.len() - unknown.len()) as u64, "secret");
    let manual_hint = if unknown.is_empty() {
        String::new()
    } else {
        format!(" The Compose files contain no value for {}; set these manually.", unknown.join(", "))
    };
    Ok(format!("Wrote {} with {known}; delete the file after you import it.{manual_hint}", path.display()))
}

/// The commands that the user runs next to deploy the project.
fn next_commands(args: &ImportComposeArgs, target: &Path, imported: &ImportResult) -> Vec<String> {
    let mut next = Vec::new();
    let project = &imported.project;
    if !imported.secrets.is_empty() {
        let names: Vec<&str> = imported.secrets.keys().map(String::as_str).collect();
        match &args.secrets {
            Some(path) => next.push(format!("orca secrets import {} --project {project}", path.display())),
            None => next.push(format!(
                "orca secrets import FILE --project {project}     with {}; `orca import compose --secrets FILE` writes it",
                names.join(", ")
            )),
        }
    }
    if target == Path::new("service.toml") {
        next.push("orca plan".to_owned());
    } else if target != Path::new("-") {
        next.push(format!("orca plan -f {}", target.display()));
    }
    next
}

/// Renders the notes by severity. Notes with the same text are listed once, with all their locations.
pub(super) fn render_notes(notes: &[Note], width: usize) -> Vec<Text> {
    let mut lines = Vec::new();
    for (severity, title, style) in [
        (NoteSeverity::ToDo, "To do", TextStyle::Yellow),
        (NoteSeverity::Changed, "Different in Orca", TextStyle::Cyan),
        (NoteSeverity::NotNeeded, "Not needed", TextStyle::Dim),
    ] {
        let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
        for note in notes.iter().filter(|note| note.severity == severity) {
            let location = format!("{} ({}:{})", note.key, note.file, note.line);
            match groups.iter_mut().find(|(text, _)| *text == note.text) {
                Some((_, locations)) => locations.push(location),
                None => groups.push((&note.text, vec![location])),
            }
        }
        if groups.is_empty() {
            continue;
        }
        lines.extend([Text::new(), Text::styled(style, title)]);
        for (text, locations) in groups {
            lines.extend(
                wrap(&locations.join(", "), width, 2).into_iter().map(|line| Text::styled(TextStyle::Bold, line)),
            );
            lines.extend(wrap(text, width, 6).into_iter().map(Text::plain));
        }
    }
    lines
}

fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = " ".repeat(indent);
    for word in text.split(' ') {
        let is_empty = line.len() == indent;
        if !is_empty && line.chars().count() + 1 + word.chars().count() > width {
            lines.push(std::mem::replace(&mut line, " ".repeat(indent)));
        } else if !is_empty {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines.push(line);
    lines
}

/// The validation errors of the written file. A project that is valid for Compose can be invalid for Orca.
fn validation_errors(target: &Path) -> Vec<Text> {
    let Err(failure) = files::read(&[target.to_owned()], false) else { return Vec::new() };
    let title = Text::styled(TextStyle::Yellow, "Correct this before you deploy");
    let problems = failure.problems.iter().map(|problem| Text::plain(format!("  {problem}")));
    [Text::new(), title].into_iter().chain(problems).collect()
}

fn check(target: &Path, imported: &ImportResult, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct ImportCheckOutput<'a> {
        file: &'a Path,
        changed: bool,
        notes: &'a [Note],
    }

    let current = match fs::read_to_string(target) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            return Err(
                Failure::invalid_input(format!("{} cannot be read", target.display())).with_cause(error.to_string())
            );
        }
    };
    let changed = current.as_deref() != Some(&imported.text);

    if output.json {
        output.print_json("import_check", &ImportCheckOutput { file: target, changed, notes: &imported.notes });
    } else {
        let mut lines = Vec::new();
        let file = target.display();
        match current {
            None => lines.push(Text::plain(format!("{file} does not exist; the import would create it."))),
            Some(_) if !changed => lines.push(Text::plain(format!("{file} is up to date."))),
            Some(current) => {
                lines.push(Text::plain(format!("{file} differs from the result of the import:")));
                let old: Vec<&str> = current.lines().collect();
                let new: Vec<&str> = imported.text.lines().collect();
                lines.extend(unique_lines(&old, &new, '-', TextStyle::Red));
                lines.extend(unique_lines(&new, &old, '+', TextStyle::Green));
            }
        }
        lines.extend(render_notes(&imported.notes, output.screen(time::now()).width));
        output.print_lines(&lines);
    }
    Ok(if changed { Exit::Changes } else { Exit::Success }.into())
}

/// The non-empty lines of `lines` that `others` lacks, each prefixed with `mark`.
fn unique_lines(lines: &[&str], others: &[&str], mark: char, style: TextStyle) -> Vec<Text> {
    let missing = lines.iter().filter(|line| !line.trim().is_empty() && !others.contains(line));
    missing.map(|line| Text::styled(style, format!("  {mark} {line}"))).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn every_imported_fixture_is_valid() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/compose/tests/fixtures");
        for entry in fs::read_dir(fixtures).unwrap() {
            let directory = entry.unwrap().path();
            let read = files::read(&[directory.join("service.toml")], false);
            read.unwrap_or_else(|failure| panic!("{}: {failure}\n{}", directory.display(), failure.report));
        }
    }

    fn args(path: &Path) -> ImportComposeArgs {
        ImportComposeArgs { path: Some(path.to_owned()), ..ImportComposeArgs::default() }
    }

    #[test]
    fn a_directory_is_read_as_compose_reads_it_and_nothing_is_overwritten() {
        let tree = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(tree.path().join(name), text).unwrap();
        let output = Output::new(&crate::options::GlobalOptions { quiet: true, ..Default::default() });
        let missing = import_compose(args(tree.path()), &output).unwrap_err();
        assert!(missing.message.contains("there is no Compose file"), "{missing}");

        write("docker-compose.yml", "services: {old: {image: old}}\n");
        write(
            "compose.yaml",
            "name: shop\nservices:\n  web:\n    image: web:1\n    environment: {API_KEY: hidden-value}\n",
        );
        write("compose.override.yaml", "services:\n  web:\n    image: web:2\n");
        let check = ImportComposeArgs { check: true, ..args(tree.path()) };
        assert_eq!(import_compose(check.clone(), &output).unwrap(), Exit::Changes.into());
        let secrets = tree.path().join("secrets.env");
        let with_secrets = ImportComposeArgs { secrets: Some(secrets.clone()), ..args(tree.path()) };
        assert_eq!(import_compose(with_secrets, &output).unwrap(), Exit::Success.into());
        assert_eq!(import_compose(check, &output).unwrap(), Exit::Success.into());
        let text = fs::read_to_string(tree.path().join("service.toml")).unwrap();
        expect_test::expect![[r#"
            project = "shop"

            [[service]]
            name = "web"
            image = "web:2"
            restart = "on-failure"
            env = { API_KEY = "${secrets.WEB__API_KEY}" }
        "#]]
        .assert_eq(&text);
        assert_eq!(fs::read_to_string(&secrets).unwrap(), "WEB__API_KEY=\"hidden-value\"\n");
        assert_eq!(fs::metadata(&secrets).unwrap().permissions().mode() & 0o777, 0o600);
        let repeated = import_compose(args(tree.path()), &output).unwrap_err();
        assert!(repeated.message.contains("already exists"), "{repeated}");
    }

    #[test]
    fn an_invalid_file_is_quoted_at_the_error() {
        let tree = tempfile::tempdir().unwrap();
        fs::write(tree.path().join("compose.yaml"), "\u{feff}services:\r\n  web:\r\n    imgae: web\r\n").unwrap();
        let output = Output::new(&crate::options::GlobalOptions::default());
        let failure = import_compose(args(tree.path()), &output).unwrap_err();
        assert_eq!(failure.exit, Exit::InvalidInput);
        assert!(
            failure.report.contains("3 |     imgae: web\n") && failure.report.contains("^^^^^"),
            "{}",
            failure.report
        );
    }
}
