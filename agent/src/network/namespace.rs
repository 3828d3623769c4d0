//! Identifies the network namespace of a container without keeping it alive.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;

/// A process and the inode of its network namespace. Either can be reused, but not both together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
        fs::metadata(format!("/proc/{}/ns/net", self.pid)).is_ok_and(|metadata| metadata.ino() == self.inode)
    }

    /// All processes in this namespace.
    pub fn processes(self) -> impl Iterator<Item = u32> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(move |&pid| Namespace { pid, ..self }.is_alive())
    }
}
