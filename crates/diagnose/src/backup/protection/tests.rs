use orca_cluster::apply::Apply as _;
use orca_config::toml::{self, SourceFile};
use orca_model::backup::{BackupUpdate, CopyConsistency, Lineage, Origin, Snapshot};
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{NodeId, VolumeId};
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue, SealingPublicKey};
use orca_model::spec::Settings;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::{Location, VolumeKind};

use super::*;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const NAMED_VOLUME: &str = r#"volume = { name = "data", path = "/data" }"#;

fn apply(state: &mut State, command: Command) {
    let index = state.generation.0 + 1;
    state.apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
}

fn update(state: &mut State, update: BackupUpdate) {
    apply(state, Command::Backup(Box::new(update)));
}

fn service() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn volume() -> VolumeName {
    "shop/data".parse().unwrap()
}

/// Two nodes, and a service with these keys whose volume is on n2.
fn cluster(keys: &str) -> State {
    let mut state = State { version: ClusterVersion::V4, ..State::default() };
    for name in ["n1", "n2"] {
        apply(&mut state, Command::Admit(NewNode::server(name, name, SealingPublicKey(OpaqueBytes(Vec::new())))));
    }

    let text = format!("[[service]]\nname = \"db\"\nimage = \"db:1\"\n{keys}");
    let parsed = toml::project(&SourceFile { name: "service.toml".to_owned(), text }, &service().project).unwrap();
    apply(&mut state, Command::PutServices(PutServices::replacing_project(parsed)));

    let copy = (N2, Location::of_named_volume(&volume()));
    state.put_volume(&volume(), copy, VolumeKind::Named, VolumeStatus::Ready, Timestamp(1));
    state
}

fn set_repository(state: &mut State, repository: &str, allow_local: bool) {
    let key = repository.starts_with("s3:").then_some("${secrets.KEY}");
    let backup = serde_json::json!({ "repository": repository, "allow_local": allow_local, "access_key": key, "secret_key": key });
    let settings = Settings { backup: Some(serde_json::from_value(backup).unwrap()), ..Settings::default() };
    apply(state, Command::SetSettings(Box::new(settings)));
}

fn back_up(state: &mut State, readers: &[NodeId]) {
    let lineage = Some(Lineage { id: state.volumes[&volume()].id, generation: 1 });
    let snapshot = Snapshot {
        id: "ab".to_owned(),
        volume: volume(),
        at: Timestamp(1),
        bytes: 1,
        added_bytes: 1,
        resized_files: Vec::new(),
        has_failed: false,
        is_misdated: false,
        consistency: CopyConsistency::Frozen,
        reason: None,
        origin: Some(Origin { cluster: "n1".to_owned(), lineage, volumes: Some(1), wal: None }),
    };
    let repository = state.settings.backup.as_ref().unwrap().repository.clone();

    update(state, BackupUpdate::Created(snapshot));
    update(state, BackupUpdate::Written { node: N2, repository });
    update(state, BackupUpdate::Readers { volume: volume(), nodes: readers.iter().copied().collect() });
}

fn codes(state: &State) -> Vec<String> {
    unprotected_volumes(state, &service(), Timestamp(1)).into_iter().map(|volume| volume.code).collect()
}

#[test]
fn a_volume_is_unprotected_until_another_node_has_found_its_backup() {
    let mut state = cluster(NAMED_VOLUME);
    assert_eq!(codes(&state), ["no-repository"]);

    set_repository(&mut state, "/mnt/backups", false);
    assert_eq!(codes(&state), ["no-backup"]);

    back_up(&mut state, &[N2]);
    assert_eq!(codes(&state), ["local-backup"]);
    let notes = doctor_notes(&state, Timestamp(1));
    assert!(notes.len() == 1 && notes[0].ok && notes[0].message.ends_with("only on n2"), "{notes:?}");

    back_up(&mut state, &[N1, N2]);
    assert!(codes(&state).is_empty() && doctor_notes(&state, Timestamp(1)).is_empty());
}

#[test]
fn a_backup_stops_counting_when_its_reader_repository_or_volume_is_replaced() {
    let mut protected = cluster(NAMED_VOLUME);
    set_repository(&mut protected, "/mnt/backups", false);
    back_up(&mut protected, &[N1, N2]);

    let mut without_reader = protected.clone();
    without_reader.nodes.remove(&N1);
    assert_eq!(codes(&without_reader), ["local-backup"]);

    let mut with_new_repository = protected.clone();
    set_repository(&mut with_new_repository, "/mnt/other", false);
    assert_eq!(codes(&with_new_repository), ["no-backup"]);

    protected.volumes.get_mut(&volume()).unwrap().id = VolumeId(999);
    assert_eq!(codes(&protected), ["no-backup"]);
}

#[test]
fn a_bucket_protects_a_volume_unless_it_is_on_a_loopback_address() {
    for (host, is_local) in
        [("s3.example.com", false), ("127.0.0.1:9000", true), ("[::1]:9000", true), ("localhost", true)]
    {
        let mut state = cluster(NAMED_VOLUME);
        set_repository(&mut state, &format!("s3:http://{host}/bucket"), false);
        back_up(&mut state, &[]);
        assert_eq!(codes(&state).len(), usize::from(is_local), "{host}");
    }
}

#[test]
fn the_configuration_can_accept_each_risk() {
    assert!(codes(&cluster(r#"volume = { name = "data", path = "/data", backup = false }"#)).is_empty());

    let disabled = cluster(&format!("{NAMED_VOLUME}\nbackup = {{ enabled = false }}"));
    assert!(disabled.services.contains_key(&service()) && codes(&disabled).is_empty());
    assert!(disabled.backed_up_volumes(&service()).is_empty());

    let mut local = cluster(NAMED_VOLUME);
    set_repository(&mut local, "/mnt/backups", true);
    assert_eq!(codes(&local), ["no-backup"]);
    back_up(&mut local, &[N2]);
    assert!(codes(&local).is_empty());
}

#[test]
fn a_backup_protects_only_while_it_is_recent_and_its_key_is_saved() {
    const HOUR: u64 = 60 * 60 * 1000;
    let mut state = State { version: ClusterVersion::NEWEST, ..cluster(NAMED_VOLUME) };
    set_repository(&mut state, "/mnt/backups", false);
    let key = |version| {
        let key = DataKeyId { scope: Scope::Cluster, version: 1 };
        let value = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
        BackupUpdate::Key(SealedValue { key, version, value })
    };
    let fails_doctor = |state: &State| doctor_notes(state, Timestamp(1)).iter().any(Finding::is_failed);

    for version in [1, 2] {
        update(&mut state, key(version));
        back_up(&mut state, &[N1, N2]);
        assert_eq!((codes(&state), fails_doctor(&state)), (vec!["no-recovery-file".to_owned()], true));
        update(&mut state, BackupUpdate::KeyExported(version));
        assert_eq!((codes(&state), fails_doctor(&state)), (Vec::new(), false));
    }

    assert_eq!(state.backup_schedule(), Some("0 3 * * *"));
    for is_unscheduled in [false, true] {
        state.settings.backup.as_mut().unwrap().is_unscheduled = is_unscheduled;
        assert_eq!(state.backup_schedule().is_none(), is_unscheduled);
        assert_eq!(unprotected_volumes(&state, &service(), Timestamp(72 * HOUR))[0].code, "old-backup");
    }
}
