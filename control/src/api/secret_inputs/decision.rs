//! Decides whether a value from a project's files replaces the stored value of a secret.
//!
//! A stored password cannot be read back, and a database may have been created with it. It is therefore replaced only on
//! request. The recorded digests tell a change in the files, which needs a warning, from a change in the cluster.

use orca_config::env_file::passwords::{keep_passwords, list_passwords};
use orca_model::project::inputs::{RecordedSecret, SecretInput, SecretUpdate, SecretValue};
use orca_model::secret::OpaqueBytes;

/// One secret of a deploy, and what the cluster has of it.
pub struct Comparison<'a> {
    pub input: &'a SecretInput,
    pub stored: &'a [u8],
    pub recorded: Option<&'a RecordedSecret>,
    pub update: SecretUpdate,
    pub drops_missing: bool,
    /// Whether the deploy replaces a certificate of a service that uses the secret.
    pub renews_certificate: bool,
    pub digest: &'a dyn Fn(&[u8]) -> OpaqueBytes,
}

pub struct Decision {
    /// The value to store.
    pub value: Option<String>,
    pub record: Option<RecordedSecret>,
    pub warning: Option<Warning>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Warning {
    /// A password changed in the files, and the stored one stays.
    Changed,
    /// The stored value differs and stays. Without digests, it is not known which of the two changed.
    Differs,
    /// The variable is not set, so the secret becomes empty.
    Empty,
}

impl Comparison<'_> {
    pub fn decide(&self) -> Decision {
        match &self.input.value {
            SecretValue::Password(text) | SecretValue::File(text) => self.decide_value(text),
            SecretValue::Unset => self.decide_unset(),
            SecretValue::External => Decision { value: None, record: None, warning: None },
            SecretValue::Missing => self.keep(None),
        }
    }

    fn decide_value(&self, text: &str) -> Decision {
        let record = new_record(self.input, self.digest);
        let accepted = Decision { value: None, record: Some(record.clone()), warning: None };
        if self.stored == text.as_bytes() {
            return accepted;
        }

        let is_unchanged = self.recorded.is_some_and(|recorded| {
            recorded.value_digest == record.value_digest && recorded.passwords_digest == record.passwords_digest
        });
        if self.update == SecretUpdate::All || !is_unchanged && self.stored.is_empty() {
            return Decision { value: Some(text.to_owned()), ..accepted };
        }
        if is_unchanged {
            return accepted;
        }

        let is_file = matches!(self.input.value, SecretValue::File(_));
        let is_renewed_key = is_file && self.renews_certificate && text.contains("PRIVATE KEY-----");
        match self.recorded {
            None if !is_renewed_key => Decision { warning: Some(Warning::Differs), ..accepted },
            _ if is_file => self.decide_edited_file(text, record),
            _ if self.update == SecretUpdate::Changed => Decision { value: Some(text.to_owned()), ..accepted },
            _ => self.keep(Some(Warning::Changed)),
        }
    }

    fn decide_edited_file(&self, text: &str, mut record: RecordedSecret) -> Decision {
        let mut value = keep_passwords(text, &String::from_utf8_lossy(self.stored));
        let mut warning = None;

        let recorded_passwords = self.recorded.and_then(|recorded| recorded.passwords_digest.clone());
        if value != text && recorded_passwords != record.passwords_digest {
            if self.update == SecretUpdate::Changed {
                text.clone_into(&mut value);
            } else {
                record.passwords_digest = recorded_passwords;
                warning = Some(Warning::Changed);
            }
        }

        Decision { value: (value.as_bytes() != self.stored).then_some(value), record: Some(record), warning }
    }

    /// Removing a variable changes its password, unless the stored one was set in the cluster.
    fn decide_unset(&self) -> Decision {
        let is_from_files = self.recorded.is_some_and(|recorded| recorded.value_digest == (self.digest)(self.stored));
        if !is_from_files || self.stored.is_empty() {
            return Decision { value: None, record: None, warning: None };
        }

        if self.drops_missing || self.update != SecretUpdate::None {
            return Decision { value: Some(String::new()), record: None, warning: Some(Warning::Empty) };
        }
        self.keep(Some(Warning::Changed))
    }

    fn keep(&self, warning: Option<Warning>) -> Decision {
        Decision { value: None, record: self.recorded.cloned(), warning }
    }
}

/// Decides about a secret that the project does not have. `is_inherited` means that a global one has its name.
pub fn decide_new(input: &SecretInput, is_inherited: bool, digest: &dyn Fn(&[u8]) -> OpaqueBytes) -> Decision {
    match &input.value {
        SecretValue::Password(text) | SecretValue::File(text) => {
            Decision { value: Some(text.clone()), record: Some(new_record(input, digest)), warning: None }
        }
        SecretValue::Unset if !is_inherited => {
            Decision { value: Some(String::new()), record: None, warning: Some(Warning::Empty) }
        }
        SecretValue::Unset | SecretValue::External | SecretValue::Missing => {
            Decision { value: None, record: None, warning: None }
        }
    }
}

fn new_record(input: &SecretInput, digest: &dyn Fn(&[u8]) -> OpaqueBytes) -> RecordedSecret {
    let text = input.value.text().unwrap_or_default();
    let is_file = matches!(input.value, SecretValue::File(_));
    RecordedSecret {
        origin: input.origin.clone(),
        value_digest: digest(text.as_bytes()),
        passwords_digest: is_file.then(|| digest(list_passwords(text).as_bytes())),
        deployed_version: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A secret in a cluster, through a series of deploys.
    struct Secret {
        stored: String,
        recorded: Option<RecordedSecret>,
        renews_certificate: bool,
    }

    impl Secret {
        fn without_digests(stored: &str) -> Secret {
            Secret { stored: stored.to_owned(), recorded: None, renews_certificate: false }
        }

        #[track_caller]
        fn assert_deploy(&mut self, value: SecretValue, update: SecretUpdate, stored: &str, warning: Option<Warning>) {
            let comparison = Comparison {
                input: &SecretInput { origin: "variable A".to_owned(), value },
                stored: self.stored.as_bytes(),
                recorded: self.recorded.as_ref(),
                update,
                drops_missing: false,
                renews_certificate: self.renews_certificate,
                digest: &|bytes| OpaqueBytes(bytes.to_vec()),
            };
            let decision = comparison.decide();

            self.recorded = decision.record;
            if let Some(value) = decision.value {
                assert_ne!(value, self.stored, "storing the same value would restart services");
                self.stored = value;
            }
            assert_eq!((self.stored.as_str(), decision.warning), (stored, warning));
        }
    }

    fn password(text: &str) -> SecretValue {
        SecretValue::Password(text.to_owned())
    }

    fn file(text: &str) -> SecretValue {
        SecretValue::File(text.to_owned())
    }

    #[test]
    fn a_password_is_replaced_only_on_request() {
        let mut secret = Secret::without_digests("");
        secret.assert_deploy(SecretValue::Unset, SecretUpdate::None, "", None);
        secret.assert_deploy(password("one"), SecretUpdate::None, "one", None);
        secret.assert_deploy(password("two"), SecretUpdate::None, "one", Some(Warning::Changed));
        secret.assert_deploy(SecretValue::Missing, SecretUpdate::All, "one", None);
        secret.assert_deploy(password("two"), SecretUpdate::None, "one", Some(Warning::Changed));
        secret.assert_deploy(password("two"), SecretUpdate::Changed, "two", None);
        secret.assert_deploy(SecretValue::Unset, SecretUpdate::None, "two", Some(Warning::Changed));
        secret.assert_deploy(SecretValue::Unset, SecretUpdate::All, "", Some(Warning::Empty));
    }

    #[test]
    fn a_value_that_was_set_in_the_cluster_stays_without_a_warning() {
        let mut secret = Secret::without_digests("cluster");
        secret.assert_deploy(password("local"), SecretUpdate::None, "cluster", Some(Warning::Differs));
        secret.assert_deploy(password("local"), SecretUpdate::None, "cluster", None);
        secret.assert_deploy(password("local"), SecretUpdate::Changed, "cluster", None);
        secret.assert_deploy(SecretValue::Unset, SecretUpdate::All, "cluster", None);
        secret.assert_deploy(password("local"), SecretUpdate::All, "local", None);
    }

    #[test]
    fn an_edited_file_is_deployed_with_its_stored_passwords() {
        let mut secret = Secret::without_digests("A=1\nPASS=x");
        secret.assert_deploy(file("A=1\nPASS=x"), SecretUpdate::None, "A=1\nPASS=x", None);
        secret.assert_deploy(file("A=2\nPASS=x"), SecretUpdate::None, "A=2\nPASS=x", None);
        for _ in 0..2 {
            secret.assert_deploy(file("A=3\nPASS=y"), SecretUpdate::None, "A=3\nPASS=x", Some(Warning::Changed));
        }
        secret.assert_deploy(file("A=3\nPASS=y"), SecretUpdate::Changed, "A=3\nPASS=y", None);

        secret.stored = "A=3\nPASS=cluster".to_owned();
        secret.assert_deploy(file("A=4\nPASS=y"), SecretUpdate::None, "A=4\nPASS=cluster", None);
    }

    #[test]
    fn a_key_without_digests_is_replaced_only_together_with_its_certificate() {
        let old = "-----BEGIN PRIVATE KEY-----\nold=";
        let new = "-----BEGIN PRIVATE KEY-----\nnew=";
        Secret::without_digests(old).assert_deploy(file(new), SecretUpdate::None, old, Some(Warning::Differs));

        let mut secret = Secret { renews_certificate: true, ..Secret::without_digests(old) };
        secret.assert_deploy(file(new), SecretUpdate::None, new, None);
    }
}
