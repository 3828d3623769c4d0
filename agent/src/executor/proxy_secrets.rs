//! Keeps the decrypted keys and secrets of the proxy between table updates. Decrypting one costs a key exchange, and
//! the leader sends the same ciphertext until the value changes, so only new ciphertexts are decrypted.

use std::sync::Arc;

use orca_cluster::reconciler::{Keys, Secrets};
use orca_dataplane::DecryptedSecrets;
use orca_model::certificate::KeyName;
use orca_model::collections::SortedSet;
use orca_model::secret::{NodeSealedValue, SecretName};
use orca_wire::identity::domain_key;
use zeroize::Zeroizing;

/// The encrypted values that one version of the routing tables needs.
#[derive(Default, PartialEq)]
pub struct SealedValues {
    /// The secrets that the tables refer to.
    pub names: SortedSet<SecretName>,
    pub secrets: Arc<Secrets>,
    pub keys: Arc<Keys>,
}

/// The encrypted and decrypted values of the most recent routing tables.
#[derive(Default)]
pub struct ProxySecrets {
    sealed: SealedValues,
    decrypted: Arc<DecryptedSecrets>,
}

impl ProxySecrets {
    /// Returns the decrypted values, without those for which the functions return `None`.
    pub fn update(
        &mut self,
        sealed: SealedValues,
        unseal_secret: impl Fn(&SecretName) -> Option<Zeroizing<String>>,
        unseal_key: impl Fn(&KeyName, &NodeSealedValue) -> Option<Zeroizing<Vec<u8>>>,
    ) -> Arc<DecryptedSecrets> {
        if sealed != self.sealed {
            let mut decrypted =
                DecryptedSecrets { decrypt_domain_key: Some(domain_key::decrypt), ..DecryptedSecrets::default() };
            for name in &sealed.names {
                let is_unchanged = self.sealed.secrets.get(name) == sealed.secrets.get(name);
                let cached = self.decrypted.secrets.get(name).filter(|_| is_unchanged).cloned();
                decrypted.secrets.extend(cached.or_else(|| unseal_secret(name)).map(|value| (name.clone(), value)));
            }

            for (name, key) in sealed.keys.iter() {
                let is_unchanged = self.sealed.keys.get(name) == Some(key);
                let cached = self.decrypted.keys.get(name).filter(|_| is_unchanged).cloned();
                decrypted.keys.extend(cached.or_else(|| unseal_key(name, key)).map(|value| (name.clone(), value)));
            }

            *self = ProxySecrets { sealed, decrypted: Arc::new(decrypted) };
        }
        Arc::clone(&self.decrypted)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use orca_model::secret::OpaqueBytes;

    use super::*;

    /// Applies keys with one-byte ciphertexts. Returns the plaintexts and the number of decryptions.
    fn update(cache: &mut ProxySecrets, keys: &[(&str, u8)]) -> (Vec<u8>, usize) {
        let keys =
            keys.iter().map(|&(host, byte)| (KeyName::Host(host.to_owned()), NodeSealedValue(OpaqueBytes(vec![byte]))));
        let count = Cell::new(0);
        let decrypted = cache.update(
            SealedValues { keys: Arc::new(keys.collect()), ..SealedValues::default() },
            |_| None,
            |_, NodeSealedValue(OpaqueBytes(bytes))| {
                count.set(count.get() + 1);
                Some(Zeroizing::new(bytes.clone()))
            },
        );
        (decrypted.keys.values().map(|key| key[0]).collect(), count.get())
    }

    #[test]
    fn only_new_and_changed_keys_are_decrypted() {
        let mut cache = ProxySecrets::default();
        assert_eq!(update(&mut cache, &[("a", 1), ("b", 2)]), (vec![1, 2], 2));
        assert_eq!(update(&mut cache, &[("a", 1), ("b", 2)]), (vec![1, 2], 0));
        assert_eq!(update(&mut cache, &[("a", 1), ("b", 3), ("c", 4)]), (vec![1, 3, 4], 2));
        assert_eq!(update(&mut cache, &[("c", 4)]), (vec![4], 0));
    }
}
