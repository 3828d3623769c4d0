//! A QUIC endpoint that opens and accepts connections. The handshake authenticates the peer. The requested [`Plane`],
//! the hello message and the owner's [`AdmissionCheck`] policy decide whether it is admitted. No other data is processed before
//! that. A node certificate outside its validity period opens only the agent plane, whose owner must check
//! [`Connection::is_outside_validity`] and allow nothing but a renewal.
//!
//! The dialing side sends keep-alives, and the shorter idle timeout of the two sides applies. A lost server or agent is
//! therefore detected within seconds, while `orca logs` can tolerate an unreliable network.
//!
//! A *plane* is one of the four application protocols (peer, agent, client, mesh), selected by ALPN.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, io};

use orca_model::id::NodeId;
use orca_model::secret::TokenId;
use orca_model::time::Timestamp;
use orca_task::{BoxFuture, SpawnBoxed as _};
use parking_lot::RwLock;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ConnectionError, IdleTimeout, Runtime, TransportConfig, VarInt};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, error, warn};

pub use self::handshake_limit::network;
use self::handshake_limit::{HandshakeDecision, HandshakeLimiter};
use self::relayed::RelayedSocket;
pub use self::relayed::{Datagram, Datagrams};
use self::runtime::WatchedRuntime;
use self::socket::ClosableSocket;
use crate::connection::{Connection, close_reason, code};
use crate::identity::{
    Identity, Peer, ResetKey, Token, TokenSecret, certificate_info, is_outside_validity, peer_certificate,
};
use crate::stream::{CONNECTION_WINDOW, STREAM_WINDOW, SharedStreamState, Stream, StreamError};
use crate::version::{Hello, HelloResponse, Incompatible, NegotiatedProtocol, Opening, PresentedToken};
use crate::{Plane, cause};

mod handshake_limit;
mod mesh;
mod relayed;
mod runtime;
mod socket;
mod tls;

/// The planes that share a port.
const CONTROL_PLANES: &[Plane] = &[Plane::Peer, Plane::Agent, Plane::Client];

/// Timeout for the handshake and hello together, and so also for detecting an unreachable address.
pub const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(3);

/// Idle timeout for peers and agents. With [`NODE_KEEP_ALIVE`], four consecutive packets must be lost.
const NODE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Idle timeout for users, whose networks may stall. NAT devices forget a flow after 20 to 30 s.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CLIENT_KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Maximum open requests per side of a connection. A busy agent ships the logs of several hundred replicas.
const STREAMS_MAX: u32 = 1_024;

/// Every path supports this size (RFC 9000, section 14); larger sizes are discovered by probing.
const MTU: u16 = 1_200;

/// The socket buffer size requested for each direction, because a single burst overflows the default 208 KiB. The
/// kernel may grant less.
const SOCKET_BUFFER: usize = 2 * 1024 * 1024;

/// Maximum buffered bytes of all unprocessed handshakes.
const HANDSHAKE_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// Maximum admitted connections that the owner has not accepted yet. The owner only spawns a task for each, so the
/// queue is short.
const ACCEPTED_MAX: usize = 64;

/// How the dialling side proves its identity, and whom it trusts.
#[derive(Debug, Clone)]
pub enum Access {
    Certificate(Identity),
    /// Client plane only. The fingerprint in the token authenticates the server before the secret is sent.
    Token(Token),
}

/// The identity that the remote node must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedPeer {
    /// Any node of the cluster.
    AnyNode,
    /// Any node that is certified as a voter. Only voters may receive a token or send desired state.
    Control,
    Node(NodeId),
    /// The voter with this Raft id.
    Raft(u64),
}

impl fmt::Display for ExpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExpectedPeer::AnyNode => f.write_str("a node"),
            ExpectedPeer::Control => f.write_str("a control node"),
            ExpectedPeer::Node(node) => write!(f, "node ID {}", node.0),
            ExpectedPeer::Raft(raft) => write!(f, "the voter with raft id {raft}"),
        }
    }
}

/// The server's identity could not be verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UntrustedPeer {
    #[error("it belongs to another cluster, or the connection is being intercepted")]
    OtherCa,
    #[error("it is {found}, not {expected}")]
    Other { found: Peer, expected: ExpectedPeer },
    #[error("its certificate contains no identity")]
    NoIdentity,
    #[error(
        "this machine's clock shows {}, but the certificate is valid from {}; set the clock of this machine, or of that one",
        .clock.format_utc_minute(), .from.format_utc_minute()
    )]
    TooEarly { clock: Timestamp, from: Timestamp },
    #[error(
        "this machine's clock shows {}, but the certificate was valid until {}; if the clock is wrong, set it; \
         otherwise read that server's log to find out why it did not renew its certificate", .clock.format_utc_minute(), .until.format_utc_minute()
    )]
    TooLate { clock: Timestamp, until: Timestamp },
    #[error("its certificate is invalid: {0}")]
    Certificate(String),
}

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("{address} does not respond")]
    TimedOut { address: SocketAddr },
    #[error("cannot connect to {address}")]
    Unreachable {
        address: SocketAddr,
        #[source]
        source: StreamError,
    },
    #[error("{address} cannot be trusted: {untrusted_peer}")]
    Untrusted { address: SocketAddr, untrusted_peer: UntrustedPeer },
    #[error("{address} denied access: {reason}")]
    Refused { address: SocketAddr, reason: String },
    #[error("{address} has too many connections")]
    Busy { address: SocketAddr },
    /// The server is the expected one, but it cannot serve any client at the moment.
    #[error("{address} is temporarily unavailable: {reason}")]
    Unavailable { address: SocketAddr, reason: String },
    #[error("{address} runs an incompatible release")]
    Incompatible {
        address: SocketAddr,
        #[source]
        source: Incompatible,
    },
    #[error("a token opens only the client plane, not the {0} plane")]
    Token(Plane),
    #[error("cannot dial {address}")]
    Local {
        address: SocketAddr,
        #[source]
        source: LocalError,
    },
}

/// An error on the local side.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error("the address cannot be bound")]
    Bind(#[source] io::Error),
    #[error("the certificate or its key cannot be used")]
    Tls(#[from] rustls::Error),
    #[error("the address cannot be dialed from here")]
    Dial(#[from] quinn::ConnectError),
    #[error("the QUIC endpoint has failed; restart the process")]
    DriverExited,
}

/// A peer that requests admission, as identified by the handshake and the hello message.
#[derive(Debug)]
pub struct Caller<'a> {
    pub plane: Plane,
    pub peer: &'a Peer,
    /// Presented instead of a certificate on the client plane; always set when `peer` is anonymous.
    pub token: Option<(&'a TokenId, &'a TokenSecret)>,
    pub address: SocketAddr,
}

/// The reason in [`Rejection::Unavailable`] while a server starts. Clients of other versions compare this text.
pub const STARTING_MESSAGE: &str = "this control node is starting; try again";

/// Why the owner of an endpoint rejects a caller. The text is sent to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// This caller is not authorized.
    Denied(String),
    /// No caller can be served now; a later attempt may succeed.
    Unavailable(String),
}

/// The owner's admission policy: checks that a node is still a member or that a token is valid. Its time counts
/// towards the [`HANDSHAKE_DEADLINE`].
pub trait AdmissionCheck: Send + Sync + 'static {
    fn check<'a>(&'a self, caller: &'a Caller<'_>) -> BoxFuture<'a, Result<(), Rejection>>;
}

impl<F: Fn(&Caller<'_>) -> Result<(), Rejection> + Send + Sync + 'static> AdmissionCheck for F {
    fn check<'a>(&'a self, caller: &'a Caller<'_>) -> BoxFuture<'a, Result<(), Rejection>> {
        Box::pin(std::future::ready(self(caller)))
    }
}

/// A UDP socket on which connections are opened and accepted. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    quinn: quinn::Endpoint,
    /// Set for the control planes, whose port a successor binds.
    closable_socket: Option<Arc<ClosableSocket>>,
    access: RwLock<Access>,
    node_transport: Arc<TransportConfig>,
    client_transport: Arc<TransportConfig>,
    mesh_transport: Arc<TransportConfig>,
    /// The planes on which it accepts connections.
    planes: &'static [Plane],
    /// True once the task that drives `quinn` has exited. Using `quinn` after that may panic.
    driver_exited: watch::Receiver<bool>,
}

impl Endpoint {
    /// An endpoint for outgoing connections only.
    pub fn client(access: Access) -> Result<Endpoint, LocalError> {
        // A host may have no IPv6 at all.
        let socket = bind(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0))
            .or_else(|_| bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0)))?;
        Endpoint::new(socket, None, access, &[], quinn::EndpointConfig::default())
    }

    /// An endpoint for outgoing connections that has no socket. The caller delivers its datagrams.
    pub fn relayed(access: Access) -> Result<(Endpoint, Datagrams), LocalError> {
        let (socket, datagrams) = RelayedSocket::new();
        let endpoint = Endpoint::with_socket(Arc::new(socket), None, access, &[], quinn::EndpointConfig::default())?;
        Ok((endpoint, datagrams))
    }

    /// An endpoint that opens and accepts connections. Must be called within a tokio runtime, which runs its tasks.
    pub fn server(
        address: SocketAddr,
        identity: Identity,
        admit: impl AdmissionCheck,
    ) -> Result<(Endpoint, Listener), LocalError> {
        Endpoint::with_listener(bind(address)?, identity, admit, CONTROL_PLANES, quinn::EndpointConfig::default())
    }

    /// An endpoint for the mesh plane only, so that client traffic cannot fill the buffer that heartbeats use.
    pub fn mesh(
        address: SocketAddr,
        reset_key: &ResetKey,
        identity: Identity,
        admit: impl AdmissionCheck,
    ) -> Result<(Endpoint, Listener), LocalError> {
        let socket = bind(address)?;
        mesh::enlarge_buffers(&socket);
        Endpoint::with_listener(socket, identity, admit, &[Plane::Mesh], mesh::endpoint_config(reset_key))
    }

    fn with_listener(
        socket: Socket,
        identity: Identity,
        admit: impl AdmissionCheck,
        planes: &'static [Plane],
        config: quinn::EndpointConfig,
    ) -> Result<(Endpoint, Listener), LocalError> {
        let server = server_config(&identity, planes)?;
        let endpoint = Endpoint::new(socket, Some(server), Access::Certificate(identity), planes, config)?;
        let (accepted, listener) = mpsc::channel(ACCEPTED_MAX);
        orca_task::spawn(listen(endpoint.shared.clone(), accepted, Arc::new(admit)));
        Ok((endpoint, Listener { accepted: listener }))
    }

    fn new(
        socket: Socket,
        server: Option<quinn::ServerConfig>,
        access: Access,
        planes: &'static [Plane],
        config: quinn::EndpointConfig,
    ) -> Result<Endpoint, LocalError> {
        let socket = quinn::TokioRuntime.wrap_udp_socket(socket.into()).map_err(LocalError::Bind)?;
        Endpoint::with_socket(socket, server, access, planes, config)
    }

    fn with_socket(
        mut socket: Arc<dyn quinn::AsyncUdpSocket>,
        server: Option<quinn::ServerConfig>,
        access: Access,
        planes: &'static [Plane],
        config: quinn::EndpointConfig,
    ) -> Result<Endpoint, LocalError> {
        let (runtime, driver_exited) = WatchedRuntime::new();
        let mut closable_socket = None;
        if planes == CONTROL_PLANES {
            let closable = Arc::new(ClosableSocket::new(socket).map_err(LocalError::Bind)?);
            closable_socket = Some(closable.clone());
            socket = closable;
        }

        let quinn =
            quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime).map_err(LocalError::Bind)?;
        let node_transport = Arc::new(transport_config(NODE_IDLE_TIMEOUT, Some(NODE_KEEP_ALIVE)));
        let client_transport = Arc::new(transport_config(CLIENT_IDLE_TIMEOUT, Some(CLIENT_KEEP_ALIVE)));
        let mesh_transport = Arc::new(mesh::transport_config());
        let access = RwLock::new(access);

        Ok(Endpoint {
            shared: Arc::new(Shared {
                quinn,
                closable_socket,
                access,
                node_transport,
                client_transport,
                mesh_transport,
                planes,
                driver_exited,
            }),
        })
    }

    pub fn local_address(&self) -> Result<SocketAddr, LocalError> {
        self.shared.quinn.local_addr().map_err(LocalError::Bind)
    }

    /// Uses this identity for new incoming and outgoing connections. Open connections are unaffected.
    pub fn renew(&self, identity: Identity) -> Result<(), LocalError> {
        if !self.shared.planes.is_empty() {
            self.shared.quinn.set_server_config(Some(server_config(&identity, self.shared.planes)?));
        }
        *self.shared.access.write() = Access::Certificate(identity);
        Ok(())
    }

    /// The number of connections in both directions, including those that only a stream keeps open.
    pub fn connection_count(&self) -> usize {
        if *self.shared.driver_exited.borrow() { 0 } else { self.shared.quinn.open_connections() }
    }

    /// Closes all connections and waits until the peers have been notified. The port of a [server](Endpoint::server)
    /// is then free, even if handles to the endpoint or its connections remain.
    pub async fn close(&self, reason: &str) {
        self.shared.quinn.close(code::DONE, reason.as_bytes());
        // The wait for unresponsive peers is limited to the handshake timeout.
        let _ = timeout(HANDSHAKE_DEADLINE, self.shared.quinn.wait_idle()).await;
        if let Some(socket) = &self.shared.closable_socket {
            socket.close();
        }
    }

    /// Connects to `address` on a plane, and verifies that the server is the expected peer.
    pub async fn dial(
        &self,
        address: SocketAddr,
        plane: Plane,
        expected: ExpectedPeer,
    ) -> Result<Connection, DialError> {
        if *self.shared.driver_exited.borrow() {
            return Err(DialError::Local { address, source: LocalError::DriverExited });
        }

        let access = self.shared.access.read().clone();
        if plane != Plane::Client && matches!(access, Access::Token(_)) {
            return Err(DialError::Token(plane));
        }

        let address = self.map_to_socket_family(address);
        let verification_error = Arc::new(OnceLock::new());
        let opening = self.open(address, plane, expected, &access, verification_error.clone());
        match timeout(HANDSHAKE_DEADLINE, opening).await {
            Ok(opened) => opened.map_err(|error| match (error, verification_error.get()) {
                (DialError::Unreachable { .. }, Some(untrusted_peer)) => {
                    DialError::Untrusted { address, untrusted_peer: untrusted_peer.clone() }
                }
                (error, _) => error,
            }),
            Err(_) => Err(DialError::TimedOut { address }),
        }
    }

    /// Converts an IPv4 address to its mapped form if the socket is IPv6, which reaches IPv4 addresses only in that
    /// form.
    fn map_to_socket_family(&self, address: SocketAddr) -> SocketAddr {
        match (self.shared.quinn.local_addr(), address) {
            (Ok(SocketAddr::V6(_)), SocketAddr::V4(v4)) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
            _ => address,
        }
    }

    async fn open(
        &self,
        address: SocketAddr,
        plane: Plane,
        expected: ExpectedPeer,
        access: &Access,
        verification_error: Arc<OnceLock<UntrustedPeer>>,
    ) -> Result<Connection, DialError> {
        let tls = tls::client(access, plane, expected, verification_error)
            .map_err(|error| DialError::Local { address, source: error.into() })?;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        config.transport_config(match plane {
            Plane::Peer | Plane::Agent => self.shared.node_transport.clone(),
            Plane::Client => self.shared.client_transport.clone(),
            Plane::Mesh => self.shared.mesh_transport.clone(),
        });

        // Both sides ignore the server name, but it must be syntactically valid.
        let connecting = self.shared.quinn.connect_with(config, address, "orca");
        let quinn = connecting
            .map_err(|error| DialError::Local { address, source: error.into() })?
            .await
            .map_err(|error| to_dial_error(address, error))?;

        // The handshake has already verified the certificate.
        let peer =
            peer_certificate(&quinn).and_then(|der| certificate_info(&der)).map_or(Peer::Anonymous, |info| info.peer);
        let token = match access {
            Access::Certificate(_) => None,
            Access::Token(token) => {
                Some(PresentedToken { id: token.id.to_string(), secret: token.secret.reveal().to_string() })
            }
        };

        let own_hello = Hello::of_this_binary();
        let exchange = async {
            let (send, receive) = quinn.open_bi().await?;
            let mut control = Stream::new(send, receive, SharedStreamState::new(&quinn, plane));
            control.send(&Opening { hello: own_hello.clone(), token }).await?;
            control.finish().await?;
            control.next::<HelloResponse>().await?.ok_or(StreamError::Ended)
        };
        let response = exchange.await.map_err(|error| match (error, quinn.close_reason()) {
            // The stream failed because the connection was closed, so report that cause.
            (_, Some(cause)) => to_dial_error(address, cause),
            (source, None) => DialError::Unreachable { address, source },
        })?;

        let negotiated =
            own_hello.negotiate(&response.hello).map_err(|source| DialError::Incompatible { address, source })?;
        if let Some(reason) = response.refused {
            return Err(DialError::Refused { address, reason });
        }
        Ok(Connection::new(quinn, plane, peer, None, negotiated))
    }
}

fn to_dial_error(address: SocketAddr, error: ConnectionError) -> DialError {
    match close_reason(&error) {
        Some((code::BUSY, _)) => DialError::Busy { address },
        Some((code::UNAVAILABLE, reason)) => DialError::Unavailable { address, reason },
        Some((code::REFUSED | code::HELLO, reason)) => DialError::Refused { address, reason },
        _ if matches!(error, ConnectionError::TimedOut) => DialError::TimedOut { address },
        _ => DialError::Unreachable { address, source: error.into() },
    }
}

/// Yields authenticated and admitted connections. Dropping it rejects new ones.
#[derive(Debug)]
pub struct Listener {
    accepted: mpsc::Receiver<Connection>,
}

impl Listener {
    /// Returns `None` when the endpoint is closed or has failed. After a failure, the owner exits the process: the
    /// node's workloads keep running, and a new process starts with a working endpoint.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.accepted.recv().await
    }

    /// Closes connections that were admitted but not yet accepted.
    pub fn reject_pending(&mut self, reason: &str) {
        while let Ok(connection) = self.accepted.try_recv() {
            connection.close_with(code::UNAVAILABLE, reason);
        }
    }
}

/// Runs a handshake for each incoming connection, within the rate limits, until the endpoint or its listener closes.
async fn listen<A: AdmissionCheck>(shared: Arc<Shared>, accepted: mpsc::Sender<Connection>, admit: Arc<A>) {
    let mut limiter = HandshakeLimiter::new(Instant::now());
    let mut handshakes = JoinSet::new();
    let mut driver_exited = shared.driver_exited.clone();
    loop {
        let incoming = tokio::select! {
            incoming = shared.quinn.accept() => match incoming {
                Some(incoming) => incoming,
                None => return,
            },
            Some(joined) = handshakes.join_next() => {
                if let Err(join_error) = joined && join_error.is_panic() {
                    error!(failed = %join_error, "a handshake panicked");
                }
                continue;
            }
            _ = driver_exited.wait_for(|has_exited| *has_exited) => return,
            () = accepted.closed() => {
                shared.quinn.set_server_config(None);
                return;
            }
        };

        let source = incoming.remote_address();
        let is_validated = incoming.remote_address_validated();
        match limiter.decide(source.ip(), is_validated, handshakes.len(), Instant::now()) {
            HandshakeDecision::Accept => {
                let shared = shared.clone();
                let accepted = accepted.clone();
                let admit = admit.clone();
                handshakes.spawn_boxed(async move {
                    match timeout(HANDSHAKE_DEADLINE, accept_connection(&shared, incoming, &*admit)).await {
                        Ok(Ok(connection)) => {
                            if let Err(mpsc::error::TrySendError::Full(connection)) = accepted.try_send(connection) {
                                warn!(%source, "too many connections are waiting to be served");
                                connection.close_with(code::BUSY, "too many connections; try again");
                            }
                        }
                        Ok(Err(error)) => debug!(%source, fault = cause::error_chain(&error), "not admitted"),
                        Err(_) => debug!(%source, "handshake timed out"),
                    }
                });
            }
            HandshakeDecision::Retry => match incoming.retry() {
                Ok(()) => {}
                Err(retry_error) => retry_error.into_incoming().ignore(),
            },
            HandshakeDecision::Ignore => incoming.ignore(),
        }
    }
}

/// The reason why a caller was not admitted, for the log.
#[derive(Debug, thiserror::Error)]
enum NotAdmitted {
    #[error("the handshake failed")]
    Handshake(#[source] ConnectionError),
    #[error("the version negotiation failed")]
    Hello(#[source] StreamError),
    #[error("{0}")]
    Refused(String),
}

/// Completes the handshake, exchanges hello messages and applies the admission policy.
async fn accept_connection(
    shared: &Shared,
    incoming: quinn::Incoming,
    admit: &impl AdmissionCheck,
) -> Result<Connection, NotAdmitted> {
    let quinn = incoming.accept().map_err(NotAdmitted::Handshake)?.await.map_err(NotAdmitted::Handshake)?;

    let Some(plane) = negotiated_plane(&quinn) else {
        return refuse(&quinn, code::REFUSED, "there is no plane with this name".to_owned());
    };
    let peer = match peer_certificate(&quinn) {
        None => Peer::Anonymous,
        Some(certificate) => {
            let access = shared.access.read();
            match (certificate_info(&certificate), &*access) {
                (Some(info), Access::Certificate(identity)) if info.cluster == identity.cluster() => info.peer,
                _ => {
                    return refuse(
                        &quinn,
                        code::REFUSED,
                        "the certificate does not belong to a member of this cluster".to_owned(),
                    );
                }
            }
        }
    };

    if !plane.admits(&peer) {
        return refuse(&quinn, code::REFUSED, format!("{peer} may not open the {plane} plane"));
    }

    if plane != Plane::Agent && is_outside_validity(&quinn) {
        return refuse(
            &quinn,
            code::UNAVAILABLE,
            "by the clock of that server, the certificate of this node has expired or is not valid yet".to_owned(),
        );
    }

    let (send, receive) = quinn.accept_bi().await.map_err(NotAdmitted::Handshake)?;
    let mut control = Stream::new(send, receive, SharedStreamState::new(&quinn, plane));
    let opening: Opening = match control.next().await {
        Ok(Some(opening)) => opening,
        Ok(None) => return refuse(&quinn, code::HELLO, "the connection did not start with a hello message".to_owned()),
        Err(error) => {
            quinn.close(code::HELLO, b"the connection began without a hello");
            return Err(NotAdmitted::Hello(error));
        }
    };

    let hello = Hello::of_this_binary();
    let admission = check_admission(&hello, &opening, plane, &peer, quinn.remote_address(), admit).await;
    let (admitted, refused) = match admission {
        Ok(admitted) => (Some(admitted), None),
        Err(Rejection::Denied(reason)) => (None, Some(reason)),
        // Uses a close code that the dialer can distinguish from a denial.
        Err(Rejection::Unavailable(reason)) => return refuse(&quinn, code::UNAVAILABLE, reason),
    };
    control.send(&HelloResponse { hello, refused: refused.clone() }).await.map_err(NotAdmitted::Hello)?;
    control.finish().await.map_err(NotAdmitted::Hello)?;

    match (admitted, refused) {
        (Some((negotiated, token)), _) => Ok(Connection::new(quinn, plane, peer, token, negotiated)),
        (None, reason) => {
            // The response must arrive before the connection closes; the enclosing deadline bounds the wait.
            control.closed().await;
            refuse(&quinn, code::REFUSED, reason.unwrap_or_default())
        }
    }
}

/// Closes the connection, and sends the reason to the caller.
fn refuse(quinn: &quinn::Connection, code: VarInt, reason: String) -> Result<Connection, NotAdmitted> {
    quinn.close(code, reason.as_bytes());
    Err(NotAdmitted::Refused(reason))
}

/// Negotiates the protocol version and applies the admission policy. Returns the ID of the token, if one was presented.
async fn check_admission(
    own_hello: &Hello,
    opening: &Opening,
    plane: Plane,
    peer: &Peer,
    address: SocketAddr,
    admit: &impl AdmissionCheck,
) -> Result<(NegotiatedProtocol, Option<TokenId>), Rejection> {
    let negotiated =
        own_hello.negotiate(&opening.hello).map_err(|incompatible| Rejection::Denied(incompatible.to_string()))?;
    let token = match (peer, &opening.token) {
        (Peer::Node { .. } | Peer::User { .. }, _) => None,
        (Peer::Anonymous, None) => return Err(Rejection::Denied("a certificate or a token is required".to_owned())),
        (Peer::Anonymous, Some(presented)) => match (presented.id.parse(), TokenSecret::parse(&presented.secret)) {
            (Ok(id), Some(secret)) => Some((id, secret)),
            _ => return Err(Rejection::Denied("the token is malformed".to_owned())),
        },
    };

    let caller = Caller { plane, peer, token: token.as_ref().map(|(id, secret)| (id, secret)), address };
    admit.check(&caller).await?;
    Ok((negotiated, token.map(|(id, _)| id)))
}

fn negotiated_plane(quinn: &quinn::Connection) -> Option<Plane> {
    let data = quinn.handshake_data()?.downcast::<HandshakeData>().ok()?;
    Plane::from_alpn(&data.protocol?)
}

fn server_config(identity: &Identity, planes: &[Plane]) -> Result<quinn::ServerConfig, LocalError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls::server(identity, planes)?));
    config.transport_config(Arc::new(match planes.contains(&Plane::Mesh) {
        true => mesh::transport_config(),
        // The shorter idle timeout of the two sides applies, so the dialer decides.
        false => transport_config(CLIENT_IDLE_TIMEOUT, None),
    }));
    config.max_incoming(handshake_limit::HANDSHAKES_MAX);
    config.incoming_buffer_size_total(HANDSHAKE_BYTES_MAX);
    Ok(config)
}

fn transport_config(idle: Duration, keep_alive: Option<Duration>) -> TransportConfig {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(idle).expect("a timeout of seconds fits in a QUIC varint");
    config.max_idle_timeout(Some(idle));
    config.keep_alive_interval(keep_alive);
    config.max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX));
    config.max_concurrent_uni_streams(VarInt::from_u32(0));
    config.stream_receive_window(VarInt::from_u32(STREAM_WINDOW));
    config.receive_window(VarInt::from_u32(CONNECTION_WINDOW));
    config.send_window(u64::from(CONNECTION_WINDOW));
    config.datagram_receive_buffer_size(None);
    config.initial_mtu(MTU);
    config.min_mtu(MTU);
    config
}

fn bind(address: SocketAddr) -> Result<Socket, LocalError> {
    open_socket(address).map_err(LocalError::Bind)
}

fn open_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }

    for set_size in [Socket::set_recv_buffer_size, Socket::set_send_buffer_size] {
        if let Err(error) = set_size(&socket, SOCKET_BUFFER) {
            debug!(%error, "the UDP buffers of the kernel could not be enlarged");
        }
    }

    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use orca_model::id::ClusterId;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::identity::{CertificateAuthority, KeyRequest};

    const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    fn node(authority: &CertificateAuthority, number: u64, now: Timestamp) -> Identity {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), NodeId(number), None, now).unwrap();
        request.into_identity(&issued).unwrap()
    }

    fn now() -> Timestamp {
        let since_epoch = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
        Timestamp(u64::try_from(since_epoch.as_millis()).unwrap())
    }

    #[tokio::test]
    async fn partial_messages_cannot_exceed_the_buffer_limit() {
        // Five partial messages of 13 MiB exceed the buffer limit of a connection; four do not.
        const PARTIAL_BYTES: usize = 13 * 1024 * 1024;

        let authority = CertificateAuthority::create(ClusterId(7), now());
        let (server, mut listener) =
            Endpoint::server(ANY_PORT, node(&authority, 1, now()), |_: &Caller<'_>| Ok(())).unwrap();
        let client = Endpoint::client(Access::Certificate(node(&authority, 2, now()))).unwrap();
        let dialed = client.dial(server.local_address().unwrap(), Plane::Agent, ExpectedPeer::AnyNode).await.unwrap();
        let accepted = listener.accept().await.unwrap();

        let mut sending = JoinSet::new();
        let mut reading = JoinSet::new();
        for _ in 0..5 {
            let (mut send, receive) = dialed.quinn().open_bi().await.unwrap();
            sending.spawn(async move {
                let mut head = u32::try_from(PARTIAL_BYTES + 2).unwrap().to_be_bytes().to_vec();
                head.push(0);
                // A write fails if its stream is stopped meanwhile; `stopped` reports both cases.
                let _ = send.write_all(&head).await;
                let _ = send.write_all(&vec![b' '; PARTIAL_BYTES]).await;
                let stop_code = send.stopped().await;
                drop(receive);
                stop_code
            });
            let mut stream = accepted.accept().await.unwrap();
            reading.spawn(async move { stream.next::<u64>().await });
        }

        let read = timeout(10 * NODE_IDLE_TIMEOUT, reading.join_next()).await.unwrap().unwrap().unwrap();
        assert!(matches!(read, Err(StreamError::BufferLimitExceeded)), "{read:?}");
        let stop_code = timeout(NODE_IDLE_TIMEOUT, sending.join_next()).await.unwrap().unwrap().unwrap();
        assert_eq!(stop_code, Ok(Some(VarInt::from_u32(4))));

        let mut valid = dialed.open(&1u64).await.unwrap();
        valid.finish().await.unwrap();
        let mut stream = accepted.accept().await.unwrap();
        assert_eq!(stream.next::<u64>().await.unwrap(), Some(1), "other streams can be read again");
        assert!(reading.try_join_next().is_none() && sending.try_join_next().is_none());
    }

    /// Completes the QUIC handshake, but sends no hello.
    async fn handshake_only(client: &Endpoint, access: &Access, address: SocketAddr) -> quinn::Connection {
        let tls = tls::client(access, Plane::Agent, ExpectedPeer::AnyNode, Arc::default()).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(tls));
        let address = client.map_to_socket_family(address);
        client.shared.quinn.connect_with(config, address, "orca").unwrap().await.unwrap()
    }

    #[tokio::test]
    async fn a_connection_without_a_timely_valid_hello_is_closed() {
        let now = now();
        let authority = CertificateAuthority::create(ClusterId(7), now);
        let (server, mut listener) =
            Endpoint::server(ANY_PORT, node(&authority, 1, now), |_: &Caller<'_>| Ok(())).unwrap();
        let address = server.local_address().unwrap();

        let access = Access::Certificate(node(&authority, 2, now));
        let client = Endpoint::client(access.clone()).unwrap();

        let idle = handshake_only(&client, &access, address).await;
        let malformed = handshake_only(&client, &access, address).await;
        let (mut send, _receive) = malformed.open_bi().await.unwrap();
        send.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();

        let refused = close_reason(&malformed.closed().await).unwrap();
        assert_eq!(refused.0, code::HELLO);
        let dropped = timeout(2 * HANDSHAKE_DEADLINE, idle.closed()).await.unwrap();
        assert!(matches!(dropped, ConnectionError::ApplicationClosed(_)), "{dropped:?}");
        assert!(listener.accepted.try_recv().is_err());

        let valid = client.dial(address, Plane::Agent, ExpectedPeer::AnyNode).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().peer(), &Peer::Node { node: NodeId(2), raft: None });
        drop(valid);
        server.close("the test is over").await;
        assert!(listener.accept().await.is_none());
    }
}
