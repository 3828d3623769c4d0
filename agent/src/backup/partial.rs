//! Restores one path of a volume that has data. The staged copy is a complete copy of the volume in which only that
//! path is replaced, so the volume changes atomically, and the retained copy has its complete previous state.
//!
//! The volume is copied while its services run. The commit copies the files that have changed since, and then moves the
//! restored path into the copy.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use orca_model::backup::path::VolumePath;
use orca_model::collections::SortedMap;
use orca_task::spawn_blocking;
use orca_transfer::directory::{self, TreeSender};
use parking_lot::Mutex;

use super::error::{BackupError, path_error};

/// The directory, inside the staging directory, that has the restored path.
const RESTORED_DIRECTORY: &str = ".orca-path";
/// The file, inside the staging directory, that names the path. A commit therefore also works after a restart.
const PATH_FILE: &str = ".orca-path-name";

/// The state of the first pass, by staging directory. Without it, the commit copies all files again.
static FIRST_PASSES: Mutex<SortedMap<PathBuf, TreeSender>> = Mutex::new(SortedMap::new());

/// `staged` is inside `staging` and has only the restored path. Sets that aside, and fills `staged` with a copy of
/// `current`.
pub(super) async fn copy_other_files(
    staging: PathBuf,
    staged: PathBuf,
    current: PathBuf,
    path: VolumePath,
) -> Result<(), BackupError> {
    spawn_blocking(move || -> Result<(), BackupError> {
        directory::check_parents(&current, &path).map_err(BackupError::Copy)?;
        let bytes = directory::measure(&current).map_err(BackupError::Copy)?;
        orca_backup::check_free_space(&staging, bytes).map_err(BackupError::Copy)?;

        fs::write(staging.join(PATH_FILE), path.to_string()).map_err(path_error(&staging))?;
        fs::rename(&staged, staging.join(RESTORED_DIRECTORY)).map_err(path_error(&staged))?;
        fs::create_dir(&staged).map_err(path_error(&staged))?;

        let mut sender = TreeSender::new(current);
        directory::copy_pass(&mut sender, &staged, false).map_err(BackupError::Copy)?;

        let mut first_passes = FIRST_PASSES.lock();
        first_passes.retain(|directory, _| directory.exists());
        first_passes.insert(staging, sender);
        Ok(())
    })
    .await?
}

/// Updates `staged` from `current`, which must have no writer, and moves the restored path into it. Does nothing if the
/// whole volume was restored.
pub(super) async fn complete_copy(staging: PathBuf, staged: PathBuf, current: PathBuf) -> Result<(), BackupError> {
    spawn_blocking(move || -> Result<(), BackupError> {
        let Some(path) = read_path(&staging).map_err(path_error(&staging))? else { return Ok(()) };

        let first_pass = FIRST_PASSES.lock().remove(&staging);
        let mut sender = first_pass.unwrap_or_else(|| TreeSender::new(current));
        directory::copy_pass(&mut sender, &staged, true).map_err(BackupError::Copy)?;

        directory::replace_path(&staging.join(RESTORED_DIRECTORY), &staged, &path).map_err(BackupError::Copy)?;
        fs::remove_file(staging.join(PATH_FILE)).map_err(path_error(&staging))
    })
    .await?
}

fn read_path(staging: &Path) -> io::Result<Option<VolumePath>> {
    match fs::read_to_string(staging.join(PATH_FILE)) {
        Ok(text) => text.parse::<VolumePath>().map(Some).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
