//! Runs worker jobs against a directory and against a bucket of an in-process server.

mod capture;
mod changes;
mod corruption;
mod images;
mod paths;
mod sets;
mod wal;

use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::{fs, thread};

use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use orca_model::backup::repository::{RepositoryReport, RetentionRequest};
use orca_model::backup::spec::RetentionPolicy;
use orca_model::backup::{CopyConsistency, Snapshot, VolumeName};
use orca_model::time::Timestamp;
use rustic_core::jiff::Zoned;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use s3s_fs::FileSystem;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::create::{CreateRequest, SetMember, Writers};
use crate::progress::ProgressReporter;
use crate::repository::{BackupError, RepositoryHandle};
use crate::store::unix_millis;
use crate::worker::{JobError, run_job};
use crate::{Access, Job, Outcome, Secret, Task};

const BUCKET: &str = "backups";
const HOST: &str = "test";
/// This pause limit is long enough for any machine.
const PAUSE: std::time::Duration = std::time::Duration::from_secs(120);
const KEYS: [&str; 2] = ["AKIAEXAMPLE", "a-secret-key"];

/// A volume, and a repository for it.
struct Fixture {
    directory: TempDir,
    access: Access,
    /// The directory that ultimately holds the repository's files.
    repository_root: PathBuf,
}

fn secret(text: &str) -> Secret {
    Secret::from(text.to_owned())
}

fn access(repository: &str) -> Access {
    Access {
        repository: repository.parse().unwrap(),
        password: secret("correct horse"),
        region: "us-east-1".to_owned(),
        access_key: secret(KEYS[0]),
        secret_key: secret(KEYS[1]),
        repository_must_exist: false,
        is_default_schedule: false,
        snapshot_cache: None,
    }
}

fn directory_with_volume() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let volume = directory.path().join("volume");
    fs::create_dir_all(volume.join("empty/deep")).unwrap();
    fs::set_permissions(&volume, fs::Permissions::from_mode(0o2750)).unwrap();

    let random: Vec<u8> = (0..3_000_000_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    fs::write(volume.join("data"), random).unwrap();
    fs::write(volume.join("nothing"), "").unwrap();
    fs::write(volume.join("empty/ä ö"), "text").unwrap();
    fs::hard_link(volume.join("empty/ä ö"), volume.join("same")).unwrap();
    symlink("data", volume.join("link")).unwrap();
    directory
}

impl Fixture {
    fn in_directory() -> Fixture {
        let directory = directory_with_volume();
        let repository_root = directory.path().join("repository");
        Fixture { access: access(repository_root.to_str().unwrap()), repository_root, directory }
    }

    /// The server runs until the tests finish.
    fn in_bucket() -> Fixture {
        let directory = directory_with_volume();
        let root = directory.path().join("s3");
        fs::create_dir_all(root.join(BUCKET)).unwrap();

        let (address_sender, address_receiver) = std::sync::mpsc::channel();
        let service = {
            let mut service = S3ServiceBuilder::new(FileSystem::new(&root).unwrap());
            service.set_auth(SimpleAuth::from_single(KEYS[0], KEYS[1]));
            service.build()
        };

        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
                address_sender.send(listener.local_addr().unwrap()).unwrap();
                while let Ok((socket, _)) = listener.accept().await {
                    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service.clone()));
                }
            });
        });

        let address = address_receiver.recv().unwrap();
        let access = access(&format!("s3:http://{address}/{BUCKET}/of/orca"));
        Fixture { access, repository_root: root.join(BUCKET).join("of/orca"), directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn job(&self, task: Task) -> Result<Outcome, JobError> {
        run_job(Job { access: self.access.clone(), task }, &mut ScriptedWriters::default())
    }

    /// Creates a point-in-time ("frozen") backup, for which `writers` are paused briefly.
    fn create_frozen(&self, writers: &mut dyn Writers, exclude: &[&str]) -> Snapshot {
        let task = Task::Create(CreateRequest { pause: PAUSE, ..self.create_request(HOST, exclude) });
        match run_job(Job { access: self.access.clone(), task }, writers) {
            Ok(Outcome::Created(mut snapshots)) => snapshots.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn create(&self, exclude: &[&str]) -> Result<Snapshot, JobError> {
        self.create_as(HOST, exclude)
    }

    fn create_request(&self, host: &str, exclude: &[&str]) -> CreateRequest {
        CreateRequest {
            volumes: vec![SetMember { volume: volume(), directory: self.path("volume"), lineage: None }],
            host: host.to_owned(),
            consistency: CopyConsistency::InUse,
            exclude: exclude.iter().map(|pattern| (*pattern).to_owned()).collect(),
            pause: std::time::Duration::ZERO,
            is_preview: false,
            has_failed_command: false,
            lacks_database_files: false,
            wal_sources: Vec::new(),
            allow_inconsistent: false,
        }
    }

    fn create_as(&self, host: &str, exclude: &[&str]) -> Result<Snapshot, JobError> {
        self.job(Task::Create(self.create_request(host, exclude))).map(|outcome| match outcome {
            // The repository does not store the reason.
            Outcome::Created(mut snapshots) => Snapshot { reason: None, ..snapshots.remove(0) },
            other => panic!("{other:?}"),
        })
    }

    fn restore(&self, snapshot: Option<&str>, into: &str) -> Result<Outcome, JobError> {
        let snapshot = snapshot.map(str::to_owned);
        self.job(Task::Restore { volume: volume(), snapshot, host: HOST.to_owned(), into: self.path(into) })
    }

    fn forget(&self, keep: RetentionPolicy) -> Result<Outcome, JobError> {
        self.job(Task::ApplyRetention(retention_request(keep)))
    }

    fn check(&self) -> RepositoryReport {
        match self.job(Task::Check) {
            Ok(Outcome::Checked(report)) => report,
            other => panic!("{other:?}"),
        }
    }

    fn list(&self) -> Vec<Snapshot> {
        match self.job(Task::List) {
            Ok(Outcome::Listed(snapshots, ..)) => snapshots,
            other => panic!("{other:?}"),
        }
    }

    /// Flips one byte in the middle of each pack.
    fn corrupt(&self) {
        let mut packs = Vec::new();
        collect_files(&self.repository_root.join("data"), &mut packs);
        assert!(!packs.is_empty());
        for pack in packs {
            let mut bytes = fs::read(&pack).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 0x40;
            fs::write(&pack, bytes).unwrap();
        }
    }
}

/// Writers that run a callback just before they are paused, and another when they are resumed. Without the first
/// callback, they are absent and cannot be paused.
#[derive(Default)]
struct ScriptedWriters<'a> {
    before_pause: Option<Box<dyn FnMut() + 'a>>,
    on_resume: Option<Box<dyn FnMut() -> Result<(), BackupError> + 'a>>,
}

impl Writers for ScriptedWriters<'_> {
    fn pause(&mut self) -> Result<(), BackupError> {
        let before_pause =
            self.before_pause.as_mut().ok_or_else(|| BackupError::Volume("nobody can pause it".to_owned()))?;
        before_pause();
        Ok(())
    }

    fn resume(&mut self) -> Result<(), BackupError> {
        self.on_resume.as_mut().map_or(Ok(()), |on_resume| on_resume())
    }

    fn are_absent(&mut self) -> bool {
        self.before_pause.is_none()
    }
}

pub fn retention_request(keep: RetentionPolicy) -> RetentionRequest {
    RetentionRequest {
        keep,
        host: HOST.to_owned(),
        previews: None,
        images: None,
        now: Timestamp(unix_millis(&Zoned::now())),
        is_default_policy: false,
    }
}

fn volume() -> VolumeName {
    "shop/my_data".parse().unwrap()
}

/// Flips a bit without changing the file's size or modification time, as a faulty disk does.
fn corrupt_silently(path: &Path) {
    let modified = path.metadata().unwrap().modified().unwrap();
    let mut content = fs::read(path).unwrap();
    content[0] ^= 1;
    fs::write(path, content).unwrap();
    fs::File::open(path).unwrap().set_modified(modified).unwrap();
}

fn collect_files(directory: &Path, paths: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { collect_files(&path, paths) } else { paths.push(path) }
    }
}

/// The directory contents and metadata that a restore must preserve.
fn describe_tree(root: &Path) -> Vec<String> {
    let mut entries = vec![format!(". {:o}", fs::metadata(root).unwrap().permissions().mode())];
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let meta = fs::symlink_metadata(&path).unwrap();
            let content = match (meta.is_dir(), meta.is_symlink()) {
                (true, _) => String::new(),
                (_, true) => fs::read_link(&path).unwrap().display().to_string(),
                _ => format!(
                    "{:?}",
                    fs::read(&path)
                        .unwrap()
                        .iter()
                        .fold(7_u64, |hash, byte| { hash.wrapping_mul(31).wrapping_add(u64::from(*byte)) })
                ),
            };

            let name = path.strip_prefix(root).unwrap().display().to_string();
            let mode = meta.permissions().mode();
            entries.push(format!("{name} {mode:o} {:?} {content}", meta.modified().unwrap()));
            if meta.is_dir() {
                pending.push(path);
            }
        }
    }

    entries.sort();
    entries
}

fn round_trip(fixture: &Fixture) {
    assert_eq!(fixture.list(), [], "a missing repository has no backups");
    let first = fixture.create(&[]).unwrap();
    assert_eq!((&first.volume, first.consistency), (&volume(), CopyConsistency::InUse));

    let original_tree = describe_tree(&fixture.path("volume"));
    fs::write(fixture.path("volume/later"), "later").unwrap();
    let second = fixture.create(&[]).unwrap();
    assert!(second.added_bytes < first.added_bytes / 10, "only what is new is added: {second:?}");
    assert_eq!(fixture.list(), [first.clone(), second]);

    assert!(
        matches!(fixture.restore(Some(&first.id[..8]), "back"), Ok(Outcome::Restored(restored)) if restored == first)
    );

    // The repository stores the volume's name in host name form, with hyphens.
    assert_eq!(describe_tree(&fixture.path("back/my-data")), original_tree);
    fixture.restore(None, "newest").unwrap();
    assert_eq!(fs::read_to_string(fixture.path("newest/my-data/later")).unwrap(), "later");
    assert_eq!(fixture.check(), RepositoryReport::default());

    let unknown_id_error = fixture.restore(Some("ffffffff"), "none").unwrap_err().to_string();
    assert!(unknown_id_error.contains("shop/my_data has no backup ffffffff"), "{unknown_id_error}");

    fixture.corrupt();
    let restore_error = fixture.restore(None, "broken").unwrap_err().to_string();
    assert!(!restore_error.contains("called `Result"), "{restore_error}");

    let check_error = fixture.check().describe_corruption(None);
    assert!(check_error.starts_with("the repository is corrupt: data/"), "{check_error}");
}

#[test]
fn a_backup_in_a_directory_is_restored_unless_it_is_corrupt() {
    round_trip(&Fixture::in_directory());
}

#[test]
fn a_backup_in_a_bucket_is_restored_unless_it_is_corrupt() {
    let mut fixture = Fixture::in_bucket();
    round_trip(&fixture);
    fixture.access.secret_key = Secret::from("another".to_owned());
    let refused = fixture.job(Task::List).unwrap_err().to_string();
    assert!(refused.contains("SignatureDoesNotMatch") || refused.contains("403"), "{refused}");
}

#[test]
fn a_wrong_password_neither_opens_nor_recreates_the_repository() {
    let mut fixture = Fixture::in_directory();
    fixture.create(&[]).unwrap();
    fixture.access.password = Secret::from("another horse".to_owned());
    for refused in
        [fixture.create(&[]).unwrap_err().to_string(), fixture.restore(None, "back").unwrap_err().to_string()]
    {
        assert!(refused.contains("key does not open the repository"), "{refused}");
    }
    assert!(!fixture.path("back").exists());
}

#[test]
fn only_excluded_files_are_omitted() {
    let fixture = Fixture::in_directory();
    for directory in ["cache", "deep/cache"] {
        fs::create_dir_all(fixture.path("volume").join(directory)).unwrap();
        fs::write(fixture.path("volume").join(directory).join("x.tmp"), "").unwrap();
        fs::write(fixture.path("volume").join(directory).join("x"), "").unwrap();
    }

    fixture.create(&["/cache/", "*.tmp"]).unwrap();
    fixture.restore(None, "back").unwrap();
    let restored = fixture.path("back/my-data");
    assert!(!restored.join("cache").exists() && !restored.join("deep/cache/x.tmp").exists());
    assert!(restored.join("deep/cache/x").exists() && restored.join("data").exists());
}

#[test]
fn a_volume_that_cannot_be_read_fails_the_backup() {
    let fixture = Fixture::in_directory();
    fixture.create(&[]).unwrap();
    fs::remove_dir_all(fixture.path("volume")).unwrap();
    let error = fixture.create(&[]).unwrap_err().to_string();
    assert!(error.contains("volume"), "{error}");
    assert_eq!(fixture.list().len(), 1, "an incomplete backup is not listed");
}

#[test]
fn a_missing_repository_is_created_only_if_it_never_existed() {
    let mut fixture = Fixture::in_directory();
    fixture.access = access(fixture.path("no/such/disk").to_str().unwrap());
    let refused = fixture.create(&[]).unwrap_err().to_string();
    assert!(refused.contains("no directory for the repository") && !fixture.path("no").exists(), "{refused}");

    fixture.access = access(fixture.repository_root.to_str().unwrap());
    fixture.create(&[]).unwrap();
    fixture.access.repository_must_exist = true;
    fixture.create(&[]).unwrap();

    // An unmounted disk leaves an empty mount point.
    fs::rename(&fixture.repository_root, fixture.path("elsewhere")).unwrap();
    fs::create_dir(&fixture.repository_root).unwrap();
    for refused in [fixture.create(&[]).unwrap_err().to_string(), fixture.job(Task::List).unwrap_err().to_string()] {
        assert!(refused.contains("check that its disk is mounted"), "{refused}");
    }

    assert_eq!(fs::read_dir(&fixture.repository_root).unwrap().count(), 0);
}

#[test]
fn a_repository_without_any_copy_of_its_config_is_left_as_it_is() {
    for fixture in [Fixture::in_directory(), Fixture::in_bucket()] {
        fixture.create(&[]).unwrap();
        let config = fixture.repository_root.join("config");
        let saved_config = fixture.path("config");
        fs::copy(&config, &saved_config).unwrap();
        fs::remove_file(&config).unwrap();
        fs::remove_dir_all(fixture.repository_root.join("orca")).unwrap();
        for refused in [fixture.create(&[]).unwrap_err().to_string(), fixture.job(Task::List).unwrap_err().to_string()]
        {
            assert!(refused.contains("the `config` file of the repository"), "{refused}");
        }
        assert!(!config.exists());
        fs::copy(&saved_config, &config).unwrap();
        assert_eq!(fixture.list().len(), 1);
    }
}

#[test]
fn holes_in_files_take_no_space_after_a_restore() {
    use std::os::unix::fs::MetadataExt as _;
    const SIZE: u64 = 64 << 20;
    let fixture = Fixture::in_directory();
    fs::File::create(fixture.path("volume/sparse")).unwrap().set_len(SIZE).unwrap();
    fixture.create(&[]).unwrap();
    fixture.restore(None, "back").unwrap();
    let restored = fs::metadata(fixture.path("back/my-data/sparse")).unwrap();
    assert_eq!(restored.len(), SIZE);
    assert!(restored.blocks() * 512 < SIZE / 8, "{} blocks", restored.blocks());
}

#[test]
fn old_backups_are_forgotten_and_the_rest_can_still_be_restored() {
    let fixture = Fixture::in_directory();
    let ids: Vec<String> = (0..4)
        .map(|round| {
            fs::write(fixture.path("volume/round"), format!("{round}")).unwrap();
            fixture.create(&[]).unwrap().id
        })
        .collect();
    assert_eq!(fixture.forget(RetentionPolicy::default()), Ok(Outcome::Deleted(Vec::new())));
    assert_eq!(fixture.list().len(), 4, "the default policy deletes nothing");
    assert_eq!(
        fixture.forget(RetentionPolicy { daily: 7, ..RetentionPolicy::default() }),
        Ok(Outcome::Deleted(Vec::new()))
    );

    let outcome = fixture.forget(RetentionPolicy { last: 2, ..RetentionPolicy::default() });
    let Ok(Outcome::Deleted(deleted)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(Vec::from_iter(deleted.into_iter().map(|backup| backup.id)), ids[..2]);

    let remaining: Vec<String> = fixture.list().into_iter().map(|snapshot| snapshot.id).collect();
    assert_eq!(remaining, ids[2..]);
    fixture.restore(Some(&ids[2]), "back").unwrap();
    assert_eq!(fs::read_to_string(fixture.path("back/my-data/round")).unwrap(), "2");
    assert_eq!(fixture.check(), RepositoryReport::default());
}

#[test]
fn clusters_that_share_a_repository_restore_and_delete_their_own_backups() {
    let fixture = Fixture::in_directory();
    let other = fixture.create_as("other", &[]).unwrap();
    assert_eq!(fixture.restore(None, "moved"), Ok(Outcome::Restored(other)), "a new cluster has none of its own");

    let own_snapshot = fixture.create(&[]).unwrap();
    let others = [fixture.create_as("other", &[]).unwrap(), fixture.create_as("other", &[]).unwrap()];
    assert_eq!(fixture.restore(None, "back"), Ok(Outcome::Restored(own_snapshot)));

    let newer = fixture.create(&[]).unwrap();
    fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
    let remaining = fixture.list();
    assert_eq!(remaining.len(), 4, "this cluster keeps its newest backup, and the other keeps all three");
    assert!(remaining.contains(&newer) && others.iter().all(|snapshot| remaining.contains(snapshot)));
}

#[test]
fn the_cluster_state_is_read_back_unchanged_and_follows_the_retention_policy() {
    let state: Vec<u8> = (0..3_000_000_u32).map(|time| (time.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for fixture in [Fixture::in_directory(), Fixture::in_bucket()] {
        fixture.create(&[]).unwrap();
        let handle =
            || RepositoryHandle::new(fixture.access.clone(), ProgressReporter, runtime.handle().clone()).unwrap();
        let create = |time: u64, bytes: &[u8], declared_size: u64| {
            let reader = std::io::Cursor::new(bytes.to_vec());
            handle().open_or_create().unwrap().create_state(HOST, Timestamp(time), &[].into(), declared_size, reader)
        };
        let older = create(1_700_000_000_000, b"older", 5).unwrap();
        let newer = create(1_700_000_001_000, &state, state.len() as u64).unwrap();
        assert_eq!((newer.cluster.as_str(), newer.at, newer.bytes), (HOST, Timestamp(1_700_000_001_000), 3_000_000));
        assert!(create(1_700_000_002_000, b"cut", 5).is_err(), "fewer bytes arrived than were declared");

        for (backup, content) in [(&older, b"older".as_slice()), (&newer, &state)] {
            let mut read = Vec::new();
            assert_eq!(handle().open().unwrap().read_state(&backup.id, &mut read).unwrap(), *backup);
            assert!(read == content);
        }

        let list_states = || handle().open().unwrap().list_states().unwrap();
        assert_eq!(list_states().len(), 2);
        assert_eq!(fixture.list().len(), 1, "a state backup is not listed as a volume");

        fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
        assert_eq!(list_states(), [newer]);
        assert_eq!(fixture.list().len(), 1);
    }
}

/// Pauses a writer thread by holding the mutex that it needs for each write.
struct MutexWriters<'a> {
    write_lock: &'a Mutex<()>,
    /// This flag prevents the writer from repeatedly reacquiring the mutex, which is not fair.
    is_pause_requested: &'a AtomicBool,
    guard: Option<MutexGuard<'a, ()>>,
}

impl Writers for MutexWriters<'_> {
    fn pause(&mut self) -> Result<(), BackupError> {
        self.is_pause_requested.store(true, Ordering::Relaxed);
        self.guard = Some(self.write_lock.lock().unwrap());
        self.is_pause_requested.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn resume(&mut self) -> Result<(), BackupError> {
        self.guard = None;
        Ok(())
    }

    fn are_absent(&mut self) -> bool {
        false
    }
}

#[test]
fn files_that_are_written_together_are_consistent_in_the_backup() {
    let fixture = Fixture::in_directory();
    let pair = ["a", "z"].map(|name| fixture.path("volume").join(name));
    let write_lock = Mutex::new(());
    let is_pause_requested = AtomicBool::new(false);
    let is_finished = AtomicBool::new(false);

    let write = |number: u64| {
        let _guard = write_lock.lock().unwrap();
        for path in &pair {
            fs::write(path, number.to_string().repeat(1_000)).unwrap();
        }
    };
    write(0);

    thread::scope(|scope| {
        // Keeps the writer from running forever after a failure.
        struct FinishOnDrop<'a>(&'a AtomicBool);
        impl Drop for FinishOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let _finish_on_drop = FinishOnDrop(&is_finished);
        scope.spawn(|| {
            for number in (1..).take_while(|_| !is_finished.load(Ordering::Relaxed)) {
                while is_pause_requested.load(Ordering::Relaxed) {
                    thread::yield_now();
                }
                write(number);
            }
        });

        for round in 0..5 {
            let snapshot = fixture.create_frozen(
                &mut MutexWriters { write_lock: &write_lock, is_pause_requested: &is_pause_requested, guard: None },
                &[],
            );
            assert_eq!((snapshot.consistency, snapshot.reason), (CopyConsistency::Frozen, None));
            let into = format!("back-{round}");
            fixture.restore(Some(&snapshot.id), &into).unwrap();
            let [first, second] =
                ["a", "z"].map(|name| fs::read(fixture.path(&into).join("my-data").join(name)).unwrap());
            assert!(first == second, "the files are from different points in time");
        }
    });

    assert_eq!(fixture.list().len(), 5, "no snapshot of a first pass remains");
}

#[test]
fn a_frozen_backup_has_exactly_the_content_at_the_time_of_the_pause() {
    let fixture = Fixture::in_directory();
    let path = |name: &str| fixture.path("volume").join(name);
    fs::create_dir(path("old")).unwrap();
    for name in ["old/kept", "removed", "replaced", "grown", "secret.tmp"] {
        fs::write(path(name), name).unwrap();
    }

    let first = fixture.create(&["*.tmp"]).unwrap();
    let mut expected_tree = Vec::new();
    let write = || {
        // The contents keep their timestamps but get a new path.
        fs::rename(path("old"), path("new")).unwrap();
        fs::remove_file(path("removed")).unwrap();
        fs::remove_file(path("replaced")).unwrap();
        symlink("grown", path("replaced")).unwrap();
        fs::write(path("grown"), "grown".repeat(100_000)).unwrap();
        fs::hard_link(path("grown"), path("grown-too")).unwrap();
        let sparse = fs::File::create(path("sparse")).unwrap();
        sparse.write_at(b"in the middle", 3 << 20).unwrap();
        sparse.set_len(8 << 20).unwrap();
        fs::write(path("another.tmp"), "").unwrap();
        expected_tree = describe_tree(&fixture.path("volume"));
    };

    let write_after_resume = || {
        fs::write(path("grown"), "and again").unwrap();
        fs::write(path("later"), "").unwrap();
        fs::remove_file(path("new/kept")).unwrap();
        Ok(())
    };

    let mut writers =
        ScriptedWriters { before_pause: Some(Box::new(write)), on_resume: Some(Box::new(write_after_resume)) };
    let snapshot = fixture.create_frozen(&mut writers, &["*.tmp"]);
    drop(writers);
    assert_eq!((snapshot.consistency, snapshot.reason.as_ref()), (CopyConsistency::Frozen, None));
    assert_eq!(fixture.list(), [first, snapshot]);

    fixture.restore(None, "back").unwrap();
    expected_tree.retain(|entry| !entry.contains(".tmp "));
    assert_eq!(describe_tree(&fixture.path("back/my-data")), expected_tree);
    assert_eq!(fixture.check(), RepositoryReport::default());

    // Files that changed during the backup are read again and found to be already stored.
    let again = fixture.create(&["*.tmp"]).unwrap();
    fixture.restore(None, "again").unwrap();
    assert_eq!(fs::read_to_string(fixture.path("again/my-data/grown")).unwrap(), "and again");
    assert!(again.added_bytes < 100_000, "{again:?}");
}

#[test]
fn a_backup_that_could_not_be_frozen_is_stored_and_reports_the_reason() {
    let fixture = Fixture::in_directory();
    let refused = fixture.create_frozen(&mut ScriptedWriters::default(), &[]);
    assert_eq!((refused.consistency, refused.reason.as_deref()), (CopyConsistency::InUse, Some("nobody can pause it")));

    let on_resume = || Err(BackupError::Volume("it went on too early".to_owned()));
    let early = fixture.create_frozen(
        &mut ScriptedWriters { before_pause: Some(Box::new(|| {})), on_resume: Some(Box::new(on_resume)) },
        &[],
    );
    assert_eq!((early.consistency, early.reason.as_deref()), (CopyConsistency::InUse, Some("it went on too early")));

    let ids: Vec<String> = fixture.list().into_iter().map(|snapshot| snapshot.id).collect();
    assert_eq!(ids, [refused.id, early.id]);
    fixture.restore(None, "back").unwrap();
    assert_eq!(describe_tree(&fixture.path("back/my-data")), describe_tree(&fixture.path("volume")));
}
