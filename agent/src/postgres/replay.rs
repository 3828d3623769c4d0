//! Prepares the replay of the archived write-ahead log (WAL) on a restored base backup. `replay.sh` runs a server that
//! applies the WAL, with archiving disabled. The result is a promoted database that was shut down cleanly.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::desired::DrillCheck;
use orca_model::time::Timestamp;
use orca_model::volume::Location;

use crate::directories::list_directories;

const SCRIPT: &str = include_str!("replay/replay.sh");
/// The path in the container of the volume with the WAL and the server's temporary files.
pub const SCRATCH_PATH: &str = "/run/orca-replay";

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("the backup must have one data directory, but has {0}")]
    DataDirectories(usize),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the service does not mount the data directory `{}` of the backup", .0.display())]
    NotMounted(PathBuf),
}

/// The data directory of a staged base backup.
pub struct DataDirectory {
    /// Relative to the root of its volume.
    pub path: PathBuf,
    pub uid: u32,
    pub gid: u32,
}

/// Finds the data directory of the base backup. A volume can also have that of an earlier PostgreSQL release, but only
/// the server that was in backup mode has a `backup_label`.
pub fn find_data_directory(root: &Path) -> Result<DataDirectory, ReplayError> {
    let mut directories = list_directories(root);
    directories.retain(|directory| ["PG_VERSION", "backup_label"].iter().all(|name| is_file(&directory.join(name))));
    let [directory] = directories.as_slice() else {
        return Err(ReplayError::DataDirectories(directories.len()));
    };

    // The owner is read from a file, because the root of a volume can belong to another user than the files.
    let version = fs::symlink_metadata(directory.join("PG_VERSION"))
        .map_err(|source| ReplayError::Io { path: directory.clone(), source })?;
    let path = directory.strip_prefix(root).expect("the search starts at the root").to_owned();
    Ok(DataDirectory { path, uid: version.uid(), gid: version.gid() })
}

fn is_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file())
}

/// The path at which the service sees a directory of its volume. `check` describes the service's container, and its
/// `mounts` map each path in the container to a volume.
pub fn path_in_container(check: &DrillCheck, volume: &VolumeName, directory: &Path) -> Result<PathBuf, ReplayError> {
    for (path, _) in check.mounts.iter().filter(|(_, mounted)| *mounted == volume) {
        let declared = check.container.volumes.iter().find(|declared| declared.path == *path);
        let subpath = declared.and_then(|declared| declared.subpath.as_deref()).unwrap_or_default();
        // A mount with a subpath shows only that part of the volume.
        if let Ok(relative) = directory.strip_prefix(subpath) {
            return Ok(Path::new(path).components().chain(relative.components()).collect());
        }
    }

    Err(ReplayError::NotMounted(directory.to_owned()))
}

/// Finds a volume without a staged copy that is mounted on a part of the database in `data`, and returns its mount path
/// and its name. When the service starts, such a volume would hide the replayed files.
pub fn missing_mount<'a>(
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
pub fn replay_command(data: &Path, until: Option<Timestamp>, options: &[String]) -> Vec<String> {
    // PostgreSQL gets the time with milliseconds and an offset, as in `1970-01-01 00:01:01.007+00`.
    let target = until.map(|at| at.format_utc_second().replace(" UTC", &format!(".{:03}+00", at.0 % 1_000)));
    let data = data.to_string_lossy();

    let words = ["/bin/sh", "-c", SCRIPT, "replay", &data, SCRATCH_PATH, target.as_deref().unwrap_or_default()];
    words.into_iter().map(str::to_owned).chain(options.iter().cloned()).collect()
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
