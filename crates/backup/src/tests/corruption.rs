//! Corrupt and missing files of every type. restic checks each repository after its repair.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use orca_model::backup::repository::{BadFile, FileProblem, RepositoryReport};
use orca_model::backup::spec::RetentionPolicy;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use rustic_core::FileType;

use super::{Fixture, HOST, KEYS, collect_files, corrupt_silently, describe_tree, retention_request};
use crate::catalog::Catalog;
use crate::create::CreateRequest;
use crate::progress::ProgressReporter;
use crate::repository::RepositoryHandle;
use crate::{Outcome, Task, store};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    FlippedBit,
    Truncated,
    Empty,
    Missing,
}

impl Fault {
    const ALL: [Fault; 4] = [Fault::FlippedBit, Fault::Truncated, Fault::Empty, Fault::Missing];

    fn apply(self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        let middle = content.len() / 2;
        match self {
            Fault::FlippedBit => content[middle] ^= 1,
            Fault::Truncated => content.truncate(middle),
            Fault::Empty => content.clear(),
            Fault::Missing => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, content).unwrap();
    }
}

impl Fixture {
    /// Replaces the volume's large file with three of one blob each. `b` is in the middle of their pack.
    fn with_three_files(self) -> Fixture {
        fs::remove_file(self.path("volume/data")).unwrap();
        for (seed, name) in (0..).zip(["a", "b", "c"]) {
            let mut content = vec![0; 20_000];
            StdRng::seed_from_u64(seed).fill_bytes(&mut content);
            fs::write(self.path("volume").join(name), content).unwrap();
        }
        self
    }

    /// The files below a directory of the repository, largest first.
    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        collect_files(&self.repository_root.join(directory), &mut files);
        files.sort_by_key(|path| std::cmp::Reverse(path.metadata().unwrap().len()));
        files
    }

    fn relative_path(&self, path: &Path) -> String {
        path.strip_prefix(&self.repository_root).unwrap().to_str().unwrap().to_owned()
    }

    fn repair(&self) -> RepositoryReport {
        match self.job(Task::Repair) {
            Ok(Outcome::Checked(report)) => report,
            other => panic!("{other:?}"),
        }
    }

    /// Replaces the content of all three files, and returns the files that a backup of it adds to `data/`.
    fn back_up_new_content(&self, content: &str) -> Vec<PathBuf> {
        for name in ["a", "b", "c"] {
            fs::write(self.path("volume").join(name), content).unwrap();
        }

        let earlier_packs = self.files("data");
        self.create(&[]).unwrap();
        self.files("data").into_iter().filter(|pack| !earlier_packs.contains(pack)).collect()
    }

    /// Keeps only the last backup, and returns the packs that a prune would delete a day later.
    fn prune_after_days(&self, days: u64) -> Vec<PathBuf> {
        let mut request = retention_request(RetentionPolicy { last: 1, ..RetentionPolicy::default() });
        request.now.0 += days * 24 * 3_600_000;
        self.job(Task::ApplyRetention(request)).unwrap();

        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let handle = RepositoryHandle::new(self.access.clone(), ProgressReporter, runtime.handle().clone()).unwrap();
        let repository = handle.open().unwrap();
        let cipher = repository.cipher();
        let catalog = Catalog::load(&*repository.store, &cipher).unwrap();

        let unused = catalog.stored.sizes.keys().filter(|id| !catalog.indexed.contains_key(*id));
        let expiring = unused.filter(|id| catalog.unindexed_packs().all(|other| other != *id));
        expiring.map(|id| self.repository_root.join(store::path(FileType::Pack, id))).collect()
    }

    fn run_restic(&self, arguments: &[&str]) {
        self.run_restic_at(&self.access.repository.to_string(), arguments);
    }

    /// Reads a bucket from the test server's directory, because that server lists no packs for restic's empty delimiter.
    fn run_restic_check(&self) {
        self.run_restic_at(self.repository_root.to_str().unwrap(), &["check", "--read-data", "--no-lock"]);
    }

    fn run_restic_at(&self, repository: &str, arguments: &[&str]) {
        let mut command = Command::new("restic");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.env("RESTIC_PASSWORD", self.access.password.expose()).env("AWS_DEFAULT_REGION", &self.access.region);
        command.env("AWS_ACCESS_KEY_ID", KEYS[0]).env("AWS_SECRET_ACCESS_KEY", KEYS[1]);
        command.args(["--no-cache", "--repo", repository]).args(arguments);

        let output = command.output().expect("`cargo xtask test` installs restic");
        assert!(output.status.success(), "{output:?}");
    }

    fn assert_restic_restores_the_volume(&self) {
        let target = self.path("by-restic");
        self.run_restic(&["restore", "latest", "--target", target.to_str().unwrap()]);
        for name in ["a", "b", "c"] {
            let restored = fs::read(target.join("shop/my-data").join(name)).unwrap();
            assert!(restored == fs::read(self.path("volume").join(name)).unwrap(), "{name}");
        }
        fs::remove_dir_all(target).unwrap();
    }

    fn assert_orca_restores_the_volume(&self, id: &str) {
        self.restore(Some(id), "by-orca").unwrap();
        assert_eq!(describe_tree(&self.path("by-orca/my-data")), describe_tree(&self.path("volume")));
        fs::remove_dir_all(self.path("by-orca")).unwrap();
    }

    fn assert_restic_accepts(&self) {
        self.run_restic_check();
        self.assert_restic_restores_the_volume();
    }
}

fn bad_paths(report: &RepositoryReport) -> Vec<&str> {
    report.bad_files.iter().map(|file| file.path.as_str()).collect()
}

/// One repository gets a bad file of each type, and a restore needs none of them.
fn survive_bad_metadata(fixture: Fixture) {
    let fixture = fixture.with_three_files();
    let id = fixture.create(&[]).unwrap().id;

    for fault in Fault::ALL {
        let other_id = fixture.create(&[]).unwrap().id;
        let other_snapshot = fixture.repository_root.join("snapshots").join(&other_id);
        let lock = fixture.repository_root.join("locks").join("1".repeat(64));
        fs::create_dir_all(lock.parent().unwrap()).unwrap();
        fs::copy(&other_snapshot, &lock).unwrap();

        let mut files = vec![fixture.repository_root.join("config"), other_snapshot.clone(), lock];
        files.extend(fixture.files("keys").into_iter().chain(fixture.files("index")));
        files.iter().for_each(|file| fault.apply(file));

        fixture.assert_orca_restores_the_volume(&id);
        let error = fixture.restore(Some(&other_id), "failed").unwrap_err().to_string();
        assert_eq!(error.contains(&format!("snapshots/{other_id} is corrupt")), fault != Fault::Missing, "{error}");
        let Ok(Outcome::Listed(_, _, skipped)) = fixture.job(Task::List) else { panic!("{fault:?}") };
        assert_eq!(skipped.iter().any(|file| file.snapshot_id() == Some(other_id.as_str())), fault != Fault::Missing);

        let found = fixture.check();
        let repaired = fixture.repair();
        for report in [&found, &repaired] {
            let paths = bad_paths(report);
            for prefix in ["config", "keys/", "index/"] {
                assert!(paths.iter().any(|path| path.starts_with(prefix)), "{fault:?}: {paths:?}");
            }
            assert_eq!(paths.contains(&fixture.relative_path(&other_snapshot).as_str()), fault != Fault::Missing);
            assert_eq!(report.lost_backups, [], "{fault:?}");
        }
        fixture.assert_restic_accepts();
    }

    assert_eq!(fixture.repair(), RepositoryReport::default());
}

#[test]
fn bad_metadata_in_a_directory_affects_no_other_backup_and_is_repaired() {
    survive_bad_metadata(Fixture::in_directory());
}

#[test]
#[ignore = "full tier"]
fn bad_metadata_in_a_bucket_affects_no_other_backup_and_is_repaired() {
    survive_bad_metadata(Fixture::in_bucket());
}

fn heal_bad_pack(fixture: Fixture, fault: Fault) {
    let fixture = fixture.with_three_files();
    let older = fixture.create(&[]).unwrap();
    let pack = fixture.files("data").remove(0);
    fault.apply(&pack);

    let error = fixture.restore(Some(&older.id), "failed").unwrap_err().to_string();
    for expected in [fixture.relative_path(&pack).as_str(), older.short_id(), "`orca backup repair`"] {
        assert!(error.starts_with("the repository is corrupt: ") && error.contains(expected), "{fault:?}: {error}");
    }

    // No file of the volume has changed.
    fixture.create(&[]).unwrap();
    fixture.assert_orca_restores_the_volume(&older.id);
    fixture.assert_restic_restores_the_volume();

    assert_eq!(fixture.repair().lost_backups, [], "{fault:?}");
    fixture.run_restic_check();
}

#[test]
#[ignore = "full tier"]
fn the_backup_after_a_failed_restore_heals_older_backups() {
    for fault in Fault::ALL {
        heal_bad_pack(Fixture::in_directory(), fault);
        heal_bad_pack(Fixture::in_bucket(), fault);
    }
}

#[test]
fn a_read_error_does_not_mark_a_pack_as_corrupt() {
    let fixture = Fixture::in_directory().with_three_files();
    let id = fixture.create(&[]).unwrap().id;
    let packs = fixture.files("data");
    let index = fixture.files("index").remove(0);

    // A link is listed with the length of its target as its size. Reading it fails, because the target is a directory.
    let tree_pack = &packs[1];
    let content = fs::read(tree_pack).unwrap();
    fs::remove_file(tree_pack).unwrap();
    symlink(format!(".{}", "/".repeat(content.len() - 1)), tree_pack).unwrap();

    let report = fixture.check();
    assert!(matches!(report.bad_files[..], [BadFile { problem: FileProblem::Unreadable(_), .. }]), "{report:?}");
    assert!(fixture.restore(Some(&id), "failed").is_err());
    assert!(fixture.job(Task::Repair).is_err());
    let later_id = fixture.create(&[]).unwrap().id;
    assert!(index.exists(), "the blobs of the pack are still listed");
    assert!(!fixture.repository_root.join("orca/corrupt").exists());

    fs::remove_file(tree_pack).unwrap();
    fs::write(tree_pack, content).unwrap();
    assert_eq!(fixture.check(), RepositoryReport::default());
    fixture.assert_orca_restores_the_volume(&id);
    fixture.assert_orca_restores_the_volume(&later_id);
    fixture.run_restic_check();
}

#[test]
fn a_restore_that_meets_a_corrupt_copy_of_a_blob_uses_the_other() {
    let fixture = Fixture::in_directory().with_three_files();
    let id = fixture.create(&[]).unwrap().id;
    // Without the index, the next backup stores every blob again.
    let index = fixture.files("index").remove(0);
    fs::rename(&index, fixture.path("index")).unwrap();
    fixture.create(&[]).unwrap();
    fs::rename(fixture.path("index"), &index).unwrap();

    for pack in &fixture.files("data")[..2] {
        let content = fs::read(pack).unwrap();
        Fault::FlippedBit.apply(pack);
        fixture.assert_orca_restores_the_volume(&id);

        fs::write(pack, content).unwrap();
        fixture.repair();
    }
}

#[test]
fn a_repair_keeps_the_intact_files_of_a_lost_backup_until_that_can_be_restored_again() {
    let fixture = Fixture::in_directory().with_three_files();
    let lost = fixture.create(&[]).unwrap();
    let pack = fixture.files("data").remove(0);
    Fault::FlippedBit.apply(&pack);

    let report = fixture.repair();
    assert_eq!(bad_paths(&report), [fixture.relative_path(&pack)]);
    assert!(report.has_lost(&lost.id) && report.salvaged_blobs == 3, "{report:?}");
    assert!(fixture.repository_root.join("orca/quarantine").join(fixture.relative_path(&pack)).exists());
    assert_eq!(fixture.list(), []);
    assert_eq!(fixture.repair().lost_backups, report.lost_backups);

    let salvaged = report.lost_backups[0].salvaged_snapshot.as_deref().unwrap();
    fixture.run_restic_check();
    fixture.run_restic(&["restore", salvaged, "--target", fixture.path("salvaged").to_str().unwrap()]);
    let restored = ["a", "b", "c"].map(|name| fixture.path("salvaged/shop/my-data").join(name).exists());
    assert_eq!(restored, [true, false, true]);

    fixture.create(&[]).unwrap();
    let report = fixture.repair();
    assert!(report.is_clean() && report.recovered_backups[0].id == lost.id, "{report:?}");
    fixture.assert_orca_restores_the_volume(&lost.id);
    assert_eq!(fixture.files("snapshots").len(), 2);
    fixture.assert_restic_accepts();
}

#[test]
fn a_quarantined_backup_survives_prunes_and_returns_with_its_files() {
    // Positions among the pack with the data, the pack with the trees, and the index file.
    for missing in [&[0_usize][..], &[1], &[0, 1, 2]] {
        let fixture = Fixture::in_directory().with_three_files();
        let id = fixture.create(&[]).unwrap().id;
        let original_tree = describe_tree(&fixture.path("volume"));
        let files = [fixture.files("data"), fixture.files("index")].concat();
        for position in missing {
            fs::rename(&files[*position], fixture.path(&position.to_string())).unwrap();
        }
        assert!(fixture.repair().has_lost(&id), "{missing:?}");

        let later_packs = fixture.back_up_new_content("second");
        fixture.back_up_new_content("third");
        let expiring = fixture.prune_after_days(1);
        assert!(later_packs.iter().any(|pack| expiring.contains(pack)), "later backups are still pruned: {missing:?}");

        for position in missing {
            fs::rename(fixture.path(&position.to_string()), &files[*position]).unwrap();
        }
        fixture.back_up_new_content("fourth");
        let expiring = fixture.prune_after_days(29);
        assert!(files.iter().all(|file| !expiring.contains(file)), "{missing:?}");
        fixture.run_restic_check();

        let report = fixture.repair();
        assert!(report.is_clean() && report.recovered_backups[0].id == id, "{missing:?}: {report:?}");
        fixture.restore(Some(&id), "restored").unwrap();
        assert_eq!(describe_tree(&fixture.path("restored/my-data")), original_tree);
        fixture.run_restic_check();
    }
}

#[test]
fn a_repair_unlists_the_packs_that_were_removed_before_their_prune() {
    let fixture = Fixture::in_directory().with_three_files();
    fixture.create(&[]).unwrap();
    fixture.back_up_new_content("second");
    let expiring = fixture.prune_after_days(1);
    assert!(!expiring.is_empty());
    for pack in &expiring {
        fs::remove_file(pack).unwrap();
    }

    let report = fixture.repair();
    assert_eq!((report.bad_files.len(), report.lost_backups.len()), (expiring.len(), 0));

    fixture.back_up_new_content("third");
    fixture.prune_after_days(2);
    fixture.run_restic_check();
}

#[test]
fn the_data_of_a_quarantined_backup_is_pruned_when_that_expires() {
    let fixture = Fixture::in_directory().with_three_files();
    fixture.create(&[]).unwrap();
    let packs = fixture.files("data");
    Fault::Missing.apply(&packs[1]);
    fixture.repair();
    // The data pack also has this file's blob, and must become entirely unused.
    fs::write(fixture.path("volume/same"), "other text").unwrap();
    fixture.back_up_new_content("first");

    for (days, is_kept) in [(29, true), (31, false)] {
        fixture.back_up_new_content(&days.to_string());
        assert_eq!(fixture.prune_after_days(days).contains(&packs[0]), !is_kept, "{days}");
        assert_eq!(fixture.files("orca/quarantine").is_empty(), !is_kept, "{days}");
    }
    fixture.run_restic_check();
}

#[test]
fn a_repair_that_stopped_at_any_write_is_completed_by_the_next() {
    // A file in place of a directory makes the writes below it fail.
    for blocked in ["snapshots", "index", "data"] {
        let fixture = Fixture::in_directory().with_three_files();
        let id = fixture.create(&[]).unwrap().id;
        let other_snapshot = fixture.repository_root.join("snapshots").join(fixture.create(&[]).unwrap().id);
        let pack = fixture.files("data").remove(0);
        fs::write(&pack, [fs::read(&pack).unwrap(), vec![0]].concat()).unwrap();
        Fault::FlippedBit.apply(&other_snapshot);
        fs::write(fixture.repository_root.join("index").join("1".repeat(64)), "").unwrap();

        let blocking_file = fixture.repository_root.join("orca/quarantine").join(blocked);
        fs::create_dir_all(blocking_file.parent().unwrap()).unwrap();
        fs::write(&blocking_file, "").unwrap();
        assert!(fixture.job(Task::Repair).is_err(), "{blocked}");
        fixture.assert_orca_restores_the_volume(&id);

        fs::remove_file(&blocking_file).unwrap();
        assert_eq!(fixture.repair().lost_backups, [], "{blocked}");
        fixture.run_restic_check();
    }
}

#[test]
fn retention_deletes_nothing_while_a_file_is_bad() {
    let keep = RetentionPolicy { last: 1, ..RetentionPolicy::default() };
    for (directory, fault) in [("snapshots", Fault::Empty), ("index", Fault::Missing), ("data", Fault::Truncated)] {
        let fixture = Fixture::in_directory().with_three_files();
        for _ in 0..3 {
            fixture.create(&[]).unwrap();
        }
        fault.apply(&fixture.files(directory)[0]);

        let error = fixture.forget(keep).unwrap_err().to_string();
        assert!(error.contains(&format!("{directory}/")) && error.ends_with("`orca backup repair`"), "{error}");
        assert_eq!(fixture.files("snapshots").len(), 3);
    }
}

#[test]
fn the_last_backup_of_a_removed_preview_is_deleted() {
    let fixture = Fixture::in_directory().with_three_files();
    fixture.job(Task::Create(CreateRequest { is_preview: true, ..fixture.create_request(HOST, &[]) })).unwrap();

    let mut request = retention_request(RetentionPolicy::default());
    request.previews = Some(Default::default());
    request.now.0 += 49 * 3_600_000;
    fixture.job(Task::ApplyRetention(request)).unwrap();
    assert_eq!(fixture.list(), []);
}

#[test]
fn a_listing_reads_only_new_snapshot_files_and_a_restore_reads_its_own() {
    let mut fixture = Fixture::in_directory();
    fixture.access.snapshot_cache = Some(fixture.path("cache"));
    let first = fixture.create(&[]).unwrap();
    assert_eq!(fixture.list().len(), 1);

    corrupt_silently(&fixture.files("snapshots")[0]);
    let second = fixture.create(&[]).unwrap();
    assert_eq!(fixture.list(), [first.clone(), second.clone()]);

    let into = fixture.path("restored");
    let restore = Task::Restore { volume: first.volume, snapshot: Some(first.id.clone()), host: HOST.to_owned(), into };
    let error = fixture.job(restore).unwrap_err().to_string();
    assert!(error.contains(&format!("snapshots/{}", first.id)), "{error}");

    fs::remove_file(fixture.repository_root.join("snapshots").join(first.id)).unwrap();
    assert_eq!(fixture.list(), [second]);
}

#[test]
fn a_listing_notices_that_a_cached_snapshot_file_was_overwritten() {
    for mut fixture in [Fixture::in_directory(), Fixture::in_bucket()] {
        fixture.access.snapshot_cache = Some(fixture.path("cache"));
        let snapshot = fixture.create(&[]).unwrap();
        let path = fixture.repository_root.join("snapshots").join(&snapshot.id);
        let content = fs::read(&path).unwrap();

        for fault in [Fault::FlippedBit, Fault::Truncated] {
            // The modification times must differ even if they have a coarse resolution.
            fs::write(&path, &content).unwrap();
            fs::File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            assert_eq!(fixture.list().len(), 1);

            fault.apply(&path);
            assert_eq!(fixture.list(), [], "{fault:?}");
        }
    }
}

#[test]
fn retention_deletes_no_backup_in_favour_of_a_cached_one_that_is_corrupt() {
    let mut fixture = Fixture::in_directory();
    fixture.access.snapshot_cache = Some(fixture.path("cache"));
    fixture.create(&[]).unwrap();
    let newest = fixture.create(&[]).unwrap();
    assert_eq!(fixture.list().len(), 2);

    corrupt_silently(&fixture.repository_root.join("snapshots").join(&newest.id));
    let error = fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap_err().to_string();
    assert!(error.contains("snapshots/"), "{error}");
    assert_eq!(fixture.files("snapshots").len(), 2);
}

#[test]
fn retention_ignores_backups_that_are_dated_in_the_future() {
    let fixture = Fixture::in_directory();
    for _ in 0..3 {
        fixture.create(&[]).unwrap();
    }

    let mut request = retention_request(RetentionPolicy { last: 1, ..RetentionPolicy::default() });
    request.now = request.now - std::time::Duration::from_secs(3_600);
    fixture.job(Task::ApplyRetention(request)).unwrap();
    assert_eq!(fixture.list().len(), 3);
}
