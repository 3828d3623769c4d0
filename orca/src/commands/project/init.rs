//! `init`: creates a service.toml from a template. A test parses every template, so they stay valid.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use orca_config::generate::templates;
use orca_model::id::Label;
use serde::Serialize;

use crate::commands::done;
use crate::exit::Failure;
use crate::files;
use crate::output::Output;
use crate::output::text::{Align, Text, TextStyle, table};

#[derive(Debug, Clone, Args)]
pub struct InitArgs {
    /// Template to use; omit it to list the templates
    pub template: Option<Template>,
    /// Output file
    #[arg(short, long, value_name = "FILE", default_value = "service.toml")]
    pub file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Template {
    Web,
    Wasm,
    Static,
    Postgres,
    Redis,
    Worker,
    Wordpress,
    N8n,
}

/// A template with its description and the steps required before the first deploy.
struct TemplateInfo {
    sentence: &'static str,
    text: &'static str,
    /// What makes what it runs, if somebody has to.
    build: Option<&'static str>,
    /// The secret it refers to, if there is one.
    secret: Option<&'static str>,
}

fn starter(template: Template) -> TemplateInfo {
    let (sentence, text, build, secret) = match template {
        Template::Web => ("an HTTP service from an image", templates::WEB, None, None),
        Template::Wasm => (
            "an HTTP service from a Wasm component",
            templates::WASM,
            Some("cargo build --release --target wasm32-wasip2"),
            None,
        ),
        Template::Static => ("a static site, served by nginx from an image", templates::STATIC, None, None),
        Template::Worker => ("a process without a port", templates::WORKER, None, None),
        Template::Postgres => ("PostgreSQL with a volume", templates::POSTGRES, None, Some("POSTGRES_PASSWORD")),
        Template::Redis => ("Redis with a volume", templates::REDIS, None, None),
        Template::Wordpress => ("WordPress with MariaDB", templates::WORDPRESS, None, Some("WORDPRESS_DB_PASSWORD")),
        Template::N8n => ("n8n, workflow automation", templates::N8N, None, Some("N8N_ENCRYPTION_KEY")),
    };
    TemplateInfo { sentence, text, build, secret }
}

impl TemplateInfo {
    /// What goes into the file of this project. In the comments only, so that another name does for it too.
    fn text(&self, project: &Label) -> String {
        self.text.replace("{project}", project.as_str())
    }

    /// The commands that make it run. The secret is the project's own: one for all would be overwritten by the next
    /// project that is begun from the same template.
    fn next(&self, project: &Label, path: &Path) -> Vec<String> {
        let build = self.build.map(str::to_owned);
        let secret = self.secret.map(|name| format!("orca secrets set {name} --project {project}"));
        build.into_iter().chain(secret).chain([deploy(path)]).collect()
    }
}

pub fn run(args: &InitArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct InitOutput<'a> {
        file: &'a Path,
        next: &'a [String],
    }
    let Some(template) = args.template else { return list(output) };
    let starter = starter(template);
    let path = &args.file;
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(|error| unwritable(path, &error))?;
    }
    let project = project_of(path)?;
    write(path, &starter.text(&project), args.force)?;
    let next = starter.next(&project, path);
    if output.json {
        output.object("file", &InitOutput { file: path, next: &next });
        return done();
    }
    output.print(&format!("Wrote {}.\n", path.display()));
    for command in next {
        output.notice(&Text::of(TextStyle::Dim, "  then  ").and(TextStyle::Plain, command));
    }
    done()
}

/// The project of a file that is yet to be written.
pub fn project_of(path: &Path) -> Result<Label, Failure> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    files::name_of(directory)
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::input(format!("{} cannot be written", path.display())).why(error.to_string())
}

/// Writes a new file, or with `force` over an old one.
pub fn write(path: &Path, text: &str, force: bool) -> Result<(), Failure> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).create_new(!force);
    let mut file = options.open(path).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::input(format!("{} already exists", path.display()))
            .fix("write another file with --file, or replace this one with --force"),
        _ => unwritable(path, &error),
    })?;
    file.write_all(text.as_bytes()).map_err(|error| unwritable(path, &error))
}

/// What deploys a file, from the directory it was written from.
fn deploy(path: &Path) -> String {
    match path == Path::new("service.toml") {
        true => "orca deploy".to_owned(),
        false => format!("orca deploy -f {}", path.display()),
    }
}

fn list(output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct TemplateList {
        templates: Vec<TemplateRow>,
    }
    #[derive(Serialize)]
    struct TemplateRow {
        name: String,
        about: &'static str,
    }
    let rows = Template::value_variants().iter().filter_map(|template| {
        let name = template.to_possible_value()?.get_name().to_owned();
        Some(TemplateRow { name, about: starter(*template).sentence })
    });
    let rows: Vec<TemplateRow> = rows.collect();
    if output.json {
        output.object("templates", &TemplateList { templates: rows });
        return done();
    }
    let rows = rows.into_iter().map(|row| vec![Text::plain(row.name), Text::of(TextStyle::Dim, row.about)]).collect();
    output.lines(&table(2, &[Align::Left, Align::Left], rows));
    output.notice(&Text::of(TextStyle::Dim, "Create a service.toml from one of them with `orca init NAME`."));
    done()
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{SourceFile, project, render};

    use super::*;

    #[test]
    fn the_next_step_finds_the_file() {
        assert_eq!(deploy(Path::new("service.toml")), "orca deploy");
        assert_eq!(deploy(Path::new("services/db/service.toml")), "orca deploy -f services/db/service.toml");
    }

    #[test]
    fn every_template_is_a_project() {
        for template in Template::value_variants() {
            let demo = Label::new("demo").unwrap();
            let starter = starter(*template);
            let (text, next) = (starter.text(&demo), starter.next(&demo, Path::new("service.toml")));
            assert!(!text.contains("{project}"), "{text}");
            let file = SourceFile { name: format!("{template:?}"), text: text.clone() };
            let project = project(&file, &demo).unwrap_or_else(|problems| {
                let text: String = problems.iter().map(|problem| render(problem, &text, false)).collect();
                panic!("{text}");
            });
            // Each secret it refers to is named in what to do next, as this project's own.
            for secret in project.services.values().flat_map(|service| service.secrets()) {
                let set = format!("orca secrets set {secret} --project demo");
                assert!(next.contains(&set), "{template:?} does not say to set {secret}: {next:?}");
            }
        }
    }
}
