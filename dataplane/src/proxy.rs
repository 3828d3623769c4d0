//! The HTTP proxy. It runs one worker thread for each core.
//!
//! ```text
//!   client ──▶ server ──▶ routing ──▶ middleware ──▶ upstream ──▶ replica
//!                ▲                                      │
//!                └── splice: large bodies, zero-copy ◀──┘
//! ```
//!
//! `server` accepts connections, terminates `tls` and drives each request. `routing` selects the service and the
//! replica, `middleware` applies the service's rules, `upstream` communicates with replicas, and `telemetry` counts and
//! logs requests. `protocol` and `transport` contain the message and socket types that they share.

pub mod middleware;
pub mod protocol;
pub mod routing;
pub mod server;
pub mod telemetry;
pub mod tls;
pub mod transport;
pub mod upstream;
