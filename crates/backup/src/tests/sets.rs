//! Sets of volumes that are copied at one instant, and their retention.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::FileExt as _;

use orca_model::backup::spec::RetentionPolicy;
use orca_model::backup::{CopyConsistency, Lineage, Snapshot};
use orca_model::volume::VolumeId;

use super::{Fixture, HOST, PAUSE, ScriptedWriters, describe_tree};
use crate::create::{CreateRequest, SetMember};
use crate::repository::BackupError;
use crate::worker::{JobError, run_job};
use crate::{Job, Outcome, Task};

impl Fixture {
    /// A request for the fixture's volume and `shop/wal`, with the consistency of a service that has a pre-backup hook.
    fn two_volumes(&self) -> CreateRequest {
        let mut request =
            CreateRequest { consistency: CopyConsistency::Prepared, pause: PAUSE, ..self.create_request(HOST, &[]) };
        let volume = "shop/wal".parse().unwrap();
        request.volumes.push(SetMember { volume, directory: self.path("wal"), lineage: None });
        request
    }

    fn create_set(&self, request: CreateRequest, mut writers: ScriptedWriters<'_>) -> Result<Vec<Snapshot>, JobError> {
        match run_job(Job { access: self.access.clone(), task: Task::Create(request) }, &mut writers)? {
            Outcome::Created(snapshots) => Ok(snapshots),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn after_a_retried_pause_all_volumes_have_their_content_from_the_second_pause() {
    let fixture = Fixture::in_directory();
    fs::create_dir(fixture.path("wal")).unwrap();
    for name in ["patched", "shrunk", "grown", "holed"] {
        fs::write(fixture.path("wal").join(name), vec![1; 400_000]).unwrap();
    }

    let open = |name: &str| fs::File::options().write(true).open(fixture.path(name)).unwrap();
    let pauses = Cell::new(0_u8);
    let mut expected_trees = Vec::new();

    // Every file differs from its copy from before the pause.
    let before_pause = || {
        pauses.set(pauses.get() + 1);
        let round = pauses.get();
        open("volume/data").write_all_at(&[round; 10], 2_000_000).unwrap();
        open("wal/patched").write_all_at(&[round + 1], 399_999).unwrap();
        open("wal/shrunk").set_len(1_000 / u64::from(round)).unwrap();
        fs::write(fixture.path("wal/grown"), vec![round; 1_500_000 * usize::from(round)]).unwrap();
        open("wal/holed").set_len(0).unwrap();
        open("wal/holed").write_all_at(&[round], 300_000).unwrap();
        expected_trees = vec![describe_tree(&fixture.path("volume")), describe_tree(&fixture.path("wal"))];
    };

    let on_resume = || {
        open("wal/patched").write_all_at(b"later", 0).unwrap();
        if pauses.get() == 1 { Err(BackupError::Volume("a container was started".to_owned())) } else { Ok(()) }
    };
    let writers = ScriptedWriters { before_pause: Some(Box::new(before_pause)), on_resume: Some(Box::new(on_resume)) };
    let snapshots = fixture.create_set(fixture.two_volumes(), writers).unwrap();

    assert_eq!((pauses.get(), snapshots.len(), snapshots[0].at), (2, 2, snapshots[1].at));
    for ((snapshot, expected_tree), name) in snapshots.into_iter().zip(expected_trees).zip(["my-data", "wal"]) {
        assert_eq!((snapshot.consistency, snapshot.reason), (CopyConsistency::Frozen, None));
        let into = fixture.path(&format!("restored-{name}"));
        let volume = snapshot.volume;
        let host = HOST.to_owned();
        fixture.job(Task::Restore { volume, snapshot: Some(snapshot.id), host, into: into.clone() }).unwrap();
        assert_eq!(describe_tree(&into.join(name)), expected_tree);
    }
}

#[test]
fn a_set_with_an_unreadable_volume_stores_no_snapshot() {
    let fixture = Fixture::in_directory();
    for pause in [PAUSE, std::time::Duration::ZERO] {
        let error = fixture
            .create_set(CreateRequest { pause, ..fixture.two_volumes() }, ScriptedWriters::default())
            .unwrap_err()
            .to_string();
        assert!(error.contains("wal"), "{error}");
        assert_eq!(fs::read_dir(fixture.repository_root.join("snapshots")).unwrap().count(), 0);
    }
}

#[test]
fn a_backup_is_labelled_at_rest_only_if_no_container_started_during_it() {
    let fixture = Fixture::in_directory();
    let at_rest =
        CreateRequest { consistency: CopyConsistency::AtRest, pause: PAUSE, ..fixture.create_request(HOST, &[]) };
    fixture.create_set(at_rest.clone(), ScriptedWriters::default()).unwrap();
    fixture.create_set(at_rest, ScriptedWriters { before_pause: Some(Box::new(|| {})), on_resume: None }).unwrap();
    assert_eq!(
        Vec::from_iter(fixture.list().iter().map(|snapshot| snapshot.consistency)),
        [CopyConsistency::AtRest, CopyConsistency::Frozen]
    );
}

#[test]
fn retention_keeps_the_last_backup_of_a_replaced_volume() {
    let fixture = Fixture::in_directory();
    let create = |id: Option<u64>| {
        let mut request = CreateRequest { consistency: CopyConsistency::AtRest, ..fixture.create_request(HOST, &[]) };
        request.volumes[0].lineage = id.map(|id| Lineage { id: VolumeId(id), generation: 1 });
        fixture.create_set(request, ScriptedWriters::default()).unwrap().remove(0)
    };
    let [untagged, _, lost, current] = [None, Some(7), Some(7), Some(9)].map(create);
    fixture.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
    assert_eq!(fixture.list(), [untagged, lost, current]);
}

#[test]
fn a_backup_without_the_files_of_its_database_is_inconsistent_and_displaces_no_other() {
    let fixture = Fixture::in_directory();
    for lacks_database_files in [false, false, true, true] {
        let request = CreateRequest {
            consistency: CopyConsistency::AtRest,
            lacks_database_files,
            ..fixture.create_request(HOST, &[])
        };
        fixture.create_set(request, ScriptedWriters::default()).unwrap();
    }
    fixture.forget(RetentionPolicy { last: 2, ..RetentionPolicy::default() }).unwrap();

    let listed = fixture.list();
    assert_eq!(Vec::from_iter(listed.iter().map(Snapshot::is_incomplete)), [false, false, true, true]);
    assert_eq!(listed[3].consistency, CopyConsistency::InUse);
}
