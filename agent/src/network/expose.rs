//! Exposed ports (`expose`). Each has a socket on all addresses, served by a [forwarder](crate::network::forward). Where the
//! kernel supports it, [eBPF](kernel) handles most of the traffic.

mod host_ports;
mod http_limit;
mod kernel;
mod plan;
mod switch;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_dataplane::{ClientLimiter, Services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::network::xdp::DeviceHook;
use orca_model::report::network::PortPath;
use orca_model::report::port_traffic::{PortTraffic, PortsTraffic};
use orca_model::route::Tables;
use orca_model::spec::{ExposedPort, Transport};
use orca_task::{SpawnBoxed as _, spawn_blocking};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::host_ports::{HostPorts, RELEASE_DELAY, listening_ports};
pub use self::http_limit::HttpLimit;
pub use self::kernel::KernelForwarder;
pub use self::switch::{EbpfSwitch, SERVICE_PIN_DIRECTORY, remove_from_kernel};
use crate::clock::{monotonic_now, sleep_until_deadline};
use crate::docker::listening::port_holder;
use crate::host::changes::{HostChanges, next_change};
use crate::network::forward::{ForwardedConnections, Forwarder, Ingress, PortLimiter};
use crate::network::socket;
use crate::network::socket::{Datagrams, PortSharing};

/// The delay before retrying a port that could not be opened, in case its holder has released it.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The interval between scans of the host's listening ports.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between connection counts for draining containers.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between reads of the counters and the [switch](EbpfSwitch), and of the kernel's
/// [maintenance](KernelForwarder::maintain). Changes to the host's network do not wait for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two copies of the bans to the kernel, each of which reads the whole list.
const BAN_WRITE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub struct Config {
    /// Orca's own TCP ports, which no service can expose.
    pub own_ports: SortedSet<u16>,
    /// The file that records which exposed ports Orca serves, and which another process of the host uses.
    pub port_holders_file: Option<PathBuf>,
    pub http_limit: HttpLimit,
    /// The node's previous process is still serving these ports and is about to hand over.
    pub is_successor: bool,
    /// Cancelled when another process has taken over.
    pub handed_over: CancellationToken,
    pub forwarded: ForwardedConnections,
    /// Whether eBPF may be used.
    pub switch: Option<EbpfSwitch>,
}

/// A handle that opens and closes ports according to the routing tables.
#[derive(Debug, Clone, Default)]
pub struct ExposedPorts {
    requests: Option<mpsc::Sender<ApplyRequest>>,
    reported: Arc<Mutex<Reported>>,
    switch: Option<EbpfSwitch>,
}

/// The port status to report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortsStatus {
    /// Ports that are not open, though they should be, and why.
    pub closed: SortedMap<ExposedPort, String>,
    /// A description of how connections are forwarded to replicas; `None` if there are no ports.
    pub forwarding_description: Option<String>,
    pub hooks: Vec<DeviceHook>,
    pub traffic: PortsTraffic,
}

#[derive(Debug, Default)]
struct Reported {
    status: PortsStatus,
    paths: SortedMap<ExposedPort, PortPath>,
    host_ports: SortedSet<ExposedPort>,
}

/// A request to apply routing tables, with a channel for the acknowledgement.
type ApplyRequest = (Option<Arc<Tables>>, oneshot::Sender<()>);

/// An open port. Dropping it closes the port.
#[derive(Debug)]
struct OpenPort {
    _listening: JoinSet<()>,
    forwarded: Arc<AtomicU64>,
    limiter: Arc<PortLimiter>,
}

impl ExposedPorts {
    /// Applies table updates while a handle exists. The ports stay open until the task set is dropped; established
    /// connections then continue.
    pub fn start(services: Services, kernel: KernelForwarder, config: Config, tasks: &mut JoinSet<()>) -> ExposedPorts {
        let (requests, receiver) = mpsc::channel(1);
        let reported = Arc::default();
        let switch = config.switch.clone();
        tasks.spawn_boxed(run(receiver, services, kernel, config, Arc::clone(&reported)));
        ExposedPorts { requests: Some(requests), reported, switch }
    }

    /// After this returns, each port is either open or has a [recorded error](PortsStatus::closed).
    pub async fn apply(&self, tables: Arc<Tables>) {
        self.send_request(Some(tables)).await;
    }

    /// Enables or disables eBPF load balancing. Returns once the change is in effect, with a description of how the
    /// ports are served.
    pub async fn set_ebpf_enabled(&self, on: bool) -> io::Result<Option<String>> {
        if let Some(switch) = &self.switch {
            switch.set_enabled(on)?;
        }
        self.send_request(None).await;
        Ok(self.status().forwarding_description)
    }

    async fn send_request(&self, tables: Option<Arc<Tables>>) {
        let Some(requests) = &self.requests else { return };
        let (done, is_done) = oneshot::channel();
        if requests.send((tables, done)).await.is_ok() {
            // An error means that the task that applies the tables has exited.
            let _ = is_done.await;
        }
    }

    pub fn status(&self) -> PortsStatus {
        self.reported.lock().status.clone()
    }

    /// The path of new clients on each open port.
    pub fn paths(&self) -> SortedMap<ExposedPort, PortPath> {
        self.reported.lock().paths.clone()
    }

    /// The ports that processes of the host use or recently used, without the open exposed ports.
    pub fn host_ports(&self) -> SortedSet<ExposedPort> {
        self.reported.lock().host_ports.clone()
    }
}

/// Opens and closes the ports, updates the kernel, and records the status.
async fn run(
    mut requests: mpsc::Receiver<ApplyRequest>,
    services: Services,
    mut kernel: KernelForwarder,
    mut config: Config,
    reported: Arc<Mutex<Reported>>,
) {
    let tables = watch::Sender::<Arc<Tables>>::default();
    let mut retry_at = None;
    let mut open: SortedMap<ExposedPort, OpenPort> = SortedMap::new();
    let is_ebpf_disabled = || config.switch.as_ref().is_some_and(EbpfSwitch::is_ebpf_disabled);
    let mut was_ebpf_disabled = false;
    let mut poll_ticks = interval(POLL_INTERVAL);
    poll_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let clients = Arc::<ClientLimiter>::default();
    let mut has_http_limit = false;
    let bans = Arc::clone(&config.http_limit.bans);
    let mut ban_changes = bans.subscribe();
    let mut host_changes: Option<HostChanges> = None;
    let mut host_ports = HostPorts::load(config.port_holders_file.clone(), monotonic_now());
    let mut scan_ticks = interval(SCAN_INTERVAL);
    scan_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Before the first tables, the exposed ports of the previous process would look like ports of the host.
    let mut has_tables = false;

    loop {
        let done = tokio::select! {
            request = requests.recv() => match request {
                Some((newest, done)) => {
                    has_tables |= newest.is_some();
                    newest.map(|newest| tables.send_replace(newest));
                    Some(done)
                }
                // The successor process has taken over: it now writes the kernel's tables and also opens these ports.
                None => return std::future::pending().await,
            },
            () = config.handed_over.cancelled() => return std::future::pending().await,
            () = sleep_until_deadline(retry_at) => None,
            _ = poll_ticks.tick(), if was_ebpf_disabled || has_http_limit || !open.is_empty() => {
                let kernel_traffic = kernel.traffic();
                config.http_limit.log_rejections(&kernel_traffic);
                config.http_limit.record_ban_drops(&kernel_traffic);
                record_traffic(&open, kernel_traffic, &reported);
                let has_changed = is_ebpf_disabled() != was_ebpf_disabled || (!was_ebpf_disabled && kernel.maintain().await);
                if !has_changed {
                    continue;
                }
                None
            }
            _ = scan_ticks.tick(), if has_tables => {
                let service_cidr = tables.borrow().service_cidr;
                let scan = spawn_blocking(move || listening_ports(|address| is_virtual(address, service_cidr)));
                if let Ok(listening) = scan.await {
                    let exposed = tables.borrow().exposed.keys().copied().collect();
                    host_ports.record_scan(listening, &exposed, monotonic_now());
                    reported.lock().host_ports = host_ports.report();
                }
                continue;
            }
            () = next_ban_change(&mut ban_changes), if has_tables => {
                // Without a rule, the first ban loads the programs and the end of the last one removes them.
                let needs_bans = tables.borrow().has_ban_rules() || !bans.is_empty();
                if needs_bans == kernel.enforces_bans {
                    kernel.write_bans(Arc::clone(&bans)).await;
                    continue;
                }
                None
            }
            () = next_change(host_changes.as_ref()) => {
                if !kernel.maintain().await {
                    continue;
                }
                None
            }
            () = tokio::time::sleep(DRAIN_CHECK_INTERVAL), if kernel.has_draining() => {
                let current = Arc::clone(&tables.borrow());
                if !kernel.check_draining(&current).await {
                    continue;
                }
                None
            }
        };

        let current = Arc::clone(&tables.borrow());
        open.retain(|port, _| current.exposed.contains_key(port));
        let mut failed = SortedMap::new();
        let mut occupied = SortedSet::new();
        for &port in current.exposed.keys() {
            if open.contains_key(&port) {
                continue;
            }
            let forwarded = Arc::<AtomicU64>::default();
            let limiter = Arc::new(PortLimiter::new(Arc::clone(&clients)));
            let forwarder = Forwarder {
                ingress: Ingress::Port(port, Arc::clone(&limiter)),
                services: services.clone(),
                tables: tables.subscribe(),
                forwarded: config.forwarded.clone(),
                assigned_count: Arc::clone(&forwarded),
            };
            let awaits_release = host_ports.awaits_release(port, monotonic_now());
            match listen(port, forwarder, &config, current.service_cidr, awaits_release).await {
                Ok(listening) => {
                    host_ports.record_opened(port);
                    info!(%port, "opened an exposed port");
                    open.insert(port, OpenPort { _listening: listening, forwarded, limiter });
                }
                Err(error) => {
                    if matches!(error, ListenError::InUse { .. }) {
                        host_ports.record_in_use(port, monotonic_now());
                    }
                    if matches!(error, ListenError::InUse { .. } | ListenError::AwaitsRelease) {
                        occupied.insert(port);
                    }
                    failed.insert(port, error.to_string());
                }
            }
        }
        if has_tables {
            host_ports.store_holders(&open.keys().copied().collect(), &occupied).await;
        }

        retry_at = (!failed.is_empty()).then(|| monotonic_now() + OPEN_RETRY_DELAY);
        was_ebpf_disabled = is_ebpf_disabled();
        kernel.enforces_bans = current.has_ban_rules() || !bans.is_empty();
        has_http_limit = current.http_connections_per_second.is_some() || kernel.enforces_bans;
        // Subscribe before the host's network is read, so that no later change is missed.
        host_changes = match !was_ebpf_disabled && (has_http_limit || !open.is_empty()) {
            true => host_changes.or_else(subscribe_to_host_changes),
            false => None,
        };

        let ports: SortedSet<ExposedPort> = open.keys().copied().collect();
        match was_ebpf_disabled {
            true => kernel.switch_off().await,
            false => kernel.apply(&current, &ports, config.http_limit.ports()).await,
        }
        kernel.write_bans(Arc::clone(&bans)).await;
        config.http_limit.notify_proxy(&kernel);
        for (port, open) in &open {
            open.limiter.set_in_kernel(kernel.has_port(*port));
        }

        let previously_closed = {
            let mut reported = reported.lock();
            reported.paths = ports.iter().map(|port| (*port, kernel.path(*port))).collect();
            reported.status.forwarding_description = kernel.description().map(str::to_owned);
            reported.status.hooks = kernel.hooks();
            std::mem::replace(&mut reported.status.closed, failed.clone())
        };
        for (port, reason) in failed.iter().filter(|(port, reason)| previously_closed.get(*port) != Some(*reason)) {
            warn!(%port, why = reason, "cannot open an exposed port on this node");
        }

        if let Some(done) = done {
            // The requester may have stopped waiting.
            let _ = done.send(());
        }
    }
}

async fn next_ban_change(changes: &mut watch::Receiver<u64>) {
    tokio::time::sleep(BAN_WRITE_INTERVAL).await;
    // The caller holds the sender, so this cannot fail.
    let _ = changes.changed().await;
}

fn subscribe_to_host_changes() -> Option<HostChanges> {
    let subscribed = HostChanges::subscribe();
    subscribed
        .inspect_err(|error| warn!(%error, "cannot watch the host's network; changes are detected periodically"))
        .ok()
}

/// Records the traffic that the ports have received so far.
fn record_traffic(
    open: &SortedMap<ExposedPort, OpenPort>,
    mut kernel_traffic: PortsTraffic,
    reported: &Mutex<Reported>,
) {
    let now = monotonic_now();
    let mut reported = reported.lock();
    let counted = open.iter().map(|(port, open)| {
        let forwarded = open.forwarded.load(Ordering::Relaxed);
        let mut traffic = PortTraffic { forwarded, ..kernel_traffic.remove(port).unwrap_or_default() };
        open.limiter.add_to(&mut traffic);
        (*port, traffic.after(reported.status.traffic.get(port), now))
    });
    reported.status.traffic = counted.collect();
}

/// Why an exposed port cannot be opened.
#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error("the port is in use by Orca's proxy")]
    UsedByProxy,
    #[error("the port is in use by {}", holder.as_deref().unwrap_or("another process"))]
    InUse { holder: Option<String> },
    #[error(
        "another process used the port and may be restarting; the port opens after it has been free for {} s",
        RELEASE_DELAY.as_secs()
    )]
    AwaitsRelease,
    #[error("permission denied; a port below 1024 requires the capability CAP_NET_BIND_SERVICE")]
    PermissionDenied,
    #[error(transparent)]
    Other(io::Error),
}

/// Opens a port, and returns the task that serves it.
async fn listen(
    port: ExposedPort,
    forwarder: Forwarder,
    config: &Config,
    service_cidr: Option<Ipv4Net>,
    awaits_release: bool,
) -> Result<JoinSet<()>, ListenError> {
    if port.transport == Transport::Tcp && config.own_ports.contains(&port.number.get()) {
        return Err(ListenError::UsedByProxy);
    }

    // Other servers may let any process of the same user share their port, and would lose clients to Orca.
    if (!config.is_successor || awaits_release)
        && let Some(holder) = find_port_holder(port, service_cidr).await
    {
        return Err(ListenError::InUse { holder: Some(holder) });
    }
    if awaits_release {
        return Err(ListenError::AwaitsRelease);
    }

    let mut tasks = JoinSet::new();
    // The port is shared with the previous process and with Orca's listeners at the virtual addresses.
    let sharing = PortSharing::WithOtherOrcaProcess;
    let opened = match port.transport {
        Transport::Tcp => socket::bind_wildcard(port.number.get(), |address| socket::bind_tcp(address, sharing))
            .map(|listener| drop(tasks.spawn_boxed(forwarder.serve_connections(listener)))),
        Transport::Udp => socket::bind_wildcard(port.number.get(), |address| socket::bind_udp(address, sharing))
            .and_then(Datagrams::new)
            .map(|socket| drop(tasks.spawn_boxed(forwarder.serve_datagrams(socket)))),
    };

    match opened {
        Ok(()) => Ok(tasks),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let holder = find_port_holder(port, service_cidr).await;
            Err(ListenError::InUse { holder })
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(ListenError::PermissionDenied),
        Err(error) => Err(ListenError::Other(error)),
    }
}

/// The process that holds a port of this node, ignoring Orca's sockets at the virtual addresses, which serve
/// containers.
async fn find_port_holder(port: ExposedPort, service_cidr: Option<Ipv4Net>) -> Option<String> {
    // This reads the open files of all processes.
    let lookup = move || port_holder(port.number.get(), port.transport, |address| is_virtual(address, service_cidr));
    spawn_blocking(lookup).await.ok().flatten()
}

fn is_virtual(address: IpAddr, service_cidr: Option<Ipv4Net>) -> bool {
    match (address, service_cidr) {
        (IpAddr::V4(address), Some(service_cidr)) => service_cidr.contains(&address),
        (IpAddr::V6(_), _) | (_, None) => false,
    }
}
