//! Keeps workers from changing the repository, for a machine that only reads the backups of another cluster. They write
//! no lock either, because even a shared lock would delay that cluster's retention.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{env, fs, io};

use bytes::Bytes;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use crate::store::Store;

/// Marks a worker as read-only. Its value is the control group that the worker joins, or empty.
const READ_ONLY_VARIABLE: &str = "ORCA_BACKUP_READ_ONLY";

static WORKER_CGROUP: OnceLock<PathBuf> = OnceLock::new();

struct ReadOnlyStore(Arc<dyn Store>);

/// Makes all later workers of this process read-only. They join `cgroup`, by which a firewall can identify them. Only the
/// first call has an effect.
pub fn make_workers_read_only(cgroup: Option<PathBuf>) {
    WORKER_CGROUP.get_or_init(|| cgroup.unwrap_or_default());
}

/// The variable for a new worker, if it is read-only.
pub(crate) fn worker_variable() -> Option<(&'static str, OsString)> {
    WORKER_CGROUP.get().map(|cgroup| (READ_ONLY_VARIABLE, cgroup.clone().into_os_string()))
}

/// Moves this worker to its control group. A socket belongs to the group in which it was created.
pub(crate) fn join_cgroup() -> io::Result<()> {
    let Some(cgroup) = env::var_os(READ_ONLY_VARIABLE).filter(|cgroup| !cgroup.is_empty()) else { return Ok(()) };
    fs::write(PathBuf::from(cgroup).join("cgroup.procs"), "0")
}

/// The store as this worker may use it.
pub(crate) fn restrict(store: Arc<dyn Store>) -> Arc<dyn Store> {
    if env::var_os(READ_ONLY_VARIABLE).is_none() {
        return store;
    }
    Arc::new(ReadOnlyStore(store))
}

fn read_only_error() -> Box<RusticError> {
    RusticError::new(ErrorKind::Backend, "this machine is part of a rehearsal, which does not change the repository")
}

impl ReadBackend for ReadOnlyStore {
    fn location(&self) -> String {
        self.0.location()
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.0.list_with_size(file_type)
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        self.0.read_full(file_type, id)
    }

    fn read_partial(
        &self,
        file_type: FileType,
        id: &Id,
        cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        self.0.read_partial(file_type, id, cacheable, offset, length)
    }

    fn warmup_path(&self, file_type: FileType, id: &Id) -> String {
        self.0.warmup_path(file_type, id)
    }
}

impl WriteBackend for ReadOnlyStore {
    fn create(&self) -> RusticResult<()> {
        Err(read_only_error())
    }

    fn write_bytes(&self, _: FileType, _: &Id, _: bool, _: BytesList) -> RusticResult<()> {
        Err(read_only_error())
    }

    fn remove(&self, _: FileType, _: &Id, _: bool) -> RusticResult<()> {
        Err(read_only_error())
    }
}

impl Store for ReadOnlyStore {
    fn list_files(&self, directory: &str) -> RusticResult<Vec<(Id, u32)>> {
        self.0.list_files(directory)
    }

    fn read_file(&self, path: &str) -> RusticResult<Option<Bytes>> {
        self.0.read_file(path)
    }

    fn write_file(&self, _: &str, _: Bytes) -> RusticResult<()> {
        Err(read_only_error())
    }

    fn remove_file(&self, _: &str) -> RusticResult<()> {
        Err(read_only_error())
    }
}
