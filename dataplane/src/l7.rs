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

pub mod accept;
pub mod access_log;
pub mod aside;
pub mod backend;
pub mod balance;
pub mod body;
pub mod certificate;
pub mod compress;
pub mod connection;
pub mod count;
pub mod exchange;
pub mod fields;
pub mod forward;
pub mod framing;
pub mod gate;
pub mod grpc;
pub mod https;
pub mod limit;
pub mod listen;
pub mod login;
pub mod pacing;
pub mod page;
pub mod pool;
pub mod pulse;
pub mod redirect;
pub mod response;
pub mod retry;
pub mod rewrite;
pub mod route;
pub mod rules;
pub mod serve;
pub mod socket;
pub mod splice;
pub mod sticky;
pub mod table;
pub mod target;
pub mod ticket;
pub mod tls;
pub mod turn;
pub mod upgrade;
pub mod upload;
pub mod upstream;
pub mod uri;
pub mod wasm;
pub mod websocket;
pub mod worker;
