//! `init`: creates a service.toml from a template. A test parses every template, so they stay valid.

mod scaffold;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use orca_config::generate::{secrets, templates};
use orca_config::toml::SourceFile;
use orca_model::id::Label;
use orca_model::spec::Project;
use serde::Serialize;

use self::scaffold::{CreatedFiles, TemplateFile};
use crate::commands::exit_success;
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
    /// Overwrite the output file if it exists; other files are never overwritten
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Template {
    Hello,
    Web,
    Wasm,
    Static,
    Worker,
    Job,
    Postgres,
    Mysql,
    Mariadb,
    Mongodb,
    Redis,
    Rabbitmq,
    Wordpress,
    N8n,
    Supabase,
}

/// A template with its description and the steps required before the first deploy.
struct TemplateInfo {
    description: &'static str,
    text: &'static str,
    source: Source,
}

/// The origin of the code that a template runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Image,
    EmbeddedModule,
    RustProject,
}

fn template_info(template: Template) -> TemplateInfo {
    use Source::{EmbeddedModule, Image, RustProject};
    let (description, text, source) = match template {
        Template::Hello => ("an example service that runs without Docker", templates::HELLO, EmbeddedModule),
        Template::Web => ("an HTTP service from an image", templates::WEB, Image),
        Template::Wasm => ("an HTTP service in Rust, built as a Wasm component", templates::WASM, RustProject),
        Template::Static => ("a static site, served by nginx from an image", templates::STATIC, Image),
        Template::Worker => ("a process without a port", templates::WORKER, Image),
        Template::Job => ("a scheduled job", templates::JOB, Image),
        Template::Postgres => ("PostgreSQL with a volume", templates::POSTGRES, Image),
        Template::Mysql => ("MySQL with a volume", templates::MYSQL, Image),
        Template::Mariadb => ("MariaDB with a volume", templates::MARIADB, Image),
        Template::Mongodb => ("MongoDB with a volume", templates::MONGODB, Image),
        Template::Redis => ("Redis with a volume", templates::REDIS, Image),
        Template::Rabbitmq => ("RabbitMQ with a volume", templates::RABBITMQ, Image),
        Template::Wordpress => ("WordPress with MariaDB", templates::WORDPRESS, Image),
        Template::N8n => ("n8n, workflow automation", templates::N8N, Image),
        Template::Supabase => ("Supabase with its APIs and Studio (untested)", templates::SUPABASE, Image),
    };
    TemplateInfo { description, text, source }
}

impl TemplateInfo {
    /// The service.toml for this project. Only comments contain the name, so the file also works under another name.
    fn text(&self, project: &Label) -> String {
        self.text.replace("{project}", project.as_str())
    }

    fn project(&self, name: &Label) -> Project {
        let file = SourceFile { name: "service.toml".to_owned(), text: self.text(name) };
        orca_config::toml::project(&file, name).expect("a test parses every template")
    }

    /// The files that belong next to the service.toml.
    fn files(&self) -> &'static [TemplateFile] {
        match self.source {
            Source::Image => &[],
            Source::EmbeddedModule => scaffold::HELLO_MODULE,
            Source::RustProject => scaffold::RUST_PROJECT,
        }
    }

    /// The commands to run next.
    fn next_commands(&self, project: &Label, path: &Path) -> Vec<String> {
        let steps = match self.source {
            Source::Image => vec![deploy_command(path)],
            // This is the first project of a new user, who has no server yet.
            Source::EmbeddedModule => vec![up_command(path)],
            Source::RustProject => vec![build_command(path), deploy_command(path)],
        };
        [secrets::commands(&self.project(project)), steps].concat()
    }
}

pub fn run(args: &InitArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct InitOutput<'a> {
        file: &'a Path,
        /// All files that were written, starting with `file`.
        files: &'a [PathBuf],
        #[serde(rename = "next")]
        next_commands: &'a [String],
    }

    let Some(template) = args.template else { return list(output) };
    let info = template_info(template);
    let path = &args.file;
    if !args.force && scaffold::exists(path) {
        return Err(already_exists_failure(path));
    }

    let directory = path.parent().unwrap_or(Path::new(""));
    std::fs::create_dir_all(directory).map_err(|error| write_failure(path, &error))?;
    let project = project_of(path)?;

    let conflict = scaffold::find_conflict(directory, info.files());
    if let Some(other) = &conflict
        && info.source == Source::EmbeddedModule
    {
        return Err(Failure::invalid_input(format!("{} already exists", other.display()))
            .with_fix("move it, or use another directory: orca init hello --file hello/service.toml"));
    }
    // An existing Rust project only needs the service.toml, and /dev/stdout is not in a project directory.
    let skips_project_files = conflict.is_some() || directory == Path::new("/dev");
    let extra = if skips_project_files { &[] } else { info.files() };
    let created = CreatedFiles::create(directory, extra).map_err(|(path, error)| write_failure(&path, &error))?;
    write(path, &info.text(&project), args.force)?;
    let mut written = created.keep();
    written.insert(0, path.clone());

    let next = info.next_commands(&project, path);
    if output.json {
        output.print_json("file", &InitOutput { file: path, files: &written, next_commands: &next });
        return exit_success();
    }
    for file in &written {
        output.print(&format!("Wrote {}.\n", file.display()));
    }
    if let Some(other) = conflict {
        output.print_notice(&Text::plain(format!(
            "{} already exists, so no Rust project was created. Set `module` in {} to the path of your component.",
            other.display(),
            path.display()
        )));
    }
    for command in next {
        output.print_notice(&Text::styled(TextStyle::Dim, "  then  ").append(TextStyle::Plain, command));
    }
    exit_success()
}

/// The project of a file that is yet to be written.
pub fn project_of(path: &Path) -> Result<Label, Failure> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    files::project_name_from_directory(directory)
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::invalid_input(format!("{} cannot be written", path.display())).with_cause(error.to_string())
}

fn already_exists_failure(path: &Path) -> Failure {
    Failure::invalid_input(format!("{} already exists", path.display()))
        .with_fix("write another file with --file, or replace this one with --force")
}

/// Writes a new file. With `force`, replaces an existing one.
pub fn write(path: &Path, text: &str, force: bool) -> Result<(), Failure> {
    let write = if force { scaffold::replace } else { scaffold::create };
    write(path, text.as_bytes()).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists if !force => already_exists_failure(path),
        _ => write_failure(path, &error),
    })
}

/// The command that builds the Rust project next to a file, from the current directory.
fn build_command(path: &Path) -> String {
    const BUILD: &str = "cargo build --release --target wasm32-wasip2";
    let manifest = path.with_file_name("Cargo.toml");
    match manifest == Path::new("Cargo.toml") {
        true => BUILD.to_owned(),
        false => format!("{BUILD} --manifest-path {}", manifest.display()),
    }
}

/// The command that runs a file on a local server, from the current directory.
fn up_command(path: &Path) -> String {
    match path == Path::new("service.toml") {
        true => "orca up".to_owned(),
        false => format!("orca up {}", path.display()),
    }
}

/// The command that deploys a file, from the current directory.
fn deploy_command(path: &Path) -> String {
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
        #[serde(rename = "about")]
        description: &'static str,
    }

    let rows = Template::value_variants().iter().filter_map(|template| {
        let name = template.to_possible_value()?.get_name().to_owned();
        Some(TemplateRow { name, description: template_info(*template).description })
    });
    let rows: Vec<TemplateRow> = rows.collect();

    if output.json {
        output.print_json("templates", &TemplateList { templates: rows });
        return exit_success();
    }

    let rows = rows
        .into_iter()
        .map(|row| vec![Text::plain(row.name), Text::styled(TextStyle::Dim, row.description)])
        .collect();
    output.print_lines(&table(2, &[Align::Left, Align::Left], rows));
    output.print_notice(&Text::styled(TextStyle::Dim, "Create a service.toml from one of them with `orca init NAME`."));
    exit_success()
}

#[cfg(test)]
mod tests {
    use orca_config::generate::draft;

    use super::*;

    #[test]
    fn the_next_step_finds_the_file() {
        assert_eq!(deploy_command(Path::new("service.toml")), "orca deploy");
        assert_eq!(deploy_command(Path::new("services/db/service.toml")), "orca deploy -f services/db/service.toml");
    }

    #[test]
    fn the_rust_project_is_named_after_the_module_of_its_template() {
        let manifest: toml::Table = include_str!("init/Cargo.toml.in").parse().unwrap();
        let name = manifest["package"]["name"].as_str().unwrap();
        assert!(templates::WASM.contains(&format!("\"./target/wasm32-wasip2/release/{name}.wasm\"")));
    }

    #[test]
    fn the_next_steps_generate_every_secret_of_a_template() {
        let demo = Label::new("demo").unwrap();
        for template in Template::value_variants() {
            let info = template_info(*template);
            assert!(!info.text(&demo).contains("{project}"), "{template:?}");
            let next = info.next_commands(&demo, Path::new("service.toml"));
            let generating = next.iter().filter_map(|step| step.strip_prefix("orca secrets generate "));
            let words: Vec<&str> = generating.flat_map(|arguments| arguments.split([' ', '='])).collect();
            for secret in info.project(&demo).services.values().flat_map(|service| service.secrets()) {
                assert!(words.contains(&secret), "{template:?} does not generate {secret}: {next:?}");
            }
        }
    }

    #[test]
    fn generate_writes_the_same_file_as_init() {
        let demo = Label::new("demo").unwrap();
        for name in ["postgres", "mysql", "mariadb", "mongodb", "redis", "rabbitmq", "wordpress", "n8n", "supabase"] {
            let template = Template::from_str(name, false).unwrap();
            assert_eq!(draft(name, &demo).file, Some(template_info(template).text(&demo)), "{name}");
        }
    }
}
