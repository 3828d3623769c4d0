//! Makes a directory equal to the tree that a pass describes.
//!
//! Every block is read back and compared with the sender's checksum, also the blocks of a changed file that were not sent
//! again. Owners, modes and extended attributes are read back too. A pass succeeds only when its result is on disk.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{AtFlags, FallocateFlags, FileType, Mode};
use rustix::io::Errno;

use super::format::{Attributes, BLOCK_LENGTH, DEPTH_MAX, Frame, Name, block_range, checksum, malformed};
use super::inode::{Inode, with_path};

/// The smallest hole that is preserved.
const PAGE_LENGTH: usize = 4096;

/// The state of one pass on the receiving side.
struct Pass<'a, R> {
    reader: &'a mut R,
    root: &'a Inode,
    path: Vec<Name>,
    buffer: Vec<u8>,
}

pub fn receive_pass(directory: &Path, reader: &mut impl Read) -> io::Result<()> {
    let root = Inode::root(directory)?;
    // The handle is opened before the first write, because `syncfs` reports only the write errors that occur after that.
    let sync_handle = File::open(root.path())?;

    let mut pass = Pass { reader, root: &root, path: Vec::new(), buffer: vec![0; BLOCK_LENGTH as usize] };
    pass.receive_directory(&root).map_err(|error| with_path(&pass.path, &error))?;
    Ok(rustix::fs::syncfs(sync_handle)?)
}

impl<R: Read> Pass<'_, R> {
    /// After an error, `path` names the entry that caused it.
    fn receive_directory(&mut self, directory: &Inode) -> io::Result<()> {
        if self.path.len() > DEPTH_MAX {
            return Err(malformed("directories are nested too deeply"));
        }

        let mut received_names: Vec<Name> = Vec::new();
        loop {
            let frame = Frame::read(self.reader)?;
            let name = match &frame {
                Frame::Leave { attributes } => {
                    for name in directory.names()?.iter().filter(|name| received_names.binary_search(name).is_err()) {
                        remove(directory, name)?;
                    }
                    return directory.set_attributes(attributes);
                }
                Frame::Enter { name }
                | Frame::Unchanged { name, .. }
                | Frame::File { name, .. }
                | Frame::HardLink { name, .. }
                | Frame::Symlink { name, .. }
                | Frame::Special { name, .. } => name,
                Frame::Block { .. } | Frame::End { .. } => return Err(malformed("content is outside of a file")),
            };

            if received_names.last().is_some_and(|last| last >= name) {
                return Err(malformed("entries are not sorted"));
            }

            self.path.push(name.clone());
            self.receive_entry(directory, name, &frame)?;
            received_names.extend(self.path.pop());
        }
    }

    fn receive_entry(&mut self, directory: &Inode, name: &[u8], frame: &Frame) -> io::Result<()> {
        let existing = directory.child(name)?;
        let path = directory.path_of(name)?;

        match frame {
            Frame::Enter { .. } => {
                let entry = match existing.filter(|entry| entry.metadata.is_dir()) {
                    Some(entry) => entry,
                    None => replace(directory, name, || DirBuilder::new().mode(0o700).create(&path))?,
                };
                self.receive_directory(&entry)
            }
            Frame::Unchanged { size, .. } => {
                let is_intact = existing.is_some_and(|entry| entry.metadata.is_file() && entry.metadata.len() == *size);
                if is_intact { Ok(()) } else { Err(verification_error()) }
            }
            Frame::File { size, is_new, is_sparse, .. } => {
                let entry = match is_new {
                    true => replace(directory, name, || create_empty_file(&path))?,
                    false => existing.filter(|entry| entry.metadata.is_file()).ok_or_else(verification_error)?,
                };
                let attributes = self.receive_content(&entry, *size, *is_sparse)?;
                entry.set_attributes(&attributes)
            }
            Frame::HardLink { path: target_path, .. } => {
                let (target_name, parents) =
                    target_path.split_last().ok_or_else(|| malformed("a link has no target"))?;
                let mut parent = None;
                for name in parents {
                    parent = Some(parent.as_ref().unwrap_or(self.root).child(name)?.ok_or_else(verification_error)?);
                }
                let parent = parent.as_ref().unwrap_or(self.root);
                let target = parent.child(target_name)?.ok_or_else(verification_error)?;

                if existing.is_some_and(|entry| entry.metadata.ino() == target.metadata.ino()) {
                    return Ok(());
                }
                replace(directory, name, || {
                    Ok(rustix::fs::linkat(parent, &target_name[..], directory, name, AtFlags::empty())?)
                })
                .map(drop)
            }
            // A symbolic link is always recreated, because the existing one may be a hard link that the source no
            // longer has.
            Frame::Symlink { target, attributes, .. } => {
                replace(directory, name, || Ok(rustix::fs::symlinkat(&target[..], directory, name)?))?
                    .set_attributes(attributes)
            }
            Frame::Special { device, attributes, .. } => {
                let kind = FileType::from_raw_mode(attributes.mode);
                replace(directory, name, || Ok(rustix::fs::mknodat(directory, name, kind, Mode::RUSR, *device)?))?
                    .set_attributes(attributes)
            }
            Frame::Leave { .. } | Frame::Block { .. } | Frame::End { .. } => Err(malformed("a frame is not an entry")),
        }
    }

    /// Stores and verifies the blocks of a file, and returns its attributes.
    fn receive_content(&mut self, entry: &Inode, size: u64, is_sparse: bool) -> io::Result<Attributes> {
        let file = File::options().read(true).write(true).open(entry.path())?;
        // Beyond this offset the file is a hole already.
        let old_size = entry.metadata.len().min(size);
        file.set_len(size)?;

        let mut written_until = 0;
        loop {
            let (index, expected, has_content) = match Frame::read(self.reader)? {
                Frame::Block { index, checksum, has_content } => (index, checksum, has_content),
                Frame::End { attributes } => return punch_hole(&file, written_until, old_size).map(|()| attributes),
                _ => return Err(malformed("a file is incomplete")),
            };

            let range = block_range(index, size).filter(|(offset, _)| *offset >= written_until);
            let (offset, length) = range.ok_or_else(|| malformed("a block is out of range"))?;
            punch_hole(&file, written_until, offset.min(old_size))?;
            written_until = offset + length as u64;

            let block = &mut self.buffer[..length];
            if has_content {
                self.reader.read_exact(block)?;
                if is_sparse {
                    punch_hole(&file, offset, written_until.min(old_size))?;
                    write_sparse(&file, block, offset)?;
                } else {
                    file.write_all_at(block, offset)?;
                }
            }

            file.read_exact_at(block, offset)?;
            if checksum(block) != expected {
                return Err(verification_error());
            }
        }
    }
}

fn verification_error() -> io::Error {
    io::Error::other("verification failed: the copy differs from the original")
}

fn replace(directory: &Inode, name: &[u8], create: impl FnOnce() -> io::Result<()>) -> io::Result<Inode> {
    remove(directory, name)?;
    create()?;
    directory.child(name)?.ok_or_else(verification_error)
}

pub fn remove(directory: &Inode, name: &[u8]) -> io::Result<()> {
    let path = directory.path_of(name)?;
    match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir_all(&path),
        removed => removed,
    }
}

/// Writes only the pages that are not zero, into a hole.
fn write_sparse(file: &File, block: &[u8], offset: u64) -> io::Result<()> {
    const ZEROS: [u8; PAGE_LENGTH] = [0; PAGE_LENGTH];
    let pages = block.chunks(PAGE_LENGTH).zip((offset..).step_by(PAGE_LENGTH));
    pages
        .filter(|(page, _)| **page != ZEROS[..page.len()])
        .try_for_each(|(page, position)| file.write_all_at(page, position))
}

/// Zeroes the range from `start` to `end`, which may be empty.
fn punch_hole(file: &File, start: u64, end: u64) -> io::Result<()> {
    if start >= end {
        return Ok(());
    }
    match rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, end - start) {
        Err(Errno::NOTSUP) => {
            let zeros = vec![0; BLOCK_LENGTH as usize];
            let mut offsets = (start..end).step_by(zeros.len());
            offsets.try_for_each(|position| {
                file.write_all_at(&zeros[..(end - position).min(BLOCK_LENGTH) as usize], position)
            })
        }
        result => Ok(result?),
    }
}

fn create_empty_file(path: &Path) -> io::Result<()> {
    File::options().write(true).create_new(true).mode(0o600).open(path).map(drop)
}
