//! The digests by which a merge recognizes the files that a client uploaded or an earlier merge left.

use std::fs::File;
use std::io::{self, Read as _};

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::collections::StableSort as _;

use super::format::{Attributes, Checksum, Name};
use super::inode::Inode;

/// On a file: the digest with which it was merged.
pub const DIGEST_ATTRIBUTE: &str = "user.orca.digest";
/// On a file: the digest with which it was uploaded to a new volume.
pub const SEED_ATTRIBUTE: &str = "user.orca.seed";
const READ_BYTES: usize = 64 << 10;

/// Adds the digest of a file to the attributes with which it is uploaded to this path of a new volume. Digests from the
/// volume that it may have been copied from are removed.
pub fn add_seed_digest(file: &Inode, path: &[Name], attributes: &mut Attributes) -> io::Result<()> {
    let xattrs = &mut attributes.xattrs;
    xattrs.retain(|(name, _)| name != SEED_ATTRIBUTE.as_bytes() && name != DIGEST_ATTRIBUTE.as_bytes());
    xattrs.extend(digest_entry(file, path)?.map(|digest| (SEED_ATTRIBUTE.as_bytes().to_vec(), digest.to_vec())));
    xattrs.stable_sort();
    Ok(())
}

/// The digest of a file or a symbolic link at this path, or `None` for any other entry.
pub fn digest_entry(entry: &Inode, path: &[Name]) -> io::Result<Option<Checksum>> {
    if entry.metadata.is_symlink() {
        let mut context = start_digest(b'l', path);
        context.update(&entry.link_target()?);
        return Ok(Some(finish_digest(context)));
    }
    if !entry.metadata.is_file() {
        return Ok(None);
    }

    let mut context = start_digest(b'f', path);
    add_content(&mut context, entry)?;
    Ok(Some(finish_digest(context)))
}

pub fn add_content(context: &mut Context, entry: &Inode) -> io::Result<()> {
    let mut file = File::open(entry.path())?;
    let mut buffer = vec![0; READ_BYTES];
    while let length @ 1.. = file.read(&mut buffer)? {
        context.update(&buffer[..length]);
    }
    Ok(())
}

pub fn start_digest(file_type: u8, path: &[Name]) -> Context {
    let mut context = Context::new(&SHA256);
    context.update(&path.join(&b'/'));
    context.update(&[0, file_type]);
    context
}

pub fn finish_digest(context: Context) -> Checksum {
    *context.finish().as_ref().first_chunk().expect("a checksum is shorter than a SHA-256 digest")
}
