//! The data plane of a node: the HTTP proxy in front of every service ([`DataPlane`]), replica selection for calls between
//! services ([`Services`]), TCP and UDP load balancing in the kernel ([`l4`]), and the [`tunnel`] between nodes.
//!
//! It receives complete [routing tables](orca_model::route::Tables) and reports traffic metrics. It makes no decisions
//! about the cluster.

#![cfg_attr(not(test), warn(clippy::disallowed_types))]

pub mod bans;
pub mod bridges;
mod compiled;
mod config;
pub mod drain;
pub mod egress;
pub mod floating_address;
mod handle;
pub mod ipv6;
pub mod l4;
mod listeners;
pub mod mesh;
pub mod netlink;
pub mod nftables;
mod proxy;
mod request_log;
mod services;
pub mod short_path;
pub mod socket_diagnostics;
pub mod splice;
pub mod symptoms;
pub mod tproxy;
pub mod tunnel;

/// Internals that are exported only for `bench/benches/edge.rs`.
#[doc(hidden)]
pub mod bench_support {
    pub use crate::proxy::middleware::headers::FieldRules;
    pub use crate::proxy::middleware::rate_limit::{Limiter, Quota};
    pub use crate::proxy::protocol::header::strip_request;
    pub use crate::proxy::routing::route::{Routes, host_name};
}

/// Internals that are exported only for the fuzz targets.
#[doc(hidden)]
pub mod fuzz_support {
    pub use crate::proxy::protocol::framing::{Framing, HeadLimits};
}

use std::time::SystemTime;

use orca_model::time::Timestamp;

pub use self::config::{AccessLog, Config, DecryptedSecrets, Limits};
pub use self::handle::{DataPlane, FILES_PER_WORKER};
pub use self::listeners::{Listeners, StartError, listen_on};
pub use self::proxy::protocol::body::{Body, BodyError};
pub use self::proxy::protocol::header::strip_hop_fields;
pub use self::proxy::routing::retry::Attempts;
pub use self::proxy::server::client_limit::{ClientLimiter, ClientRate, ConnectionLimit};
pub use self::proxy::server::listen::Families;
pub use self::proxy::telemetry::metrics::InFlightGuard;
pub use self::proxy::telemetry::trace::RequestTrace;
pub use self::proxy::transport::kernel_buffers::connect_to_replica;
pub use self::proxy::upstream::tls::{HandshakeFailure, ReplicaTls};
pub use self::proxy::upstream::wasm::{CallResult, ModuleError, ModuleResponse, Modules, NoModules, WhenBusy};
pub use self::request_log::{LoggedRequest, RequestBatch, RequestSink, ResponseSummary};
pub use self::services::{BackgroundWork, HoldTimer, LocalTarget, ReplicaStream, SelectedReplica, Services};

/// The wall-clock time. A time before 1970 is clamped to 1970.
fn now() -> Timestamp {
    Timestamp::default() + SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
