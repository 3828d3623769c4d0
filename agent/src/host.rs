//! Reads the host's resources and network configuration, and maintains Orca's part of it.

pub(crate) mod changes;
pub mod facts;
pub mod gpu;
pub(crate) mod ipv6_addresses;
pub(crate) mod ipv6_routes;
pub mod load;
pub(crate) mod mtu;
pub(crate) mod resolv_conf;
pub(crate) mod routes;
pub(crate) mod state;
