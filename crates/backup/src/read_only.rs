//! Keeps workers from changing the repository, for a machine that only reads the backups of another cluster. They write
//! no lock either, because even a shared lock would delay that cluster's retention.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{env, fs, io};

use rustic_core::{ErrorKind, RusticError, RusticResult};

use crate::store::Store;
use crate::store::layer::{Layer, layered_store};

/// Marks a worker as read-only. Its value is the control group that the worker joins, or empty.
const READ_ONLY_VARIABLE: &str = "ORCA_BACKUP_READ_ONLY";

static WORKER_CGROUP: OnceLock<PathBuf> = OnceLock::new();

struct ReadOnlyLayer(Arc<dyn Store>);

impl Layer for ReadOnlyLayer {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }

    fn check_write(&self) -> RusticResult<()> {
        let text = "this machine is part of a rehearsal, which does not change the repository";
        Err(RusticError::new(ErrorKind::Backend, text))
    }
}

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
    layered_store(Arc::new(ReadOnlyLayer(store)))
}
