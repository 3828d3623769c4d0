//! Records which run-once containers were created on this node. Docker forgets a removed container (`docker system
//! prune` removes all that have exited), which would then appear never to have run. Each is therefore recorded on disk
//! before it is created, and is never created twice.

use std::io;
use std::path::{Path, PathBuf};

use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use orca_wire::cause::chain;
use orca_wire::identity::file;
use tracing::warn;

use crate::docker::Docker;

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

    /// Durably records that this container is being created, and returns true if it was not recorded before. A
    /// previously created container must still exist.
    pub async fn claim(&self, docker: &Docker, replica: ReplicaId) -> Result<bool, Cause> {
        let path = self.path(replica);
        match path.try_exists() {
            Ok(false) => self.create_marker(&path).map(|()| true),
            Ok(true) if docker.has(replica).await? => Ok(false),
            Ok(true) => Err(Cause::Lost),
            Err(error) => Err(write_failure(&path, &error)),
        }
    }

    fn create_marker(&self, path: &Path) -> Result<(), Cause> {
        std::fs::create_dir_all(&self.directory).map_err(|error| write_failure(&self.directory, &error))?;
        file::replace(path, b"").map_err(|error| write_failure(path, &error))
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

fn write_failure(path: &Path, error: &(dyn std::error::Error + 'static)) -> Cause {
    Cause::DiskFull { reason: format!("{}: {}", path.display(), chain(error)) }
}
