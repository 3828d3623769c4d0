//! Writes the stream of a tree that is not on a file system, such as a backup. The stream is meant for
//! [`extract`](super::extract), so it has no owners and no extended attributes.

use std::io::{self, Write};

use super::format::{Attributes, BLOCK_LENGTH, Frame, Name, checksum};

/// The caller describes the tree depth-first, and ends it by leaving the root.
#[derive(Debug)]
pub struct TreeEncoder<W> {
    writer: W,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct EntryAttributes {
    pub permissions: u32,
    /// Seconds and nanoseconds.
    pub mtime: (i64, i64),
}

/// Divides the content of one file into blocks.
#[derive(Debug)]
pub struct FileEncoder<'a, W> {
    writer: &'a mut W,
    block: Vec<u8>,
    block_index: u64,
}

impl<W: Write> TreeEncoder<W> {
    pub fn new(writer: W) -> TreeEncoder<W> {
        TreeEncoder { writer }
    }

    pub fn enter_directory(&mut self, name: Name) -> io::Result<()> {
        Frame::Enter { name }.write(&mut self.writer)
    }

    pub fn leave_directory(&mut self, attributes: EntryAttributes) -> io::Result<()> {
        Frame::Leave { attributes: attributes.into() }.write(&mut self.writer)
    }

    pub fn start_file(&mut self, name: Name, size: u64) -> io::Result<FileEncoder<'_, W>> {
        Frame::File { name, size, is_new: true, is_sparse: true }.write(&mut self.writer)?;
        Ok(FileEncoder { writer: &mut self.writer, block: Vec::new(), block_index: 0 })
    }

    /// `path` is that of an earlier file, relative to the root.
    pub fn add_hard_link(&mut self, name: Name, path: Vec<Name>) -> io::Result<()> {
        Frame::HardLink { name, path }.write(&mut self.writer)
    }

    pub fn add_symlink(&mut self, name: Name, target: Vec<u8>, attributes: EntryAttributes) -> io::Result<()> {
        Frame::Symlink { name, target, attributes: attributes.into() }.write(&mut self.writer)
    }

    /// Names a device, FIFO or socket, so that the receiver can report that it was skipped.
    pub fn add_special_file(&mut self, name: Name) -> io::Result<()> {
        Frame::Special { name, device: 0, attributes: EntryAttributes::default().into() }.write(&mut self.writer)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

impl From<EntryAttributes> for Attributes {
    fn from(attributes: EntryAttributes) -> Attributes {
        Attributes { mode: attributes.permissions, uid: 0, gid: 0, mtime: attributes.mtime, xattrs: Vec::new() }
    }
}

impl<W: Write> FileEncoder<'_, W> {
    pub fn finish(mut self, attributes: EntryAttributes) -> io::Result<()> {
        self.send_block()?;
        Frame::End { attributes: attributes.into() }.write(&mut *self.writer)
    }

    /// A block of zeros is omitted, and becomes a hole.
    fn send_block(&mut self) -> io::Result<()> {
        if self.block.iter().any(|byte| *byte != 0) {
            let frame = Frame::Block { index: self.block_index, checksum: checksum(&self.block), has_content: true };
            frame.write(&mut *self.writer)?;
            self.writer.write_all(&self.block)?;
        }

        self.block.clear();
        self.block_index += 1;
        Ok(())
    }
}

impl<W: Write> Write for FileEncoder<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK_LENGTH as usize {
            self.send_block()?;
        }

        let length = bytes.len().min(BLOCK_LENGTH as usize - self.block.len());
        self.block.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
