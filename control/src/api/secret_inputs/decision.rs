//! Decides whether a value from a project's files replaces the stored value of a secret.
//!
//! An edited value is deployed, unless that could break something that the files do not show. The user must then choose.
//! The recorded digests tell an edit from a change in the cluster, and from an outdated copy of the files.

use orca_config::env_file::passwords::{keep_passwords, list_passwords};
use orca_model::id::ServiceName;
use orca_model::project::inputs::{RecordedSecret, SecretDigests, SecretInput, SecretUpdate, SecretValue};
use orca_model::secret::OpaqueBytes;

/// The number of earlier values by which an outdated copy of the files is recognized.
const EARLIER_VALUES_MAX: usize = 16;

/// One secret of a deploy, and what the cluster has of it.
pub struct Comparison<'a> {
    pub input: &'a SecretInput,
    pub stored: &'a [u8],
    pub recorded: Option<&'a RecordedSecret>,
    pub update: SecretUpdate,
    pub drops_missing: bool,
    /// Whether the deploy replaces a certificate of a service that uses the secret.
    pub renews_certificate: bool,
    /// A service with data that uses the secret.
    pub user_with_data: Option<ServiceName>,
    /// Whether the cluster keeps previous values.
    pub can_restore: bool,
    pub digest: &'a dyn Fn(&[u8]) -> OpaqueBytes,
}

pub struct Decision {
    /// The value to store.
    pub value: Option<String>,
    pub record: Option<RecordedSecret>,
    pub remark: Option<Remark>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    /// The value was edited, and the stored one stays.
    Conflict(Conflict),
    /// The variable is not set, so the stored value stays.
    Missing,
    /// The variable is not set, so the secret becomes empty.
    Empty,
}

/// The reason that an edited value needs the user's choice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conflict {
    EarlierValue,
    SetInCluster,
    /// A database keeps the password that it was created with, and encrypted data needs its key.
    UsedWithData(ServiceName),
    NotRestorable,
}

impl Comparison<'_> {
    pub fn decide(&self) -> Decision {
        match &self.input.value {
            SecretValue::Password(text) if text.is_empty() => self.decide_unset(),
            SecretValue::Password(text) | SecretValue::File(text) => self.decide_value(text),
            SecretValue::Unset => self.decide_unset(),
            SecretValue::External => Decision { value: None, record: None, remark: None },
            SecretValue::Missing => self.keep(None),
        }
    }

    fn decide_value(&self, text: &str) -> Decision {
        let digests = digests_of(self.input, text, self.digest);
        if self.stored == text.as_bytes() || self.update == SecretUpdate::All {
            return self.accept(text, digests);
        }
        if self.recorded.is_some_and(|recorded| recorded.digests() == digests) {
            return self.keep(None);
        }

        // The other edits of a file are deployed in any case.
        let stored = String::from_utf8_lossy(self.stored);
        let is_file = matches!(self.input.value, SecretValue::File(_));
        let is_renewed_key = is_file && self.renews_certificate && text.contains("PRIVATE KEY-----");
        let is_merged = is_file && (self.recorded.is_some() || is_renewed_key);
        let with_stored_passwords = is_merged.then(|| keep_passwords(text, &stored));
        let has_same_passwords = self.recorded.is_some_and(|recorded| recorded.passwords_digest == digests.passwords);
        if let Some(merged) = with_stored_passwords.as_deref().filter(|merged| *merged == text || has_same_passwords) {
            return self.accept(merged, digests);
        }

        match self.conflict(&digests, &digests_of(self.input, &stored, self.digest)) {
            Some(conflict) if self.update != SecretUpdate::Changed => {
                let value = with_stored_passwords.filter(|merged| merged.as_bytes() != self.stored);
                self.record(value, digests, Some(Remark::Conflict(conflict)))
            }
            Some(_) | None => self.accept(text, digests),
        }
    }

    fn conflict(&self, edited: &SecretDigests, stored: &SecretDigests) -> Option<Conflict> {
        if self.stored.is_empty() {
            return None;
        }

        let Some(recorded) = self.recorded else { return Some(Conflict::SetInCluster) };
        let is_earlier =
            |value: &SecretDigests| recorded.earlier.iter().any(|earlier| earlier.credentials() == value.credentials());
        if is_earlier(edited) {
            Some(Conflict::EarlierValue)
        } else if recorded.digests().credentials() != stored.credentials() && !is_earlier(stored) {
            Some(Conflict::SetInCluster)
        } else if let Some(service) = &self.user_with_data {
            Some(Conflict::UsedWithData(service.clone()))
        } else {
            (!self.can_restore).then_some(Conflict::NotRestorable)
        }
    }

    /// A missing value is no edit. On request, it empties a secret that the files have set.
    fn decide_unset(&self) -> Decision {
        let is_from_files = self.recorded.is_some_and(|recorded| recorded.value_digest == (self.digest)(self.stored));
        if !is_from_files || self.stored.is_empty() {
            return self.keep(None);
        }
        if self.drops_missing {
            return Decision { value: Some(String::new()), record: None, remark: Some(Remark::Empty) };
        }
        self.keep(Some(Remark::Missing))
    }

    fn accept(&self, value: &str, digests: SecretDigests) -> Decision {
        self.record((value.as_bytes() != self.stored).then(|| value.to_owned()), digests, None)
    }

    /// A deploy that stores a value always adds an earlier one, to which a failed rollout returns the record.
    fn record(&self, value: Option<String>, digests: SecretDigests, remark: Option<Remark>) -> Decision {
        let mut earlier = Vec::new();
        if let Some(recorded) = self.recorded.filter(|_| self.can_restore) {
            earlier.clone_from(&recorded.earlier);
            if value.is_some() || recorded.digests() != digests {
                earlier.push(recorded.digests());
            }
            earlier.drain(..earlier.len().saturating_sub(EARLIER_VALUES_MAX));
        }
        Decision { value, record: Some(new_record(self.input, digests, earlier)), remark }
    }

    fn keep(&self, remark: Option<Remark>) -> Decision {
        Decision { value: None, record: self.recorded.cloned(), remark }
    }
}

/// Decides about a secret that the project does not have. `is_inherited` means that a global one has its name.
pub fn decide_new(input: &SecretInput, is_inherited: bool, digest: &dyn Fn(&[u8]) -> OpaqueBytes) -> Decision {
    match &input.value {
        SecretValue::Password(text) | SecretValue::File(text) => {
            let record = new_record(input, digests_of(input, text, digest), Vec::new());
            Decision { value: Some(text.clone()), record: Some(record), remark: None }
        }
        SecretValue::Unset if !is_inherited => {
            Decision { value: Some(String::new()), record: None, remark: Some(Remark::Empty) }
        }
        SecretValue::Unset | SecretValue::External | SecretValue::Missing => {
            Decision { value: None, record: None, remark: None }
        }
    }
}

/// The digests of `text` as a value of this input.
fn digests_of(input: &SecretInput, text: &str, digest: &dyn Fn(&[u8]) -> OpaqueBytes) -> SecretDigests {
    let is_file = matches!(input.value, SecretValue::File(_));
    SecretDigests {
        value: digest(text.as_bytes()),
        passwords: is_file.then(|| digest(list_passwords(text).as_bytes())),
    }
}

fn new_record(input: &SecretInput, digests: SecretDigests, earlier: Vec<SecretDigests>) -> RecordedSecret {
    RecordedSecret {
        origin: input.origin.clone(),
        value_digest: digests.value,
        passwords_digest: digests.passwords,
        deployed_version: None,
        earlier,
    }
}

#[cfg(test)]
mod tests;
