//! restic's locks, which keep a prune from deleting data that a running backup or restore depends on.
//!
//! A lock is a file below `locks/`. A process writes its file and then lists the others; if one conflicts, it removes
//! its own and tries again. The holder replaces its file regularly. A stale lock is removed before any process relies
//! on its absence, so a holder whose file still exists has held the lock without interruption, regardless of clock
//! skew.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use std::{fs, thread};

use orca_model::backup::repository::REPAIR_ADVICE;
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::{ErrorKind, Id, RusticError, RusticResult};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::codec::{Cipher, encoding_error, hash};
use crate::store::layer::{Layer, layered_store};
use crate::store::{Store, lock_path};

const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Until a lock is this old, its holder relies on it without reading the repository.
const TRUSTED_AGE_MAX: Duration = Duration::from_secs(60);
/// The age at which one of Orca's locks is stale. It limits how long a crashed machine blocks the others.
const ORCA_STALE_AGE: Duration = Duration::from_secs(2 * 60);
/// The age at which restic considers any lock stale.
const RESTIC_STALE_AGE: Duration = Duration::from_secs(30 * 60);
/// The average time between attempts. It varies, so that two processes do not collide repeatedly.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the locks are listed before an attempt fails. A listing is outdated if a holder refreshes its lock.
const LISTINGS_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// For backups, restores and checks.
    Shared,
    /// For deleting data.
    Exclusive,
}

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(
        "the repository is locked by {0}; try again when that process has finished, or run `restic unlock --remove-all` if \
         it no longer exists"
    )]
    Conflict(String),
    #[error("the repository is corrupt: {0} is corrupt, and may be the lock of a running backup; {REPAIR_ADVICE}")]
    Corrupt(String),
    /// The repository may be read-only or full.
    #[error("{}", crate::store::short_message(.0))]
    Unwritable(Box<RusticError>),
    #[error("{}", crate::store::short_message(.0))]
    Store(#[from] Box<RusticError>),
}

/// A lock that is refreshed in the background and removed when it is dropped.
pub struct Lock {
    lease: Arc<Lease>,
    _stop_refreshing: Sender<()>,
}

struct Lease {
    store: Arc<dyn Store>,
    cipher: Cipher,
    mode: Mode,
    /// The ID of the lock file and the time at which it was written. `None` once the lock is lost or released.
    current: Mutex<Option<(Id, Timestamp)>>,
}

/// The content of a lock file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LockFile {
    pub time: Timestamp,
    pub exclusive: bool,
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub username: String,
    #[serde(default)]
    pub pid: i32,
    /// Only in Orca's locks: the boot and PID namespace in which `pid` is valid. Machines can share a host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub orca_pid_scope: Option<String>,
}

impl Mode {
    /// How long to wait for conflicting locks. A backup outlasts the lock of a crashed prune. Retention gives up
    /// sooner, because it runs again after the next backup.
    pub fn wait_max(self) -> Duration {
        match self {
            _ if cfg!(test) => Duration::ZERO,
            Mode::Shared => ORCA_STALE_AGE + REFRESH_INTERVAL,
            Mode::Exclusive => Duration::from_secs(20),
        }
    }
}

impl Lock {
    pub fn acquire(store: Arc<dyn Store>, cipher: Cipher, mode: Mode) -> Result<Lock, LockError> {
        let lease = Arc::new(Lease { store, cipher, mode, current: Mutex::new(None) });
        let deadline = Instant::now() + mode.wait_max();
        loop {
            match lease.try_acquire() {
                Err(LockError::Conflict(_)) if Instant::now() < deadline => {
                    thread::sleep(RETRY_INTERVAL.mul_f64(0.5 + rand::random::<f64>()));
                }
                result => break result?,
            }
        }

        let (stop, stopped) = mpsc::channel();
        let shared_lease = lease.clone();
        thread::spawn(move || {
            while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // A failed refresh is repeated, and `confirm` reports a lost lock.
                let _ = shared_lease.check(Timestamp::now(), Duration::ZERO);
            }
        });

        Ok(Lock { lease, _stop_refreshing: stop })
    }

    /// Fails unless the lock has been held without interruption until now.
    pub fn confirm(&self) -> RusticResult<()> {
        self.confirm_at(Timestamp::now())
    }

    pub fn confirm_at(&self, now: Timestamp) -> RusticResult<()> {
        self.lease.check(now, TRUSTED_AGE_MAX)
    }

    /// The store, writable only while the lock is held. It protects against a prune that was suspended for longer than
    /// its lock was valid.
    pub fn guarded_store(&self) -> Arc<dyn Store> {
        layered_store(self.lease.clone())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.lease.release();
    }
}

impl Lease {
    fn try_acquire(&self) -> Result<(), LockError> {
        // Check before writing, because even a short-lived lock file could make the holder's next restic command fail.
        self.check_others(None)?;
        let now = Timestamp::now();
        let id = self.write(now).map_err(LockError::Unwritable)?;
        *self.current.lock() = Some((id, now));
        self.check_others(Some(id)).inspect_err(|_| self.release())
    }

    /// Fails if another lock conflicts with this one, whose file is `own_id`. Removes stale locks.
    fn check_others(&self, own_id: Option<Id>) -> Result<(), LockError> {
        for _ in 0..LISTINGS_MAX {
            let mut is_outdated = false;
            // As in restic, an empty file is an interrupted upload.
            for (id, _) in self.store.list_locks()?.into_iter().filter(|(id, size)| Some(*id) != own_id && *size > 0) {
                match self.store.read_lock(&id)? {
                    Some(content) => self.check_other(&id, &content)?,
                    // The holder has replaced this lock, and the new one may be missing from the listing.
                    None => is_outdated = true,
                }
            }
            if !is_outdated {
                return Ok(());
            }
        }

        Err(LockError::Conflict("a process that replaces its lock continuously".to_owned()))
    }

    fn check_other(&self, id: &Id, content: &[u8]) -> Result<(), LockError> {
        let Some(other) = LockFile::decode(&self.cipher, content) else {
            // It may be a backup's lock. A backup can proceed, because it verifies its packs.
            return match self.mode {
                Mode::Shared => Ok(()),
                Mode::Exclusive => Err(LockError::Corrupt(lock_path(id))),
            };
        };

        let conflicts = other.exclusive || self.mode == Mode::Exclusive;
        if other.is_stale(&LockFile::new(self.mode, Timestamp::now())) {
            let removed = self.store.remove_lock(id);
            return if conflicts { removed.map_err(LockError::Unwritable) } else { Ok(()) };
        }

        if conflicts {
            let LockFile { time, hostname, pid, .. } = &other;
            return Err(LockError::Conflict(format!("PID {pid} on {hostname} (lock refreshed at {time:.0})")));
        }
        Ok(())
    }

    fn write(&self, now: Timestamp) -> RusticResult<Id> {
        let content = self.cipher.encrypt(&serde_json::to_vec(&LockFile::new(self.mode, now)).map_err(encoding_error)?);
        let id = hash(&content);
        self.store.write_lock(&id, content.into())?;
        Ok(id)
    }

    /// Checks that the lock's file exists, and replaces it if it is at least `age_max` old.
    fn check(&self, now: Timestamp, age_max: Duration) -> RusticResult<()> {
        let mut current = self.current.lock();
        let (id, written_at) = current.ok_or_else(lock_lost_error)?;
        let age = now.duration_since(written_at).unsigned_abs();

        // The successor is written first, so that there is no moment without a lock.
        let successor = (age >= age_max).then(|| self.write(now)).transpose()?;
        let is_held = self.store.read_lock(&id).map(|content| content.is_some() && age <= RESTIC_STALE_AGE);
        let obsolete = match is_held {
            Ok(true) => successor.and_then(|successor| current.replace((successor, now))),
            Ok(false) => current.take(),
            Err(_) => None,
        };

        let unused = successor.filter(|_| !matches!(is_held, Ok(true)));
        for id in obsolete.map(|(id, _)| id).into_iter().chain(unused) {
            // A lock file that cannot be removed becomes stale, and another process removes it.
            let _ = self.store.remove_lock(&id);
        }

        if is_held? { Ok(()) } else { Err(lock_lost_error()) }
    }

    /// Like `check`, but reads the repository only if the lock was not refreshed in time.
    fn check_if_old(&self) -> RusticResult<()> {
        let now = Timestamp::now();
        let current = *self.current.lock();
        match current {
            Some((_, written_at)) if now.duration_since(written_at).unsigned_abs() < TRUSTED_AGE_MAX => Ok(()),
            Some(_) | None => self.check(now, TRUSTED_AGE_MAX),
        }
    }

    fn release(&self) {
        if let Some((id, _)) = self.current.lock().take() {
            // A lock file that cannot be removed becomes stale, and another process removes it.
            let _ = self.store.remove_lock(&id);
        }
    }
}

/// The lock files that cannot be decoded. An empty one is an interrupted upload, which every program ignores.
pub fn find_corrupt(store: &dyn Store, cipher: &Cipher) -> RusticResult<Vec<Id>> {
    let mut corrupt = Vec::new();
    for (id, _) in store.list_locks()?.into_iter().filter(|(_, size)| *size > 0) {
        if store.read_lock(&id)?.is_some_and(|content| LockFile::decode(cipher, &content).is_none()) {
            corrupt.push(id);
        }
    }
    Ok(corrupt)
}

fn lock_lost_error() -> Box<RusticError> {
    let text = "the lock on the repository expired or was removed, so data may have been pruned meanwhile; run the command again";
    RusticError::new(ErrorKind::Repository, text)
}

impl LockFile {
    /// A lock of this process.
    pub fn new(mode: Mode, time: Timestamp) -> LockFile {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let scope = boot.zip(fs::read_link("/proc/self/ns/pid").ok());
        let scope = scope.map(|(boot, namespace)| format!("{} {}", boot.trim(), namespace.display()));
        LockFile {
            time,
            exclusive: mode == Mode::Exclusive,
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            username: "orca".to_owned(),
            pid: rustix::process::getpid().as_raw_nonzero().get(),
            orca_pid_scope: Some(scope.unwrap_or_default()),
        }
    }

    fn decode(cipher: &Cipher, content: &[u8]) -> Option<LockFile> {
        serde_json::from_slice(&cipher.decode_file(content).ok()?).ok()
    }

    /// Whether the lock is too old, or its process ran on this machine and has exited. `own_lock` is a new lock of this
    /// process.
    fn is_stale(&self, own_lock: &LockFile) -> bool {
        let (age_max, is_same_scope) = match &self.orca_pid_scope {
            Some(scope) => (ORCA_STALE_AGE, !scope.is_empty() && self.orca_pid_scope == own_lock.orca_pid_scope),
            None => (RESTIC_STALE_AGE, true),
        };
        let is_old = Duration::try_from(own_lock.time.duration_since(self.time)).is_ok_and(|age| age > age_max);
        is_old || (is_same_scope && self.hostname == own_lock.hostname && has_exited(self.pid))
    }
}

fn has_exited(pid: i32) -> bool {
    // A killed worker is a zombie until its parent waits for it.
    Pid::from_raw(pid.max(0)).is_some_and(|process| test_kill_process(process) == Err(Errno::SRCH) || is_zombie(pid))
}

fn is_zombie(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|text| text.contains("\nState:\tZ"))
}

impl Layer for Lease {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }

    fn check_write(&self) -> RusticResult<()> {
        self.check_if_old()
    }

    /// A deletion cannot be undone, so the lock's file is read each time.
    fn check_removal(&self) -> RusticResult<()> {
        self.check(Timestamp::now(), TRUSTED_AGE_MAX)
    }
}

#[cfg(test)]
mod tests;
