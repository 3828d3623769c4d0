//! Keeps disk space allocated for the store, so that the commands that free space still work when a service has filled
//! the disk.
//!
//! The space belongs to the store's file, and lies in its holes and beyond its end. A separate file would have to be
//! deleted first, and the service could then take its space too.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// The space beyond the end of the file.
const RESERVE_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(super) struct Reserve {
    file: File,
    /// The length of the file when its reserve was last complete.
    complete_at: Option<u64>,
}

impl Reserve {
    pub fn open(path: &Path) -> io::Result<Reserve> {
        let mut reserve = Reserve { file: OpenOptions::new().write(true).open(path)?, complete_at: None };
        reserve.restore();
        Ok(reserve)
    }

    /// Allocates what is missing. After a failure, the store works while the disk has space, and the next call tries again.
    pub fn restore(&mut self) {
        let Ok(length) = self.file.metadata().map(|metadata| metadata.len()) else { return };
        if self.complete_at != Some(length) {
            let result = fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, length + RESERVE_BYTES);
            self.complete_at = matches!(result, Ok(()) | Err(Errno::OPNOTSUPP)).then_some(length);
        }
    }
}
