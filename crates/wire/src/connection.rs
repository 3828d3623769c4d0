//! A connection to one authenticated peer. Either side can send requests, each on its own stream.
//!
//! A *plane* is one of the four application protocols (peer, agent, client, mesh), selected by ALPN.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use orca_model::secret::TokenId;
use orca_task::SpawnBoxed as _;
use quinn::{ConnectionError, VarInt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, error};

use crate::Plane;
use crate::cause::error_chain;
use crate::identity::Peer;
use crate::stream::{SharedStreamState, Stream, StreamError};
use crate::version::NegotiatedProtocol;

/// Close codes, which accompany the reason text.
pub(crate) mod code {
    use quinn::VarInt;
    /// The owner no longer needs the connection.
    pub const DONE: VarInt = VarInt::from_u32(0);
    /// The certificate, token or plane was rejected.
    pub const REFUSED: VarInt = VarInt::from_u32(1);
    /// The hello was invalid, or the releases are incompatible.
    pub const HELLO: VarInt = VarInt::from_u32(2);
    /// Too many connections.
    pub const BUSY: VarInt = VarInt::from_u32(3);
    /// Packets from the peer no longer arrive.
    pub const UNRESPONSIVE: VarInt = VarInt::from_u32(4);
    /// No client can be served at the moment.
    pub const UNAVAILABLE: VarInt = VarInt::from_u32(5);
}

/// Timeout for opening a stream, and then for receiving its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Consecutive timeouts without any packet from the peer before the connection is closed. QUIC would probe at growing
/// intervals, so a new connection recovers sooner after an outage.
const UNRESPONSIVE_MAX: u32 = 2;

/// Statistics of the network path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    /// `sent`, `received` and `lost` count packets of any kind.
    pub sent: u64,
    pub received: u64,
    pub lost: u64,
    /// Bytes that may be in flight.
    pub window: u64,
    /// Largest payload of a packet.
    pub mtu: u16,
    pub rtt: Duration,
}

/// An authenticated connection. It is cheap to clone, and is closed when the last clone and the last stream are
/// dropped.
#[derive(Debug, Clone)]
pub struct Connection {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    quinn: quinn::Connection,
    plane: Plane,
    peer: Peer,
    token: Option<TokenId>,
    negotiated: NegotiatedProtocol,
    stream_state: Arc<SharedStreamState>,
    /// Consecutive request timeouts during which no packet arrived.
    unresponsive_count: AtomicU32,
}

impl Connection {
    pub(crate) fn new(
        quinn: quinn::Connection,
        plane: Plane,
        peer: Peer,
        token: Option<TokenId>,
        negotiated: NegotiatedProtocol,
    ) -> Connection {
        let stream_state = SharedStreamState::new(&quinn, plane);
        let unresponsive_count = AtomicU32::new(0);
        Connection {
            shared: Arc::new(Shared { quinn, plane, peer, token, negotiated, stream_state, unresponsive_count }),
        }
    }

    /// Whether both are handles to one connection.
    pub fn is(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// The peer's identity, authenticated by its certificate.
    pub fn peer(&self) -> &Peer {
        &self.shared.peer
    }

    /// Whether the peer's certificate has expired or is not valid yet. A new connection with such a certificate may only renew it.
    pub fn is_outside_validity(&self) -> bool {
        crate::identity::is_outside_validity(&self.shared.quinn)
    }

    pub fn plane(&self) -> Plane {
        self.shared.plane
    }

    /// The token that the peer presented instead of a certificate; the endpoint's owner admits it.
    pub fn token(&self) -> Option<&TokenId> {
        self.shared.token.as_ref()
    }

    /// The negotiated protocol version and features.
    pub fn negotiated(&self) -> &NegotiatedProtocol {
        &self.shared.negotiated
    }

    pub fn remote_address(&self) -> SocketAddr {
        self.shared.quinn.remote_address()
    }

    /// The number of streams reset because the peer sent invalid data.
    pub fn malformed_stream_count(&self) -> u64 {
        self.shared.stream_state.malformed_stream_count()
    }

    pub fn is_closed(&self) -> bool {
        self.shared.quinn.close_reason().is_some()
    }

    /// Waits until the connection closes, and returns the reason.
    pub async fn closed(&self) -> StreamError {
        self.shared.quinn.closed().await.into()
    }

    /// Closes the connection and all its streams immediately. The peer receives the human-readable reason.
    pub fn close(&self, reason: &str) {
        self.shared.quinn.close(code::DONE, reason.as_bytes());
    }

    /// Sends one request and returns its response.
    pub async fn request<Request, Response>(
        &self,
        request: &Request,
        deadline: Duration,
    ) -> Result<Response, StreamError>
    where
        Request: Serialize,
        Response: DeserializeOwned,
    {
        let received = self.packets_received();
        let exchange = async {
            let mut stream = self.open(request).await?;
            stream.finish().await?;
            stream.next().await?.ok_or(StreamError::Ended)
        };
        match timeout(deadline, exchange).await {
            Ok(result) => {
                self.shared.unresponsive_count.store(0, Ordering::Relaxed);
                result
            }
            Err(_) => {
                self.check_liveness(received);
                Err(StreamError::Deadline(deadline))
            }
        }
    }

    /// Sends a request and returns its stream for further messages.
    pub async fn open<Request: Serialize>(&self, request: &Request) -> Result<Stream, StreamError> {
        // Blocks while the peer's limit of open streams is reached.
        let opened = timeout(REQUEST_TIMEOUT, self.shared.quinn.open_bi()).await;
        let (send, receive) = opened.map_err(|_| StreamError::Deadline(REQUEST_TIMEOUT))??;
        let mut stream = Stream::new(send, receive, self.shared.stream_state.clone());
        stream.send(request).await?;
        Ok(stream)
    }

    /// The next stream the other side opens; its first message is the request.
    pub async fn accept(&self) -> Result<Stream, StreamError> {
        let (send, receive) = self.shared.quinn.accept_bi().await?;
        Ok(Stream::new(send, receive, self.shared.stream_state.clone()))
    }

    /// Serves the peer's requests until the connection closes, and returns the reason. Each request runs in its own
    /// task, so a failure or panic does not affect the others. Running tasks are aborted when the connection closes or
    /// this future is dropped. QUIC's limit on open streams bounds their number.
    pub async fn serve<Request, Handler, HandlerFuture>(&self, handler: Handler) -> StreamError
    where
        Request: DeserializeOwned + Send + 'static,
        Handler: Fn(Request, Stream) -> HandlerFuture + Clone + Send + Sync + 'static,
        HandlerFuture: Future<Output = ()> + Send + 'static,
    {
        let mut handlers = JoinSet::new();
        loop {
            tokio::select! {
                stream = self.accept() => {
                    let mut stream = match stream {
                        Ok(stream) => stream,
                        Err(error) => return error,
                    };
                    let handler = handler.clone();
                    let peer = self.shared.peer.clone();
                    handlers.spawn_boxed(async move {
                        match stream.next_with_timeout(REQUEST_TIMEOUT).await {
                            Ok(request) => handler(request, stream).await,
                            Err(error) => debug!(%peer, fault = error_chain(&error), "a request could not be parsed"),
                        }
                    });
                }
                Some(joined) = handlers.join_next() => {
                    if let Err(join_error) = joined && join_error.is_panic() {
                        error!(peer = %self.shared.peer, failed = %join_error, "a request handler panicked");
                    }
                }
            }
        }
    }

    /// The current path statistics.
    pub fn path(&self) -> Path {
        let stats = self.shared.quinn.stats();
        Path {
            sent: stats.udp_tx.datagrams,
            received: stats.udp_rx.datagrams,
            lost: stats.path.lost_packets,
            window: stats.path.cwnd,
            mtu: stats.path.current_mtu,
            rtt: stats.path.rtt,
        }
    }

    /// Packets received, of any kind.
    fn packets_received(&self) -> u64 {
        self.shared.quinn.stats().udp_rx.datagrams
    }

    /// Checks liveness after a timeout. If the handler is only slow, the peer has at least acknowledged packets.
    fn check_liveness(&self, received_before: u64) {
        if self.packets_received() != received_before {
            self.shared.unresponsive_count.store(0, Ordering::Relaxed);
        } else if self.shared.unresponsive_count.fetch_add(1, Ordering::Relaxed) + 1 >= UNRESPONSIVE_MAX {
            self.close_with(code::UNRESPONSIVE, "this connection is unresponsive");
        }
    }

    /// The underlying connection, for tests that send data that a correct peer would never send.
    #[cfg(test)]
    pub(crate) fn quinn(&self) -> &quinn::Connection {
        &self.shared.quinn
    }

    pub(crate) fn close_with(&self, code: VarInt, reason: &str) {
        self.shared.quinn.close(code, reason.as_bytes());
    }
}

/// The close code and the reason text, if the peer closed the connection deliberately.
pub(crate) fn close_reason(error: &ConnectionError) -> Option<(VarInt, String)> {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            Some((close.error_code, String::from_utf8_lossy(&close.reason).into_owned()))
        }
        _ => None,
    }
}
