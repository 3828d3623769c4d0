//! Rotation of data keys.

use std::collections::BTreeMap;

use orca_model::command::{Applied, Command, Entry, Refusal};
use orca_model::event::{Actor, EventKind};
use orca_model::secret::{
    Ciphertext, DATA_KEY_AGE_MAX, DataKeyId, Opaque, Scope, SealedDataKey, SealedValue, SecretName,
};
use orca_model::state::rotation::RotationStep;
use orca_model::state::{SecretRecord, State};
use orca_model::time::Timestamp;

use crate::apply::Apply as _;

const NOW: Timestamp = Timestamp(2);

/// Four of the ten large values of [`world`].
const BYTES_MAX: usize = 256 << 10;

/// A state built from its log. Sealed values are not really encrypted.
#[derive(Default)]
struct World {
    state: State,
    index: u64,
}

impl World {
    fn apply(&mut self, command: Command) -> Applied {
        self.index += 1;
        let entry = Entry { at: Timestamp(self.index), actor: Actor::Orca, source: None, command };
        let applied = self.state.apply(self.index, entry);
        for (name, record) in &self.state.secrets {
            assert!(self.state.data_keys.contains_key(&record.value.key), "{name} cannot be opened any more");
        }
        applied
    }

    fn apply_ok(&mut self, command: Command) {
        let applied = self.apply(command);
        assert!(matches!(applied, Applied::Done { .. }), "{applied:?}");
    }

    fn set(&mut self, name: &str, key: &DataKeyId, length: usize) {
        let name: SecretName = name.parse().unwrap();
        let version = self.state.secrets.get(&name).map_or(0, |record| record.version) + 1;
        self.apply_ok(Command::SetSecret { name, version, value: sealed(key, version, length) });
    }

    fn add_key(&mut self, scope: Scope) -> DataKeyId {
        let id = DataKeyId { scope, version: 1 };
        self.apply_ok(Command::NewDataKey { key: data_key(id.clone()), rotates: false });
        id
    }

    /// The command that carries out the next step of the rotation of the global secrets.
    fn next(&self) -> Command {
        match self.state.next_rotation_step(&Scope::Global, NOW, BYTES_MAX) {
            RotationStep::NewKey { version } => {
                let id = DataKeyId { scope: Scope::Global, version };
                Command::NewDataKey { key: data_key(id), rotates: true }
            }
            RotationStep::Reseal { key, secrets } => {
                let reseal = |record: &SecretRecord| sealed(&key.id, record.version, record.value.value.bytes.0.len());
                let values = secrets.into_iter().map(|(name, record)| (name.clone(), reseal(record)));
                Command::ResealSecrets { key: key.id.clone(), values: values.collect() }
            }
            RotationStep::Finish { key } => Command::FinishRotation { key: key.clone() },
        }
    }

    /// Runs one step and returns whether it was the last.
    fn step(&mut self) -> bool {
        let command = self.next();
        let text = serde_json::to_string(&command).unwrap();
        assert!(text.len() < 2 * BYTES_MAX, "an entry of {} bytes", text.len());
        let ends = matches!(command, Command::FinishRotation { .. });
        self.apply_ok(command);
        ends
    }

    fn versions(&self, scope: &Scope) -> Vec<u32> {
        self.state.data_keys.keys().filter(|id| id.scope == *scope).map(|id| id.version).collect()
    }
}

fn shop() -> Scope {
    Scope::Project("shop".parse().unwrap())
}

fn data_key(id: DataKeyId) -> SealedDataKey {
    let key = Ciphertext { nonce: Opaque(vec![]), bytes: Opaque(vec![]) };
    SealedDataKey { id, root: 1, created: Timestamp(1), key }
}

fn sealed(key: &DataKeyId, version: u32, length: usize) -> SealedValue {
    let value = Ciphertext { nonce: Opaque(vec![]), bytes: Opaque(vec![b'.'; length]) };
    SealedValue { key: key.clone(), version, value }
}

/// Ten large secrets, which do not fit into two entries, and one unaffected project secret.
fn world() -> (World, DataKeyId) {
    let mut world = World::default();
    let key = world.add_key(Scope::Global);
    for at in 0..10 {
        world.set(&format!("S{at}"), &key, 60 << 10);
    }
    let project_key = world.add_key(shop());
    world.set("shop/A", &project_key, 100);
    (world, key)
}

#[test]
fn a_rotation_resumes_after_an_interruption_at_any_step() {
    for steps in 0..6 {
        let (mut world, _) = world();
        let ended = (0..steps).any(|_| world.step());
        // Another node takes over the rotation with only the replicated state.
        world.state = serde_json::from_str(&serde_json::to_string(&world.state).unwrap()).unwrap();
        let mut more = 0;
        while !ended && !world.step() {
            more += 1;
            assert!(more < 10, "it does not end");
        }
        assert_eq!(world.versions(&Scope::Global), [2], "after {steps} steps");
        assert_eq!(world.versions(&shop()), [1]);
        let kinds: Vec<EventKind> = world.state.events.iter().map(|event| event.kind).collect();
        let count = |expected| kinds.iter().filter(|kind| **kind == expected).count();
        assert_eq!((count(EventKind::SecretsRotated), count(EventKind::DataKeyCreated)), (1, 3), "{kinds:?}");
    }
}

#[test]
fn a_secret_set_during_a_rotation_keeps_its_value_and_its_key() {
    let (mut world, old) = world();
    world.step();
    let late = world.next();

    // This value was sealed with the old key before the rotation started. It supersedes the value being resealed.
    world.set("S0", &old, 50);
    world.set("NEW", &old, 50);
    world.apply_ok(late);
    let record = &world.state.secrets[&"S0".parse().unwrap()];
    assert_eq!((record.version, record.value.value.bytes.0.len()), (2, 50));

    let early = Command::FinishRotation { key: DataKeyId { scope: Scope::Global, version: 2 } };
    assert!(matches!(world.apply(early.clone()), Applied::Refused(Refusal::SecretVersionConflict { .. })));
    while !world.step() {}
    assert_eq!(world.versions(&Scope::Global), [2]);
    assert!(matches!(world.apply(early), Applied::Unchanged { .. }), "finishing is idempotent");

    // A value sealed by a deleted key is refused, because it would be unreadable.
    let name = "S1".parse().unwrap();
    let value = sealed(&old, 2, 1);
    let applied = world.apply(Command::SetSecret { name, version: 2, value });
    assert!(matches!(applied, Applied::Refused(Refusal::NoDataKey(_))), "{applied:?}");

    world.step();
    assert_eq!(world.versions(&Scope::Global), [2, 3], "the next rotation makes a key of its own");
}

#[test]
fn an_expired_key_is_used_for_neither_sealing_nor_rotation() {
    let (mut world, key) = world();
    world.step();
    let later = Timestamp(1) + DATA_KEY_AGE_MAX;
    let id = |now| world.state.sealing_key(&Scope::Global, now).map(|key| key.id.version);
    assert_eq!((id(NOW), id(later)), (Some(2), None));
    assert_eq!(world.state.next_rotation_step(&Scope::Global, later, BYTES_MAX), RotationStep::NewKey { version: 3 });
    assert_eq!(world.state.sealing_key(&key.scope, NOW), Some(&data_key(DataKeyId { version: 2, ..key })));
    assert_eq!((world.state.sealing_key(&Scope::Cluster, NOW), world.state.next_data_key(&Scope::Cluster)), (None, 1));
}

#[test]
fn an_open_rotation_is_listed_once_per_scope_until_it_finishes() {
    let (mut world, _) = world();
    let global = &Scope::Global;
    assert_eq!(world.state.open_rotations(), BTreeMap::new());

    world.step();
    assert_eq!(world.state.open_rotations(), [(global, 10)].into());
    world.step();
    assert_eq!(world.state.open_rotations(), [(global, 6)].into());

    // The rotation was interrupted, and restarted when its key was itself due for rotation.
    let id = DataKeyId { scope: Scope::Global, version: 3 };
    world.apply_ok(Command::NewDataKey { key: data_key(id), rotates: true });
    assert_eq!(world.state.open_rotations(), [(global, 10)].into());

    while !world.step() {}
    assert_eq!(world.state.open_rotations(), BTreeMap::new());
}
