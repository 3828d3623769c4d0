//! Calls to other servers: Raft's, requests of clients on their way to the leader, and modules. They are answered by
//! [`peer_plane`](crate::peer_plane).
//! Each peer has one connection for each [`Use`], because packets of one connection share a congestion window.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use orca_cluster::version::ClusterVersion;
use orca_wire::cause::chain;
use orca_wire::message::peer::PeerRequest;
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Endpoint, Plane, Stream, Wanted};
use tokio::time::timeout;

use crate::raft::network::MESSAGE_BYTES_MAX;
use crate::raft::{CallError, Lane, Member, PeerTransport, RaftId};

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Use {
    Raft(Lane),
    /// What clients ask, and modules.
    Requests,
    /// What clients ask and listen to for as long as they like: it takes no room from the others.
    Lasting,
}

/// Calls other servers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peers {
    endpoint: Endpoint,
    connections: Arc<Mutex<HashMap<(RaftId, Use), Connection>>>,
}

impl Peers {
    pub fn new(endpoint: Endpoint) -> Peers {
        Peers { endpoint, connections: Arc::default() }
    }

    async fn connection(&self, to: RaftId, address: &str, purpose: Use) -> Result<Connection, CallError> {
        let known = self.with(|connections| connections.get(&(to, purpose)).cloned());
        if let Some(connection) = known.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let unreachable = |why: String| CallError::Unreachable(format!("{to} at {address}: {why}"));
        let found: Option<SocketAddr> =
            tokio::net::lookup_host(address).await.map_err(|error| unreachable(error.to_string()))?.next();
        let found = found.ok_or_else(|| unreachable("the name has no address".to_owned()))?;
        let dialed = self.endpoint.dial(found, Plane::Peer, Wanted::Raft(to.0)).await;
        let connection = dialed.map_err(|error| unreachable(chain(&error)))?;
        self.with(|connections| connections.insert((to, purpose), connection.clone()));
        Ok(connection)
    }

    /// Asks another server for something. What follows is between the two.
    pub async fn ask(&self, server: &Member, request: &PeerRequest) -> Result<Stream, CallError> {
        let purpose = match request {
            PeerRequest::Forward(forward) if forward.request.is_lasting() => Use::Lasting,
            _ => Use::Requests,
        };
        let connection = self.connection(server.id, &server.address, purpose).await?;
        let opened = connection.open(request).await;
        opened.map_err(|error| CallError::Unreachable(format!("{}: {}", server.name, chain(&error))))
    }

    /// The newest cluster version that both this server and the other one support.
    pub async fn cluster_version(&self, server: &Member) -> Result<ClusterVersion, CallError> {
        Ok(self.connection(server.id, &server.address, Use::Requests).await?.agreed().cluster_version())
    }

    fn with<T>(&self, act: impl FnOnce(&mut HashMap<(RaftId, Use), Connection>) -> T) -> T {
        // Whole values go in and out, so a panic elsewhere has left it whole.
        act(&mut self.connections.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl PeerTransport for Peers {
    async fn call(
        &self,
        to: RaftId,
        address: &str,
        lane: Lane,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let call = async {
            let connection = self.connection(to, address, Use::Raft(lane)).await?;
            let answered = async {
                let mut stream = connection.open(&PeerRequest::Raft { length: request.len() }).await?;
                stream.send_bytes(&request).await?;
                stream.finish().await?;
                let length = stream.next().await?.ok_or(StreamError::Ended)?;
                receive(&mut stream, length).await
            };
            answered.await.map_err(|error: StreamError| CallError::Unreachable(format!("{to}: {error}")))
        };
        timeout(deadline, call).await.unwrap_or(Err(CallError::TimedOut))
    }
}

/// A run of bytes whose length was said before.
pub async fn receive(stream: &mut Stream, length: usize) -> Result<Bytes, StreamError> {
    if length > MESSAGE_BYTES_MAX {
        return Err(StreamError::NotUnderstood);
    }
    // The length is only a limit: memory is taken as bytes come.
    let mut bytes = BytesMut::new();
    while bytes.len() < length {
        bytes.extend_from_slice(&stream.next_bytes().await?.ok_or(StreamError::Ended)?);
    }
    Ok(bytes.freeze())
}
