//! Service discovery: resolves `cache:6379` and `cache.shop:6379` for every container on the node.
//!
//! Containers query Orca's resolver at the start of the cluster's `service_cidr`, which returns the service's
//! [virtual address](records). Where it can, eBPF [connects](direct) the client directly to a ready replica. All other
//! connections reach a [forwarder](crate::network::forward) at the virtual address, which connects to a replica on any
//! node.
//!
//! Queries wait during a restart, because systemd [keeps the sockets](socket_store). The next process serves them from
//! the routing tables in its checkpoint on disk, without waiting for its first tables.
//!
//! Normally an eBPF program *steers* the traffic for every virtual address and port to Orca's sockets. Without it,
//! [nftables rules](tproxy) do that. As a last resort, one listener is bound to each service's declared port.
//!
//! One route makes the whole range local, so no address is ever added or removed. The route and port 53 require
//! privileges. Without them, containers resolve only Docker's aliases on their own node. Modules do not use DNS: they
//! look up services in the [data plane](orca_dataplane::Services).

mod admission;
mod check;
mod direct;
mod external;
mod local_replicas;
mod name;
mod records;
mod response;
mod route;
mod server;
mod service_range;
mod socket_store;
mod tproxy;
mod virtual_port;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_dataplane::Services;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{DesiredStateVersion, Label, ReplicaId};
use orca_model::network;
use orca_model::report::symptoms::ResolverCheck;
use orca_model::route::Tables;
use orca_task::SpawnBoxed as _;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::info;

pub use self::direct::DirectConnections;
pub use self::name::PEERS_PREFIX;
use self::records::ListenerCoverage;
use self::service_range::ServiceRange;
pub use self::socket_store::{NamedSockets, SocketStore};
use crate::docker::{DnsMode, Docker};
use crate::network::callers::Callers;
use crate::network::expose::EbpfSwitch;
use crate::network::forward::{ForwardedConnections, Forwarder, Ingress};

/// The delay before the service range or a listener that could not be opened is tried again.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How often the setting of `orca dataplane on` and `off` is read.
const SWITCH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between scans for containers created before the resolver was available.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// A handle that applies routing tables to service discovery.
#[derive(Debug, Clone, Default)]
pub struct Discovery {
    tables: watch::Sender<Arc<Tables>>,
    /// See [`Discovery::announce`].
    announced_version: watch::Sender<DesiredStateVersion>,
    status: Arc<Mutex<Status>>,
    /// Cancelled when the first tables have been applied.
    opened: CancellationToken,
    /// The containers that resolve only this node's services.
    local_dns_replicas: Arc<Mutex<SortedSet<ReplicaId>>>,
    /// See [`Discovery::resolver_checks`].
    checks: watch::Sender<check::Checks>,
    direct: DirectConnections,
}

/// The state that service discovery takes over from the node's previous process.
#[derive(Debug, Default)]
pub struct PreviousProcess {
    /// It is still serving and is about to hand over.
    pub is_serving: bool,
    pub sockets: SocketStore,
    /// The tables in its checkpoint.
    pub tables: Tables,
}

#[derive(Debug, Default)]
struct Status {
    /// Why the resolver is not running, so that containers do not find services of other nodes.
    error: Option<String>,
    /// Why eBPF does not steer the traffic for the virtual addresses to Orca's sockets. Port 53 is then bound on the
    /// host.
    steering_failure: Option<String>,
    /// Why names resolve to the addresses of replicas instead of virtual addresses.
    virtual_address_error: Option<String>,
}

/// The state shared by the resolver and the listeners.
#[derive(Debug)]
struct DiscoveryState {
    tables: watch::Receiver<Arc<Tables>>,
    /// Whether tables have been applied. Until then, `tables` is from the checkpoint, and only the resolver runs.
    has_tables: AtomicBool,
    /// See [`Discovery::announce`].
    announced_version: watch::Receiver<DesiredStateVersion>,
    docker: Docker,
    sockets: SocketStore,
    services: Services,
    forwarded: ForwardedConnections,
    callers: Arc<Callers>,
    direct: DirectConnections,
    /// The setting of `orca dataplane on` and `off`.
    switch: EbpfSwitch,
    /// The node's previous process is still serving and is about to hand over.
    is_successor: bool,
    /// The virtual addresses and ports that lack a listener, which the resolver considers in its responses.
    coverage: RwLock<Arc<ListenerCoverage>>,
}

impl Status {
    /// Records the result of an attempt to open `range`, and logs the changes.
    fn update(&mut self, range: Ipv4Net, new: Status) {
        if self.steering_failure != new.steering_failure
            && let Some(reason) = &new.steering_failure
        {
            info!(why = reason, "virtual addresses are served without eBPF");
        }

        if self.error != new.error {
            match &new.error {
                Some(problem) => info!(error = problem, "containers can resolve only the services on this node"),
                None => info!(%range, "containers can resolve services on all nodes"),
            }
        }

        *self = new;
    }
}

impl DiscoveryState {
    /// The forwarder behind the virtual addresses.
    fn forwarder(&self) -> Forwarder {
        Forwarder {
            ingress: Ingress::Name(Arc::clone(&self.callers)),
            services: self.services.clone(),
            tables: self.tables.clone(),
            forwarded: self.forwarded.clone(),
            assigned_count: Arc::default(),
        }
    }
}

/// The reason services on other nodes cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    #[error(
        "the server is not permitted to listen on {0}; it needs CAP_NET_ADMIN and CAP_NET_BIND_SERVICE, which `orca \
         install-service` grants"
    )]
    NotPrivileged(Ipv4Net),
    #[error(
        "the service addresses {range} overlap {existing_route}, which this node has a route to; set `service_cidr` \
         under [network] in cluster.toml to another range, and deploy it"
    )]
    Overlap { range: Ipv4Net, existing_route: String },
    #[error(
        "another process is listening on {0}; if it is another Orca server, give one of them a different \
         `service_cidr`"
    )]
    Taken(Ipv4Addr),
    #[error("cannot serve DNS on {range}")]
    Failed {
        range: Ipv4Net,
        #[source]
        source: io::Error,
    },
}

impl Discovery {
    /// Applies table updates until the task set is dropped. Connections that are being forwarded then continue until
    /// the process exits.
    pub fn start(
        direct: DirectConnections,
        switch: EbpfSwitch,
        docker: Docker,
        forwarding: (Services, ForwardedConnections),
        previous: PreviousProcess,
        tasks: &mut JoinSet<()>,
    ) -> Discovery {
        let networks = local_replicas::routed_networks(&previous.tables);
        let callers =
            Callers::from_docker(docker.clone(), networks.into_iter().map(|(net, project)| (project, net)).collect());
        let discovery =
            Discovery::start_with_callers(callers, direct, switch, docker.clone(), forwarding, previous, tasks);
        tasks.spawn_boxed(docker.networks().maintain_egress_rules());
        tasks.spawn_boxed(docker.networks().maintain_ipv6());
        tasks.spawn_boxed(check::run(docker, discovery.tables.subscribe(), discovery.checks.clone()));
        discovery
    }

    /// The part of [`start`](Discovery::start) that tests use too, with a fixed set of networks in `callers`.
    fn start_with_callers(
        mut callers: Callers,
        direct: DirectConnections,
        switch: EbpfSwitch,
        docker: Docker,
        (services, forwarded): (Services, ForwardedConnections),
        previous: PreviousProcess,
        tasks: &mut JoinSet<()>,
    ) -> Discovery {
        let PreviousProcess { is_serving: is_successor, sockets, tables } = previous;
        let forwarded_clients = callers.subscribe_to_forwarded();
        let tables = watch::Sender::new(Arc::new(tables));
        let discovery = Discovery { tables, direct: direct.clone(), ..Discovery::default() };

        let state = Arc::new(DiscoveryState {
            tables: discovery.tables.subscribe(),
            has_tables: AtomicBool::new(false),
            sockets,
            services,
            forwarded,
            callers: Arc::new(callers),
            direct,
            switch,
            is_successor,
            coverage: RwLock::default(),
            announced_version: discovery.announced_version.subscribe(),
            docker: docker.clone(),
        });

        docker.networks().set_dns_mode(DnsMode::Pending);
        tasks.spawn_boxed(admission::admit_forwarded(forwarded_clients, Arc::clone(&state)));
        tasks.spawn_boxed(follow_tables(
            state,
            docker.clone(),
            Arc::clone(&discovery.status),
            discovery.opened.clone(),
        ));
        tasks.spawn_boxed(track_local_dns_replicas(docker, Arc::clone(&discovery.local_dns_replicas)));
        discovery
    }

    /// Announces tables that are about to be applied. Their containers may start first, so a query for an unknown name
    /// waits for them.
    pub fn announce(&self, version: DesiredStateVersion) {
        self.announced_version.send_replace(version);
    }

    /// Why the resolver returns the addresses of replicas, which change in every deploy.
    pub fn unstable_names_reason(&self) -> Option<String> {
        self.status.lock().virtual_address_error.clone()
    }

    /// After this returns, the kernel routes no new connection to a replica that is missing from these tables.
    pub async fn apply(&self, tables: Arc<Tables>) {
        self.direct.apply(Arc::clone(&tables)).await;
        self.tables.send_replace(tables);
    }

    /// Completes when the listeners for the first tables are open, or have failed to open.
    pub fn wait_until_listening(&self) -> WaitForCancellationFutureOwned {
        self.opened.clone().cancelled_owned()
    }

    /// How containers reach local replicas, and why the resolver's port is bound on the host if it is.
    pub fn connection_description(&self) -> Option<String> {
        let steering_failure = self.status.lock().steering_failure.clone();
        let port_conflict = steering_failure
            .map(|reason| format!("port 53 conflicts with host processes that listen on all addresses: {reason}"));
        let parts = self.direct.description().into_iter().chain(port_conflict);
        parts.reduce(|first, second| format!("{first}; {second}"))
    }

    /// The latest result of a query from each project's network.
    pub fn resolver_checks(&self) -> SortedMap<Label, ResolverCheck> {
        self.checks.borrow().clone()
    }

    /// Containers that resolve only this node's services.
    pub fn local_dns_replicas(&self) -> SortedSet<ReplicaId> {
        self.local_dns_replicas.lock().clone()
    }

    /// Why containers do not find services of other nodes.
    pub fn resolution_error(&self) -> Option<String> {
        self.status.lock().error.clone()
    }
}

/// Tracks containers that do not use Orca's resolver and never will. New containers do use it, so the set only shrinks.
async fn track_local_dns_replicas(docker: Docker, tracked: Arc<Mutex<SortedSet<ReplicaId>>>) {
    loop {
        if let Ok(replicas) = docker.networks().replicas_without_resolver().await {
            *tracked.lock() = replicas;
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

/// Opens the service range (`service_cidr`), which adds its route and starts the resolver, and updates its listeners
/// whenever the tables or the eBPF setting change.
async fn follow_tables(
    state: Arc<DiscoveryState>,
    docker: Docker,
    status: Arc<Mutex<Status>>,
    has_opened: CancellationToken,
) {
    let mut tables = state.tables.clone();
    // The range whose route and resolver are in place, if any.
    let mut open: Option<ServiceRange> = None;

    // Until the first tables arrive, queries are served from the checkpoint, on the sockets of the previous process.
    let mut early_resolver = virtual_port::serve_inherited_resolver(&state);
    if tables.changed().await.is_err() {
        return;
    }

    state.has_tables.store(true, Ordering::Relaxed);

    loop {
        let current = Arc::clone(&tables.borrow_and_update());
        let is_ebpf_disabled = state.switch.is_ebpf_disabled();
        let mut retry_delay = None;

        // Open the range again only if its addresses or the eBPF setting have changed, or the last attempt failed.
        let is_up_to_date = open
            .as_ref()
            .is_some_and(|open| Some(open.range) == current.service_cidr && open.is_ebpf_disabled == is_ebpf_disabled);
        match current.service_cidr {
            Some(_) if is_up_to_date => {}
            // The tables of a fenced node have no range, and those of a checkpoint may lack it.
            None => {
                open = None;
                service_range::remove_lookup_program(&state);
                docker.networks().set_dns_mode(DnsMode::Aliases);
            }
            Some(range) => {
                let (opened, steering_failure) = ServiceRange::new(range, open.take(), &state).await;
                let problem = opened.as_ref().err().map(|error| orca_wire::cause::error_chain(error));

                configure_container_dns(&docker, range, &opened);

                let virtual_address_error = match &opened {
                    Ok(opened) => opened.listeners.limitation(),
                    // Another process has the range, probably a second Orca server on this machine. That is a
                    // development setup, for which `orca doctor` has a separate note.
                    Err(DiscoveryError::Taken(_)) if steering_failure.is_none() => None,
                    Err(_) => problem.clone(),
                };
                open = opened.ok();
                retry_delay = problem.is_some().then_some(OPEN_RETRY_DELAY);

                let steering_failure = steering_failure.map(|reason| orca_wire::cause::error_chain(&reason));
                status.lock().update(range, Status { error: problem, steering_failure, virtual_address_error });
            }
        }

        docker.networks().host_state().set_service_range(open.as_ref().map(|open| open.range));

        // The inherited sockets now belong to the open range. Without one, they need not be kept for the next process.
        drop(early_resolver.take());
        if open.is_none() {
            state.sockets.replace(Vec::new());
        }

        if let Some(open) = &mut open {
            retry_delay = update_listeners(open, &current, &state);
        }

        // This completes `Discovery::wait_until_listening`.
        has_opened.cancel();

        // An open range has read the setting itself, possibly later than this loop, so its value is preferred.
        let was_ebpf_disabled = open.as_ref().map_or(is_ebpf_disabled, |open| open.is_ebpf_disabled);
        tokio::select! {
            changed = tables.changed() => if changed.is_err() { return },
            () = sleep_or_pend(retry_delay) => {}
            () = wait_for_switch(&state.switch, was_ebpf_disabled) => {}
        }
    }
}

/// Makes new containers use Orca's resolver if it is running, and otherwise only Docker's aliases. The resolver has
/// [two addresses](server): containers query the first themselves, and Docker forwards queries to the second.
fn configure_container_dns(docker: &Docker, range: Ipv4Net, opened: &Result<ServiceRange, DiscoveryError>) {
    docker.networks().set_nameserver(network::direct_resolver(range));
    docker.networks().set_service_range(range);
    docker.networks().set_dns_mode(match opened {
        Ok(_) => DnsMode::Resolver(network::resolver(range)),
        Err(_) => DnsMode::Aliases,
    });
}

/// Listens for the services in `tables`, and tells the resolver which addresses and ports lack a listener. Returns the
/// delay before a retry if a listener could not be opened.
fn update_listeners(open: &mut ServiceRange, tables: &Tables, state: &DiscoveryState) -> Option<Duration> {
    let occupied_addresses = open.listeners.apply(open.range, tables, state);
    let retry_delay = (!occupied_addresses.is_empty()).then_some(OPEN_RETRY_DELAY);

    let only_declared_ports = open.listeners.limitation().is_some();
    *state.coverage.write() = Arc::new(ListenerCoverage { only_declared_ports, occupied_addresses });
    retry_delay
}

/// Returns when eBPF has been enabled or disabled.
async fn wait_for_switch(switch: &EbpfSwitch, was_ebpf_disabled: bool) {
    while switch.is_ebpf_disabled() == was_ebpf_disabled {
        tokio::time::sleep(SWITCH_INTERVAL).await;
    }
}

/// Never returns if there is no duration.
async fn sleep_or_pend(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

impl DiscoveryError {
    fn from_io(range: Ipv4Net, source: io::Error) -> DiscoveryError {
        match source.kind() {
            io::ErrorKind::PermissionDenied => DiscoveryError::NotPrivileged(range),
            io::ErrorKind::AddrInUse => DiscoveryError::Taken(network::resolver(range)),
            _ => DiscoveryError::Failed { range, source },
        }
    }
}

#[cfg(test)]
mod tests;
