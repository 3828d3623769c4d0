//! Base backups of running PostgreSQL servers. A large database changes too many files to be copied during a pause, so
//! its files are read once, while the server is in backup mode. Replaying the write-ahead log (WAL) makes them
//! consistent.
//!
//! The second pass takes these files from the first pass, and adds `backup_label` and the WAL up to the instant at which
//! the other files of the set were captured. A restored server replays all WAL that it finds, so it reaches that instant.

mod layout;
mod source;
mod wal;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use orca_model::postgres::wal::SegmentName;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

pub use self::layout::PostgresDirectories;
use self::source::Content;
pub use self::source::{AddedFiles, MergedSource};
pub use self::wal::{WalEnd, WalRange};
use crate::repository::{BackupError, Result};

const CONTROL_FILE: &str = "global/pg_control";
/// The size of the control file in every release.
const CONTROL_FILE_BYTES: u64 = 8 << 10;
/// The server rewrites its control file only at checkpoints, so two consecutive reads rarely differ.
const CONTROL_FILE_READS_MAX: usize = 10;
/// PostgreSQL creates files with the mode of its data directory, limited to these bits.
const FILE_MODE_MASK: u32 = 0o640;

/// A request of the worker to the parent process, which holds a session with each server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupModeRequest {
    /// Starts backup mode in every server that supports it. The servers keep their WAL from now on.
    Start,
    /// Ends backup mode. The servers still keep their WAL.
    Stop,
    /// Closes the sessions. With a `failure`, the volumes are backed up again without backup mode.
    Close { failure: Option<String> },
}

/// The data that a server returns when its backup mode ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupModeResult {
    pub label: String,
    pub tablespace_map: String,
    pub wal: WalRange,
}

/// A server in backup mode.
#[derive(Debug)]
pub struct StartedBackup {
    pub directories: PostgresDirectories,
    control_file: Vec<u8>,
}

/// A server whose files are in the repository, except for its WAL and the files that describe the backup.
#[derive(Debug)]
pub struct BaseBackup {
    started: StartedBackup,
    result: BackupModeResult,
    /// The server's entries in the first pass, and their parent directories.
    stored: BTreeMap<PathBuf, Node>,
}

impl StartedBackup {
    pub fn new(directories: PostgresDirectories) -> Result<StartedBackup> {
        let path = directories.data.join(CONTROL_FILE);
        let control_file = read_control_file(&path).map_err(|source| BackupError::File { path, source })?;
        Ok(StartedBackup { directories, control_file })
    }

    pub fn finish(self, result: BackupModeResult, stored: BTreeMap<PathBuf, Node>) -> Result<BaseBackup> {
        let directories = &self.directories;
        for path in [directories.data.clone(), directories.data.join(CONTROL_FILE), directories.wal.clone()] {
            if !stored.contains_key(&path) {
                return Err(BackupError::Volume(format!("{} is excluded or was removed", path.display())));
            }
        }

        Ok(BaseBackup { started: self, result, stored })
    }
}

impl BaseBackup {
    pub fn directories(&self) -> &PostgresDirectories {
        &self.started.directories
    }

    /// The current end of the server's WAL.
    pub fn find_wal_end(&self) -> Result<WalEnd> {
        let directory = &self.directories().wal;
        self.result.wal.find_end(directory).map_err(|source| BackupError::File { path: directory.clone(), source })
    }

    /// The segment in which the WAL of the backup ends.
    pub fn last_segment(&self, wal_end: &WalEnd) -> SegmentName {
        self.result.wal.last_segment(wal_end)
    }

    /// Adds all files of the server, as of `wal_end`, that belong in the volume at `root`.
    pub fn add_files(&self, root: &Path, wal_end: &WalEnd, files: &mut AddedFiles) {
        let directories = self.directories();
        for (path, node) in &self.stored {
            if path.starts_with(root) && directories.is_server_file(path) {
                files.insert(path.clone(), node.clone(), Content::Stored);
            }
        }

        let descriptions = [
            (CONTROL_FILE, self.started.control_file.as_slice()),
            ("backup_label", self.result.label.as_bytes()),
            ("tablespace_map", self.result.tablespace_map.as_bytes()),
        ];
        for (name, bytes) in descriptions {
            let path = directories.data.join(name);
            if path.starts_with(root) && !bytes.is_empty() {
                let node = self.new_node(&path, bytes.len() as u64);
                files.insert(path, node, Content::Bytes(bytes.to_vec()));
            }
        }

        if directories.wal.starts_with(root) {
            for segment in self.result.wal.segments(&directories.wal, wal_end) {
                let node = self.new_node(&segment.path, self.result.wal.segment_bytes);
                files.insert(segment.path.clone(), node, Content::Segment(segment));
            }
        }
    }

    /// A file that belongs to the server's user. It has no inode, so no earlier content is reused for it.
    fn new_node(&self, path: &Path, size: u64) -> Node {
        let directory = &self.stored[&self.directories().data].meta;
        let now = Some(Timestamp::now());
        let meta = Metadata {
            mode: directory.mode.map(|mode| mode & FILE_MODE_MASK),
            mtime: now,
            atime: now,
            ctime: now,
            uid: directory.uid,
            gid: directory.gid,
            user: directory.user.clone(),
            group: directory.group.clone(),
            size,
            links: 1,
            ..Metadata::default()
        };

        Node::new_node(path.file_name().unwrap_or_default(), NodeType::File, meta)
    }
}

/// A read that overlaps a write can return a mix of both versions, and a server does not start with such a file.
fn read_control_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut previous = None;
    for _ in 0..CONTROL_FILE_READS_MAX {
        let mut bytes = Vec::new();
        open_server_file(path)?.take(CONTROL_FILE_BYTES).read_to_end(&mut bytes)?;
        if previous.as_ref() == Some(&bytes) {
            return Ok(bytes);
        }
        previous = Some(bytes);
    }

    Err(io::Error::other("it keeps changing"))
}

/// Opens a file that the service may have replaced by a link to a file of the host, or by a FIFO.
pub fn open_server_file(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}
