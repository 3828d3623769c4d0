//! TCP and UDP load balancing and rate limiting in the kernel. [`EbpfBalancer`] loads the programs of the `ebpf` crate,
//! attaches them and fills their maps. They then run independently of this process and keep running after it exits or
//! crashes.
//!
//! A client's packet is rewritten on ingress and redirected into the container's network namespace, bypassing the
//! host's firewall and bridge. The reply is rewritten at the host's end of the container's veth pair. The container
//! sees the client's address. Unrecognized packets pass to the host's network stack, so a userspace forwarder can serve
//! the same port.
//!
//! If a port has no local container, packets are relayed to a node that has one, with this node's address as their
//! source (`ebpf/src/relay.rs`).
//!
//! The userspace forwarder is required for connections from this host or its containers, which do not arrive on an
//! external device. It also serves clients on the node's other interfaces, where the programs only enforce the limits,
//! and packets with IP options. A container must reply through the veth pair on which the request arrived, so a container
//! in several networks needs its default route there.

mod bans;
pub(crate) mod clsact;
pub mod direct;
mod hook;
mod host_flows;
pub mod lookup;
pub(crate) mod namespace;
pub(crate) mod network;
mod paths;
pub(crate) mod pins;
mod plan;
mod removal;
pub(crate) mod tables;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unavailable;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::maps::MapError;
use aya::programs::{SchedClassifier, Xdp};
use aya::{Ebpf, EbpfLoader};
use ipnet::IpNet;
use orca_ebpf::maglev::Index;
pub use orca_ebpf::relay::PORTS as RELAY_PORTS;
use orca_ebpf::{Counts, Endpoint, Port, RELAYED_MAX, Service};
pub use orca_ebpf::{Protocol, Reason};
use orca_model::collections::{SortedMap, SortedSet};
pub use orca_model::network::xdp::XdpMode;

pub use self::hook::Hook;
use self::hook::NoXdp;
use self::host_flows::HostFlows;
pub use self::network::own_networks;
use self::network::{Network, NetworkChanges, ProbeHost};
pub use self::paths::{PathKind, PortPath};
use self::paths::{Reachability, RelayTarget};
pub use self::pins::TcAttachment;
use self::pins::{AttachError, Pins};
use self::plan::{HostNetwork, MapContents, NextHop, TrackedConnections};
use self::tables::{Layout, Tables};
pub use self::unavailable::Unavailable;
use self::unavailable::{error_chain, load_error, map_error, rejection_error};
use crate::bans::Bans;

/// The programs, as `cargo xtask ebpf` built them.
static OBJECT: &[u8] = aya::include_bytes_aligned!("l4/kernel.o");
/// Some network cards reset and renegotiate their link when an XDP program is attached.
const LINK_RESET_TIME_MAX: Duration = Duration::from_secs(8);
/// The slower tasks of [`EbpfBalancer::maintain`] run once in this many calls of it.
const CHECK_PERIOD: u32 = 5;
/// Relayed connections are evicted once in this many calls, down to this many entries.
const EVICTION_PERIOD: u32 = 12 * CHECK_PERIOD;
const RELAYED_ENTRIES_MAX: u32 = RELAYED_MAX / 16 * 15;
/// After this many calls of [`EbpfBalancer::maintain`] without a change, the programs skip the socket lookup on every port that
/// has no connection on the host.
pub const CALLS_TO_SETTLE: u32 = 3 * CHECK_PERIOD;
/// The tc programs that every node needs. On external devices, `guard_and_enter` enforces the limits and forwards clients'
/// packets. `leave` rewrites containers' replies. `limit` enforces the limits on the other interfaces. With XDP, `guard` and
/// `enter` replace the first one. The verifier is slow, so they are loaded on demand.
const TC_PROGRAMS: [&str; 3] = ["guard_and_enter", "leave", "limit"];

#[derive(Debug, Clone)]
pub struct Config {
    /// The directory on a BPF file system that keeps maps and programs across restarts: `/sys/fs/bpf/orca/<node>`.
    pub pins: PathBuf,
    /// The devices on which client traffic arrives, the primary one first.
    pub devices: Vec<String>,
    /// This node's addresses as known to other nodes. Only these are used as the source of relayed traffic.
    pub addresses: Vec<IpAddr>,
    pub xdp: XdpMode,
}

/// The loaded eBPF programs and the only writer of their maps. Dropping it does not affect traffic.
#[derive(Debug)]
pub struct EbpfBalancer {
    xdp: XdpMode,
    /// The result of loading the programs for XDP, once a device has needed them.
    xdp_loaded: Option<Result<(), Arc<Unavailable>>>,
    hooks: Vec<Hook>,
    devices: Vec<String>,
    addresses: Vec<IpAddr>,
    pins: Pins,
    programs: Ebpf,
    tables: Tables,
    /// The current contents of the maps.
    contents: MapContents,
    /// The host's network configuration; `None` if it must be read again.
    network: Option<Arc<Network>>,
    network_changes: NetworkChanges,
    /// Whether the network has changed since [`EbpfBalancer::maintain`] last reported that.
    has_network_changed: bool,
    /// The interfaces to which this process has attached the `limit` program, or tried to.
    rate_limited_interfaces: SortedSet<u32>,
    applied: Option<AppliedConfig>,
    /// Whether the maps have changed since the tracked connections were last read.
    needs_cleanup: bool,
    host_flows: HostFlows,
    /// The relay targets that did not respond at the last check.
    unresponsive: SortedSet<RelayTarget>,
    /// The number of calls of [`EbpfBalancer::maintain`], modulo [`EVICTION_PERIOD`].
    maintain_calls: u32,
}

/// The input and the result of the last [`EbpfBalancer::apply`].
#[derive(Debug)]
struct AppliedConfig {
    exposed: Vec<ExposedPortConfig>,
    host: HostNetwork,
    unreachable_backends: Vec<UnreachableBackend>,
    /// The primary external device.
    primary: Option<u32>,
}

/// A port that clients reach on every address of this node. Without backends and nodes, the programs enforce `from` and the
/// limits, and pass all other packets to the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExposedPortConfig {
    pub port: u16,
    pub protocol: Protocol,
    /// The allowed source networks; empty allows all.
    pub from: Vec<IpNet>,
    /// The rate limit per source. An idle source may send a burst of one second's worth.
    pub packets_per_second: Option<u32>,
    pub connections_per_second: Option<u32>,
    /// Whether the packets of [banned](EbpfBalancer::write_bans) clients are dropped, as [`Reason::NotAllowed`].
    pub enforces_bans: bool,
    /// Whether new clients are divided among `backends` and `nodes` by weight. The share of a node that the kernel cannot
    /// reach passes to the host. Clients that another node has relayed always go to `backends`.
    pub spread: bool,
    pub backends: Vec<Backend>,
    /// Without `spread`, these receive new clients only while no local container is available.
    pub nodes: Vec<Node>,
}

/// A container of this node behind an exposed port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// An ID that is identical on every node and stable for the container's lifetime.
    pub id: u64,
    pub address: SocketAddr,
    pub weight: u16,
    /// A draining container keeps its connections and gets no new ones.
    pub draining: bool,
}

/// Another node that exposes the same port and has containers behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// An ID that is identical on every node.
    pub id: u64,
    pub address: IpAddr,
    pub weight: u16,
}

/// A container that the eBPF programs cannot reach. Its clients need the userspace forwarder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreachableBackend {
    pub id: u64,
    pub address: SocketAddr,
    pub reason: String,
}

/// The counters of a port since it was exposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counters {
    pub port: u16,
    pub protocol: Protocol,
    /// Traffic from clients to containers.
    pub packets: u64,
    pub bytes: u64,
    pub connections: u64,
    pub drops: [(Reason, u64); Reason::COUNT],
}

/// A failure to update the eBPF maps. Their previous contents stay in effect.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("port {port}/{protocol} is exposed twice")]
    DuplicatePort { port: u16, protocol: Protocol },
    #[error("a node supports at most {max} exposed ports with local containers; IPv4 and IPv6 count separately")]
    TooManyPorts { max: u32 },
    #[error("a node supports at most {max} containers behind exposed ports")]
    TooManyBackends { max: u32 },
    #[error("a node supports at most {max} networks in the allow lists of its exposed ports")]
    TooManyPrefixes { max: u32 },
    #[error("cannot read the host's network configuration")]
    Network(#[source] io::Error),
    #[error("cannot update the pinned eBPF objects")]
    Pins(#[source] io::Error),
    #[error("cannot update an eBPF map")]
    Table(#[from] MapError),
    #[error("cannot attach an eBPF program to `{device}`")]
    Attach { device: String, source: AttachError },
}

impl EbpfBalancer {
    /// Adopts the state of an earlier process, or creates it. Programs of an earlier version are replaced atomically.
    pub fn open(config: &Config) -> Result<EbpfBalancer, Unavailable> {
        EbpfBalancer::open_object(config, OBJECT)
    }

    fn open_object(config: &Config, object: &[u8]) -> Result<EbpfBalancer, Unavailable> {
        // Subscribe first, so that no change is missed.
        let network_changes = NetworkChanges::subscribe().map_err(Unavailable::NoNetwork)?;
        let network = Arc::new(Network::read().map_err(Unavailable::NoNetwork)?);
        if let Some(missing) = config.devices.iter().find(|name| network.device(name).is_none()) {
            return Err(Unavailable::NoDevice(missing.clone()));
        }

        let pins = Pins::open(&config.pins)?;
        if let Err(error) = pins.inherit(orca_ebpf::COMPATIBLE_LAYOUT, tables::LAYOUTS.map(|(name, ..)| name)) {
            tracing::warn!(%error, "cannot reuse the eBPF maps of the previous release; some connections may be reset");
            pins.reset().map_err(rejection_error)?;
        }

        let mut programs = load(&pins, object, &tables::LAYOUTS)?;
        for name in TC_PROGRAMS {
            classifier(&mut programs, name).load().map_err(load_error)?;
        }
        let tables = Tables::take(&mut programs).map_err(rejection_error)?;
        let contents = tables.read().map_err(rejection_error)?;

        let mut balancer = EbpfBalancer {
            xdp: config.xdp,
            xdp_loaded: None,
            hooks: Vec::new(),
            devices: config.devices.clone(),
            addresses: config.addresses.clone(),
            pins,
            programs,
            tables,
            contents,
            network: Some(Arc::clone(&network)),
            network_changes,
            has_network_changed: false,
            rate_limited_interfaces: SortedSet::new(),
            applied: None,
            needs_cleanup: true,
            host_flows: HostFlows::default(),
            unresponsive: SortedSet::new(),
            maintain_calls: 0,
        };

        balancer.assume_host_flows().map_err(rejection_error)?;
        let external = balancer.external_devices(&network);
        balancer.attach(&network, &external).map_err(|error| Unavailable::NotAttached(error.into()))?;
        Ok(balancer)
    }

    /// Replaces [`Config::devices`] in the next [`EbpfBalancer::apply`]. An empty list is ignored, because a default route may be
    /// absent only briefly.
    pub fn set_devices(&mut self, devices: Vec<String>) {
        if !devices.is_empty() {
            self.devices = devices;
        }
    }

    /// The hook of each external device.
    pub fn hooks(&self) -> &[Hook] {
        &self.hooks
    }

    /// Describes the hooks in one line of text.
    pub fn summary(&self) -> String {
        hook::summary(&self.hooks)
    }

    /// Attaches or detaches XDP as this mode requires. Connections are not affected, except that some drivers reset the link.
    pub fn set_xdp(&mut self, mode: XdpMode) -> Result<(), ApplyError> {
        if self.xdp == mode {
            return Ok(());
        }
        let network = self.network()?;
        // This may also attach the programs to a new device.
        self.assume_host_flows()?;

        let previous_mode = std::mem::replace(&mut self.xdp, mode);
        let attached = self.attach(&network, &self.external_devices(&network));
        attached.map_err(|source| {
            self.xdp = previous_mode;
            ApplyError::Attach { device: self.devices.join("`, `"), source }
        })
    }

    /// Replaces the contents of the maps. `nodes` are the addresses of all other nodes, whose relayed traffic is
    /// accepted. After it returns, new flows see only the new state. Returns the containers that the kernel cannot
    /// forward to.
    pub fn apply(
        &mut self,
        exposed: &[ExposedPortConfig],
        nodes: &SortedSet<IpAddr>,
    ) -> Result<Vec<UnreachableBackend>, ApplyError> {
        self.applied = None;
        let network = self.network()?;
        let (veths, unreachable_backends) = self.find_veths(&network, exposed)?;

        let external = self.external_devices(&network);
        self.ensure_attached(&network, &external)?;
        let external: Vec<u32> = external.into_iter().map(|(device, _)| device).collect();
        self.rate_limit_other_interfaces(&network, &external).map_err(ApplyError::Pins)?;

        let next_hops = self.next_hops(&network, &external, exposed);
        let host = HostNetwork::new(&network, &external, veths).with_nodes(nodes, next_hops);
        if self.contents.is_low_on_indices() {
            self.tables.release(&mut self.contents)?;
        }
        let new = plan::plan(&self.contents, exposed, &host, None)?;

        // A container must not receive packets whose replies would not be rewritten.
        let container_devices: SortedSet<u32> =
            new.backends.values().filter(|backend| !backend.is_node()).map(|backend| backend.device).collect();
        let attached = SortedSet::from_iter(self.pins.devices("leave").map_err(ApplyError::Pins)?);
        for device in container_devices.difference(&attached) {
            let name = network.devices.get(device).map(|device| device.name.clone()).unwrap_or_default();
            let leave = classifier(&mut self.programs, "leave");
            self.pins
                .attach("leave", (*device, &name), leave)
                .map_err(|source| ApplyError::Attach { device: name, source })?;
        }

        self.needs_cleanup |= new != self.contents;
        self.write(new)?;
        for device in attached.difference(&container_devices) {
            self.pins.detach("leave", *device).map_err(ApplyError::Pins)?;
        }
        self.pins.remove_stale().map_err(ApplyError::Pins)?;

        let primary = external.first().copied();
        self.applied = Some(AppliedConfig {
            exposed: exposed.to_vec(),
            host,
            unreachable_backends: unreachable_backends.clone(),
            primary,
        });
        Ok(unreachable_backends)
    }

    /// Replaces the bans in the kernel, unless they are unchanged.
    pub fn write_bans(&mut self, bans: &Bans) -> Result<(), MapError> {
        self.tables.write_bans(bans)
    }

    /// Does the work that [`EbpfBalancer::apply`] defers; call it about once a second. Returns true if the host's network or the
    /// path of a port has changed, and the ports should be applied again.
    pub fn maintain(&mut self) -> Result<bool, ApplyError> {
        self.poll_changes()?;

        let mut has_changed = false;
        self.maintain_calls = (self.maintain_calls + 1) % EVICTION_PERIOD;
        if self.maintain_calls == 0 {
            self.tables.evict_relayed(RELAYED_ENTRIES_MAX as usize)?;
        }
        if self.maintain_calls.is_multiple_of(CHECK_PERIOD) {
            self.clean_up()?;
            self.host_flows.check(&mut self.tables, &mut self.contents)?;

            let mut unresponsive = SortedSet::new();
            for (index, target) in self.relay_targets() {
                if self.tables.is_unresponsive(index)? {
                    unresponsive.insert(target);
                }
            }
            has_changed = unresponsive != self.unresponsive;
            self.unresponsive = unresponsive;
        }

        Ok(std::mem::take(&mut self.has_network_changed) || has_changed)
    }

    /// Whether another process has detached a program. The next [`EbpfBalancer::apply`] then attaches all of them again.
    pub fn check_attachments(&mut self) -> bool {
        // A missing directory belongs to a successor that has replaced the programs.
        if !self.pins.has_detached_program().unwrap_or(false) {
            return false;
        }

        self.hooks.clear();
        self.rate_limited_interfaces.clear();
        true
    }

    /// The path of each port of the last successful [`EbpfBalancer::apply`].
    pub fn paths(&self) -> Vec<PortPath> {
        let Some(applied) = &self.applied else { return Vec::new() };
        let relayed: SortedSet<_> = self.relay_targets().into_iter().map(|(_, target)| target).collect();
        let reachability = Reachability {
            unreachable_backends: &applied.unreachable_backends,
            next_hops: &applied.host.next_hops,
            relayed: &relayed,
            unresponsive: &self.unresponsive,
            primary: applied.primary.zip(self.hooks.first()),
        };

        applied.exposed.iter().map(|exposed| reachability.path(exposed)).collect()
    }

    /// The containers in the maps, each with its exposed port. After a restart, these are the previous process's
    /// entries.
    pub fn containers(&self) -> Vec<(u64, SocketAddr, Protocol, u16)> {
        let ports: SortedMap<u32, &Port> =
            self.contents.services.iter().map(|(port, balanced_port)| (balanced_port.service.index, port)).collect();

        let containers = self.contents.backends.values().filter(|backend| !backend.is_node()).filter_map(|backend| {
            let (protocol, port) = protocol_and_port(ports.get(&backend.service)?);
            let Endpoint { address, port: container_port } = backend.endpoint;
            let address = SocketAddr::new(plan::to_ip(address), u16::from_be(container_port.port));
            Some((backend.id, address, protocol, port))
        });
        containers.collect()
    }

    pub fn counters(&self) -> Result<Vec<Counters>, MapError> {
        let mut ports: SortedMap<(Protocol, u16), Counts> = SortedMap::new();
        for (port, balanced_port) in &self.contents.services {
            let sum = ports.entry(protocol_and_port(port)).or_default();
            *sum = sum.plus(&self.tables.counts(&balanced_port.service)?);
        }

        let counters = ports.into_iter().map(|((protocol, port), counts)| {
            let Counts { packets, bytes, connections, drops } = counts;
            let drops = Reason::ALL.map(|reason| (reason, drops[reason as usize]));
            Counters { port, protocol, packets, bytes, connections, drops }
        });
        Ok(counters.collect())
    }

    /// Removes all kernel objects under these pins, including those of other processes. A clsact filter in another
    /// network namespace than the caller's stays attached, and passes every packet.
    pub fn remove(pins: &Path) -> io::Result<()> {
        // Without services the programs do nothing, including those that cannot be detached immediately.
        Pins::remove(pins, |directory| {
            if let Err(error) = tables::clear_services(directory) {
                tracing::debug!(%error, directory = %directory.display(), "failed to clear the eBPF maps; ports stay exposed until their programs are detached");
            }
        })
    }

    fn poll_changes(&mut self) -> Result<(), ApplyError> {
        if self.network_changes.take().map_err(ApplyError::Network)? {
            self.network = None;
            self.has_network_changed = true;
        }
        Ok(())
    }

    /// The host's current network configuration.
    fn network(&mut self) -> Result<Arc<Network>, ApplyError> {
        self.poll_changes()?;
        let network = match self.network.take() {
            Some(network) => network,
            None => Arc::new(Network::read().map_err(ApplyError::Network)?),
        };
        self.network = Some(Arc::clone(&network));
        Ok(network)
    }

    fn write(&mut self, mut new: MapContents) -> Result<(), MapError> {
        if let Err(error) = self.tables.write(&self.contents, &mut new) {
            // A partial write is valid, but the actual contents must be read back.
            self.contents = self.tables.read()?;
            return Err(error);
        }
        self.contents = new;
        Ok(())
    }

    /// Frees the entries of removed backends, ends the tracking of Maglev slots whose previous backend has no
    /// connections left, and stops looking up relayed connections on ports that have none left.
    fn clean_up(&mut self) -> Result<(), ApplyError> {
        let Some(applied) = self.applied.as_ref().filter(|_| self.needs_cleanup) else { return Ok(()) };
        self.tables.release(&mut self.contents)?;

        let mut tracked = TrackedConnections::default();
        if self.contents.services.values().any(|balanced_port| balanced_port.slots.is_moving) {
            tracked.slots = self.tables.tracked()?;
        }
        // Only ports that have a local container again can stop having relayed clients.
        let local_and_relayed = Service::LOCAL | Service::RELAYED;
        if self
            .contents
            .services
            .values()
            .any(|balanced_port| balanced_port.service.flags & local_and_relayed == local_and_relayed)
        {
            tracked.relayed = self.tables.relayed()?;
        }

        let new = plan::plan(&self.contents, &applied.exposed, &applied.host, Some(&tracked))?;
        self.write(new)?;
        self.needs_cleanup = false;
        Ok(())
    }

    /// The nodes in the maps, each with its backend index.
    fn relay_targets(&self) -> Vec<(Index, RelayTarget)> {
        let mut targets = Vec::new();
        for (index, node) in self.contents.backends.iter().filter(|(_, backend)| backend.is_node()) {
            let (protocol, port) = protocol_and_port(&node.endpoint.port);
            targets.push((*index, (protocol, port, plan::to_ip(node.endpoint.address))));
        }
        targets
    }

    /// Makes the programs look for host sockets on all ports, because the host may have accepted connections that the
    /// programs did not see.
    fn assume_host_flows(&mut self) -> Result<(), MapError> {
        for (port, balanced_port) in &self.contents.services {
            if port.protocol == Protocol::Tcp.number() {
                self.tables.set_passed_syn(&balanced_port.service, true)?;
            }
        }
        Ok(())
    }

    /// The external devices that exist: the configured ones, then those on which other nodes reach this one.
    fn external_devices(&self, network: &Network) -> Vec<(u32, String)> {
        let configured = self.devices.iter().filter_map(|name| Some((network.device(name)?.0, name.clone())));
        let mut external = Vec::new();
        for device in configured.chain(self.addresses.iter().filter_map(|address| network.device_of(*address))) {
            if !external.contains(&device) {
                external.push(device);
            }
        }
        external
    }

    /// Attaches the programs again if the external devices have changed or may have lost them.
    fn ensure_attached(&mut self, network: &Network, external: &[(u32, String)]) -> Result<(), ApplyError> {
        let attached = self.pins.devices("enter").map_err(ApplyError::Pins)?;
        // A device that was removed and recreated has a new index.
        let is_current = external.iter().all(|(device, _)| attached.contains(device))
            && external.iter().map(|(_, name)| name).eq(self.hooks.iter().map(|hook| &hook.device));
        if !is_current || self.hooks.iter().any(|hook| hook.tc == TcAttachment::Clsact) {
            self.assume_host_flows()?;
        }
        if !is_current {
            let attached = self.attach(network, external);
            return attached.map_err(|source| ApplyError::Attach { device: self.devices.join("`, `"), source });
        }

        // Unlike a link, a filter is lost when another program replaces the device's qdisc.
        for ((device, name), hook) in external.iter().zip(&self.hooks) {
            if hook.tc == TcAttachment::Clsact {
                let program = classifier(&mut self.programs, entry_program(hook.is_xdp));
                let attached = self.pins.attach("enter", (*device, name), program);
                attached.map_err(|source| ApplyError::Attach { device: name.clone(), source })?;
            }
        }
        Ok(())
    }

    /// Attaches the `limit` program to exactly the interfaces that are not external.
    fn rate_limit_other_interfaces(&mut self, network: &Network, external: &[u32]) -> io::Result<()> {
        let mut interfaces = network.interfaces();
        interfaces.retain(|device, _| !external.contains(device));
        for (device, name) in interfaces.iter().filter(|(device, _)| !self.rate_limited_interfaces.contains(*device)) {
            // Clients on this interface are served by the forwarder, which also enforces the limits.
            if let Err(error) = self.pins.attach("limit", (*device, *name), classifier(&mut self.programs, "limit")) {
                tracing::warn!(
                    device = *name,
                    error = error_chain(&error),
                    "cannot enforce limits with eBPF on an interface"
                );
            }
        }

        self.rate_limited_interfaces = interfaces.into_keys().collect();
        let attached = self.pins.devices("limit")?;
        let mut stale = attached.into_iter().filter(|device| !self.rate_limited_interfaces.contains(device));
        stale.try_for_each(|device| self.pins.detach("limit", device))
    }

    /// Attaches the programs to exactly the external devices. Programs on container devices are replaced.
    fn attach(&mut self, network: &Network, external: &[(u32, String)]) -> Result<(), AttachError> {
        let kind = |device: &u32| network.devices.get(device).and_then(|device| device.kind.as_deref());
        let has_vlan = external.iter().any(|(device, _)| kind(device) == Some("vlan"));

        self.hooks.clear();
        for (device, name) in external {
            // A device that does not name its driver is treated as having an unknown one.
            let driver = network::driver(name).ok();
            let candidate = hook::Candidate { kind: kind(device), driver: driver.as_deref(), has_vlan };
            let choice = hook::choose(self.xdp, &candidate);
            let choice = choice.and_then(|reason| self.attach_to_driver(*device).map(|()| reason));
            let is_xdp = choice.is_ok();

            // XDP is attached before this and detached after it, so that limits apply to every packet during a change.
            let program = classifier(&mut self.programs, entry_program(is_xdp));
            let tc = self.pins.attach("enter", (*device, name), program)?;
            if !is_xdp {
                self.pins.detach("guard", *device)?;
            }

            let reason = choice.unwrap_or_else(|error| error_chain(&error));
            self.hooks.push(Hook { device: name.clone(), is_xdp, tc, reason });
        }

        for program in ["guard", "enter"] {
            let is_external = |device: &u32| external.iter().any(|(index, _)| index == device);
            for device in self.pins.devices(program)?.into_iter().filter(|device| !is_external(device)) {
                self.pins.detach(program, device)?;
            }
        }

        for device in self.pins.devices("leave")? {
            match network.devices.get(&device) {
                Some(link) => {
                    self.pins.attach("leave", (device, &link.name), classifier(&mut self.programs, "leave"))?;
                }
                None => self.pins.detach("leave", device)?,
            }
        }
        Ok(())
    }

    /// Some drivers accept a program and then lose packets, so a neighbour that responded before must still respond. The
    /// check is skipped if there is no such neighbour.
    fn attach_to_driver(&mut self, device: u32) -> Result<(), NoXdp> {
        let loaded = self.xdp_loaded.get_or_insert_with(|| {
            let loaded = guard_program(&mut self.programs).load();
            loaded.and_then(|()| classifier(&mut self.programs, "enter").load()).map_err(load_error).map_err(Arc::new)
        });
        loaded.clone().map_err(NoXdp::Load)?;

        let is_attached = self.pins.devices("guard").is_ok_and(|devices| devices.contains(&device));
        let probe_host = if is_attached { None } else { ProbeHost::find(device).map_err(NoXdp::Probe)? };
        let program = guard_program(&mut self.programs);
        let is_new = self.pins.attach_to_driver("guard", device, program).map_err(NoXdp::Attach)?;

        let Some(probe_host) = probe_host.filter(|_| is_new) else { return Ok(()) };
        match probe_host.responds(LINK_RESET_TIME_MAX) {
            Ok(true) => Ok(()),
            Ok(false) => Err(NoXdp::NoPackets),
            Err(error) => Err(NoXdp::Probe(error)),
        }
    }

    /// The next hops for relaying clients to other nodes. To be recognized there, packets must come from an address of
    /// this node that the others know, and replies must return through an attached device.
    fn next_hops(
        &self,
        network: &Network,
        external: &[u32],
        exposed: &[ExposedPortConfig],
    ) -> SortedMap<IpAddr, NextHop> {
        let nodes: SortedSet<IpAddr> =
            exposed.iter().flat_map(|exposed| &exposed.nodes).map(|node| node.address).collect();
        nodes.into_iter().filter_map(|node| Some((node, self.next_hop(network, external, node)?))).collect()
    }

    /// Returns `None` if the node has no route, or if its route is not usable for relaying.
    fn next_hop(&self, network: &Network, external: &[u32], node: IpAddr) -> Option<NextHop> {
        let from = network::source_for(node).ok().filter(|from| self.addresses.contains(from))?;
        let (device, _) = network.device_of(from)?;

        let mtu = |device: &u32| network.devices.get(device).map_or(0, |device| device.mtu);
        let client_mtu = external.first().map_or(0, mtu);
        external.contains(&device).then_some(NextHop { device, from, mtu: mtu(&device), client_mtu })
    }

    /// The veth device of each container. Containers that are already in the maps are not looked up again.
    fn find_veths(
        &self,
        network: &Network,
        exposed: &[ExposedPortConfig],
    ) -> Result<(SortedMap<IpAddr, u32>, Vec<UnreachableBackend>), ApplyError> {
        let known_devices: SortedMap<_, _> =
            self.contents.backends.values().map(|entry| ((entry.id, entry.endpoint.address), entry.device)).collect();
        let known_device = |backend: &Backend| {
            let device = known_devices.get(&(backend.id, plan::from_ip(backend.address.ip())))?;
            network.devices.contains_key(device).then_some(*device)
        };

        let backends = || exposed.iter().flat_map(|exposed| &exposed.backends);
        let mut veths: SortedMap<_, _> =
            backends().filter_map(|backend| Some((backend.address.ip(), known_device(backend)?))).collect();

        let unknown: SortedSet<_> =
            backends().map(|backend| backend.address.ip()).filter(|address| !veths.contains_key(address)).collect();
        let unknown: Vec<_> = unknown.into_iter().collect();

        let mut reasons = SortedMap::new();
        for (address, veth) in network.find_veths(&unknown).map_err(ApplyError::Network)? {
            match veth {
                Ok(device) => drop(veths.insert(address, device)),
                Err(error) => drop(reasons.insert(address, error.reason)),
            }
        }

        let unreachable = backends().filter_map(|backend| {
            let reason = reasons.get(&backend.address.ip())?.clone();
            Some(UnreachableBackend { id: backend.id, address: backend.address, reason })
        });
        Ok((veths, unreachable.collect()))
    }
}

/// The protocol and port number of a map entry, without its IP version.
fn protocol_and_port(port: &Port) -> (Protocol, u16) {
    let is_tcp = port.protocol == Protocol::Tcp.number();
    (if is_tcp { Protocol::Tcp } else { Protocol::Udp }, u16::from_be(port.port))
}

/// Loads an object with the pinned maps, or with new ones if they are incompatible.
pub(crate) fn load(pins: &Pins, object: &[u8], layouts: &[Layout]) -> Result<Ebpf, Unavailable> {
    let (programs, is_compatible) = load_with_pinned_maps(pins, object, layouts)?;
    if is_compatible {
        return Ok(programs);
    }

    drop(programs);
    pins.reset().map_err(rejection_error)?;
    Ok(load_with_pinned_maps(pins, object, layouts)?.0)
}

/// Loads an object, and also returns whether its maps have the expected layouts.
fn load_with_pinned_maps(pins: &Pins, object: &[u8], layouts: &[Layout]) -> Result<(Ebpf, bool), Unavailable> {
    let mut loader = EbpfLoader::new();
    for (name, ..) in layouts {
        loader.map_pin_path(name, pins.path(name));
    }

    let programs = loader.load(object).map_err(map_error)?;
    let is_compatible = tables::has_layouts(&programs, layouts).map_err(rejection_error)?;
    Ok((programs, is_compatible))
}

pub(crate) fn classifier<'a>(programs: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    let program = programs.program_mut(name).expect("the object contains the program");
    program.try_into().expect("the program has this type")
}

fn guard_program(programs: &mut Ebpf) -> &mut Xdp {
    programs
        .program_mut("guard")
        .expect("the object contains the program")
        .try_into()
        .expect("the program has this type")
}

/// The tc program of an external device. Without XDP it also enforces the limits.
fn entry_program(has_xdp: bool) -> &'static str {
    if has_xdp { "enter" } else { "guard_and_enter" }
}
