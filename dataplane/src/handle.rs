//! The handle of a running proxy. It starts the worker threads, sends them routing tables, collects their metrics and
//! shuts them down.
//!
//! Each worker has its own runtime and its own share of the listeners. It uses an io_uring instance, its *ring*, or
//! falls back to epoll. A *module* is a WebAssembly replica that runs in this process. The *mesh* relays connections
//! to replicas on other nodes. Traffic that bypasses the workers, such as a call from one service to another, selects
//! its replicas through [`Services`].
//!
//! In a *handover*, a new Orca process, the *successor*, receives duplicates of the listeners and starts its own proxy
//! on them. This proxy then finishes its requests and shuts down, so no connection is refused in between.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use ipnet::IpNet;
use orca_model::id::ServiceName;
use orca_model::report::requests::{SampleSource, SampledRequests};
use orca_model::report::traffic::{HandoverCounters, Traffic};
use orca_model::route::Tables;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::bans::Bans;
use crate::compiled::CompiledTables;
use crate::config::{AccessLog, Config, DecryptedSecrets};
use crate::drain::UnfinishedWork;
use crate::listeners::{Listeners, StartError, addresses_of, bind, ensure_free, worker_share};
use crate::mesh::NoMesh;
use crate::now;
use crate::proxy::middleware::https;
use crate::proxy::middleware::rules::RuleCompiler;
use crate::proxy::server::accept::{WorkerCommand, WorkerListeners};
use crate::proxy::server::admission::Admission;
use crate::proxy::server::client_limit::ConnectionLimit;
use crate::proxy::server::serve::Scheme;
use crate::proxy::server::{accept, worker};
use crate::proxy::telemetry::access_log::{Log, WriteStatus};
use crate::proxy::telemetry::metrics::{MetricsRegistry, TrafficSnapshot};
use crate::proxy::telemetry::trace::sample_time;
use crate::proxy::transport::ring::{EpollReason, IO_MODE_VARIABLE, IoMode, RING_FILES_MAX, Ring, new_runtime};
use crate::proxy::transport::splice::PIPES_MAX;
use crate::proxy::transport::window::WindowBudget;
use crate::proxy::upstream::routed::RoutedReplicas;
use crate::proxy::upstream::wasm::Modules;
use crate::services::Services;
use crate::short_path::ShortPaths;
use crate::symptoms::Observations;

/// The file descriptors that each worker needs besides its connections: two for each pipe, those of its ring, and eight
/// for its listeners and its runtime.
pub const FILES_PER_WORKER: u64 = 2 * PIPES_MAX as u64 + RING_FILES_MAX as u64 + 8;

/// A running proxy. Cheap to clone. Dropping the last handle without [`shutdown`](DataPlane::shutdown) stops it
/// immediately.
#[derive(Clone)]
pub struct DataPlane(Arc<Shared>);

struct Shared {
    started: Timestamp,
    workers: Vec<Worker>,
    /// The addresses of the plain HTTP listeners.
    addresses: Vec<SocketAddr>,
    /// The addresses of the HTTPS listeners.
    secure_addresses: Vec<SocketAddr>,
    /// The listeners to hand over to the next process; empty once they are no longer used.
    listeners: Mutex<Listeners>,
    /// Selects replicas for the requests that modules send.
    services: Services,
    /// Keeps the modules alive after the workers have exited. `services` then still passes requests from other nodes
    /// and containers to them, but has only a weak reference.
    _modules: Arc<dyn Modules>,
    /// The sum of the counters of all workers and of `services`, as of the last read.
    traffic: TrafficSnapshot,
    /// The current write error of the access log, if the log is enabled.
    access_log: Option<WriteStatus>,
    rule_compiler: RuleCompiler,
    connection_limit: Arc<ConnectionLimit>,
    bans: Arc<Bans>,
    short_paths: ShortPaths,
    /// The trusted proxies of the node's own configuration, which are never banned.
    trusted_proxies: Vec<IpNet>,
    /// The certificates and rules that were compiled from the current tables. The lock is held throughout an update,
    /// so that all workers receive tables in the same order.
    compiled: tokio::sync::Mutex<CompiledTables>,
    /// Whether the first tables have been applied and connections are being accepted.
    serving: tokio::sync::watch::Sender<bool>,
}

struct Worker {
    commands: mpsc::UnboundedSender<WorkerCommand>,
    metrics: Arc<MetricsRegistry>,
}

impl DataPlane {
    /// Listens immediately, and starts accepting after the first [`apply`](DataPlane::apply).
    pub fn start(config: Config, modules: Arc<dyn Modules>) -> Result<DataPlane, StartError> {
        let workers = config.workers.max(1);
        // All addresses are checked before any is bound. Our own listener on `[::]:80` may also cover `0.0.0.0:80`,
        // which a later check would mistake for a conflict.
        ensure_free(&config.http)?;
        ensure_free(&config.https)?;
        let listeners = Listeners { http: bind(&config.http, workers)?, https: bind(&config.https, workers)? };
        DataPlane::start_with(config, listeners, modules)
    }

    /// Starts on bound listeners from another process's [`listeners`](DataPlane::listeners), ignoring the addresses in
    /// `config`. They are distributed to the workers round-robin.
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
        let https_port = preferred_https_port(&secure_addresses);

        let log = match config.access_log {
            AccessLog::Off => None,
            AccessLog::File(path) => Some(Log::start(path).map_err(StartError::AccessLog)?),
        };
        let access_log = log.as_ref().map(Log::write_status);

        // All workers share this state.
        let mesh = config.mesh.unwrap_or_else(|| Arc::new(NoMesh));
        let routed = RoutedReplicas::default();
        let short_paths = ShortPaths::default();
        let worker_count = config.workers.max(1);
        let admission = Arc::new(Admission::new(&config.limits));
        let window_budget = Arc::<WindowBudget>::default();
        let connection_limit = Arc::<ConnectionLimit>::default();
        let bans = Arc::<Bans>::default();

        // This registry counts the traffic of `Services`. Each worker gets a sibling of it, which has its own counters
        // but shares the load of each replica.
        let service_metrics = MetricsRegistry::default();

        let io_mode = IoMode::parse(std::env::var_os(IO_MODE_VARIABLE).as_deref()).map_err(StartError::Worker)?;
        let mut workers = Vec::with_capacity(worker_count);
        let mut epoll_reasons = Vec::new();
        for index in 0..worker_count {
            // Each worker accepts on its share of the listeners of both schemes.
            let http_share = worker_share(http, &addresses, index, worker_count).map_err(StartError::Inherited)?;
            let https_share =
                worker_share(https, &secure_addresses, index, worker_count).map_err(StartError::Inherited)?;
            let mut sockets = Vec::new();
            sockets.extend(http_share.into_iter().map(|listener| (listener, Scheme::Http)));
            sockets.extend(https_share.into_iter().map(|listener| (listener, Scheme::Https)));

            let metrics = Arc::new(service_metrics.sibling());
            let worker_config = worker::WorkerConfig {
                limits: config.limits.clone(),
                trusted_proxies: config.trusted_proxies.clone(),
                modules: Arc::clone(&modules),
                mesh: Arc::clone(&mesh),
                routed: routed.clone(),
                short_paths: short_paths.clone(),
                metrics: Arc::clone(&metrics),
                admission: Arc::clone(&admission),
                bans: Arc::clone(&bans),
                window_budget: Arc::clone(&window_budget),
                log: log.clone(),
                request_sink: config.request_log.clone(),
                https_port,
                api: config.api,
            };

            let limit = Arc::clone(&connection_limit);
            let worker_listeners =
                WorkerListeners { listeners: sockets, request_source: metrics.request_source(), limit };
            let (commands, epoll_reason) =
                spawn_worker(index, io_mode, worker_config, worker_listeners).map_err(StartError::Worker)?;
            workers.push(Worker { commands, metrics });
            if let Some(reason) = epoll_reason {
                epoll_reasons.push(reason);
            }
        }

        // Some workers may have a ring and others not, because each ring counts against the limit on locked memory.
        match epoll_reasons.first() {
            Some(reason) => tracing::info!(workers = epoll_reasons.len(), %reason, "the proxy uses epoll"),
            None => tracing::info!(workers = worker_count, "the proxy uses io_uring"),
        }

        // `Services` gets weak senders, because a worker stops only when its last strong sender is dropped.
        let weak_commands = workers.iter().map(|worker| worker.commands.downgrade()).collect();
        Ok(DataPlane(Arc::new(Shared {
            started: now(),
            workers,
            addresses,
            secure_addresses,
            listeners: Mutex::new(listeners),
            services: Services::new(
                Arc::downgrade(&modules),
                Arc::downgrade(&mesh),
                routed,
                weak_commands,
                service_metrics,
                config.limits.hold_time_max,
            ),
            _modules: modules,
            access_log,
            traffic: TrafficSnapshot::default(),
            rule_compiler: RuleCompiler::new(&config.limits),
            connection_limit,
            bans,
            short_paths,
            trusted_proxies: config.trusted_proxies,
            compiled: tokio::sync::Mutex::default(),
            serving: tokio::sync::watch::Sender::new(false),
        })))
    }

    /// As [`apply_with`](DataPlane::apply_with), with tables that refer to no secret.
    pub async fn apply(&self, tables: Arc<Tables>) {
        self.apply_with(tables, Arc::default()).await;
    }

    /// Switches to these tables. After it returns, no request is routed to a replica that is not in them; requests in
    /// flight continue.
    pub async fn apply_with(&self, tables: Arc<Tables>, secrets: Arc<DecryptedSecrets>) {
        let mut compiled = self.0.compiled.lock().await;
        self.0.connection_limit.set(tables.http_connections_per_second);
        self.0.bans.apply(&tables, &self.0.trusted_proxies);
        let serves_tls = !self.0.secure_addresses.is_empty();
        *compiled = compiled.next(Arc::clone(&tables), secrets, &self.0.rule_compiler, serves_tls);

        let mut applied = Vec::with_capacity(self.0.workers.len());
        for worker in &self.0.workers {
            let (done, completion) = oneshot::channel();
            let command = WorkerCommand::Apply {
                tables: Arc::clone(&tables),
                certificates: compiled.certificates.clone(),
                rules: Arc::clone(&compiled.rules),
                done,
            };
            // A worker that has exited serves nothing and needs no tables.
            match worker.commands.send(command) {
                Ok(()) => applied.push(completion),
                Err(_) => tracing::warn!("a proxy worker has stopped and cannot apply new tables"),
            }
        }
        self.0.services.apply(&tables);
        self.0.short_paths.apply(&tables);

        // An error means that the worker has exited in the meantime, so it no longer uses the old tables either.
        for completion in applied {
            let _ = completion.await;
        }
        self.0.serving.send_replace(true);
    }

    /// Returns when the proxy has tables and accepts connections.
    pub async fn serving(&self) {
        // The wait fails only if the sender is dropped, which cannot happen while `self` owns it.
        let _ = self.0.serving.subscribe().wait_for(|serving| *serving).await;
    }

    /// The current write error of the access log.
    pub fn access_log_error(&self) -> Option<String> {
        self.0.access_log.as_ref()?.lock().clone()
    }

    /// The traffic counters since the proxy started.
    pub fn traffic(&self, now: Timestamp) -> Traffic {
        // A request is in flight before its demand ends, so reading them in this order never misses it.
        let demand = self.0.services.registry().demand.read();
        let mut traffic = Traffic { at: now, started: self.0.started, demand, ..Traffic::default() };
        let workers = self.0.workers.iter().map(|worker| &*worker.metrics);
        let registries: Vec<&MetricsRegistry> = workers.chain([self.0.services.registry()]).collect();
        self.0.traffic.read(&registries, &mut traffic);
        traffic
    }

    /// Completes when a request has started to wait for a sleeping service, which the next report then shows.
    pub async fn wait_for_demand(&self) {
        self.0.services.registry().demand.wait_for_request().await;
    }

    /// The proxy's rejections and the [observed](Services::observe) events since the last call.
    pub fn take_observations(&self) -> Observations {
        let mut observations = self.0.services.take_observations();
        for worker in &self.0.workers {
            worker.metrics.take_rejections(&mut observations);
        }
        observations
    }

    /// Takes the samples of recent requests, from which problems are diagnosed. They cover the requests that the proxy
    /// has forwarded to `services` since the last call, and all calls to and from modules. A service's buffers are
    /// freed by the first call that finds them empty.
    pub fn take_request_samples<'a>(
        &self,
        services: impl IntoIterator<Item = &'a ServiceName>,
        now: Timestamp,
    ) -> Vec<(SampleSource, SampledRequests)> {
        // Requests are sampled on a monotonic clock. With the current time on both clocks, their timestamps can be
        // converted to the caller's clock.
        let sample_now = sample_time(Instant::now());
        let mut samples = self.0.services.take_samples(sample_now, now);
        for service in services {
            for worker in &self.0.workers {
                worker.metrics.take_samples(service, sample_now, now, &mut samples);
            }
        }
        samples
    }

    /// The counters and unfinished work that the successor needs until this proxy has [shut down](DataPlane::shutdown).
    pub fn handover_counters(&self, now: Timestamp) -> HandoverCounters {
        // Both flags must be read before the traffic. If `is_routing` is false, every routed request is then already in
        // the counters. If `is_final` is true, every worker has exited, and has counted all its requests.
        let is_routing = self.expects_requests();
        let is_final = self.0.workers.iter().all(|worker| worker.commands.is_closed());
        HandoverCounters { is_routing, is_final, traffic: self.traffic(now) }
    }

    /// The number of requests that are waiting for a replica.
    pub fn held(&self) -> usize {
        self.0.workers.iter().map(|worker| worker.metrics.held()).sum()
    }

    /// A handle that selects replicas from the proxy's tables, for traffic that does not pass through a worker.
    pub fn services(&self) -> Services {
        self.0.services.clone()
    }

    /// The limit on each client's new connections.
    pub fn connection_limit(&self) -> Arc<ConnectionLimit> {
        Arc::clone(&self.0.connection_limit)
    }

    pub fn short_paths(&self) -> &ShortPaths {
        &self.0.short_paths
    }

    pub fn bans(&self) -> Arc<Bans> {
        Arc::clone(&self.0.bans)
    }

    /// The addresses of the plain HTTP listeners.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.0.addresses.clone()
    }

    /// The addresses of the HTTPS listeners.
    pub fn secure_addresses(&self) -> Vec<SocketAddr> {
        self.0.secure_addresses.clone()
    }

    /// The listeners for the successor process. Both processes may accept for a while; queued connections belong to the
    /// listener, and so to the remaining process.
    pub fn listeners(&self) -> io::Result<Listeners> {
        let Listeners { http, https } = &*self.0.listeners.lock();
        Ok(Listeners { http: duplicate_listeners(http)?, https: duplicate_listeners(https)? })
    }

    /// All requests and connections in flight: those in the workers, and those that bypass them through [`Services`].
    pub fn unfinished(&self) -> UnfinishedWork {
        self.unfinished_in_proxy() + self.0.services.activity().unfinished(Instant::now())
    }

    /// The part of [`unfinished`](DataPlane::unfinished) that is in the workers.
    pub fn unfinished_in_proxy(&self) -> UnfinishedWork {
        let now = Instant::now();
        let workers = self.0.workers.iter().map(|worker| worker.metrics.activity.unfinished(now));
        workers.fold(UnfinishedWork::default(), |total, worker| total + worker)
    }

    /// Whether a request can still arrive on a listener or a client connection.
    pub fn expects_requests(&self) -> bool {
        self.0.workers.iter().any(|worker| worker.metrics.is_routing())
    }

    /// Keeps accepting, but closes each connection after its next response. Returns when the idle connections are
    /// closed.
    pub async fn end_keep_alive(&self) {
        self.broadcast(|done| WorkerCommand::EndKeepAlive { done }).await;
    }

    /// Disables keep-alive as [`end_keep_alive`](DataPlane::end_keep_alive) does, or enables it again. It does not wait
    /// for connections to close.
    pub async fn suspend_keep_alive(&self, is_suspended: bool) {
        self.broadcast(|done| WorkerCommand::SuspendKeepAlive { is_suspended, done }).await;
    }

    /// Stops accepting, closes idle connections, lets requests and upgraded connections finish, and aborts the rest
    /// after the grace period. Another call can shorten that period.
    pub async fn shutdown(self, grace: Duration) {
        *self.0.listeners.lock() = Listeners::default();
        self.broadcast(|done| WorkerCommand::Shutdown { grace, done }).await;
    }

    /// Sends a command to every worker that still runs, and waits until all have executed it.
    async fn broadcast(&self, command: impl Fn(oneshot::Sender<()>) -> WorkerCommand) {
        let mut completions = Vec::with_capacity(self.0.workers.len());
        for worker in &self.0.workers {
            let (done, completion) = oneshot::channel();
            if worker.commands.send(command(done)).is_ok() {
                completions.push(completion);
            }
        }

        for completion in completions {
            // A worker signals completion by dropping `done`, so an error is the expected result.
            let _ = completion.await;
        }
    }
}

/// Prefers the default port, which a URL does not need to specify.
fn preferred_https_port(addresses: &[SocketAddr]) -> Option<u16> {
    addresses.iter().find(|address| address.port() == https::DEFAULT_PORT).or(addresses.first()).map(SocketAddr::port)
}

fn duplicate_listeners(listeners: &[TcpListener]) -> io::Result<Vec<TcpListener>> {
    listeners.iter().map(TcpListener::try_clone).collect()
}

/// Starts a worker thread, and waits until its runtime exists. Returns its command channel and, if it has no ring, the
/// reason why it uses epoll.
fn spawn_worker(
    index: usize,
    io_mode: IoMode,
    worker_config: worker::WorkerConfig,
    worker_listeners: WorkerListeners,
) -> io::Result<(mpsc::UnboundedSender<WorkerCommand>, Option<EpollReason>)> {
    // Bounded in practice: each sender waits for its command to complete before it sends another.
    let (commands, incoming) = mpsc::unbounded_channel();
    let (started_sender, started) = std::sync::mpsc::sync_channel(1);

    std::thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        // The caller waits for the result of the start, so sending it cannot fail.
        let runtime = match new_runtime() {
            Ok(runtime) => runtime,
            Err(error) => {
                let _ = started_sender.send(Err(error));
                return;
            }
        };

        // The ring must be created inside the runtime that will drive it.
        let (ring, epoll_reason) = match runtime.block_on(async { Ring::start(io_mode) }) {
            Ok(ring) => (Some(ring), None),
            Err(reason) => (None, Some(reason)),
        };

        let _ = started_sender.send(Ok(epoll_reason));
        runtime.block_on(accept::run(worker_config, ring, worker_listeners, incoming));
    })?;

    // Receiving fails only if the thread has panicked.
    let start_result = started.recv().map_err(io::Error::other)?;
    let epoll_reason = start_result?;

    // The fallback to epoll is an error if `io_mode` requires io_uring.
    Ok((commands, io_mode.check(epoll_reason)?))
}

impl fmt::Debug for DataPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataPlane").field("addresses", &self.0.addresses).finish_non_exhaustive()
    }
}
