//! Replays the archived write-ahead log (WAL) of PostgreSQL on a restored base backup.
//!
//! A restore first writes each backup to a *staged copy* beside its volume. The WAL is downloaded to a temporary
//! *scratch volume*, and `replay.sh` runs a server that applies it to the staged copy.
//!
//! The server runs in a temporary container without a network, and with archiving disabled. It has only staged copies,
//! so a failure or a crash leaves the live data as it is. The result is a promoted database that was shut down cleanly.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use orca_backup::{Outcome, Task};
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::drill::Check;
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use orca_task::spawn_blocking;
use orca_wire::message::backup::{BackupStep, WalReplay};

use super::error::{BackupError, path_error, unexpected_outcome};
use super::{Backups, docker_volume_at, sibling_path};
use crate::directories::list_directories;
use crate::docker::cause_message;
use crate::docker::storage::drill::CheckError;
use crate::docker::storage::labels::STAGED_MARKER;

const SCRIPT: &str = include_str!("replay/replay.sh");
/// The path in the container of the volume with the WAL and the server's temporary files.
const SCRATCH_PATH: &str = "/run/orca-replay";

/// The data directory of a staged base backup.
struct DataDirectory {
    /// Relative to the root of its volume.
    path: PathBuf,
    uid: u32,
    gid: u32,
}

impl Backups<'_> {
    /// Replays the WAL up to the time `replay.until`, or to the end of the archive if there is none.
    ///
    /// `copies` has the staged copy of each volume, and `root` is the directory of the one with the base backup.
    /// Returns whether the archive continues after a gap that ended the replay.
    pub(super) async fn replay_wal(
        &self,
        replay: &WalReplay,
        copies: &SortedMap<VolumeName, Location>,
        root: PathBuf,
    ) -> Result<bool, BackupError> {
        let WalReplay { volume, snapshot, until, container } = replay;
        let found = spawn_blocking(move || find_data_directory(&root)).await?;
        let data = found?;
        let data_path = path_in_container(container, volume, &data.path)?;
        if let Some((path, other)) = missing_mount(&container.mounts, copies, &data_path) {
            return Err(BackupError::Replay(format!(
                "{path} is in {other}, which is not restored with it; restore the whole service"
            )));
        }

        // A cleanup deletes every volume that has the marker file, unless a running operation claims it. The scratch
        // volume is therefore claimed first, and marked afterwards.
        let scratch = self.docker.storage().create_scratch_volume(volume).await.map_err(BackupError::Engine)?;
        let directory = self.directory_of(&scratch).await?;
        self.workspace().claim_new(docker_volume_at(&directory));
        fs::write(sibling_path(&directory, STAGED_MARKER), "").map_err(path_error(&directory))?;

        // Download the WAL. The server runs as the owner of the data, and must be able to write to the scratch volume.
        let task = Task::FetchWal { snapshot: snapshot.clone(), until: *until, into: directory.join("wal") };
        let fetched = match self.run_job(Some(volume), task).await? {
            Outcome::WalFetched(fetched) => fetched,
            other => return Err(unexpected_outcome(other)),
        };
        chown(&directory, Some(data.uid), Some(data.gid)).map_err(path_error(&directory))?;

        let segments = orca_model::human::count(fetched.segments.len() as u64, "WAL segment");
        self.report(BackupStep::Note(format!("{volume}: replaying {segments}"))).await;

        // The replay runs in the same kind of container as the check command of a test restore. On success, the script
        // prints the time of the last replayed commit.
        let mut check = container.clone();
        check.container.options.user = Some(format!("{}:{}", data.uid, data.gid));
        check.command = replay_command(&data_path, *until, &container.command);
        let run = self.docker.storage().run_restore_check(&check, copies, Some((SCRATCH_PATH, &scratch)));
        let last_commit = self.with_heartbeats(Box::pin(run)).await.map_err(replay_failure)?;
        if !last_commit.is_empty() {
            let note = format!("{volume}: the last replayed transaction ended at {last_commit}");
            self.report(BackupStep::Note(note)).await;
        }

        // If this fails or is not reached, the cleanup at the end of the operation deletes the scratch volume.
        let _ = self.docker.storage().remove_scratch_volume(&docker_volume_at(&directory)).await;
        Ok(until.is_none() && fetched.has_gap)
    }
}

/// Finds the data directory of the base backup. A volume can also have that of an earlier PostgreSQL release, but only
/// the server that was in backup mode has a `backup_label`.
fn find_data_directory(root: &Path) -> Result<DataDirectory, BackupError> {
    let mut directories = list_directories(root);
    directories.retain(|directory| ["PG_VERSION", "backup_label"].iter().all(|name| is_file(&directory.join(name))));
    let [directory] = directories.as_slice() else {
        let count = directories.len();
        return Err(BackupError::Replay(format!("the backup must have one data directory, but has {count}")));
    };

    // The owner is read from a file, because the root of a volume can belong to another user than the files.
    let version = fs::symlink_metadata(directory.join("PG_VERSION")).map_err(path_error(directory))?;
    let path = directory.strip_prefix(root).expect("the search starts at the root").to_owned();
    Ok(DataDirectory { path, uid: version.uid(), gid: version.gid() })
}

fn is_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file())
}

/// The path at which the service sees a directory of its volume. `check` describes the service's container, and its
/// `mounts` map each path in the container to a volume.
fn path_in_container(check: &Check, volume: &VolumeName, directory: &Path) -> Result<PathBuf, BackupError> {
    for (path, _) in check.mounts.iter().filter(|(_, mounted)| *mounted == volume) {
        let declared = check.container.volumes.iter().find(|declared| declared.path == *path);
        let subpath = declared.and_then(|declared| declared.subpath.as_deref()).unwrap_or_default();
        // A mount with a subpath shows only that part of the volume.
        if let Ok(relative) = directory.strip_prefix(subpath) {
            return Ok(Path::new(path).components().chain(relative.components()).collect());
        }
    }

    let directory = directory.display();
    Err(BackupError::Replay(format!("the service does not mount the data directory `{directory}` of the backup")))
}

/// Finds a volume without a staged copy that is mounted on a part of the database in `data`, and returns its mount path
/// and its name. When the service starts, such a volume would hide the replayed files.
fn missing_mount<'a>(
    mounts: &'a SortedMap<String, VolumeName>,
    copies: &SortedMap<VolumeName, Location>,
    data: &Path,
) -> Option<(&'a String, &'a VolumeName)> {
    mounts.iter().find(|(path, volume)| !copies.contains_key(*volume) && is_part_of_database(Path::new(path), data))
}

/// Whether `path` is in one of the server's own directories in `data`, such as `base` or `pg_wal`. A configuration file
/// such as `pg_hba.conf` does not count.
fn is_part_of_database(path: &Path, data: &Path) -> bool {
    let Ok(relative) = path.strip_prefix(data) else { return false };
    let Some(first_component) = relative.iter().next() else { return false };
    let Some(name) = first_component.to_str() else { return false };

    matches!(name, "base" | "global") || (name.starts_with("pg_") && !name.contains('.'))
}

/// The command that runs `replay.sh`. `options` are the service's own options for `postgres`.
fn replay_command(data: &Path, until: Option<Timestamp>, options: &[String]) -> Vec<String> {
    // PostgreSQL gets the time with milliseconds and an offset, as in `1970-01-01 00:01:01.007+00`.
    let target = until.map(|at| at.format_utc_second().replace(" UTC", &format!(".{:03}+00", at.0 % 1_000)));
    let data = data.to_string_lossy();

    let words = ["/bin/sh", "-c", SCRIPT, "replay", &data, SCRATCH_PATH, target.as_deref().unwrap_or_default()];
    words.into_iter().map(str::to_owned).chain(options.iter().cloned()).collect()
}

fn replay_failure(error: CheckError) -> BackupError {
    BackupError::Replay(match error {
        CheckError::NotRun(cause) => format!("its container did not start: {}", cause_message(&cause)),
        CheckError::TimedOut(limit) => format!("it did not finish within {} hours", limit.as_secs() / 3_600),
        CheckError::Exited { code, output } if output.is_empty() => format!("its container exited with {code}"),
        CheckError::Exited { output, .. } => output,
        CheckError::NoResult => "Docker did not report its result".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_directory_is_the_one_that_was_in_backup_mode() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["17/docker", "18/docker"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
            fs::write(root.path().join(directory).join("PG_VERSION"), "").unwrap();
        }
        assert!(find_data_directory(root.path()).is_err());

        fs::write(root.path().join("18/docker/backup_label"), "").unwrap();
        assert_eq!(find_data_directory(root.path()).unwrap().path, Path::new("18/docker"));
    }

    #[test]
    fn a_volume_that_is_mounted_on_a_part_of_the_database_must_be_restored_too() {
        let volume: VolumeName = "shop/other".parse().unwrap();
        let staged = SortedMap::from([(volume.clone(), Location::Docker("staged".to_owned()))]);

        for (path, is_needed) in [("/data/pg_wal", true), ("/data/pg_hba.conf", false), ("/pg_wal", false)] {
            let mounts = SortedMap::from([(path.to_owned(), volume.clone())]);
            assert_eq!(missing_mount(&mounts, &SortedMap::new(), Path::new("/data")).is_some(), is_needed, "{path}");
            assert_eq!(missing_mount(&mounts, &staged, Path::new("/data")), None);
        }
    }

    #[test]
    fn the_target_has_milliseconds_and_an_offset() {
        let command = replay_command(Path::new("/data"), Some(Timestamp(61_007)), &["-N".to_owned()]);
        // The first four words start the script: `/bin/sh -c SCRIPT replay`.
        assert_eq!(command[4..], ["/data", SCRATCH_PATH, "1970-01-01 00:01:01.007+00", "-N"]);
    }
}
