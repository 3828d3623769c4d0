//! Encrypts the private keys of attached domains for all proxies at once. The AES-256-GCM key is derived from the key that
//! the proxies share ([`KeyName::Edge`](orca_model::certificate::KeyName::Edge)), which is sealed to each node.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use orca_model::secret::{Ciphertext, OpaqueBytes};
use zeroize::Zeroizing;

/// Separates this key from the others that are derived from the same secret.
const SALT: &[u8] = b"orca.domain-key.v1";

/// Decryption requires the same host.
pub fn encrypt(edge_key: &[u8], host: &str, private_key: &[u8]) -> Ciphertext {
    let mut nonce = [0; NONCE_LEN];
    aws_lc_rs::rand::fill(&mut nonce).expect("the operating system gives random bytes");

    let mut bytes = private_key.to_vec();
    derive(edge_key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(host), &mut bytes)
        .expect("a private key is shorter than the limit of the cipher");
    Ciphertext { nonce: OpaqueBytes(nonce.to_vec()), bytes: OpaqueBytes(bytes) }
}

pub fn decrypt(edge_key: &[u8], host: &str, encrypted: &Ciphertext) -> Option<Zeroizing<Vec<u8>>> {
    let nonce = Nonce::try_assume_unique_for_key(&encrypted.nonce.0).ok()?;
    let mut bytes = Zeroizing::new(encrypted.bytes.0.clone());

    let length = derive(edge_key).open_in_place(nonce, Aad::from(host), &mut bytes).ok()?.len();
    bytes.truncate(length);
    Some(bytes)
}

fn derive(edge_key: &[u8]) -> LessSafeKey {
    let extracted = Salt::new(HKDF_SHA256, SALT).extract(edge_key);
    let expanded = extracted.expand(&[], &AES_256_GCM).expect("the key is shorter than the limit of HKDF");
    LessSafeKey::new(UnboundKey::from(expanded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_opens_only_for_its_host_and_cluster() {
        let encrypted = encrypt(&[1; 32], "a.test", b"private");

        assert_eq!(decrypt(&[1; 32], "a.test", &encrypted).unwrap().as_slice(), b"private");
        assert_eq!(decrypt(&[1; 32], "b.test", &encrypted), None);
        assert_eq!(decrypt(&[2; 32], "a.test", &encrypted), None);
    }
}
