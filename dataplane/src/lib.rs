//! The data plane of a node: the HTTP proxy in front of every service ([`DataPlane`]), replica selection for calls between
//! services ([`Services`]), and TCP and UDP load balancing in the kernel ([`l4`]).
//!
//! It receives complete [routing tables](orca_cluster::route::Tables) and reports traffic metrics. It makes no decisions
//! about the cluster.

mod config;
pub mod drain;
mod handle;
pub mod l4;
mod proxy;
mod listeners;
pub mod mesh;
mod services;

/// Internals that are exported only for `bench/benches/edge.rs`.
#[doc(hidden)]
pub mod measured {
    pub use crate::proxy::protocol::header::strip_request;
    pub use crate::proxy::middleware::headers::FieldRules;
    pub use crate::proxy::middleware::rate_limit::Limiter;
    pub use crate::proxy::middleware::rate_limit::Quota;
    pub use crate::proxy::routing::route::Routes;
    pub use crate::proxy::routing::route::host_name;
}

use std::time::SystemTime;

use orca_cluster::time::Timestamp;

pub use config::AccessLog;
pub use config::Config;
pub use config::Limits;
pub use config::DecryptedSecrets;
pub use handle::{DataPlane, FILES_PER_WORKER};
pub use self::proxy::protocol::header::strip as strip_hop_fields;
pub use self::proxy::protocol::body::Body;
pub use self::proxy::protocol::body::BodyError;
pub use self::proxy::telemetry::metrics::InFlightGuard;
pub use self::proxy::server::listen::Families;
pub use self::proxy::routing::retry::Attempts;
pub use self::proxy::upstream::wasm::ModuleError;
pub use self::proxy::upstream::wasm::ModuleResponse;
pub use self::proxy::upstream::wasm::Modules;
pub use self::proxy::upstream::wasm::NoModules;
pub use self::proxy::upstream::wasm::CallResult;
pub use self::proxy::upstream::wasm::WhenBusy;
pub use listeners::{Listeners, StartError, listen_on};
pub use services::LocalTarget;
pub use services::SelectedReplica;
pub use services::Services;

/// The wall clock. One set before 1970 reads as 1970.
fn now() -> Timestamp {
    Timestamp::default() + SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
