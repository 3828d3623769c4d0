//! TLS termination: handshakes, certificates and session tickets.

pub mod certificate;
pub mod handshake;
pub mod server_name;
pub mod ticket;
