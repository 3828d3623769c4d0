//! Restores snapshots into new copies of their volumes.
//!
//! A *copy* is one instance of a volume's data, in a Docker volume or a host directory. A restore first *stages* a new
//! copy from the snapshot, and a second request *commits* it. For a restore *in place*, the commit exchanges the
//! contents of the staged and the current copy, so the staged location ends up with the replaced data, which is
//! retained. A restore is in place if the volume's current data is on this node. A *drill* is a test restore, which
//! stages copies and never commits them.
//!
//! An operation *claims* its staged copies in its [workspace](super::workspace), and a cleanup deletes unclaimed ones.
//!
//! - A Docker volume is staged in a new Docker volume, with a *marker* file beside its data that allows the cleanup to
//!   delete it. A commit removes the marker before the exchange, so that replaced data is never deleted.
//! - A host directory such as `/srv/db` is staged inside `/srv/db.orca-restore`. For a restore in place, an empty
//!   *placeholder* directory, `/srv/db.orca-replaced-TIME`, reserves the location of the replaced data.

use orca_model::note;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_backup::{Outcome, Task};
use orca_model::backup::path::VolumePath;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::postgres::version::VersionCheck;
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{BackupStep, StagedCopyRequest, WalReplay};
use parking_lot::Mutex;
use tracing::warn;

use super::error::{BackupError, path_error, unexpected_outcome};
use super::workspace::is_claimed;
use super::{
    Backups, STAGING_DIRECTORY, docker_volume_at, exchange_directories, partial, remove_directory, sibling_path,
};
use crate::clock::now;
use crate::docker::Docker;
use crate::volume::labels::STAGED_MARKER as MARKER;
use crate::volume::renames;
use crate::volume::renames::{Rename, sync_parent};

/// Maps the location that is reported for a staged host directory to the directory that has its data until the commit,
/// such as `/srv/db.orca-replaced-TIME` to `/srv/db.orca-restore/VOLUME`. A crash loses the map, and the next restore
/// of the same directory then deletes the data.
static STAGED_HOST_DIRECTORIES: Mutex<SortedMap<String, PathBuf>> = Mutex::new(SortedMap::new());

/// The file in a staging directory that records the `TIME` in the name of its placeholder, so that a cleanup can find
/// the placeholder. A commit removes the file.
const PLACEHOLDER_FILE: &str = ".orca-placeholder";

pub(super) const WAL_GAP: &str = "the WAL archive has a gap, so later commits cannot be recovered from this backup";

/// The content of a staged copy.
pub(super) struct StagedContent {
    snapshot_id: String,
    /// The only path that is restored, or `None` for the whole volume.
    path: Option<VolumePath>,
    /// If one path is restored in place, the current copy, from which the volume's other files are taken.
    current_directory: Option<PathBuf>,
}

impl StagedContent {
    pub(super) fn whole(snapshot_id: String) -> StagedContent {
        StagedContent { snapshot_id, path: None, current_directory: None }
    }
}

impl Backups<'_> {
    /// Stages a copy of each volume. With `replay`, it then replays PostgreSQL's archived WAL on the copies.
    pub(super) async fn stage_copies(
        &self,
        copies: SortedMap<VolumeName, StagedCopyRequest>,
        replay: Option<Box<WalReplay>>,
        users: Vec<DesiredReplica>,
    ) -> Result<(), BackupError> {
        let mut locations = SortedMap::new();
        for (volume, StagedCopyRequest { snapshot, location, in_place, is_recorded_on_other_node, path }) in copies {
            let current_directory = match path.is_some() && in_place {
                true => Some(self.directory_of(&location).await?),
                false => None,
            };
            let content = StagedContent { snapshot_id: snapshot, path, current_directory };

            // If the cluster locates the volume on another node, no copy here needs its default name, so the restored
            // copy can take it.
            let use_plain_name = is_recorded_on_other_node;
            let staged = match &location {
                Location::Docker(_) => self.stage_in_docker(&volume, content, use_plain_name).await,
                Location::Host(path) => self.stage_on_host(&volume, content, path, in_place).await,
            };
            let current = location;
            let (location, snapshot) =
                staged.map_err(|error| BackupError::InVolume { volume: volume.clone(), source: Box::new(error) })?;
            for user in &users {
                Box::pin(self.check_database(user, &current, &location, &snapshot)).await?;
            }
            self.report(BackupStep::Staged(snapshot)).await;
            locations.insert(volume.clone(), location.clone());
            self.report(BackupStep::StagedLocation { volume, location }).await;
        }

        let Some(replay) = replay else { return Ok(()) };
        let ends_at_gap = self.replay_on_copies(&replay, locations).await?;
        if ends_at_gap {
            self.report(BackupStep::Note(note::warning(WAL_GAP))).await;
        }
        Ok(())
    }

    /// Fails if the replica runs a PostgreSQL server that could not use the `staged` copy in place of the `current` one.
    async fn check_database(
        &self,
        user: &DesiredReplica,
        current: &Location,
        staged: &Location,
        snapshot: &Snapshot,
    ) -> Result<(), BackupError> {
        let staged = data_location(staged)?;
        let mut replica = user.clone();
        let Workload::Container(container) = &mut replica.workload else { return Ok(()) };
        container.previous_image = None;
        for mount in container.mounts.values_mut().filter(|mount| mount.location == *current) {
            mount.location = staged.clone();
        }

        match self.docker.containers().check_postgres_version(&replica).await.map_err(BackupError::Engine)? {
            VersionCheck::Conflict(conflict) if conflict.location == staged => Err(BackupError::OtherPostgres {
                service: replica.service,
                volume: snapshot.volume.clone(),
                backup: snapshot.short_id().to_owned(),
                needed: conflict.old_server(),
            }),
            _ => Ok(()),
        }
    }

    /// Returns whether the replay ended at a gap in the archive.
    pub(super) async fn replay_on_copies(
        &self,
        replay: &WalReplay,
        mut copies: SortedMap<VolumeName, Location>,
    ) -> Result<bool, BackupError> {
        for location in copies.values_mut() {
            *location = data_location(location)?;
        }

        let root = match copies.get(&replay.volume) {
            Some(Location::Host(path)) => PathBuf::from(path),
            Some(location @ Location::Docker(_)) => self.directory_of(location).await?,
            None => return Err(BackupError::NotStaged(replay.volume.clone())),
        };
        Box::pin(self.replay_wal(replay, &copies, root)).await
    }

    /// Stages a copy in a new Docker volume. With `use_plain_name`, it gets the volume's default name if that is free.
    /// Without it, it gets a name that is used only for restores.
    pub(super) async fn stage_in_docker(
        &self,
        volume: &VolumeName,
        content: StagedContent,
        use_plain_name: bool,
    ) -> Result<(Location, Snapshot), BackupError> {
        let location = match use_plain_name {
            true => self.docker.storage().create_volume(volume).await?,
            false => self.docker.storage().create_scratch_volume(volume).await.map_err(BackupError::Engine)?,
        };
        let directory = self.directory_of(&location).await?;
        self.workspace().claim_new(docker_volume_at(&directory));
        fs::write(sibling_path(&directory, MARKER), "").map_err(path_error(&directory))?;

        // The snapshot is restored beside the new volume's empty data directory, and then takes its place.
        let (restored, snapshot) =
            self.restore_into(volume, content, sibling_path(&directory, STAGING_DIRECTORY)).await?;
        exchange_directories(&restored, &directory).map_err(path_error(&directory))?;
        Ok((location, snapshot))
    }

    /// Stages a copy beside the host directory `path`. The returned location is the placeholder for a restore in place,
    /// and otherwise `path` itself, which must then be absent or empty.
    async fn stage_on_host(
        &self,
        volume: &VolumeName,
        content: StagedContent,
        path: &str,
        in_place: bool,
    ) -> Result<(Location, Snapshot), BackupError> {
        // This also checks that the path may be mounted and contains no symbolic link. It fails for an absent
        // directory, so its error is ignored if the commit can create the directory.
        let directory = self.directory_of(&Location::Host(path.to_owned())).await;

        let parent = Path::new(path).parent().unwrap_or(Path::new("/"));
        let is_absent = !in_place && fs::symlink_metadata(path).is_err();
        // The parent must exist, and its path must contain no symbolic link.
        let can_be_created = is_absent && fs::canonicalize(parent).is_ok_and(|resolved| resolved == parent);
        if !can_be_created {
            let directory = directory?;
            // The commit renames the directory, which is impossible for a mount point.
            if device_of(&directory)? != device_of(parent)? {
                return Err(BackupError::MountPoint(path.to_owned()));
            }
            if !in_place && fs::read_dir(&directory).map_err(path_error(&directory))?.next().is_some() {
                return Err(BackupError::NotEmpty(path.to_owned()));
            }
        }

        let target = PathBuf::from(format!("{path}{STAGING_DIRECTORY}"));
        self.with_heartbeats(self.workspace().claim_existing(target.to_string_lossy().into_owned())).await;
        // A process that crashed may have left the placeholder of an earlier restore.
        remove_placeholder(&target);

        let time = now();
        let staged_location = if in_place { replaced_location(path, time) } else { path.to_owned() };
        let restored = target.join(volume.volume.hyphenated());
        STAGED_HOST_DIRECTORIES.lock().insert(staged_location.clone(), restored);
        let (_, snapshot) = self.restore_into(volume, content, target.clone()).await?;

        if in_place {
            // The leader records this location before the commit, and would drop the record if the directory were
            // missing.
            create_placeholder(path, &target, time)?;
        }
        Ok((Location::Host(staged_location), snapshot))
    }

    /// Returns the restored directory, which is inside `target`.
    async fn restore_into(
        &self,
        volume: &VolumeName,
        content: StagedContent,
        target: PathBuf,
    ) -> Result<(PathBuf, Snapshot), BackupError> {
        remove_directory(target.clone()).await?;
        let restored = target.join(volume.volume.hyphenated());

        let StagedContent { snapshot_id, path, current_directory } = content;
        let into = target.clone();
        // The snapshot is selected by its ID, so the task needs no host name.
        let task = match path.clone() {
            Some(path) => Task::RestorePath { volume: volume.clone(), snapshot: snapshot_id, path, into },
            None => Task::Restore { volume: volume.clone(), snapshot: Some(snapshot_id), host: String::new(), into },
        };
        let snapshot = match self.run_job(Some(volume), task).await? {
            Outcome::Restored(snapshot) => snapshot,
            other => return Err(unexpected_outcome(other)),
        };

        if let Some(path) = path
            && let Some(current) = current_directory
        {
            self.report(BackupStep::Note(format!("copying the other files of {volume}"))).await;
            self.with_heartbeats(partial::copy_other_files(target, restored.clone(), current, path)).await?;
        }
        Ok((restored, snapshot))
    }

    /// If only one path was restored, copies the other files that have changed in `current` since the staging.
    async fn complete_partial_copy(&self, staged_location: &Location, current: &Location) -> Result<(), BackupError> {
        let staged = match staged_location {
            Location::Docker(_) => self.directory_of(staged_location).await?,
            Location::Host(path) => staged_host_directory(path)?,
        };
        let staging = match staged_location {
            Location::Docker(_) => sibling_path(&staged, STAGING_DIRECTORY),
            Location::Host(_) => staged.parent().unwrap_or(&staged).to_owned(),
        };

        let current = self.directory_of(current).await?;
        self.with_heartbeats(partial::complete_copy(staging, staged, current)).await
    }

    /// Puts staged copies into service. Each pair has a staged copy and the current copy that it replaces, if any.
    pub(super) async fn commit(&self, copies: &[(Location, Option<Location>)]) -> Result<(), BackupError> {
        // Claims do not outlast a restart, so the cleanup of another operation may be deleting a staged copy.
        for (staged_location, _) in copies {
            if let Location::Docker(name) = staged_location
                && !is_claimed(name)
            {
                self.with_heartbeats(self.workspace().claim_existing(name.clone())).await;
            }
        }

        let replaced: Vec<Location> = copies.iter().filter_map(|(_, current)| current.clone()).collect();
        self.docker.containers().check_no_writers(&replaced).await?;

        for (staged_location, current) in copies {
            if let Some(current) = current {
                self.complete_partial_copy(staged_location, current).await?;
            }
        }

        // Completing the copies can take long enough for a new leader to start the services, so the check is repeated.
        self.docker.containers().check_no_writers(&replaced).await?;

        // The renames are collected and then applied together, with a journal from which they are undone after a crash.
        let mut planned = Vec::new();
        for (staged_location, current) in copies {
            match (staged_location, current) {
                (_, Some(current)) => {
                    let to = self.directory_of(current).await?;
                    planned.push(Rename { from: self.make_permanent(staged_location).await?, to, is_exchange: true });
                }
                // A service can start as soon as its missing host directory exists, so the directory is put in place
                // together with the other copies.
                (Location::Host(path), None) => {
                    planned.push(Rename {
                        from: staged_host_directory(path)?,
                        to: PathBuf::from(path),
                        is_exchange: false,
                    });
                }
                // A Docker volume that replaces nothing is used where it is.
                (Location::Docker(_), None) => {
                    self.make_permanent(staged_location).await?;
                }
            }
        }

        Ok(renames::apply(self.docker.storage().restore_journal(), planned)?)
    }

    /// Protects a staged copy from cleanups, and returns its directory. For a host directory, this moves the staged
    /// data onto its placeholder.
    async fn make_permanent(&self, staged_location: &Location) -> Result<PathBuf, BackupError> {
        let directory = match staged_location {
            Location::Docker(_) => {
                let directory = self.directory_of(staged_location).await?;
                fs::remove_file(sibling_path(&directory, MARKER)).map_err(path_error(&directory))?;
                directory
            }
            Location::Host(path) => {
                let staged = staged_host_directory(path)?;
                fs::rename(&staged, path).map_err(path_error(Path::new(path)))?;
                // A cleanup finds the placeholder through this file, and removes it if it is empty. The directory will
                // hold the replaced data, and must be retained even if that is empty.
                fs::remove_file(staged.with_file_name(PLACEHOLDER_FILE)).map_err(path_error(&staged))?;
                PathBuf::from(path)
            }
        };
        sync_parent(&directory)?;
        Ok(directory)
    }
}

/// Deletes the uncommitted copies, and the containers of drills' check commands, that no operation claims.
/// `directories` are those of the cluster's Docker volumes.
pub(super) async fn discard(docker: &Docker, directories: &[PathBuf]) {
    let abandoned: Vec<&PathBuf> = directories.iter().filter(|directory| is_abandoned(directory)).collect();
    let mut results = vec![docker.storage().remove_check_containers(is_claimed).await.map_err(BackupError::Engine)];
    for directory in abandoned {
        results.push(
            docker.storage().remove_scratch_volume(&docker_volume_at(directory)).await.map_err(BackupError::Engine),
        );
    }

    for directory in take_unclaimed_host_directories() {
        remove_placeholder(&directory);
        results.push(remove_directory(directory).await);
    }

    for error in results.into_iter().filter_map(Result::err) {
        warn!(error = error_chain(&error), "cannot delete the temporary data of a restore or drill");
    }
}

/// Whether a Docker volume is a staged copy that no operation claims.
///
/// Staging claims a volume before it writes the marker, so the marker is checked first. A commit removes the marker
/// before it releases the claim, so the marker is checked again, in case a commit has finished in between.
fn is_abandoned(directory: &Path) -> bool {
    let marker = sibling_path(directory, MARKER);
    marker.is_file() && !is_claimed(&docker_volume_at(directory)) && marker.is_file()
}

/// Removes the unclaimed entries from [`STAGED_HOST_DIRECTORIES`], and returns their staging directories.
fn take_unclaimed_host_directories() -> Vec<PathBuf> {
    let mut unclaimed = Vec::new();
    STAGED_HOST_DIRECTORIES.lock().retain(|_, restored| {
        let Some(staging) = restored.parent() else { return false };
        let is_kept = is_claimed(&staging.to_string_lossy());
        if !is_kept {
            unclaimed.push(staging.to_owned());
        }
        is_kept
    });
    unclaimed
}

/// The sibling of a host directory that receives its replaced data.
fn replaced_location(path: &str, time: Timestamp) -> String {
    format!("{path}.orca-replaced-{}", time.0)
}

fn create_placeholder(path: &str, staging: &Path, time: Timestamp) -> Result<(), BackupError> {
    fs::write(staging.join(PLACEHOLDER_FILE), time.0.to_string()).map_err(path_error(staging))?;

    let placeholder = PathBuf::from(replaced_location(path, time));
    fs::create_dir(&placeholder).map_err(path_error(&placeholder))
}

/// Removes the placeholder of a staging directory that was not committed.
fn remove_placeholder(staging: &Path) {
    let time = fs::read_to_string(staging.join(PLACEHOLDER_FILE)).ok().and_then(|text| text.parse().ok());
    let path = staging.to_str().and_then(|staging| staging.strip_suffix(STAGING_DIRECTORY));

    if let Some(time) = time
        && let Some(path) = path
    {
        // This fails if the directory has data, which must stay.
        let _ = fs::remove_dir(replaced_location(path, Timestamp(time)));
    }
}

/// Where the data of a staged copy is now. That of a host directory reaches its location only with the commit.
fn data_location(staged: &Location) -> Result<Location, BackupError> {
    match staged {
        Location::Host(path) => Ok(Location::Host(staged_host_directory(path)?.to_string_lossy().into_owned())),
        Location::Docker(_) => Ok(staged.clone()),
    }
}

fn staged_host_directory(path: &str) -> Result<PathBuf, BackupError> {
    let staged = STAGED_HOST_DIRECTORIES.lock().get(path).cloned();
    staged.ok_or_else(|| BackupError::Discarded(path.to_owned()))
}

fn device_of(path: &Path) -> Result<u64, BackupError> {
    fs::metadata(path).map(|metadata| metadata.dev()).map_err(path_error(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discarded_restore_removes_only_its_own_empty_placeholder() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("db").to_str().unwrap().to_owned();
        let staging = PathBuf::from(format!("{path}{STAGING_DIRECTORY}"));
        let [earlier, own] = [1, 2].map(|time| PathBuf::from(replaced_location(&path, Timestamp(time))));
        fs::create_dir(&staging).unwrap();
        fs::create_dir(&earlier).unwrap();
        create_placeholder(&path, &staging, Timestamp(2)).unwrap();

        // A placeholder with data is kept.
        fs::write(own.join("row"), "").unwrap();
        remove_placeholder(&staging);
        assert!(own.join("row").exists());

        // An empty one is removed, but the directory that an earlier restore has retained is not.
        fs::remove_file(own.join("row")).unwrap();
        remove_placeholder(&staging);
        assert!(earlier.exists() && !own.exists());
    }
}
