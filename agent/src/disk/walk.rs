//! Measures a directory tree without delaying the service that uses it.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use orca_model::report::disk::Size;
use walkdir::WalkDir;

/// A measurement stops after this many files, or after this time.
const FILES_MAX: u64 = 10_000_000;
pub const DURATION_MAX: Duration = Duration::from_secs(10 * 60);
/// After this many files, the measurement pauses for as long as they took. A slow or busy disk is therefore idle half of
/// the time. A service's `fsync` can wait until the next pause, so they are less than a millisecond apart.
const FILES_PER_PAUSE: u64 = 100;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Returns the device of the directory and its size, or `None` if it does not exist. Links are not followed, other file
/// systems are not entered, and a file that cannot be read or disappears is not counted.
pub fn measure(directory: &Path) -> Option<(u64, Size)> {
    let device = directory.metadata().ok()?.dev();
    let started = Instant::now();
    let mut resumed = started;
    let mut size = Size::default();
    let mut linked = HashSet::new();

    for entry in WalkDir::new(directory).same_file_system(true).into_iter().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() || metadata.nlink() == 1 || linked.insert(metadata.ino()) {
            size.bytes += metadata.blocks() * BLOCK_BYTES;
        }

        size.files += 1;
        if size.files.is_multiple_of(FILES_PER_PAUSE) {
            size.is_partial = size.files >= FILES_MAX || started.elapsed() >= DURATION_MAX;
            if size.is_partial {
                break;
            }
            std::thread::sleep(resumed.elapsed());
            resumed = Instant::now();
        }
    }
    Some((device, size))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn allocated_space_counts_once_and_links_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        fs::create_dir(&volume).unwrap();
        let content: Vec<u8> = std::iter::repeat_with(rand::random).take(1 << 20).collect();
        for path in [volume.join("data"), root.path().join("outside")] {
            fs::write(&path, &content).unwrap();
            File::open(path).unwrap().sync_all().unwrap();
        }
        fs::hard_link(volume.join("data"), volume.join("same")).unwrap();
        std::os::unix::fs::symlink(root.path(), volume.join("parent")).unwrap();
        File::create(volume.join("sparse")).unwrap().set_len(1 << 30).unwrap();

        let (_, size) = measure(&volume).unwrap();
        assert_eq!((size.bytes >> 20, size.files), (1, 5));
        assert_eq!(measure(&root.path().join("missing")), None);
    }
}
