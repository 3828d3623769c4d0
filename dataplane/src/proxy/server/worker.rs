//! A proxy worker: a thread with its own runtime, listeners, routing table, pools and counters. On the request path,
//! only the load of replicas and the connection counts are shared with other workers.
//!
//! Commands arrive on a channel and run between polls, so a worker never mixes two tables. After it has acknowledged a
//! table, it selects replicas only from that table.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::traffic::OPEN_FILE_LIMIT;
use orca_model::route::Tables;
use orca_model::spec::ProxySettings;
use rustix::io::Errno;
use rustls::ServerConfig;
use tokio::sync::Notify;

use super::admission::{Admission, Permit};
use super::idle_deadline::IdleDeadline;
use super::pacing::Pacing;
use crate::bans::Bans;
use crate::config::Limits;
use crate::mesh::MeshConnector;
use crate::proxy::middleware::rules::Rules;
use crate::proxy::protocol::framing::HeadLimits;
use crate::proxy::routing::table::{Replica, Replicas, Table};
use crate::proxy::telemetry::access_log::Log;
use crate::proxy::telemetry::metrics::MetricsRegistry;
use crate::proxy::tls::certificate::Certificates;
use crate::proxy::tls::handshake::Tls;
use crate::proxy::transport::activity::{ActivityTracker, Timeouts};
use crate::proxy::transport::splice::{Pipes, Splicer};
use crate::proxy::transport::window::{ReceiveWindow, WindowBudget};
use crate::proxy::upstream::routed::RoutedReplicas;
use crate::proxy::upstream::wasm::Modules;
use crate::request_log::{RequestLog, RequestSink};
use crate::short_path::ShortPaths;

/// How often pooled replica connections are checked.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The copy buffer size for upgraded connections.
const SCRATCH_BYTES: usize = 64 << 10;
/// How long an idle connection keeps hyper's two 8 KiB buffers.
const BUFFER_RETENTION: Duration = Duration::from_secs(1);
/// Above this many connections with buffers, each frees them as soon as it is idle.
const BUFFERED_CONNECTIONS_MAX: usize = 256;
/// The same limit for a connection whose requests are infrequent. The allocator rarely returns freed buffers to the
/// system, so a burst of such connections must not hold many at once.
const INFREQUENT_BUFFERED_CONNECTIONS_MAX: usize = 16;
/// The minimum interval between log messages about refused connections.
const REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;

/// The inputs for creating a worker.
pub struct WorkerConfig {
    pub limits: Limits,
    pub trusted_proxies: Vec<IpNet>,
    pub modules: Arc<dyn Modules>,
    pub mesh: Arc<dyn MeshConnector>,
    pub routed: RoutedReplicas,
    pub short_paths: ShortPaths,
    pub metrics: Arc<MetricsRegistry>,
    pub admission: Arc<Admission>,
    pub bans: Arc<Bans>,
    /// The budget for the HTTP/2 receive windows of all workers.
    pub window_budget: Arc<WindowBudget>,
    pub log: Option<Log>,
    pub request_sink: Option<Arc<dyn RequestSink>>,
    /// The port to which clients without TLS are redirected.
    pub https_port: Option<u16>,
    /// The address of the cluster's HTTP API.
    pub api: Option<SocketAddr>,
}

pub struct Worker {
    pub limits: Limits,
    trusted_proxies: Vec<IpNet>,
    pub modules: Arc<dyn Modules>,
    pub mesh: Arc<dyn MeshConnector>,
    pub routed: RoutedReplicas,
    pub short_paths: ShortPaths,
    pub log: Option<Log>,
    pub request_log: Option<RequestLog>,
    pub metrics: Arc<MetricsRegistry>,
    pub admission: Arc<Admission>,
    pub bans: Arc<Bans>,
    /// The value of [`Bans::additions`] at the last tick.
    ban_additions: Cell<u64>,
    window_budget: Arc<WindowBudget>,
    pub https_port: Option<u16>,
    timeouts: Cell<Timeouts>,
    connect_time_max: Cell<Duration>,
    tls: RefCell<Option<Tls>>,
    api: Option<Rc<Replica>>,
    table: RefCell<Rc<Table>>,
    replicas: RefCell<Replicas>,
    /// The number of replicas in the table. The others were removed and are finishing their requests.
    routed_count: Cell<usize>,
    /// When pooled replica connections were last checked.
    swept_at: Cell<u64>,
    /// Notified when a held request may be deliverable: a new table is in use, or a replica accepts connections again.
    pub replica_reachable: Notify,
    /// The release queues for held requests.
    pub pacing: Pacing,
    started: Instant,
    /// Milliseconds since `started`, as of the last tick.
    clock: Arc<AtomicU64>,
    /// Whether ticks are infrequent, so that the clock may be far behind.
    is_idle: Cell<bool>,
    resumed: Notify,
    /// Indexed by key. Every HTTP/2 stream adds and removes an entry.
    watched: RefCell<Vec<Option<WatchedConnection>>>,
    /// The keys of the empty entries.
    free_keys: RefCell<Vec<usize>>,
    random: Cell<u64>,
    phase: Cell<Phase>,
    /// Set while keep-alive is suspended, and once the worker is closing.
    idle_deadline: Cell<Option<IdleDeadline>>,
    phase_changed: Notify,
    /// Open connections, including upgraded ones. A shutdown completes when the last one closes.
    open_connections: Cell<usize>,
    connection_closed: Notify,
    /// Connections that hyper currently serves.
    buffered_connections: Cell<usize>,
    /// Connections and streams refused because of a connection limit, and when that was last logged.
    refused_count: Cell<u64>,
    refusal_logged_at: Cell<Option<u64>>,
    scratch: RefCell<Vec<u8>>,
    pipes: Arc<Pipes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Serving,
    /// Still accepts connections, but closes each after its next response.
    LastRequests,
    Closing,
    Aborting,
}

struct WatchedConnection {
    activity: Arc<ActivityTracker>,
    waker: Waker,
}

/// Removes a connection from the set that the tick checks.
pub struct WatchGuard {
    worker: Rc<Worker>,
    key: usize,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.worker.watched.borrow_mut()[self.key] = None;
        self.worker.free_keys.borrow_mut().push(self.key);
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker")
            .field("open", &self.open_connections)
            .field("phase", &self.phase)
            .finish_non_exhaustive()
    }
}

impl Worker {
    pub fn new(config: WorkerConfig) -> Worker {
        Worker {
            pacing: Pacing::new(config.limits.paced_max, config.limits.paced_time_max),
            timeouts: Cell::new(resolve_timeouts(&config.limits, &ProxySettings::default())),
            connect_time_max: Cell::new(config.limits.connect_time_max),
            limits: config.limits,
            trusted_proxies: config.trusted_proxies,
            modules: config.modules,
            mesh: config.mesh,
            routed: config.routed,
            short_paths: config.short_paths,
            log: config.log,
            request_log: config.request_sink.map(RequestLog::new),
            metrics: config.metrics,
            admission: config.admission,
            bans: config.bans,
            ban_additions: Cell::new(0),
            window_budget: config.window_budget,
            https_port: config.https_port,
            tls: RefCell::default(),
            api: config.api.map(|address| Rc::new(Replica::for_api(address))),
            table: RefCell::default(),
            replicas: RefCell::default(),
            routed_count: Cell::new(0),
            swept_at: Cell::new(0),
            replica_reachable: Notify::new(),
            started: Instant::now(),
            clock: Arc::new(AtomicU64::new(0)),
            is_idle: Cell::new(false),
            resumed: Notify::new(),
            watched: RefCell::default(),
            free_keys: RefCell::default(),
            random: Cell::new(rand::random()),
            phase: Cell::new(Phase::Serving),
            idle_deadline: Cell::new(None),
            refused_count: Cell::new(0),
            refusal_logged_at: Cell::new(None),
            phase_changed: Notify::new(),
            open_connections: Cell::new(0),
            connection_closed: Notify::new(),
            buffered_connections: Cell::new(0),
            scratch: RefCell::default(),
            pipes: Arc::default(),
        }
    }

    pub fn trusts(&self, peer: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&peer))
            || self.table.borrow().ingress.settings.trusts(peer)
    }

    pub fn table(&self) -> Rc<Table> {
        Rc::clone(&self.table.borrow())
    }

    /// The TLS configuration for connections to this local address.
    pub fn tls_config(&self, address: IpAddr) -> Option<Arc<ServerConfig>> {
        Some(self.tls.borrow_mut().as_mut()?.config(address))
    }

    pub fn now(&self) -> u64 {
        self.clock.load(Ordering::Relaxed)
    }

    /// The earliest time at which a replica's connection may have become idle, for a request that cannot be retried.
    pub fn idle_since_min(&self) -> u64 {
        let idle_max = self.limits.replica_idle_time_unretried_max.as_millis();
        (self.now() + 1).saturating_sub(u64::try_from(idle_max).unwrap_or(u64::MAX))
    }

    pub fn clock(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.clock)
    }

    pub fn head_limits(&self) -> HeadLimits {
        HeadLimits { head_bytes_max: self.limits.head_bytes_max, fields_max: self.limits.fields_max }
    }

    pub fn timeouts(&self) -> Timeouts {
        self.timeouts.get()
    }

    /// The time in which a replica must accept a connection.
    pub fn connect_time_max(&self) -> Duration {
        self.connect_time_max.get()
    }

    pub fn watch(self: &Rc<Worker>, activity: Arc<ActivityTracker>, waker: Waker) -> WatchGuard {
        let mut watched = self.watched.borrow_mut();
        let key = self.free_keys.borrow_mut().pop().unwrap_or_else(|| {
            watched.push(None);
            watched.len() - 1
        });

        watched[key] = Some(WatchedConnection { activity, waker });
        WatchGuard { worker: Rc::clone(self), key }
    }

    /// SplitMix64: fast, and random enough for replica selection and request IDs.
    pub fn random(&self) -> u64 {
        let state = self.random.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.random.set(state);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub fn random_pair(&self) -> [u32; 2] {
        let random = self.random();
        [random as u32, (random >> 32) as u32]
    }

    pub fn is_closing(&self) -> bool {
        self.phase.get() != Phase::Serving
    }

    /// Whether each connection is closed after its next response.
    pub fn is_keep_alive_disabled(&self) -> bool {
        self.idle_deadline.get().is_some()
    }

    /// Has no effect on a closing worker. The next tick wakes the connections.
    pub fn suspend_keep_alive(&self, is_suspended: bool) {
        if !self.is_closing() {
            self.resume();
            self.idle_deadline.set(is_suspended.then(|| IdleDeadline::for_stop(self.now())));
        }
    }

    pub fn is_accepting(&self) -> bool {
        matches!(self.phase.get(), Phase::Serving | Phase::LastRequests)
    }

    /// Whether a connection that was accepted and last sent a response at these times is closed now if it is idle.
    pub fn is_closing_idle(&self, accepted_at: u64, sent_at: u64) -> bool {
        let deadline = self.idle_deadline.get();
        deadline.is_some_and(|deadline| deadline.after_response(sent_at).has_passed(accepted_at, self.now()))
    }

    /// Records a request on a connection that was accepted before the worker began to close.
    pub fn record_reuse(&self) {
        if let Some(deadline) = self.idle_deadline.get() {
            self.idle_deadline.set(Some(deadline.postponed(self.now())));
        }
    }

    pub fn is_aborting(&self) -> bool {
        self.phase.get() == Phase::Aborting
    }

    /// Completes when the worker must stop accepting.
    pub async fn wait_for_closing(&self) {
        while self.is_accepting() {
            self.phase_changed.notified().await;
        }
    }

    /// Completes when the remaining connections must be aborted.
    pub async fn wait_for_abort(&self) {
        while !self.is_aborting() {
            self.phase_changed.notified().await;
        }
    }

    /// Completes at the next change of the phase or of [`Worker::ban_additions`].
    pub async fn wait_for_change(&self) {
        self.phase_changed.notified().await;
    }

    /// A number that changes when open connections must check whether their client is banned.
    pub fn ban_additions(&self) -> u64 {
        self.ban_additions.get()
    }

    pub fn scratch(&self) -> std::cell::RefMut<'_, Vec<u8>> {
        let mut scratch = self.scratch.borrow_mut();
        scratch.resize(SCRATCH_BYTES, 0);
        scratch
    }

    pub fn new_receive_window(&self) -> ReceiveWindow {
        ReceiveWindow::new(Arc::clone(&self.window_budget))
    }

    pub fn splicer(&self) -> Splicer {
        Splicer::new(Arc::clone(&self.pipes))
    }

    pub fn buffer_guard(self: &Rc<Worker>) -> BufferGuard {
        self.buffered_connections.set(self.buffered_connections.get() + 1);
        BufferGuard(Rc::clone(self))
    }

    pub fn has_open(&self) -> bool {
        self.open_connections.get() > 0
    }

    /// Completes when an open connection closes.
    pub async fn wait_for_connection_close(&self) {
        self.connection_closed.notified().await;
    }

    pub fn shutdown_guard(self: &Rc<Worker>) -> ShutdownGuard {
        self.open_connections.set(self.open_connections.get() + 1);
        ShutdownGuard(Rc::clone(self))
    }

    pub fn apply(
        &self,
        tables: &Tables,
        certificates: Option<Arc<Certificates>>,
        rules: &HashMap<ServiceName, Arc<Rules>>,
    ) {
        let defaults = ProxySettings::default();
        let settings = tables.ingress.as_ref().map_or(&defaults, |ingress| &ingress.settings);
        self.timeouts.set(resolve_timeouts(&self.limits, settings));
        self.connect_time_max.set(settings.connect_timeout.unwrap_or(self.limits.connect_time_max));

        let unchanged =
            self.tls.take().filter(|tls| certificates.as_ref().is_some_and(|new| Arc::ptr_eq(new, &tls.certificates)));
        self.tls.replace(unchanged.or_else(|| certificates.clone().map(Tls::new)));

        let mut replicas = self.replicas.borrow_mut();
        let table = self.table().next(tables, rules, certificates, self.api.as_ref(), &mut replicas, &self.metrics);
        self.routed_count.set(replicas.iter().filter(|replica| replica.target.get().is_some()).count());
        drop(replicas);
        drop(self.table.replace(Rc::new(table)));

        self.replicas.borrow().notify_draining(tables);
        self.prune();
        self.replica_reachable.notify_waiters();
    }

    /// Marks the worker as idle if nothing needs frequent ticks, and returns whether it is idle.
    pub fn try_idle(&self) -> bool {
        self.is_idle.set(!self.has_open() && !self.is_closing());
        self.is_idle.get()
    }

    /// Updates the clock and the pools of an idle worker. Call it before a new connection uses them.
    pub fn resume(&self) {
        if self.is_idle.replace(false) {
            self.tick();
            self.resumed.notify_one();
        }
    }

    /// Completes when an idle worker needs frequent ticks again.
    pub async fn wait_for_resume(&self) {
        self.resumed.notified().await;
    }

    pub fn flush_request_log(&self) {
        if let Some(request_log) = &self.request_log {
            request_log.flush();
        }
    }

    /// Returns whether this tick has swept the pooled connections.
    pub fn tick(&self) -> bool {
        let now = millis(self.started.elapsed());
        self.clock.store(now, Ordering::Relaxed);
        let timeouts = self.timeouts();

        let ban_additions = self.bans.additions();
        if self.ban_additions.replace(ban_additions) != ban_additions {
            self.wake_connections();
        }

        // An idle worker would otherwise keep checking the empty entries of its peak load.
        if self.free_keys.borrow().len() == self.watched.borrow().len() {
            self.free_keys.take();
            self.watched.take();
        }

        for watched in self.watched.borrow().iter().flatten() {
            watched.activity.tick();
            if self.is_keep_alive_disabled() || watched.activity.is_due(timeouts) {
                watched.waker.wake_by_ref();
            }
        }

        let idle_max = millis(self.limits.replica_idle_time_max);
        // With hundreds of replicas, this sweep is most of an idle proxy's work.
        let is_sweep_due = now.saturating_sub(self.swept_at.get()) >= millis(SWEEP_INTERVAL).min(idle_max / 10);
        if is_sweep_due {
            self.swept_at.set(now);
            for replica in self.replicas.borrow().iter().chain(&self.api) {
                replica.sweep(now, idle_max);
            }
        }

        if self.replicas.borrow().iter().len() > self.routed_count.get() {
            self.prune();
        }
        is_sweep_due
    }

    /// Drops idle replicas that are no longer in the tables, and their pooled connections, which a stopping server
    /// waits for.
    fn prune(&self) {
        if self.replicas.borrow_mut().prune() {
            self.metrics.prune();
        }
    }

    /// Closes the pooled replica connections.
    pub fn disconnect(&self) {
        for replica in self.replicas.borrow().iter().chain(&self.api) {
            replica.disconnect();
        }
    }

    /// Whether a replica is in the tables.
    pub fn routes_to(&self, replica: ReplicaId) -> bool {
        let table = self.table.borrow();
        table.services.values().any(|service| service.backends.iter().any(|backend| backend.replica.id == replica))
    }

    pub fn enter(&self, phase: Phase) {
        self.resume();
        self.phase.set(phase);
        if self.idle_deadline.get().is_none() {
            let deadline =
                if phase == Phase::LastRequests { IdleDeadline::for_stop } else { IdleDeadline::for_handover };
            self.idle_deadline.set(Some(deadline(self.now())));
        }

        self.wake_connections();
    }

    fn wake_connections(&self) {
        self.phase_changed.notify_waiters();
        for watched in self.watched.borrow().iter().flatten() {
            watched.waker.wake_by_ref();
        }
    }

    /// A permit for a client connection, unless the limit is reached.
    pub fn admit(&self, peer: SocketAddr) -> Option<Permit> {
        let peer = peer.ip().to_canonical();
        self.admission.admit(peer).inspect_err(|limit| self.record_refusal(peer, limit.reason())).ok()
    }

    /// Counts a failure to accept or open a connection as a reached limit, if no file descriptor was free.
    pub fn record_socket_error(&self, error: &io::Error) {
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            self.metrics.record_refusal(OPEN_FILE_LIMIT);
        }
    }

    /// Counts a refused connection or stream. It is logged once a minute at most: an attack must not fill the log too.
    pub fn record_refusal(&self, peer: IpAddr, reason: &'static str) {
        self.metrics.record_refusal(reason);

        let refused_count = self.refused_count.get() + 1;
        self.refused_count.set(refused_count);
        let now = self.now();
        if self.refusal_logged_at.get().is_none_or(|logged_at| now.saturating_sub(logged_at) >= REFUSAL_LOG_INTERVAL_MS)
        {
            self.refusal_logged_at.set(Some(now));
            tracing::warn!(%peer, refused = refused_count, reason, "refusing connections: a limit is reached");
        }
    }
}

fn resolve_timeouts(limits: &Limits, settings: &ProxySettings) -> Timeouts {
    Timeouts {
        head: millis(settings.header_timeout.unwrap_or(limits.head_time_max)),
        idle: millis(settings.idle_timeout.unwrap_or(limits.idle_time_max)),
        body: millis(settings.body_timeout.unwrap_or(limits.body_idle_time_max)),
        send: millis(settings.send_timeout.unwrap_or(limits.send_idle_time_max)),
        half_close: millis(settings.half_close_timeout.unwrap_or(limits.half_close_time_max)),
        buffers: millis(BUFFER_RETENTION),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Delays a shutdown until it is dropped.
pub struct ShutdownGuard(Rc<Worker>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.open_connections.set(self.0.open_connections.get() - 1);
        self.0.connection_closed.notify_waiters();
    }
}

/// A connection that currently has a hyper instance.
pub struct BufferGuard(Rc<Worker>);

impl BufferGuard {
    /// Whether the connection should free its buffers as soon as it is idle.
    pub fn should_free_buffers(&self, has_frequent_requests: bool) -> bool {
        self.0.buffered_connections.get()
            > if has_frequent_requests { BUFFERED_CONNECTIONS_MAX } else { INFREQUENT_BUFFERED_CONNECTIONS_MAX }
    }
}

impl Drop for BufferGuard {
    fn drop(&mut self) {
        self.0.buffered_connections.set(self.0.buffered_connections.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Context;

    use orca_model::route::Ingress;

    use super::*;
    use crate::mesh::NoMesh;
    use crate::proxy::server::connection::Connection;
    use crate::proxy::upstream::wasm::NoModules;

    fn worker() -> Worker {
        Worker::new(WorkerConfig {
            limits: Limits::default(),
            trusted_proxies: Vec::new(),
            modules: Arc::new(NoModules),
            mesh: Arc::new(NoMesh),
            routed: RoutedReplicas::default(),
            short_paths: ShortPaths::default(),
            metrics: Arc::default(),
            admission: Arc::new(Admission::new(&Limits::default())),
            bans: Arc::default(),
            window_budget: Arc::default(),
            log: None,
            request_sink: None,
            https_port: None,
            api: None,
        })
    }

    fn has_resumed(worker: &Worker) -> bool {
        pin!(worker.wait_for_resume()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn timeouts_in_the_tables_apply_until_they_are_removed() {
        let worker = worker();
        let time = Some(Duration::from_secs(7));
        let settings = ProxySettings { send_timeout: time, connect_timeout: time, ..ProxySettings::default() };
        let ingress = Some(Arc::new(Ingress { settings, ..Ingress::default() }));
        let current = || (worker.timeouts().send, worker.timeouts().body, worker.connect_time_max().as_secs());
        worker.apply(&Tables { ingress, ..Tables::default() }, None, &HashMap::new());
        assert_eq!(current(), (7_000, 60_000, 7));
        worker.apply(&Tables::default(), None, &HashMap::new());
        assert_eq!(current(), (300_000, 60_000, 1));
    }

    #[test]
    fn a_connection_is_watched_until_its_own_guard_is_dropped() {
        let worker = Rc::new(worker());
        let activities = [(); 3].map(|()| Arc::new(ActivityTracker::new(worker.clock())));
        let watch = |index: usize| worker.watch(Arc::clone(&activities[index]), Waker::noop().clone());
        let watched_after_tick = || {
            worker.tick();
            activities.each_ref().map(|activity| Arc::strong_count(activity) > 1)
        };

        let first = watch(0);
        let second = watch(1);
        drop(first);
        let third = watch(2);
        assert_eq!(watched_after_tick(), [false, true, true]);
        assert_eq!(worker.watched.borrow().len(), 2, "an empty entry is reused");

        drop(second);
        assert_eq!(watched_after_tick(), [false, false, true]);
        drop(third);
        assert_eq!(watched_after_tick(), [false; 3]);
        assert!(worker.watched.borrow().is_empty());
    }

    #[test]
    fn an_idle_worker_updates_its_clock_when_it_resumes() {
        let mut worker = worker();
        worker.started -= Duration::from_millis(900);
        assert!(worker.try_idle());
        assert!(!has_resumed(&worker));
        worker.resume();
        assert!(worker.now() >= 900);
        assert!(has_resumed(&worker));
        worker.resume();
        assert!(!has_resumed(&worker), "further connections must not postpone the next tick");
    }

    #[test]
    fn only_a_request_on_an_earlier_connection_keeps_the_idle_ones_open() {
        let worker = Rc::new(worker());
        let peer = "127.0.0.1:1".parse().unwrap();
        let earlier_connection = Connection::new(Rc::clone(&worker), peer, worker.admit(peer).unwrap());
        worker.enter(Phase::LastRequests);

        worker.clock.store(900, Ordering::Relaxed);
        earlier_connection.start_request();
        worker.clock.store(1_800, Ordering::Relaxed);
        Connection::new(Rc::clone(&worker), peer, worker.admit(peer).unwrap()).start_request();
        assert!(!worker.is_closing_idle(0, 0));

        worker.clock.store(1_900, Ordering::Relaxed);
        assert!(worker.is_closing_idle(0, 0));
    }

    #[test]
    fn a_worker_is_not_idle_with_a_connection_or_while_it_closes() {
        let worker = Rc::new(worker());
        let connection = worker.shutdown_guard();
        assert!(!worker.try_idle());
        drop(connection);
        assert!(worker.try_idle());
        worker.enter(Phase::LastRequests);
        assert!(has_resumed(&worker));
        assert!(!worker.try_idle());
    }
}
