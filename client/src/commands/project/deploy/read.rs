//! Reads the files of a deploy. The conversion of a Compose project depends on what the cluster has deployed.

use orca_model::project::DeployedProject;
use orca_wire::message::call;

use crate::exit::Failure;
use crate::files::{self, FileSelection, ProjectFiles};
use crate::output::Output;
use crate::session::Session;

/// Reads the files and connects. Problems in the files take precedence over an unreachable cluster. The service files are
/// one part, and each Compose project is another.
pub async fn read_and_connect(
    selection: &FileSelection,
    output: &Output,
    connect: impl Future<Output = Result<Session, Failure>>,
) -> Result<(Session, Vec<ProjectFiles>), Failure> {
    let colour = output.stderr_screen(crate::time::now()).colour;
    let read_offline = |part: &FileSelection| files::read_selected(part, DeployedProject::default(), colour);
    let selections = files::split_selection(selection)?;
    let first = &selections[0];
    let plain = files::compose_project_name(first, colour)?.is_none().then(|| read_offline(first)).transpose()?;
    let converted = &selections[usize::from(plain.is_some())..];

    let session = connect
        .await
        .map_err(|failure| converted.iter().find_map(|part| read_offline(part).err()).unwrap_or(failure))?;
    if let Some(files) = &plain {
        check_assumed_service(&session, first, files).await?;
    }

    let mut parts = Vec::from_iter(plain);
    for part in converted {
        parts.push(Box::pin(read_for_cluster(&session, part, output)).await?);
    }
    Ok((session, parts))
}

pub async fn read_for_cluster(
    session: &Session,
    selection: &FileSelection,
    output: &Output,
) -> Result<ProjectFiles, Failure> {
    let colour = output.stderr_screen(crate::time::now()).colour;
    let deployed = match files::compose_project_name(selection, colour)? {
        Some(project) => session.call(call::DeployedProject { project }).await?,
        None => DeployedProject::default(),
    };
    let files = files::read_selected(selection, deployed, colour)?;
    check_assumed_service(session, selection, &files).await?;
    Ok(files)
}

/// Fails if a service was assumed for a directory of source code, although the project belongs to Compose files.
async fn check_assumed_service(
    session: &Session,
    selection: &FileSelection,
    files: &ProjectFiles,
) -> Result<(), Failure> {
    let (Some(_), [project]) = (&files.assumed_service_file, files.projects.as_slice()) else { return Ok(()) };
    let deployed = session.call(call::DeployedProject { project: project.name.clone() }).await?;
    files::check_assumed_service(selection, project, &deployed)
}
