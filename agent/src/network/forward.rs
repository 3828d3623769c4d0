//! Forwards TCP and UDP from a listening socket to a ready replica, preferably a local one. The data plane selects the
//! replica from the same tables as for HTTP requests, and counts the connection as in flight. While another replica is
//! serving, a draining replica is stopped when its connections have closed or its drain timeout expires.
//!
//! A client, or *caller*, connects either *by name*, to a service's virtual address, or to a port that the node
//! exposes. A project reaches every port of its own services by name. Other clients reach only the *declared port*,
//! which is the one in the service's configuration.
//!
//! A replica on another node is reached through the *tunnel*, in the kernel, or else through the *mesh*, which connects
//! the Orca processes of the two nodes.
//!
//! If no replica is ready, a connection is held for a limited time and then reset. While the only replica is being
//! replaced, it is held until the successor is ready. A client that is an unready replica of the same project waits
//! only until a replica listens.
//!
//! A connection to a PostgreSQL primary is reset when the standby has replaced it. That happens here for the mesh, and
//! by address for the other paths.
//!
//! While a canary with `auto_promote` runs, HTTP connections to the service's name are handed to the proxy instead.
//!
//! Connections by name [outlive this process](persistent), unless they go through the mesh, to a module or to the
//! proxy.

mod by_name;
mod database;
mod datagrams;
mod limit;
mod module;
mod persistent;
mod proxy_protocol;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use orca_dataplane::mesh::{Channel, Duplex};
use orca_dataplane::symptoms::Observation;
use orca_dataplane::{HoldTimer, ReplicaStream, SelectedReplica, Services};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::symptoms::ConnectResult;
use orca_model::report::traffic::HandoverCounters;
use orca_model::route::{BackendLocation, Exposed, Tables};
use orca_model::spec::{ExposedPort, Transport};
use orca_task::SpawnBoxed as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{debug, warn};

use self::database::{TunnelWatch, wait_for_new_primary};
pub use self::limit::PortLimiter;
use self::limit::{ClientLimits, is_relayed};
pub use self::persistent::{ConnectionStore, DescriptorStore};
use self::persistent::{Destination, PersistentConnections, Reservation};
use crate::network::callers::Callers;
use crate::network::socket;
use crate::network::socket::{Datagrams, PortSharing};

/// The same as the proxy's connect timeout for a replica.
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer, because the other node must also connect to its replica.
const REMOTE_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection by name waits for the tunnel before it uses the mesh, where it would not survive a restart of
/// this process. This covers one lost SYN, which TCP repeats after 1 s.
const TUNNEL_GRACE: Duration = Duration::from_millis(1300);
/// The same for a connection that was held. It is not urgent, so it also waits for the SYN that TCP repeats after 3 s.
const HELD_CONNECTION_TUNNEL_GRACE: Duration = Duration::from_millis(3300);
/// The number of replicas tried before a connection fails.
const REPLICAS_TRIED_MAX: usize = 3;
/// Connections that wait for a replica at the same time; each has an open file. More are reset.
const HELD_MAX: usize = 4096;
/// The delay between two attempts to reach a replica that is starting. Thousands of connections may be waiting for it.
const STARTING_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The buffer size for each direction of a connection.
const BUFFER_BYTES: usize = 32 << 10;
/// Detects a peer that has disappeared without closing within a few minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The delay after a listener error, such as running out of file descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// Determines the allowed clients and the target service of a listener.
#[derive(Debug, Clone)]
pub enum Ingress {
    /// The virtual addresses of services, for clients that are allowed to use them by name. The destination identifies
    /// the service.
    Name(Arc<Callers>),
    /// A port of this node that exposes a service to clients.
    Port(ExposedPort, Arc<PortLimiter>),
}

/// Tracks forwarded connections other than proxy requests, so that a handover to a new Orca process, the *successor*,
/// can wait for them.
#[derive(Debug, Clone, Default)]
pub struct ForwardedConnections {
    connections: TaskTracker,
    /// Has one token for each listener, and one for each connection that has no replica yet.
    unassigned: TaskTracker,
    /// Whether [`drain`](ForwardedConnections::drain) has finished, even if some connections outlasted it.
    has_drained: Arc<AtomicBool>,
    /// If this is `None`, every connection ends with this process.
    persistent: Option<PersistentConnections>,
}

/// The forwarder of one listening socket. It reads the tables for each client, because they can change at any time.
#[derive(Debug, Clone)]
pub struct Forwarder {
    pub ingress: Ingress,
    pub services: Services,
    pub tables: watch::Receiver<Arc<Tables>>,
    pub forwarded: ForwardedConnections,
    /// The number of connections and UDP flows that were assigned a replica.
    pub assigned_count: Arc<AtomicU64>,
}

/// A listener that accepts and forwards the connections in its backlog when dropped. Closing it would reset them, even
/// if another process listens on the same port.
struct ListenerGuard<'a> {
    listener: Option<TcpListener>,
    forwarder: &'a Forwarder,
}

/// The destination of a client's connection.
#[derive(Debug)]
struct ForwardTarget {
    service: ServiceName,
    /// The replica port; defaults to the port in each replica's address.
    port: Option<u16>,
    eligible: Eligible,
    /// Whether the port had `proxy_protocol` when the caller arrived.
    expects_proxy_header: bool,
    /// Another node has selected this one by weight. Selecting among all nodes again would distort a canary's share.
    is_relayed: bool,
}

/// The replicas that may receive a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Eligible {
    Ready,
    /// The client is in the service's project. If no replica is ready, an unready one is tried at this port.
    Running {
        port: u16,
        /// The client's address. While it belongs to an unready replica, the declared port needs no readiness either.
        client: Option<IpAddr>,
    },
    /// The client used the virtual address of this replica.
    Only(ReplicaId),
}

impl ForwardedConnections {
    /// Continues the connections of earlier processes. `directory` is the agent's.
    pub fn start(
        services: Services,
        store: ConnectionStore,
        directory: &Path,
        is_successor: bool,
    ) -> ForwardedConnections {
        let connections = TaskTracker::new();
        let persistent = PersistentConnections::start(services, store, directory, is_successor, connections.clone());
        ForwardedConnections { connections, persistent: Some(persistent), ..ForwardedConnections::default() }
    }

    /// Stores even the newest connections, because this process is about to exit.
    pub fn prepare_stop(&self) {
        if let Some(persistent) = &self.persistent {
            persistent.prepare_stop();
        }
    }

    /// Sends the persistent connections to the successor, which must be serving.
    pub fn hand_over(&self) {
        if let Some(persistent) = &self.persistent {
            persistent.hand_over();
        }
    }

    /// Waits until the open connections have closed or `grace` expires. The listeners are already closed.
    pub async fn drain(&self, grace: Duration) {
        self.connections.close();
        if timeout(grace, self.connections.wait()).await.is_err() {
            let count = self.connections.len();
            warn!(count, "closing service connections that did not finish within {} s", grace.as_secs());
        }
        self.has_drained.store(true, Ordering::Relaxed);
    }

    /// Records in the counters for the successor whether this process may still select a replica for a connection
    /// (`is_routing`), and whether it has finished draining (`is_final`).
    pub fn add_to(&self, counters: &mut HandoverCounters) {
        counters.is_routing |= !self.unassigned.is_empty();
        counters.is_final &= self.has_drained.load(Ordering::Relaxed);
    }
}

impl Drop for ListenerGuard<'_> {
    fn drop(&mut self) {
        // Without a runtime, the process is exiting.
        let (Some(listener), Ok(_runtime)) = (self.listener.take(), Handle::try_current()) else { return };
        let Ok(listener) = listener.into_std() else { return };
        while let Ok((caller, from)) = listener.accept() {
            if caller.set_nonblocking(true).is_ok()
                && let Ok(caller) = TcpStream::from_std(caller)
            {
                self.forwarder.spawn_connection(caller, from);
            }
        }
    }
}

impl Forwarder {
    /// Listens at one address for connections and datagrams until the result is dropped.
    pub fn listen(&self, address: SocketAddr) -> io::Result<JoinSet<()>> {
        // Orca's proxy may listen on this port on all addresses. A listener on a specific address takes precedence.
        let (connections, datagrams) = socket::bind_tcp_and_udp(address, PortSharing::WithOtherOrcaProcess)?;
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(self.clone().serve_connections(connections));
        tasks.spawn_boxed(self.clone().serve_datagrams(Datagrams::new(datagrams)?));
        Ok(tasks)
    }

    /// Accepts connections for as long as it is polled. Accepted connections continue afterwards.
    pub async fn serve_connections(self, listener: TcpListener) {
        let _unassigned = self.forwarded.unassigned.token();
        let guard = ListenerGuard { listener: Some(listener), forwarder: &self };
        let Some(listener) = &guard.listener else { return };

        loop {
            match listener.accept().await {
                Ok((caller, from)) => self.spawn_connection(caller, from),
                Err(error) => {
                    debug!(door = ?self.ingress, %error, "a connection could not be accepted");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            }
        }
    }

    fn spawn_connection(&self, caller: TcpStream, from: SocketAddr) {
        let unassigned = self.forwarded.unassigned.token();
        self.forwarded.connections.spawn_boxed(self.clone().forward(caller, from, unassigned));
    }

    async fn forward(self, caller: TcpStream, from: SocketAddr, unassigned: TaskTrackerToken) {
        let Ok(to) = caller.local_addr() else { return reset(&caller) };
        let Some(target) = self.admit(from, to).await else {
            debug!(door = ?self.ingress, %from, "refused a connection: the client is not allowed to use this port");
            return reset(&caller);
        };

        self.forward_to(target, caller, (from, to), unassigned).await;
    }

    /// Connects an admitted caller to a replica, and copies the data in both directions. Any failure resets the caller.
    async fn forward_to(
        self,
        target: ForwardTarget,
        caller: TcpStream,
        (from, to): (SocketAddr, SocketAddr),
        unassigned: TaskTrackerToken,
    ) {
        let limits = self.client_limits(from);
        if limits.as_ref().is_some_and(|limits| !limits.admits_connection()) {
            return reset(&caller);
        }

        let is_declared_port = matches!(self.ingress, Ingress::Name(_)) && target.port.is_none();
        // While a canary is measured, the proxy takes over HTTP connections, so that it can count their requests.
        let is_served_by_proxy =
            if is_declared_port { self.services.measure(&target.service, &caller).await } else { false };
        if is_served_by_proxy {
            self.assigned_count.fetch_add(1, Ordering::Relaxed);
            return;
        }

        // Whether the connection will have to wait because no replica is ready. If so, a persistent connection is
        // stored for the next process immediately.
        let is_held =
            self.tables.borrow().services.get(&target.service).is_none_or(|upstream| upstream.backends.is_empty());
        let mut tunnel = TunnelWatch::start(self.tables.clone(), &target);
        let Some(next_hop) = self.connect_to_replica(&target, Channel::Stream).await else { return reset(&caller) };

        // A PostgreSQL standby reaches its primary through this process while the tunnel is down. If the tunnel has
        // returned meanwhile, the connection is reset. The standby then reconnects without this process, so that
        // commits do not depend on it. For other connections, `tunnel` never reports a return.
        if matches!(next_hop, NextHop::Tunnel(..))
            && (tunnel.has_outdated_address(&self.ingress, from.ip()).await || tunnel.has_returned().await)
        {
            return reset(&caller);
        }

        self.observe(&target.service, Channel::Stream, ConnectResult::Connected);
        // The connection now counts as in flight at its replica.
        drop(unassigned);
        self.assigned_count.fetch_add(1, Ordering::Relaxed);

        let header = match self.expects_proxy_header(&target, &next_hop) {
            true => proxy_protocol::header(from, to),
            false => Vec::new(),
        };

        // A reservation is a place among the connections that outlive this process. With one, a separate task copies
        // the data; without one, this task does.
        let result = match next_hop {
            NextHop::Local(replica, selected) => match self.reserve(&caller, &replica) {
                Some(reservation) => {
                    reservation.spawn_copy(caller, replica, Destination::Local(selected.replica()), is_held)
                }
                None => copy_local(caller, replica, &header, limits).await,
            },
            NextHop::Tunnel(replica, selected) => match self.reserve(&caller, &replica) {
                Some(reservation) => {
                    reservation.spawn_copy(caller, replica, Destination::Tunnel(selected.replica()), is_held)
                }
                None => {
                    let Ok(replica) = self.services.tunnel_stream(replica) else { return reset(&caller) };
                    copy_remote(caller, replica, header, limits, None).await
                }
            },
            NextHop::Mesh(replica, selected) => tokio::select! {
                result = copy_remote(caller, replica, header, limits, selected.mesh_runtime()) => result,
                () = wait_for_new_primary(self.tables.clone(), &target.service, selected.replica()) => {
                    Err(io::Error::other("the standby has replaced the primary"))
                }
                () = tunnel.wait_for_return() => {
                    Err(io::Error::other("the standby can use the tunnel again"))
                }
            },
            NextHop::Module => module::serve(caller, target.service.clone(), self.services).await,
            // `connect_to_replica` returns this variant only for `Channel::Datagrams`.
            NextHop::Datagram(..) => return reset(&caller),
        };

        if let Err(error) = result {
            debug!(service = %target.service, %from, %error, "a connection was interrupted");
        }
    }

    /// Prepares a connection by name to outlive this process. Such a connection has no rate limit and no PROXY header.
    fn reserve(&self, caller: &TcpStream, replica: &TcpStream) -> Option<Reservation> {
        let Ingress::Name(_) = &self.ingress else { return None };
        let reservation = self.forwarded.persistent.as_ref()?.reserve()?;
        set_socket_options(caller);
        set_socket_options(replica);
        Some(reservation)
    }
}

/// The path to a replica. The connection counts as in flight until this is dropped.
enum NextHop {
    /// The address at which the replica receives datagrams, on this node or through the tunnel.
    Datagram(SocketAddr, SelectedReplica),
    /// A connection to a replica on this node.
    Local(TcpStream, SelectedReplica),
    /// A connection through the kernel's tunnel.
    Tunnel(TcpStream, SelectedReplica),
    /// A stream through the other node's Orca process.
    Mesh(Box<dyn Duplex>, SelectedReplica),
    Module,
}

impl Forwarder {
    /// The target for this caller; `None` if the caller is not allowed.
    async fn admit(&self, from: SocketAddr, to: SocketAddr) -> Option<ForwardTarget> {
        let tables = Arc::clone(&self.tables.borrow());
        match &self.ingress {
            Ingress::Name(callers) => self.admit_by_name(callers, &tables, from, to).await,
            Ingress::Port(port, _) => {
                let Exposed { service, exposure, closed_on: _ } = tables.exposed.get(port)?;
                // The target has no port if the exposed port leads to the declared one. Each replica is then reached at
                // the port in its own address, because an earlier revision may have declared a different one.
                let declared_port = tables.services.get(service).and_then(|upstream| upstream.endpoint.port);
                let replica_port = Some(exposure.to.get()).filter(|to| Some(*to) != declared_port);

                let is_allowed = exposure.admits(from.ip());
                if !is_allowed && port.transport == Transport::Tcp {
                    self.observe(service, Channel::Stream, ConnectResult::AddressDenied);
                }
                is_allowed.then(|| ForwardTarget {
                    service: service.clone(),
                    port: replica_port,
                    eligible: Eligible::Ready,
                    expects_proxy_header: exposure.proxy_protocol,
                    is_relayed: is_relayed(&tables, from),
                })
            }
        }
    }

    /// The rate limits of a client of an exposed port, if it has any.
    fn client_limits(&self, from: SocketAddr) -> Option<ClientLimits> {
        let Ingress::Port(port, limiter) = &self.ingress else { return None };
        limiter.client_limits(&self.tables.borrow(), *port, from)
    }

    /// The ready replicas of a service on other nodes.
    fn remote_replicas(&self, service: &ServiceName) -> Vec<ReplicaId> {
        let tables = Arc::clone(&self.tables.borrow());
        let backends = tables.services.get(service).into_iter().flat_map(|upstream| &upstream.backends);
        backends
            .filter(|backend| matches!(backend.location, BackendLocation::Remote(_)))
            .map(|backend| backend.replica)
            .collect()
    }

    /// Whether the chosen replica expects a PROXY header. During a rollout, that depends on its revision.
    fn expects_proxy_header(&self, target: &ForwardTarget, next_hop: &NextHop) -> bool {
        let Ingress::Port(port, _) = &self.ingress else { return false };
        let (NextHop::Local(_, selected) | NextHop::Tunnel(_, selected) | NextHop::Mesh(_, selected)) = next_hop else {
            return false;
        };
        self.tables.borrow().expects_proxy_header(*port, selected.revision()).unwrap_or(target.expects_proxy_header)
    }

    /// Selects a replica and returns the next hop to it; `None` if none is ready within the hold time.
    ///
    /// Each iteration selects one replica and connects to it. While there is none, the connection is held until the
    /// tables change. After a failure, another replica is tried, up to [`REPLICAS_TRIED_MAX`] in total.
    async fn connect_to_replica(&self, target: &ForwardTarget, channel: Channel) -> Option<NextHop> {
        let service = &target.service;
        // Whether a client by name has chosen the port itself, instead of using the service's declared port.
        let is_undeclared_port = matches!(self.ingress, Ingress::Name(_)) && target.port.is_some();
        let mut hold = HoldTimer::start();
        let mut failed_replicas = Vec::new();
        let mut was_held = false;
        let _demand = self.services.begin_demand(service);

        loop {
            // Subscribe before reading the tables, so that no later change is missed.
            let changed = self.services.changed();
            let deadline = hold.deadline(self.hold_timeout(service, channel));

            // `select` returns a replica in `avoid` only if there is no other. A connection that another node has
            // relayed here tries the local replicas first.
            let avoid = match target.is_relayed && failed_replicas.is_empty() {
                true => self.remote_replicas(service),
                false => failed_replicas.clone(),
            };
            let Some((selected, port)) = self.select(target, &avoid, channel) else {
                // No replica is available. Hold the connection until the tables change, and then start afresh.
                if timeout_at(deadline, changed).await.is_err() {
                    self.observe(service, channel, ConnectResult::NoReplica);
                    return None;
                }
                failed_replicas.clear();
                was_held = true;
                continue;
            };

            // A local container always has an address, and a Wasm module never has one. A replica on another node has
            // one only for datagrams, through the tunnel.
            let address = match channel {
                Channel::Stream => selected.address(),
                Channel::Datagrams => selected.datagram_address(),
            };
            let port_address = address.map(|address| SocketAddr::new(address.ip(), port.unwrap_or(address.port())));
            let connected = match (port_address, channel) {
                (None, Channel::Stream) if selected.is_module() && !is_undeclared_port => return Some(NextHop::Module),
                // Modules serve only HTTP, on one port, and receive no datagrams.
                (None, _) if selected.is_module() => return None,
                (Some(address), Channel::Datagrams) => return Some(NextHop::Datagram(address, selected)),
                (Some(address), Channel::Stream) => connect(address).await.map(ReplicaConnection::Local),
                // The replica is on another node.
                (None, _) => {
                    let grace = self.tunnel_grace(&selected, was_held);
                    let connecting = timeout(REMOTE_CONNECT_TIMEOUT + grace, selected.open(channel, port, grace)).await;
                    connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(ReplicaConnection::Remote)
                }
            };

            // If the replica was removed during the attempt, another container may have its address. Select again.
            if !selected.is_still_current() {
                continue;
            }
            let failure = match connected {
                Ok(ReplicaConnection::Local(stream)) => return Some(NextHop::Local(stream, selected)),
                Ok(ReplicaConnection::Remote(ReplicaStream::Tunnel(socket))) => {
                    return Some(NextHop::Tunnel(socket, selected));
                }
                Ok(ReplicaConnection::Remote(ReplicaStream::Other(stream))) => {
                    return Some(NextHop::Mesh(stream, selected));
                }
                // The replica was selected only because none is ready. It is not listening yet, so the connection is
                // held as if there were none.
                Err(_) if selected.is_fallback() => {
                    drop(selected);
                    if Instant::now() >= deadline {
                        self.observe(service, channel, ConnectResult::NoReplica);
                        return None;
                    }

                    was_held = true;
                    tokio::time::sleep(STARTING_RETRY_DELAY).await;
                    continue;
                }
                // `NotFound` means that the replica is missing from its own node's tables. Nodes apply tables at
                // different moments, so this is retried until the deadline, without a limit on the attempts.
                Err(error) if error.kind() == io::ErrorKind::NotFound && Instant::now() < deadline => {
                    // The other replicas are tried first. When the same one is selected again, none is left, and all
                    // are tried again after a delay.
                    if failed_replicas.contains(&selected.replica()) {
                        drop(selected);
                        failed_replicas.clear();
                        tokio::time::sleep(HoldTimer::MISMATCH_RETRY_DELAY).await;
                    } else {
                        failed_replicas.push(selected.replica());
                    }
                    continue;
                }
                Err(error) => {
                    debug!(%service, replica = %selected.replica(), %error, "cannot connect to a replica");
                    // A client may try any port, and a closed one does not indicate a faulty replica.
                    if !is_undeclared_port {
                        selected.record_connect_failure(&error);
                    }
                    match error.kind() {
                        io::ErrorKind::ConnectionRefused => ConnectResult::Refused,
                        io::ErrorKind::TimedOut => ConnectResult::TimedOut,
                        _ => ConnectResult::Failed,
                    }
                }
            };

            // Give up if this replica had failed before, which means that there is no other, or if enough were tried.
            let has_tried_all = failed_replicas.contains(&selected.replica());
            let tried_count = failed_replicas.len() + 1;
            if has_tried_all || tried_count >= REPLICAS_TRIED_MAX {
                let is_closed_undeclared_port = is_undeclared_port && failure == ConnectResult::Refused;
                if !is_closed_undeclared_port {
                    self.observe(service, channel, failure);
                }
                return None;
            }
            failed_replicas.push(selected.replica());
        }
    }

    /// How long a connection to a replica on another node waits for the tunnel before it uses the mesh.
    fn tunnel_grace(&self, selected: &SelectedReplica, was_held: bool) -> Duration {
        let has_tunnel = selected.datagram_address().is_some();
        match self.ingress {
            Ingress::Name(_) if has_tunnel && was_held => HELD_CONNECTION_TUNNEL_GRACE,
            Ingress::Name(_) if has_tunnel => TUNNEL_GRACE,
            Ingress::Name(_) | Ingress::Port(..) => Duration::ZERO,
        }
    }

    /// Selects a replica, and the port that replaces its declared one.
    fn select(
        &self,
        target: &ForwardTarget,
        avoid: &[ReplicaId],
        channel: Channel,
    ) -> Option<(SelectedReplica, Option<u16>)> {
        let selected = match target.eligible {
            Eligible::Ready | Eligible::Running { .. } => self.services.choose_l4(&target.service, avoid, channel),
            Eligible::Only(replica) => self.services.choose_replica(&target.service, replica, channel),
        };
        if let Some(selected) = selected {
            return Some((selected, target.port));
        }

        let Eligible::Running { port, client } = target.eligible else { return None };
        let is_declared_port = target.port.is_none();
        // This is checked for each attempt, because a new replica may connect before the tables list it.
        let is_client_unready = client.is_some_and(|address| self.services.has_unready_replica_at(address));
        let needs_readiness = is_declared_port && !is_client_unready;
        let unready = self.services.choose_unready(&target.service, needs_readiness, channel)?;

        Some((unready, Some(port)))
    }

    /// Counts the result of a TCP connection. UDP is not counted, because its delivery is unknown.
    fn observe(&self, service: &ServiceName, channel: Channel, result: ConnectResult) {
        if channel == Channel::Stream {
            self.services.observe(match self.ingress {
                Ingress::Name(_) => Observation::ConnectionByName(service.clone(), result),
                Ingress::Port(..) => Observation::ConnectionByPort(service.clone(), result),
            });
        }
    }

    /// How long a caller may wait for a replica, from its arrival.
    fn hold_timeout(&self, service: &ServiceName, channel: Channel) -> Duration {
        match channel {
            Channel::Stream if self.forwarded.unassigned.len() > HELD_MAX => Duration::ZERO,
            Channel::Stream => self.services.hold_connection(service),
            Channel::Datagrams => self.services.hold(service),
        }
    }
}

/// An established connection to a replica.
enum ReplicaConnection {
    Local(TcpStream),
    Remote(ReplicaStream),
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    timeout(LOCAL_CONNECT_TIMEOUT, TcpStream::connect(address))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Copies a connection to a local replica. `header` is sent before any of the caller's data.
async fn copy_local(
    mut caller: TcpStream,
    mut replica: TcpStream,
    header: &[u8],
    limits: Option<ClientLimits>,
) -> io::Result<()> {
    set_socket_options(&caller);
    set_socket_options(&replica);
    replica.write_all(header).await?;

    let result = copy(&mut caller, &mut replica, limits).await;
    if result.is_err() {
        // One side has failed, and the other must see a reset instead of a clean close.
        reset(&caller);
        reset(&replica);
    }
    result.map(|_| ())
}

/// Copies a connection to a replica on another node. The copy runs on `runtime`, if the replica's stream has one,
/// because on another runtime each message would wake a second thread.
async fn copy_remote(
    caller: TcpStream,
    mut replica: Box<dyn Duplex>,
    header: Vec<u8>,
    limits: Option<ClientLimits>,
    runtime: Option<Handle>,
) -> io::Result<()> {
    set_socket_options(&caller);
    let stream = match &runtime {
        Some(runtime) => move_to(runtime, caller)?,
        None => caller,
    };

    let mut caller = ResetUnlessComplete { stream, is_complete: false };
    let copying = async move {
        replica.write_all(&header).await?;
        copy(&mut caller.stream, &mut replica, limits).await?;
        caller.complete();
        io::Result::Ok(())
    };
    match runtime {
        Some(runtime) => AbortOnDropHandle::new(runtime.spawn_boxed(copying)).await?,
        None => copying.await,
    }
}

/// Registers the stream with another runtime's I/O driver.
fn move_to(runtime: &Handle, stream: TcpStream) -> io::Result<TcpStream> {
    let stream = stream.into_std()?;
    let _entered = runtime.enter();
    TcpStream::from_std(stream)
}

/// Resets a caller whose task fails or is dropped with its runtime, so that a partial response does not appear
/// complete.
struct ResetUnlessComplete {
    stream: TcpStream,
    is_complete: bool,
}

impl ResetUnlessComplete {
    fn complete(&mut self) {
        self.is_complete = true;
    }
}

impl Drop for ResetUnlessComplete {
    fn drop(&mut self) {
        if !self.is_complete {
            reset(&self.stream);
        }
    }
}

/// Copies both directions until they are closed, within the caller's packet limit.
async fn copy<R: Duplex>(
    caller: &mut TcpStream,
    replica: &mut R,
    limits: Option<ClientLimits>,
) -> io::Result<(u64, u64)> {
    let Some(limits) = limits.filter(ClientLimits::has_packet_limit) else {
        return copy_bidirectional_with_sizes(caller, replica, BUFFER_BYTES, BUFFER_BYTES).await;
    };
    let segment_bytes = SockRef::from(&*caller).tcp_mss()? as usize;
    copy_bidirectional_with_sizes(&mut limits.throttle(caller, segment_bytes), replica, BUFFER_BYTES, BUFFER_BYTES)
        .await
}

/// Errors are ignored, because these options affect only performance.
fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
}

/// Makes the stream send a reset when it is dropped.
fn reset(stream: &TcpStream) {
    // On failure the peer sees a clean close, and still retries.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
