//! Finds the servers of a backed-up state that still run, beside which a replacement would run the same schedules and write
//! to the same repository.
//!
//! A server is identified by its certificate. A restored cluster has the same CA and may have the same addresses, but its
//! nodes have new IDs, so it is never mistaken for the original.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_model::state::{NodeRole, State};
use orca_task::SpawnBoxed as _;
use orca_wire::endpoint::DialError;
use orca_wire::identity::{Token, ca};
use orca_wire::{Access, Endpoint, ExpectedPeer, Plane};
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The limit for one server, which allows for a lookup of its name and a handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);

/// The address of each server that responds, by its name.
pub async fn find_running_servers(state: &State) -> SortedMap<String, String> {
    let Some(endpoint) = create_endpoint(state) else { return SortedMap::new() };

    let mut probes = JoinSet::new();
    for (id, node) in state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server) {
        let probe = timeout(PROBE_TIMEOUT, is_running(endpoint.clone(), *id, node.address.clone()));
        let server = (node.name.clone(), node.address.clone());
        probes.spawn_boxed(async move { probe.await.unwrap_or(false).then_some(server) });
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// Its token is unknown to the cluster, and serves only to verify the certificates of the servers.
fn create_endpoint(state: &State) -> Option<Endpoint> {
    let certificate = pem::parse(&state.cluster.as_ref()?.ca_certificate).ok()?;
    let token = Token::create(ca::fingerprint(certificate.contents())?);
    Endpoint::client(Access::Token(token)).ok()
}

async fn is_running(endpoint: Endpoint, node: NodeId, address: String) -> bool {
    for address in lookup_host(address).await.into_iter().flatten().collect::<Vec<_>>() {
        let result = Box::pin(endpoint.dial(address, Plane::Client, ExpectedPeer::Node(node))).await;
        if result.err().as_ref().is_none_or(follows_handshake) {
            return true;
        }
    }
    false
}

/// Whether the server has proved its identity before this error.
fn follows_handshake(error: &DialError) -> bool {
    match error {
        DialError::Refused { .. }
        | DialError::Busy { .. }
        | DialError::Unavailable { .. }
        | DialError::Incompatible { .. } => true,
        DialError::TimedOut { .. }
        | DialError::Unreachable { .. }
        | DialError::Untrusted { .. }
        | DialError::Token(_)
        | DialError::Local { .. } => false,
    }
}
