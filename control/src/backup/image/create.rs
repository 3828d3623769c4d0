//! Stores the local images that the repository lacks, or has only in a corrupt pack.

use orca_model::backup::image::{ImageBackup, ImageUpdate};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_model::state::backup::images::BackedUpImage;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::image::{ImageOffer, ImageRpc};

use super::{CheckedBackup, ImageError, check_backups, open_repository, receive_offer, record, transfer};
use crate::backup::state::connected_servers;
use crate::backup::{IDLE_TIMEOUT, ProgressSender, cluster_name, record_repository, report_step};
use crate::core::Core;
use crate::operation::StepContext;

/// A further round stores the images that were deployed during the previous one, because the state backup needs them.
const ROUNDS_MAX: usize = 3;

/// The results of one image in all repositories.
#[derive(Default)]
struct ImageResult {
    backup: Option<ImageBackup>,
    errors: Vec<String>,
    /// Every node has reported that it lacks the image.
    is_missing: bool,
}

/// Backs up the images of one service or of all. A retry includes only those that have failed. Returns the nodes whose
/// repository has any of them.
pub async fn create(
    context: &StepContext<'_>,
    access: &Access,
    only: Option<&ServiceName>,
    is_retry: bool,
    progress: &ProgressSender,
) -> SortedSet<NodeId> {
    let core = context.core;
    let mut handled = SortedSet::new();
    let mut writers = SortedSet::new();

    for _ in 0..ROUNDS_MAX {
        let state = core.raft.state();
        let mut images = state.backed_up_images(only);
        images.retain(|content, _| (!is_retry || lacks_backup(&state, content)) && handled.insert(content.clone()));
        if images.is_empty() {
            break;
        }

        let mut results = SortedMap::new();
        for node in connected_servers(core, &state).await {
            if Box::pin(store_on(context, access, node, &images, &mut results)).await {
                writers.insert(node);
            }
        }
        for image in images.values() {
            let mut result = results.remove(&image.content).unwrap_or_default();
            // Only the backup of the whole cluster needs a repository on every server.
            if only.is_some() && result.backup.is_some() {
                result.errors.clear();
            }
            Box::pin(report_result(core, access, image, result, progress)).await;
        }
    }
    writers
}

fn lacks_backup(state: &State, content: &str) -> bool {
    state.backups.images.get(content).is_none_or(|record| record.last.is_none() || record.failure.is_some())
}

/// Adds the images to one server's repository. Returns whether it has any of them.
async fn store_on(
    context: &StepContext<'_>,
    access: &Access,
    node: NodeId,
    images: &SortedMap<String, BackedUpImage>,
    results: &mut SortedMap<String, ImageResult>,
) -> bool {
    let core = context.core;
    let node_name = core.raft.state().node_name(node);
    let mut pending: SortedSet<String> = images.keys().cloned().collect();
    // All nodes see the same bucket.
    if !access.repository.is_directory() {
        pending.retain(|content| results.get(content).is_none_or(|result| result.backup.is_none()));
    }
    if pending.is_empty() {
        return false;
    }

    let checked = check_backups(core, node, access, pending.clone(), false).await;
    let mut has_image = false;
    for content in pending {
        let stored = match checked.as_ref().map(|checked| checked.get(&content)) {
            Ok(Some(CheckedBackup { backup, error: None })) => Ok(ImageBackup { added_bytes: 0, ..backup.clone() }),
            Ok(Some(_) | None) => Box::pin(store(context, access, node, &images[&content])).await,
            Err(error) => Err(ImageError::Failed(error_chain(error))),
        };

        let result = results.entry(content).or_default();
        match stored {
            Ok(backup) => {
                has_image = true;
                result.backup.get_or_insert(backup);
            }
            Err(ImageError::Missing) => result.is_missing = true,
            Err(error) => result.errors.push(format!("{node_name}: {}", error_chain(&error))),
        }
    }

    if has_image {
        record_repository(core, node, access).await;
    }
    has_image
}

async fn store(
    context: &StepContext<'_>,
    access: &Access,
    node: NodeId,
    image: &BackedUpImage,
) -> Result<ImageBackup, ImageError> {
    let core = context.core;
    let state = core.raft.state();
    // The server's own copy needs no network transfer, and is more trusted than that of an agent.
    let (offer, mut sender) = match open_sender(core, node, &image.content).await {
        Ok(opened) => opened,
        Err(_) => {
            let holders = core.sessions.find_holders(&state, &image.content, 1).await.map_err(ImageError::Failed)?;
            let holder = holders.into_iter().next().ok_or(ImageError::Missing)?.node;
            open_sender(core, holder, &image.content).await?
        }
    };

    // The snapshot is dated before those of the volumes, so that `restic restore latest` does not select an image.
    let at = context.operation.created_at;
    let task = BackupTask::CreateImage { host: cluster_name(&state), at, image: image.name.clone() };
    let mut repository = open_repository(core, node, access, task).await?;
    transfer(context, offer, &mut sender, &mut repository).await?;

    match repository.next_with_timeout(IDLE_TIMEOUT).await? {
        BackupStep::ImageCreated(backup) => Ok(backup),
        _ => Err(ImageError::Failed("the server reported no result".to_owned())),
    }
}

async fn open_sender(core: &Core, node: NodeId, content: &str) -> Result<(ImageOffer, Stream), ImageError> {
    let mut sender = core.call_agent(node, &AgentRpc::Image(ImageRpc::Stream { content: content.to_owned() })).await?;
    Ok((receive_offer(&mut sender, content).await?, sender))
}

async fn report_result(
    core: &Core,
    access: &Access,
    image: &BackedUpImage,
    result: ImageResult,
    progress: &ProgressSender,
) {
    let ImageResult { backup, mut errors, is_missing } = result;
    let content = image.content.clone();
    let recorded = core.raft.state().backups.images.get(&content).cloned().unwrap_or_default();

    if let Some(backup) = backup {
        // A bucket holds only one copy. With directories, a server that has no copy is reported.
        errors.retain(|_| access.repository.is_directory());
        let is_new = recorded.last.as_ref().is_none_or(|last| last.id != backup.id);
        if is_new || recorded.failure.is_some() && errors.is_empty() {
            record(core, ImageUpdate::Stored(backup.clone())).await;
        }
        report_step(progress, BackupStep::ImageCreated(backup)).await;
    } else if is_missing && !image.is_current {
        // No command can supply the image of an earlier revision, so a failure would never end.
        if !recorded.is_empty() {
            record(core, ImageUpdate::Unavailable { content }).await;
        }
        let note = format!("image {} is skipped: only a rollback needs it, and no node has it", image.name);
        return report_step(progress, BackupStep::Note(note)).await;
    } else if is_missing {
        errors = vec!["no node has it; build or push it again, and run `orca deploy`".to_owned()];
    } else if errors.is_empty() {
        errors.push("no server is connected to write the backup".to_owned());
    }

    if !errors.is_empty() {
        let reason = errors.join("; ");
        record(core, ImageUpdate::Failed { content, reason: reason.clone() }).await;
        report_step(progress, BackupStep::ImageFailed { image: image.name.clone(), reason }).await;
    }
}
