//! The control plane. A control node replicates the cluster state with its peers, acts as the leader when elected, and
//! serves clients and agents.
//!
//! ```text
//!   client plane, HTTP ──▶ api ──▶ Raft ──applied──▶ Leader ──desired state──▶ session ──▶ agents
//!                           ▲                          ▲  │                       │
//!                           └──────── Overview ◀───────┼──┘                       │
//!                                                      └────────── reports ◀──────┘
//! ```
//!
//! The modules that serve requests are layered. Each uses only those below it:
//!
//! ```text
//!   server                      start-up, shutdown, and the table of background tasks
//!   client_plane, http, tasks   the QUIC and HTTP transports, and the background tasks that belong to no feature
//!   dispatch                    the checks that apply to every request, and the choice of its handler
//!   git, postgres, preview      the features that start deploys
//!   api                         deploys, and the other requests that belong to no feature
//!   image, backup, volume       the features that a deploy uses
//!   secret, certificate         secrets, and the certificates that they may contain
//!   audit, host_access, module  audit events, the checks for services with host access, and Wasm modules
//!   checkout, llm, metrics      fetches from Git, the language model client, and metrics
//!   operation, work             the driver of long operations, and the count of crashes during stored work
//!   core                        shared state, authorization, reads and proposals
//!   reader, refusal             the child process that reads checkouts, and the errors that clients receive
//! ```
//!
//! [`Control::start`] opens or bootstraps a cluster, [`Control::run`] serves until shutdown, and a [`Handle`] gives
//! access to the running node. The ports belong to an [`ApiListener`], which keeps them open if the control plane
//! fails.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod config;
mod domain;
mod error;
mod server;

pub mod raft;
pub mod store;

pub mod bootstrap;

pub mod leader;
pub mod notify;
pub mod session;

pub mod auth;
pub mod core;
pub mod refusal;
mod rehearsal;

mod audit;
mod checkout;
mod host_access;
pub mod llm;
mod metrics;
mod module;
pub mod operation;
pub mod reader;
mod secret;
mod work;

mod backup;
mod certificate;
mod git;
mod image;
mod postgres;
mod preview;
mod volume;

pub mod api;

mod dispatch;

pub mod client_plane;
pub mod http;
pub mod listener;

mod clock;
pub mod pki;
mod program;
pub mod tasks;

pub use self::backup::state::restore;
pub use self::bootstrap::BootstrapInfo;
pub use self::config::{Config, Layout, UnsealSource};
pub use self::error::{RunError, StartError};
pub use self::listener::ApiListener;
pub use self::pki::cluster_ca::CaError;
pub use self::server::rejoin::{SERVERS_FILE, has_peers};
pub use self::server::{Control, Handle};
pub use self::session::reconnect::RECONNECT_WAIT;
