//! Removes the effect of the umask from the permissions in a manifest, so that all clones of a project build one image.
//!
//! As in Git, an entry has the mode 755 if its owner may execute it, and otherwise 644. The exceptions are entries that
//! are private or writable by everyone while others are not: only `chmod` explains that, and programs depend on it.

use orca_model::image::build::{Entry, Manifest};

use crate::context::RESERVED_DIRECTORY;
use crate::nixpacks;

/// The umask with which most systems create files.
const UMASK_DEFAULT: u32 = 0o022;
const UMASK_PRIVATE: u32 = 0o077;
const UMASK_NONE: u32 = 0o000;
/// The umasks that systems use.
pub const UMASKS: [u32; 6] = [UMASK_DEFAULT, 0o002, 0o027, 0o007, UMASK_PRIVATE, UMASK_NONE];

/// The manifest from which an image is built.
pub fn normalize(manifest: &Manifest) -> Manifest {
    apply_umask(manifest, UMASK_DEFAULT)
}

/// The manifest that the same files have if they are created with this umask.
pub fn apply_umask(manifest: &Manifest, umask: u32) -> Manifest {
    let mut manifest = manifest.clone();
    let stored = manifest.entries.iter_mut().filter(|(path, _)| !is_generated(path));
    let modes: Vec<&mut u32> = stored.filter_map(|(_, entry)| entry_mode(entry)).collect();
    let is_uniform = modes.windows(2).all(|pair| unusual_umask(*pair[0]) == unusual_umask(*pair[1]));

    for mode in modes {
        let permitted = if *mode & 0o100 == 0 { 0o666 } else { 0o777 };
        *mode = permitted & !unusual_umask(*mode).filter(|_| !is_uniform).unwrap_or(umask);
    }
    manifest
}

/// Whether Orca added this entry, with a fixed mode.
fn is_generated(path: &str) -> bool {
    path.split('/').next().is_some_and(|name| name == RESERVED_DIRECTORY || name == nixpacks::DIRECTORY)
}

fn entry_mode(entry: &mut Entry) -> Option<&mut u32> {
    match entry {
        Entry::Directory { mode } | Entry::File { mode, .. } => Some(mode),
        Entry::Link { .. } => None,
    }
}

/// The umask that corresponds to a mode that is private or writable by everyone.
fn unusual_umask(mode: u32) -> Option<u32> {
    if mode & UMASK_PRIVATE == 0 { Some(UMASK_PRIVATE) } else { (mode & 0o002 != 0).then_some(UMASK_NONE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(mode: u32) -> Entry {
        Entry::File { mode, size: 0, sha256: String::new() }
    }

    fn manifest(text_mode: u32, program_mode: u32, directory_mode: u32) -> Manifest {
        let entries = [
            (".orca-build/Dockerfile", file(0o644)),
            ("text", file(text_mode)),
            ("program", file(program_mode)),
            ("directory", Entry::Directory { mode: directory_mode }),
        ];
        Manifest { dockerfile: String::new(), entries: entries.map(|(path, entry)| (path.to_owned(), entry)).into() }
    }

    #[test]
    fn every_umask_gives_the_same_manifest_and_can_be_restored() {
        let expected = manifest(0o644, 0o755, 0o755);
        for umask in UMASKS {
            let created = manifest(0o666 & !umask, 0o777 & !umask, 0o777 & !umask);
            assert_eq!(normalize(&created), expected, "{umask:o}");
            assert_eq!(apply_umask(&expected, umask), created, "{umask:o}");
        }
        assert_eq!(normalize(&manifest(0o664, 0o750, 0o755)), expected);
    }

    #[test]
    fn an_entry_that_was_made_private_or_writable_stays_so() {
        assert_eq!(normalize(&manifest(0o600, 0o775, 0o777)), manifest(0o600, 0o755, 0o777));
    }
}
