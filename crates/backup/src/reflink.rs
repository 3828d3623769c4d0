//! Reflinks: on XFS, Btrfs and some other file systems, a copy can share the blocks of its source. It takes no disk space
//! until the source changes, and the time depends on the number of extents and not on their size.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Opcode, Setter, opcode};

/// `FICLONE` for a part of a file. See ioctl_ficlonerange(2).
const FICLONERANGE: Opcode = opcode::write::<FileCloneRange>(0x94, 13);

/// The kernel's `struct file_clone_range`.
#[repr(C)]
struct FileCloneRange {
    source_fd: i64,
    source_offset: u64,
    length: u64,
    destination_offset: u64,
}

/// Creates an unnamed file that can share blocks with the files in `directory`, if its file system has reflinks. The
/// directory itself does not change.
pub fn create_destination(directory: &Path) -> Option<File> {
    let destination = create_unnamed(directory)?;
    rustix::fs::ioctl_ficlone(&destination, create_unnamed(directory)?).ok()?;
    Some(destination)
}

fn create_unnamed(directory: &Path) -> Option<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR).ok().map(File::from)
}

/// Replaces a part of `destination` with a part of `source`. Both offsets and the length must be multiples of the file
/// system's block size, and the length must not be zero.
pub fn clone_range(
    source: &File,
    source_offset: u64,
    destination: &File,
    destination_offset: u64,
    length: u64,
) -> io::Result<()> {
    let range = FileCloneRange { source_fd: source.as_raw_fd().into(), source_offset, length, destination_offset };
    // SAFETY: the opcode takes a pointer to a `file_clone_range`, whose layout `FileCloneRange` has, and only reads it.
    unsafe { rustix::ioctl::ioctl(destination, Setter::<FICLONERANGE, FileCloneRange>::new(range)) }?;
    Ok(())
}
