//! The proxy from outside: real sockets, real servers behind it, and a client that sees every byte.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod bodies;
mod change;
mod forward;
mod framing;
mod front;
mod grpc;
mod h2;
mod limits;
mod meaning;
mod measure;
mod module;
mod responses;
mod routed;
mod rules;
mod services;
mod tls;
mod upgrade;
mod world;
