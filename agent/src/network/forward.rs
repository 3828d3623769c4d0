//! Forwards TCP and UDP from a listening socket to a ready replica, preferably a local one. The data plane selects the
//! replica from the same tables as for HTTP requests, and counts the connection as in flight. While another replica is
//! serving, a draining replica is stopped when its connections have closed or its drain timeout expires.
//!
//! A project reaches every port of its own services by name. Other clients reach only the declared port.
//!
//! If no replica is ready, a connection is held for a limited time and then reset. While the only replica is being
//! replaced, it is held until the successor is ready.
//!
//! While a canary with `auto_promote` runs, HTTP connections to the service's name are handed to the proxy instead.
//!
//! Connections by name [outlive this process](persistent), unless they go through the mesh, to a module or to the proxy.

mod by_name;
mod datagrams;
mod limit;
mod module;
mod persistent;
mod proxy_protocol;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use orca_dataplane::mesh::{Channel, Duplex};
use orca_dataplane::{ReplicaStream, SelectedReplica, Services};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::symptoms::{ConnectResult, Observation};
use orca_model::report::traffic::HandoverCounters;
use orca_model::route::{Exposed, Reach, Tables};
use orca_model::spec::{ExposedPort, Transport};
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

pub use self::limit::PortLimiter;
use self::limit::{ClientLimits, is_relayed};
pub use self::persistent::{ConnectionStore, DescriptorStore};
use self::persistent::{Destination, PersistentConnections, Reservation};
use crate::network::callers::Callers;
use crate::network::socket;
use crate::network::socket::{Datagrams, Share};

/// The same as the proxy's connect timeout for a replica.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);
/// The other node has to connect too.
const CONNECT_ELSEWHERE_MAX: Duration = Duration::from_secs(3);
/// A connection by name survives a restart only in the tunnel, so it waits for the SYN that TCP repeats after 1 s.
const TUNNEL_GRACE: Duration = Duration::from_millis(1300);
/// A connection that was held is not urgent, and also waits for the SYN after 3 s.
const TUNNEL_GRACE_HELD: Duration = Duration::from_millis(3300);
/// The number of replicas tried before a connection fails.
const REPLICAS_TRIED_MAX: usize = 3;
/// Connections that wait for a replica at the same time; each has an open file. More are reset.
const HELD_MAX: usize = 4096;
/// Between two attempts to reach a replica that is missing from its own node's tables.
const MISMATCH_PAUSE: Duration = Duration::from_millis(50);
/// Between two attempts to reach a replica that is starting. Thousands of connections may be waiting for it.
const STARTING_PAUSE: Duration = Duration::from_millis(200);
/// For each direction of a connection.
const BUFFER: usize = 32 << 10;
/// Detects a peer that has disappeared without closing within a few minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The delay after a listener error, such as running out of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);

/// Determines the allowed clients and the target service of a listener.
#[derive(Debug, Clone)]
pub enum Ingress {
    /// The virtual addresses of services, for clients that are allowed to use them by name. The destination identifies
    /// the service.
    Name(Arc<Callers>),
    /// A port of this node that exposes a service to clients.
    Port(ExposedPort, Arc<PortLimiter>),
}

/// Tracks forwarded connections other than proxy requests, so that a handover can wait for them.
#[derive(Debug, Clone, Default)]
pub struct ForwardedConnections {
    connections: TaskTracker,
    /// Listeners, and connections that have no replica yet.
    choosing: TaskTracker,
    /// Whether the remaining connections are no longer awaited.
    is_over: Arc<AtomicBool>,
    /// Without it, every connection ends with this process.
    persistent: Option<PersistentConnections>,
}

/// The forwarder of one listening socket. It reads the tables for each client, because they can change at any time.
#[derive(Debug, Clone)]
pub struct Forwarder {
    pub door: Ingress,
    pub services: Services,
    pub tables: watch::Receiver<Arc<Tables>>,
    pub forwarded: ForwardedConnections,
    /// The number of connections and UDP flows that were assigned a replica.
    pub count: Arc<AtomicU64>,
}

/// A listener that accepts its pending connections when dropped. Another process may serve the port, but cannot accept
/// those.
struct Listening<'a> {
    listener: Option<TcpListener>,
    forward: &'a Forwarder,
}

/// The destination of a client's connection.
#[derive(Debug)]
struct ForwardTarget {
    service: ServiceName,
    /// The replica port; defaults to the port in each replica's address.
    port: Option<u16>,
    eligible: Eligible,
    /// Whether the port had `proxy_protocol` when the caller arrived.
    is_announced: bool,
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
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Adds the unfinished connections to the counters sent to a successor.
    pub fn add_to(&self, legacy: &mut HandoverCounters) {
        legacy.is_choosing |= !self.choosing.is_empty();
        legacy.is_final &= self.is_over.load(Ordering::Relaxed);
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        // Without a runtime, the process is exiting.
        let (Some(listener), Ok(_runtime)) = (self.listener.take(), Handle::try_current()) else { return };
        let Ok(listener) = listener.into_std() else { return };
        while let Ok((caller, from)) = listener.accept() {
            if caller.set_nonblocking(true).is_ok()
                && let Ok(caller) = TcpStream::from_std(caller)
            {
                self.forward.take_connection(caller, from);
            }
        }
    }
}

impl Forwarder {
    /// Listens at one address for connections and datagrams until the result is dropped.
    pub fn listen(&self, address: SocketAddr) -> io::Result<JoinSet<()>> {
        // Orca's proxy may listen on this port on all addresses. A listener on a specific address takes precedence.
        let (connections, datagrams) = socket::both(address, Share::WithOwn)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().connections(connections));
        tasks.spawn(self.clone().datagrams(Datagrams::new(datagrams)?));
        Ok(tasks)
    }

    /// Accepts connections for as long as it is polled. Accepted connections continue afterwards.
    pub async fn connections(self, listener: TcpListener) {
        let _choosing = self.forwarded.choosing.token();
        let listening = Listening { listener: Some(listener), forward: &self };
        let Some(listener) = &listening.listener else { return };
        loop {
            match listener.accept().await {
                Ok((caller, from)) => self.take_connection(caller, from),
                Err(error) => {
                    debug!(door = ?self.door, %error, "a connection could not be accepted");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    fn take_connection(&self, caller: TcpStream, from: SocketAddr) {
        let choosing = self.forwarded.choosing.token();
        self.forwarded.connections.spawn(self.clone().forward(caller, from, choosing));
    }

    async fn forward(self, caller: TcpStream, from: SocketAddr, choosing: TaskTrackerToken) {
        let Ok(to) = caller.local_addr() else { return reset(&caller) };
        let Some(led) = self.admit(from, to).await else {
            debug!(door = ?self.door, %from, "refused a connection: the client is not allowed to use this port");
            return reset(&caller);
        };
        let limits = self.client_limits(from);
        if limits.as_ref().is_some_and(|limits| !limits.admits_connection()) {
            return reset(&caller);
        }
        let is_declared_port = matches!(self.door, Ingress::Name(_)) && led.port.is_none();
        if is_declared_port && self.services.measure(&led.service, &caller).await {
            self.count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let is_held = self.tables.borrow().services.get(&led.service).is_none_or(|found| found.backends.is_empty());
        let Some(way) = self.reach(&led, Channel::Stream).await else { return reset(&caller) };
        self.observe(&led.service, Channel::Stream, ConnectResult::Connected);
        // The connection now counts as in flight at its replica.
        drop(choosing);
        self.count.fetch_add(1, Ordering::Relaxed);
        let header = match self.is_announced(&led, &way) {
            true => proxy_protocol::header(from, to),
            false => Vec::new(),
        };
        let ended = match way {
            NextHop::Connected(replica, passage) => match self.reserve(&caller, &replica) {
                Some(reserved) => reserved.carry(caller, replica, Destination::Local(passage.replica()), is_held),
                None => carry(caller, replica, &header, limits).await,
            },
            NextHop::Tunnel(replica, passage) => match self.reserve(&caller, &replica) {
                Some(reserved) => reserved.carry(caller, replica, Destination::Tunnel(passage.replica()), is_held),
                None => {
                    let Ok(replica) = self.services.tunnel_stream(replica) else { return reset(&caller) };
                    carry_elsewhere(caller, replica, header, limits, None).await
                }
            },
            NextHop::There(replica, passage) => {
                carry_elsewhere(caller, replica, header, limits, passage.mesh_runtime()).await
            }
            NextHop::Module => module::serve(caller, led.service.clone(), self.services).await,
            // An unconnected next hop is used only for datagrams.
            NextHop::Here(..) => return reset(&caller),
        };
        if let Err(error) = ended {
            debug!(service = %led.service, %from, %error, "a connection was interrupted");
        }
    }

    /// Prepares a connection by name to outlive this process. Such a connection has no rate limit and no PROXY header.
    fn reserve(&self, caller: &TcpStream, replica: &TcpStream) -> Option<Reservation> {
        let Ingress::Name(_) = &self.door else { return None };
        let reserved = self.forwarded.persistent.as_ref()?.reserve()?;
        prepare(caller);
        prepare(replica);
        Some(reserved)
    }
}

/// The path to a replica. The connection counts as in flight until this is dropped.
enum NextHop {
    /// The address at which the replica receives datagrams, on this node or through the tunnel.
    Here(SocketAddr, SelectedReplica),
    Connected(TcpStream, SelectedReplica),
    Tunnel(TcpStream, SelectedReplica),
    There(Box<dyn Duplex>, SelectedReplica),
    Module,
}

impl Forwarder {
    /// The target for this caller; `None` if the caller is not allowed.
    async fn admit(&self, from: SocketAddr, to: SocketAddr) -> Option<ForwardTarget> {
        let tables = Arc::clone(&self.tables.borrow());
        match &self.door {
            Ingress::Name(callers) => self.admit_by_name(callers, &tables, from, to).await,
            Ingress::Port(port, _) => {
                let Exposed { service, exposure, closed_on: _ } = tables.exposed.get(port)?;
                // Replicas of an earlier revision may use a different port.
                let known_by = tables.services.get(service).and_then(|upstream| upstream.endpoint.port);
                let led = || ForwardTarget {
                    service: service.clone(),
                    port: Some(exposure.to.get()).filter(|to| Some(*to) != known_by),
                    eligible: Eligible::Ready,
                    is_announced: exposure.proxy_protocol,
                    is_relayed: is_relayed(&tables, from),
                };
                let is_allowed = exposure.admits(from.ip());
                if !is_allowed && port.transport == Transport::Tcp {
                    self.observe(service, Channel::Stream, ConnectResult::AddressDenied);
                }
                is_allowed.then(led)
            }
        }
    }

    /// The rate limits of a client of an exposed port, if it has any.
    fn client_limits(&self, from: SocketAddr) -> Option<ClientLimits> {
        let Ingress::Port(port, limiter) = &self.door else { return None };
        limiter.of(&self.tables.borrow(), *port, from)
    }

    /// The ready replicas of a service on other nodes.
    fn remote_replicas(&self, service: &ServiceName) -> Vec<ReplicaId> {
        let tables = Arc::clone(&self.tables.borrow());
        let backends = tables.services.get(service).into_iter().flat_map(|upstream| &upstream.backends);
        backends.filter(|backend| matches!(backend.reach, Reach::Via(_))).map(|backend| backend.replica).collect()
    }

    /// Whether the chosen replica expects a PROXY header. During a rollout, that depends on its revision.
    fn is_announced(&self, led: &ForwardTarget, way: &NextHop) -> bool {
        let Ingress::Port(port, _) = &self.door else { return false };
        let (NextHop::Connected(_, passage) | NextHop::Tunnel(_, passage) | NextHop::There(_, passage)) = way else {
            return false;
        };
        self.tables.borrow().expects_proxy_header(*port, passage.revision()).unwrap_or(led.is_announced)
    }

    /// Selects a replica and returns the next hop to it; `None` if none is ready within the hold time.
    async fn reach(&self, led: &ForwardTarget, channel: Channel) -> Option<NextHop> {
        let ForwardTarget { service, port, .. } = led;
        let is_undeclared = matches!(self.door, Ingress::Name(_)) && port.is_some();
        let began = Instant::now();
        let mut refused = Vec::new();
        let mut was_held = false;
        loop {
            // Subscribe before reading the tables, so that no later change is missed.
            let changed = self.services.changed();
            let until = began + self.hold(service, channel);
            let avoid = match led.is_relayed && refused.is_empty() {
                true => self.remote_replicas(service),
                false => refused.clone(),
            };
            let Some((passage, port)) = self.select(led, &avoid, channel) else {
                if timeout_at(until, changed).await.is_err() {
                    self.observe(service, channel, ConnectResult::NoReplica);
                    return None;
                }
                refused.clear();
                was_held = true;
                continue;
            };
            let at_port = |address: SocketAddr| SocketAddr::new(address.ip(), port.unwrap_or(address.port()));
            let address = match channel {
                Channel::Stream => passage.address(),
                Channel::Datagrams => passage.datagram_address(),
            };
            let connected = match (address.map(at_port), channel) {
                (None, Channel::Stream) if passage.is_module() && !is_undeclared => return Some(NextHop::Module),
                // Modules serve only HTTP, on one port, and receive no datagrams.
                (None, _) if passage.is_module() => return None,
                (Some(address), Channel::Datagrams) => return Some(NextHop::Here(address, passage)),
                (Some(address), Channel::Stream) => connect(address).await.map(Connected::Here),
                (None, _) => {
                    let grace = match (&self.door, passage.datagram_address()) {
                        (Ingress::Name(_), Some(_)) if was_held => TUNNEL_GRACE_HELD,
                        (Ingress::Name(_), Some(_)) => TUNNEL_GRACE,
                        (Ingress::Name(_), None) | (Ingress::Port(..), _) => Duration::ZERO,
                    };
                    let connecting = timeout(CONNECT_ELSEWHERE_MAX + grace, passage.open(channel, port, grace)).await;
                    connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(Connected::There)
                }
            };
            // The replica has been removed meanwhile, and another container may have its address.
            if !passage.still_leads_there() {
                continue;
            }
            let failure = match connected {
                Ok(Connected::Here(stream)) => return Some(NextHop::Connected(stream, passage)),
                Ok(Connected::There(ReplicaStream::Tunnel(socket))) => return Some(NextHop::Tunnel(socket, passage)),
                Ok(Connected::There(ReplicaStream::Other(stream))) => return Some(NextHop::There(stream, passage)),
                // The replica is not listening yet, so the connection is held as if there were none.
                Err(_) if passage.is_fallback() => {
                    drop(passage);
                    if Instant::now() >= until {
                        self.observe(service, channel, ConnectResult::NoReplica);
                        return None;
                    }

                    was_held = true;
                    tokio::time::sleep(STARTING_PAUSE).await;
                    continue;
                }
                // Nodes apply tables at different moments: the replica's node has removed it already, or not added it yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound && Instant::now() < until => {
                    if refused.contains(&passage.replica()) {
                        drop(passage);
                        refused.clear();
                        tokio::time::sleep(MISMATCH_PAUSE).await;
                    } else {
                        refused.push(passage.replica());
                    }
                    continue;
                }
                Err(error) => {
                    debug!(%service, replica = %passage.replica(), %error, "cannot connect to a replica");
                    // A client may try any port, and a closed one does not indicate a faulty replica.
                    if !is_undeclared {
                        passage.refused(&error);
                    }
                    match error.kind() {
                        io::ErrorKind::ConnectionRefused => ConnectResult::Refused,
                        io::ErrorKind::TimedOut => ConnectResult::TimedOut,
                        _ => ConnectResult::Failed,
                    }
                }
            };
            // A replica is selected again only if there is no other.
            if refused.contains(&passage.replica()) || refused.len() + 1 >= REPLICAS_TRIED_MAX {
                if !is_undeclared || failure != ConnectResult::Refused {
                    self.observe(service, channel, failure);
                }
                return None;
            }
            refused.push(passage.replica());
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

        let Eligible::Running { port } = target.eligible else { return None };
        let unready = self.services.choose_unready(&target.service, target.port.is_none(), channel)?;

        Some((unready, Some(port)))
    }

    /// Counts the result of a TCP connection. UDP is not counted, because its delivery is unknown.
    fn observe(&self, service: &ServiceName, channel: Channel, result: ConnectResult) {
        if channel == Channel::Stream {
            self.services.observe(match self.door {
                Ingress::Name(_) => Observation::ConnectionByName(service.clone(), result),
                Ingress::Port(..) => Observation::ConnectionByPort(service.clone(), result),
            });
        }
    }

    /// How long a caller may wait for a replica, from its arrival.
    fn hold(&self, service: &ServiceName, channel: Channel) -> Duration {
        match channel {
            Channel::Stream if self.forwarded.choosing.len() > HELD_MAX => Duration::ZERO,
            Channel::Stream => self.services.hold_connection(service),
            Channel::Datagrams => self.services.hold(service),
        }
    }
}

enum Connected {
    Here(TcpStream),
    There(ReplicaStream),
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    timeout(CONNECT_TIME_MAX, TcpStream::connect(address)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends `first` before any of the caller's data.
async fn carry(
    mut caller: TcpStream,
    mut replica: TcpStream,
    first: &[u8],
    limits: Option<ClientLimits>,
) -> io::Result<()> {
    prepare(&caller);
    prepare(&replica);
    replica.write_all(first).await?;
    let ended = copy(&mut caller, &mut replica, limits).await;
    if ended.is_err() {
        // One side has failed, and the other must see a reset instead of a clean close.
        reset(&caller);
        reset(&replica);
    }
    ended.map(|_| ())
}

/// Copies on `runtime`, if the replica's stream has one. On another, each message would wake a second thread.
async fn carry_elsewhere(
    caller: TcpStream,
    mut replica: Box<dyn Duplex>,
    first: Vec<u8>,
    limits: Option<ClientLimits>,
    runtime: Option<Handle>,
) -> io::Result<()> {
    prepare(&caller);
    let stream = match &runtime {
        Some(runtime) => move_to(runtime, caller)?,
        None => caller,
    };
    let mut caller = ResetUnlessComplete { stream, is_complete: false };
    let copying = async move {
        replica.write_all(&first).await?;
        copy(&mut caller.stream, &mut replica, limits).await?;
        caller.complete();
        io::Result::Ok(())
    };
    match runtime {
        Some(runtime) => AbortOnDropHandle::new(runtime.spawn(copying)).await?,
        None => copying.await,
    }
}

/// Registers the stream with another runtime's I/O driver.
fn move_to(runtime: &Handle, stream: TcpStream) -> io::Result<TcpStream> {
    let stream = stream.into_std()?;
    let _entered = runtime.enter();
    TcpStream::from_std(stream)
}

/// Resets a caller whose task fails or is dropped with its runtime, so that a partial response does not appear complete.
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
        return copy_bidirectional_with_sizes(caller, replica, BUFFER, BUFFER).await;
    };
    let segment_bytes = SockRef::from(&*caller).tcp_mss()? as usize;
    copy_bidirectional_with_sizes(&mut limits.throttle(caller, segment_bytes), replica, BUFFER, BUFFER).await
}

/// Failing to set these options affects only performance.
fn prepare(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
}

/// Makes the stream send a reset when it is dropped.
fn reset(stream: &TcpStream) {
    // On failure the peer sees a clean close, and still retries.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
