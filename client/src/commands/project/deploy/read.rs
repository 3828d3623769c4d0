//! Reads the files of a deploy. The conversion of a Compose project depends on what the cluster has deployed.

use orca_model::project::DeployedProject;
use orca_wire::message::call;

use crate::exit::Failure;
use crate::files::{self, FileSelection, ProjectFiles};
use crate::output::Output;
use crate::session::Session;

/// Reads the files and connects. Problems in the files take precedence over an unreachable cluster.
pub async fn read_and_connect(
    selection: &FileSelection,
    output: &Output,
    connect: impl Future<Output = Result<Session, Failure>>,
) -> Result<(Session, ProjectFiles), Failure> {
    let colour = output.stderr_screen(crate::time::now()).colour;
    if files::compose_project_name(selection, colour)?.is_none() {
        let files = files::read_selected(selection, DeployedProject::default(), colour)?;
        let session = connect.await?;
        check_assumed_service(&session, selection, &files).await?;
        return Ok((session, files));
    }

    let session = connect.await.map_err(|failure| {
        files::read_selected(selection, DeployedProject::default(), colour).err().unwrap_or(failure)
    })?;
    let files = read_for_cluster(&session, selection, output).await?;
    Ok((session, files))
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
