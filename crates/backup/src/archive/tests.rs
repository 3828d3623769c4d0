//! Backups under adverse conditions, checked by restoring them with Orca and with `restic`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use orca_model::backup::spec::RetentionPolicy;
use orca_model::backup::{CopyConsistency, Snapshot, VolumeName};
use rand::rngs::StdRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, FileType, LsOptions, ReadSource, ReadSourceEntry, RusticResult, SnapshotOptions};
use rustix::fs::XattrFlags;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{Archiver, Draft};
use crate::chunker::Chunker;
use crate::progress::ProgressReporter;
use crate::repository::{OpenRepository, RepositoryHandle, hole_bytes, snapshot_path};
use crate::source::{UnopenedFile, Volume};
use crate::tests::retention_request;
use crate::{Access, Secret};

const PASSWORD: &str = "correct horse";
const HOST: &str = "test";

struct Fixture {
    directory: TempDir,
    runtime: Runtime,
}

/// A volume whose entries were listed before its files changed.
struct ListedVolume(std::sync::Mutex<Vec<RusticResult<ReadSourceEntry<UnopenedFile>>>>);

impl ReadSource for ListedVolume {
    type Open = UnopenedFile;
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<UnopenedFile>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        std::mem::take(&mut *self.0.lock().unwrap()).into_iter()
    }
}

impl Fixture {
    fn new() -> Fixture {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let fixture = Fixture { directory: tempfile::tempdir().unwrap(), runtime };
        fs::create_dir(fixture.path("volume")).unwrap();
        fs::write(fixture.path("volume/table"), "page 1, page 2").unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn open(&self) -> OpenRepository {
        let access = Access {
            repository: self.path("repository").to_str().unwrap().parse().unwrap(),
            password: Secret::from(PASSWORD.to_owned()),
            region: String::new(),
            access_key: Secret::default(),
            secret_key: Secret::default(),
            repository_must_exist: false,
            is_default_schedule: false,
            snapshot_cache: None,
        };

        RepositoryHandle::new(access, ProgressReporter, self.runtime.handle().clone())
            .unwrap()
            .open_or_create()
            .unwrap()
    }

    fn list_volume(&self) -> ListedVolume {
        ListedVolume(Vec::from_iter(Volume::new(&self.path("volume"), "data", &[]).unwrap().entries()).into())
    }

    fn draft(&self, archiver: &Archiver, source: &ListedVolume) -> Draft {
        archiver.write(source, &self.path("volume"), &snapshot_path(&volume()), snapshot(), None).unwrap()
    }

    fn back_up(&self, source: &ListedVolume) -> SnapshotFile {
        let archiver = self.open().archiver().unwrap();
        archiver.commit(self.draft(&archiver, source)).unwrap()
    }

    /// Restores the newest backup into `restored/data`.
    fn restore(&self) -> Snapshot {
        self.open().restore(&volume(), None, HOST, &self.path("restored")).unwrap()
    }

    fn restic(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new("restic");
        command.env("RESTIC_PASSWORD", PASSWORD).arg("--no-cache").arg("-r").arg(self.path("repository"));
        command.args(arguments).output().expect("`cargo xtask test` installs restic")
    }

    fn assert_restic_accepts(&self) {
        let checked = self.restic(&["check", "--read-data"]);
        assert!(checked.status.success(), "{checked:?}");
    }

    fn remove_all(repository: &OpenRepository, kind: FileType) {
        for id in repository.store.list(kind).unwrap() {
            repository.store.remove(kind, &id, false).unwrap();
        }
    }
}

fn volume() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn snapshot() -> SnapshotFile {
    let mut options = SnapshotOptions::default();
    options.host = Some(HOST.to_owned());
    options.add_tags(&format!("orca,{}", CopyConsistency::AtRest.as_str())).unwrap().to_snapshot().unwrap()
}

fn read_xattr(path: &Path, name: &str) -> rustix::io::Result<Vec<u8>> {
    let mut value = vec![0_u8; 256];
    rustix::fs::getxattr(path, name, &mut value[..]).map(|length| value[..length].to_vec())
}

fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

#[test]
fn a_file_that_shrinks_during_the_backup_is_stored_with_the_size_that_was_read() {
    let fixture = Fixture::new();
    fs::write(fixture.path("volume/replaced"), "text").unwrap();
    let listed = fixture.list_volume();
    fs::write(fixture.path("volume/table"), "page 1").unwrap();
    fs::remove_file(fixture.path("volume/replaced")).unwrap();
    std::os::unix::fs::symlink("table", fixture.path("volume/replaced")).unwrap();
    fixture.back_up(&listed);

    let restored = fixture.restore();
    assert_eq!((restored.bytes, restored.resized_files), (6, Vec::new()));
    assert_eq!(fs::read_to_string(fixture.path("restored/data/table")).unwrap(), "page 1");
    assert!(!fixture.path("restored/data/replaced").exists(), "a link was followed");
    fixture.assert_restic_accepts();
}

#[test]
fn a_file_that_is_replaced_by_a_larger_one_during_the_backup_is_not_truncated() {
    let fixture = Fixture::new();
    let listed = fixture.list_volume();
    fs::write(fixture.path("next"), "page 1, page 2, page 3").unwrap();
    fs::rename(fixture.path("next"), fixture.path("volume/table")).unwrap();
    fixture.back_up(&listed);
    assert!(fixture.restore().resized_files.is_empty());
    assert_eq!(fs::read_to_string(fixture.path("restored/data/table")).unwrap(), "page 1, page 2, page 3");
}

#[test]
fn a_backup_of_an_older_release_is_restored_with_a_size_warning_and_its_blobs_are_reused() {
    let fixture = Fixture::new();
    fs::write(fixture.path("volume/large"), random_bytes(1, 4 << 20)).unwrap();
    for name in ["grown", "was-empty"] {
        fs::write(fixture.path("volume").join(name), "page 1").unwrap();
    }

    let listed = fixture.list_volume();
    for entry in listed.0.lock().unwrap().iter_mut().flatten() {
        match entry.node.name.as_str() {
            "grown" => entry.node.meta.size = 2,
            "was-empty" => entry.node.meta.size = 0,
            "table" => entry.node.meta.size = 100,
            _ => {}
        }
    }

    // Earlier releases used the library's archiver.
    let mut options = BackupOptions::default();
    options.as_path = Some(snapshot_path(&volume()));

    let repository = fixture.open().repository.to_indexed_ids().unwrap();
    repository.archive(&options, &listed, snapshot(), &[fixture.path("volume")]).unwrap();
    assert_eq!(fixture.restore().resized_files, ["grown", "table", "was-empty"]);

    for name in ["grown", "large", "table", "was-empty"] {
        let [restored, original] =
            ["restored/data", "volume"].map(|root| fs::read(fixture.path(root).join(name)).unwrap());
        assert!(restored == original, "{name}");
    }

    fs::rename(fixture.path("volume/large"), fixture.path("volume/renamed")).unwrap();
    let summary = fixture.back_up(&fixture.list_volume()).summary.unwrap();
    assert_eq!((summary.files_new, summary.data_blobs), (1, 0), "both archivers split a file alike");
}

#[test]
fn names_of_one_inode_are_restored_as_hard_links_only_if_they_had_the_same_content() {
    use std::os::unix::fs::MetadataExt as _;
    let fixture = Fixture::new();
    for name in ["volume/twin", "volume/was-twin"] {
        fs::hard_link(fixture.path("volume/table"), fixture.path(name)).unwrap();
    }

    let listed = fixture.list_volume();
    fs::write(fixture.path("next"), "other").unwrap();
    fs::rename(fixture.path("next"), fixture.path("volume/was-twin")).unwrap();
    fixture.back_up(&listed);
    fixture.restore();
    assert_eq!(fs::read_to_string(fixture.path("restored/data/was-twin")).unwrap(), "other");
    assert_eq!(fs::metadata(fixture.path("restored/data/twin")).unwrap().nlink(), 2);
}

#[test]
fn an_unchanged_file_is_stored_again_if_its_pack_is_missing() {
    let fixture = Fixture::new();
    fixture.back_up(&fixture.list_volume());
    assert_eq!(fixture.back_up(&fixture.list_volume()).summary.unwrap().files_unmodified, 1);

    let store = fixture.open().store;
    // The pack with the trees is larger.
    let (data, _) = store.list_with_size(FileType::Pack).unwrap().into_iter().min_by_key(|(_, size)| *size).unwrap();
    store.remove(FileType::Pack, &data, false).unwrap();
    assert_eq!(fixture.back_up(&fixture.list_volume()).summary.unwrap().data_blobs, 1);

    fixture.restore();
    assert_eq!(fs::read_to_string(fixture.path("restored/data/table")).unwrap(), "page 1, page 2");
    fixture.assert_restic_accepts();
}

#[test]
fn backups_after_a_corrupt_parent_tree_do_not_depend_on_it() {
    let fixture = Fixture::new();
    fixture.back_up(&fixture.list_volume());
    let store = fixture.open().store;

    // The pack with the trees is larger.
    let (trees, size) =
        store.list_with_size(FileType::Pack).unwrap().into_iter().max_by_key(|(_, size)| *size).unwrap();
    store.write_bytes(FileType::Pack, &trees, false, vec![0_u8; size as usize].into()).unwrap();
    assert_eq!(fixture.back_up(&fixture.list_volume()).summary.unwrap().files_new, 1);
    assert_eq!(fixture.back_up(&fixture.list_volume()).summary.unwrap().files_unmodified, 1);

    let id = fixture.restore().id;
    let restored = fixture.restic(&["restore", &id, "--target", fixture.path("by-restic").to_str().unwrap()]);
    assert!(restored.status.success(), "{restored:?}");

    for path in ["restored/data/table", "by-restic/shop/data/table"] {
        assert_eq!(fs::read_to_string(fixture.path(path)).unwrap(), "page 1, page 2");
    }
}

#[test]
fn no_snapshot_is_written_if_reused_data_disappears_during_the_backup() {
    for kind in [FileType::Pack, FileType::Index] {
        let fixture = Fixture::new();
        fixture.back_up(&fixture.list_volume());
        let archiver = fixture.open().archiver().unwrap();
        let draft = fixture.draft(&archiver, &fixture.list_volume());
        Fixture::remove_all(&archiver.repository, kind);
        let error = archiver.commit(draft).unwrap_err().to_string();
        assert!(error.contains("was removed from the repository during the backup"), "{error}");
        assert_eq!(archiver.repository.list().unwrap().len(), 1);
    }
}

#[test]
fn a_running_backup_blocks_every_prune_and_fails_if_its_lock_is_removed() {
    let fixture = Fixture::new();
    let archiver = fixture.open().archiver().unwrap();
    for _ in 0..2 {
        archiver.commit(fixture.draft(&archiver, &fixture.list_volume())).unwrap();
    }

    let draft = fixture.draft(&archiver, &fixture.list_volume());
    let pruned = fixture.restic(&["prune"]);
    assert!(String::from_utf8_lossy(&pruned.stderr).contains("already locked"), "{pruned:?}");

    let other_client = fixture.open();
    let request = retention_request(RetentionPolicy { last: 1, ..RetentionPolicy::default() });
    let error = other_client.apply_retention(&request).unwrap_err().to_string();
    assert!(error.starts_with("the repository is locked by PID"), "{error}");

    assert!(fixture.restic(&["unlock", "--remove-all"]).status.success());
    let error = archiver.commit(draft).unwrap_err().to_string();
    assert!(error.contains("expired or was removed"), "{error}");
    assert_eq!(other_client.list().unwrap().len(), 2);

    other_client.apply_retention(&request).unwrap();
    assert_eq!((other_client.list().unwrap().len(), other_client.store.list_locks().unwrap().len()), (1, 0));
}

#[test]
fn holes_do_not_count_towards_the_space_that_a_restore_needs() {
    let fixture = Fixture::new();
    fs::File::create(fixture.path("volume/sparse")).unwrap().set_len(4 << 20).unwrap();
    fs::hard_link(fixture.path("volume/sparse"), fixture.path("volume/twin")).unwrap();
    let snapshot = fixture.back_up(&fixture.list_volume());
    let repository = fixture.open().repository.to_indexed().unwrap();
    let node = repository.node_from_snapshot_and_path(&snapshot, "/shop").unwrap();
    assert_eq!(hole_bytes(repository.ls(&node, &LsOptions::default()).unwrap()).unwrap(), 4 << 20);
}

#[test]
fn the_volume_root_keeps_its_default_acl_and_extended_attributes() {
    // An ACL is its version, 2, followed by entries of tag, permissions and ID. These entries are for the owner,
    // user 1000, the group, the mask and others.
    let entries =
        [(0x01_u16, 7_u16, u32::MAX), (0x02, 5, 1000), (0x04, 5, u32::MAX), (0x10, 5, u32::MAX), (0x20, 0, u32::MAX)];

    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        acl.extend(tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(id.to_le_bytes()));
    }

    let attributes =
        [("system.posix_acl_access", acl.as_slice()), ("system.posix_acl_default", &acl), ("user.origin", b"\0\xff")];

    let fixture = Fixture::new();
    for (name, value) in attributes {
        rustix::fs::setxattr(fixture.path("volume"), name, value, XattrFlags::empty()).unwrap();
    }

    fixture.back_up(&fixture.list_volume());
    fixture.restore();
    for (name, value) in attributes {
        assert_eq!(read_xattr(&fixture.path("restored/data"), name).unwrap(), value, "{name}");
    }

    assert!(
        read_xattr(&fixture.path("restored/data/table"), "system.posix_acl_access").is_err(),
        "it inherited an ACL"
    );
}

/// A reader that returns so little that the chunker never has a whole block to search.
struct SmallReads<'a>(&'a [u8]);

impl std::io::Read for SmallReads<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let length = buffer.len().min(4000);
        self.0.read(&mut buffer[..length])
    }
}

#[test]
fn the_search_in_stripes_finds_the_same_boundaries_as_the_sequential_one() {
    fn lengths(mut file: impl std::io::Read) -> Vec<usize> {
        let mut chunker = Chunker::new(0x003D_A335_8B4D_C173);
        std::iter::from_fn(|| chunker.next_blob(&mut file).unwrap().map(<[u8]>::len)).collect()
    }

    let content = random_bytes(1, 16 << 20);
    let sequential = lengths(SmallReads(&content));
    assert!(sequential.len() > 6, "{sequential:?}");
    assert_eq!(lengths(content.as_slice()), sequential);
}

#[test]
fn blobs_add_up_to_the_file_and_do_not_depend_on_how_it_is_read() {
    let mut chunker = Chunker::new(0x003D_A335_8B4D_C173);
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        // A repeated byte other than zero has no boundary.
        let content = if seed == 0 { vec![1; 9 << 20] } else { random_bytes(seed, random.random_range(0..3 << 20)) };
        let lengths = [0, random.random_range(0..=content.len())].map(|split| {
            let mut file = std::io::Read::chain(&content[..split], &content[split..]);
            let mut joined = Vec::new();
            let mut lengths = Vec::new();
            chunker.reset();
            while let Some(blob) = chunker.next_blob(&mut file).unwrap() {
                joined.extend_from_slice(blob);
                lengths.push(blob.len());
            }
            assert!(joined == content, "seed {seed}");
            lengths
        });
        assert_eq!(lengths[0], lengths[1], "seed {seed}");
    }
}
