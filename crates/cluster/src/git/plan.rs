//! Decides on changes that originate in Git: the services that a push may remove, and whether a redeploy has found a
//! new image.

use orca_model::id::Revision;
use orca_model::spec::Project;
use orca_model::state::{DeployedService, Direction, State};

use crate::image::tagged::TaggedImage;

/// The result of resolving a service's image again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullResult {
    /// The rollout has not resolved the tag yet.
    Pending,
    /// The service has a module or an image with a digest, which no pull can change.
    Immutable,
    New,
    /// An earlier revision has the same digest, or none has a digest to compare with.
    Unchanged,
    /// The rollout finished without resolving the tag, as it does for a stopped service or a job.
    Unresolved,
    /// The rollout failed before it resolved the tag, with this cause.
    Failed(String),
}

/// Compares the digest of a redeploy's revision with all earlier ones. The last one is not enough: after a rollback,
/// the tag still refers to the image that was rolled back.
pub fn pull_result(deployed: &DeployedService, revision: Revision) -> PullResult {
    let Some(record) = deployed.revisions.get(&revision) else { return PullResult::Unresolved };
    if TaggedImage::of(&record.spec.source).is_none() {
        return PullResult::Immutable;
    }

    if let Some(digest) = &record.digest {
        let earlier: Vec<&String> =
            deployed.revisions.range(..revision).filter_map(|(_, record)| record.digest.as_ref()).collect();
        return if earlier.is_empty() || earlier.contains(&digest) { PullResult::Unchanged } else { PullResult::New };
    }

    let receipt = deployed.receipts.iter().rev().find(|receipt| receipt.revision == revision);
    if let Some(failure) = receipt.and_then(|receipt| receipt.failure.as_ref()) {
        return PullResult::Failed(failure.cause.clone());
    }

    match deployed.rollout.as_ref().filter(|rollout| rollout.to == revision).map(|rollout| &rollout.direction) {
        Some(Direction::Forward) => PullResult::Pending,
        Some(Direction::Back { reason }) => PullResult::Failed(reason.cause.clone()),
        None => PullResult::Unresolved,
    }
}

/// Whether services that are no longer in a project's file may be removed under `[gitops] prune`. An error explains why
/// they are kept although pruning is enabled.
pub fn may_prune(state: &State, project: &Project) -> Result<bool, String> {
    let deployed_services =
        state.services.iter().filter(|(name, deployed)| name.project == project.name && deployed.removal.is_none());
    let (kept, removed): (Vec<_>, Vec<_>) =
        deployed_services.partition(|(name, _)| project.services.contains_key(&name.service));
    if removed.is_empty() {
        return Ok(false);
    }

    let total = kept.len() + removed.len();
    // The loss of all services, or of more than half of them, suggests a mistake in the file.
    if project.services.is_empty() || removed.len() * 2 > total {
        let removed = removed.len();
        return Err(format!(
            "{removed} of {total} services of {} are no longer in its file; they were not removed, because that may be a \
             mistake; remove them with `orca deploy --prune`",
            project.name
        ));
    }

    if let Some((name, _)) = removed.iter().find(|(_, deployed)| deployed.stopped) {
        return Err(format!("{name} was stopped manually, so no service of {} was removed", project.name));
    }

    Ok(true)
}
