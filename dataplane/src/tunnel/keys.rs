//! The X25519 keys of nodes, and the secret token that two nodes derive from them to authenticate their VXLAN frames.

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use aws_lc_rs::hmac;

/// Separates the token from any other use of the shared secret.
const LABEL: &[u8] = b"orca.vxlan.v1";

/// The public key that peers need. Any 32 bytes are a private key.
pub fn public_key(private: &[u8; 32]) -> [u8; 32] {
    let public = parse(private).compute_public_key().expect("an X25519 key has a public key");
    public.as_ref().try_into().expect("an X25519 public key has 32 bytes")
}

/// The token of two nodes. It is sent as the two Ethernet addresses of their VXLAN frames. Returns `None` if the public
/// key is invalid.
pub fn token(private: &[u8; 32], public: &[u8; 32]) -> Option<[u8; 12]> {
    let derive = |secret: &[u8]| Ok(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), LABEL));
    let tag = agreement::agree(&parse(private), UnparsedPublicKey::new(&X25519, public), (), derive).ok()?;
    let mut token = *tag.as_ref().first_chunk::<12>()?;
    // Both are locally administered unicast addresses.
    for first in [0, 6] {
        token[first] = token[first] & !1 | 2;
    }
    Some(token)
}

fn parse(private: &[u8; 32]) -> PrivateKey {
    PrivateKey::from_private_key(&X25519, private).expect("any 32 bytes are an X25519 key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_nodes_derive_their_token() {
        let [a, b, c] = [[1; 32], [2; 32], [3; 32]];
        let shared = token(&a, &public_key(&b)).unwrap();
        assert_eq!(token(&b, &public_key(&a)), Some(shared));
        assert_ne!(token(&c, &public_key(&a)), Some(shared));
        // This point has a small order, so everyone could derive the secret.
        assert_eq!(token(&a, &[0; 32]), None);
    }
}
