//! Decides whether a local image that no node has is loaded from the repository, and which name and owner it gets.
//! Also keeps slow images from delaying the scheduled backups of volumes.

use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::backup::ScheduledOperation;
use orca_model::id::{Label, NodeId};
use orca_model::image::access::{canonical_name, is_engine_reference};
use orca_model::image::build::is_built_for;
use orca_model::image::is_mutable_tag;
use orca_model::operation::{Operation, OperationKind, OperationStatus, OperationStep};
use orca_model::spec::Source;
use orca_model::spec::cron::next_after;
use orca_model::state::{DeployedService, RevisionRecord, State};
use orca_model::time::Timestamp;

/// The delays after failed restores of one image. The node repeats its request more often.
const RESTORE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(5 * 60));

/// The recorded owner of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordedOwner {
    AllProjects,
    Project(Label),
}

/// When the volumes are due for an interim backup, which replaces a scheduled backup that cannot start because the
/// previous run is waiting for images. `last_start` is when that run or the last interim backup started to copy volumes.
pub fn next_interim_backup(state: &State, last_start: Option<Timestamp>) -> Option<Timestamp> {
    let mut scheduled = state.operations.active().filter(|operation| operation.is_scheduled());
    if !is_image_step_active(state) || scheduled.any(|operation| operation.step == OperationStep::BackUpVolumes) {
        return None;
    }

    let schedule = state.backup_schedule()?;
    let handled_until = state.backups.handled_until.get(&ScheduledOperation::Backup).copied();
    next_after(schedule, last_start.max(handled_until)?)
}

/// Whether an operation is storing or testing images.
pub fn is_image_step_active(state: &State) -> bool {
    let mut steps = state.operations.active().map(|operation| operation.step);
    steps.any(|step| matches!(step, OperationStep::BackUpImages | OperationStep::DrillImages))
}

/// Whether the cluster has a repository from which it can load images.
pub fn can_restore(state: &State) -> bool {
    state.settings.backup.is_some() && state.backups.key.is_some()
}

/// The operation that loads the image on `node`, unless none is possible or the last one failed too recently.
pub fn restore_kind(state: &State, content: &str, node: NodeId, now: Timestamp) -> Option<OperationKind> {
    // An interrupted restore says nothing about the repository.
    let completed = restores(state, content).filter(|operation| operation.interruptions == 0);
    let failures: Vec<&Operation> =
        completed.take_while(|operation| operation.status != OperationStatus::Succeeded).collect();
    let delay = RESTORE_BACKOFF.delay_after(u32::try_from(failures.len()).unwrap_or(u32::MAX));
    let failed_at = failures.first().and_then(|operation| operation.finished_at);
    if !can_restore(state) || failed_at.is_some_and(|at| at <= now && now < at + delay) {
        return None;
    }

    let users = state.services.iter().filter(|(_, deployed)| uses_image(deployed, content));
    let (service, _) =
        users.max_by_key(|(name, _)| state.placements_of(name).any(|(_, placement)| placement.node == node))?;
    Some(OperationKind::ImageRestore { service: service.clone(), content: content.to_owned(), node })
}

/// The recorded restores of an image, newest first.
pub fn restores<'a>(state: &'a State, content: &'a str) -> impl Iterator<Item = &'a Operation> {
    state.operations.records.values().rev().filter(move |operation| {
        matches!(&operation.kind, OperationKind::ImageRestore { content: restored, .. } if restored == content)
    })
}

/// The name that the image may get back. A deploy selects the image that was tagged last, so the name is restored only
/// if all services that have it run this image, and no other image was pushed under it.
pub fn restorable_name<'a>(state: &'a State, content: &str) -> Option<&'a str> {
    let targets: Vec<&RevisionRecord> = state.services.values().map(DeployedService::target_record).collect();
    let name = image_name(targets.iter().find(|record| has_content(record, content))?)?;

    let canonical = canonical_name(name);
    let mut namesakes =
        targets.iter().filter(|record| image_name(record).map(canonical_name).as_ref() == Some(&canonical));
    let mut pushes = state.pushed_images.get(&canonical).into_iter().flatten();
    let is_unambiguous =
        namesakes.all(|record| has_content(record, content)) && pushes.all(|pushed| pushed.content == content);
    (is_unambiguous && is_mutable_tag(name) && !is_engine_reference(name)).then_some(name)
}

/// The owner of an image that was pushed or built. Other projects that have pushed it or run it keep their access through
/// the cluster state.
pub fn recorded_owner(state: &State, content: &str) -> Option<RecordedOwner> {
    let pushes = state.pushed_images.values().flatten().filter(|pushed| pushed.content == content);
    if let Some(project) = pushes.map(|pushed| pushed.project.clone()).min() {
        return Some(project.map_or(RecordedOwner::AllProjects, RecordedOwner::Project));
    }

    let builder = state.services.iter().find(|(service, deployed)| {
        let records = deployed.revisions.values().filter(|record| has_content(record, content));
        records.filter_map(image_name).any(|name| is_built_for(name, &service.project))
    });
    builder.map(|(service, _)| RecordedOwner::Project(state.owner(&service.project).clone()))
}

fn uses_image(deployed: &DeployedService, content: &str) -> bool {
    deployed.revisions.values().any(|record| has_content(record, content))
}

fn has_content(record: &RevisionRecord, content: &str) -> bool {
    record.local_image.as_ref().is_some_and(|local| local.content == content)
}

fn image_name(record: &RevisionRecord) -> Option<&str> {
    match &record.spec.source {
        Source::Image(name) => Some(name),
        Source::Module(_) => None,
    }
}

#[cfg(test)]
mod tests;
