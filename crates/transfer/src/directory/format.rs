//! The byte stream between the sender and the receiver of a directory tree.
//!
//! A frame is a 32-bit big-endian length and a postcard-encoded [`Frame`]. The content of a block follows its frame
//! unencoded. A pass lists the whole tree depth-first and ends with the [`Frame::Leave`] of the root.

use std::io::{self, Read, Write};

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The unit in which files are compared. The sender keeps 24 bytes for each: 96 MiB for a terabyte.
pub const BLOCK_LENGTH: u64 = 256 * 1024;
/// Limits the extended attributes of one file, each of which has at most 64 KiB.
const FRAME_LENGTH_MAX: usize = 16 * 1024 * 1024;
/// Each level holds two file descriptors, and a process may be limited to 1024.
pub const DEPTH_MAX: usize = 256;

/// A file name, which need not be UTF-8.
pub type Name = Vec<u8>;
/// The first half of a SHA-256 digest.
pub type Checksum = [u8; 16];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Frame {
    /// The following frames describe the entries of this directory, up to its [`Frame::Leave`].
    Enter {
        name: Name,
    },
    /// Entries of the directory that this pass did not name are deleted.
    Leave {
        attributes: Attributes,
    },
    /// A regular file that has not changed since the previous pass.
    Unchanged {
        name: Name,
        size: u64,
    },
    /// A regular file. Its blocks follow in ascending order, up to [`Frame::End`]; blocks that are left out are holes.
    File {
        name: Name,
        size: u64,
        is_new: bool,
        is_sparse: bool,
    },
    /// With `has_content`, the bytes follow. Otherwise the receiver has them from the previous pass.
    Block {
        index: u64,
        checksum: Checksum,
        has_content: bool,
    },
    End {
        attributes: Attributes,
    },
    /// Another name of an entry earlier in this pass, whose path is relative to the root.
    HardLink {
        name: Name,
        path: Vec<Name>,
    },
    Symlink {
        name: Name,
        target: Vec<u8>,
        attributes: Attributes,
    },
    /// A device, FIFO or socket; the mode has the type.
    Special {
        name: Name,
        device: u64,
        attributes: Attributes,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// Including the file type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds and nanoseconds.
    pub mtime: (i64, i64),
    /// Sorted by name. POSIX ACLs and file capabilities are among them.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Frame {
    pub fn write(&self, writer: &mut impl Write) -> io::Result<()> {
        let bytes = postcard::to_allocvec(self).map_err(io::Error::other)?;
        if bytes.len() > FRAME_LENGTH_MAX {
            return Err(io::Error::other("its extended attributes are too large"));
        }

        writer.write_all(&(bytes.len() as u32).to_be_bytes())?;
        writer.write_all(&bytes)
    }

    pub fn read(reader: &mut impl Read) -> io::Result<Frame> {
        let mut length = [0; 4];
        reader.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_LENGTH_MAX {
            return Err(malformed("a frame is too long"));
        }

        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(|_| malformed("a frame cannot be decoded"))
    }
}

pub fn checksum(bytes: &[u8]) -> Checksum {
    let mut checksum = Checksum::default();
    checksum.copy_from_slice(&digest(&SHA256, bytes).as_ref()[..size_of::<Checksum>()]);
    checksum
}

/// The offset and length of a block; `None` if it is beyond the end of the file.
pub fn block_range(index: u64, size: u64) -> Option<(u64, usize)> {
    let offset = index.checked_mul(BLOCK_LENGTH).filter(|offset| *offset < size)?;
    Some((offset, (size - offset).min(BLOCK_LENGTH) as usize))
}

pub fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the stream from the other node is invalid: {reason}"))
}
