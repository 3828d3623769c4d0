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
use super::inode::{Inode, located};

/// The smallest hole that is preserved.
const PAGE_LENGTH: usize = 4096;

struct Pass<'a, R> {
    from: &'a mut R,
    root: &'a Inode,
    path: Vec<Name>,
    buffer: Vec<u8>,
}

pub fn receive_pass(directory: &Path, from: &mut impl Read) -> io::Result<()> {
    let root = Inode::root(directory)?;
    // Opened before the first write, because `syncfs` reports only the write errors that occur after that.
    let synced = File::open(root.path())?;
    let mut pass = Pass { from, root: &root, path: Vec::new(), buffer: vec![0; BLOCK_LENGTH as usize] };
    pass.directory(&root).map_err(|error| located(&pass.path, &error))?;
    Ok(rustix::fs::syncfs(synced)?)
}

impl<R: Read> Pass<'_, R> {
    /// After an error, `path` names the entry that caused it.
    fn directory(&mut self, directory: &Inode) -> io::Result<()> {
        if self.path.len() > DEPTH_MAX {
            return Err(malformed("directories are nested too deeply"));
        }
        let mut named: Vec<Name> = Vec::new();
        loop {
            let frame = Frame::read(self.from)?;
            let name = match &frame {
                Frame::Leave { attributes } => {
                    for name in directory.names()?.iter().filter(|name| named.binary_search(name).is_err()) {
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
            if named.last().is_some_and(|last| last >= name) {
                return Err(malformed("entries are not sorted"));
            }
            self.path.push(name.clone());
            self.entry(directory, name, &frame)?;
            named.extend(self.path.pop());
        }
    }

    fn entry(&mut self, directory: &Inode, name: &[u8], frame: &Frame) -> io::Result<()> {
        let present = directory.child(name)?;
        let path = directory.path_of(name)?;
        match frame {
            Frame::Enter { .. } => {
                let entry = match present.filter(|entry| entry.metadata.is_dir()) {
                    Some(entry) => entry,
                    None => replace(directory, name, || DirBuilder::new().mode(0o700).create(&path))?,
                };
                self.directory(&entry)
            }
            Frame::Unchanged { size, .. } => {
                let is_intact = present.is_some_and(|entry| entry.metadata.is_file() && entry.metadata.len() == *size);
                if is_intact { Ok(()) } else { Err(differs()) }
            }
            Frame::File { size, is_new, is_sparse, .. } => {
                let create = || File::options().write(true).create_new(true).mode(0o600).open(&path).map(drop);
                let entry = match is_new {
                    true => replace(directory, name, create)?,
                    false => present.filter(|entry| entry.metadata.is_file()).ok_or_else(differs)?,
                };
                let attributes = self.content(&entry, *size, *is_sparse)?;
                entry.set_attributes(&attributes)
            }
            Frame::HardLink { path: first, .. } => {
                let (first_name, parents) = first.split_last().ok_or_else(|| malformed("a link has no target"))?;
                let mut parent = None;
                for name in parents {
                    parent = Some(parent.as_ref().unwrap_or(self.root).child(name)?.ok_or_else(differs)?);
                }
                let parent = parent.as_ref().unwrap_or(self.root);
                let first = parent.child(first_name)?.ok_or_else(differs)?;
                if present.is_some_and(|entry| entry.metadata.ino() == first.metadata.ino()) {
                    return Ok(());
                }
                let link = || Ok(rustix::fs::linkat(parent, &first_name[..], directory, name, AtFlags::empty())?);
                replace(directory, name, link).map(drop)
            }
            // Always created again: the present one may be a hard link that the source no longer has.
            Frame::Symlink { target, attributes, .. } => {
                let create = || Ok(rustix::fs::symlinkat(&target[..], directory, name)?);
                replace(directory, name, create)?.set_attributes(attributes)
            }
            Frame::Special { device, attributes, .. } => {
                let kind = FileType::from_raw_mode(attributes.mode);
                let create = || Ok(rustix::fs::mknodat(directory, name, kind, Mode::RUSR, *device)?);
                replace(directory, name, create)?.set_attributes(attributes)
            }
            Frame::Leave { .. } | Frame::Block { .. } | Frame::End { .. } => Err(malformed("a frame is not an entry")),
        }
    }

    /// Stores and verifies the blocks of a file, and returns its attributes.
    fn content(&mut self, entry: &Inode, size: u64, is_sparse: bool) -> io::Result<Attributes> {
        let file = File::options().read(true).write(true).open(entry.path())?;
        // Beyond this offset the file is a hole already.
        let old_size = entry.metadata.len().min(size);
        file.set_len(size)?;
        let mut done = 0;
        loop {
            let (index, expected, has_content) = match Frame::read(self.from)? {
                Frame::Block { index, checksum, has_content } => (index, checksum, has_content),
                Frame::End { attributes } => return punch_hole(&file, done, old_size).map(|()| attributes),
                _ => return Err(malformed("a file is incomplete")),
            };
            let range = block_range(index, size).filter(|(offset, _)| *offset >= done);
            let (offset, length) = range.ok_or_else(|| malformed("a block is out of range"))?;
            punch_hole(&file, done, offset.min(old_size))?;
            done = offset + length as u64;
            let block = &mut self.buffer[..length];
            if has_content {
                self.from.read_exact(block)?;
                if is_sparse {
                    punch_hole(&file, offset, done.min(old_size))?;
                    write_sparse(&file, block, offset)?;
                } else {
                    file.write_all_at(block, offset)?;
                }
            }
            file.read_exact_at(block, offset)?;
            if checksum(block) != expected {
                return Err(differs());
            }
        }
    }
}

fn differs() -> io::Error {
    io::Error::other("verification failed: the copy differs from the original")
}

fn replace(directory: &Inode, name: &[u8], create: impl FnOnce() -> io::Result<()>) -> io::Result<Inode> {
    remove(directory, name)?;
    create()?;
    directory.child(name)?.ok_or_else(differs)
}

fn remove(directory: &Inode, name: &[u8]) -> io::Result<()> {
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
    pages.filter(|(page, _)| **page != ZEROS[..page.len()]).try_for_each(|(page, at)| file.write_all_at(page, at))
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
            offsets.try_for_each(|at| file.write_all_at(&zeros[..(end - at).min(BLOCK_LENGTH) as usize], at))
        }
        punched => Ok(punched?),
    }
}
