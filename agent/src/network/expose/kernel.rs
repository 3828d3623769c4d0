//! eBPF forwarding for exposed ports.
//!
//! Packets go directly to a local container, which sees the client's address, and forwarding continues while this
//! process is not running. Without a local container they go to a node that has one, and the container sees this node's
//! address. The userspace sockets stay open for the remaining traffic; [`Forwarding`] decides which that is.
//!
//! A relayed connection is neither relayed again nor limited again: limits apply on the node where the client arrives.
//! The kernel's counters outlive the process, so a handover does not transfer them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use orca_dataplane::l4::{self, Exposed, Kernel, Protocol};
use orca_dataplane::{InFlightGuard, Services};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::network::xdp::DeviceHook;
use orca_model::report::network::{PortPath, PortPathKind};
use orca_model::report::port_traffic::{DropReason, PortTraffic, PortsTraffic};
use orca_model::route::Tables;
use orca_model::spec::{ExposedPort, PortLimits, Transport};
use orca_wire::cause::chain;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::plan::Forwarding;
use super::take_out;
use crate::docker::Docker;
use crate::host::routes;
use crate::mesh::Mesh;

/// Even a busy engine responds in a fraction of this. No new tables are applied during the wait.
const ENGINE_TIME_MAX: Duration = Duration::from_secs(2);

/// The eBPF forwarding state of this node's exposed ports.
#[derive(Debug)]
pub struct KernelForwarder {
    pins: PathBuf,
    docker: Docker,
    services: Services,
    mesh: Arc<Mesh>,
    kernel: Option<Kernel>,
    /// Local containers that have received connections through eBPF and may still have some.
    known: BTreeMap<ReplicaId, KnownContainer>,
    /// The current and former addresses of the other nodes.
    others: BTreeSet<IpAddr>,
    /// A description of how the ports are served; `None` while there is nothing to serve.
    told: Option<String>,
    /// Why eBPF is not used although a port needs it.
    failure: Option<String>,
    /// The devices that had a default route when the tables were last applied.
    devices: Vec<String>,
    /// The plan of each open port.
    plans: BTreeMap<ExposedPort, Forwarding>,
    failed_plans: BTreeMap<ExposedPort, FailedPlan>,
    /// The ports in the kernel's tables, including those that it only limits.
    paths: BTreeMap<ExposedPort, l4::PortPath>,
}

#[derive(Debug)]
struct KnownContainer {
    service: ServiceName,
    /// The container's address in the tables.
    address: SocketAddr,
    /// The container's first process, through which its connections are found; `None` if the engine did not report it.
    process: Option<u32>,
    weight: u16,
    /// The container is draining and receives no new connections.
    is_leaving: bool,
    /// One guard per connection while the container drains, so that it is not stopped before they close.
    in_flight: Vec<InFlightGuard>,
}

/// A weighted plan of which the kernel could not reach every replica.
#[derive(Debug)]
struct FailedPlan {
    plan: Forwarding,
    replicas: Vec<ReplicaId>,
    cause: String,
}

impl KnownContainer {
    /// It counts as draining until it is found in the tables.
    fn new(service: ServiceName, address: SocketAddr, process: Option<u32>) -> KnownContainer {
        KnownContainer { service, address, process, weight: 1, is_leaving: true, in_flight: Vec::new() }
    }
}

impl KernelForwarder {
    /// `pins` is where programs and tables are pinned between processes.
    pub fn new(pins: PathBuf, docker: Docker, services: Services, mesh: Arc<Mesh>) -> KernelForwarder {
        KernelForwarder {
            pins,
            docker,
            services,
            mesh,
            kernel: None,
            known: BTreeMap::new(),
            others: BTreeSet::new(),
            told: None,
            failure: None,
            devices: Vec::new(),
            plans: BTreeMap::new(),
            failed_plans: BTreeMap::new(),
            paths: BTreeMap::new(),
        }
    }

    /// Whether any containers have connections that must be [monitored](KernelForwarder::look).
    pub fn is_waiting(&self) -> bool {
        self.known.values().any(|known| known.is_leaving)
    }

    /// How the ports are served.
    pub fn told(&self) -> Option<&str> {
        self.told.as_deref()
    }

    /// The hook of each external device, while eBPF serves the ports.
    pub fn hooks(&self) -> Vec<DeviceHook> {
        self.kernel.iter().flat_map(Kernel::hooks).map(DeviceHook::from).collect()
    }

    /// Whether the kernel enforces the limits of this port.
    pub fn has_port(&self, port: ExposedPort) -> bool {
        self.paths.contains_key(&port)
    }

    /// The path of an open port's new clients.
    pub fn path(&self, port: ExposedPort) -> PortPath {
        let planned = self.plans.get(&port).and_then(Forwarding::reason);
        let Some(path) = self.paths.get(&port) else {
            let reason = self.failure.as_deref().or(planned).map(str::to_owned);
            return PortPath { kind: PortPathKind::Userspace, reason };
        };
        let reason = path.reason.as_deref();
        let (kind, reason) = match path.kind {
            l4::PathKind::Xdp => (PortPathKind::Xdp, reason),
            l4::PathKind::Kernel => (PortPathKind::Kernel, reason),
            l4::PathKind::Relay => (PortPathKind::Relay, reason),
            l4::PathKind::Userspace => {
                (PortPathKind::Userspace, planned.or(reason).or(Some("no node that has the port has a ready replica")))
            }
        };
        PortPath { kind, reason: reason.map(str::to_owned) }
    }

    /// The traffic that eBPF has handled for the ports.
    pub fn traffic(&self) -> PortsTraffic {
        let counters = self.kernel.as_ref().map(Kernel::counters);
        let counters = counters
            .and_then(|read| read.map_err(|error| debug!(%error, "cannot read the eBPF traffic counters")).ok());
        counters
            .into_iter()
            .flatten()
            .filter_map(|of_port| Some((exposed_port(of_port.port, of_port.protocol)?, counted(&of_port))))
            .collect()
    }

    /// Leaves all traffic to the userspace sockets at the operator's request. Connections forwarded by eBPF are broken.
    pub async fn switch_off(&mut self) {
        self.remove().await;
        let why = "eBPF is switched off by `orca dataplane off`";
        self.told = Some(format!("forwards connections in userspace: {why}"));
        self.failure = Some(why.to_owned());
    }

    /// Applies new tables. Only the ports in `open` belong to Orca: another process may hold the others. `proxy` are the
    /// ports to which the HTTP connection limit applies.
    pub async fn apply(&mut self, tables: &Tables, open: &BTreeSet<ExposedPort>, proxy: &BTreeSet<ExposedPort>) {
        self.write(tables, open, proxy).await;
        // The forwarder cannot make up for exactly the share that the kernel misses, so it takes all new clients.
        let before = self.failed_plans.len();
        for (port, plan) in self.plans.iter().filter(|(_, plan)| matches!(plan, Forwarding::Weighted { .. })) {
            if let Some(path) = self.paths.get(port).filter(|path| path.is_partial) {
                let cause = path.reason.clone().unwrap_or_else(|| "it cannot reach every replica".to_owned());
                let replicas = ready_replicas(tables, *port);
                self.failed_plans.insert(*port, FailedPlan { plan: plan.clone(), replicas, cause });
            }
        }
        if self.failed_plans.len() > before {
            self.write(tables, open, proxy).await;
        }
    }

    /// Performs the kernel's periodic work. Returns true if the host's network or a path has changed, and the tables
    /// should be reapplied.
    pub async fn maintain(&mut self) -> bool {
        let Some(mut kernel) = self.kernel.take() else {
            // Loading fails without a default route. Other causes do not depend on the network.
            return self.failure.is_some() && routes::of_clients() != self.devices;
        };
        let maintained = spawn_blocking(move || {
            let has_changed = kernel.maintain();
            (kernel, has_changed)
        });
        // After a failure, applying the tables either restores the state or falls back to userspace.
        let Ok((kernel, has_changed)) = maintained.await else { return true };
        self.kernel = Some(kernel);
        has_changed.unwrap_or_else(|error| {
            debug!(error = chain(&error), "cannot check the state of eBPF forwarding");
            true
        })
    }

    async fn write(&mut self, tables: &Tables, open: &BTreeSet<ExposedPort>, proxy: &BTreeSet<ExposedPort>) {
        let outgoing = outgoing_ports();
        self.devices = routes::of_clients();
        self.plan(tables, open, &outgoing);
        let proxy_limits =
            PortLimits { packets_per_second: None, connections_per_second: tables.http_connections_per_second };
        let is_needed =
            |port: &ExposedPort, limits: PortLimits| !outgoing.contains(&port.number.get()) || !limits.is_none();
        let ports: Vec<_> = tables
            .exposed
            .iter()
            .filter(|(port, exposed)| open.contains(*port) && is_needed(port, exposed.exposure.limits))
            .collect();
        let proxy: Vec<_> = proxy.difference(open).filter(|_| !proxy_limits.is_none()).collect();
        if ports.is_empty() && proxy.is_empty() {
            return self.remove().await;
        }
        if self.kernel.is_none() && !self.begin(tables).await {
            return;
        }
        self.update_containers(tables).await;
        let mut exposed: Vec<Exposed> = proxy.into_iter().map(|port| limits_only(*port, proxy_limits)).collect();
        for (port, target) in ports {
            let mut entry = limits_only(*port, target.exposure.limits);
            // A response to an outgoing connection may have this port and any source. The forwarder checks `from`.
            if !outgoing.contains(&entry.port) {
                entry.from = target.exposure.from.iter().copied().collect();
            }
            let local = || self.backends(tables, &target.service, target.exposure.to.get());
            exposed.push(match &self.plans[port] {
                Forwarding::LocalFirst { nodes } => Exposed { backends: local(), nodes: nodes.clone(), ..entry },
                Forwarding::LocalOnly { .. } => Exposed { backends: local(), ..entry },
                Forwarding::Weighted { nodes } => {
                    Exposed { backends: local(), nodes: nodes.clone(), spread: true, ..entry }
                }
                Forwarding::OpenConnectionsOnly { .. } => {
                    let draining = local().into_iter().map(|backend| l4::Backend { draining: true, ..backend });
                    Exposed { backends: draining.collect(), ..entry }
                }
                Forwarding::LimitsOnly { .. } => entry,
            });
        }
        // A node whose process is unreachable still relays clients.
        self.others.extend(tables.neighbours.values().map(|mesh| mesh.ip().to_canonical()));
        let neighbours = self.others.clone();
        let Some(mut kernel) = self.kernel.take() else { return };
        let (xdp, devices) = (tables.xdp, self.devices.clone());
        let applied = spawn_blocking(move || {
            kernel.set_devices(devices);
            let mut apply = || kernel.set_xdp(xdp).and_then(|()| kernel.apply(&exposed, &neighbours));
            let applied = apply().or_else(|_| apply());
            (kernel, applied)
        });
        match applied.await {
            Ok((kernel, Ok(unreached))) => {
                for container in unreached {
                    debug!(id = container.id, why = container.why, "eBPF forwarding cannot reach a container");
                }
                self.report(kernel.summary());
                let by_port = |path: l4::PortPath| Some((exposed_port(path.port, path.protocol)?, path));
                self.paths = kernel.paths().into_iter().filter_map(by_port).collect();
                self.failure = None;
                self.kernel = Some(kernel);
            }
            // Stale tables would route clients to containers that are about to be stopped. The sockets serve all
            // clients instead.
            Ok((_, Err(fault))) => {
                warn!(
                    error = chain(&fault),
                    "cannot update eBPF forwarding for exposed ports; falling back to userspace"
                );
                self.fall_back(&chain(&fault)).await;
            }
            Err(panicked) => {
                warn!(%panicked, "cannot update eBPF forwarding for exposed ports; falling back to userspace");
                self.fall_back(&panicked.to_string()).await;
            }
        }
        // Count after draining containers stop receiving connections but before the tables are acknowledged, because a
        // replica without connections is then stopped.
        self.count(tables).await;
    }

    /// Plans each open port. A weighted plan that has failed is not tried again until it or its replicas change.
    fn plan(&mut self, tables: &Tables, open: &BTreeSet<ExposedPort>, outgoing: &RangeInclusive<u16>) {
        let ports = tables.exposed.iter().filter(|(port, _)| open.contains(*port));
        self.plans = ports.map(|(port, exposed)| (*port, Forwarding::plan(tables, *port, exposed, outgoing))).collect();
        self.failed_plans.retain(|port, failed| {
            self.plans.get(port) == Some(&failed.plan) && ready_replicas(tables, *port) == failed.replicas
        });
        for (port, failed) in &self.failed_plans {
            self.plans.insert(*port, Forwarding::without_weights(&failed.cause));
        }
    }

    /// Records the ready local containers that the kernel may forward to, and marks the others as draining.
    async fn update_containers(&mut self, tables: &Tables) {
        let forwarded = self.plans.iter().filter(|(_, plan)| !matches!(plan, Forwarding::LimitsOnly { .. }));
        let served: BTreeSet<&ServiceName> =
            forwarded.filter_map(|(port, _)| Some(&tables.exposed.get(port)?.service)).collect();
        self.known.retain(|_, known| served.contains(&known.service));
        let mut ready = BTreeMap::new();
        for service in served {
            let Some(upstream) = tables.services.get(service) else { continue };
            for backend in &upstream.backends {
                let Some(address) = backend.reach.address() else { continue };
                ready.insert(backend.replica, backend.weight);
                let is_known = |known: &KnownContainer| known.address == address && known.process.is_some_and(is_alive);
                if !self.known.get(&backend.replica).is_some_and(is_known) {
                    let process = self.process(backend.replica).await;
                    // The container has exited since the tables were computed, and the search for its device would time out.
                    if process == Ok(None) {
                        self.known.remove(&backend.replica);
                        continue;
                    }
                    let process = process.ok().flatten();
                    self.known.insert(backend.replica, KnownContainer::new(service.clone(), address, process));
                }
            }
        }
        for (replica, known) in &mut self.known {
            known.is_leaving = !ready.contains_key(replica);
            known.weight = ready.get(replica).copied().unwrap_or(1);
        }
    }

    /// The local containers of a service, at the port `to`.
    fn backends(&self, tables: &Tables, service: &ServiceName, to: u16) -> Vec<l4::Backend> {
        let known_by = tables.services.get(service).and_then(|upstream| upstream.endpoint.port);
        let backend = |(replica, known): (&ReplicaId, &KnownContainer)| l4::Backend {
            id: replica.0,
            // Replicas of an earlier revision may use a different port.
            address: match known_by == Some(to) && known.address.port() != 0 {
                true => known.address,
                false => SocketAddr::new(known.address.ip(), to),
            },
            weight: known.weight,
            draining: known.is_leaving,
        };
        self.known.iter().filter(|(_, known)| known.service == *service).map(backend).collect()
    }

    /// Checks whether draining containers still have connections. Returns true if one is gone and the tables should be
    /// reapplied.
    pub async fn look(&mut self, tables: &Tables) -> bool {
        let before = self.known.len();
        self.count(tables).await;
        self.known.len() < before
    }

    /// Counts the connections of draining containers, and drops the containers that have exited.
    async fn count(&mut self, tables: &Tables) {
        let leaving: Vec<ReplicaId> =
            self.known.iter().filter(|(_, known)| known.is_leaving).map(|(replica, _)| *replica).collect();
        for replica in leaving {
            let process = match self.known.get(&replica).and_then(|known| known.process) {
                Some(process) => Some(process).filter(|process| is_alive(*process)),
                None => match self.process(replica).await {
                    Ok(process) => process,
                    // The engine is unreachable, which does not affect the container's connections.
                    Err(()) => continue,
                },
            };
            let (Some(process), Some(known)) = (process, self.known.get_mut(&replica)) else {
                self.known.remove(&replica);
                continue;
            };
            known.process = Some(process);
            let exposed = tables.exposed.values().filter(|exposed| exposed.service == known.service);
            let ports = exposed.map(|exposed| exposed.exposure.to.get()).chain([known.address.port()]).collect();
            let connections =
                connections_from_outside(process, &ports, tables.overlay.as_ref().map(|overlay| overlay.range));
            known.in_flight.truncate(connections);
            while known.in_flight.len() < connections {
                known.in_flight.push(self.services.board(replica));
            }
        }
    }

    /// The first process of a replica, if it is running; an error if the engine does not respond in time.
    async fn process(&self, replica: ReplicaId) -> Result<Option<u32>, ()> {
        let asked = timeout(ENGINE_TIME_MAX, self.docker.process(replica)).await;
        let answer = asked.map_err(|_| ())?.map_err(|_| ())?;
        Ok(answer.map(|(process, _)| process))
    }

    /// Starts eBPF forwarding, or resumes from the state that an earlier process left.
    async fn begin(&mut self, tables: &Tables) -> bool {
        let devices = self.devices.clone();
        // Other nodes recognise this node's relayed connections by these addresses.
        let addresses = self.mesh.advertised().map(|mesh| mesh.ip().to_canonical()).into_iter().collect();
        let config = l4::Config { pins: self.pins.clone(), devices, addresses, xdp: tables.xdp };
        let opened = match config.devices.is_empty() {
            true => {
                Err("this node has no default route, so the network interface for client traffic is unknown".to_owned())
            }
            false => match spawn_blocking(move || Kernel::open(&config)).await {
                Ok(opened) => opened.map_err(|why| chain(&why)),
                Err(panicked) => Err(panicked.to_string()),
            },
        };
        let kernel = match opened {
            Ok(kernel) => kernel,
            Err(why) => {
                self.fall_back(&why).await;
                return false;
            }
        };
        // The containers to which an earlier process forwarded clients, whatever their current state.
        for (id, address, of, port) in kernel.containers() {
            let is_it = |exposed: &ExposedPort| (exposed.number.get(), protocol(exposed.transport)) == (port, of);
            if let Some((_, exposed)) = tables.exposed.iter().find(|(exposed, _)| is_it(exposed)) {
                let known = KnownContainer::new(exposed.service.clone(), address, None);
                self.known.entry(ReplicaId(id)).or_insert(known);
            }
        }
        self.kernel = Some(kernel);
        true
    }

    /// Leaves the ports to the sockets after an error. Programs that stayed attached would use maps that nothing updates.
    async fn fall_back(&mut self, why: &str) {
        let before = self.told.take();
        self.remove().await;
        self.told = before;
        self.failure = Some(why.to_owned());
        self.report(format!("forwards connections in userspace: {why}"));
    }

    /// Records how the ports are served, and logs a change.
    fn report(&mut self, how: String) {
        if self.told.as_ref() != Some(&how) {
            info!(how, "exposed ports");
            self.told = Some(how);
        }
    }

    /// Removes all eBPF state from the kernel, including any left by an earlier process.
    async fn remove(&mut self) {
        self.known.clear();
        self.paths.clear();
        self.told = None;
        self.failure = None;
        take_out(self.kernel.take(), self.pins.clone(), Kernel::remove).await;
    }
}

fn ready_replicas(tables: &Tables, port: ExposedPort) -> Vec<ReplicaId> {
    let upstream = tables.exposed.get(&port).and_then(|exposed| tables.services.get(&exposed.service));
    upstream.into_iter().flat_map(|upstream| &upstream.backends).map(|backend| backend.replica).collect()
}

/// A port without backends. The kernel passes the packets that are within its limits to the host.
fn limits_only(port: ExposedPort, limits: PortLimits) -> Exposed {
    Exposed {
        port: port.number.get(),
        protocol: protocol(port.transport),
        from: Vec::new(),
        packets_per_second: limits.packets_per_second,
        connections_per_second: limits.connections_per_second,
        spread: false,
        backends: Vec::new(),
        nodes: Vec::new(),
    }
}

fn exposed_port(number: u16, protocol: Protocol) -> Option<ExposedPort> {
    let transport = match protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
    };
    Some(ExposedPort { number: number.try_into().ok()?, transport })
}

fn counted(counters: &l4::Counters) -> PortTraffic {
    let l4::Counters { port: _, protocol: _, packets, bytes, connections, drops } = *counters;
    let reason = |reason| match reason {
        l4::Reason::Malformed => DropReason::Malformed,
        l4::Reason::NotAllowed => DropReason::NotAllowed,
        l4::Reason::TooManyPackets => DropReason::OverPacketLimit,
        l4::Reason::TooManyConnections => DropReason::OverConnectionLimit,
    };
    let drops = drops.into_iter().filter(|(_, count)| *count > 0).map(|(why, count)| (reason(why), count));
    PortTraffic { connections, packets, bytes, drops: drops.collect(), ..PortTraffic::default() }
}

fn protocol(transport: Transport) -> Protocol {
    match transport {
        Transport::Tcp => Protocol::Tcp,
        Transport::Udp => Protocol::Udp,
    }
}

fn is_alive(process: u32) -> bool {
    Path::new("/proc").join(process.to_string()).exists()
}

/// The source ports of outgoing connections from this node and its containers.
fn outgoing_ports() -> RangeInclusive<u16> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut ends = range.split_ascii_whitespace().map(str::parse);
    match (ends.next(), ends.next()) {
        (Some(Ok(first)), Some(Ok(last))) => first..=last,
        _ => 32768..=60999,
    }
}

/// Counts the connections to these ports in a process's network namespace from outside its networks, which are those
/// forwarded by eBPF. All others come from containers in the same network or in the `overlay` range, or were opened by
/// Orca, and are counted elsewhere.
fn connections_from_outside(process: u32, ports: &BTreeSet<u16>, overlay: Option<Ipv4Net>) -> usize {
    let read = |table: &str| fs::read_to_string(format!("/proc/{process}/net/{table}")).unwrap_or_default();
    let mut near = routes::connected(&read("route"));
    near.extend(overlay.map(IpNet::V4));
    let is_far = |address: IpAddr| {
        let address = address.to_canonical();
        !address.is_loopback() && !near.iter().any(|network| network.contains(&address))
    };
    let tables = ["tcp", "tcp6"].map(read);
    let connections = tables.iter().flat_map(|table| crate::docker::listening::connections(table));
    connections.filter(|(local, remote)| ports.contains(&local.port()) && is_far(remote.ip())).count()
}
