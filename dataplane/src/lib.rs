//! Moving bytes: the HTTP proxy in front of every service. It is given whole [`Tables`] and nothing else, and says
//! what it counted; it decides nothing about the cluster.

pub mod drain;
mod header;
pub mod l4;
mod l7;
pub mod neighbours;
mod services;

/// What `bench/benches/edge.rs` measures by itself; nobody else has a use for it.
#[doc(hidden)]
pub mod measured {
    pub use crate::header::strip_request;
    pub use crate::l7::fields::FieldRules;
    pub use crate::l7::limit::{Limiter, Quota};
    pub use crate::l7::route::{Routes, host_name};
}

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use ipnet::IpNet;
use orca_cluster::certificate::KeyName;
use orca_cluster::id::ReplicaId;
use orca_cluster::route::Tables;
use orca_cluster::secret::SecretName;
use orca_cluster::time::Timestamp;
use orca_cluster::traffic::{Legacy, Traffic};
use tokio::sync::{mpsc, oneshot};
use zeroize::Zeroizing;

use drain::Unfinished;
pub use header::strip as strip_hop_fields;
use l7::accept::{self, Entrance, Order};
use l7::access_log::{Fault, Log};
pub use l7::body::{Body, BodyError};
use l7::certificate::Certificates;
pub use l7::count::Boarded;
use l7::count::Book;
use l7::listen;
pub use l7::listen::Families;
use l7::rules::Rulebook;
use l7::serve::Scheme;
use l7::splice::PIPES_MAX;
use l7::tls::PROVIDER;
use l7::worker::{self, Sources};
use neighbours::{Neighbours, NoNeighbours};
pub use services::{Here, Passage, Services};

/// Files that each worker may have open besides those of its connections: its pipes, of two ends each, its listeners,
/// and what its runtime waits with.
pub const FILES_PER_WORKER: u64 = 2 * PIPES_MAX as u64 + 8;

#[derive(Debug, Default)]
pub struct Config {
    /// Where plain HTTP is served. Port 0 lets the system choose; [`DataPlane::addresses`] says what it chose.
    pub http: Vec<SocketAddr>,
    /// Where HTTPS is served, by the certificates of the tables.
    pub https: Vec<SocketAddr>,
    /// Where the cluster's own HTTP API is: on this machine, and reached by clients under the host that the tables name.
    pub api: Option<SocketAddr>,
    /// Threads, each with everything of its own; one for each core that may be used.
    pub workers: usize,
    pub access_log: AccessLog,
    pub limits: Limits,
    /// Who stands in front, and is believed what its requests say of the client: `X-Forwarded-For`, to which its own
    /// address is added, `X-Forwarded-Proto` and `X-Forwarded-Host`. For all other clients we write these fields ourselves.
    pub trusted_proxies: Vec<IpNet>,
    /// The way to replicas on other nodes, if there are any.
    pub neighbours: Option<Arc<dyn Neighbours>>,
}

/// Where one line of JSON for each request goes.
#[derive(Debug, Clone, Default)]
pub enum AccessLog {
    #[default]
    Off,
    /// Appended to; made anew when it was renamed or removed.
    File(PathBuf),
}

/// Bounds on what clients and replicas may take.
#[derive(Debug, Clone)]
pub struct Limits {
    /// From the first byte of a request's head, or from the accept, to the head's end.
    pub head_time_max: Duration,
    pub head_bytes_max: usize,
    pub fields_max: usize,
    /// A connection between two requests.
    pub idle_time_max: Duration,
    /// A connection to a replica between two requests.
    pub replica_idle_time_max: Duration,
    /// The same for a request that cannot be retried, such as a POST: it fails if the replica closes the connection just
    /// as the request is sent.
    pub replica_idle_time_unretried_max: Duration,
    /// A client that neither gives the rest of a request's body nor takes a response.
    pub body_idle_time_max: Duration,
    pub connections_max: usize,
    pub connections_per_source_max: u32,
    pub connect_time_max: Duration,
    /// Times a request is sent again after a replica broke off, where that is safe.
    pub retries_max: u32,
    /// How long a request waits for a service that momentarily has no replica to take it; where one replica takes the
    /// place of another, the tables say it.
    pub hold_time_max: Duration,
    /// Requests that wait so at once, in one worker, and what they may take together: their heads, and what had come of
    /// their bodies. More are refused at once.
    pub held_max: usize,
    pub held_bytes_max: usize,
    /// When they can go on, so many do at once to one service, from one worker. The next follows when one of them has its
    /// response, or after this time.
    pub paced_max: usize,
    pub paced_time_max: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            head_time_max: Duration::from_secs(10),
            head_bytes_max: 32 << 10,
            fields_max: 100,
            idle_time_max: Duration::from_secs(75),
            // Shorter than the 5 s after which common application servers close an idle connection.
            replica_idle_time_max: Duration::from_secs(4),
            // gunicorn closes an idle connection after 2 s.
            replica_idle_time_unretried_max: Duration::from_millis(750),
            body_idle_time_max: Duration::from_secs(60),
            connections_max: 16_384,
            // A network behind one address, or another proxy, is one source.
            connections_per_source_max: 4096,
            connect_time_max: Duration::from_secs(1),
            retries_max: 1,
            hold_time_max: Duration::from_secs(2),
            held_max: 4096,
            held_bytes_max: 32 << 20,
            paced_max: 16,
            paced_time_max: Duration::from_millis(50),
        }
    }
}

/// What tables refer to and do not contain, opened. It is overwritten when nobody needs it any more.
#[derive(Default)]
pub struct Opened {
    /// Of the certificates in the tables, PKCS#8; and what proxies have of their own.
    pub keys: BTreeMap<KeyName, Zeroizing<Vec<u8>>>,
    pub secrets: BTreeMap<SecretName, Zeroizing<String>>,
}

impl fmt::Debug for Opened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Opened { keys, secrets } = self;
        write!(f, "{} keys and {} secrets", keys.len(), secrets.len())
    }
}

/// Wasm replicas, which are called in this process.
pub trait Modules: Send + Sync + 'static {
    fn call(&self, replica: ReplicaId, request: http::Request<Body>, when_busy: WhenBusy) -> Offered;
}

/// What becomes of a request for a module that serves as many as it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenBusy {
    /// It waits for a moment, then fails with [`ModuleError::Busy`].
    Wait,
    GiveBack,
}

/// What becomes of a request that is offered to a replica. It comes back as it was if that is not loaded, or is busy and
/// told not to let it wait: another can have it. Boxed, since it is large and this is rare.
pub type Offered = Result<ModuleResponse, Box<http::Request<Body>>>;

pub type ModuleResponse = Pin<Box<dyn Future<Output = Result<http::Response<Body>, ModuleError>> + Send>>;

/// Why a module gave no response. Details are the module runtime's to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ModuleError {
    #[error("the module trapped")]
    Trapped,
    #[error("the module did not finish within its time limit")]
    TimedOut,
    #[error("the module already serves its maximum number of requests")]
    Busy,
    #[error("the module needed more memory than it may use")]
    TooMuchMemory,
    /// What all modules of the node share of its memory is used.
    #[error("the modules of the node have no memory left")]
    NodeMemory,
    #[error("the module is not loaded")]
    Unavailable,
}

/// For a node without modules.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoModules;

impl Modules for NoModules {
    fn call(&self, _: ReplicaId, request: http::Request<Body>, _: WhenBusy) -> Offered {
        Err(Box::new(request))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0} is in use by another program; stop that program or give the proxy another port")]
    InUse(SocketAddr),
    #[error("listening on {0} is not permitted; ports below 1024 need CAP_NET_BIND_SERVICE")]
    Denied(SocketAddr),
    #[error("{0} is not an address of this machine")]
    NotLocal(SocketAddr),
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("there is no listener for the proxy to serve")]
    NoListener,
    #[error("the listeners that were handed over cannot be used")]
    Inherited(#[source] io::Error),
    #[error("the access log cannot be opened")]
    AccessLog(#[source] io::Error),
    #[error("a proxy worker cannot be started")]
    Worker(#[source] io::Error),
}

/// A running proxy. Cheap to clone; when the last handle is dropped without [`shutdown`](DataPlane::shutdown) it ends
/// at once.
#[derive(Clone)]
pub struct DataPlane(Arc<Shared>);

struct Shared {
    started: Timestamp,
    workers: Vec<Worker>,
    addresses: Vec<SocketAddr>,
    secure_addresses: Vec<SocketAddr>,
    /// What is handed to the process that comes after us; empty once we are through with them.
    listeners: Mutex<Listeners>,
    /// Those in use; nothing where no client can come by TLS.
    certificates: Mutex<Option<Arc<Certificates>>>,
    /// For the requests of modules.
    services: Services,
    access_log: Option<Fault>,
    rulebook: Rulebook,
    /// Orders reach all workers in the same order.
    ordering: tokio::sync::Mutex<()>,
    /// Whether the first tables are in use, and connections accepted.
    serving: tokio::sync::watch::Sender<bool>,
}

/// Sockets to accept clients' connections from.
#[derive(Debug, Default)]
pub struct Listeners {
    pub http: Vec<TcpListener>,
    pub https: Vec<TcpListener>,
}

/// Binds `count` listeners to a free address, for [`DataPlane::start_with`].
pub fn listen_on(address: SocketAddr, families: Families, count: usize) -> Result<Vec<TcpListener>, StartError> {
    if listen::is_taken(address, families).map_err(|error| not_bound(address, error))? {
        return Err(StartError::InUse(address));
    }
    listen::bind(address, families, count).map_err(|error| not_bound(address, error))
}

struct Worker {
    orders: mpsc::UnboundedSender<Order>,
    book: Arc<Book>,
}

impl DataPlane {
    /// Listens at once and accepts from the first [`apply`](DataPlane::apply) on.
    pub fn start(config: Config, modules: Arc<dyn Modules>) -> Result<DataPlane, StartError> {
        let workers = config.workers.max(1);
        // Both before the first is bound: `[::]:80` may take `0.0.0.0:80` along, and that is ourselves.
        are_free(&config.http)?;
        are_free(&config.https)?;
        let listeners = Listeners { http: bind(&config.http, workers)?, https: bind(&config.https, workers)? };
        DataPlane::start_with(config, listeners, modules)
    }

    /// Starts on listeners that are bound already, as [`listeners`](DataPlane::listeners) of another process gave
    /// them; the addresses in `config` are not looked at. They are dealt out to the workers in turn.
    pub fn start_with(
        config: Config,
        listeners: Listeners,
        modules: Arc<dyn Modules>,
    ) -> Result<DataPlane, StartError> {
        let Listeners { http, https } = &listeners;
        if http.is_empty() && https.is_empty() {
            return Err(StartError::NoListener);
        }
        let addresses = addresses_of(http).map_err(StartError::Inherited)?;
        let secure_addresses = addresses_of(https).map_err(StartError::Inherited)?;
        // Who asks for a URL without a port means this one.
        let is_usual = |address: &&SocketAddr| address.port() == l7::https::PORT;
        let https_port = secure_addresses.iter().find(is_usual).or(secure_addresses.first()).map(SocketAddr::port);
        let log = match config.access_log {
            AccessLog::Off => None,
            AccessLog::File(path) => Some(Log::start(path).map_err(StartError::AccessLog)?),
        };
        let access_log = log.as_ref().map(Log::fault);
        let neighbours = config.neighbours.unwrap_or_else(|| Arc::new(NoNeighbours));
        let count = config.workers.max(1);
        let sources = Arc::new(Sources::default());
        let services_book = Book::default();
        let mut workers = Vec::with_capacity(count);
        for index in 0..count {
            let of_scheme = |listeners, addresses, scheme| {
                let dealt = deal(listeners, addresses, index, count).map_err(StartError::Inherited)?;
                Ok(dealt.into_iter().map(move |listener| (listener, scheme)))
            };
            let mut of_worker: Vec<_> = of_scheme(http, &addresses, Scheme::Http)?.collect();
            of_worker.extend(of_scheme(https, &secure_addresses, Scheme::Https)?);
            let book = Arc::new(services_book.sibling());
            let parts = worker::Parts {
                limits: config.limits.clone(),
                trusted_proxies: config.trusted_proxies.clone(),
                modules: Arc::clone(&modules),
                neighbours: Arc::clone(&neighbours),
                book: Arc::clone(&book),
                sources: Arc::clone(&sources),
                log: log.clone(),
                https_port,
                api: config.api,
            };
            let entrance = Entrance { listeners: of_worker, chooser: book.chooser() };
            let orders = spawn(index, parts, entrance).map_err(StartError::Worker)?;
            workers.push(Worker { orders, book });
        }
        let orders = workers.iter().map(|worker| worker.orders.downgrade()).collect();
        Ok(DataPlane(Arc::new(Shared {
            started: now(),
            workers,
            addresses,
            secure_addresses,
            listeners: Mutex::new(listeners),
            certificates: Mutex::default(),
            services: Services::new(
                Arc::downgrade(&modules),
                Arc::downgrade(&neighbours),
                orders,
                services_book,
                config.limits.hold_time_max,
            ),
            access_log,
            rulebook: Rulebook::new(),
            ordering: tokio::sync::Mutex::new(()),
            serving: tokio::sync::watch::Sender::new(false),
        })))
    }

    /// As [`apply_with`](DataPlane::apply_with), with tables that refer to no secret.
    pub async fn apply(&self, tables: Arc<Tables>) {
        self.apply_with(tables, Arc::default()).await;
    }

    /// Routes by these tables from now on. When it returns, no request can be given to a replica that is not in them;
    /// requests that were given to one before go on.
    pub async fn apply_with(&self, tables: Arc<Tables>, opened: Arc<Opened>) {
        let _ordered = self.0.ordering.lock().await;
        let certificates = self.certificates(&tables, &opened);
        let rules = Arc::new(self.0.rulebook.read(&tables, &opened));
        let mut applied = Vec::with_capacity(self.0.workers.len());
        for worker in &self.0.workers {
            let (done, is_done) = oneshot::channel();
            // A worker that is gone serves nothing, by old tables or new ones.
            let order = Order::Apply {
                tables: Arc::clone(&tables),
                certificates: certificates.clone(),
                rules: Arc::clone(&rules),
                done,
            };
            match worker.orders.send(order) {
                Ok(()) => applied.push(is_done),
                Err(_) => tracing::warn!("a proxy worker has stopped and cannot apply new tables"),
            }
        }
        self.0.services.apply(&tables);
        for is_done in applied {
            let _ = is_done.await;
        }
        self.0.serving.send_replace(true);
    }

    /// What clients are shown by these tables.
    fn certificates(&self, tables: &Tables, opened: &Opened) -> Option<Arc<Certificates>> {
        if self.0.secure_addresses.is_empty() {
            return None;
        }
        let mut used = self.0.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        *used = Some(Arc::new(Certificates::new(tables, opened, used.as_deref(), &PROVIDER)));
        used.clone()
    }

    /// Returns when it has tables and accepts connections.
    pub async fn serving(&self) {
        // The sender lives in `self`.
        let _ = self.0.serving.subscribe().wait_for(|serving| *serving).await;
    }

    /// Why lines of the access log cannot be written at the moment.
    pub fn access_log_fault(&self) -> Option<String> {
        self.0.access_log.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Everything counted since the start.
    pub fn traffic(&self, now: Timestamp) -> Traffic {
        let mut traffic = Traffic { at: now, started: self.0.started, ..Traffic::default() };
        for worker in &self.0.workers {
            worker.book.add_to(&mut traffic);
        }
        self.0.services.add_to(&mut traffic);
        traffic
    }

    /// What it has counted and not finished, which whoever takes over from it has to know until it has
    /// [ended](DataPlane::shutdown).
    pub fn legacy(&self, now: Timestamp) -> Legacy {
        // The order matters: what is chosen in between is in flight when that is read, and a worker that has ended has
        // counted all it had.
        let is_choosing = self.expects_requests();
        let is_final = self.0.workers.iter().all(|worker| worker.orders.is_closed());
        Legacy { is_choosing, is_final, traffic: self.traffic(now) }
    }

    /// Requests that wait for a replica now.
    pub fn held(&self) -> usize {
        self.0.workers.iter().map(|worker| worker.book.held()).sum()
    }

    /// The same tables, for requests that begin inside this process.
    pub fn services(&self) -> Services {
        self.0.services.clone()
    }

    /// Where it serves plain HTTP.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.0.addresses.clone()
    }

    /// Where it serves HTTPS.
    pub fn secure_addresses(&self) -> Vec<SocketAddr> {
        self.0.secure_addresses.clone()
    }

    /// Its listeners, for the process that takes over. Both may accept for a time; connections that wait belong to
    /// the listener and so to whoever is left.
    pub fn listeners(&self) -> io::Result<Listeners> {
        let Listeners { http, https } = &*self.0.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        let copies =
            |listeners: &[TcpListener]| listeners.iter().map(TcpListener::try_clone).collect::<io::Result<_>>();
        Ok(Listeners { http: copies(http)?, https: copies(https)? })
    }

    /// The requests and connections in flight, including those that are forwarded or come from other nodes.
    pub fn unfinished(&self) -> Unfinished {
        let now = Instant::now();
        let workers = self.0.workers.iter().map(|worker| worker.book.activity.unfinished(now));
        workers.fold(self.0.services.activity().unfinished(now), |all, one| all + one)
    }

    /// Whether a listener or a client's connection can still bring a request.
    pub fn expects_requests(&self) -> bool {
        self.0.workers.iter().any(|worker| worker.book.is_choosing())
    }

    /// Keeps accepting, but closes each connection after its next response. Returns when the idle connections are closed.
    pub async fn end_keep_alive(&self) {
        self.order_all(|done| Order::EndKeepAlive { done }).await;
    }

    /// Accepts no more, ends idle connections, lets requests and upgraded connections finish, and cuts what is left
    /// after the grace. Another call can shorten the grace.
    pub async fn shutdown(self, grace: Duration) {
        *self.0.listeners.lock().unwrap_or_else(PoisonError::into_inner) = Listeners::default();
        self.order_all(|done| Order::Shutdown { grace, done }).await;
    }

    async fn order_all(&self, order: impl Fn(oneshot::Sender<()>) -> Order) {
        let mut ending = Vec::with_capacity(self.0.workers.len());
        for worker in &self.0.workers {
            let (done, is_done) = oneshot::channel();
            if worker.orders.send(order(done)).is_ok() {
                ending.push(is_done);
            }
        }
        for is_done in ending {
            // The sender is dropped when the order has been carried out.
            let _ = is_done.await;
        }
    }
}

fn are_free(addresses: &[SocketAddr]) -> Result<(), StartError> {
    for &address in addresses {
        if listen::is_taken(address, Families::All).map_err(|error| not_bound(address, error))? {
            return Err(StartError::InUse(address));
        }
    }
    Ok(())
}

fn bind(addresses: &[SocketAddr], workers: usize) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::new();
    for &address in addresses {
        listeners.extend(listen::bind(address, Families::All, workers).map_err(|error| not_bound(address, error))?);
    }
    Ok(listeners)
}

fn not_bound(address: SocketAddr, source: io::Error) -> StartError {
    match source.kind() {
        io::ErrorKind::AddrInUse => StartError::InUse(address),
        io::ErrorKind::PermissionDenied => StartError::Denied(address),
        io::ErrorKind::AddrNotAvailable => StartError::NotLocal(address),
        _ => StartError::Listen { address, source },
    }
}

/// Where they listen, each address once.
fn addresses_of(listeners: &[TcpListener]) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for listener in listeners {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// A worker's listeners: its turn of each address, or a copy where an address has fewer listeners than workers.
fn deal(
    listeners: &[TcpListener],
    addresses: &[SocketAddr],
    worker: usize,
    workers: usize,
) -> io::Result<Vec<TcpListener>> {
    let mut dealt = Vec::new();
    for address in addresses {
        let mut of_address = Vec::new();
        for listener in listeners {
            if listener.local_addr()? == *address {
                of_address.push(listener);
            }
        }
        // Every listener needs someone who accepts from it, and every worker needs one.
        let turns = (worker..of_address.len().max(workers)).step_by(workers);
        let mut chosen: Vec<usize> = turns.map(|turn| turn % of_address.len()).collect();
        chosen.dedup();
        for index in chosen {
            dealt.push(of_address[index].try_clone()?);
        }
    }
    Ok(dealt)
}

/// The wall clock. One set before 1970 reads as 1970.
fn now() -> Timestamp {
    Timestamp::default() + SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

fn spawn(index: usize, parts: worker::Parts, entrance: Entrance) -> io::Result<mpsc::UnboundedSender<Order>> {
    // Unbounded, and bounded by its senders: each waits for its order to be carried out before it sends another.
    let (orders, incoming) = mpsc::unbounded_channel();
    let runtime_is_made = std::sync::mpsc::sync_channel(1);
    let (made, is_made) = runtime_is_made;
    std::thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build_local(Default::default());
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => {
                let _ = made.send(Err(error));
                return;
            }
        };
        let _ = made.send(Ok(()));
        runtime.block_on(accept::run(parts, entrance, incoming));
    })?;
    is_made.recv().map_err(io::Error::other)??;
    Ok(orders)
}

impl fmt::Debug for DataPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataPlane").field("addresses", &self.0.addresses).finish_non_exhaustive()
    }
}
