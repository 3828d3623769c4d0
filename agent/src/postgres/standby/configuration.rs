//! Encrypts the primary's configuration files for their transfer to the standby.
//!
//! `ALTER SYSTEM` and edits of `pg_hba.conf` write no WAL, so a change of the primary would undo them. The primary
//! therefore *publishes* the files in a comment, which is replicated, and the standby *adopts* them. Every user of the
//! database can read comments, and the files may have passwords.
//!
//! A publication is the digest of the files, a space, and the ciphertext followed by its nonce in Base64.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::login::Login;

/// Converts the response of the statement `configuration`, which is `DIGEST|FILES`, into a publication.
pub fn seal(login: &Login, response: &str) -> Option<String> {
    let (digest, files) = response.split_once('|').filter(|(_, files)| !files.is_empty())?;
    let mut bytes = files.as_bytes().to_vec();
    let nonce = key(login)?.seal_in_place_append_tag(Aad::from(digest.as_bytes()), &mut bytes).ok()?;

    bytes.extend_from_slice(nonce.as_ref());
    Some(format!("{digest} {}", STANDARD.encode(bytes)))
}

/// The files of a publication, unless it was changed or belongs to another service.
pub fn open(login: &Login, publication: &str) -> Option<String> {
    let (digest, encoded) = publication.split_once(' ')?;
    let mut bytes = STANDARD.decode(encoded).ok()?;
    let (ciphertext, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;

    let nonce = Nonce::assume_unique_for_key(*nonce);
    let files = key(login)?.open_in_place(nonce, Aad::from(digest.as_bytes()), ciphertext).ok()?;
    String::from_utf8(files.to_vec()).ok()
}

fn key(login: &Login) -> Option<RandomizedNonceKey> {
    RandomizedNonceKey::new(&AES_256_GCM, login.configuration_key().as_ref()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_standby_of_the_same_service_opens_an_unchanged_publication() {
        let [shop, blog] = ["shop/db", "blog/db"].map(|service| Login::derive(&[1; 32], &service.parse().unwrap()));
        let publication = seal(&shop, "12ab|pg_hba.conf:YQ==").unwrap();
        assert!(publication.starts_with("12ab "));

        assert_eq!(open(&shop, &publication).as_deref(), Some("pg_hba.conf:YQ=="));
        assert_eq!(open(&blog, &publication), None);
        assert_eq!(open(&shop, &publication.replacen("12ab", "34cd", 1)), None);
        assert_eq!(open(&shop, "a comment"), None);
    }
}
