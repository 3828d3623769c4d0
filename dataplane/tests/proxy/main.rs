//! Black-box tests of the proxy, with real sockets, real backend servers and a byte-level HTTP client.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod bodies;
mod change;
mod fixtures;
mod forward;
mod framing;
mod grpc;
mod h2;
mod intermediaries;
mod limits;
mod measure;
mod module;
mod normalization;
mod passthrough;
mod responses;
mod routed;
mod rules;
mod services;
mod tls;
mod upgrade;
