//! The control plane. A control node replicates the cluster state with its peers, acts as the leader when elected, and
//! serves clients and agents.
//!
//! ```text
//!   client plane, HTTP ──▶ api ──▶ Raft ──applied──▶ driver(Leader) ──goals──▶ session ──▶ agents
//!                           ▲                          ▲      │                   │
//!                           └──────── Overview ◀───────┼──────┘                   │
//!                                                      └────────── reports ◀──────┘
//! ```
//!
//! [`Control::start`] opens or bootstraps a cluster, [`Control::run`] serves until shutdown, and a [`Handle`] gives
//! access to the running node. The ports belong to a [`ApiListener`], which keeps them open if the control plane fails.

pub mod config;
mod error;
mod server;

pub mod raft;
pub mod store;
pub mod vault;

pub mod archive;
pub mod blob;
pub mod found;
pub mod restore;

pub mod acme;
pub mod driver;
pub mod inbox;
pub mod members;
pub mod notify;
pub mod peer;
pub mod peer_plane;
pub mod session;

pub mod ai;
pub mod api;
pub mod auth;
pub mod front;
pub mod http;
pub mod metrics;
pub mod slots;

mod certificate;
mod clock;
mod cluster_ca;
mod disk;
mod edge_authority;
mod git;
mod gitops;
mod local_admin;

pub use cluster_ca::CaError;
pub use config::{Config, Layout, UnsealSource};
pub use error::{RunError, StartError};
pub use found::BootstrapInfo;
pub use front::ApiListener;
pub use server::{Control, Handle};
