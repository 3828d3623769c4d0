//! Diagnoses TLS certificates.
//!
//! [`acme`] explains why the CA does not issue or renew the certificate of a service's host. [`expiry`] checks the
//! certificates that no CA renews: those of the nodes, and those that users provide. [`status`] lists every HTTPS host
//! for `orca certs`.

pub(crate) mod acme;
pub(crate) mod expiry;
pub mod status;
