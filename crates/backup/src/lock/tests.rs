use rustic_core::FileType;
use rustic_core::repofile::MasterKey;
use tempfile::TempDir;

use super::*;
use crate::store::directory::Directory;

const MINUTE: Duration = Duration::from_secs(60);
/// This PID is above the kernel's limit, so no process has it.
const EXITED_PID: i32 = i32::MAX;

struct Fixture {
    _directory: TempDir,
    store: Arc<dyn Store>,
    cipher: Cipher,
}

impl Fixture {
    fn new() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(Directory { root: directory.path().to_owned() });
        Fixture { _directory: directory, store, cipher: Cipher::new(&MasterKey::new()) }
    }

    fn acquire(&self, mode: Mode) -> Result<Lock, LockError> {
        Lock::acquire(self.store.clone(), self.cipher.clone(), mode)
    }

    fn locks(&self) -> Vec<Id> {
        self.store.list_locks().unwrap().into_iter().map(|(id, _)| id).collect()
    }
}

/// A copy of `lock` that another host wrote this many minutes earlier.
fn remote_lock(lock: &LockFile, minutes: u32) -> LockFile {
    LockFile {
        hostname: "another host".to_owned(),
        pid: EXITED_PID,
        time: lock.time - MINUTE * minutes,
        ..lock.clone()
    }
}

#[test]
fn only_shared_locks_coexist() {
    let fixture = Fixture::new();
    for first in [Mode::Shared, Mode::Exclusive] {
        for second in [Mode::Shared, Mode::Exclusive] {
            let _first_lock = fixture.acquire(first).unwrap();
            assert_eq!(fixture.acquire(second).is_ok(), (first, second) == (Mode::Shared, Mode::Shared));
        }
    }
    assert_eq!(fixture.locks(), []);
}

#[test]
fn a_lock_is_removed_only_if_it_is_stale() {
    let own_lock = LockFile::new(Mode::Exclusive, Timestamp::now());
    let restic_lock = LockFile { orca_pid_scope: None, ..own_lock.clone() };

    for (other, is_stale) in [
        (restic_lock.clone(), false),
        (LockFile { pid: EXITED_PID, ..restic_lock.clone() }, true),
        (remote_lock(&restic_lock, 20), false),
        (remote_lock(&restic_lock, 31), true),
        (LockFile { pid: EXITED_PID, ..own_lock.clone() }, true),
        (
            LockFile {
                pid: EXITED_PID,
                orca_pid_scope: Some("a machine with the same name".to_owned()),
                ..own_lock.clone()
            },
            false,
        ),
        (remote_lock(&own_lock, 0), false),
        (remote_lock(&own_lock, 3), true),
    ] {
        let fixture = Fixture::new();
        // restic compresses its locks.
        let content = crate::codec::Encoder::new(fixture.cipher.clone(), Some(0)).unwrap().encode_file(&other).unwrap();
        fixture.store.write_lock(&hash(&content), content.into()).unwrap();
        assert_eq!(fixture.acquire(Mode::Shared).is_ok(), is_stale, "{other:?}");
        assert_eq!(fixture.locks().is_empty(), is_stale, "{other:?}");
    }
}

#[test]
fn an_overdue_refresh_succeeds_unless_the_lock_has_expired() {
    let fixture = Fixture::new();
    let lock = fixture.acquire(Mode::Shared).unwrap();
    let initial_locks = fixture.locks();
    let now = Timestamp::now();
    lock.confirm_at(now + 5 * MINUTE).unwrap();
    assert!(fixture.locks().len() == 1 && fixture.locks() != initial_locks);
    assert!(lock.confirm_at(now + 40 * MINUTE).is_err());
    assert!(lock.confirm().is_err() && fixture.locks().is_empty(), "a lost lock is not taken again");
}

#[test]
fn a_prune_that_has_lost_its_lock_changes_nothing() {
    let fixture = Fixture::new();
    let lock = fixture.acquire(Mode::Exclusive).unwrap();
    let guarded = lock.guarded_store();
    let pack = hash(b"pack");
    guarded.write_bytes(FileType::Pack, &pack, false, b"pack".to_vec().into()).unwrap();
    fixture.store.remove_lock(&fixture.locks()[0]).unwrap();
    assert!(guarded.remove(FileType::Pack, &pack, false).is_err());
    assert!(guarded.write_bytes(FileType::Index, &pack, false, b"index".to_vec().into()).is_err());
    assert_eq!(fixture.store.list(FileType::Pack).unwrap(), [pack]);
}

#[test]
fn an_unreadable_lock_blocks_a_prune_but_not_a_backup() {
    let fixture = Fixture::new();
    for length in [1, 31, 32, 200] {
        let content = vec![7; length];
        fixture.store.write_lock(&hash(&content), content.into()).unwrap();
    }
    assert!(matches!(fixture.acquire(Mode::Exclusive), Err(LockError::Corrupt(_))));
    assert!(fixture.acquire(Mode::Shared).is_ok());
}
