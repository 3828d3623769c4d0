//! Measures the disk space that a backup needs outside the repository. The free space of the disk would also count that
//! of other tests.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const BLOCK_BYTES: u64 = 512;

pub struct DiskUse {
    server_pid: u32,
    volume: PathBuf,
    initial_volume_bytes: u64,
    pub volume_growth_max: u64,
    /// The size of the unnamed files that the server's child processes have open.
    pub copied_bytes_max: u64,
}

impl DiskUse {
    pub fn start(server_pid: u32, volume: PathBuf) -> DiskUse {
        let initial_volume_bytes = directory_bytes(&volume);
        DiskUse { server_pid, volume, initial_volume_bytes, volume_growth_max: 0, copied_bytes_max: 0 }
    }

    pub fn sample(&mut self) {
        let growth = directory_bytes(&self.volume).saturating_sub(self.initial_volume_bytes);
        self.volume_growth_max = self.volume_growth_max.max(growth);

        let copied_bytes = child_processes(self.server_pid).iter().map(|pid| unnamed_file_bytes(pid)).sum();
        self.copied_bytes_max = self.copied_bytes_max.max(copied_bytes);
    }
}

/// Entries that disappear during the listing are skipped.
fn list(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn directory_bytes(directory: &Path) -> u64 {
    let sizes = list(directory).into_iter().map(|path| match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&path),
        Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
        Err(_) => 0,
    });
    sizes.sum()
}

fn child_processes(parent: u32) -> Vec<String> {
    let parent_line = format!("PPid:\t{parent}\n");
    let children = list("/proc")
        .into_iter()
        .filter(|process| fs::read_to_string(process.join("status")).is_ok_and(|status| status.contains(&parent_line)));
    children.map(|process| process.file_name().unwrap().to_string_lossy().into_owned()).collect()
}

fn unnamed_file_bytes(pid: &str) -> u64 {
    let files = list(format!("/proc/{pid}/fd")).into_iter().filter_map(|path| path.metadata().ok());
    files.filter(is_unnamed_file).map(|metadata| metadata.blocks() * BLOCK_BYTES).sum()
}

fn is_unnamed_file(metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.nlink() == 0
}
