//! The files that a node keeps for modules: components, archives of read-only files and their unpacked directories, and
//! compiled code. Those in the desired state are always kept, so that the node can start without a control node. The most
//! recently used others are kept for an hour, for rollbacks. A missing file is fetched and compiled again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::desired::{DesiredState, Workload};

/// Maximum bytes per directory for modules that are not in the desired state. It fits a few revisions of tens of
/// modules.
const UNREFERENCED_BYTES_MAX: u64 = 512 << 20;
/// How long a module is kept after its last use. A file without the expected suffix is still being written or was left by
/// a killed process, and counts as abandoned after the same time.
const UNUSED_RETENTION: Duration = Duration::from_secs(60 * 60);

/// The digests of all modules that a desired state names, and of their files.
pub fn desired_digests(desired: &DesiredState) -> SortedSet<String> {
    let modules = desired.replicas.values().filter_map(|replica| match &replica.workload {
        Workload::Module(module) => Some(module),
        Workload::Container(_) => None,
    });
    modules.flat_map(|module| module.files_digest.iter().chain([&module.digest])).cloned().collect()
}

/// Creates `directory` with the contents of a tar archive. It exists only once it is complete, even after a power loss.
pub fn unpack(archive: &[u8], directory: &Path) -> io::Result<()> {
    let partial = directory.with_extension(format!("{}.new", std::process::id()));
    remove_if_exists(&partial)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&partial)?;

    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        // An API client can upload any archive. A sparse file could fill the disk.
        if !matches!(entry.header().entry_type(), tar::EntryType::Regular | tar::EntryType::Directory) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it has an entry that is not a file or a directory",
            ));
        }
        entry.set_preserve_mtime(false);
        entry.unpack_in(&partial)?;
    }

    rustix::fs::syncfs(File::open(&partial)?)?;
    fs::rename(&partial, directory)
}

/// Removes files that are neither in `desired_digests` nor recently used. A module's file name is its digest followed
/// by `suffix`.
pub fn sweep(directory: &Path, suffix: &str, desired_digests: &SortedSet<String>) -> io::Result<()> {
    let now = SystemTime::now();
    let mut unreferenced = Vec::new();
    let entries = match fs::read_dir(directory) {
        // The directory does not exist until the first file is stored.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name();
        let metadata = match fs::metadata(&path) {
            // The file was deleted in the meantime, or renamed to its final name.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        let last_used = metadata.modified()?;

        match name.to_str().and_then(|name| name.strip_suffix(suffix)) {
            // Records the last use, which orders eviction once the module leaves the desired state. A failure only
            // changes that order.
            Some(digest) if desired_digests.contains(digest) => {
                drop(File::open(&path).and_then(|file| file.set_modified(now)))
            }
            Some(_) | None if now.duration_since(last_used).is_ok_and(|age| age > UNUSED_RETENTION) => {
                remove_if_exists(&path)?
            }
            Some(_) => unreferenced.push((last_used, metadata.len(), path)),
            None => {}
        }
    }

    unreferenced.stable_sort();
    let mut retained_bytes = 0;
    for (_, bytes, path) in unreferenced.into_iter().rev() {
        if retained_bytes + bytes > UNREFERENCED_BYTES_MAX {
            remove_if_exists(&path)?;
        } else {
            retained_bytes += bytes;
        }
    }

    Ok(())
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        // A partly removed directory must not pass for a complete one.
        let partial = path.with_added_extension("old");
        fs::rename(path, &partial).and_then(|()| fs::remove_dir_all(partial))
    } else {
        fs::remove_file(path)
    };

    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the length of a file matters to the sweep, so it needs no content.
    fn create_sparse_file(path: &Path, mib: u64, modified: SystemTime) {
        let file = File::create(path).unwrap();
        file.set_len(mib << 20).unwrap();
        file.set_modified(modified).unwrap();
    }

    fn file_names(directory: &Path) -> SortedSet<String> {
        let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
        names.map(|name| name.into_string().unwrap()).collect()
    }

    #[test]
    fn an_unpacked_archive_has_no_links_and_is_removed_when_it_is_unused() {
        let archive_with = |entry_type| {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(entry_type);
            header.set_mode(0o755);
            header.set_size(0);
            archive.append_link(&mut header, "static/page", "/etc/passwd").unwrap();
            archive.into_inner().unwrap()
        };
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("a.files");

        assert!(unpack(&archive_with(tar::EntryType::Symlink), &directory).is_err() && !directory.exists());
        unpack(&archive_with(tar::EntryType::Regular), &directory).unwrap();
        assert_eq!(fs::read(directory.join("static/page")).unwrap(), b"");

        File::open(&directory).unwrap().set_modified(SystemTime::now() - 2 * UNUSED_RETENTION).unwrap();
        sweep(parent.path(), ".files", &SortedSet::new()).unwrap();
        assert_eq!(file_names(parent.path()), SortedSet::new());
    }

    #[test]
    fn a_sweep_keeps_desired_modules_and_the_most_recently_used_others() {
        let directory = tempfile::tempdir().unwrap();
        let now = SystemTime::now();

        for (name, mib, minutes_ago) in [
            ("named.wasm", 100, 1_000),
            ("new.wasm", 300, 1),
            ("older.wasm", 200, 2),
            ("oldest.wasm", 20, 3),
            ("expired.wasm", 0, 61),
            ("other.wasm.77.new", 1, 59),
            ("other.wasm.78.new", 1, 61),
        ] {
            create_sparse_file(&directory.path().join(name), mib, now - Duration::from_secs(60 * minutes_ago));
        }

        sweep(directory.path(), ".wasm", &SortedSet::from(["named".to_owned()])).unwrap();
        let retained = ["named.wasm", "new.wasm", "older.wasm", "other.wasm.77.new"];
        assert_eq!(file_names(directory.path()), retained.map(str::to_owned).into());

        // The module was in use until now, so it is not evicted first.
        sweep(directory.path(), ".wasm", &SortedSet::new()).unwrap();
        assert_eq!(
            file_names(directory.path()),
            ["named.wasm", "new.wasm", "other.wasm.77.new"].map(str::to_owned).into()
        );
        sweep(&directory.path().join("none"), ".wasm", &SortedSet::new()).unwrap();
    }
}
