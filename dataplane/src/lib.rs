//! The data plane of a node: the HTTP proxy in front of every service ([`DataPlane`]), replica selection for calls between
//! services ([`Services`]), and TCP and UDP load balancing in the kernel ([`l4`]).
//!
//! It receives complete [routing tables](orca_cluster::route::Tables) and reports traffic metrics. It makes no decisions
//! about the cluster.

mod config;
pub mod drain;
mod handle;
mod header;
pub mod l4;
mod l7;
mod listeners;
pub mod neighbours;
mod services;

/// Internals that are exported only for `bench/benches/edge.rs`.
#[doc(hidden)]
pub mod measured {
    pub use crate::header::strip_request;
    pub use crate::l7::fields::FieldRules;
    pub use crate::l7::limit::{Limiter, Quota};
    pub use crate::l7::route::{Routes, host_name};
}

use std::time::SystemTime;

use orca_cluster::time::Timestamp;

pub use config::AccessLog;
pub use config::Config;
pub use config::Limits;
pub use config::DecryptedSecrets;
pub use handle::{DataPlane, FILES_PER_WORKER};
pub use header::strip as strip_hop_fields;
pub use l7::body::{Body, BodyError};
pub use l7::count::InFlightGuard;
pub use l7::listen::Families;
pub use l7::retry::Attempts;
pub use l7::wasm::ModuleError;
pub use l7::wasm::ModuleResponse;
pub use l7::wasm::Modules;
pub use l7::wasm::NoModules;
pub use l7::wasm::CallResult;
pub use l7::wasm::WhenBusy;
pub use listeners::{Listeners, StartError, listen_on};
pub use services::LocalTarget;
pub use services::SelectedReplica;
pub use services::Services;

/// The wall clock. One set before 1970 reads as 1970.
fn now() -> Timestamp {
    Timestamp::default() + SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
