//! The records that a merge leaves in a volume. Containers can change them, which affects only their own files.

#![expect(clippy::disallowed_types, reason = "a directory can have hundreds of thousands of entries")]

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::collections::SortedSet;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::directory::digest::{DIGEST_ATTRIBUTE, SEED_ATTRIBUTE};
use crate::directory::format::Checksum;
use crate::directory::inode::Inode;

/// On each merged directory: its [`MergedEntries`].
const ENTRIES_ATTRIBUTE: &str = "user.orca.entries";
/// On the directory that is merged into: the last version, or an empty value if the next merge may not be skipped.
const VERSION_ATTRIBUTE: &str = "user.orca.version";
/// ext4 stores all attributes of an inode in 4 KiB.
const ATTRIBUTE_BYTES_MAX: usize = 3072;
const PREFIX_BYTES: usize = 6;

/// The entries of a directory in the last merged version, by the start of their digests. If one is missing from the
/// volume, a container has deleted it. Entries beyond the size limit are omitted, and so are created again.
#[derive(Debug, Default)]
pub struct MergedEntries(BTreeSet<Vec<u8>>);

impl MergedEntries {
    pub fn from_digests<'a>(digests: impl Iterator<Item = &'a Checksum>) -> MergedEntries {
        let prefixes = digests.map(|digest| digest[..PREFIX_BYTES].to_vec());
        MergedEntries(prefixes.take(ATTRIBUTE_BYTES_MAX / PREFIX_BYTES).collect())
    }

    /// Returns `None` for a directory that no version has had.
    pub fn read(directory: &Inode) -> io::Result<Option<MergedEntries>> {
        let value = read_attribute(directory, ENTRIES_ATTRIBUTE)?;
        Ok(value.map(|value| MergedEntries(value.chunks(PREFIX_BYTES).map(<[u8]>::to_vec).collect())))
    }

    pub fn write(&self, directory: &Inode) -> io::Result<()> {
        let value: Vec<u8> = self.0.iter().flatten().copied().collect();
        match write_attribute(directory, ENTRIES_ATTRIBUTE, &value) {
            // The directory has other large attributes.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                write_attribute(directory, ENTRIES_ATTRIBUTE, &[])
            }
            written => written,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, digest: &Checksum) -> bool {
        self.0.contains(&digest[..PREFIX_BYTES])
    }
}

pub fn version_key(version: &str, keep: &SortedSet<String>) -> Vec<u8> {
    let mut context = Context::new(&SHA256);
    for text in std::iter::once(version).chain(keep.iter().map(String::as_str)) {
        context.update(text.as_bytes());
        context.update(b"\0");
    }
    context.finish().as_ref().to_vec()
}

pub fn read_version(directory: &Inode) -> io::Result<Option<Vec<u8>>> {
    read_attribute(directory, VERSION_ATTRIBUTE)
}

pub fn write_version(directory: &Inode, key: &[u8]) -> io::Result<()> {
    write_attribute(directory, VERSION_ATTRIBUTE, key)
}

/// Whether it is worth reading an entry to compare its digest.
pub fn may_have_digest(entry: &Inode) -> io::Result<bool> {
    Ok(entry.metadata.is_symlink() || entry.metadata.is_file() && read_attribute(entry, DIGEST_ATTRIBUTE)?.is_some())
}

/// Whether a file or link was merged with this digest.
pub fn has_digest(entry: &Inode, digest: &Checksum) -> io::Result<bool> {
    if entry.metadata.is_symlink() {
        return Ok(entry.metadata.mtime() == link_time(digest));
    }
    Ok(read_attribute(entry, DIGEST_ATTRIBUTE)?.is_some_and(|stored| stored == digest))
}

/// Whether a file or link was merged with this digest, or was uploaded with it and has not been merged since.
pub fn was_deployed_with(entry: &Inode, digest: &Checksum) -> io::Result<bool> {
    if may_have_digest(entry)? {
        return has_digest(entry, digest);
    }
    Ok(read_attribute(entry, SEED_ATTRIBUTE)?.is_some_and(|stored| stored == digest))
}

pub fn write_digest(entry: &Inode, digest: &Checksum) -> io::Result<()> {
    if entry.metadata.is_symlink() {
        return entry.set_modification_time((link_time(digest), 0));
    }
    write_attribute(entry, DIGEST_ATTRIBUTE, digest)
}

/// A symbolic link cannot have user attributes, so its modification time holds 30 bits of its digest.
fn link_time(digest: &Checksum) -> i64 {
    i64::from(u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) >> 2)
}

fn read_attribute(entry: &Inode, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
    match rustix::fs::getxattr(entry.path(), name, &mut value[..]) {
        Ok(length) => Ok(Some(value[..length].to_vec())),
        // A longer value was not written by a merge.
        Err(Errno::NODATA | Errno::RANGE) => Ok(None),
        Err(Errno::NOTSUP) => Err(io::Error::other("the file system of the volume has no extended attributes")),
        Err(error) => Err(error.into()),
    }
}

/// An equal value is not written, because backups read every file whose change time is new.
fn write_attribute(entry: &Inode, name: &str, value: &[u8]) -> io::Result<()> {
    if read_attribute(entry, name)?.is_some_and(|stored| stored == value) {
        return Ok(());
    }
    Ok(rustix::fs::setxattr(entry.path(), name, value, XattrFlags::empty())?)
}
