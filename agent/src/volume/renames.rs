//! Renames several directories as one operation, so that a restore replaces all volumes of a service or none.
//!
//! The renames are written to a journal before the first one, and the journal is deleted after the last. A journal that remains
//! after a crash is undone before a container with a volume starts. The inode number of each directory shows whether it was
//! renamed, so an undo can be interrupted too.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use orca_wire::cause::error_chain;
use orca_wire::identity::file::{self, PrivateFileError};
use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};
use serde::{Deserialize, Serialize};
use tracing::warn;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Rename {
    pub from: PathBuf,
    pub to: PathBuf,
    /// The two directories change places. Otherwise `to` must be absent or empty.
    pub is_exchange: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    rename: Rename,
    /// The inode of the directory that was initially at `from`. Device numbers can change at a reboot.
    inode: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RenameError {
    #[error("{} cannot replace {}", from.display(), to.display())]
    Rename { from: PathBuf, to: PathBuf, source: io::Error },
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    JournalFormat(#[from] serde_json::Error),
    #[error(transparent)]
    JournalWrite(#[from] PrivateFileError),
    #[error("the restored data for {} is missing", .0.display())]
    DataMissing(PathBuf),
    #[error(
        "an interrupted restore has replaced only some volumes and cannot be undone ({}); mount the missing disk, or \
         stop the service, delete {} and restore it again",
        error_chain(error),
        journal.display()
    )]
    Undo { journal: PathBuf, error: Box<RenameError> },
    /// A rename failed, and so did the undo of the earlier ones.
    #[error("{}; {}", error_chain(error), error_chain(undo_error))]
    Incomplete { error: Box<RenameError>, undo_error: Box<RenameError> },
}

/// Performs all renames, or none.
pub fn apply(journal: &Path, renames: Vec<Rename>) -> Result<(), RenameError> {
    let _lock = lock(journal)?;
    undo_locked(journal)?;

    let entries = write_journal(journal, renames)?;
    let renamed = entries.iter().try_for_each(|entry| entry.rename.run(&entry.rename.from, &entry.rename.to));
    renamed.and_then(|()| finish(journal, &entries)).map_err(|error| match undo_locked(journal) {
        Ok(()) => error,
        Err(undo_error) => RenameError::Incomplete { error: Box::new(error), undo_error: Box::new(undo_error) },
    })
}

/// Reverts the renames of an interrupted [`apply`], if there is one. The error is the reason to report.
pub fn undo(journal: &Path) -> Result<(), String> {
    if !journal.exists() {
        return Ok(());
    }
    lock(journal).and_then(|_lock| undo_locked(journal)).map_err(|error| error_chain(&error))
}

impl Rename {
    fn run(&self, from: &Path, to: &Path) -> Result<(), RenameError> {
        let flags = if self.is_exchange { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
        renameat_with(CWD, from, CWD, to, flags).map_err(|errno| RenameError::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
            source: errno.into(),
        })
    }
}

/// Locks the journal. A file lock also excludes the other process of a handover.
fn lock(journal: &Path) -> Result<fs::File, RenameError> {
    let path = journal.with_extension("lock");
    let locked = fs::File::create(&path).map_err(|error| path_error(&path, error))?;
    flock(&locked, FlockOperation::LockExclusive).map_err(|error| path_error(&path, error.into()))?;
    Ok(locked)
}

fn write_journal(journal: &Path, renames: Vec<Rename>) -> Result<Vec<Entry>, RenameError> {
    let mut entries = Vec::new();
    for rename in renames {
        let inode = fs::symlink_metadata(&rename.from).map_err(|error| path_error(&rename.from, error))?.ino();
        entries.push(Entry { rename, inode });
    }

    let text = serde_json::to_vec(&entries)?;
    file::replace(journal, &text)?;
    Ok(entries)
}

/// Makes the renames durable and deletes the journal. The deletion must be durable too, because
/// a later undo would discard the writes of the service.
fn finish(journal: &Path, entries: &[Entry]) -> Result<(), RenameError> {
    for Entry { rename, .. } in entries {
        sync_parent(&rename.from)?;
        sync_parent(&rename.to)?;
    }
    fs::remove_file(journal).map_err(|error| path_error(journal, error))?;
    sync_parent(journal)
}

fn undo_locked(journal: &Path) -> Result<(), RenameError> {
    revert(journal).map_err(|error| RenameError::Undo { journal: journal.to_owned(), error: Box::new(error) })
}

fn revert(journal: &Path) -> Result<(), RenameError> {
    let text = match fs::read(journal) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(path_error(journal, error)),
    };
    let entries: Vec<Entry> = serde_json::from_slice(&text)?;

    for Entry { rename, inode } in entries.iter().rev() {
        if has_inode(&rename.from, *inode) {
            continue;
        }
        if !has_inode(&rename.to, *inode) {
            return Err(RenameError::DataMissing(rename.to.clone()));
        }

        rename.run(&rename.to, &rename.from)?;
        warn!(directory = %rename.to.display(), "an incomplete restore was undone");
    }
    finish(journal, &entries)
}

fn has_inode(path: &Path, inode: u64) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.ino() == inode)
}

pub fn sync_parent(path: &Path) -> Result<(), RenameError> {
    let parent = path.parent().unwrap_or(path);
    orca_files::sync_parent(path).map_err(|error| path_error(parent, error))
}

fn path_error(path: &Path, source: io::Error) -> RenameError {
    RenameError::Io { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces the directories `a` and `b`, and creates `c`.
    fn renames(root: &Path) -> Vec<Rename> {
        ["a", "b", "c"].into_iter().map(|name| stage_rename(root, name)).collect()
    }

    fn stage_rename(root: &Path, name: &str) -> Rename {
        let from = root.join(format!("staged-{name}"));
        let to = root.join(name);
        let is_exchange = name != "c";

        create_with_row(&from, "new");
        if is_exchange {
            create_with_row(&to, "old");
        }
        Rename { from, to, is_exchange }
    }

    fn create_with_row(path: &Path, text: &str) {
        fs::create_dir(path).unwrap();
        fs::write(path.join("row"), text).unwrap();
    }

    fn rows(root: &Path) -> [String; 3] {
        ["a", "b", "c"].map(|name| fs::read_to_string(root.join(name).join("row")).unwrap_or_default())
    }

    /// The state after a crash that follows this number of renames.
    fn interrupt(root: &Path, journal: &Path, completed_renames: usize) {
        for Entry { rename, .. } in write_journal(journal, renames(root)).unwrap().iter().take(completed_renames) {
            rename.run(&rename.from, &rename.to).unwrap();
        }
    }

    #[test]
    fn a_crash_after_any_rename_is_undone() {
        for completed_renames in 0..=3 {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let journal = directory.path().join("journal");
            interrupt(root, &journal, completed_renames);

            undo(&journal).unwrap();
            assert_eq!(rows(root), ["old", "old", ""], "after {completed_renames} renames");
            assert!(!journal.exists());
        }
    }

    #[test]
    fn completed_renames_stay_and_keep_the_replaced_data() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let journal = directory.path().join("journal");

        apply(&journal, renames(root)).unwrap();
        undo(&journal).unwrap();
        assert_eq!(rows(root), ["new", "new", "new"]);
        assert_eq!(fs::read_to_string(root.join("staged-a/row")).unwrap(), "old");
    }

    #[test]
    fn a_failed_rename_undoes_the_earlier_ones() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let journal = directory.path().join("journal");
        let planned = renames(root);
        fs::create_dir(root.join("c")).unwrap();
        fs::write(root.join("c/row"), "other").unwrap();

        assert!(apply(&journal, planned).unwrap_err().to_string().contains("cannot replace"));
        assert_eq!(rows(root), ["old", "old", "other"]);
    }

    #[test]
    fn an_undo_fails_until_all_directories_are_present() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let journal = directory.path().join("journal");
        interrupt(root, &journal, 2);

        fs::rename(root.join("a"), root.join("unmounted")).unwrap();
        assert!(undo(&journal).unwrap_err().contains("cannot be undone"));

        fs::rename(root.join("unmounted"), root.join("a")).unwrap();
        undo(&journal).unwrap();
        assert_eq!(rows(root), ["old", "old", ""]);
    }
}
