//! A point-in-time copy of a volume on a file system without snapshots. The volume is backed up while it is written to.
//! Then its writers are paused while every file is examined again and the changed files are copied. Unchanged files are
//! already in the repository.
//!
//! The changed files are also copied before the pause, so the pause only has to compare them and write the blocks that
//! differ. On a file system with [reflinks](crate::reflink), the copies share the blocks of the files instead.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustic_core::{ErrorKind, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticError, RusticResult};
use rustix::io::Errno;

use crate::first_pass::FirstPassFiles;
use crate::reflink;
use crate::source::{ReadSummary, Volume};
use crate::store::{reserved_space, short_message};

/// Bytes copied between deadline checks.
const CHUNK_BYTES: u64 = 32 << 20;
/// Bytes cloned between deadline checks.
const CLONE_CHUNK_BYTES: u64 = 256 << 20;
/// Only whole blocks can be cloned. This is the largest block size of XFS and Btrfs.
const BLOCK_BYTES: u64 = 64 << 10;
/// Bytes that are compared at a time. Both buffers fit in the processor's cache.
const COMPARE_BYTES: usize = 128 << 10;
/// A copy has capacity for its file to double in size, and for at least this many bytes. Unused capacity is a hole.
const CAPACITY_MIN: u64 = 1 << 20;

/// The number of files, and the total size of those that changed since the first pass.
pub fn measure_changes(first_pass: &FirstPassFiles, volume: &Volume) -> (usize, u64) {
    let mut file_count = 0;
    let mut changed_bytes = 0;
    for entry in volume.entries().flatten() {
        file_count += 1;
        if first_pass.is_changed(&entry) {
            changed_bytes += entry.node.meta.size;
        }
    }
    (file_count, changed_bytes)
}

#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("copying the changed files exceeded the pause limit")]
    Timeout,
    #[error("there is not enough free disk space to copy the changed files")]
    InsufficientSpace,
    #[error("{0}")]
    Other(String),
}

fn copy_error(path: &Path, error: impl std::fmt::Display) -> CaptureError {
    CaptureError::Other(format!("{} cannot be copied: {error}", path.display()))
}

/// Every entry of a volume at one point in time, and copies of the files that changed since the first pass.
#[derive(Debug)]
pub struct VolumeCapture {
    entries: Mutex<Vec<Entry>>,
    size: u64,
    copies: Arc<File>,
    read_summary: Arc<ReadSummary>,
}

#[derive(Debug)]
struct Entry {
    path: PathBuf,
    node: Node,
    copy: Option<EntryLocation>,
}

/// The position of one file's copy within the file that holds all copies.
#[derive(Debug, Clone, Copy)]
struct EntryLocation {
    offset: u64,
    size: u64,
}

impl VolumeCapture {
    pub fn read_summary(&self) -> Arc<ReadSummary> {
        self.read_summary.clone()
    }

    /// Whether any file has changed since the first pass.
    pub fn has_copies(&self) -> bool {
        self.entries.lock().iter().any(|entry| entry.copy.is_some())
    }

    /// Whether both captures list the same entries with the same metadata, and no changed file.
    pub fn has_same_entries(&self, other: &VolumeCapture) -> bool {
        let entries = self.entries.lock();
        let other_entries = other.entries.lock();
        entries.len() == other_entries.len()
            && entries.iter().zip(other_entries.iter()).all(|(entry, other)| {
                entry.copy.or(other.copy).is_none() && entry.path == other.path && entry.node.meta == other.node.meta
            })
    }
}

/// Copies of a volume's changed files, in one unnamed file: creating a file for each takes longer than copying a small
/// one.
pub struct Copies {
    file: Arc<File>,
    /// The file system shares blocks between files, which is faster than comparing them.
    can_clone: bool,
    end: u64,
    slots: HashMap<PathBuf, Slot>,
    /// Tracks the files that have stopped changing, so that their copies are not compared again.
    settled_files: Option<FirstPassFiles>,
}

/// The copy of one file from an earlier capture.
#[derive(Clone, Copy)]
struct Slot {
    location: EntryLocation,
    capacity: u64,
    is_complete: bool,
}

/// The limits of one capture.
struct Budget {
    deadline: Instant,
    /// Bytes of free disk space.
    free_bytes: u64,
}

impl Budget {
    fn consume(&mut self, bytes: u64) -> Result<(), CaptureError> {
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(CaptureError::InsufficientSpace)?;
        if Instant::now() >= self.deadline { Err(CaptureError::Timeout) } else { Ok(()) }
    }
}

impl Copies {
    /// Without reflinks, the copies are stored on the file system of the volume's parent directory.
    pub fn for_volume(volume: &Path) -> Result<Copies, CaptureError> {
        let clone_destination = reflink::create_destination(volume);
        let can_clone = clone_destination.is_some();
        let file = match clone_destination {
            Some(file) => file,
            None => {
                tempfile::tempfile_in(volume.parent().unwrap_or(volume)).map_err(|error| copy_error(volume, error))?
            }
        };

        Ok(Copies { file: file.into(), can_clone, end: 0, slots: HashMap::new(), settled_files: None })
    }

    /// Lets later captures skip the files that have stopped changing. This flushes the file system, so it can be slow.
    pub fn skip_settled_files(&mut self, volume: &Path) {
        self.settled_files.get_or_insert_with(|| FirstPassFiles::start(volume));
    }

    /// Lists the volume and updates the copies of the files that changed since the first pass. Invalidates earlier
    /// captures.
    pub fn capture(
        &mut self,
        volume: &Volume,
        first_pass: &FirstPassFiles,
        deadline: Instant,
    ) -> Result<VolumeCapture, CaptureError> {
        let captured_at = Timestamp::now();
        let disk = rustix::fs::fstatvfs(&*self.file)
            .map_err(io::Error::from)
            .map_err(|error| CaptureError::Other(format!("the changed files cannot be copied: {error}")))?;
        let available_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        let disk_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let mut budget = Budget { deadline, free_bytes: available_bytes.saturating_sub(reserved_space(disk_bytes)) };

        // A file with several hard links is copied once, so its copy is looked up by inode.
        let mut hard_links = HashMap::new();
        let mut entries = Vec::new();
        for entry in volume.entries() {
            let entry = entry.map_err(|error| CaptureError::Other(short_message(&error)))?;
            let meta = &entry.node.meta;
            let inode = (meta.links > 1).then_some((meta.device_id, meta.inode));
            let copy = match inode.and_then(|inode| hard_links.get(&inode)) {
                _ if !first_pass.is_changed(&entry) => None,
                Some(location) => Some(*location),
                None => self.refresh_copy(&entry, &mut budget)?,
            };
            hard_links.extend(inode.zip(copy));
            let ReadSourceEntry { path, mut node, .. } = entry;
            if copy.is_some() {
                // This change time matches no file, so the next backup reads the file again. See `FirstPassFiles`.
                node.meta.ctime = Some(captured_at);
            }
            entries.push(Entry { path, node, copy });

            // This checks the deadline even if nothing was copied.
            budget.consume(0)?;
        }

        let size = entries.iter().map(|entry| entry.node.meta.size).sum();
        Ok(VolumeCapture {
            entries: entries.into(),
            size,
            copies: self.file.clone(),
            read_summary: volume.read_summary(),
        })
    }

    /// Makes the copy of a file current. Returns `None` if the file no longer exists.
    fn refresh_copy<O>(
        &mut self,
        entry: &ReadSourceEntry<O>,
        budget: &mut Budget,
    ) -> Result<Option<EntryLocation>, CaptureError> {
        let path = &entry.path;
        let size = entry.node.meta.size;
        let earlier = self.slots.get(path).copied();
        if let Some(settled_files) = &self.settled_files {
            if let Some(slot) = earlier.filter(|slot| slot.is_complete && !settled_files.is_changed(entry)) {
                return Ok(Some(slot.location));
            }
            settled_files.record(path, &mut entry.node.clone());
        }

        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(copy_error(path, error)),
        };

        // A comparison would read the holes of a sparse file, so its copy is reused only for a clone.
        let reused = earlier.filter(|slot| size <= slot.capacity && (self.can_clone || is_dense(&file, size)));
        let (offset, capacity) = match reused {
            Some(slot) => (slot.location.offset, slot.capacity),
            None => self.allocate(size).map_err(|error| copy_error(path, error))?,
        };
        let location = EntryLocation { offset, size };
        self.slots.insert(path.clone(), Slot { location, capacity, is_complete: false });

        let copied = self.clone_blocks(&file, location, budget).and_then(|cloned_bytes| match reused {
            Some(_) => self.update(&file, location, cloned_bytes, budget),
            None => self.copy(&file, location, cloned_bytes, budget),
        });
        copied.map_err(|error| match error {
            CopyError::Budget(error) => error,
            CopyError::Io(error) => copy_error(path, error),
        })?;
        self.slots.insert(path.clone(), Slot { location, capacity, is_complete: true });

        Ok(Some(location))
    }

    /// Appends a hole for a file of this size, and returns its offset and length.
    fn allocate(&mut self, size: u64) -> io::Result<(u64, u64)> {
        let offset = self.end;
        let capacity = size.saturating_mul(2).max(CAPACITY_MIN).next_multiple_of(BLOCK_BYTES);
        self.file.set_len(offset.saturating_add(capacity))?;
        self.end = offset + capacity;
        Ok((offset, capacity))
    }

    /// Clones the whole blocks of a file if possible, and returns their length. The rest has to be copied.
    fn clone_blocks(
        &self,
        file: &File,
        EntryLocation { offset, size }: EntryLocation,
        budget: &mut Budget,
    ) -> Result<u64, CopyError> {
        let end = if self.can_clone { size - size % BLOCK_BYTES } else { 0 };
        let mut position = 0;
        while position < end {
            budget.consume(0).map_err(CopyError::Budget)?;

            // This fails if the file was truncated, is on another file system, or has copy-on-write disabled.
            let length = (end - position).min(CLONE_CHUNK_BYTES);
            if reflink::clone_range(file, position, &self.file, offset + position, length).is_err() {
                break;
            }
            position += length;
        }

        Ok(position)
    }

    /// Rewrites the parts of an earlier copy that differ from the file, starting at `position`.
    fn update(
        &self,
        file: &File,
        EntryLocation { offset, size }: EntryLocation,
        mut position: u64,
        budget: &mut Budget,
    ) -> Result<(), CopyError> {
        let mut new = vec![0; compare_length(size)];
        let mut old = vec![0; compare_length(size)];
        while position < size {
            let read = file.read_at(&mut new[..compare_length(size - position)], position)?;
            // The file was truncated, so its writer is not paused yet and a later capture will copy it.
            if read == 0 {
                break;
            }
            self.file.read_exact_at(&mut old[..read], offset + position)?;
            let differs = new[..read] != old[..read];
            budget.consume(if differs { read as u64 } else { 0 }).map_err(CopyError::Budget)?;
            if differs {
                self.file.write_all_at(&new[..read], offset + position)?;
            }
            position += read as u64;
        }

        Ok(())
    }

    /// Copies a file to an unused location, starting at `position`, and preserves its holes.
    fn copy(
        &self,
        mut file: &File,
        EntryLocation { offset, size }: EntryLocation,
        mut position: u64,
        budget: &mut Budget,
    ) -> Result<(), CopyError> {
        let mut copies = &*self.file;
        while position < size {
            let data_start = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
                Ok(data_start) => data_start,
                // The rest of the file is a hole.
                Err(Errno::NXIO) => break,
                Err(error) => return Err(CopyError::Io(error.into())),
            };

            let data_end = match rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(data_start)) {
                Ok(data_end) => data_end,
                // The file was truncated, so its writer is not paused yet and a later capture will copy it.
                Err(Errno::NXIO) => break,
                Err(error) => return Err(CopyError::Io(error.into())),
            };

            let length = data_end.min(size).saturating_sub(data_start).min(CHUNK_BYTES);
            budget.consume(length).map_err(CopyError::Budget)?;
            file.seek(io::SeekFrom::Start(data_start))?;
            copies.seek(io::SeekFrom::Start(offset + data_start))?;
            io::copy(&mut file.take(length), &mut copies)?;
            position = data_start + length.max(1);
        }

        Ok(())
    }
}

/// Whether the first `size` bytes of the file have no hole.
fn is_dense(file: &File, size: u64) -> bool {
    rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(0)).map_or(true, |hole| hole >= size)
}

/// The number of bytes to compare next.
fn compare_length(remaining: u64) -> usize {
    usize::try_from(remaining).unwrap_or(usize::MAX).min(COMPARE_BYTES)
}

/// The reason that the copy of a file was not completed.
enum CopyError {
    Budget(CaptureError),
    Io(io::Error),
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> CopyError {
        CopyError::Io(error)
    }
}

impl ReadSource for VolumeCapture {
    type Open = UnopenedFile;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(Some(self.size))
    }

    /// The entries can be taken only once.
    fn entries(&self) -> Entries {
        let entries = std::mem::take(&mut *self.entries.lock());
        Entries { entries: entries.into_iter(), copies: self.copies.clone(), read_summary: self.read_summary.clone() }
    }
}

pub struct Entries {
    entries: std::vec::IntoIter<Entry>,
    copies: Arc<File>,
    read_summary: Arc<ReadSummary>,
}

impl Iterator for Entries {
    type Item = RusticResult<ReadSourceEntry<UnopenedFile>>;

    fn next(&mut self) -> Option<Self::Item> {
        let Entry { path, node, copy } = self.entries.next()?;
        let copy = copy.map(|location| FileCopy { copies: self.copies.clone(), location });
        let open = UnopenedFile { path: path.clone(), copy, read_summary: self.read_summary.clone() };
        Some(Ok(ReadSourceEntry { path, node, open: Some(open) }))
    }
}

/// A file that the repository does not have yet.
#[derive(Debug)]
pub struct UnopenedFile {
    path: PathBuf,
    copy: Option<FileCopy>,
    read_summary: Arc<ReadSummary>,
}

impl ReadSourceOpen for UnopenedFile {
    type Reader = FileReader;

    fn open(self) -> RusticResult<FileReader> {
        let UnopenedFile { path, copy, read_summary } = self;
        match copy {
            Some(copy) => Ok(FileReader { copy, read_summary }),
            // The file cannot be read from the volume instead, because its content is from a different point in time.
            None => {
                let text = format!("{} was not copied", path.display());
                read_summary.record_error(text.clone());
                Err(RusticError::new(ErrorKind::InputOutput, text))
            }
        }
    }
}

/// A part of the file with the copies.
#[derive(Debug)]
struct FileCopy {
    copies: Arc<File>,
    location: EntryLocation,
}

#[derive(Debug)]
pub struct FileReader {
    copy: FileCopy,
    read_summary: Arc<ReadSummary>,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let FileCopy { copies, location } = &mut self.copy;
        let length = usize::try_from(location.size).unwrap_or(usize::MAX).min(buffer.len());
        match copies.read_at(&mut buffer[..length], location.offset) {
            Ok(read) => {
                location.offset += read as u64;
                location.size -= read as u64;
                Ok(read)
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::Interrupted {
                    self.read_summary.record_error(format!("cannot read the copy of the changed files: {error}"));
                }
                Err(error)
            }
        }
    }
}
