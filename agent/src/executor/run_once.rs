//! Records which run-once containers were created on this node. Docker forgets a removed container (`docker system
//! prune` removes all that have exited), which would then appear never to have run. Each is therefore recorded on disk
//! before it is created, and is never created twice.

use std::io;
use std::path::{Path, PathBuf};

use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use orca_wire::identity::file;
use tracing::warn;

use crate::docker::Docker;
use crate::write_error;

/// One marker file for each container, named after its replica.
#[derive(Debug, Clone)]
pub struct RunOnceMarkers {
    directory: PathBuf,
}

impl RunOnceMarkers {
    pub fn in_directory(directory: &Path) -> RunOnceMarkers {
        RunOnceMarkers { directory: directory.to_owned() }
    }

    fn path(&self, replica: ReplicaId) -> PathBuf {
        self.directory.join(replica.to_string())
    }

    /// Durably records that this container is being created, and returns true if it was not recorded before. Fails with
    /// [`Cause::Lost`] if it was recorded and no longer exists, because it may have run.
    pub async fn claim(&self, docker: &Docker, replica: ReplicaId) -> Result<bool, Cause> {
        let path = self.path(replica);
        let mut is_recorded = false;
        write_error::retry(|| {
            is_recorded = path.try_exists().map_err(|error| write_error::to_cause(&path, &error))?;
            Ok(())
        })
        .await?;

        if is_recorded {
            return if docker.containers().has_container(replica).await? { Ok(false) } else { Err(Cause::Lost) };
        }

        write_error::retry(|| self.create_marker(&path)).await?;
        Ok(true)
    }

    fn create_marker(&self, path: &Path) -> Result<(), Cause> {
        std::fs::create_dir_all(&self.directory).map_err(|error| write_error::to_cause(&self.directory, &error))?;
        file::replace(path, b"").map_err(|error| write_error::to_cause(path, &error))
    }

    /// Deletes the marker of a container that was removed because the cluster has recorded its result.
    pub fn remove(&self, replica: ReplicaId) {
        match std::fs::remove_file(self.path(replica)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // The leftover file is empty and is never read again.
            Err(error) => warn!(%replica, %error, "cannot remove the marker file of a run-once container"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::unreachable_docker;

    #[tokio::test(start_paused = true)]
    async fn a_marker_that_cannot_be_written_fails_the_claim_with_its_path() {
        let not_a_directory = tempfile::NamedTempFile::new().unwrap();
        let markers = RunOnceMarkers::in_directory(not_a_directory.path());

        let claimed = markers.claim(&unreachable_docker(), ReplicaId(1)).await;

        let error = io::Error::from_raw_os_error(libc::ENOTDIR);
        let reason = format!("cannot write {}: {error}", markers.path(ReplicaId(1)).display());
        assert_eq!(claimed, Err(Cause::Refused { reason }));
    }
}
