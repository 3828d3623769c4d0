//! Rotation of data keys.

use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry, Refusal};
use orca_model::event::{Actor, EventKind};
use orca_model::secret::{
    Ciphertext, DATA_KEY_AGE_MAX, DataKeyId, OpaqueBytes, Scope, SealedDataKey, SealedValue, SecretName,
};
use orca_model::state::State;
use orca_model::state::rotation::RotationStep;
use orca_model::time::Timestamp;

use crate::apply::Apply as _;

const NOW: Timestamp = Timestamp(2);

/// The size limit of one reseal entry. It fits four of the ten large values of [`with_secrets`].
const BYTES_MAX: usize = 256 << 10;

/// A state built from its log. Sealed values are not really encrypted.
#[derive(Default)]
struct Fixture {
    state: State,
    index: u64,
}

impl Fixture {
    fn apply(&mut self, command: Command) -> CommandResult {
        self.index += 1;
        let entry = Entry { at: Timestamp(self.index), actor: Actor::Orca, source: None, command };
        let applied = self.state.apply(self.index, entry);
        for (name, record) in &self.state.secrets {
            assert!(self.state.data_keys.contains_key(&record.value.key), "{name} can no longer be decrypted");
        }
        applied
    }

    fn apply_ok(&mut self, command: Command) {
        let applied = self.apply(command);
        assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
    }

    fn set_secret(&mut self, name: &str, key: &DataKeyId, length: usize) {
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
    fn next_command(&self) -> Command {
        match self.state.next_rotation_step(&Scope::Global, NOW, BYTES_MAX) {
            RotationStep::NewKey { version } => {
                let id = DataKeyId { scope: Scope::Global, version };
                Command::NewDataKey { key: data_key(id), rotates: true }
            }
            RotationStep::Reseal { key, secrets } => {
                let values = secrets.into_iter().map(|(name, value)| (name.clone(), reseal(&key.id, value)));
                Command::ResealSecrets { key: key.id.clone(), values: values.collect() }
            }
            RotationStep::Finish { key } => Command::FinishRotation { key: key.clone() },
        }
    }

    /// Runs one step and returns whether it was the last.
    fn step(&mut self) -> bool {
        let command = self.next_command();
        let text = serde_json::to_string(&command).unwrap();
        assert!(text.len() < 2 * BYTES_MAX, "an entry of {} bytes", text.len());
        let is_last = matches!(command, Command::FinishRotation { .. });
        self.apply_ok(command);
        is_last
    }

    fn versions(&self, scope: &Scope) -> Vec<u32> {
        self.state.data_keys.keys().filter(|id| id.scope == *scope).map(|id| id.version).collect()
    }
}

fn shop() -> Scope {
    Scope::Project("shop".parse().unwrap())
}

fn data_key(id: DataKeyId) -> SealedDataKey {
    let key = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
    SealedDataKey { id, root: 1, created: Timestamp(1), key }
}

fn reseal(key: &DataKeyId, value: &SealedValue) -> SealedValue {
    sealed(key, value.version, value.value.bytes.0.len())
}

fn sealed(key: &DataKeyId, version: u32, length: usize) -> SealedValue {
    let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![b'.'; length]) };
    SealedValue { key: key.clone(), version, value }
}

/// Ten large secrets, which do not fit into two entries, and one unaffected project secret.
fn with_secrets() -> (Fixture, DataKeyId) {
    let mut fixture = Fixture::default();
    let key = fixture.add_key(Scope::Global);
    for at in 0..10 {
        fixture.set_secret(&format!("S{at}"), &key, 60 << 10);
    }
    let project_key = fixture.add_key(shop());
    fixture.set_secret("shop/A", &project_key, 100);
    (fixture, key)
}

fn count_of(kinds: &[EventKind], expected: EventKind) -> usize {
    kinds.iter().filter(|kind| **kind == expected).count()
}

#[test]
fn a_rotation_resumes_after_an_interruption_at_any_step() {
    for steps in 0..6 {
        let (mut fixture, _) = with_secrets();
        let has_finished = (0..steps).any(|_| fixture.step());
        // Another node takes over the rotation with only the replicated state.
        fixture.state = serde_json::from_str(&serde_json::to_string(&fixture.state).unwrap()).unwrap();
        let mut extra_steps = 0;
        while !has_finished && !fixture.step() {
            extra_steps += 1;
            assert!(extra_steps < 10, "the rotation does not finish");
        }
        assert_eq!(fixture.versions(&Scope::Global), [2], "after {steps} steps");
        assert_eq!(fixture.versions(&shop()), [1]);
        let kinds: Vec<EventKind> = fixture.state.events.iter().map(|event| event.kind).collect();
        assert_eq!(
            (count_of(&kinds, EventKind::SecretsRotated), count_of(&kinds, EventKind::DataKeyCreated)),
            (1, 3),
            "{kinds:?}"
        );
    }
}

#[test]
fn a_secret_set_during_a_rotation_keeps_its_value_and_its_key() {
    let (mut fixture, old) = with_secrets();
    fixture.step();
    let delayed_reseal = fixture.next_command();

    // This value was sealed with the old key before the rotation started. It supersedes the value being resealed.
    fixture.set_secret("S0", &old, 50);
    fixture.set_secret("NEW", &old, 50);
    fixture.apply_ok(delayed_reseal);
    let record = &fixture.state.secrets[&"S0".parse().unwrap()];
    assert_eq!((record.version, record.value.value.bytes.0.len()), (2, 50));

    let finish = Command::FinishRotation { key: DataKeyId { scope: Scope::Global, version: 2 } };
    assert!(matches!(fixture.apply(finish.clone()), CommandResult::Refused(Refusal::SecretVersionConflict { .. })));
    while !fixture.step() {}
    assert_eq!(fixture.versions(&Scope::Global), [2]);
    assert!(matches!(fixture.apply(finish), CommandResult::Unchanged { .. }), "finishing is idempotent");

    // A value sealed by a deleted key is refused, because it would be unreadable.
    let name = "S1".parse().unwrap();
    let value = sealed(&old, 2, 1);
    let applied = fixture.apply(Command::SetSecret { name, version: 2, value });
    assert!(matches!(applied, CommandResult::Refused(Refusal::NoDataKey(_))), "{applied:?}");

    fixture.step();
    assert_eq!(fixture.versions(&Scope::Global), [2, 3], "the next rotation makes a key of its own");
}

fn sealing_key_version(state: &State, now: Timestamp) -> Option<u32> {
    state.sealing_key(&Scope::Global, now).map(|key| key.id.version)
}

#[test]
fn an_expired_key_is_used_for_neither_sealing_nor_rotation() {
    let (mut fixture, key) = with_secrets();
    fixture.step();
    let later = Timestamp(1) + DATA_KEY_AGE_MAX;
    assert_eq!((sealing_key_version(&fixture.state, NOW), sealing_key_version(&fixture.state, later)), (Some(2), None));
    assert_eq!(fixture.state.next_rotation_step(&Scope::Global, later, BYTES_MAX), RotationStep::NewKey { version: 3 });
    assert_eq!(fixture.state.sealing_key(&key.scope, NOW), Some(&data_key(DataKeyId { version: 2, ..key })));
    assert_eq!(
        (fixture.state.sealing_key(&Scope::Cluster, NOW), fixture.state.next_data_key(&Scope::Cluster)),
        (None, 1)
    );
}

#[test]
fn an_open_rotation_is_listed_once_per_scope_until_it_finishes() {
    let (mut fixture, _) = with_secrets();
    let global = &Scope::Global;
    assert_eq!(fixture.state.open_rotations(), SortedMap::new());

    fixture.step();
    assert_eq!(fixture.state.open_rotations(), [(global, 10)].into());
    fixture.step();
    assert_eq!(fixture.state.open_rotations(), [(global, 6)].into());

    // The rotation was interrupted, and restarted when its key was itself due for rotation.
    let id = DataKeyId { scope: Scope::Global, version: 3 };
    fixture.apply_ok(Command::NewDataKey { key: data_key(id), rotates: true });
    assert_eq!(fixture.state.open_rotations(), [(global, 10)].into());

    while !fixture.step() {}
    assert_eq!(fixture.state.open_rotations(), SortedMap::new());
}
