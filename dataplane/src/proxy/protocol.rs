//! HTTP message types and parsers that the other parts of the proxy share.

pub mod arena;
pub mod body;
pub mod date;
pub mod framing;
pub mod grpc;
pub(crate) mod header;
pub mod uri;
pub mod websocket;
