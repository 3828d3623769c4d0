//! The files that the server process and the guard share. Every change is made under a lock on their directory.

use std::fmt::Display;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use orca_cluster::update::LEASE_DURATION;
use orca_model::release::installation::Installation;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::identity::file as private;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// This is outside the data directory, because it belongs to the machine, like the binary and the unit.
const DIRECTORY: &str = "/var/lib/orca-update";
const RECORD_FILE: &str = "installation.json";
const LEASE_FILE: &str = "lease.json";
/// The running binary, even if its file was replaced.
pub const OWN_BINARY: &str = "/proc/self/exe";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    #[error("another update is in progress")]
    Locked,
    #[error("{0}")]
    Failed(String),
}

/// The state of an update on this node. Two releases read and write it, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateRecord {
    pub installation: Installation,
    pub unit: String,
    /// The file that the unit runs.
    pub program: PathBuf,
    /// SHA-256 of the binary that ran before the update.
    pub previous_binary: String,
    pub previous_cluster_version: ClusterVersion,
}

/// Permits one run of `orca update` at a time to change this node.
#[derive(Debug, Serialize, Deserialize)]
struct Lease {
    owner: u64,
    #[serde(rename = "renewed")]
    renewed_at: Timestamp,
}

#[derive(Debug)]
pub struct Store {
    pub directory: PathBuf,
}

#[derive(Debug)]
pub struct LockedStore {
    store: Store,
    _lock: File,
}

impl UpdateRecord {
    /// The path of the new binary. It is next to the installed one, so that a rename installs it.
    pub fn staged_path(&self) -> PathBuf {
        self.program.with_added_extension("staged")
    }

    /// The path of the copy of the binary that ran before the update.
    pub fn previous_path(&self) -> PathBuf {
        self.program.with_added_extension("previous")
    }

    pub fn remove_binaries(&self) {
        for file in [self.staged_path(), self.previous_path()] {
            // It may not exist, and a file that remains only uses space.
            let _ = fs::remove_file(file);
        }
    }
}

impl Lease {
    /// The age counts in both directions, so that a clock that was set back does not extend the lease.
    fn is_valid(&self, now: Timestamp) -> bool {
        now.since(self.renewed_at).max(self.renewed_at.since(now)) < LEASE_DURATION
    }
}

impl Store {
    pub fn system() -> Store {
        Store { directory: DIRECTORY.into() }
    }

    pub fn create(&self) -> Result<(), UpdateError> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(path_error("create", &self.directory))
    }

    /// Deletes the directory, and the staged and previous binaries of its record.
    pub fn delete(&self) -> Result<(), UpdateError> {
        // An unreadable record must not prevent the deletion.
        if let Ok(Some(record)) = self.record() {
            record.remove_binaries();
        }
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(path_error("remove", &self.directory)),
        }
    }

    pub fn lock(&self) -> Result<LockedStore, UpdateError> {
        let lock = File::open(&self.directory).map_err(path_error("open", &self.directory))?;
        lock.lock().map_err(path_error("lock", &self.directory))?;
        Ok(LockedStore { store: Store { directory: self.directory.clone() }, _lock: lock })
    }

    pub fn record(&self) -> Result<Option<UpdateRecord>, UpdateError> {
        self.read(RECORD_FILE)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, UpdateError> {
        let file = self.directory.join(name);
        match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(path_error("parse", &file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(path_error("read", &file)(error)),
        }
    }
}

impl LockedStore {
    pub fn write(&self, record: Option<&UpdateRecord>) -> Result<(), UpdateError> {
        match record {
            Some(record) => self.replace(RECORD_FILE, record),
            None => self.remove(RECORD_FILE),
        }
    }

    pub fn acquire(&self, owner: u64, now: Timestamp) -> Result<(), UpdateError> {
        match self.store.read::<Lease>(LEASE_FILE)? {
            Some(lease) if lease.owner != owner && lease.is_valid(now) => Err(UpdateError::Locked),
            Some(_) | None => self.replace(LEASE_FILE, &Lease { owner, renewed_at: now }),
        }
    }

    /// An expired lease can be renewed until another owner acquires it.
    pub fn renew(&self, owner: u64, now: Timestamp) -> Result<(), UpdateError> {
        match self.store.read::<Lease>(LEASE_FILE)? {
            Some(lease) if lease.owner != owner => Err(UpdateError::Locked),
            // Most requests need no write.
            Some(lease) if lease.renewed_at <= now && now.since(lease.renewed_at) < LEASE_DURATION / 10 => Ok(()),
            Some(_) => self.replace(LEASE_FILE, &Lease { owner, renewed_at: now }),
            None => Err(UpdateError::Locked),
        }
    }

    pub fn release(&self) -> Result<(), UpdateError> {
        self.remove(LEASE_FILE)
    }

    fn replace(&self, name: &str, value: &impl Serialize) -> Result<(), UpdateError> {
        let file = self.store.directory.join(name);
        let bytes = serde_json::to_vec(value).map_err(path_error("encode", &file))?;
        private::replace(&file, &bytes).map_err(|error| UpdateError::Failed(error_chain(&error)))
    }

    fn remove(&self, name: &str) -> Result<(), UpdateError> {
        let file = self.store.directory.join(name);
        fs::remove_file(&file).map_err(path_error("remove", &file))?;
        // A record that returned after a power cut would have no guard, and would block later updates.
        sync(&self.store.directory)
    }
}

/// Converts an error to the message `cannot VERB PATH: ERROR`.
pub fn path_error<E: Display>(verb: &str, path: &Path) -> impl FnOnce(E) -> UpdateError + use<E> {
    let action = format!("cannot {verb} {}", path.display());
    move |error| UpdateError::Failed(format!("{action}: {error}"))
}

/// Makes a file, or the entries of a directory, durable.
pub fn sync(path: &Path) -> Result<(), UpdateError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(path_error("sync", path))
}

pub fn sha256(path: &Path) -> Result<String, UpdateError> {
    let mut file = File::open(path).map_err(path_error("open", path))?;
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer).map_err(path_error("read", path))? {
            0 => return Ok(hex::encode(digest.finish())),
            length => digest.update(&buffer[..length]),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use orca_model::release::installation::InstallPhase;

    use super::*;

    /// Writes the installed, staged and previous binaries into the directory.
    pub fn staged_record(directory: &Path) -> UpdateRecord {
        for (name, content) in [("orca", "old"), ("orca.previous", "old"), ("orca.staged", "new")] {
            fs::write(directory.join(name), content).unwrap();
        }
        let [binary, previous_binary] = ["orca.staged", "orca"].map(|name| sha256(&directory.join(name)).unwrap());
        let version = "2.0.0".to_owned();
        let archive = "archive".to_owned();
        UpdateRecord {
            installation: Installation { version, archive, binary, phase: InstallPhase::Staged, cause: None },
            unit: "orca".to_owned(),
            program: directory.join("orca"),
            previous_binary,
            previous_cluster_version: ClusterVersion::V2,
        }
    }

    #[test]
    fn deleting_the_store_leaves_only_the_installed_binary_and_can_be_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store { directory: directory.path().join("update") };
        store.create().unwrap();
        store.lock().unwrap().write(Some(&staged_record(directory.path()))).unwrap();

        assert_eq!((store.delete(), store.delete()), (Ok(()), Ok(())));
        let remaining: Vec<_> =
            fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining, ["orca"]);
    }

    #[test]
    fn a_lease_is_exclusive_and_can_be_taken_over_after_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store { directory: directory.path().join("update") };
        store.create().unwrap();
        let locked = store.lock().unwrap();
        let start = Timestamp(1_000_000);

        assert_eq!(locked.acquire(1, start), Ok(()));
        assert_eq!(locked.acquire(2, start + LEASE_DURATION / 2), Err(UpdateError::Locked));
        assert_eq!(locked.renew(1, start + LEASE_DURATION / 2), Ok(()));
        assert_eq!(locked.acquire(2, start + LEASE_DURATION), Err(UpdateError::Locked));
        assert_eq!(locked.acquire(2, start + LEASE_DURATION * 2), Ok(()));
        assert_eq!(locked.renew(1, start + LEASE_DURATION * 4), Err(UpdateError::Locked));
        assert_eq!(locked.release(), Ok(()));
        assert_eq!(locked.acquire(3, start + LEASE_DURATION * 2), Ok(()));
    }
}
