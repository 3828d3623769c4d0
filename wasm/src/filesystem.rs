//! The directories of an instance: the read-only files of its service at `/`, and an empty `/tmp`.
//!
//! Each replica has a tmpfs, whose size the kernel limits. It is not attached to any path, so it disappears with the
//! replica or the process. Each instance gets a directory in it, and both are created only when they are first needed.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use orca_logs::{Source, Writer};
use orca_model::resource::Memory;
use orca_model::spec::module::TEMPORARY_DIRECTORY;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use wasmtime_wasi::filesystem::WasiFilesystemCtx;
use wasmtime_wasi::{FsPerms, WasiCtx};

/// Empty files and directories use kernel memory that the size of a tmpfs does not limit.
const INODES_MAX: u32 = 32_768;

/// The directories of one replica.
pub(super) struct Directories {
    /// The unpacked files of the service.
    root: Option<PathBuf>,
    tmp_size: Memory,
    /// `None` if it could not be mounted.
    tmpfs: OnceLock<Option<OwnedFd>>,
    next_name: AtomicU64,
    log: Writer,
}

/// The `/tmp` of one instance, which is deleted when this is dropped.
pub(super) struct TemporaryDirectory {
    path: PathBuf,
    /// Keeps the file system that `path` refers to.
    _directories: Arc<Directories>,
}

impl Directories {
    pub(super) fn new(root: Option<PathBuf>, tmp_size: Memory, log: Writer) -> Directories {
        Directories { root, tmp_size, tmpfs: OnceLock::new(), next_name: AtomicU64::new(0), log }
    }

    /// Opens the directories for an instance. One that cannot be opened is logged and omitted.
    pub(super) fn open(self: &Arc<Directories>) -> (WasiFilesystemCtx, Option<TemporaryDirectory>) {
        let temporary = self.create_temporary_directory();
        let directories = [
            (self.root.as_deref(), "/", FsPerms::ReadOnly),
            (temporary.as_ref().map(|directory| &*directory.path), TEMPORARY_DIRECTORY, FsPerms::ReadWrite),
        ];

        let mut builder = WasiCtx::builder();
        for (path, name, permissions) in directories {
            if let Some(Err(error)) = path.map(|path| builder.preopened_dir(path, name, permissions).map(drop)) {
                self.log.line(Source::Orca, &format!("an instance cannot open {name}: {error}"));
            }
        }
        (std::mem::take(builder.build().filesystem()), temporary)
    }

    fn create_temporary_directory(self: &Arc<Directories>) -> Option<TemporaryDirectory> {
        let tmpfs = self.tmpfs.get_or_init(|| {
            let report = |error: &io::Error| {
                let text = format!(
                    "{TEMPORARY_DIRECTORY} is unavailable, because Orca cannot mount a tmpfs; run it as root ({error})"
                );
                self.log.line(Source::Orca, &text);
            };
            mount_tmpfs(self.tmp_size).inspect_err(report).ok()
        });

        let name = self.next_name.fetch_add(1, Ordering::Relaxed);
        let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", tmpfs.as_ref()?.as_raw_fd()));
        if let Err(error) = fs::create_dir(&path) {
            self.log.line(Source::Orca, &format!("an instance cannot create {TEMPORARY_DIRECTORY}: {error}"));
            return None;
        }
        Some(TemporaryDirectory { path, _directories: Arc::clone(self) })
    }
}

fn mount_tmpfs(size: Memory) -> io::Result<OwnedFd> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "size", size.0.to_string())?;
    fsconfig_set_string(&context, "nr_inodes", INODES_MAX.to_string())?;
    fsconfig_create(&context)?;

    let attributes =
        MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC | MountAttrFlags::MOUNT_ATTR_NOSUID;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        if fs::remove_dir(&self.path).is_err()
            && let Err(error) = remove_tree(&self.path)
        {
            tracing::warn!(%error, "cannot remove the temporary files of a module instance");
        }
    }
}

/// Removes a tree of any depth, for which `remove_dir_all` would need a stack frame and a descriptor at each level. Each
/// subdirectory is first moved next to the tree.
fn remove_tree(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    let mut moved_count = 0;

    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()? {
            if entry.file_type()?.is_dir() {
                moved_count += 1;
                let moved = root.with_extension(moved_count.to_string());
                fs::rename(entry.path(), &moved)?;
                pending.push(moved);
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir(&directory)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_removed_without_following_its_links() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("7");
        let deepest = root.join("a/".repeat(500));
        fs::create_dir_all(&deepest).unwrap();
        fs::write(deepest.join("file"), "x").unwrap();
        fs::create_dir_all(parent.path().join("8/kept")).unwrap();
        std::os::unix::fs::symlink("../8", root.join("link")).unwrap();

        remove_tree(&root).unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
        assert!(parent.path().join("8/kept").exists());
    }
}
