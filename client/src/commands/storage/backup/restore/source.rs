//! Resolves the volume whose backup is restored. It may no longer exist, so names are looked up in the list of backups.

use orca_model::backup::VolumeName;
use orca_model::backup::status::VolumeBackups;
use orca_model::id::{Label, ServiceName};
use orca_wire::message::call;

use crate::exit::{Exit, Failure};
use crate::options::ServiceArg;
use crate::session::{CommandTarget, Session};

/// The maximum number of commands that an error suggests.
const SUGGESTIONS_MAX: usize = 5;

/// As [`Session::resolve`]. If there is no such service, the error names the backups that can be restored without one.
pub(super) async fn resolve_service(session: &Session, service: &ServiceArg) -> Result<ServiceName, Failure> {
    match session.resolve(service).await {
        Ok((name, _)) => Ok(name),
        Err(failure) => Err(suggest_unused_volumes(session, failure).await),
    }
}

/// As [`Session::resolve_target`], with the same error as [`resolve_service`].
pub(super) async fn resolve_service_or_project(session: &Session, name: &ServiceArg) -> Result<CommandTarget, Failure> {
    match session.resolve_target(name).await {
        Ok(target) => Ok(target),
        Err(failure) => Err(suggest_unused_volumes(session, failure).await),
    }
}

async fn suggest_unused_volumes(session: &Session, mut failure: Failure) -> Failure {
    if failure.exit != Exit::NotFound {
        return failure;
    }

    let volumes = session.call(call::Backups).await.map(|backups| backups.volumes).unwrap_or_default();
    for volume in volumes.iter().filter(|volume| volume.is_unused()).take(SUGGESTIONS_MAX) {
        failure = failure.with_fix(format!("if it was removed: orca backup restore --volume {}", volume.backup.volume));
    }
    failure
}

/// The volume with this name. A name without a project is searched in the current project first.
pub(super) async fn resolve_volume(session: &Session, text: &str) -> Result<VolumeName, Failure> {
    if text.contains('/') {
        return text.parse::<VolumeName>().map_err(|error| Failure::invalid_input(error.to_string()));
    }

    let label = Label::new(text).map_err(|error| Failure::invalid_input(error.to_string()))?;
    if let Some(project) = session.scope().selected() {
        return Ok(VolumeName { project: project.clone(), volume: label });
    }

    let mut volumes = session.call(call::Backups).await?.volumes;
    volumes.retain(|volume| volume.backup.volume.volume == label);

    let current = &session.scope().current().names;
    if volumes.iter().any(|volume| current.contains(&volume.backup.volume.project)) {
        volumes.retain(|volume| current.contains(&volume.backup.volume.project));
    }
    only_volume(volumes, &format!("named `{text}`"))
}

/// The volume that `--into` names. Without a project, it is in that of the source.
pub(super) fn resolve_target(source: &VolumeName, into: Option<&str>) -> Result<VolumeName, Failure> {
    let text = match into {
        None => return Ok(source.clone()),
        Some(text) if text.contains('/') => text.to_owned(),
        Some(text) => format!("{}/{text}", source.project),
    };

    text.parse::<VolumeName>().map_err(|error| Failure::invalid_input(format!("--into: {error}")))
}

/// The volume of a service that has exactly one.
pub(super) async fn volume_of_service(session: &Session, service: &ServiceArg) -> Result<VolumeName, Failure> {
    let service = resolve_service(session, service).await?;

    let mut volumes = session.call(call::Backups).await?.volumes;
    volumes.retain(|volume| volume.services.contains(&service));
    only_volume(volumes, &format!("of {service}"))
}

fn only_volume(volumes: Vec<VolumeBackups>, description: &str) -> Result<VolumeName, Failure> {
    let mut names: Vec<VolumeName> = volumes.into_iter().map(|volume| volume.backup.volume).collect();
    match names.len() {
        0 => Err(Failure::new(Exit::NotFound, format!("there is no backup of a volume {description}"))
            .with_fix("`orca backup list` shows the volumes with backups; select one with --volume")),
        1 => Ok(names.remove(0)),
        _ => {
            let options: Vec<String> = names.iter().map(|name| format!("--volume {name}")).collect();
            Err(Failure::invalid_input(format!("there are several volumes {description}"))
                .with_fix(format!("select one instead: {}", options.join(" or "))))
        }
    }
}
