//! Sets of volumes that are copied at one instant, and their retention.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::FileExt as _;

use orca_model::backup::{CopyConsistency, Lineage, Snapshot};
use orca_model::spec::backup::RetentionPolicy;
use orca_model::volume::VolumeId;

use super::{HOST, PAUSE, World, Writing, tree};
use crate::create::{Creation, Member};
use crate::worker::attempt;
use crate::{Job, Outcome, Task};

impl World {
    /// The usual volume and `shop/wal`, after a `before` command.
    fn two_volumes(&self) -> Creation {
        let mut creation = Creation { copied: CopyConsistency::Prepared, pause: PAUSE, ..self.creation(HOST, &[]) };
        let volume = "shop/wal".parse().unwrap();
        creation.volumes.push(Member { volume, directory: self.path("wal"), lineage: None });
        creation
    }

    fn create_set(&self, creation: Creation, mut writers: Writing<'_>) -> Result<Vec<Snapshot>, String> {
        match attempt(Job { access: self.access.clone(), task: Task::Create(creation) }, &mut writers)? {
            Outcome::Made(snapshots) => Ok(snapshots),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn all_volumes_have_the_content_of_the_pause_that_succeeded() {
    let world = World::in_directory();
    fs::create_dir(world.path("wal")).unwrap();
    for name in ["patched", "shrunk", "grown", "holed"] {
        fs::write(world.path("wal").join(name), vec![1; 400_000]).unwrap();
    }
    let open = |name: &str| fs::File::options().write(true).open(world.path(name)).unwrap();
    let (pauses, mut then) = (Cell::new(0_u8), Vec::new());
    // Every file differs from its copy from before the pause.
    let before = || {
        pauses.set(pauses.get() + 1);
        let round = pauses.get();
        open("volume/data").write_all_at(&[round; 10], 2_000_000).unwrap();
        open("wal/patched").write_all_at(&[round + 1], 399_999).unwrap();
        open("wal/shrunk").set_len(1_000 / u64::from(round)).unwrap();
        fs::write(world.path("wal/grown"), vec![round; 1_500_000 * usize::from(round)]).unwrap();
        open("wal/holed").set_len(0).unwrap();
        open("wal/holed").write_all_at(&[round], 300_000).unwrap();
        then = vec![tree(&world.path("volume")), tree(&world.path("wal"))];
    };
    let after = || {
        open("wal/patched").write_all_at(b"later", 0).unwrap();
        if pauses.get() == 1 { Err("a container was started".to_owned()) } else { Ok(()) }
    };
    let writers = Writing { before: Some(Box::new(before)), after: Some(Box::new(after)) };
    let made = world.create_set(world.two_volumes(), writers).unwrap();

    assert_eq!((pauses.get(), made.len(), made[0].at), (2, 2, made[1].at));
    for ((snapshot, then), name) in made.into_iter().zip(then).zip(["my-data", "wal"]) {
        assert_eq!((snapshot.copied, snapshot.why), (CopyConsistency::Frozen, None));
        let into = world.path(&format!("restored-{name}"));
        let (volume, host) = (snapshot.volume, HOST.to_owned());
        world.job(Task::Restore { volume, snapshot: Some(snapshot.id), host, into: into.clone() }).unwrap();
        assert_eq!(tree(&into.join(name)), then);
    }
}

#[test]
fn a_set_with_an_unreadable_volume_stores_no_snapshot() {
    let world = World::in_directory();
    for pause in [PAUSE, std::time::Duration::ZERO] {
        let failed = world.create_set(Creation { pause, ..world.two_volumes() }, Writing::default()).unwrap_err();
        assert!(failed.contains("wal"), "{failed}");
        assert_eq!(fs::read_dir(world.files.join("snapshots")).unwrap().count(), 0);
    }
}

#[test]
fn a_volume_is_at_rest_only_if_no_container_appeared_during_the_backup() {
    let world = World::in_directory();
    let at_rest = || Creation { copied: CopyConsistency::AtRest, pause: PAUSE, ..world.creation(HOST, &[]) };
    world.create_set(at_rest(), Writing::default()).unwrap();
    world.create_set(at_rest(), Writing { before: Some(Box::new(|| {})), after: None }).unwrap();
    assert_eq!(
        Vec::from_iter(world.list().iter().map(|one| one.copied)),
        [CopyConsistency::AtRest, CopyConsistency::Frozen]
    );
}

#[test]
fn retention_keeps_the_last_backup_of_a_replaced_volume() {
    let world = World::in_directory();
    let create = |id: Option<u64>| {
        let mut creation = Creation { copied: CopyConsistency::AtRest, ..world.creation(HOST, &[]) };
        creation.volumes[0].lineage = id.map(|id| Lineage { id: VolumeId(id), generation: 1 });
        world.create_set(creation, Writing::default()).unwrap().remove(0)
    };
    let [untagged, _, lost, current] = [None, Some(7), Some(7), Some(9)].map(create);
    world.forget(RetentionPolicy { last: 1, ..RetentionPolicy::default() }).unwrap();
    assert_eq!(world.list(), [untagged, lost, current]);
}
