//! Verifies the signature of a release.

use minisign_verify::{PublicKey, Signature};

/// Set by `cargo xtask dist`.
pub const BUILT_IN_KEY: Option<&str> = option_env!("ORCA_RELEASE_KEY");

/// Checks the minisign signature of a release list.
pub fn is_signed(key: &PublicKey, list: &str, signature: &str) -> bool {
    Signature::decode(signature).and_then(|signature| key.verify(list.as_bytes(), &signature, false)).is_ok()
}
