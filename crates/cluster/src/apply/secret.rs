//! Commands about secrets, and about the data keys that seal them.

pub(crate) mod previous_value;

use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::ReplicaId;
use orca_model::secret::{DataKeyId, SealedDataKey, SealedValue, SecretName};
use orca_model::state::secrets::PreviousValue;
use orca_model::state::{DataKey, SecretRecord};
use orca_model::version::ClusterVersion;

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn set_secret(
        &mut self,
        name: SecretName,
        version: u32,
        value: SealedValue,
    ) -> Result<Option<CommandDetail>, Refusal> {
        self.check_secret(&name, version, &value)?;

        self.state.data_keys.get_mut(&value.key).expect("the key was checked").uses += 1;
        let last_replica = (!self.state.version.is_replay_before(ClusterVersion::V2))
            .then_some(ReplicaId(self.state.replicas_created));
        let replaced = self.state.secrets.get(&name).filter(|_| self.state.version >= ClusterVersion::V5);
        let previous =
            replaced.map(|old| Box::new(PreviousValue { value: old.value.clone(), last_replica: old.last_replica }));
        let record = SecretRecord {
            version,
            last_replica,
            previous,
            ..SecretRecord::new(value, self.wall_time(), self.actor.clone())
        };
        self.emit_change(EventKind::SecretSet, &name.to_string(), &format!("set, version {version}"));
        self.state.secrets.insert(name.clone(), record);
        self.retry_certificates_using_secret(&name);
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn set_secrets(
        &mut self,
        values: SortedMap<SecretName, SealedValue>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        for (name, value) in &values {
            self.check_secret(name, value.version, value)?;
        }

        let mut detail = None;
        for (name, value) in values {
            detail = self.set_secret(name, value.version, value)?;
        }
        Ok(detail)
    }

    fn check_secret(&self, name: &SecretName, version: u32, value: &SealedValue) -> Result<(), Refusal> {
        let current = self.state.secrets.get(name).map_or(0, |record| record.version);
        // The ciphertext is bound to the version, so the version is chosen beforehand. Two concurrent writers would
        // choose the same one.
        if version != current + 1 {
            return Err(Refusal::SecretVersionConflict { name: name.clone() });
        }

        if !self.state.data_keys.contains_key(&value.key) {
            return Err(Refusal::NoDataKey(value.key.clone()));
        }
        Ok(())
    }

    pub(super) fn remove_secret(
        &mut self,
        name: SecretName,
        if_unused: bool,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let users = self.state.secret_users(&name);
        if if_unused && !users.is_empty() {
            return Err(Refusal::SecretInUse { name, by: users });
        }
        if self.state.secrets.remove(&name).is_none() {
            return Err(Refusal::NoSecret(name));
        }
        self.emit_change(EventKind::SecretRemoved, &name.to_string(), "removed");
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn add_data_key(&mut self, key: SealedDataKey) -> Result<Option<CommandDetail>, Refusal> {
        let id = key.id.clone();
        if self.state.data_keys.contains_key(&id) {
            return Ok(None);
        }
        self.state.data_keys.insert(id, DataKey { key, uses: 0, rotating: false });
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn new_data_key(&mut self, key: SealedDataKey, rotates: bool) -> Result<Option<CommandDetail>, Refusal> {
        let id = key.id.clone();
        // The newest key seals all new values, so a key that arrives late must not appear to be the newest.
        if self.state.data_keys.keys().any(|other| other.scope == id.scope && other.version >= id.version) {
            return Err(Refusal::DataKeyTaken(id));
        }
        let purpose = if rotates { "to re-encrypt its secrets" } else { "for new values" };
        let text = format!("data key {} of {} created {purpose}", id.version, id.scope);
        self.emit(EventKind::DataKeyCreated, None, text);
        self.state.data_keys.insert(id, DataKey { key, uses: 0, rotating: rotates });
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn reseal(
        &mut self,
        id: &DataKeyId,
        values: SortedMap<SecretName, SealedValue>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let Some(key) = self.state.data_keys.get_mut(id) else {
            return Err(Refusal::NoDataKey(id.clone()));
        };

        let mut changed = false;
        for (name, value) in values {
            let Some(record) = self.state.secrets.get_mut(&name) else { continue };
            // Skip values that were already resealed or have since been replaced. A later step finds any that remain.
            let previous = record.previous.as_mut().map(|previous| &mut previous.value);
            let stored = [Some(&mut record.value), previous]
                .into_iter()
                .flatten()
                .find(|stored| stored.version == value.version);
            if let Some(stored) = stored.filter(|stored| stored.key.version < id.version)
                && name.scope() == id.scope
                && value.key == *id
            {
                *stored = value;
                key.uses += 1;
                changed = true;
            }
        }

        Ok(changed.then_some(CommandDetail::None))
    }

    pub(super) fn finish_rotation(&mut self, id: &DataKeyId) -> Result<Option<CommandDetail>, Refusal> {
        if let Some((name, _)) = self.state.secrets_under_older_keys(id).next() {
            return Err(Refusal::SecretVersionConflict { name: name.clone() });
        }

        let Some(key) = self.state.data_keys.get_mut(id) else {
            return Err(Refusal::NoDataKey(id.clone()));
        };

        if !std::mem::take(&mut key.rotating) {
            return Ok(None);
        }

        self.state.data_keys.retain(|other, _| other.scope != id.scope || other.version >= id.version);
        let count = self.state.secrets.keys().filter(|name| name.scope() == id.scope).count();
        let text = format!("{count} secrets of {} re-encrypted with data key {}", id.scope, id.version);
        self.emit(EventKind::SecretsRotated, None, text);
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn rotate(
        &mut self,
        key: SealedDataKey,
        values: SortedMap<SecretName, SealedValue>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        // A second key with the same ID would make values sealed by the first unreadable.
        if self.state.data_keys.contains_key(&key.id) {
            return Err(Refusal::DataKeyTaken(key.id));
        }
        let scope = key.id.scope.clone();
        for (name, record) in self.state.secrets.iter().filter(|(name, _)| name.scope() == scope) {
            if values.get(name).is_none_or(|value| value.version != record.version) {
                return Err(Refusal::SecretVersionConflict { name: name.clone() });
            }
        }

        let id = key.id.clone();
        let uses = values.len() as u64;
        for (name, value) in values {
            if let Some(record) = self.state.secrets.get_mut(&name) {
                record.value = value;
            }
        }

        self.state.data_keys.insert(id.clone(), DataKey { key, uses, rotating: false });
        self.emit(
            EventKind::SecretsRotated,
            None,
            format!("{uses} secrets of {scope} re-encrypted with data key {}", id.version),
        );
        Ok(Some(CommandDetail::None))
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, CommandResult};

    use orca_model::git::repo::Branch;
    use orca_model::image::build::spec::{BuildRepo, BuildSpec};
    use orca_model::secret::{Ciphertext, OpaqueBytes, Scope};
    use orca_model::state::State;
    use orca_model::time::Timestamp;

    use super::*;

    use crate::apply::service::tests::{apply, deploy, settle, web};

    fn data_key(byte: u8) -> SealedDataKey {
        SealedDataKey {
            id: DataKeyId { scope: Scope::Global, version: 1 },
            root: 1,
            created: Timestamp(1),
            key: Ciphertext { nonce: OpaqueBytes(vec![byte]), bytes: OpaqueBytes(vec![byte]) },
        }
    }

    fn apply_and_read_key(state: &mut State, command: Command) -> (CommandResult, Option<SealedDataKey>) {
        let applied = apply(state, command);
        (applied, state.data_keys.values().next().map(|record| record.key.clone()))
    }

    #[test]
    fn a_data_key_is_never_replaced_by_another_of_its_id() {
        let mut state = State::default();

        apply_and_read_key(&mut state, Command::AddDataKey(data_key(1)));
        let (second, stored_key) = apply_and_read_key(&mut state, Command::AddDataKey(data_key(2)));
        assert!(matches!(second, CommandResult::Unchanged { .. }) && stored_key == Some(data_key(1)), "{second:?}");

        let (rotated, stored_key) =
            apply_and_read_key(&mut state, Command::RotateDataKey { key: data_key(3), values: SortedMap::new() });
        assert_eq!(
            (rotated, stored_key),
            (CommandResult::Refused(Refusal::DataKeyTaken(data_key(3).id)), Some(data_key(1)))
        );
    }

    fn referring_settings(state: &State, project: Option<&str>, name: &str) -> Vec<String> {
        let project = project.map(|project| project.parse().unwrap());
        state.settings_using_secret(&SecretName::new(project, name).unwrap())
    }

    #[test]
    fn settings_that_refer_to_a_secret_are_named() {
        let text = "[ai]\nendpoint = \"https://models.example.com/v1\"\nmodel = \"m\"\nkey = \"${secrets.KEY}\"\n";
        let file = orca_config::toml::SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() };
        let mut state = State::default();
        apply(&mut state, Command::SetSettings(Box::new(orca_config::toml::settings(&file).unwrap())));
        assert_eq!(referring_settings(&state, None, "KEY"), ["[ai]"]);
        assert!(
            referring_settings(&state, None, "OTHER").is_empty()
                && referring_settings(&state, Some("shop"), "KEY").is_empty()
        );
    }

    fn empty_ciphertext() -> Ciphertext {
        Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) }
    }

    fn set_secrets(versions: [(&str, u32); 2]) -> Command {
        let values = versions.map(|(name, version)| {
            (name.parse().unwrap(), SealedValue { key: data_key(1).id, version, value: empty_ciphertext() })
        });
        Command::SetSecrets { values: values.into() }
    }

    #[test]
    fn several_secrets_are_set_together_or_not_at_all() {
        let mut state = State::default();
        apply(&mut state, Command::AddDataKey(data_key(1)));
        let before = state.clone();

        let conflict = Refusal::SecretVersionConflict { name: "B".parse().unwrap() };
        assert_eq!(apply(&mut state, set_secrets([("A", 1), ("B", 2)])), CommandResult::Refused(conflict));
        assert!(state == before);

        apply(&mut state, set_secrets([("A", 1), ("B", 1)]));
        let texts: Vec<&str> = state.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(texts, ["secret A set, version 1", "secret B set, version 1"]);
        assert_eq!(state.secrets.len(), 2);
    }

    #[test]
    fn only_an_unreferenced_secret_can_be_removed() {
        let mut state = State::default();
        let scope = Scope::Global;
        let name = SecretName::new(None, "KEY").unwrap();
        let id = DataKeyId { scope, version: 1 };
        let key = SealedDataKey { id: id.clone(), root: 1, created: Timestamp(1), key: empty_ciphertext() };
        apply(&mut state, Command::NewDataKey { key, rotates: false });
        let value = SealedValue { key: id, version: 1, value: empty_ciphertext() };
        apply(&mut state, Command::SetSecret { name: name.clone(), version: 1, value });
        let without_secret = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n";
        deploy(&mut state, "shop", &format!("{without_secret}[service.env]\nA = \"${{secrets.KEY}}\"\n"));
        settle(&mut state);
        let remove = |if_unused| Command::RemoveSecret { name: name.clone(), if_unused };
        let in_use = CommandResult::Refused(Refusal::SecretInUse { name: name.clone(), by: vec![web()] });
        assert_eq!(apply(&mut state, remove(true)), in_use);

        deploy(&mut state, "shop", without_secret);
        assert_eq!(apply(&mut state, remove(true)), in_use, "the rollout may have to go back");
        // Log entries of earlier releases lack `if_unused`, and must still be accepted.
        assert!(matches!(apply(&mut state.clone(), remove(false)), CommandResult::Done { .. }));

        settle(&mut state);
        let url = "shop/web".parse().unwrap();
        let repo = Some(BuildRepo { url, branch: Branch::default(), credential: Some("KEY".to_owned()) });
        let secrets = [("npmrc".to_owned(), "KEY".to_owned())].into();

        for build in [BuildSpec { secrets, ..BuildSpec::default() }, BuildSpec { repo, ..BuildSpec::default() }] {
            let mut built = state.clone();
            let deployed = built.services.get_mut(&web()).unwrap();
            deployed.revisions.get_mut(&deployed.target).unwrap().spec.build = Some(Box::new(build));
            assert_eq!(apply(&mut built, remove(true)), in_use, "the next build needs it");
        }
        assert!(matches!(apply(&mut state, remove(true)), CommandResult::Done { .. }));
    }
}
