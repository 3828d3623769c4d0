//! Undoes what interrupted tasks have left: paused containers, the containers of drills, and temporary data that no
//! operation [claims](super::workspace).

use std::time::Duration;

use orca_wire::cause::error_chain;
use tokio::time::sleep;
use tracing::warn;

use super::workspace::{CLEANUP_LOCK, is_claimed};
use super::{STAGING_DIRECTORY, copies, docker_volume_at, remove_directory, sibling_path};
use crate::docker::Docker;
use crate::volume::renames;

/// A process that was killed may write a last file within this time.
const KILLED_PROCESS_GRACE: Duration = Duration::from_secs(2);

/// Resumes the containers that a backup left paused when the previous server process was killed.
pub async fn resume_paused_containers(docker: Docker) {
    let recorded_pauses = docker.containers().recorded_pauses();
    docker.containers().resume_with_retries().await;

    // An interrupted drill may have left the container of its check command. After a failure, the next backup tries
    // again.
    let _ = docker.storage().remove_check_containers(is_claimed).await;

    // Docker may complete a pause that the previous process requested only after the resume above.
    let is_needed = || true;
    docker.containers().resume_when_paused(recorded_pauses, is_needed).await;
}

pub(super) async fn remove_temporary_data(docker: &Docker) {
    let _cleanup = CLEANUP_LOCK.lock().await;
    remove_unclaimed_data(docker).await;
}

/// Deletes the leftovers of restores and drills next to this cluster's volumes. The caller holds [`CLEANUP_LOCK`].
pub(super) async fn remove_unclaimed_data(docker: &Docker) {
    // Until an interrupted swap is undone, a staging directory may have the only copy of a volume's data.
    if let Err(reason) = renames::undo(docker.storage().restore_journal()) {
        return warn!(why = reason, "cannot delete temporary restore data");
    }

    let directories = match docker.storage().volume_directories().await {
        Ok(directories) => directories,
        Err(error) => return warn!(error = error_chain(&error), "cannot scan volumes for temporary restore data"),
    };

    copies::discard(docker, &directories).await;

    let mut leftovers = Vec::new();
    for directory in &directories {
        // A request claims a volume before it writes there. The claim is therefore checked after the data was found; in
        // the other order, data that was claimed and written in between would be deleted.
        let path = sibling_path(directory, STAGING_DIRECTORY);
        let exists = path.is_absolute() && path.symlink_metadata().is_ok();
        if exists && !is_claimed(&docker_volume_at(directory)) {
            leftovers.push(path);
        }
    }

    // A journal exists again if a swap is running, or has failed, since the `undo` above. That swap may have left the
    // only copy of a volume's data among the leftovers.
    if docker.storage().restore_journal().exists() {
        return;
    }

    for path in leftovers {
        let mut removed = remove_directory(path.clone()).await;
        if removed.is_err() {
            // The worker of a cancelled request may still have been writing to the directory.
            sleep(KILLED_PROCESS_GRACE).await;
            removed = remove_directory(path).await;
        }
        if let Err(error) = removed {
            warn!(error = error_chain(&error), "cannot delete temporary restore data; it still uses disk space");
        }
    }
}
