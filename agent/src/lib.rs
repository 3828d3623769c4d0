//! The node agent: it applies the node's desired state and reports the observed state. [`orca_cluster::reconciler`] makes the
//! decisions; this crate performs the I/O.
//!
//! ```text
//!   control node ──desired state──▶ session ──▶ driver ──▶ Reconciler ──action──▶ executor ──▶ Docker, Wasm, probes, data plane
//!                ◀─────report──────         ◀──        ◀──  results, observations  ──
//! ```
//!
//! The agent also runs the [`mesh`], over which proxies reach replicas on other nodes.
//!
//! The features are [`image`], [`volume`], `postgres` and [`backup`]. Each uses the [`docker`] client and may use the
//! features before it. `replica`, [`executor`] and [`rpc`] call them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod clock;
pub mod startup;

pub mod checkpoint;
pub mod driver;
pub mod executor;

pub mod fence;
pub mod rpc;
pub mod session;
pub mod shutdown;

pub mod mesh;

pub mod backup;
mod blocking;
mod directories;
pub mod disk;
pub mod docker;
pub mod health;
mod history;
pub mod image;
mod symptoms;

pub mod log_store;
pub mod logs;

pub mod host;
mod in_span;
pub mod network;
mod postgres;
mod process_group;
mod replica;
#[cfg(test)]
mod testing;
pub mod update;
pub mod volume;
mod write_error;

pub use self::mesh::{Mesh, MeshConfig};
pub use self::network::expose::EbpfSwitch;
pub use self::network::forward::{ConnectionStore, DescriptorStore, ForwardedConnections};
pub use self::session::Servers;
pub use self::startup::{Agent, AgentStopped, Config, Resolver, StartError};

/// This process's binary, even if the file on disk has since been replaced.
const OWN_BINARY: &str = "/proc/self/exe";
