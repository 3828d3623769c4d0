//! Stores the cluster state as one file in a repository. The data is streamed through the worker's standard input and
//! output, and is never written to the node's disk.

use std::io::{self, Read, Write};
use std::iter::{Once, once};
use std::path::{Path, PathBuf};

use orca_model::backup::state::{FILE, StateBackup};
use orca_model::collections::SortedSet;
use orca_model::secret::OpaqueBytes;
use orca_model::time::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{ReadSource, ReadSourceEntry, RusticResult, SnapshotOptions, jiff};

use crate::WorkerMessage;
use crate::progress::send_message;
use crate::repository::{BackupError, OpenRepository, Result};
use crate::store::unix_millis;
use crate::tags::{self, ORCA_TAG};

/// The state contains token hashes and encrypted secrets, and an image can contain secrets too.
const FILE_MODE: u32 = 0o600;

/// Reads the cluster state, which follows the job's JSON line on the worker's standard input.
pub struct StdinReader {
    /// Bytes not yet received.
    pub remaining: u64,
}

impl Read for StdinReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if length == 0 {
            return Ok(0);
        }
        let read = io::stdin().lock().read(&mut buffer[..length])?;
        if read == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the cluster state is truncated"));
        }
        self.remaining -= read as u64;
        Ok(read)
    }
}

/// Writes to standard output as worker messages.
pub struct MessageWriter;

impl Write for MessageWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        /// A message line with this many bytes is about the capacity of a pipe.
        const BYTES_MAX: usize = 48 << 10;
        let part = &bytes[..bytes.len().min(BYTES_MAX)];
        send_message(&WorkerMessage::Bytes(OpaqueBytes(part.to_vec())));
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A source with a single file.
struct SingleFileSource<R> {
    node: Node,
    reader: parking_lot::Mutex<Option<R>>,
}

impl<R: Read + Send + 'static> ReadSource for SingleFileSource<R> {
    type Open = R;
    type Iter = Once<RusticResult<ReadSourceEntry<R>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(Some(self.node.meta.size))
    }

    fn entries(&self) -> Self::Iter {
        let open = self.reader.lock().take();
        once(Ok(ReadSourceEntry { path: path(), node: self.node.clone(), open }))
    }
}

fn path() -> PathBuf {
    Path::new("/").join(FILE)
}

impl OpenRepository {
    /// `host` is the cluster's name, and `at` is when the state was captured. `images` are the content IDs of the local
    /// images that it needs.
    pub fn create_state(
        self,
        host: &str,
        at: Timestamp,
        images: &SortedSet<String>,
        bytes: u64,
        reader: impl Read + Send + 'static,
    ) -> Result<StateBackup> {
        let tags = once(ORCA_TAG.to_owned()).chain(images.iter().map(|content| tags::image_reference(content)));
        let snapshot = new_snapshot(host, at, &Vec::from_iter(tags).join(","))?;
        let source = SingleFileSource { node: new_file_node(&path(), &snapshot, bytes), reader: Some(reader).into() };
        let archiver = self.archiver()?;
        let draft = archiver.write(&source, &path(), &path(), snapshot, None)?;
        let received = draft.summary.total_bytes_processed;

        if received != bytes {
            return Err(BackupError::Volume(format!("received only {received} of {bytes} bytes of the cluster state")));
        }

        parse_state_backup(&archiver.commit(draft)?)
            .ok_or_else(|| BackupError::Volume("the repository did not store the snapshot's name".to_owned()))
    }

    /// Writes the state file of a backup to `writer`, and verifies each blob against its hash.
    pub fn read_state(self, id: &str, writer: &mut impl Write) -> Result<StateBackup> {
        let _lock = self.lock_for_reading()?;
        let mut snapshots = self.state_snapshots()?;
        snapshots.retain(|snapshot| snapshot.id.to_hex().as_str() == id);
        let not_found = || BackupError::Volume(format!("backup {id} of the cluster state no longer exists"));
        let snapshot = snapshots.pop().ok_or_else(|| self.unreadable_snapshot_error(id).unwrap_or_else(not_found))?;
        self.check_snapshot_file(&snapshot)?;
        let backup = parse_state_backup(&snapshot).ok_or_else(not_found)?;
        let repository = self.repository.to_indexed()?;
        let node = repository.node_from_snapshot_and_path(&snapshot, &path().to_string_lossy())?;
        repository.dump(&node, writer)?;
        Ok(backup)
    }

    pub fn list_states(&self) -> Result<Vec<StateBackup>> {
        Ok(self.state_snapshots()?.iter().filter_map(parse_state_backup).collect())
    }

    pub fn state_snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let mut snapshots = self.all_snapshots()?;
        snapshots.retain(|snapshot| parse_state_backup(snapshot).is_some());
        Ok(snapshots)
    }
}

/// A snapshot without content. `tags` are separated by commas.
pub fn new_snapshot(host: &str, at: Timestamp, tags: &str) -> Result<SnapshotFile> {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(at.0).unwrap_or(i64::MAX));
    let time = time.map_err(|error| BackupError::Volume(format!("the time of the backup is invalid: {error}")))?;

    let mut options = SnapshotOptions::default();
    options.host = Some(host.to_owned());
    options.command = Some("orca backup create".to_owned());
    options.time = Some(time.to_zoned(jiff::tz::TimeZone::UTC));
    Ok(options.add_tags(tags)?.to_snapshot()?)
}

/// The metadata of a snapshot's only file.
pub fn new_file_node(path: &Path, snapshot: &SnapshotFile, size: u64) -> Node {
    let time = Some(snapshot.time.timestamp());
    let meta = Metadata {
        mode: Some(FILE_MODE),
        mtime: time,
        atime: time,
        ctime: time,
        uid: Some(0),
        gid: Some(0),
        size,
        links: 1,
        ..Metadata::default()
    };
    Node::new_node(path.file_name().unwrap_or_default(), NodeType::File, meta)
}

/// Orca's metadata for a snapshot, if it is a backup of a cluster state.
pub fn parse_state_backup(snapshot: &SnapshotFile) -> Option<StateBackup> {
    if !snapshot.tags.contains(ORCA_TAG) || snapshot.paths.to_string() != path().to_string_lossy() {
        return None;
    }

    let summary = snapshot.summary.as_ref();
    Some(StateBackup {
        id: snapshot.id.to_hex().as_str().to_owned(),
        cluster: snapshot.hostname.clone(),
        at: Timestamp(unix_millis(&snapshot.time)),
        bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
    })
}
