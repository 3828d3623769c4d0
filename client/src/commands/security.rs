//! Commands for secrets, tokens and TLS certificates.

pub mod certs;
pub mod secrets;
pub mod token;
