//! Accepts client connections and drives each request through the proxy.

pub mod accept;
pub mod admission;
pub mod client_limit;
pub mod connection;
pub mod context;
pub mod exchange;
pub mod forward;
pub mod h1_io;
mod idle_deadline;
pub mod listen;
pub mod pacing;
mod passthrough;
pub mod proxy_protocol;
pub mod serve;
pub mod upgrade;
pub mod worker;
