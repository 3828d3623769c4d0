//! Compression and encryption of a repository's files and blobs. [`rustic_core`] keeps its own implementation private.

use std::io;
use std::num::NonZeroU32;

use aes256ctr_poly1305aes::aead::AeadInPlace as _;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key, Nonce, Tag};
use aws_lc_rs::digest;
use rustic_core::repofile::{KeyFile, MasterKey};
use rustic_core::{ErrorKind, Id, RusticError, RusticResult};
use zeroize::Zeroizing;
use zstd::bulk::{Compressor, Decompressor};

const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// The number of bytes by which a message is longer than its plaintext.
pub const MESSAGE_OVERHEAD_BYTES: u32 = (NONCE_BYTES + TAG_BYTES) as u32;
/// The first byte of a compressed file. An uncompressed one starts with `{` or `[`.
const COMPRESSED_MARKER: u8 = 2;
/// N, r and p of scrypt for a new repository. They need 32 MiB, where the library's default needs 128 MiB for similar
/// work. Unit tests open hundreds of repositories, and would spend most of their time on it.
const SCRYPT_PARAMETERS: (u32, u32, u32) = if cfg!(test) { (1 << 5, 8, 3) } else { (1 << 15, 8, 3) };
/// The length of a password that Orca has generated. Its 160 random bits cannot be guessed, so p is 1 for it.
const GENERATED_PASSWORD_DIGITS: usize = 40;
/// Limits the product of N, r and p, which a corrupt key file could raise until memory runs out. It allows 2 GiB.
const SCRYPT_COST_MAX: u128 = 1 << 24;

/// AES-256-CTR with Poly1305-AES. A message consists of the nonce, the ciphertext and the tag.
#[derive(Clone)]
pub struct Cipher(Aes256CtrPoly1305Aes);

/// Encodes many blobs with one compression context: creating a context costs more than compressing a small file.
pub struct Encoder {
    cipher: Cipher,
    /// `None` if the repository is not compressed.
    zstd: Option<(Compressor<'static>, Decompressor<'static>)>,
}

impl Cipher {
    pub fn new(key: &MasterKey) -> Cipher {
        Cipher::from_parts([&key.encrypt, &key.mac.k, &key.mac.r])
    }

    fn from_parts(parts: [&[u8]; 3]) -> Cipher {
        Cipher(Aes256CtrPoly1305Aes::new(Key::from_slice(&Zeroizing::new(parts.concat()))))
    }

    /// Appends the encrypted form of `plaintext` to `output`.
    pub fn encrypt_into(&self, plaintext: &[u8], output: &mut Vec<u8>) {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        output.extend_from_slice(&nonce);
        let start = output.len();
        output.extend_from_slice(plaintext);
        let tag = self.0.encrypt_in_place_detached(Nonce::from_slice(&nonce), &[], &mut output[start..]);
        output.extend_from_slice(&tag.expect("only associated data is refused"));
    }

    pub fn encrypt(&self, plaintext: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(NONCE_BYTES + plaintext.len() + TAG_BYTES);
        self.encrypt_into(plaintext, &mut output);
        output
    }

    pub fn decrypt(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        let (nonce, rest) = message.split_first_chunk::<NONCE_BYTES>().ok_or_else(invalid_tag)?;
        let (ciphertext, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or_else(invalid_tag)?;
        let mut plaintext = ciphertext.to_vec();
        let result =
            self.0.decrypt_in_place_detached(Nonce::from_slice(nonce), &[], &mut plaintext, Tag::from_slice(tag));
        result.map(|()| plaintext).map_err(|_| invalid_tag())
    }

    /// Decodes an index, snapshot or lock file.
    pub fn decode_file(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        let plaintext = self.decrypt(message)?;
        match plaintext.split_first() {
            Some((&COMPRESSED_MARKER, compressed)) => zstd::decode_all(compressed),
            Some(_) | None => Ok(plaintext),
        }
    }

    pub fn decode_blob(&self, message: &[u8], uncompressed_length: Option<NonZeroU32>) -> io::Result<Vec<u8>> {
        let plaintext = self.decrypt(message)?;
        match uncompressed_length {
            Some(length) => zstd::bulk::decompress(&plaintext, length.get() as usize),
            None => Ok(plaintext),
        }
    }
}

impl Encoder {
    pub fn new(cipher: Cipher, level: Option<i32>) -> RusticResult<Encoder> {
        Ok(Encoder { cipher, zstd: level.map(zstd_contexts).transpose().map_err(encoding_error)? })
    }

    pub fn cipher(&self) -> &Cipher {
        &self.cipher
    }

    /// Appends a blob to `pack`, and returns whether it is compressed. The result is decoded again and compared, so
    /// that faulty memory fails the backup instead of the restore.
    pub fn encode_blob(&mut self, blob: &[u8], pack: &mut Vec<u8>) -> RusticResult<bool> {
        let start = pack.len();
        let decoded = match &mut self.zstd {
            Some((compressor, decompressor)) => {
                self.cipher.encrypt_into(&compressor.compress(blob).map_err(encoding_error)?, pack);
                self.cipher
                    .decrypt(&pack[start..])
                    .and_then(|plaintext| decompressor.decompress(&plaintext, blob.len()))
            }
            None => {
                self.cipher.encrypt_into(blob, pack);
                self.cipher.decrypt(&pack[start..])
            }
        };

        verify_round_trip(decoded, blob)?;
        Ok(self.zstd.is_some())
    }

    /// Encodes an index or snapshot file.
    pub fn encode_file(&mut self, file: &impl serde::Serialize) -> RusticResult<Vec<u8>> {
        let json = serde_json::to_vec(file).map_err(encoding_error)?;
        let message = match &mut self.zstd {
            Some((compressor, _)) => {
                let compressed = compressor.compress(&json).map_err(encoding_error)?;
                self.cipher.encrypt(&[&[COMPRESSED_MARKER], compressed.as_slice()].concat())
            }
            None => self.cipher.encrypt(&json),
        };
        verify_round_trip(self.cipher.decode_file(&message), &json)?;
        Ok(message)
    }
}

/// The name of a file or blob with this content.
pub fn hash(content: &[u8]) -> Id {
    Id::new(digest::digest(&digest::SHA256, content).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// The content of a file below `keys/` that protects `key` with `password`.
pub fn key_file(key: &MasterKey, password: &str) -> RusticResult<Vec<u8>> {
    let (n, r, p) = SCRYPT_PARAMETERS;
    let p = if has_generated_form(password) { 1 } else { p };

    let kdf = "scrypt".to_owned();
    let salt = rand::random::<[u8; 64]>().to_vec();
    let mut file = KeyFile { hostname: None, username: None, created: None, kdf, n, r, p, data: Vec::new(), salt };
    let (encrypt, mac_k, mac_r) = file.kdf_key(&password)?.to_keys();
    let plaintext = Zeroizing::new(serde_json::to_vec(key).map_err(encoding_error)?);
    file.data = Cipher::from_parts([&encrypt, &mac_k, &mac_r]).encrypt(&plaintext);
    serde_json::to_vec(&file).map_err(encoding_error)
}

/// The master key in a file below `keys/`, or `None` if the password is wrong or the file is corrupt.
pub fn open_key_file(content: &[u8], password: &str) -> Option<MasterKey> {
    let file: KeyFile = serde_json::from_slice(content).ok()?;
    if !(1..=SCRYPT_COST_MAX).contains(&[file.n, file.r, file.p].into_iter().map(u128::from).product::<u128>()) {
        return None;
    }

    let (encrypt, mac_k, mac_r) = file.kdf_key(&password).ok()?.to_keys();
    let plaintext = Zeroizing::new(Cipher::from_parts([&encrypt, &mac_k, &mac_r]).decrypt(&file.data).ok()?);
    serde_json::from_slice(&plaintext).ok()
}

pub fn encoding_error(error: impl std::fmt::Display) -> Box<RusticError> {
    RusticError::new(ErrorKind::Internal, format!("cannot encode data for the repository: {error}"))
}

fn has_generated_form(password: &str) -> bool {
    password.len() == GENERATED_PASSWORD_DIGITS
        && password.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn verify_round_trip(decoded: io::Result<Vec<u8>>, original: &[u8]) -> RusticResult<()> {
    match decoded {
        Ok(decoded) if decoded == original => Ok(()),
        Ok(_) | Err(_) => Err(encoding_error("the result does not decode to the original; test this machine's memory")),
    }
}

fn invalid_tag() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid authentication tag")
}

fn zstd_contexts(level: i32) -> io::Result<(Compressor<'static>, Decompressor<'static>)> {
    Ok((Compressor::new(level)?, Decompressor::new()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_generated_password_gets_the_cheaper_key_derivation() {
        let generated = "0123456789abcdef".repeat(3);
        let chosen = "p".repeat(40);
        for (password, expected) in [(&generated[..40], 1), (&generated[..39], 3), (chosen.as_str(), 3)] {
            let content = key_file(&MasterKey::new(), password).unwrap();
            assert_eq!(serde_json::from_slice::<KeyFile>(&content).unwrap().p, expected);
            assert!(open_key_file(&content, password).is_some());
        }
    }
}
