//! Identifies the network namespace of a container without keeping it alive.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;

/// A process and the inode of its network namespace. Either can be reused, but not both together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Namespace {
    pub pid: u32,
    inode: u64,
}

impl Namespace {
    pub fn open(pid: u32) -> io::Result<(Namespace, File)> {
        let file = File::open(format!("/proc/{pid}/ns/net"))?;
        Ok((Namespace { pid, inode: file.metadata()?.ino() }, file))
    }

    /// Whether the process still runs in this namespace.
    pub fn is_alive(self) -> bool {
        fs::metadata(format!("/proc/{}/ns/net", self.pid)).is_ok_and(|found| found.ino() == self.inode)
    }
}
