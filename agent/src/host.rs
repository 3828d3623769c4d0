//! Reads the host's resources and network configuration.

pub mod facts;
pub mod gpu;
pub(crate) mod mtu;
pub(crate) mod resolv_conf;
pub(crate) mod routes;
