//! Encryption to one node. Secrets in the desired state are transmitted and stored as ciphertext that only the node's
//! key can decrypt (HPKE, RFC 9180, base mode: X25519, HKDF-SHA256, AES-256-GCM).

use std::fmt;
use std::path::{Path, PathBuf};

use orca_model::certificate::KeyName;
use orca_model::id::{ClusterId, NodeId};
use orca_model::secret::{NodeSealedValue, OpaqueBytes, SealingPublicKey, SecretName};
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePrivateKey, HpkePublicKey};
use zeroize::Zeroizing;

use super::file::{self, PrivateFileError};
use super::reset::ResetKey;

/// The HPKE `info` value, which separates these ciphertexts from any other use of HPKE.
const HPKE_INFO: &[u8] = b"orca.seal.v1";

/// The length of an X25519 public key, and of the prefix that HPKE adds to the ciphertext.
const PUBLIC_KEY_LENGTH: usize = 32;

const KEY_FILE_NAME: &str = "sealing.pem";
const PEM_TAG: &str = "ORCA SEALING KEY";

#[derive(Debug, thiserror::Error)]
pub enum SealError {
    #[error("the public key is not an X25519 key")]
    PublicKey,
    #[error("the sealed value is for another node or another purpose, or is corrupt")]
    Sealed,
    #[error("{} is corrupt; remove it and the node's identity, and join again", path.display())]
    Corrupt { path: PathBuf },
    #[error("the sealing key {} of this node is missing; restore it, or remove the node and join again", path.display())]
    Missing { path: PathBuf },
    #[error(transparent)]
    File(#[from] PrivateFileError),
}

/// The encryption context of a secret in the desired state. Decryption fails for another node or name.
pub fn secret_context(cluster: ClusterId, node: NodeId, name: &SecretName) -> String {
    format!("orca.goal.v1|{cluster}|{node}|{name}")
}

/// The encryption context of one of the HTTP proxy's TLS private keys.
pub fn key_context(cluster: ClusterId, node: NodeId, name: &KeyName) -> String {
    format!("orca.goal-key.v1|{cluster}|{node}|{name}")
}

/// Encrypts for the holder of the private key. Decryption requires the same context.
pub fn seal(recipient: &SealingPublicKey, context: &[u8], plaintext: &[u8]) -> Result<NodeSealedValue, SealError> {
    if recipient.0.0.len() != PUBLIC_KEY_LENGTH {
        return Err(SealError::PublicKey);
    }
    let (secret, ciphertext) = SUITE
        .seal(HPKE_INFO, context, plaintext, &HpkePublicKey(recipient.0.0.clone()))
        .map_err(|_| SealError::PublicKey)?;
    let mut bytes = secret.0;
    bytes.extend_from_slice(&ciphertext);
    Ok(NodeSealedValue(OpaqueBytes(bytes)))
}

/// A node's sealing key pair; the private key never leaves the node.
pub struct SealingKey {
    public: SealingPublicKey,
    private: HpkePrivateKey,
}

impl SealingKey {
    pub fn generate() -> SealingKey {
        let (public, private) = SUITE.generate_key_pair().expect("the operating system gives random bytes");
        SealingKey { public: SealingPublicKey(OpaqueBytes(public.0)), private }
    }

    /// The file of the key in a node's directory. It may be a symbolic link to a place outside the data directory.
    pub fn file(directory: &Path) -> PathBuf {
        directory.join(KEY_FILE_NAME)
    }

    /// Loads the key from the directory, or generates it on first use.
    pub fn load_or_create(directory: &Path) -> Result<SealingKey, SealError> {
        let path = SealingKey::file(directory);
        match file::read(&path) {
            Ok(text) => SealingKey::parse(&text).ok_or(SealError::Corrupt { path }),
            Err(PrivateFileError::Missing { .. }) => {
                if let Ok(path) = std::fs::read_link(&path) {
                    return Err(SealError::Missing { path });
                }
                let key = SealingKey::generate();
                file::create(&path, key.to_pem().as_bytes())?;
                Ok(key)
            }
            Err(error) => Err(error.into()),
        }
    }

    pub fn public(&self) -> &SealingPublicKey {
        &self.public
    }

    /// The key with which the node's next process resets the mesh connections of this one.
    pub fn reset_key(&self) -> ResetKey {
        ResetKey::derive(self.private.secret_bytes())
    }

    /// Decrypts a value that was sealed for this key with this context.
    pub fn open(&self, context: &[u8], sealed: &NodeSealedValue) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let bytes = &sealed.0.0;
        let (secret, ciphertext) = bytes.split_at_checked(PUBLIC_KEY_LENGTH).ok_or(SealError::Sealed)?;
        SUITE
            .open(&EncapsulatedSecret(secret.to_vec()), HPKE_INFO, context, ciphertext, &self.private)
            .map(Zeroizing::new)
            .map_err(|_| SealError::Sealed)
    }

    /// Encodes the private key followed by the public key as one PEM block.
    fn to_pem(&self) -> Zeroizing<String> {
        let mut key_bytes = self.private.secret_bytes().to_vec();
        key_bytes.extend_from_slice(&self.public.0.0);
        Zeroizing::new(pem::encode(&pem::Pem::new(PEM_TAG, key_bytes)))
    }

    fn parse(text: &[u8]) -> Option<SealingKey> {
        let block = pem::parse(text).ok()?;
        let (private, public) = block.contents().split_at_checked(block.contents().len() / 2)?;
        if block.tag() != PEM_TAG || public.len() != PUBLIC_KEY_LENGTH || private.len() != public.len() {
            return None;
        }

        let key = SealingKey {
            public: SealingPublicKey(OpaqueBytes(public.to_vec())),
            private: HpkePrivateKey::from(private.to_vec()),
        };

        // A mismatched key pair would lose every secret sealed from now on.
        let sealed = seal(&key.public, PEM_TAG.as_bytes(), b"").ok()?;
        key.open(PEM_TAG.as_bytes(), &sealed).ok()?;
        Some(key)
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealingKey").field("public", &self.public).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_sealed_value_opens_only_with_its_key_and_context() {
        let key = SealingKey::generate();
        let other = SealingKey::generate();
        let cluster = ClusterId(1);
        let context = secret_context(cluster, NodeId(3), &"web/DB".parse().unwrap());
        let sealed = seal(key.public(), context.as_bytes(), b"hunter2").unwrap();
        assert_eq!(key.open(context.as_bytes(), &sealed).unwrap().as_slice(), b"hunter2");
        assert!(other.open(context.as_bytes(), &sealed).is_err());

        for other_context in [
            secret_context(cluster, NodeId(4), &"web/DB".parse().unwrap()),
            secret_context(cluster, NodeId(3), &"web/DB2".parse().unwrap()),
            secret_context(cluster, NodeId(3), &"DB".parse().unwrap()),
            secret_context(ClusterId(2), NodeId(3), &"web/DB".parse().unwrap()),
        ] {
            assert!(key.open(other_context.as_bytes(), &sealed).is_err(), "{other_context}");
        }

        for length in 0..sealed.0.0.len() {
            let truncated = NodeSealedValue(OpaqueBytes(sealed.0.0[..length].to_vec()));
            assert!(key.open(context.as_bytes(), &truncated).is_err());
        }
        assert!(seal(&SealingPublicKey(OpaqueBytes(vec![1; 31])), b"", b"").is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn random_or_modified_ciphertext_does_not_open(
            bytes in prop::collection::vec(any::<u8>(), 0..120), at in any::<prop::sample::Index>(), bits in 1u8..,
        ) {
            let key = SealingKey::generate();
            prop_assert!(key.open(b"c", &NodeSealedValue(OpaqueBytes(bytes))).is_err());
            let mut changed = seal(key.public(), b"c", b"hunter2").unwrap();
            let bytes = &mut changed.0.0;
            *at.get_mut(bytes) ^= bits;
            prop_assert!(key.open(b"c", &changed).is_err());
        }
    }

    #[test]
    fn the_key_is_the_same_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let first = SealingKey::load_or_create(directory.path()).unwrap();
        let second = SealingKey::load_or_create(directory.path()).unwrap();
        assert_eq!(first.public(), second.public());
        let sealed = seal(first.public(), b"c", b"x").unwrap();
        assert_eq!(second.open(b"c", &sealed).unwrap().as_slice(), b"x");
        file::replace(&directory.path().join(KEY_FILE_NAME), b"nonsense").unwrap();
        assert!(matches!(SealingKey::load_or_create(directory.path()), Err(SealError::Corrupt { .. })));
    }
}
