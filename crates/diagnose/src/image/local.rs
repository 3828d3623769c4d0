//! Why a replica waits for an image that no registry has, and how the image returns.

use orca_cluster::backup::image::{can_restore, restores};
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::image::access::is_registry_name;
use orca_model::image::build::is_built_image;
use orca_model::image::{PEER_COPY_FAILURE, short_digest};
use orca_model::report::replica::Cause;
use orca_model::spec::Source;
use orca_model::state::State;

use crate::finding::Finding;

/// The replica's image is being loaded from a backup.
pub(crate) fn diagnose_restore(view: View<'_>, name: &ServiceName, id: ReplicaId) -> Option<Finding> {
    let placement = view.state.placements.get(&id)?;
    let local = view.state.services.get(name)?.revisions.get(&placement.revision)?.local_image.as_ref()?;
    let restore = restores(view.state, &local.content).next().filter(|restore| !restore.status.is_finished())?;

    let cause = "no node has its image, which is being loaded from the backup repository";
    let fix = format!("wait; `orca operation watch {}` shows the progress", restore.id);
    Some(Finding { replica: Some(id), ..Finding::new(Code::Starting, cause, fix) })
}

/// Explains a failure to get a local image. Returns `None` for an image that a registry may have.
pub(crate) fn diagnose_unavailable(view: View<'_>, name: &ServiceName, cause: &Cause) -> Option<Finding> {
    let state = view.state;
    if let Cause::PullFailed { image, reason, .. } = cause
        && reason.starts_with(PEER_COPY_FAILURE)
    {
        let fix = format!("bring back a node that has it (see `orca nodes`), or {}", replacement_advice(name, image));
        let diagnosis =
            Finding::new(Code::PullFailed, format!("image {image} is in no registry, and the node {reason}"), fix);
        return Some(with_backup_status(state, newest_content(state, name, image)?, diagnosis));
    }

    if let Cause::ImageGone { image, digest } = cause
        && (is_built_image(image) || restores(state, digest).next().is_some())
    {
        let cause = format!("its image {image} ({}) is in no registry, and no node has it", short_digest(digest));
        let diagnosis = Finding::new(Code::ImageGone, cause, replacement_advice(name, image));
        return Some(with_backup_status(state, digest, diagnosis));
    }

    let Cause::ImageMissing { image, .. } = cause else { return None };
    let cause = format!("its image {image} is in no registry, and its node does not have it");
    (!is_registry_name(image)).then(|| Finding::new(Code::ImageMissing, cause, replacement_advice(name, image)))
}

fn replacement_advice(name: &ServiceName, image: &str) -> String {
    match is_built_image(image) {
        true => "run `orca deploy` in the project's directory, which builds the image again".to_owned(),
        false => format!("run `orca push {image}`, then `orca redeploy {name}`"),
    }
}

/// The content ID of the service's newest local image of this name.
fn newest_content<'a>(state: &'a State, name: &ServiceName, image: &str) -> Option<&'a str> {
    let records = state.services.get(name)?.revisions.values().rev();
    let mut named = records.filter(|record| matches!(&record.spec.source, Source::Image(source) if source == image));
    named.find_map(|record| Some(record.local_image.as_ref()?.content.as_str()))
}

/// Adds the reason why the image was not loaded from a backup.
fn with_backup_status(state: &State, content: &str, mut diagnosis: Finding) -> Finding {
    if !can_restore(state) {
        return diagnosis.with_observations(["the cluster has no backups".to_owned()]);
    }
    let Some(error) = restores(state, content).next().and_then(|restore| restore.error.as_ref()) else {
        return diagnosis;
    };

    if state.backups.images.get(content).is_some_and(|record| record.last.is_some()) {
        let alternative = diagnosis.fix.unwrap_or_default();
        diagnosis.fix = Some(format!("correct the failure of its restore, which Orca repeats; or {alternative}"));
    }
    diagnosis.with_observations([format!("it was not loaded from the backup repository: {}", error.message)])
}
