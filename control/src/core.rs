//! The state that request handlers and background tasks share, and their access to the replicated state.

pub mod leader_client;
mod locks;
pub mod log_cache;
pub mod operations;
mod sleep;
pub mod stale;
mod state_access;
pub mod version;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use orca_cluster::limit::ServiceSizes;
use orca_cluster::metrics::MetricRecorder;
use orca_model::collections::SortedMap;
use orca_model::command::CommandDetail;
use orca_model::event::Actor;
use orca_model::id::{ClusterId, Generation, NodeId, OperationId};
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::state::work::ProcessId;
use orca_wire::identity::Fingerprint;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::push::PushEntry;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use crate::auth::Refusals;
use crate::auth::catch_up::CatchUp;
use crate::leader::Overview;
use crate::pki::vault::{UnsealKeyOrigin, Vault};
use crate::raft::Raft;
use crate::raft::peers::Peers;
use crate::reader::CheckoutReader;
use crate::refusal::not_found;
use crate::session::Sessions;
use crate::store::blob::Blobs;
use crate::store::disk::DiskMonitor;

/// The number of attempts for a change that conflicts with another.
pub const CONFLICT_ATTEMPTS_MAX: usize = 5;

/// The number of messages queued for a stream's reader.
pub const STREAM_QUEUE_CAPACITY: usize = 256;

pub type ApiResult = Result<Response, Refused>;

/// The items of a stream. A final error explains why the stream is incomplete.
pub type ItemStream<T> = mpsc::Receiver<Result<T, Refused>>;

/// The output so far of each push that this leader is working on.
pub type RunningPushes = Mutex<SortedMap<OperationId, watch::Receiver<Vec<PushEntry>>>>;

/// The shared state of a running control plane.
#[derive(Debug)]
pub struct Core {
    pub raft: Raft,
    /// The connections to the other servers.
    pub peers: Peers,
    pub vault: Arc<Vault>,
    pub identity: ServerIdentity,
    /// The stored Wasm modules.
    pub blobs: Blobs,
    /// The connected agents.
    pub sessions: Sessions,
    /// The leader's latest view of the cluster state and the nodes' reports.
    pub overview: watch::Receiver<Arc<Overview>>,
    pub metrics: Metrics,
    pub caches: Caches,
    pub locks: locks::Locks,
    pub auth: Auth,
    /// Monitors the data directory.
    pub disk: DiskMonitor,
    pub checkout_reader: CheckoutReader,
    pub operations: operations::LocalOperations,
    /// The requests that are awaited when the control plane shuts down.
    pub in_flight_requests: TaskTracker,
}

/// What identifies this server and its cluster. It is constant while the server runs.
#[derive(Debug)]
pub struct ServerIdentity {
    pub cluster: ClusterId,
    pub ca_fingerprint: Fingerprint,
    pub process_id: ProcessId,
    pub unseal_key_origin: UnsealKeyOrigin,
}

/// The state of authentication, which the listener shares.
#[derive(Debug)]
pub struct Auth {
    /// Counts and rate-limits failed authentication and authorization.
    pub refusals: Arc<Refusals>,
    pub catch_up: Arc<CatchUp>,
}

#[derive(Debug)]
pub struct Metrics {
    pub history: Mutex<MetricRecorder>,
    /// The number of changes proposed so far.
    pub proposal_count: AtomicU64,
}

/// Results that are kept only in this server's memory.
#[derive(Debug, Default)]
pub struct Caches {
    /// The log lines that the diagnosis uses as evidence.
    pub logs: Mutex<log_cache::LogCache>,
    /// For checking the cluster's size limits.
    pub service_sizes: Mutex<ServiceSizes>,
    /// Why the last commit status of a webhook was not reported.
    pub commit_status_errors: Mutex<SortedMap<TokenId, String>>,
    pub running_pushes: Arc<RunningPushes>,
}

/// A change that was applied, or was already in effect.
#[derive(Debug)]
pub struct AppliedChange {
    pub generation: Generation,
    /// Absent if nothing had to change.
    pub detail: Option<CommandDetail>,
}

impl AppliedChange {
    /// The response for a change that has no further details.
    pub fn response(self) -> Response {
        let generation = self.generation;
        match self.detail {
            None => Response::Unchanged { generation },
            Some(CommandDetail::Revision(revision)) => {
                Response::Revised { generation, revision, others: SortedMap::new() }
            }
            Some(CommandDetail::Attempt(attempt)) => Response::AttemptRequested { generation, attempt },
            Some(CommandDetail::None | CommandDetail::Node(_) | CommandDetail::Put(_)) => Response::Done { generation },
        }
    }
}

/// The display name of an actor in the state.
pub fn actor_name(actor: &Actor) -> String {
    actor.to_string()
}

/// Finds a node by name, or else by ID.
pub fn find_node(state: &State, text: &str) -> Result<NodeId, Refused> {
    let by_name = state.nodes.iter().find(|(_, node)| node.name == text).map(|(id, _)| *id);
    let by_id = text.parse().ok().filter(|id| state.nodes.contains_key(id));
    let hint = Some("`orca nodes` lists all nodes");
    by_name.or(by_id).ok_or_else(|| not_found(format!("there is no node {text}"), hint))
}
