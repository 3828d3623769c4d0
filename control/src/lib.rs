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
//!   client_plane, http, tasks   the QUIC and HTTP transports, and the background tasks
//!   dispatch                    the checks that apply to every request, and the choice of its handler
//!   webhook                     webhook management, deliveries, and the deploys that follow them
//!   api                         one handler for each client request
//!   backup                      backups, restores and test restores
//!   git, llm, volume            repository mirrors, the language model client, and volume transfers
//!   metrics                     the copies of the metric history on disk and on other servers
//!   operation                   the driver of long operations, such as backups and volume moves
//!   reader, work                the child process that reads checkouts, and the count of crashes during stored work
//!   core                        shared state, authorization, reads and proposals
//!   refusal                     the errors that clients receive
//! ```
//!
//! [`Control::start`] opens or bootstraps a cluster, [`Control::run`] serves until shutdown, and a [`Handle`] gives
//! access to the running node. The ports belong to an [`ApiListener`], which keeps them open if the control plane
//! fails.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod config;
mod error;
mod server;

pub mod raft;
pub mod store;

pub mod bootstrap;

pub mod leader;
pub mod notify;
pub mod session;

pub mod auth;
pub mod build_locks;
pub mod core;
pub mod refusal;
mod rehearsal;

mod backup;
mod git;
pub mod llm;
mod metrics;
pub mod operation;
pub mod reader;
mod volume;
mod work;

pub mod api;
pub mod webhook;

mod dispatch;

pub mod client_plane;
pub mod http;
pub mod listener;

mod clock;
pub mod pki;
mod program;
pub mod tasks;

pub use self::bootstrap::BootstrapInfo;
pub use self::config::{Config, Layout, UnsealSource};
pub use self::error::{RunError, StartError};
pub use self::listener::ApiListener;
pub use self::pki::cluster_ca::CaError;
pub use self::server::rejoin::{SERVERS_FILE, has_peers};
pub use self::server::{Control, Handle};
pub use self::session::reconnect::RECONNECT_WAIT;
