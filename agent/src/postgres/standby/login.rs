//! The role with which a standby connects. Both nodes derive its password from a key that they already have, so no further
//! secret is stored or sent.

use std::num::NonZeroU32;

use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::id::ServiceName;

pub const USER: &str = "orca_replication";
/// PostgreSQL's default.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("it is not zero");

#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    password: String,
}

impl Login {
    pub fn derive(cluster_key: &[u8], service: &ServiceName) -> Login {
        let context = format!("orca.v1|postgres-replication|{service}");
        Login { password: hex::encode(sign(cluster_key, context.as_bytes())) }
    }

    pub fn password(&self) -> &str {
        &self.password
    }

    /// The key that encrypts the published [configuration](super::configuration).
    pub fn configuration_key(&self) -> hmac::Tag {
        sign(self.password.as_bytes(), b"orca.v1|postgres-configuration")
    }

    /// The password as the server stores it (RFC 5803), which keeps it out of the server's logs. The password is random,
    /// so the salt can be constant, which makes verifiers comparable.
    pub fn verifier(&self) -> String {
        let mut salted = [0; digest::SHA256_OUTPUT_LEN];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, USER.as_bytes(), self.password.as_bytes(), &mut salted);

        let stored_key = STANDARD.encode(digest::digest(&digest::SHA256, sign(&salted, b"Client Key").as_ref()));
        let server_key = STANDARD.encode(sign(&salted, b"Server Key"));
        format!("SCRAM-SHA-256${ITERATIONS}:{}${stored_key}:{server_key}", STANDARD.encode(USER))
    }
}

fn sign(key: &[u8], message: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verifier_is_one_with_which_postgres_accepts_the_password() {
        assert_eq!(
            Login { password: "abc".to_owned() }.verifier(),
            "SCRAM-SHA-256$4096:b3JjYV9yZXBsaWNhdGlvbg==$VN2iWqqzFNrrrZKcI7DBJvxoXnN2TZKIRPiBbNKRk5Y=:\
             rrx7y7RXPSrOFawJsFm2NbSkE6rU3VFSAJ496+U6Uog="
        );
    }

    #[test]
    fn each_service_has_its_own_password() {
        let [shop, blog] = ["shop/db", "blog/db"].map(|service| Login::derive(&[1; 32], &service.parse().unwrap()));
        assert_ne!(shop.password(), blog.password());
    }
}
