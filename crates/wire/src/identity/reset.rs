//! The QUIC stateless reset key, with which a node resets the connections of its previous process.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac;

/// Lets a process without state for a connection notify the peer that the connection is gone (RFC 9000, section 10.3).
/// The key must therefore stay the same after a crash and restart.
#[derive(Clone)]
pub struct ResetKey(pub(crate) Arc<hmac::Key>);

impl ResetKey {
    /// Derives the key from a secret of the node that persists across restarts.
    pub(crate) fn derive(secret: &[u8]) -> ResetKey {
        let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"orca.mesh-reset.v1");
        ResetKey(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, key.as_ref())))
    }
}

impl fmt::Debug for ResetKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetKey")
    }
}
