//! A worker's view of the [`Tables`]: indexed for lookup, and linked to the state that outlives a table, namely
//! connection pools, replica health and counters.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, header};
use orca_model::collections::SortedSet;
use orca_model::domain::tables::DomainTables;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::network::path::{covers, is_api_path};
use orca_model::resource::Memory;
use orca_model::route::{Ingress, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::spec;
use orca_model::spec::Protocol;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::backend::{BackendEntry, ReplicaHandle};
use super::balance::{Health, Locality, choose};
use super::port::Scope;
use super::route::Routes;
use crate::proxy::middleware::https::{HttpsPolicy, TlsRequirement};
use crate::proxy::middleware::rewrite::Rewrite;
use crate::proxy::middleware::rules::Rules;
use crate::proxy::middleware::sticky::{Affinity, rendezvous_score};
use crate::proxy::protocol::body::Body;
use crate::proxy::telemetry::demand::{DemandCounter, DemandGuard};
use crate::proxy::telemetry::metrics;
use crate::proxy::telemetry::metrics::{MetricsRegistry, ReplicaTraffic, TrafficKind};
use crate::proxy::tls::certificate::Certificates;
use crate::proxy::upstream::h2::H2Pool;
use crate::proxy::upstream::pool::Pool;
use crate::proxy::upstream::target::Target;
use crate::request_log::LoggedService;

/// How long a client may take to acknowledge a WebSocket close request.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
/// The close timeout when requests are waiting for the replica to stop.
const CLOSE_TIME_MIN: Duration = Duration::from_millis(250);

/// The prefix that the cluster's HTTP API serves on its host. A route for that host can take the paths that it does not use.
const API_PATH: &str = "/api";
/// The API timeout. Some responses wait for a deploy.
const API_TIME_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub struct Table {
    routes: Rc<RouteIndex>,
    /// The service of each route, in the order of [`RouteIndex::keys`].
    destinations: Vec<Rc<Service>>,
    pub services: HashMap<ServiceName, Rc<Service>>,
    /// Shared by all workers, so that one more domain rebuilds no index.
    domains: DomainTables,
    /// The certificates served to clients, if TLS is enabled.
    pub certificates: Option<Arc<Certificates>>,
    /// ACME challenge responses by token (RFC 8555, section 8.3).
    challenges: HashMap<String, String>,
    api: Option<Api>,
    pub ingress: Arc<Ingress>,
    /// Whether any service has `tls_passthrough`. Otherwise no ClientHello is inspected before the handshake.
    pub has_passthrough: bool,
}

/// Maps a request to the position of its route. Consecutive tables with the same routes share it.
#[derive(Debug, Default)]
struct RouteIndex {
    keys: Vec<RouteKey>,
    positions: Routes<usize>,
}

#[derive(Debug)]
struct Api {
    host: String,
    service: Rc<Service>,
}

#[derive(Debug)]
pub struct Service {
    pub name: ServiceName,
    pub logged_as: Rc<LoggedService>,
    pub backends: Vec<Backend>,
    pub no_backend_reason: NoBackendReason,
    pub response_timeout: Duration,
    /// How long a request may wait while the service's replica is being replaced.
    pub hold: Option<Duration>,
    /// The maximum size of a response head in bytes.
    pub response_head_max: usize,
    /// The counters of requests that reached no replica.
    pub unserved: Arc<metrics::CounterSet>,
    /// Present if the service can sleep.
    demand: Option<Arc<DemandCounter>>,
    /// Additional request rules from the service's file.
    pub rules: Option<Arc<Rules>>,
    pub https: HttpsPolicy,
    /// Overrides the client's `Host` header in requests to replicas.
    pub host: Option<HeaderValue>,
    /// External requests get the maintenance page.
    pub is_in_maintenance: bool,
    /// Other projects may use it for `forward_auth`.
    pub is_internal: bool,
    /// The deadline of a gRPC call overrides `response_timeout`.
    honors_grpc_deadlines: bool,
    /// The requests that an element of `port_routes` serves; `None` for the service itself.
    scope: Option<Scope>,
    /// The same service at other ports of its replicas. The first match applies.
    port_routes: Vec<Rc<Service>>,
    /// The entry of the tables that it was built from; `None` for the HTTP API.
    source: Option<Arc<Upstream>>,
}

pub type Backend = BackendEntry<Rc<Replica>, BackendData>;

/// The part of a backend that only a worker needs.
#[derive(Debug, Clone)]
pub struct BackendData {
    /// The request rules of its revision.
    pub rewrite: Option<Rc<Rewrite>>,
    /// The request counters of its revision.
    pub counter_set: Arc<metrics::CounterSet>,
}

/// A worker's state for a replica, kept while the replica is in the tables or serves a request.
#[derive(Debug)]
pub struct Replica {
    pub id: ReplicaId,
    /// The replica's location in the current tables. Requests started under earlier tables recheck it before sending,
    /// because another container may have taken over the address.
    pub target: Cell<Option<Target>>,
    /// Replaces the port of `target`. Each port of a replica has its own pools and health.
    pub port: Option<u16>,
    pub pool: RefCell<Pool>,
    /// The pool for a service whose replicas use HTTP/2.
    pub h2_pool: H2Pool,
    pub health: Cell<Health>,
    pub replica_traffic: Arc<ReplicaTraffic>,
    drain: Cell<Option<Drain>>,
    /// Notified when the drain starts or its time is shortened.
    drain_changed: Notify,
}

/// A replica's drain: when it was first seen, and the time allowed for closing its WebSockets.
#[derive(Debug, Clone, Copy)]
struct Drain {
    since: Instant,
    within: Duration,
}

/// The replicas of one worker.
#[derive(Debug, Default)]
pub struct Replicas(HashMap<(ReplicaId, Option<u16>), Rc<Replica>>);

impl<T> Default for Routes<T> {
    fn default() -> Routes<T> {
        Routes::new(std::iter::empty())
    }
}

fn head_max(upstream: &Upstream) -> Memory {
    upstream.response_head_max.unwrap_or(spec::Service::RESPONSE_HEAD_MAX)
}

impl Table {
    /// Builds the table that follows this one. Unchanged services and routes are shared.
    pub fn next(
        &self,
        tables: &Tables,
        rules: &HashMap<ServiceName, Arc<Rules>>,
        certificates: Option<Arc<Certificates>>,
        api: Option<&Rc<Replica>>,
        replicas: &mut Replicas,
        registry: &MetricsRegistry,
    ) -> Table {
        let mut services = HashMap::with_capacity(tables.services.len());
        let previous: Vec<_> = replicas.0.values().map(|replica| (Rc::clone(replica), replica.target.take())).collect();
        let ingress = tables.ingress.clone().unwrap_or_default();

        for (name, upstream) in &tables.services {
            let rules = rules.get(name);
            if let Some(service) = self.services.get(name)
                && service.source.as_ref() == Some(upstream)
                && service.rules.as_ref().map(Arc::as_ptr) == rules.map(Arc::as_ptr)
                && service.is_in_maintenance == ingress.maintenance.contains(name)
            {
                let other_ports = service.port_routes.iter().flat_map(|other| &other.backends);
                for backend in service.backends.iter().chain(other_ports) {
                    backend.replica.target.set(Some(backend.target));
                }
                services.insert(name.clone(), Rc::clone(service));
                continue;
            }

            let mut build_service = |scope: Option<Scope>| {
                let mut backends = Vec::with_capacity(upstream.backends.len());
                for backend in &upstream.backends {
                    let target = Target::for_backend(backend);
                    let route = scope.as_ref().and_then(|scope| scope.route(upstream, backend.revision));
                    let port = route.map(|route| route.port);
                    if target.is_portless() || (port.is_some() && target == Target::Module) {
                        continue;
                    }

                    let replica = replicas.replica(backend.replica, port, registry);
                    replica.target.set(Some(target));
                    let rewrite = rules.and_then(|rules| rules.rewrite(backend.revision)).cloned().map(Rc::new);
                    let data = BackendData { rewrite, counter_set: registry.revision(name, backend.revision) };
                    let mut backend = Backend::new(upstream, backend, replica, data);
                    backend.protocol = route.map_or(backend.protocol, |route| route.protocol);
                    backends.push(backend);
                }

                Service {
                    name: name.clone(),
                    logged_as: Rc::new(LoggedService::new(name.clone())),
                    backends,
                    no_backend_reason: upstream.no_backend_reason,
                    response_timeout: upstream.response_timeout,
                    hold: upstream.hold,
                    response_head_max: usize::try_from(head_max(upstream).0).unwrap_or(usize::MAX),
                    unserved: registry.unserved(name),
                    demand: registry.demand.counter(name, upstream),
                    rules: rules.cloned(),
                    https: HttpsPolicy::for_edge(&upstream.edge),
                    host: None,
                    is_in_maintenance: ingress.maintenance.contains(name),
                    is_internal: upstream.endpoint.internal,
                    honors_grpc_deadlines: upstream.honors_grpc_deadlines,
                    scope,
                    port_routes: Vec::new(),
                    source: Some(Arc::clone(upstream)),
                }
            };

            let mut service = build_service(None);

            for scope in Scope::all(upstream) {
                service.port_routes.push(Rc::new(build_service(Some(scope))));
            }

            services.insert(name.clone(), Rc::new(service));
        }

        for (replica, target) in previous {
            // The replica has left the tables, or its path has changed. Its node counts open connections during a drain.
            if replica.target.get() != target {
                replica.disconnect();
            }
        }

        let resolved = tables.routes.iter().filter_map(|(key, name)| {
            let Some(service) = services.get(name) else {
                tracing::error!(route = %key.0, service = %name, "a route refers to a service that is not in the routing tables");
                return None;
            };
            Some((key, Rc::clone(service)))
        });

        let (keys, destinations): (Vec<&RouteKey>, Vec<Rc<Service>>) = resolved.unzip();
        let routes = if self.routes.keys.iter().eq(keys.iter().copied()) {
            Rc::clone(&self.routes)
        } else {
            let positions = Routes::new(keys.iter().copied().zip(0_usize..));
            Rc::new(RouteIndex { keys: keys.into_iter().cloned().collect(), positions })
        };

        let certificate_info = &tables.certificates;
        let api = certificate_info.api_host.clone().map(|host| Api { host, service: Rc::new(api_service(api)) });
        Table {
            routes,
            destinations,
            services,
            domains: tables.domains.clone(),
            certificates,
            challenges: certificate_info
                .challenges
                .values()
                .map(|challenge| (challenge.token.clone(), challenge.authorization.clone()))
                .collect(),
            api,
            ingress,
            has_passthrough: tables.services.values().any(|upstream| upstream.edge.tls_passthrough.is_some()),
        }
    }

    /// Finds the service for a request.
    pub fn find(&self, host: Option<&str>, path: &[u8]) -> Option<&Rc<Service>> {
        let found = self.routes.positions.find(host, path);
        if let Some(api) = &self.api
            && host == Some(&api.host)
            && covers(API_PATH.as_bytes(), path)
        {
            let has_own_route = self.routes.positions.has_exact(&api.host)
                && found.is_some_and(|(prefix, _)| prefix.len() >= API_PATH.len());
            if is_api_path(path) || !has_own_route {
                return Some(&api.service);
            }
        }

        let service = match host.and_then(|host| self.attached_services(host)) {
            Some(names) => self.find_attached(names, path)?,
            None => &self.destinations[*found?.1],
        };
        Some(service.at_other_port(host, path).unwrap_or(service))
    }

    /// The services to which a host is attached, unless it has routes of its own.
    fn attached_services(&self, host: &str) -> Option<&SortedSet<ServiceName>> {
        if self.domains.services.is_empty() || self.routes.positions.has_exact(host) {
            return None;
        }
        self.domains.services.get(host)
    }

    /// As among the routes of a host, the longest path wins.
    fn find_attached(&self, names: &SortedSet<ServiceName>, path: &[u8]) -> Option<&Rc<Service>> {
        let prefixes = names.iter().filter_map(|name| Some((name, self.domains.paths.get(name)?)));
        let prefixes = prefixes.flat_map(|(name, prefixes)| prefixes.iter().map(move |prefix| (name, prefix)));
        let matches = prefixes.filter(|(_, prefix)| covers(prefix.as_bytes(), path));

        let (name, _) = matches.max_by_key(|(_, prefix)| prefix.len())?;
        self.services.get(name)
    }

    /// The service that receives the TLS connections for a server name undecrypted. It never gets those for the API.
    pub fn find_passthrough(&self, host: &str) -> Option<Rc<Service>> {
        let is_api_host = self.api.as_ref().is_some_and(|api| api.host == host);
        self.find(Some(host), b"/").filter(|service| service.has_passthrough() && !is_api_host).cloned()
    }

    /// This table's version of a service from an earlier table, for the same requests.
    pub fn current(&self, earlier: &Service) -> Option<Rc<Service>> {
        let service = self.services.get(&earlier.name)?;
        let scope = earlier.scope.as_ref();
        let other = scope.and_then(|scope| service.at_other_port(scope.domain.as_deref(), scope.path.as_bytes()));
        Some(Rc::clone(other.unwrap_or(service)))
    }

    /// The response to a load balancer's health check, if `path` is the health path.
    pub fn health(&self, path: &[u8], is_head: bool, is_stopping: bool) -> Option<Response<Body>> {
        if self.ingress.settings.health_path.as_ref()?.as_bytes() != path {
            return None;
        }

        let (status, text) = match self.ingress.is_draining || is_stopping {
            true => (StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
            false if self.ingress.is_isolated => (StatusCode::SERVICE_UNAVAILABLE, "isolated\n"),
            false => (StatusCode::OK, "ok\n"),
        };

        let mut response = Response::new(if is_head { Body::empty() } else { Body::from_bytes(text.to_owned()) });
        *response.status_mut() = status;
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Some(response)
    }

    /// The response to an ACME challenge for host ownership.
    pub fn acme_response(&self, path: &[u8]) -> Option<&str> {
        if self.challenges.is_empty() {
            return None;
        }
        let token = path.strip_prefix(b"/.well-known/acme-challenge/")?;
        self.challenges.get(str::from_utf8(token).ok()?).map(String::as_str)
    }
}

/// The HTTP API as a service. It has separate counters, because the cluster does not treat it as a service. On a
/// node without the API it has no backend, so that no route receives the tokens of the API's clients there either.
fn api_service(replica: Option<&Rc<Replica>>) -> Service {
    let revision = Revision(0);
    let weight = 1;
    let protocol = Protocol::Http1;
    let data = BackendData { rewrite: None, counter_set: Arc::default() };
    let backend = replica.map(|replica| {
        let target = replica.target.get().unwrap_or(Target::Module);
        Backend { replica: Rc::clone(replica), revision, target, protocol, weight, data }
    });
    Service {
        name: ServiceName::new(static_label("orca"), static_label("api")),
        // A project of that name must not see these requests.
        logged_as: Rc::default(),
        backends: Vec::from_iter(backend),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: API_TIME_MAX,
        hold: None,
        response_head_max: usize::try_from(spec::Service::RESPONSE_HEAD_MAX.0).unwrap_or(usize::MAX),
        unserved: Arc::default(),
        demand: None,
        rules: None,
        // Requests to it contain tokens.
        https: HttpsPolicy { tls: TlsRequirement::Always, hsts: None },
        // The API accepts only local host names.
        host: Some(HeaderValue::from_static("localhost")),
        is_in_maintenance: false,
        is_internal: false,
        honors_grpc_deadlines: false,
        scope: None,
        port_routes: Vec::new(),
        source: None,
    }
}

fn static_label(text: &'static str) -> Label {
    Label::new(text).expect("a word is a label")
}

impl Service {
    /// Wakes the service if it sleeps, and keeps it awake until the result is dropped.
    pub fn begin_demand(&self) -> Option<DemandGuard> {
        Some(self.demand.as_ref()?.begin(!self.backends.is_empty()))
    }

    pub fn has_passthrough(&self) -> bool {
        self.source.as_ref().is_some_and(|upstream| upstream.edge.tls_passthrough.is_some())
    }

    pub fn passthrough_port(&self, revision: Revision) -> Option<u16> {
        self.source.as_ref()?.passthrough_port(revision)
    }

    fn at_other_port(&self, host: Option<&str>, path: &[u8]) -> Option<&Rc<Service>> {
        self.port_routes.iter().find(|other| other.scope.as_ref().is_some_and(|scope| scope.contains(host, path)))
    }

    /// The response timeout of a gRPC call. Its deadline, which is enforced separately, overrides the default timeout.
    /// A call without one may wait indefinitely for its first message, unless its client uses HTTP/1.1, where a cancelled
    /// call looks like a half-closed connection.
    pub fn call_timeout(&self, deadline: Option<Duration>, is_http2: bool) -> Duration {
        match deadline {
            Some(deadline) if self.honors_grpc_deadlines => deadline.saturating_add(self.response_timeout),
            None if self.honors_grpc_deadlines && is_http2 => Duration::MAX,
            Some(_) | None => self.response_timeout,
        }
    }

    /// Selects the replica for the next request. A replica in `avoid` is selected only if there is no other, regardless
    /// of affinity.
    pub fn choose(&self, now: u64, random: [u32; 2], avoid: &[ReplicaId], affinity: Affinity) -> Option<&Backend> {
        let available = || self.backends.iter().filter(|backend| backend.is_available(now, avoid));
        let mut newest = None;
        match affinity {
            Affinity::Any | Affinity::NewSession => {}
            Affinity::Replica(id) => {
                if let Some(backend) = available().find(|backend| backend.replica.id == id) {
                    return Some(backend);
                }
            }
            // A canary revision gets no more than its share.
            Affinity::Newest if self.backends.iter().any(|backend| backend.weight > 1) => {}
            Affinity::Newest => newest = available().map(|backend| backend.revision).max(),
            Affinity::Client(client) => {
                let rendezvous_score =
                    |backend: &&Backend| rendezvous_score(client, backend.replica.id, backend.weight);
                if let Some(backend) = available().max_by(|a, b| rendezvous_score(a).total_cmp(&rendezvous_score(b))) {
                    return Some(backend);
                }
            }
        }

        let candidate = |index: usize| {
            let backend: &Backend = &self.backends[index];
            let is_preferred = newest.is_none_or(|newest| backend.revision == newest);
            backend.candidate(TrafficKind::Request, backend.is_available(now, avoid) && is_preferred)
        };

        let locality = if affinity == Affinity::Any { Locality::BreaksTie } else { Locality::Ignored };
        choose(self.backends.len(), candidate, locality, random).map(|index| &self.backends[index])
    }
}

impl Replica {
    fn new(id: ReplicaId, port: Option<u16>, replica_traffic: Arc<ReplicaTraffic>) -> Replica {
        Replica {
            id,
            target: Cell::default(),
            port,
            pool: RefCell::default(),
            h2_pool: H2Pool::default(),
            health: Cell::default(),
            replica_traffic,
            drain: Cell::default(),
            drain_changed: Notify::default(),
        }
    }

    /// The cluster's HTTP API, which is not in any table.
    pub fn for_api(address: SocketAddr) -> Replica {
        let replica = Replica::new(ReplicaId(u64::MAX), None, Arc::default());
        replica.target.set(Some(Target::Address(address)));
        replica
    }

    /// Records a response. Returns whether the replica had failed before.
    pub fn record_success(&self) -> bool {
        self.health.replace(Health::default()) != Health::default()
    }

    fn start_drain(&self, within: Duration) {
        let previous = self.drain.get();
        if previous.is_some_and(|previous| previous.within <= within) {
            return;
        }
        let since = previous.map_or_else(Instant::now, |previous| previous.since);
        self.drain.set(Some(Drain { since, within }));
        // Otherwise pooled connections would stay open for as long as any WebSocket does.
        self.disconnect();
        self.drain_changed.notify_waiters();
    }

    /// Completes when one of the draining replica's WebSockets should be closed, at fraction `share` of the drain time.
    /// Returns the deadline for closing that WebSocket.
    pub async fn wait_for_drain(&self, share: f64) -> Instant {
        loop {
            // Register before the check, so that no notification is missed.
            let notified = self.drain_changed.notified();
            let Some(Drain { since, within }) = self.drain.get() else {
                notified.await;
                continue;
            };

            tokio::select! {
                () = notified => {}
                () = tokio::time::sleep_until(since + within.mul_f64(share)) => {
                    let grace = if within.is_zero() { CLOSE_TIME_MIN } else { CLOSE_TIME_MAX };
                    return Instant::now().max(since + within) + grace;
                }
            }
        }
    }

    /// Closes pooled connections that have been idle for `idle_max` milliseconds.
    pub fn sweep(&self, now: u64, idle_max: u64) {
        // A module in this process has no connections.
        if self.target.get() == Some(Target::Module) {
            return;
        }

        // An HTTP/2 connection may have been opened after the replica left the tables.
        let idle_max = if self.target.get().is_some() { idle_max } else { 0 };
        self.pool.borrow_mut().sweep(now, idle_max);
        self.h2_pool.sweep(now, idle_max);
    }

    /// Closes all pooled connections. Requests in flight continue.
    pub fn disconnect(&self) {
        self.pool.borrow_mut().clear();
        self.h2_pool.clear();
    }

    pub fn record_failure(&self, now: u64) {
        let mut health = self.health.get();
        if health.record_failure(now) {
            tracing::info!(replica = %self.id, "replica ejected from load balancing after consecutive failures");
        }
        self.health.set(health);
    }
}

impl ReplicaHandle for Rc<Replica> {
    fn id(&self) -> ReplicaId {
        self.id
    }

    fn is_ejected(&self, now: u64) -> bool {
        !self.health.get().is_available(now)
    }

    fn replica_traffic(&self) -> &ReplicaTraffic {
        &self.replica_traffic
    }
}

impl Replicas {
    fn replica(&mut self, id: ReplicaId, port: Option<u16>, registry: &MetricsRegistry) -> Rc<Replica> {
        Rc::clone(
            self.0.entry((id, port)).or_insert_with(|| Rc::new(Replica::new(id, port, registry.replica_traffic(id)))),
        )
    }

    /// Notifies the replicas that are draining according to `tables`.
    pub fn notify_draining(&self, tables: &Tables) {
        let drain: HashMap<&ReplicaId, &Duration> =
            tables.services.values().flat_map(|upstream| &upstream.leaving).collect();
        for replica in self.0.values() {
            if let Some(within) = drain.get(&replica.id).copied() {
                replica.start_drain(*within);
            }
        }
    }

    /// Removes idle replicas that are in no table. Returns whether there were any.
    pub fn prune(&mut self) -> bool {
        let previous = self.0.len();
        self.0.retain(|_, replica| Rc::strong_count(replica) > 1);
        self.0.len() < previous
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Rc<Replica>> {
        self.0.values()
    }
}

#[cfg(test)]
mod tests {
    use orca_model::route::{self, BackendLocation};

    use super::*;

    fn name(service: &str) -> ServiceName {
        ServiceName::new(Label::new("shop").unwrap(), Label::new(service).unwrap())
    }

    fn key(host: &str) -> RouteKey {
        RouteKey::try_from(format!("{host}/")).unwrap()
    }

    /// The services `api` and `web`, each with one replica and one host.
    fn tables() -> Tables {
        let mut tables = Tables::default();
        for (id, service) in [(1, "api"), (2, "web")] {
            let mut upstream = crate::compiled::tests::empty_upstream();
            upstream.backends.push(route::Backend {
                replica: ReplicaId(id),
                revision: Revision(1),
                location: BackendLocation::Local(SocketAddr::from(([127, 0, 0, 1], 1))),
                overlay_address: None,
                weight: 1,
                protocol: Protocol::Http1,
            });

            tables.services.insert(name(service), Arc::new(upstream));
            tables.routes.insert(key(&format!("{service}.test")), name(service));
        }
        tables
    }

    /// The worker's tables before and after a change.
    fn update(change: impl FnOnce(&mut Tables)) -> (Table, Table) {
        let mut replicas = Replicas::default();
        let registry = MetricsRegistry::default();
        let rules = HashMap::new();
        let previous = Table::default().next(&tables(), &rules, None, None, &mut replicas, &registry);
        let mut changed = tables();
        change(&mut changed);
        let updated = previous.next(&changed, &rules, None, None, &mut replicas, &registry);
        (previous, updated)
    }

    fn find(table: &Table, host: &str) -> Rc<Service> {
        Rc::clone(table.find(Some(host), b"/").unwrap())
    }

    #[test]
    fn an_attached_domain_has_the_paths_of_its_services_and_yields_to_a_route() {
        let (_, table) = update(|tables| {
            tables.routes.insert(key("*"), name("web"));
            tables.domains.paths = [(name("web"), vec!["/".into()]), (name("api"), vec!["/api".into()])].into();
            tables.domains.services = [
                ("both.test".to_owned(), [name("web"), name("api")].into()),
                ("only.test".to_owned(), [name("api")].into()),
                ("api.test".to_owned(), [name("web")].into()),
            ]
            .into();
        });
        let service = |host, path: &str| table.find(Some(host), path.as_bytes()).map(|service| service.name.clone());

        assert_eq!(service("both.test", "/api/x"), Some(name("api")));
        assert_eq!(service("both.test", "/apix"), Some(name("web")));
        assert_eq!(service("only.test", "/"), None, "it does not fall through to the route for any host");
        assert_eq!(service("api.test", "/"), Some(name("api")));
    }

    #[test]
    fn a_readiness_change_rebuilds_only_its_service() {
        let (previous, updated) =
            update(|tables| Arc::make_mut(tables.services.get_mut(&name("web")).unwrap()).backends.clear());
        assert!(Rc::ptr_eq(&previous.routes, &updated.routes));
        assert!(Rc::ptr_eq(&find(&previous, "api.test"), &find(&updated, "api.test")));
        assert!(find(&updated, "api.test").backends[0].replica.target.get().is_some());
        assert!(find(&updated, "web.test").backends.is_empty());
        assert!(find(&previous, "web.test").backends[0].replica.target.get().is_none());
    }

    #[test]
    fn routes_and_maintenance_change_while_the_services_stay_the_same() {
        let (_, moved) = update(|tables| _ = tables.routes.insert(key("api.test"), name("web")));
        assert_eq!(find(&moved, "api.test").name, name("web"));
        let (_, removed) = update(|tables| _ = tables.routes.remove(&key("api.test")));
        assert!(removed.find(Some("api.test"), b"/").is_none());
        assert_eq!(find(&removed, "web.test").name, name("web"));
        let ingress = Ingress { maintenance: [name("web")].into(), ..Ingress::default() };
        let (_, closed) = update(|tables| tables.ingress = Some(Arc::new(ingress)));
        assert!(find(&closed, "web.test").is_in_maintenance && !find(&closed, "api.test").is_in_maintenance);
    }

    #[test]
    fn no_route_receives_requests_for_the_api() {
        let api = Rc::new(Replica::for_api(SocketAddr::from(([127, 0, 0, 1], 1))));
        let registry = MetricsRegistry::default();

        let hosts = ["orca.corp.test", "*.corp.test", "*"];
        for (host, api) in hosts.into_iter().flat_map(|host| [(host, Some(&api)), (host, None)]) {
            for prefix in ["/", "/api", "/api/v1", "/api/v1/webhooks"] {
                let mut tables = tables();
                tables.certificates.api_host = Some("orca.corp.test".to_owned());
                tables.routes.insert(RouteKey::try_from(format!("{host}{prefix}")).unwrap(), name("web"));
                let table =
                    Table::default().next(&tables, &HashMap::new(), None, api, &mut Replicas::default(), &registry);

                let service = table.find(Some("orca.corp.test"), b"/api/v1/webhooks/1/deliveries").unwrap();

                assert_eq!(service.name.to_string(), "orca/api", "{host}{prefix}");
            }
        }
    }

    #[test]
    fn a_grpc_deadline_overrides_only_the_default_timeout() {
        let mut service = api_service(None);
        let deadline = Duration::from_secs(600);
        (service.response_timeout, service.honors_grpc_deadlines) = (spec::Service::RESPONSE_TIMEOUT, true);
        assert!(service.call_timeout(Some(deadline), true) > deadline);
        assert_eq!(service.call_timeout(None, true), Duration::MAX);
        assert_eq!(service.call_timeout(None, false), spec::Service::RESPONSE_TIMEOUT);
        service.honors_grpc_deadlines = false;
        assert_eq!(service.call_timeout(Some(deadline), true), spec::Service::RESPONSE_TIMEOUT);
        assert_eq!(service.call_timeout(None, true), spec::Service::RESPONSE_TIMEOUT);
    }
}
