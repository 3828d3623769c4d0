//! Opens Raft. A server whose store is missing, corrupt or retired (marked as an outdated copy) requests a new Raft ID
//! from the leader, and starts again with an empty store. Nothing is changed unless the other servers have a quorum.
//!
//! Such a server cannot renew its certificate with the CA in its store, so another server renews an expired one first.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::secret::OpaqueBytes;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::{DialError, LocalError};
use orca_wire::identity::{self, IdentityError, KeyRequest};
use orca_wire::message::agent::{AgentRequest, RenewResponse};
use orca_wire::stream::StreamError;
use orca_wire::{Endpoint, ExpectedPeer, Peer, Plane};
use tracing::{info, warn};

use crate::clock::{monotonic_now, now};
use crate::config::Layout;
use crate::error::StartError;
use crate::listener::ApiListener;
use crate::raft::codec::{AdminRequest, AdminResponse, Identity};
use crate::raft::peers::Peers;
use crate::raft::{self, Raft, RaftConfig, RaftId, admin, replace};
use crate::store;

/// The file in the data directory with the addresses of the servers, as the agent last received them.
pub const SERVERS_FILE: &str = "servers";

/// The timeout for a request to rejoin. It covers a handshake, a read and two commits.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that another server did not renew this server's certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Lookup(io::Error),
    #[error("the host name in {address} does not resolve")]
    NoAddress { address: String },
    #[error(transparent)]
    Dial(#[from] Box<DialError>),
    #[error(transparent)]
    Request(#[from] StreamError),
    /// The other server's message.
    #[error("{0}")]
    Refused(String),
    #[error("the certificate is still valid for the server at {address}; check both clocks")]
    StillValid { address: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Endpoint(#[from] LocalError),
}

/// Whether the data directory belongs to a server that has completed its join, in a cluster of several.
pub fn has_peers(data_dir: &Path) -> bool {
    known_servers(data_dir).len() > 1 && !Layout::new(data_dir).join_marker_file().exists()
}

pub(super) async fn open_raft(data_dir: &Path, config: RaftConfig, peers: &Peers) -> Result<Raft, StartError> {
    let recovered = replace::recover_if_requested(&config.dir, &config.cluster, monotonic_now()).await;
    if let Some(old_store) = recovered.map_err(raft::StartError::Replace)? {
        warn!(old_store = %old_store.display(), "the store was rebuilt; this server is the only voter");
    }

    // Opening would create an empty store under an ID that has voted. Only a server that has just joined may do so.
    let exists = config.dir.join(store::FILE_NAME).try_exists();
    let exists = exists.map_err(|source| StartError::Store { path: config.dir.clone(), source })?;
    let store_error = if exists || Layout::new(data_dir).join_marker_file().exists() {
        match Raft::start(config.clone(), peers.clone()).await {
            Err(error) if error.needs_new_store() => StartError::Raft(error),
            started => return Ok(started?),
        }
    } else {
        StartError::NoStore { path: config.dir.clone() }
    };

    let mut servers = known_servers(data_dir);
    servers.remove(&config.id.node());
    if servers.is_empty() {
        return Err(store_error);
    }

    let cause = error_chain(&store_error);
    let Some(id) = request_id(peers, &servers).await else { return Err(raft::StartError::Rejoin { cause }.into()) };

    let identity = Identity { cluster: config.cluster.clone(), id };
    let old_store =
        replace::install_empty_store(&config.dir, &identity, now()).await.map_err(raft::StartError::Replace)?;
    warn!(cause, old_store = ?old_store, "rejoining the cluster with an empty store");
    Ok(Raft::start(config, peers.clone()).await?)
}

/// A failure is not final: a server with a usable store renews its own certificate, and any other tries again.
pub(super) async fn renew_if_expired(data_dir: &Path, api_listener: &ApiListener) {
    let current = api_listener.identity().borrow().clone();
    let &Peer::Node { node: local_node, .. } = current.peer() else { return };
    if current.is_valid_at(now()) || !current.is_renewal_due(now()) {
        return;
    }

    let mut servers = known_servers(data_dir);
    servers.remove(&local_node);
    let mut requests = FuturesUnordered::new();
    for (node, address) in &servers {
        requests.push(request_certificate(api_listener.endpoint(), *node, address, current.peer()));
    }

    while let Some(response) = requests.next().await {
        match response.and_then(|renewed| install_identity(data_dir, api_listener, renewed)) {
            Ok(()) => {
                info!("the node's expired certificate was renewed");
                return;
            }
            Err(error) => warn!(error = error_chain(&error), "another server could not renew the expired certificate"),
        }
    }
}

fn install_identity(
    data_dir: &Path,
    api_listener: &ApiListener,
    renewed: identity::Identity,
) -> Result<(), RenewalError> {
    renewed.save(&Layout::new(data_dir).node_dir())?;
    api_listener.endpoint().renew(renewed.clone())?;
    api_listener.set_identity(renewed);
    Ok(())
}

async fn request_certificate(
    endpoint: &Endpoint,
    server: NodeId,
    address: &str,
    expected_peer: &Peer,
) -> Result<identity::Identity, RenewalError> {
    let resolved = tokio::net::lookup_host(address).await.map_err(RenewalError::Lookup)?.next();
    let resolved = resolved.ok_or_else(|| RenewalError::NoAddress { address: address.to_owned() })?;
    let connection = endpoint.dial(resolved, Plane::Agent, ExpectedPeer::Raft(server.0)).await.map_err(Box::new)?;

    let key = KeyRequest::generate();
    let request = AgentRequest::Renew { request: OpaqueBytes(key.request()) };
    let response: RenewResponse = connection.request(&request, REJOIN_TIMEOUT).await?;
    let renewed = match response {
        RenewResponse::Certificate(issued) => key.into_identity(&issued)?,
        RenewResponse::Failed { reason: failed } => return Err(RenewalError::Refused(failed)),
    };

    // A server that considers the old certificate valid issues an agent's certificate, which would end this node's
    // role as a server.
    if renewed.peer() != expected_peer {
        return Err(RenewalError::StillValid { address: address.to_owned() });
    }
    Ok(renewed)
}

/// Only the leader grants the request.
async fn request_id(peers: &Peers, servers: &SortedMap<NodeId, String>) -> Option<RaftId> {
    let mut requests = FuturesUnordered::new();
    for (node, address) in servers {
        requests.push(admin::call(peers, *node, address, AdminRequest::Rejoin, REJOIN_TIMEOUT));
    }

    let mut errors = Vec::new();
    while let Some(response) = requests.next().await {
        match response {
            Ok(AdminResponse::Rejoined(id)) => return Some(id),
            Ok(_) => errors.push("the response does not match the request".to_owned()),
            Err(error) => errors.push(error.to_string()),
        }
    }
    warn!(errors = errors.join("; "), "no server accepted the request to rejoin");
    None
}

/// Empty if the file is missing or corrupt, which the agent reports.
fn known_servers(data_dir: &Path) -> SortedMap<NodeId, String> {
    let file = std::fs::read(data_dir.join(SERVERS_FILE)).ok();
    file.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}
