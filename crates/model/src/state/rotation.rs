//! Data key selection and rotation. A rotation re-encrypts all values of a scope with a new key, in batches, and then
//! deletes the older keys. Each step depends only on the state, so any server can resume an interrupted rotation when
//! it is requested again. The old key is kept until the last value is re-encrypted, so every value stays readable.
//! Values that are set during a rotation use the new key, so every step makes progress.

use crate::collections::SortedMap;
use crate::secret::SealedValue;
use crate::secret::{DataKeyId, Scope, SealedDataKey, SecretName};
use crate::state::{DataKey, State};
use crate::time::Timestamp;

/// The next step of a scope's rotation. The vault, which holds the keys, performs it.
#[derive(Debug, Clone, PartialEq)]
pub enum RotationStep<'a> {
    /// Start the rotation with a data key of this version.
    NewKey { version: u32 },
    /// Reseal these secrets with this key.
    Reseal { key: &'a SealedDataKey, secrets: Vec<(&'a SecretName, &'a SealedValue)> },
    /// All secrets are sealed with this key.
    Finish { key: &'a DataKeyId },
}

impl State {
    /// The scope's data key for new values. `None` if there is no key or the newest has expired.
    pub fn sealing_key(&self, scope: &Scope, now: Timestamp) -> Option<&SealedDataKey> {
        self.newest_data_key(scope)
            .filter(|newest| !newest.key.needs_rotation(newest.uses, now))
            .map(|newest| &newest.key)
    }

    /// The version of the scope's next data key.
    pub fn next_data_key(&self, scope: &Scope) -> u32 {
        self.newest_data_key(scope).map_or(0, |newest| newest.key.id.version) + 1
    }

    /// The next step of a scope's rotation. A step reseals at most `bytes_max` bytes or a single value, so that it does
    /// not delay other changes for long.
    pub fn next_rotation_step(&self, scope: &Scope, now: Timestamp, bytes_max: usize) -> RotationStep<'_> {
        let is_rotating = self.newest_data_key(scope).is_some_and(|newest| newest.rotating);
        let Some(key) = self.sealing_key(scope, now).filter(|_| is_rotating) else {
            return RotationStep::NewKey { version: self.next_data_key(scope) };
        };
        let mut secrets = Vec::new();
        let mut bytes = 0;
        for (name, value) in self.secrets_under_older_keys(&key.id) {
            bytes += value.value.bytes.0.len();
            if bytes > bytes_max && !secrets.is_empty() {
                break;
            }
            secrets.push((name, value));
        }

        if secrets.is_empty() { RotationStep::Finish { key: &key.id } } else { RotationStep::Reseal { key, secrets } }
    }

    /// The scopes with an unfinished rotation, each with the number of secrets still sealed by an older key. The only
    /// consequence is that the old key is retained.
    pub fn open_rotations(&self) -> SortedMap<&Scope, usize> {
        let open = self.data_keys.values().filter(|key| key.rotating).map(|key| &key.key.id);
        // Keys are in version order, so the later key of a scope wins.
        open.map(|id| (&id.scope, self.secrets_under_older_keys(id).count())).collect()
    }

    fn newest_data_key(&self, scope: &Scope) -> Option<&DataKey> {
        self.data_keys.values().filter(|key| key.key.id.scope == *scope).max_by_key(|key| key.key.id.version)
    }
}
