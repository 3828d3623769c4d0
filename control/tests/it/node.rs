//! Integration tests of one control node, with a store on disk and with QUIC and HTTP on loopback. A fake agent
//! implements the protocol but starts no containers.

mod acme;
mod ask;
mod audit;
mod authorization;
mod build;
mod deploy;
mod follower;
mod host_access;
mod http;
mod image;
mod limits;
mod log_search;
mod metrics;
mod new_leader;
mod ownership;
mod preview;
mod public_dns;
mod reconnect;
mod rejoin;
mod restart;
mod routes;
mod secret;
mod support;
mod transfer;
mod webhook;
