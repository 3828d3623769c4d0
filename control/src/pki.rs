//! Keys and certificates: the vault that encrypts secrets, the cluster CA for nodes and users, the edge CA for the
//! HTTPS proxies, and certificate chains.

pub(crate) mod chain;
pub mod cluster_ca;
pub(crate) mod edge_ca;
pub mod vault;
