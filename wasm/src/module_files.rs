//! Garbage collection of module files and compiled code. Files in the desired state are always kept, so that the node
//! can start without a control node. The most recently used other files are kept up to a size limit, for rollbacks. A
//! missing file is fetched and compiled again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use orca_model::desired::{DesiredState, Workload};

/// Maximum bytes per directory for modules that are not in the desired state. It fits a few revisions of tens of
/// modules.
const UNREFERENCED_BYTES_MAX: u64 = 512 << 20;
/// A file without the expected suffix is still being written or was left by a killed process. After this long, it
/// counts as abandoned.
const PARTIAL_FILE_AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The digests of all modules that a desired state names.
pub fn desired_digests(desired: &DesiredState) -> BTreeSet<String> {
    let modules = desired.replicas.values().filter_map(|replica| match &replica.workload {
        Workload::Module(module) => Some(module.digest.clone()),
        Workload::Container(_) => None,
    });
    modules.collect()
}

/// Removes files that are neither in `desired_digests` nor recently used. A module's file name is its digest followed
/// by `suffix`.
pub fn sweep(directory: &Path, suffix: &str, desired_digests: &BTreeSet<String>) -> io::Result<()> {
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
            Some(_) => unreferenced.push((last_used, metadata.len(), path)),
            None if now.duration_since(last_used).is_ok_and(|age| age > PARTIAL_FILE_AGE_MAX) => {
                remove_if_exists(&path)?
            }
            None => {}
        }
    }

    unreferenced.sort();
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
    match fs::remove_file(path) {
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

    fn file_names(directory: &Path) -> BTreeSet<String> {
        let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
        names.map(|name| name.into_string().unwrap()).collect()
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
            ("other.wasm.77.new", 1, 59),
            ("other.wasm.78.new", 1, 61),
        ] {
            create_sparse_file(&directory.path().join(name), mib, now - Duration::from_secs(60 * minutes_ago));
        }

        sweep(directory.path(), ".wasm", &BTreeSet::from(["named".to_owned()])).unwrap();
        let retained = ["named.wasm", "new.wasm", "older.wasm", "other.wasm.77.new"];
        assert_eq!(file_names(directory.path()), retained.map(str::to_owned).into());

        // The module was in use until now, so it is not evicted first.
        sweep(directory.path(), ".wasm", &BTreeSet::new()).unwrap();
        assert_eq!(
            file_names(directory.path()),
            ["named.wasm", "new.wasm", "other.wasm.77.new"].map(str::to_owned).into()
        );
        sweep(&directory.path().join("none"), ".wasm", &BTreeSet::new()).unwrap();
    }
}
