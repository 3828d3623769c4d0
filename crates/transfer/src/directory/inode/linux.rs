//! Access to the entries of a volume by file descriptor.
//!
//! A container can replace any entry of its volume with a symbolic link at any time. No path is therefore resolved
//! here: each entry is opened relative to its directory, without following links.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use orca_model::collections::StableSort as _;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use super::{timestamps, validate_name};
use crate::directory::format::Attributes;

/// The kernel's limit for a value, and for the list of names.
const XATTR_LENGTH_MAX: usize = 64 * 1024;
/// The container engine assigns this label on each node.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// An `O_PATH` descriptor, with the metadata from when it was opened.
#[derive(Debug)]
pub struct Inode {
    file: File,
    pub metadata: Metadata,
}

impl Inode {
    pub fn root(directory: &Path) -> io::Result<Inode> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Inode::from_file(rustix::fs::open(directory, flags, Mode::empty())?.into())
    }

    /// Opens a regular file, and follows symbolic links in its path.
    pub fn regular_file(path: &Path) -> io::Result<Inode> {
        Inode::from_file(File::open(path)?)
    }

    pub fn from_file(file: File) -> io::Result<Inode> {
        Ok(Inode { metadata: file.metadata()?, file })
    }

    /// The entry of this directory with that name, if there is one.
    pub fn child(&self, name: &[u8]) -> io::Result<Option<Inode>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::openat(self, validate_name(name)?, flags, Mode::empty()) {
            Ok(descriptor) => Inode::from_file(descriptor.into()).map(Some),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// A path that resolves to this inode, even if it is a symbolic link or has been renamed.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    pub fn current_metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    pub fn link_target(&self) -> io::Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(self, "", Vec::new())?.into_bytes())
    }

    /// Writes all modified data of the file system that contains this directory to disk.
    pub fn sync_file_system(&self) -> io::Result<()> {
        sync_file_system(&File::open(self.path())?)
    }

    pub fn attributes(&self) -> io::Result<Attributes> {
        let metadata = self.current_metadata()?;
        let mode = metadata.mode();
        let uid = metadata.uid();
        let gid = metadata.gid();
        Ok(Attributes { mode, uid, gid, mtime: (metadata.mtime(), metadata.mtime_nsec()), xattrs: self.xattrs()? })
    }

    fn xattrs(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let path = self.path();
        match rustix::fs::listxattr_query(&path) {
            Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
            Ok(_) => {}
            Err(error) => return Err(error.into()),
        }

        let mut names = vec![0u8; XATTR_LENGTH_MAX];
        let mut value = vec![0u8; XATTR_LENGTH_MAX];
        let length = rustix::fs::listxattr(&path, &mut names[..])?;
        let mut xattrs = Vec::new();
        for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != SELINUX_LABEL) {
            match rustix::fs::getxattr(&path, OsStr::from_bytes(name), &mut value[..]) {
                Ok(length) => xattrs.push((name.to_vec(), value[..length].to_vec())),
                // The attribute was removed after it was listed.
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error.into()),
            }
        }

        xattrs.stable_sort();
        Ok(xattrs)
    }

    /// Sets the attributes, and verifies that the file system has stored them.
    pub fn set_attributes(&self, desired: &Attributes) -> io::Result<()> {
        if self.attributes()? == *desired {
            return Ok(());
        }

        let path = self.path();
        // The owner is set first, because a change of owner clears the set-user-ID and set-group-ID bits and file
        // capabilities.
        std::os::unix::fs::chown(&path, Some(desired.uid), Some(desired.gid))?;

        // A new entry inherits the default ACL of its directory.
        for (name, _) in self.xattrs()?.iter().filter(|xattr| !desired.xattrs.contains(xattr)) {
            rustix::fs::removexattr(&path, OsStr::from_bytes(name))?;
        }
        for (name, value) in &desired.xattrs {
            rustix::fs::setxattr(&path, OsStr::from_bytes(name), value, XattrFlags::empty()).map_err(|error| {
                io::Error::other(format!("cannot set the extended attribute {}: {error}", name.escape_ascii()))
            })?;
        }

        if !self.metadata.is_symlink() {
            fs::set_permissions(&path, Permissions::from_mode(desired.mode & 0o7777))?;
        }

        self.set_modification_time(desired.mtime)?;

        // File systems differ in the range and precision of timestamps.
        match (Attributes { mtime: desired.mtime, ..self.attributes()? }) == *desired {
            true => Ok(()),
            false => Err(io::Error::other("the file system did not store its owner, mode or extended attributes")),
        }
    }

    pub fn set_modification_time(&self, mtime: (i64, i64)) -> io::Result<()> {
        Ok(rustix::fs::utimensat(CWD, self.path(), &timestamps(mtime), AtFlags::empty())?)
    }
}

impl AsFd for Inode {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Writes all modified data of the file system that contains this file to disk.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}
