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
pub mod startup;

pub mod driver;
pub mod executor;
pub mod checkpoint;

pub mod rpc;
pub mod fence;
pub mod session;

pub mod mesh;

pub mod docker;
pub mod health;

pub mod module_log;
pub mod logs;
pub mod wasm;

#[cfg(test)]
mod testing;
pub mod host;
pub mod network;
pub mod volumes;

pub use self::startup::Agent;
pub use self::startup::AgentStopped;
pub use self::startup::Config;
pub use self::startup::Resolver;
pub use self::startup::StartError;
pub use self::network::expose::EbpfSwitch;
pub use self::network::forward::ForwardedConnections;
pub use mesh::{Mesh, MeshConfig};
pub use session::Servers;
