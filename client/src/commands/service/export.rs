//! `export`: prints the configuration of a service or a project as a `service.toml` that deploys without a change. The
//! dashboards use the same functions.

mod displayed;

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use orca_config::export::{Export, SERVICE_FILE, required_services};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::spec::Project;
use orca_wire::message::call;
use serde::Serialize;

pub use self::displayed::displayed_toml;
use crate::commands::{connect_session, exit_success};
use crate::context::ClientEnvironment;
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::{CommandTarget, Session};

#[derive(Debug, Clone, Args)]
pub struct ExportArgs {
    /// Service, as `service` or `project/service`, or `project/` for all services of a project
    pub service: ServiceArg,
    /// Revision of the service, from `orca history` [default: the current revision]
    #[arg(long, value_name = "REVISION")]
    pub revision: Option<Revision>,
    /// Write service.toml and its error pages to this directory; no file is overwritten
    #[arg(short, long, value_name = "DIRECTORY")]
    pub output: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{0} has not been loaded")]
    NotLoaded(ServiceName),
    #[error("{} already exists; choose another directory", .0.display())]
    Exists(PathBuf),
    #[error("cannot write {}: {error}", .path.display())]
    Unwritable { path: PathBuf, error: io::Error },
}

#[derive(Debug, Serialize)]
struct ExportOutput<'a> {
    toml: &'a str,
    /// The error pages, by file name.
    pages: &'a SortedMap<String, String>,
    /// The path of the written service file.
    file: Option<&'a Path>,
}

pub async fn run(args: ExportArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let export = match session.resolve_target(&args.service).await? {
        CommandTarget::Service(service, _) => export_service(&session, &service, args.revision).await?,
        CommandTarget::Project(project, _) if args.revision.is_some() => {
            return Err(Failure::invalid_input(
                "--revision needs a service, because each service has its own revisions",
            )
            .with_fix(format!("omit it, or name a service: orca export {project}/SERVICE --revision REVISION")));
        }
        CommandTarget::Project(project, services) => export_project(&session, project, services).await?,
    };

    let written = args.output.map(|directory| write_export(&export, &directory)).transpose();
    let file = written.map_err(|error| Failure::general(error.to_string()))?;

    if output.json {
        output.print_json("export", &ExportOutput { toml: &export.text, pages: &export.pages, file: file.as_deref() });
    } else if let Some(file) = file {
        output.print_notice(&Text::plain(format!("Wrote {}", file.display())));
    } else {
        output.print(&export.text);
        if !export.pages.is_empty() {
            output.warn("this file refers to error pages; to write them too, add --output DIRECTORY");
        }
    }
    exit_success()
}

/// Includes the current revisions of the services that it refers to, because a file without them is invalid.
pub async fn export_service(
    session: &Session,
    service: &ServiceName,
    revision: Option<Revision>,
) -> Result<Export, Failure> {
    let response = match revision {
        Some(revision) => session.call(call::RevisionSpec { service: service.clone(), revision }).await?,
        None => session.call(call::Spec { service: service.clone() }).await?,
    };

    let required = required_services(&response.spec).cloned().collect();
    let services = SortedMap::from([(service.service.clone(), *response.spec)]);
    let mut project = Project::new(service.project.clone(), services);
    add_services(session, &mut project, required).await?;
    Ok(Export::new(&project, service.service.as_str()))
}

async fn export_project(session: &Session, name: Label, services: Vec<ServiceName>) -> Result<Export, Failure> {
    let mut project = Project::new(name, SortedMap::new());
    add_services(session, &mut project, services.into_iter().map(|name| name.service).collect()).await?;
    Ok(Export::new(&project, ""))
}

/// Adds these services and those that they refer to.
async fn add_services(session: &Session, project: &mut Project, mut missing: Vec<Label>) -> Result<(), Failure> {
    while let Some(name) = missing.pop() {
        if project.services.contains_key(&name) {
            continue;
        }
        match session.call(call::Spec { service: project.service_name(&name) }).await {
            Ok(response) => {
                missing.extend(required_services(&response.spec).cloned());
                project.services.insert(name, *response.spec);
            }
            // The export warns about a dependency that was removed.
            Err(failure) if failure.exit == Exit::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Returns the path of the service file. Never replaces a file. Only the owner can read the files, because
/// variables may contain passwords.
pub fn write_export(export: &Export, directory: &Path) -> Result<PathBuf, ExportError> {
    // No shell has expanded the path.
    let directory = &match (directory.strip_prefix("~"), ClientEnvironment::read().home) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => directory.to_owned(),
    };

    let pages = export.pages.iter().map(|(name, html)| (directory.join(name), html));
    let files: Vec<_> = pages.chain([(directory.join(SERVICE_FILE), &export.text)]).collect();
    if let Some((path, _)) = files.iter().find(|(path, _)| path.exists()) {
        return Err(ExportError::Exists(path.clone()));
    }

    fs::create_dir_all(directory).map_err(|error| ExportError::Unwritable { path: directory.clone(), error })?;
    for (path, content) in &files {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(content.as_bytes()))
            .map_err(|error| ExportError::Unwritable { path: path.clone(), error })?;
    }
    Ok(directory.join(SERVICE_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_replaces_no_file() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("shop/api");
        let pages = SortedMap::from([("api.503.html".to_owned(), "busy".to_owned())]);
        write_export(&Export { text: "first".to_owned(), pages }, &directory).unwrap();
        let second = Export { text: "second".to_owned(), pages: SortedMap::new() };
        assert!(write_export(&second, &directory).unwrap_err().to_string().contains("service.toml already exists"));
        let contents = [SERVICE_FILE, "api.503.html"].map(|name| fs::read_to_string(directory.join(name)).unwrap());
        assert_eq!(contents, ["first", "busy"]);
    }
}
