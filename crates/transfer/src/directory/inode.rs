//! Access to the entries of a directory tree without following symbolic links.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;
use std::{fs, io};

use orca_model::collections::StableSort as _;
use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};

#[cfg(target_os = "linux")]
pub use self::linux::{Inode, sync_file_system};
#[cfg(not(target_os = "linux"))]
pub use self::portable::{Inode, sync_file_system};
use super::format::{Name, malformed};

impl Inode {
    /// The sorted names in this directory.
    pub fn names(&self) -> io::Result<Vec<Name>> {
        let entries = fs::read_dir(self.path())?.map(|entry| Ok(entry?.file_name().into_vec()));
        let mut names = entries.collect::<io::Result<Vec<Name>>>()?;
        names.stable_sort();
        names.dedup();
        Ok(names)
    }

    pub fn path_of(&self, name: &[u8]) -> io::Result<PathBuf> {
        Ok(self.path().join(validate_name(name)?))
    }
}

/// The timestamps that set the modification time and keep the access time.
pub fn timestamps(mtime: (i64, i64)) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: mtime.0, tv_nsec: mtime.1 },
    }
}

fn validate_name(name: &[u8]) -> io::Result<&OsStr> {
    match matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
        true => Err(malformed("a file name is not valid")),
        false => Ok(OsStr::from_bytes(name)),
    }
}

/// Adds the path within the volume to an error.
pub fn with_path(path: &[Name], error: &io::Error) -> io::Error {
    let path = path.join(&b'/');
    io::Error::new(error.kind(), format!("/{}: {error}", String::from_utf8_lossy(&path).escape_debug()))
}
