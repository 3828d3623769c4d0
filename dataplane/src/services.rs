//! Replica selection for traffic that does not pass through a proxy worker: requests from modules, calls by service
//! name and forwarded ports. It uses the same balancing as client requests and counts as in flight, so a drain waits
//! for it.
//!
//! The node's routing [`Tables`] are converted to one private [`Table`]. Callers run on any thread, so they share it
//! behind a lock, whereas each proxy worker has its own. The lock is held for one selection.
//!
//! This module uses these terms:
//!
//! - A *module* is a WebAssembly replica. One on this node is called directly, without a connection.
//! - A replica on another node is reached through the *tunnel*, which the kernel routes over WireGuard or VXLAN, or
//!   through the *mesh*, which relays connections through the Orca processes of both nodes.
//! - A *backend* is a replica's entry in the table, with its location and revision. Its [`Replica`] holds the state
//!   that outlives a table, such as its health.
//! - A *drain* waits until a replica has no traffic in flight, before the replica is stopped.
//! - A request or a connection is *held* while it waits for a replica to become available.
//! - A service is *measured* while a canary with `auto_promote` runs. Calls between services then count toward the
//!   decision to promote the canary, as the requests of clients do.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use http::StatusCode;
use ipnet::Ipv4Net;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::requests::{RequestSample, SampleSource, SampledRequests};
use orca_model::route::{self, Tables};
use orca_model::spec::Protocol;
use orca_model::time::Timestamp;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::sync::mpsc::WeakUnboundedSender;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::drain::{Activity, ActivityGuard, Stage};
use crate::mesh::{Channel, Duplex, MeshConnector, NoMesh, RESTART_WAIT_MAX, RESTARTING};
use crate::proxy::protocol::body::Body;
use crate::proxy::routing::backend::{BackendEntry, ReplicaHandle, is_replica_failure};
use crate::proxy::routing::balance::{Health, Locality, choose};
use crate::proxy::server::accept::WorkerCommand;
use crate::proxy::telemetry::demand::{DemandCounter, DemandGuard};
use crate::proxy::telemetry::metrics::{
    CounterSet, FinishedRequest, InFlightGuard, MetricsRegistry, ReplicaTraffic, TrafficKind,
};
use crate::proxy::telemetry::trace::{RequestEnd, RequestTrace};
use crate::proxy::upstream::routed::RoutedReplicas;
use crate::proxy::upstream::target::Target;
use crate::proxy::upstream::wasm::{CallResult, Modules, NoModules, WhenBusy};
use crate::symptoms::{Observation, Observations};

mod hold;
mod measure;
mod module;
mod unready;

pub use self::hold::HoldTimer;

/// How long a TCP connection waits for the successor of a replica that is being replaced. The service's `hold_secs`
/// would often be too short: a database may need its whole grace period to stop, and its successor may then have to
/// recover. The client's own timeout still applies.
const CONNECTION_HOLD_MAX: Duration = Duration::from_secs(60);
/// The interval between two attempts to reach a node that restarts.
const RESTART_POLL: Duration = Duration::from_millis(50);

/// A handle that is cheap to clone. It does not keep the proxy or the modules alive, so code that they call may hold
/// it.
#[derive(Debug, Clone)]
pub struct Services(Arc<Shared>);

/// The replica selected for a request. The request counts as in flight until this is dropped.
#[derive(Debug)]
pub struct SelectedReplica {
    replica: Arc<Replica>,
    target: Target,
    revision: Revision,
    selection: Selection,
    selected_at: Instant,
    /// The request's counters, while a canary is measured.
    measured: Option<Arc<CounterSet>>,
    services: Arc<Shared>,
    /// Counts the traffic for the drain of the replica.
    _in_flight: InFlightGuard,
    /// Counts it as [unfinished work](Services::activity) of this process.
    _active: ActivityGuard,
}

/// See [`Services::begin_background_work`].
#[derive(Debug)]
pub struct BackgroundWork {
    _in_flight: InFlightGuard,
    _active: ActivityGuard,
    _token: TaskTrackerToken,
}

/// A new connection to a replica.
pub enum ReplicaStream {
    /// A plain socket through the tunnel. Nothing detects the loss of the other node until the socket is
    /// [verified](Services::verify_tunnel_socket) or [converted](Services::tunnel_stream).
    Tunnel(TcpStream),
    Other(Box<dyn Duplex>),
}

struct Shared {
    table: RwLock<Table>,
    /// Notified when the table changes.
    changed: Notify,
    registry: MetricsRegistry,
    /// Observations since they were last collected.
    observations: Mutex<Observations>,
    /// The HTTP requests that did not pass through the proxy, since they were last collected.
    samples: Mutex<SortedMap<ReplicaId, (SampleSource, RequestSample)>>,
    /// How long a request may wait for a replica if the tables specify no limit.
    hold_time_max: Duration,
    started_at: Instant,
    /// Weak, because the modules hold a reference to this state.
    modules: Weak<dyn Modules>,
    /// Weak, because the connector holds a reference to this state.
    mesh: Weak<dyn MeshConnector>,
    /// Detects that the node at the other end of a connection through the tunnel is lost.
    routed: RoutedReplicas,
    background_work: TaskTracker,
    /// The proxy's workers. The senders are weak, because a worker stops when the last strong one is dropped.
    workers: Vec<WeakUnboundedSender<WorkerCommand>>,
}

/// How a replica on this node is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalTarget {
    Address(SocketAddr),
    /// A module, which is [served](Services::serve).
    Module,
}

/// The traffic that a replica is chosen for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Request,
    /// A request that goes to a replica on this node if there is one.
    LocalRequest,
    /// A TCP connection or a UDP flow.
    L4(Channel),
}

/// Why a replica was selected, which determines how long the selection is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// It is ready. The selection is valid while it stays ready.
    Ready,
    /// Its service has no ready replica. The selection ends when only other replicas are ready.
    Fallback,
    /// The client addressed this replica. The selection is valid whether it is ready or not.
    Addressed,
}

#[derive(Debug, Default)]
struct Table {
    services: HashMap<ServiceName, Service>,
    replicas: HashMap<ReplicaId, Arc<Replica>>,
    /// The ready replicas on this node.
    local: HashMap<ReplicaId, LocalTarget>,
    /// The replicas on this node that run but are not ready.
    local_unready: HashMap<ReplicaId, LocalTarget>,
    /// The service for which each alias stands.
    aliases: SortedMap<ServiceName, ServiceName>,
    /// The virtual addresses of services, and the container addresses that this node reaches through the tunnel.
    container_blocks: Vec<Ipv4Net>,
}

#[derive(Debug)]
struct Service {
    /// The ready replicas.
    backends: Vec<Backend>,
    unready: Vec<Backend>,
    /// How long a request may wait for a replica if none is available but one is expected soon.
    hold: Option<Duration>,
    /// Whether a replica is being replaced by stopping it before its successor starts. It is false if the service's
    /// `hold_secs` is 0, because nothing may then wait for the successor.
    stops_before_successor: bool,
    /// Whether other projects may use the service too.
    internal: bool,
    /// Present while a canary is measured. Nothing is counted through it: the reference tells the registry that the
    /// service still exists. Otherwise the registry would merge the counts of all revisions once no replica is ready.
    measured: Option<Arc<CounterSet>>,
    /// Present if the service can sleep.
    demand: Option<Arc<DemandCounter>>,
}

/// A backend whose `data` holds the counters of its revision while a canary is measured.
type Backend = BackendEntry<Arc<Replica>, Option<Arc<CounterSet>>>;

#[derive(Debug)]
struct Replica {
    id: ReplicaId,
    service: ServiceName,
    health: Mutex<Health>,
    replica_traffic: Arc<ReplicaTraffic>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").field("table", &self.table).finish_non_exhaustive()
    }
}

impl fmt::Debug for ReplicaStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplicaStream::Tunnel(socket) => f.debug_tuple("Tunnel").field(socket).finish(),
            ReplicaStream::Other(_) => f.debug_tuple("Other").finish_non_exhaustive(),
        }
    }
}

/// A table without services.
impl Default for Services {
    fn default() -> Services {
        let modules = Weak::<NoModules>::new();
        let mesh = Weak::<NoMesh>::new();
        Services::new(modules, mesh, RoutedReplicas::default(), Vec::new(), MetricsRegistry::default(), Duration::ZERO)
    }
}

impl Services {
    pub(crate) fn new(
        modules: Weak<dyn Modules>,
        mesh: Weak<dyn MeshConnector>,
        routed: RoutedReplicas,
        workers: Vec<WeakUnboundedSender<WorkerCommand>>,
        registry: MetricsRegistry,
        hold_time_max: Duration,
    ) -> Services {
        Services(Arc::new(Shared {
            table: RwLock::default(),
            changed: Notify::default(),
            registry,
            observations: Mutex::default(),
            samples: Mutex::default(),
            hold_time_max,
            started_at: Instant::now(),
            modules,
            mesh,
            routed,
            background_work: TaskTracker::new(),
            workers,
        }))
    }

    /// Serves the requests for a module that come over a connection from another node, by HTTP/1.1.
    pub async fn serve(&self, replica: ReplicaId, stream: impl Duplex + 'static) -> Result<(), hyper::Error> {
        module::serve(self.clone(), replica, stream).await
    }

    /// Passes a caller's connection to a proxy worker, which counts its requests, if the called service is measured and
    /// the caller speaks the same version of HTTP as a replica. Returns whether the proxy serves the connection now; if
    /// not, nothing has been read from it.
    pub async fn measure(&self, service: &ServiceName, caller: &TcpStream) -> bool {
        if !self.is_measured(service, None) {
            return false;
        }

        let Some(protocol) = measure::protocol(caller).await else { return false };

        // Any worker can serve the connection. There are none in `Services::default`.
        let workers = &self.0.workers;
        let random_index = usize::from(rand::random::<u16>()) % workers.len().max(1);
        let Some(worker) = workers.get(random_index) else { return false };

        // The first check could not include the protocol, which is known only after the caller's first bytes.
        if !self.is_measured(service, Some(protocol)) {
            return false;
        }
        measure::hand_over(worker, caller, service).await.is_some()
    }

    /// Whether a service is measured and has a ready replica, of this protocol if one is given.
    fn is_measured(&self, service: &ServiceName, protocol: Option<Protocol>) -> bool {
        let table = self.0.table.read();
        let Some(service) = table.services.get(service) else { return false };

        service.measured.is_some()
            && service.backends.iter().any(|backend| protocol.is_none_or(|protocol| backend.protocol == protocol))
    }

    /// The unfinished work that bypasses the proxy's workers. This process waits for it before it exits.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.0.registry.activity
    }

    /// The service that a replica belongs to.
    fn service_of(&self, replica: ReplicaId) -> Option<ServiceName> {
        let table = self.0.table.read();
        let (name, _) = table
            .services
            .iter()
            .find(|(_, service)| service.backends.iter().any(|backend| backend.replica.id == replica))?;
        Some(name.clone())
    }

    /// Resolves a service name or alias for a caller in `project`. The service need not have replicas. Returns `None`
    /// if it does not exist, or if the caller may not use it, which is counted as a denied call.
    pub fn resolve(&self, name: &ServiceName, project: &Label) -> Option<ServiceName> {
        let table = self.0.table.read();
        // An alias is valid only within its project.
        let is_own_project = name.project == *project;
        let service = if is_own_project { table.aliases.get(name).unwrap_or(name) } else { name };

        let is_open_to_other_projects = table.services.get(service)?.internal;
        let is_allowed = is_open_to_other_projects || service.project == *project;
        if !is_allowed {
            self.observe(Observation::Denied { caller: project.clone(), target: service.clone() });
            return None;
        }
        Some(service.clone())
    }

    /// Whether an address belongs to a container or a service of any project, all of which this process can reach.
    pub fn is_container_address(&self, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address.to_canonical() else { return false };
        let table = self.0.table.read();
        // A container in the host's network has a loopback address, which is not its own and does not count.
        let is_local_replica = |target: &LocalTarget| match target {
            LocalTarget::Address(local) => local.ip() == address && !address.is_loopback(),
            LocalTarget::Module => false,
        };

        table.container_blocks.iter().any(|block| block.contains(&address))
            || table.local.values().chain(table.local_unready.values()).any(is_local_replica)
    }

    /// Counts an event for the node's report.
    pub fn observe(&self, observation: Observation) {
        self.0.observations.lock().add(observation, 1);
    }

    pub(crate) fn take_observations(&self) -> Observations {
        std::mem::take(&mut *self.0.observations.lock())
    }

    /// Takes the sampled requests, and frees the samples that have none. `sample_now` is the current time on the clock
    /// of the samples, and `now` is the same moment on the clock that the results use.
    pub(crate) fn take_samples(&self, sample_now: Timestamp, now: Timestamp) -> Vec<(SampleSource, SampledRequests)> {
        let mut taken = Vec::new();
        self.0.samples.lock().retain(|_, (source, sample)| {
            let Some(requests) = sample.take(sample_now, now) else { return false };
            taken.push((source.clone(), requests));
            true
        });
        taken
    }

    /// Selects the replica for the next request. A replica in `avoid` is selected only if there is no other. `None` if
    /// none is ready.
    pub fn choose(&self, service: &ServiceName, avoid: &[ReplicaId]) -> Option<SelectedReplica> {
        self.choose_for(Purpose::Request, service, avoid)
    }

    /// Selects a replica for a caller that can only [call](SelectedReplica::call) a module. A remote replica is
    /// returned only if this node has none.
    pub fn choose_local(&self, service: &ServiceName, avoid: &[ReplicaId]) -> Option<SelectedReplica> {
        self.choose_for(Purpose::LocalRequest, service, avoid)
    }

    /// Selects a replica for a TCP connection or a UDP flow. Replicas on this node are preferred.
    pub fn choose_l4(&self, service: &ServiceName, avoid: &[ReplicaId], channel: Channel) -> Option<SelectedReplica> {
        self.choose_for(Purpose::L4(channel), service, avoid)
    }

    fn choose_for(&self, purpose: Purpose, service: &ServiceName, avoid: &[ReplicaId]) -> Option<SelectedReplica> {
        let table = self.0.table.read();
        let mut backends: Vec<&Backend> = table.services.get(service)?.backends.iter().collect();
        // A replica without a declared port cannot receive HTTP requests.
        if !matches!(purpose, Purpose::L4(_)) {
            backends.retain(|backend| !backend.target.is_portless());
        }
        let is_local = |backend: &&Backend| backend.target.node().is_none();
        if purpose == Purpose::LocalRequest && backends.iter().any(is_local) {
            backends.retain(is_local);
        }

        self.select(&backends, purpose, avoid, Selection::Ready)
    }

    /// Chooses one of `backends`, and counts the traffic as in flight. The caller must hold the lock of the table.
    fn select(
        &self,
        backends: &[&Backend],
        purpose: Purpose,
        avoid: &[ReplicaId],
        selection: Selection,
    ) -> Option<SelectedReplica> {
        let selected_at = Instant::now();
        // The health of a replica keeps time in milliseconds since `started_at`.
        let now = u64::try_from(selected_at.duration_since(self.0.started_at).as_millis()).unwrap_or(u64::MAX);
        let (locality, traffic_kind) = match purpose {
            Purpose::Request | Purpose::LocalRequest => (Locality::BreaksTie, TrafficKind::Request),
            Purpose::L4(Channel::Stream) => (Locality::Preferred, TrafficKind::Connection),
            Purpose::L4(Channel::Datagrams) => (Locality::Preferred, TrafficKind::Flow),
        };

        let candidate =
            |index: usize| backends[index].candidate(traffic_kind, backends[index].is_available(now, avoid));
        let chosen = choose(backends.len(), candidate, locality, rand::random())?;

        let Backend { replica, target, revision, data: counter_set, .. } = backends[chosen];
        let measured = counter_set.clone();
        // The caller still holds the lock of the table, so `apply` cannot remove the replica before this is counted.
        // Otherwise a drain could find nothing in flight, and stop a replica that was just selected.
        let in_flight = replica.replica_traffic.begin_in_flight(traffic_kind);
        let replica = Arc::clone(replica);
        let services = Arc::clone(&self.0);
        let active = self.activity().begin(Stage::Connection);

        Some(SelectedReplica {
            replica,
            target: *target,
            revision: *revision,
            selection,
            selected_at,
            measured,
            services,
            _in_flight: in_flight,
            _active: active,
        })
    }

    /// Turns a socket through the tunnel into a stream that fails soon after the replica's node is lost.
    pub fn tunnel_stream(&self, socket: TcpStream) -> io::Result<Box<dyn Duplex>> {
        self.0.routed.stream(socket)
    }

    /// Aborts a socket through the tunnel soon after the replica's node is lost, for as long as this is polled.
    pub async fn verify_tunnel_socket(&self, socket: &TcpStream) {
        if let Err(error) = self.0.routed.verify(socket).await {
            tracing::debug!(%error, "cannot verify a connection to a replica");
        }
    }

    /// Counts a TCP connection that the kernel carries to a replica, until the result is dropped.
    pub fn begin_in_flight(&self, replica: ReplicaId) -> InFlightGuard {
        self.0.registry.replica_traffic(replica).begin_in_flight(TrafficKind::Connection)
    }

    /// Delays the drain of a replica until the result is dropped, although no traffic is in flight. The delay counts as
    /// a UDP flow. If it counted as a TCP connection, the rollout's summary would report an aborted connection.
    pub fn delay_drain(&self, replica: ReplicaId) -> InFlightGuard {
        self.0.registry.replica_traffic(replica).begin_in_flight(TrafficKind::Flow)
    }

    /// Counts the work that a module continues after its request, until the result is dropped. The drain of its replica
    /// and the exit of this process wait for it as for a request.
    pub fn begin_background_work(&self, replica: ReplicaId) -> BackgroundWork {
        BackgroundWork {
            _in_flight: self.0.registry.replica_traffic(replica).begin_in_flight(TrafficKind::Request),
            _active: self.activity().begin(Stage::Request),
            _token: self.0.background_work.token(),
        }
    }

    pub fn has_background_work(&self) -> bool {
        !self.0.background_work.is_empty()
    }

    /// Counts a module instance that was terminated before it finished.
    pub fn record_termination(&self, service: &ServiceName, revision: Revision) {
        self.0.registry.revision(service, revision).record_termination();
    }

    /// Wakes a service if it sleeps, and keeps it awake until the result is dropped.
    pub fn begin_demand(&self, service: &ServiceName) -> Option<DemandGuard> {
        let table = self.0.table.read();
        let service = table.services.get(service)?;
        Some(service.demand.as_ref()?.begin(!service.backends.is_empty()))
    }

    /// Like [`begin_demand`](Services::begin_demand), for the service of a replica.
    pub fn begin_replica_demand(&self, replica: ReplicaId) -> Option<DemandGuard> {
        let service = self.0.table.read().replicas.get(&replica)?.service.clone();
        self.begin_demand(&service)
    }

    /// How long a request may wait for a replica of this service, measured from its start. Client requests have the
    /// same limit.
    pub fn hold(&self, service: &ServiceName) -> Duration {
        let table = self.0.table.read();
        table.services.get(service).and_then(|service| service.hold).unwrap_or_default()
    }

    /// The hold time for a TCP connection, which waits longer while the service's replica is being replaced.
    pub fn hold_connection(&self, service: &ServiceName) -> Duration {
        let table = self.0.table.read();
        let Some(Service { hold: Some(hold), stops_before_successor, .. }) = table.services.get(service) else {
            return Duration::ZERO;
        };
        if *stops_before_successor { CONNECTION_HOLD_MAX.max(*hold) } else { *hold }
    }

    /// Completes at the first table change after this call.
    pub fn changed(&self) -> Notified<'_> {
        self.0.changed.notified()
    }

    /// Switches to these tables. When this returns, earlier tables are no longer used.
    pub(crate) fn apply(&self, tables: &Tables) {
        let Shared { table, changed, registry, hold_time_max, routed, .. } = &*self.0;
        routed.apply(tables);
        let new = Table::new(tables, &table.read(), registry, *hold_time_max);
        *table.write() = new;

        changed.notify_waiters();
        registry.prune();
    }

    pub(crate) fn registry(&self) -> &MetricsRegistry {
        &self.0.registry
    }
}

impl Table {
    /// Builds the table for `tables`. Ready replicas keep their health from the `previous` table.
    fn new(tables: &Tables, previous: &Table, registry: &MetricsRegistry, hold_time_max: Duration) -> Table {
        let mut table = Table {
            services: HashMap::with_capacity(tables.services.len()),
            replicas: HashMap::with_capacity(previous.replicas.len()),
            local: HashMap::with_capacity(previous.local.len()),
            local_unready: HashMap::new(),
            aliases: tables.aliases.clone(),
            container_blocks: container_blocks(tables),
        };

        for (name, upstream) in &tables.services {
            // `upstream.replicas()` yields the ready replicas, `upstream.backends`, and then the unready ones.
            let ready_count = upstream.backends.len();
            let mut backends = Vec::with_capacity(ready_count);
            for (index, backend) in upstream.replicas().enumerate() {
                let is_ready = index < ready_count;
                table.add_if_local(backend, is_ready);

                // A replica that is not ready gets a new state, so that its earlier failures do not count against it
                // when it becomes ready again.
                let id = backend.replica;
                let replica = table.replicas.entry(id).or_insert_with(|| match previous.replicas.get(&id) {
                    Some(known) if is_ready => Arc::clone(known),
                    Some(_) | None => Arc::new(Replica {
                        id,
                        service: name.clone(),
                        health: Mutex::default(),
                        replica_traffic: registry.replica_traffic(id),
                    }),
                });

                let is_measured = is_ready && upstream.is_canary_measured;
                let counter_set = is_measured.then(|| registry.revision(name, backend.revision));
                backends.push(Backend::new(upstream, backend, Arc::clone(replica), counter_set));
            }
            let unready = backends.split_off(ready_count);

            // `upstream.hold` is set only while a replica is being replaced. At other times, `hold_time_max` applies.
            let hold_time = upstream.hold.unwrap_or(hold_time_max);
            let service = Service {
                backends,
                unready,
                hold: upstream.no_backend_reason.may_recover_soon().then_some(hold_time),
                stops_before_successor: upstream.hold.is_some_and(|hold| !hold.is_zero()),
                internal: upstream.endpoint.internal,
                demand: registry.demand.counter(name, upstream),
                measured: upstream.is_canary_measured.then(|| registry.unserved(name)),
            };
            table.services.insert(name.clone(), service);
        }

        table
    }

    /// Adds a replica to `local` or `local_unready`, if it runs on this node.
    fn add_if_local(&mut self, backend: &route::Backend, is_ready: bool) {
        let target = match Target::for_backend(backend) {
            Target::Address(address) => LocalTarget::Address(address),
            Target::Module => LocalTarget::Module,
            Target::Mesh(_) | Target::Tunnel(..) => return,
        };

        let targets = if is_ready { &mut self.local } else { &mut self.local_unready };
        targets.insert(backend.replica, target);
    }
}

/// The address block of the services and, if there is a tunnel, the blocks of the containers of each node.
fn container_blocks(tables: &Tables) -> Vec<Ipv4Net> {
    let mut blocks = Vec::from_iter(tables.service_cidr);
    if let Some(overlay) = &tables.overlay {
        blocks.extend(overlay.peers.values().map(|peer| peer.block).chain([overlay.block]));
    }
    blocks
}

impl SelectedReplica {
    pub fn replica(&self) -> ReplicaId {
        self.replica.id
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Its address, if it has one on this node.
    pub fn address(&self) -> Option<SocketAddr> {
        let is_local = self.target.node().is_none();
        if is_local { self.target.address() } else { None }
    }

    /// The address at which it receives datagrams from this node, locally or through the tunnel.
    pub fn datagram_address(&self) -> Option<SocketAddr> {
        self.target.address()
    }

    /// Whether it is a module of this node, which is [called](SelectedReplica::call). All other replicas need a
    /// connection.
    pub fn is_module(&self) -> bool {
        self.target == Target::Module
    }

    /// Opens a stream to the registered port of the replica.
    pub async fn connect(&self) -> io::Result<Box<dyn Duplex>> {
        self.connect_for(Channel::Stream, None).await
    }

    /// Datagram channels are only for replicas on another node; local replicas receive datagrams directly. `port`
    /// overrides the replica's registered port.
    pub async fn connect_for(&self, channel: Channel, port: Option<u16>) -> io::Result<Box<dyn Duplex>> {
        match self.open(channel, port, Duration::ZERO).await? {
            ReplicaStream::Tunnel(socket) => self.services.routed.stream(socket),
            ReplicaStream::Other(stream) => Ok(stream),
        }
    }

    /// Like [`connect_for`](SelectedReplica::connect_for), for a caller that needs the socket itself. It waits
    /// `tunnel_grace` longer for the tunnel before it tries the mesh.
    pub async fn open(&self, channel: Channel, port: Option<u16>, tunnel_grace: Duration) -> io::Result<ReplicaStream> {
        match self.target {
            Target::Address(_) if channel == Channel::Datagrams => Err(io::ErrorKind::Unsupported.into()),
            Target::Address(address) => {
                let stream = TcpStream::connect((address.ip(), port.unwrap_or(address.port()))).await?;
                // Requests are written whole, so Nagle's algorithm would only add latency.
                stream.set_nodelay(true)?;
                Ok(ReplicaStream::Other(Box::new(stream)))
            }
            // If Orca is restarting on the other node, waiting for it is worthwhile only if no other node has a replica
            // that the caller could try instead.
            Target::Mesh(node) | Target::Tunnel(node, _) => {
                let started_at = Instant::now();
                loop {
                    let connected = self.connect_to_node(node, channel, port, tunnel_grace).await;
                    let is_restarting = connected.as_ref().is_err_and(|error| error.kind() == RESTARTING);
                    let should_retry = is_restarting && self.is_only_node() && started_at.elapsed() < RESTART_WAIT_MAX;
                    if !should_retry {
                        return connected;
                    }

                    // The result is dropped first, so that the future need not store it during the sleep.
                    drop(connected);
                    tokio::time::sleep(RESTART_POLL).await;
                }
            }
            Target::Module => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// The runtime of the mesh, if the replica is reached only through the mesh.
    pub fn mesh_runtime(&self) -> Option<Handle> {
        let mesh = self.services.mesh.upgrade()?;
        if matches!(self.target, Target::Mesh(_)) { mesh.runtime() } else { None }
    }

    /// Connects through the tunnel if possible, and otherwise through the mesh.
    async fn connect_to_node(
        &self,
        node: NodeId,
        channel: Channel,
        port: Option<u16>,
        tunnel_grace: Duration,
    ) -> io::Result<ReplicaStream> {
        if let (Target::Tunnel(_, address), Channel::Stream) = (self.target, channel) {
            let address = SocketAddr::new(address.ip(), port.unwrap_or(address.port()));
            if let Some(socket) = RoutedReplicas::connect_socket(address, tunnel_grace).await {
                return Ok(ReplicaStream::Tunnel(socket));
            }
        }

        let connected = match self.services.mesh.upgrade() {
            Some(mesh) => mesh.connect(node, self.replica.id, channel, port).await,
            None => NoMesh.connect(node, self.replica.id, channel, port).await,
        };
        connected.map(ReplicaStream::Other)
    }

    /// Whether all ready replicas of the service are on the node of this one.
    fn is_only_node(&self) -> bool {
        let table = self.services.table.read();
        table.services.values().any(|Service { backends, .. }| {
            let is_own_service = backends.iter().any(|backend| backend.replica.id == self.replica.id);
            is_own_service && backends.iter().all(|backend| backend.target.node() == self.target.node())
        })
    }

    /// Whether the tables still list the replica at the same location. Checked after connecting, which may take long
    /// enough for another container to get the address.
    pub fn is_still_current(&self) -> bool {
        let table = self.services.table.read();
        let is_selected = |backend: &Backend| backend.replica.id == self.replica.id && backend.target == self.target;
        table.services.values().any(|service| {
            let may_be_unready = match self.selection {
                Selection::Ready => false,
                Selection::Fallback => service.backends.is_empty(),
                Selection::Addressed => true,
            };

            service.backends.iter().any(is_selected) || (may_be_unready && service.unready.iter().any(is_selected))
        })
    }

    /// Offers a request to a module. As with [`Modules::call`], the error gives back a request that was not accepted.
    /// That is always the case if this replica is not a module.
    pub fn call(&self, request: http::Request<Body>, when_busy: WhenBusy) -> CallResult {
        match (self.target, self.services.modules.upgrade()) {
            (Target::Module, Some(modules)) => modules.call(self.replica.id, request, when_busy),
            _ => Err(Box::new(request)),
        }
    }

    /// Adds a finished request to the sample of its replica, from which problems are diagnosed. If the service is
    /// measured, also counts it for the revision. A request without a response counts as 502.
    pub fn count(&self, trace: &RequestTrace, status: Option<StatusCode>) {
        let status = Some(status.unwrap_or(StatusCode::BAD_GATEWAY));
        let at = Instant::now();
        let latency = at.duration_since(self.selected_at);
        if let Some(counter_set) = &self.measured {
            counter_set.count(FinishedRequest { status, is_interrupted: false, is_drained_websocket: false, latency });
        }

        let record = trace.finish(RequestEnd {
            at,
            status,
            wait: latency,
            client_left_after: None,
            is_truncated: false,
            is_empty: false,
        });
        let mut samples = self.services.samples.lock();
        let (_, sample) = samples.entry(self.replica.id).or_insert_with(|| {
            let replica = Some((self.replica.id, self.revision));
            (SampleSource { service: self.replica.service.clone(), replica }, RequestSample::default())
        });
        sample.record(&record);
    }

    /// Records that the replica responded.
    pub fn record_success(&self) {
        *self.replica.health.lock() = Health::default();
    }

    /// Records that the replica did not accept a connection. After several failures in a row it is *ejected*: other
    /// replicas are selected instead for a while.
    pub fn record_connect_failure(&self, error: &io::Error) {
        if !is_replica_failure(error) {
            return;
        }

        let is_ejected = self.replica.health.lock().record_failure(millis_since(self.services.started_at));
        if is_ejected {
            tracing::info!(replica = %self.replica.id, "replica ejected from internal load balancing after consecutive connection failures");
        }
    }
}

impl ReplicaHandle for Arc<Replica> {
    fn id(&self) -> ReplicaId {
        self.id
    }

    fn is_ejected(&self, now: u64) -> bool {
        !self.health.lock().is_available(now)
    }

    fn replica_traffic(&self) -> &ReplicaTraffic {
        &self.replica_traffic
    }
}

fn millis_since(started_at: Instant) -> u64 {
    u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use orca_model::report::traffic::Traffic;

    use super::*;

    #[test]
    fn a_delayed_drain_is_in_flight_but_is_not_a_connection() {
        let services = Services::default();
        let replica = ReplicaId(1);
        let mut traffic = Traffic::default();
        let _guards = [services.delay_drain(replica), services.begin_in_flight(replica)];
        services.0.registry.add_to(&mut traffic);
        let in_flight = traffic.in_flight[&replica];
        // `requests` includes connections and flows, so it counts both guards.
        assert_eq!((in_flight.requests, in_flight.connections), (2, 1));
    }
}
