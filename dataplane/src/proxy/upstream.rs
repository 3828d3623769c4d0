//! The clients and connection pools through which the proxy reaches replicas.

pub mod h1;
pub mod h2;
pub mod pool;
mod reception;
pub mod request;
pub mod response;
pub mod routed;
pub mod stream;
pub mod target;
pub mod tls;
pub mod wasm;
