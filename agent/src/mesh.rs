//! The mesh: QUIC connections between the proxy of any node and replicas on any other.
//!
//! A node connects to a peer on first use and opens one stream for each connection to a replica ([`peer`]). The
//! peer resolves the replica's address, which no other node knows, and connects to it ([`inbound`]). The routing tables
//! list the peers and their addresses. Each peer is also probed continuously ([`probe`]). Across NAT, a node searches
//! for a [`route`] that works ([`traversal`]), which may lead through a server ([`relay`]).
//!
//! The mesh has its own thread, so a packet is processed without handoffs between threads.
//!
//! During a handover, the old process keeps its port until its last connection with another node has closed, and the
//! new process uses the next port. A stopping process notifies its peers, which stop reusing pooled streams to it.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use orca_dataplane::Services;
use orca_dataplane::drain::Stage;
use orca_dataplane::mesh::{Channel, Connecting, Duplex, Lease, MeshConnector, RESTARTING};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::peers::PeerLink;
use orca_model::route::{BackendLocation, Tables};
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::{Caller, LocalError};
use orca_wire::identity::{Identity, Peer, ResetKey};
use orca_wire::message::mesh::{Connect, ConnectResponse, Notice, TunnelMode};
use orca_wire::stream::Pipe;
use orca_wire::{Connection, Endpoint, Listener, Path, Rejection, Stream};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::{debug, error, info};

use self::peer::MeshPeer;
use self::probe::Probes;
use self::route::{Route, Routes, Source};
use crate::clock::monotonic_now;

mod inbound;
mod peer;
mod probe;
mod relay;
mod route;
mod traversal;

/// The reason given to a node that is no longer in the tables.
const NOT_A_MEMBER_REASON: &str = "the connecting node is not a member of the cluster, or was removed or declared dead";
const RESTARTING_REASON: &str = "Orca is restarting on that node";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeshConfig {
    /// If another process holds this port, the next one is used. During a handover, the old server keeps its port until
    /// its last connection closes.
    pub listen: SocketAddr,
    /// The address that other nodes connect to. Its port shifts with that of `listen`.
    pub advertise: SocketAddr,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot start the mesh thread")]
    Thread(#[source] io::Error),
    #[error("the mesh cannot use {address}")]
    Endpoint {
        address: SocketAddr,
        #[source]
        source: LocalError,
    },
}

/// The number of consecutive ports to try.
const PORT_COUNT: u16 = 4;

/// This node's mesh endpoint. It is created before the proxy, which needs it, and [opened](Mesh::open) by the agent.
#[derive(Debug, Default)]
pub struct Mesh {
    shared: Arc<Shared>,
    /// Stops the thread when dropped.
    stop_sender: Mutex<Option<oneshot::Sender<()>>>,
    advertised: Mutex<Option<SocketAddr>>,
}

#[derive(Debug, Default)]
struct Shared {
    open: RwLock<Option<Arc<OpenEndpoint>>>,
    /// Its write lock also orders the changes of `routes` that affect the peers and the probes.
    peers: RwLock<SortedMap<NodeId, Arc<MeshPeer>>>,
    routes: watch::Sender<Routes>,
    probes: Probes,
    /// The IDs of the peers, for the tasks that serve their connections.
    members: watch::Sender<SortedSet<NodeId>>,
    is_draining: watch::Sender<bool>,
    is_refusing: AtomicBool,
}

/// The state that exists only while the mesh is open.
#[derive(Debug, Clone)]
struct OpenEndpoint {
    endpoint: Endpoint,
    /// All connections are opened on this runtime, regardless of the caller, because a connection's I/O task stays on
    /// the runtime where it started.
    runtime: tokio::runtime::Handle,
}

impl Mesh {
    /// Starts serving and connecting to other nodes. `reset_key` is specific to the node and stable across restarts;
    /// `services` identifies the local replicas.
    pub fn open(
        &self,
        config: MeshConfig,
        reset_key: ResetKey,
        identity: watch::Receiver<Identity>,
        services: Services,
    ) -> Result<SocketAddr, OpenError> {
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let (started_sender, started_receiver) = std::sync::mpsc::sync_channel(1);
        let shared = Arc::downgrade(&self.shared);

        let start = move || -> Result<_, OpenError> {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(OpenError::Thread)?;
            let runtime_guard = runtime.enter();
            let (endpoint, listener) = listen(config.listen, &reset_key, &identity.borrow(), &shared)?;
            runtime.handle().spawn_boxed(apply_renewed_certificates(endpoint.clone(), identity));
            runtime.handle().spawn_boxed(serve(listener, services, shared));
            drop(runtime_guard);
            Ok((endpoint, runtime))
        };

        let run = move || match start() {
            Ok((endpoint, runtime)) => {
                if started_sender.send(Ok((endpoint, runtime.handle().clone()))).is_ok() {
                    // The sender signals only by being dropped.
                    let _ = runtime.block_on(stop_receiver);
                }
            }
            Err(error) => drop(started_sender.send(Err(error))),
        };

        std::thread::Builder::new().name("mesh".to_owned()).spawn(run).map_err(OpenError::Thread)?;
        let started = started_receiver.recv().map_err(|_| OpenError::Thread(io::ErrorKind::Other.into()))?;
        let (endpoint, runtime) = started?;

        let local =
            endpoint.local_address().map_err(|source| OpenError::Endpoint { address: config.listen, source })?;
        let advertised = SocketAddr::new(config.advertise.ip(), advertised_port(&config, local.port()));
        *self.stop_sender.lock() = Some(stop_sender);
        info!(address = %local, advertised = %advertised, "the mesh is listening");

        let shared = Arc::clone(&self.shared);
        let on_response = move |node| shared.handle_probe_response(node);
        runtime.spawn_boxed(self.shared.probes.clone().run(endpoint.clone(), local.port(), on_response));
        runtime.spawn_boxed(traversal::run(Arc::clone(&self.shared), endpoint.clone()));
        *self.shared.open.write() = Some(Arc::new(OpenEndpoint { endpoint, runtime }));
        *self.advertised.lock() = Some(advertised);
        Ok(advertised)
    }

    /// The address that other nodes connect to; `None` until the mesh is opened. It remains after the mesh is closed,
    /// because a last report without it would remove the node from its peers' tables, and they would reject its return.
    pub fn advertised_address(&self) -> Option<SocketAddr> {
        *self.advertised.lock()
    }

    /// Updates the set of peers. The connection to a removed peer is closed with all its streams.
    pub fn apply(&self, tables: &Tables) {
        let backends = tables.services.values().flat_map(|upstream| &upstream.backends);
        let serving: SortedSet<NodeId> = backends
            .filter_map(|backend| match backend.location {
                BackendLocation::Remote(node) => Some(node),
                BackendLocation::Local(_) | BackendLocation::Module => None,
            })
            .collect();

        let mut peers = self.shared.peers.write();
        peers.retain(|node, peer| {
            let is_member = tables.mesh_peers.contains_key(node);
            if !is_member {
                peer.disconnect();
            }
            is_member
        });

        let members = tables.mesh_peers.keys().copied().collect();
        self.shared.members.send_if_modified(|current| {
            let has_changed = *current != members;
            *current = members;
            has_changed
        });

        for (&node, &address) in &tables.mesh_peers {
            let peer = peers.entry(node).or_insert_with(|| Arc::new(MeshPeer::new(node, address)));
            peer.set_serving(serving.contains(&node));
        }
        self.shared.routes.send_modify(|routes| routes.apply(tables, monotonic_now()));
        self.shared.apply_routes(&peers);
    }

    /// The probe result of each peer. The receiver is notified when one changes.
    pub fn links(&self) -> watch::Receiver<Vec<PeerLink>> {
        self.shared.probes.links()
    }

    /// The path statistics of each connected peer.
    pub fn paths(&self) -> SortedMap<NodeId, Path> {
        let peers = self.shared.peers.read();
        peers.iter().filter_map(|(node, peer)| Some((*node, peer.path()?))).collect()
    }

    /// Whether a process that starts now finds a free port in the range that begins at `listen`.
    pub fn has_free_port(listen: SocketAddr) -> bool {
        (0..PORT_COUNT).filter_map(|next| listen.port().checked_add(next)).any(|port| is_port_free(listen, port))
    }

    pub fn has_peers(&self) -> bool {
        !self.shared.members.borrow().is_empty()
    }

    /// Notifies the other nodes that this process is about to exit. They stop reusing streams, so that each stream that
    /// remains is a request in flight, and they hold requests for which no other node has a replica.
    pub fn drain(&self) {
        self.shared.is_draining.send_replace(true);
    }

    /// Refuses new streams from other nodes, before anything of their requests is sent.
    pub fn refuse_new_streams(&self) {
        self.shared.is_refusing.store(true, Ordering::Relaxed);
    }

    /// Closes each connection to another node when its last stream has ended. Returns whether any connection remains, in
    /// either direction.
    pub fn release(&self) -> bool {
        self.shared.probes.set_targets(&SortedMap::new());
        let peers = self.shared.peers.read();
        peers.values().for_each(|peer| peer.release());
        self.shared.open_endpoint().is_some_and(|open| open.endpoint.connection_count() > 0)
    }

    /// Closes all connections with their streams, and frees the port.
    pub async fn close(&self, reason: &str) {
        let open = self.shared.open.write().take();
        if let Some(open) = open {
            open.endpoint.close(reason).await;
        }
        self.shared.peers.write().clear();
        self.stop_sender.lock().take();
    }
}

fn is_port_free(listen: SocketAddr, port: u16) -> bool {
    match UdpSocket::bind((listen.ip(), port)) {
        Ok(_) => true,
        Err(error) => error.kind() != io::ErrorKind::AddrInUse,
    }
}

impl MeshConnector for Mesh {
    fn connect(&self, node: NodeId, replica: ReplicaId, channel: Channel, port: Option<u16>) -> Connecting<'_> {
        let mode = match channel {
            Channel::Stream => TunnelMode::Stream,
            Channel::Datagrams => TunnelMode::Datagrams,
        };
        Box::pin(self.shared.connect(node, Connect { replica, mode, port, relay_to: None }))
    }

    fn lease(&self, node: NodeId) -> Option<Lease> {
        if self.shared.relay_of(node).is_some() {
            // No drain notice crosses a relay, so a relayed stream is never reused.
            let lease = Lease::default();
            lease.revoke();
            return Some(lease);
        }
        self.shared.peer(node).map(|peer| peer.lease())
    }

    fn runtime(&self) -> Option<tokio::runtime::Handle> {
        self.shared.open_endpoint().map(|open| open.runtime.clone())
    }
}

impl Shared {
    fn open_endpoint(&self) -> Option<Arc<OpenEndpoint>> {
        self.open.read().clone()
    }

    fn peer(&self, node: NodeId) -> Option<Arc<MeshPeer>> {
        self.peers.read().get(&node).cloned()
    }

    fn relay_of(&self, node: NodeId) -> Option<NodeId> {
        self.routes.borrow().route(node)?.relay
    }

    fn handle_probe_response(&self, node: NodeId) {
        if self.relay_of(node).is_none()
            && let (Some(peer), Some(open)) = (self.peer(node), self.open_endpoint())
        {
            peer.redial_if_failed(&open);
        }
    }

    fn select_route(&self, node: NodeId, route: Route) {
        let peers = self.peers.write();
        if self.routes.borrow().selected(node) != Some(route) {
            info!(%node, address = %route.address, is_relayed = route.relay.is_some(), "found a route across NAT");
            self.routes.send_modify(|routes| routes.select(node, route));
            self.apply_routes(&peers);
        }
    }

    fn apply_routes(&self, peers: &SortedMap<NodeId, Arc<MeshPeer>>) {
        let routes = self.routes.borrow().routes();
        for (node, route) in routes.iter().filter(|(_, route)| route.relay.is_none()) {
            if let Some(peer) = peers.get(node) {
                peer.set_address(route.address);
            }
        }
        self.probes.set_targets(&routes);
    }

    async fn connect(&self, node: NodeId, connect: Connect) -> io::Result<Box<dyn Duplex>> {
        let pipe = match self.relay_of(node) {
            Some(relay) => self.open_direct_stream(relay, Connect { relay_to: Some(node), ..connect }).await?,
            None => self.open_direct_stream(node, connect).await?,
        };
        Ok(Box::new(pipe))
    }

    /// Fails with [`RESTARTING`] if waiting helps.
    async fn open_direct_stream(&self, node: NodeId, connect: Connect) -> io::Result<Pipe> {
        let was_pending = self.routes.borrow().is_pending(node, monotonic_now());
        self.open_stream(node, connect).await.map_err(|error| {
            let is_restarting = self.peer(node).is_some_and(|peer| peer.is_expected_back());
            let awaits_route = was_pending && error.kind() == io::ErrorKind::HostUnreachable;
            let is_response_to_probe = connect == Connect::PROBE && error.kind() == io::ErrorKind::NotFound;
            if (is_restarting || awaits_route) && !is_response_to_probe {
                io::Error::new(RESTARTING, error)
            } else {
                error
            }
        })
    }

    async fn open_stream(&self, node: NodeId, connect: Connect) -> io::Result<Pipe> {
        let replica = connect.replica;

        let open =
            self.open_endpoint().ok_or_else(|| unreachable_error(replica, "the mesh is not running on this node"))?;
        let peer = self.peer(node).ok_or_else(|| {
            unreachable_error(replica, "the peer's address is unknown, or the peer has left the cluster")
        })?;
        let connection =
            peer.connection(&open).await.map_err(|error| unreachable_error(replica, &error_chain(&error)))?;

        let exchange = async {
            let mut stream = connection.open(&connect).await?;
            let response = stream.next::<ConnectResponse>().await?;
            Ok((stream, response))
        };
        let (stream, response) = exchange
            .await
            .map_err(|error: orca_wire::stream::StreamError| unreachable_error(replica, &error_chain(&error)))?;

        match response {
            Some(ConnectResponse::Established) => Ok(stream.into_pipe()),
            Some(ConnectResponse::NotFound) => {
                let error = format!("replica {replica} was not found on the peer node");
                Err(io::Error::new(io::ErrorKind::NotFound, error))
            }
            Some(ConnectResponse::Refused { reason }) if connect.relay_to.is_some() && reason == RESTARTING_REASON => {
                Err(io::Error::new(RESTARTING, reason))
            }
            Some(ConnectResponse::Refused { reason }) => {
                let error = format!("replica {replica} on a peer node refused the connection: {reason}");
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, error))
            }
            None => Err(unreachable_error(replica, "the peer closed the stream without a response")),
        }
    }

    /// Checks that a caller is a peer, because its certificate can outlast its membership.
    fn admit(&self, caller: &Caller<'_>) -> Result<(), Rejection> {
        match caller.peer {
            Peer::Node { node, .. } if self.members.borrow().contains(node) => Ok(()),
            // The caller may have just joined.
            _ => {
                Err(Rejection::Unavailable("the peer does not recognize this node as a cluster member yet".to_owned()))
            }
        }
    }
}

fn unreachable_error(replica: ReplicaId, reason: &str) -> io::Error {
    let error = format!("replica {replica} on a peer node cannot be reached: {reason}");
    io::Error::new(io::ErrorKind::HostUnreachable, error)
}

fn listen(
    address: SocketAddr,
    reset_key: &ResetKey,
    identity: &Identity,
    shared: &Weak<Shared>,
) -> Result<(Endpoint, Listener), OpenError> {
    let open = |address: SocketAddr| {
        let shared = Weak::clone(shared);
        let admit = move |caller: &Caller<'_>| match shared.upgrade() {
            Some(shared) => shared.admit(caller),
            None => Err(Rejection::Unavailable("the peer is stopping".to_owned())),
        };
        Endpoint::mesh(address, reset_key, identity.clone(), admit)
            .map_err(|source| OpenError::Endpoint { address, source })
    };

    // Servers that have handed over keep their ports until their requests finish.
    let mut opened = open(address);
    for next in 1..PORT_COUNT {
        let Some(port) = address.port().checked_add(next).filter(|_| is_address_in_use(&opened)) else { break };
        opened = open(SocketAddr::new(address.ip(), port));
    }
    opened
}

fn is_address_in_use(opened: &Result<(Endpoint, Listener), OpenError>) -> bool {
    matches!(opened, Err(OpenError::Endpoint { source: LocalError::Bind(error), .. })
        if error.kind() == io::ErrorKind::AddrInUse)
}

/// Offsets the advertised port by the difference between the used and the configured port.
fn advertised_port(config: &MeshConfig, used: u16) -> u16 {
    match config.listen.port() {
        0 => used,
        configured => config.advertise.port().saturating_add(used.saturating_sub(configured)),
    }
}

/// Certificates last for days and connections for longer. Each new connection uses the newest certificate.
async fn apply_renewed_certificates(endpoint: Endpoint, mut identity: watch::Receiver<Identity>) {
    while identity.changed().await.is_ok() {
        let newest = identity.borrow_and_update().clone();
        if let Err(error) = endpoint.renew(newest) {
            error!(error = error_chain(&error), "the mesh cannot use the node's new certificate");
        }
    }
}

async fn serve(mut listener: Listener, services: Services, shared: Weak<Shared>) {
    let mut handlers = JoinSet::new();
    loop {
        tokio::select! {
            connection = listener.accept() => match connection {
                Some(connection) => {
                    handlers.spawn_boxed(serve_connection(connection, services.clone(), shared.clone()));
                }
                None => return,
            },
            Some(result) = handlers.join_next() => {
                if let Err(error) = result && error.is_panic() {
                    error!(failed = %error, "a mesh connection handler panicked");
                }
            }
        }
    }
}

async fn serve_connection(connection: Connection, services: Services, shared: Weak<Shared>) {
    debug!(peer = %connection.peer(), source = %connection.remote_address(), "a peer connected to the mesh");
    let subscriptions = shared.upgrade().map(|shared| (shared.members.subscribe(), shared.is_draining.subscribe()));
    let Some((mut members, mut is_draining)) = subscriptions else { return };
    let Peer::Node { node, .. } = connection.peer().clone() else { return };

    let connected_at = monotonic_now();
    let inbound_connection = connection.clone();
    let handle_stream = move |connect: Connect, stream: Stream| {
        // Count the request first, so that a shutdown that has started refusing streams and sees none in flight cannot
        // miss one.
        let is_probe = connect.replica == Connect::PROBE.replica;
        let active = (!is_probe).then(|| services.activity().begin(Stage::Request));
        let services = services.clone();
        let shared = shared.upgrade();
        if let Some(shared) = shared.as_ref().filter(|_| is_probe) {
            let address = inbound_connection.remote_address();
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            let source = Source { address, connected_at, received_at: monotonic_now() };
            shared.routes.send_if_modified(|routes| routes.record_source(node, source));
        }

        let accepting = shared.filter(|shared| !shared.is_refusing.load(Ordering::Relaxed));
        async move {
            let response = match (active, connect.relay_to, accepting) {
                (None, None, _) => ConnectResponse::NotFound,
                (_, _, None) => ConnectResponse::Refused { reason: RESTARTING_REASON.to_owned() },
                (Some(active), None, Some(_)) => return inbound::serve_stream(services, connect, stream, active).await,
                (None, Some(destination), Some(shared)) => {
                    return Box::pin(relay::serve_probe(&shared, destination, stream)).await;
                }
                (Some(active), Some(destination), Some(shared)) => {
                    return Box::pin(relay::serve_stream(&shared, destination, connect, stream, active)).await;
                }
            };
            // Without a response, the other node also knows that nothing was sent.
            let _ = stream.respond(&response).await;
        }
    };

    let notify = async {
        let must_notify = is_draining.wait_for(|is_draining| *is_draining).await.is_ok();
        if must_notify && let Ok(mut stream) = connection.open(&Notice::Draining).await {
            // It fails only if the connection has ended.
            let _ = stream.finish().await;
        }
        std::future::pending().await
    };
    // A node's certificate remains valid after its removal.
    let removed = async { drop(members.wait_for(|members| !members.contains(&node)).await) };

    let close_reason = tokio::select! {
        close_reason = connection.serve(handle_stream) => Some(close_reason),
        () = removed => None,
        () = notify => None,
    };
    let close_reason = match close_reason {
        Some(close_reason) => close_reason,
        None => {
            connection.close(NOT_A_MEMBER_REASON);
            connection.closed().await
        }
    };
    debug!(peer = %connection.peer(), reason = error_chain(&close_reason), "a peer's mesh connection closed");
}
