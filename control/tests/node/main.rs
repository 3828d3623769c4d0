//! A whole control node: a real store in a directory, real QUIC and HTTP on loopback, and an agent that speaks the
//! real protocol and runs nothing.

#![expect(clippy::unwrap_used, reason = "a test ends where something is not as it should be")]

mod acme;
mod ask;
mod authorize;
mod build;
mod deploy;
mod http;
mod image;
mod metrics;
mod preview;
mod reconnect;
mod rejoin;
mod restart;
mod routes;
mod secret;
mod support;
mod webhook;
