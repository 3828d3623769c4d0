//! Verifies the signature of a release.

use minisign_verify::{PublicKey, Signature};

/// The public key that releases are signed with. `cargo xtask dist` sets it at build time.
pub const BUILT_IN_KEY: Option<&str> = option_env!("ORCA_RELEASE_KEY");

/// Checks the minisign signature of `list`, the text of the index file that lists the releases.
pub fn is_signed(key: &PublicKey, list: &str, signature: &str) -> bool {
    Signature::decode(signature).and_then(|signature| key.verify(list.as_bytes(), &signature, false)).is_ok()
}
