//! The node agent: it applies the node's desired state and reports the observed state. [`orca_cluster::node`] makes the
//! decisions; this crate performs the I/O.
//!
//! ```text
//!   control node ──desired state──▶ session ──▶ driver ──▶ Reconciler ──action──▶ executor ──▶ Docker, Wasm, probes, data plane
//!                ◀─────report──────         ◀──        ◀──  results, observations  ──
//! ```
//!
//! The agent also runs the [`mesh`], over which proxies reach replicas on other nodes.

pub mod clock;
pub mod config;

pub mod driver;
pub mod hands;
pub mod ledger;
pub mod once;
pub mod secret_sets;

pub mod attach;
pub mod backup;
pub mod errand;
pub mod fence;
mod renames;
pub mod session;
mod transfer;

pub mod mesh;

pub mod callers;
pub mod docker;
pub mod expose;
pub mod facts;
mod forward;
pub mod names;
pub mod probe;
mod resolv;
mod routes;
mod socket;

pub mod module_log;
pub mod ship;
pub mod wasm;

#[cfg(test)]
mod testing;

pub use config::Agent;
pub use config::AgentStopped;
pub use config::Config;
pub use config::Resolver;
pub use config::StartError;
pub use expose::EbpfSwitch;
pub use forward::ForwardedConnections;
pub use mesh::{Mesh, MeshConfig};
pub use session::Servers;
