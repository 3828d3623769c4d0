//! Connections to other servers, for Raft RPCs, forwarded client requests and module transfers. Each peer has a
//! separate connection for each purpose, because the streams of one connection share a congestion window.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::{DialError, UntrustedPeer};
use orca_wire::message::peer::PeerRequest;
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Endpoint, ExpectedPeer, Plane, Stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::raft::network::MESSAGE_BYTES_MAX;
use crate::raft::{CallError, Lane, Member, PeerTransport, RaftId};

/// After this time a second dial starts in parallel, because QUIC retransmits its first packet too slowly to reach a
/// server soon after its restart.
const REDIAL_AFTER: Duration = Duration::from_millis(500);

/// The result of a dial, once it has finished.
type DialOutcome = watch::Receiver<Option<Result<Connection, Arc<ConnectError>>>>;

/// The newest dial for each connection, and its start time.
type Dials = HashMap<(RaftId, ConnectionPurpose), (Instant, DialOutcome)>;

/// Each connection, with the address that was dialed.
type Connections = HashMap<(RaftId, ConnectionPurpose), (String, Connection)>;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ConnectionPurpose {
    Raft(Lane),
    /// Client requests and modules.
    Requests,
    /// Long-lived client streams, kept separate so that they take no capacity from other requests.
    LongLived,
    /// The metric history, whose full transfer must not delay requests.
    Metrics,
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Lookup(io::Error),
    #[error("the name does not resolve to an address")]
    NoAddress,
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("this server is stopping")]
    Stopping,
}

/// Calls other servers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peers {
    endpoint: Endpoint,
    connections: Arc<Mutex<Connections>>,
    dials: Arc<Mutex<Dials>>,
    /// The servers whose certificate was not valid at the time of the last dial, by this machine's clock.
    clock_conflicts: Arc<Mutex<SortedSet<NodeId>>>,
}

impl Peers {
    pub fn new(endpoint: Endpoint) -> Peers {
        Peers { endpoint, connections: Arc::default(), dials: Arc::default(), clock_conflicts: Arc::default() }
    }

    /// A server that is unreachable because its clock or that of this machine is wrong.
    pub fn clock_conflict(&self) -> Option<NodeId> {
        self.clock_conflicts.lock().first().copied()
    }

    async fn connection(&self, to: RaftId, address: &str, purpose: ConnectionPurpose) -> Result<Connection, CallError> {
        let known = self.with_connections(|connections| connections.get(&(to, purpose)).cloned());
        if let Some((_, connection)) = known.filter(|(dialed, connection)| dialed == address && !connection.is_closed())
        {
            return Ok(connection);
        }

        let mut outcome = self.dial(to, address, purpose);
        let outcome = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        let outcome = outcome.unwrap_or_else(|| Err(Arc::new(ConnectError::Stopping)));
        outcome.map_err(|error| CallError::Unreachable(format!("server at {address}: {}", error_chain(&*error))))
    }

    /// Joins a recent dial or starts one. It runs in its own task: a Raft call may allow less time than a handshake
    /// takes on a slow machine or link, and would otherwise cancel every attempt.
    fn dial(&self, to: RaftId, address: &str, purpose: ConnectionPurpose) -> DialOutcome {
        let mut dials = self.dials.lock();
        if let Some((started, outcome)) = dials.get(&(to, purpose))
            && started.elapsed() < REDIAL_AFTER
            && outcome.borrow().is_none()
        {
            return outcome.clone();
        }

        let (sender, outcome) = watch::channel(None);
        dials.insert((to, purpose), (Instant::now(), outcome.clone()));
        let peers = self.clone();
        let address = address.to_owned();
        orca_task::spawn(async move {
            sender.send_replace(Some(peers.connect(to, &address, purpose).await.map_err(Arc::new)));
        });
        outcome
    }

    async fn connect(&self, to: RaftId, address: &str, purpose: ConnectionPurpose) -> Result<Connection, ConnectError> {
        let resolved: Option<SocketAddr> = tokio::net::lookup_host(address).await.map_err(ConnectError::Lookup)?.next();
        let resolved = resolved.ok_or(ConnectError::NoAddress)?;

        let dialed = self.endpoint.dial(resolved, Plane::Peer, ExpectedPeer::Raft(to.node().0)).await;
        if let Err(DialError::Untrusted {
            untrusted_peer: UntrustedPeer::TooEarly { .. } | UntrustedPeer::TooLate { .. },
            ..
        }) = dialed
        {
            self.clock_conflicts.lock().insert(to.node());
        } else {
            self.clock_conflicts.lock().remove(&to.node());
        }

        let connection = dialed?;
        self.with_connections(|connections| {
            connections.insert((to, purpose), (address.to_owned(), connection.clone()))
        });
        Ok(connection)
    }

    /// Sends a request to another server and returns the stream for the rest of the exchange.
    pub async fn open_request(&self, server: &Member, request: &PeerRequest) -> Result<Stream, CallError> {
        let purpose = match request {
            PeerRequest::Forward(forward) if forward.request.is_streaming() => ConnectionPurpose::LongLived,
            PeerRequest::PushOutput { .. } => ConnectionPurpose::LongLived,
            PeerRequest::Metrics { .. } => ConnectionPurpose::Metrics,
            _ => ConnectionPurpose::Requests,
        };

        let connection = self.connection(server.id, &server.address, purpose).await?;
        let opened = connection.open(request).await;
        opened.map_err(|error| CallError::Unreachable(format!("{}: {}", server.name, error_chain(&error))))
    }

    /// The newest cluster version that both this server and the other one support.
    pub async fn cluster_version(&self, server: &Member) -> Result<ClusterVersion, CallError> {
        Ok(self
            .connection(server.id, &server.address, ConnectionPurpose::Requests)
            .await?
            .negotiated()
            .cluster_version())
    }

    fn with_connections<T>(&self, action: impl FnOnce(&mut Connections) -> T) -> T {
        action(&mut self.connections.lock())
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
            let connection = self.connection(to, address, ConnectionPurpose::Raft(lane)).await?;
            let exchange = async {
                let mut stream = connection.open(&PeerRequest::Raft { length: request.len() }).await?;
                stream.send_bytes(&request).await?;
                stream.finish().await?;
                let length = stream.next().await?.ok_or(StreamError::Ended)?;
                receive(&mut stream, length).await
            };
            exchange.await.map_err(|error: StreamError| CallError::Unreachable(format!("server at {address}: {error}")))
        };
        timeout(deadline, call).await.unwrap_or(Err(CallError::TimedOut))
    }
}

/// Receives bytes whose length was announced earlier.
pub async fn receive(stream: &mut Stream, length: usize) -> Result<Bytes, StreamError> {
    if length > MESSAGE_BYTES_MAX {
        return Err(StreamError::RejectedAsMalformed);
    }
    // The length is only a limit: memory is allocated as bytes arrive.
    let mut bytes = BytesMut::new();
    while bytes.len() < length {
        bytes.extend_from_slice(&stream.next_bytes().await?.ok_or(StreamError::Ended)?);
    }
    Ok(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use orca_model::id::{ClusterId, NodeId};
    use orca_wire::identity::{CertificateAuthority, KeyRequest};

    use super::*;
    use crate::clock::now;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn listen(authority: &CertificateAuthority, id: u64) -> (Endpoint, orca_wire::Listener) {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), NodeId(id), Some(id), now()).unwrap();
        let identity = request.into_identity(&issued).unwrap();
        Endpoint::server((Ipv4Addr::LOCALHOST, 0).into(), identity, |_: &orca_wire::endpoint::Caller<'_>| Ok(()))
            .unwrap()
    }

    #[tokio::test]
    async fn a_handshake_outlives_the_call_that_started_it() {
        let authority = CertificateAuthority::create(ClusterId(7), now());
        let (local, _listener) = listen(&authority, 1);
        let (remote, mut accepted) = listen(&authority, 2);
        let peers = Peers::new(local);
        let address = remote.local_address().unwrap().to_string();

        let result = peers.call(RaftId(2), &address, Lane::Heartbeat, Bytes::new(), Duration::ZERO).await;
        assert!(matches!(result, Err(CallError::TimedOut)), "{result:?}");
        let connection = timeout(TIMEOUT, accepted.accept()).await.expect("the dial was cancelled").unwrap();
        assert_eq!(connection.plane(), Plane::Peer);
    }
}
