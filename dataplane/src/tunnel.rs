//! The kernel path between containers on different nodes: a WireGuard or VXLAN device, its routes, and the eBPF programs that
//! connect containers to it and isolate projects (`ebpf/src/tunnel.rs`).
//!
//! All state is in the kernel, so traffic continues while this process is down, and [`Tunnel::open`] adopts it. The calls
//! block, and apply to the network namespace of the calling thread.

mod device;
mod keys;
mod routes;
mod veth;
mod wireguard;

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use aya::maps::{Array, HashMap, MapData, MapError};
use aya::{Ebpf, Pod};
use ipnet::Ipv4Net;
pub use orca_ebpf::tunnel::PROBE_PORT;
use orca_ebpf::tunnel::{self as maps, CONTAINERS_MAX, FLOWS_MAX, Flow, INTERNAL_MAX, PEERS_MAX, Settings};
use orca_model::collections::{SortedMap, SortedSet};

use self::device::Link;
pub use self::keys::public_key;
use crate::l4::clsact::Filter;
use crate::l4::pins::Pins;
use crate::l4::tables::{Layout, Raw};
use crate::l4::unavailable::{load_error, rejection_error};
use crate::l4::{self, classifier};

/// The name of the tunnel device.
pub const DEVICE: &str = "orca-tunnel";

/// The programs, as `cargo xtask ebpf` built them.
static OBJECT: &[u8] = aya::include_bytes_aligned!("tunnel/tunnel.o");
const CONTAINER_EGRESS: &str = "container_egress";
const TUNNEL_EGRESS: &str = "tunnel_egress";
const TUNNEL_INGRESS: &str = "tunnel_ingress";
const LAYOUTS: [Layout; 5] = [
    ("SETTINGS", 4, size_of::<Settings>(), 1),
    ("PEERS", 4, size_of::<maps::Peer>(), PEERS_MAX),
    ("CONTAINERS", 4, size_of::<maps::Container>(), CONTAINERS_MAX),
    ("INTERNAL", 8, 4, INTERNAL_MAX),
    ("FLOWS", size_of::<Flow>(), 4, FLOWS_MAX),
];
/// The programs identify a node by the first two octets of an address.
const BLOCK_PREFIX: u8 = 16;

/// The encapsulation between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Wireguard,
    /// Not encrypted.
    Vxlan,
}

/// This node's end of the tunnel.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    pub kind: Kind,
    /// The UDP port, which is the same on all nodes.
    pub port: u16,
    /// The VXLAN network identifier, of 24 bits.
    pub vni: u32,
    /// The container addresses of the whole cluster.
    pub range: Ipv4Net,
    /// This node's /16 of the range.
    pub block: Ipv4Net,
    /// The MTU of the tunnel device.
    pub mtu: u32,
    /// An X25519 key. VXLAN also needs it, to recognize the frames of peers.
    pub private_key: [u8; 32],
}

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub block: Ipv4Net,
    /// With VXLAN, this must also be the source address of its packets.
    pub underlay: IpAddr,
    /// Its [public key](public_key). A peer without one is unreachable.
    pub key: Option<[u8; 32]>,
}

/// A container of this node.
#[derive(Debug)]
pub struct Container {
    pub address: Ipv4Addr,
    /// Its network namespace: `/proc/PID/ns/net`.
    pub namespace: File,
}

/// Why the tunnel cannot be used on this node.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error(transparent)]
    Ebpf(#[from] l4::Unavailable),
    #[error("{block} is not a /16 block of {range}; check `container_cidr` in cluster.toml")]
    InvalidBlock { block: Ipv4Net, range: Ipv4Net },
    #[error("the kernel does not support {0}; install its `{module}` module", module = .0.driver())]
    Unsupported(Kind),
    #[error("UDP port {0} is in use; stop the process that uses it, or change `tunnel_port` in cluster.toml")]
    PortInUse(u16),
    #[error(
        "`{DEVICE}` belongs to another Orca node on this machine; if that node no longer exists, delete `{}`",
        pins.display()
    )]
    DeviceInUse { pins: PathBuf },
    #[error("cannot {action} `{DEVICE}`")]
    Device { action: &'static str, source: io::Error },
}

/// The tunnel device and the only writer of its maps. Dropping it does not affect traffic.
pub struct Tunnel {
    config: Config,
    device: u32,
    /// The blocks that are routed to the device.
    peer_blocks: SortedSet<Ipv4Net>,
    peers: HashMap<MapData, u32, Raw<maps::Peer>>,
    containers: HashMap<MapData, u32, Raw<maps::Container>>,
    internal_endpoints: HashMap<MapData, u64, u32>,
    pins: Pins,
    programs: Ebpf,
}

impl Kind {
    /// The difference between the MTUs of the underlay and the tunnel. VXLAN over IPv6 needs 20 bytes more.
    pub const fn overhead(self) -> u32 {
        match self {
            Kind::Wireguard => 80,
            Kind::Vxlan => 50,
        }
    }

    /// The name of the kernel module and of the link type.
    const fn driver(self) -> &'static str {
        match self {
            Kind::Wireguard => "wireguard",
            Kind::Vxlan => "vxlan",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Wireguard => "WireGuard",
            Kind::Vxlan => "VXLAN",
        })
    }
}

impl Config {
    fn node_address(&self) -> Ipv4Addr {
        maps::node_address(self.block.network().into()).into()
    }

    fn is_block(&self, block: Ipv4Net) -> bool {
        block.prefix_len() == BLOCK_PREFIX && self.range.contains(&block)
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Config { kind, port, vni, range, block, mtu, private_key: _ } = self;
        let mut fields = f.debug_struct("Config");
        fields.field("kind", kind).field("port", port).field("vni", vni).field("range", range);
        fields.field("block", block).field("mtu", mtu).finish_non_exhaustive()
    }
}

impl Tunnel {
    /// Adopts the tunnel of an earlier process, or creates it. A device with another kind, port or block is replaced, and then
    /// has no peers until [`Tunnel::set_peers`].
    pub fn open(pins: &Path, config: Config) -> Result<Tunnel, Unavailable> {
        if !config.is_block(config.block) {
            return Err(Unavailable::InvalidBlock { block: config.block, range: config.range });
        }

        let existing = Link::by_name(DEVICE).map_err(device_error("read"))?;
        if let Some(owner) = existing.as_ref().and_then(Link::owner).filter(|owner| *owner != pins && owner.exists()) {
            return Err(Unavailable::DeviceInUse { pins: owner.to_owned() });
        }

        let owner = pins;
        let mut pins = Pins::open(pins)?;
        // The caller retries, and loading the programs parses the kernel's type information, which takes about 20 MB. A
        // port that is in use and a missing module are therefore detected first.
        if existing.as_ref().is_none_or(|link| !link.is_up) && device::is_port_in_use(config.port) {
            return Err(Unavailable::PortInUse(config.port));
        }
        let device = device::ensure(existing, &config, owner)?;

        let mut programs = l4::load(&pins, OBJECT, &LAYOUTS)?;
        for name in [CONTAINER_EGRESS, TUNNEL_EGRESS, TUNNEL_INGRESS] {
            classifier(&mut programs, name).load().map_err(load_error)?;
        }

        let mut map = |name| programs.take_map(name).expect("the object has all maps");
        let mut settings: Array<_, Raw<Settings>> = map("SETTINGS").try_into().map_err(rejection_error)?;
        let peers = map("PEERS").try_into().map_err(rejection_error)?;
        let containers = map("CONTAINERS").try_into().map_err(rejection_error)?;
        let internal_endpoints = map("INTERNAL").try_into().map_err(rejection_error)?;

        let current = Settings {
            range: config.range.network().into(),
            range_mask: config.range.netmask().into(),
            block: config.block.network().into(),
            device,
            is_vxlan: (config.kind == Kind::Vxlan).into(),
            vni: config.vni,
        };
        settings.set(0, Raw(current), 0).map_err(rejection_error)?;
        pins.remove_stale().map_err(rejection_error)?;

        let mut tunnel = Tunnel {
            config,
            device,
            peer_blocks: SortedSet::new(),
            peers,
            containers,
            internal_endpoints,
            pins,
            programs,
        };
        // A new device is still down, so no packet passes it unchecked.
        tunnel.attach_programs().map_err(device_error("attach the eBPF programs of"))?;
        device::start(device, &tunnel.config)?;
        routes::reserve_own_block(&tunnel.config).map_err(device_error("add the routes of"))?;
        Ok(tunnel)
    }

    /// Replaces the set of peers. Traffic to unchanged peers is not interrupted. Peers without a valid key, and those whose
    /// block is this node's or is outside the range, are left out.
    pub fn set_peers(&mut self, peers: &[Peer]) -> io::Result<()> {
        let Config { block: own_block, private_key, .. } = &self.config;
        let mut entries = SortedMap::new();
        let mut usable = Vec::new();
        for peer in peers.iter().filter(|peer| self.config.is_block(peer.block) && peer.block != *own_block) {
            let Some(token) = peer.key.and_then(|key| keys::token(private_key, &key)) else { continue };
            let (underlay, is_ipv6) = match peer.underlay.to_canonical() {
                IpAddr::V4(address) => ([address.into(), 0, 0, 0], 0),
                IpAddr::V6(address) => (to_words(&address.octets()), 1),
            };
            entries.insert(peer.block.network().into(), Raw(maps::Peer { underlay, is_ipv6, token: to_words(&token) }));
            usable.push(peer);
        }

        if self.config.kind == Kind::Wireguard {
            wireguard::set_peers(self.device, self.config.port, &usable)?;
        }
        replace_entries(&mut self.peers, &entries).map_err(io::Error::other)?;
        self.peer_blocks = usable.iter().map(|peer| peer.block.trunc()).collect();
        routes::set_blocks(self.device, &self.config, &self.peer_blocks)
    }

    /// Restores the parts that another program has changed or removed, and returns whether there were any. A deleted device
    /// needs a new tunnel.
    pub fn repair(&mut self) -> io::Result<bool> {
        let Some(link) = Link::by_index(self.device)? else { return Ok(false) };

        // The programs come first, so that no packet passes the device unchecked.
        let has_lost_program = !self.pins.devices(TUNNEL_INGRESS)?.contains(&self.device)
            || self.pins.has_detached_program()?
            || !self.egress_filter().exists_on_egress();
        if has_lost_program {
            self.attach_programs()?;
        }

        let has_changed_device = device::restore(&link, &self.config)?;
        let has_lost_route = routes::restore(self.device, &self.config, &self.peer_blocks)?;
        Ok(has_lost_program || has_changed_device || has_lost_route)
    }

    /// Connects a container to the tunnel. Until then it can neither reach other nodes nor be reached from them.
    pub fn attach(&mut self, container: Container) -> io::Result<()> {
        let Container { address, namespace } = container;
        if !self.config.block.contains(&address) || address.octets()[2] == 0 {
            let message = format!("{address} is not a container address of this node's block {}", self.config.block);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }

        let key = u32::from(address);
        let previous = self.containers.get(&key, 0).ok().map(|Raw(entry)| entry);
        if let Some(entry) = &previous
            && veth::has_peer_in_namespace(entry.device, &namespace)?
            && self.pins.devices(CONTAINER_EGRESS)?.contains(&entry.device)
        {
            return Ok(());
        }

        let (entry, name) = veth::find(address, &namespace)?;
        // The entry comes first: the program drops the packets of a container that has none.
        self.containers.insert(key, Raw(entry), 0).map_err(io::Error::other)?;
        self.attach_ingress(CONTAINER_EGRESS, entry.device, &name)?;
        match previous {
            Some(previous) if previous.device != entry.device => self.pins.detach(CONTAINER_EGRESS, previous.device),
            _ => Ok(()),
        }
    }

    /// Disconnects all other containers.
    pub fn retain(&mut self, addresses: &SortedSet<Ipv4Addr>) -> io::Result<()> {
        self.retain_if(|address, _| addresses.contains(&address))
    }

    /// Replaces the local endpoints that accept TCP and UDP from other projects. Established TCP connections continue.
    pub fn set_internal(&mut self, endpoints: &SortedSet<SocketAddrV4>) -> io::Result<()> {
        let entries = endpoints.iter().map(|endpoint| (maps::endpoint((*endpoint.ip()).into(), endpoint.port()), 1));
        replace_entries(&mut self.internal_endpoints, &entries.collect()).map_err(io::Error::other)
    }

    /// Removes the device, the routes and the programs. The device of another node on this machine stays.
    pub fn remove(pins: &Path) -> io::Result<()> {
        let link = Link::by_name(DEVICE)?;
        // The unreachable routes can outlive the device.
        if link.as_ref().map_or_else(|| pins.exists(), |link| link.owner() == Some(pins)) {
            link.map_or(Ok(()), Link::delete)?;
            routes::release()?;
        }
        Pins::remove(pins, |_| {})
    }

    /// Attaches the programs, replacing those of an earlier process atomically.
    fn attach_programs(&mut self) -> io::Result<()> {
        for device in self.pins.devices(TUNNEL_INGRESS)?.into_iter().filter(|device| *device != self.device) {
            self.pins.detach(TUNNEL_INGRESS, device)?;
        }
        self.attach_ingress(TUNNEL_INGRESS, self.device, DEVICE)?;
        let filter = self.egress_filter();
        let program = classifier(&mut self.programs, TUNNEL_EGRESS).fd().map_err(io::Error::other)?;
        filter.attach_to_egress(program.as_fd(), TUNNEL_EGRESS)?;

        let block = self.config.block;
        let links = Link::all()?;
        self.retain_if(|address, device| block.contains(&address) && links.iter().any(|link| link.index == device))?;
        let attached = self.pins.devices(CONTAINER_EGRESS)?;
        for link in links.iter().filter(|link| attached.contains(&link.index)) {
            let result = self.attach_ingress(CONTAINER_EGRESS, link.index, &link.name);
            // The container may have exited meanwhile.
            if result.is_err() && Link::by_index(link.index)?.is_some() {
                return result;
            }
        }
        Ok(())
    }

    /// It needs no pin, because Orca removes it only together with the device.
    fn egress_filter(&self) -> Filter {
        Filter { device: self.device, handle: 1 }
    }

    fn attach_ingress(&mut self, program: &str, device: u32, name: &str) -> io::Result<()> {
        let attached = self.pins.attach(program, (device, name), classifier(&mut self.programs, program));
        attached.map(drop).map_err(io::Error::other)
    }

    /// Keeps the containers for whose address and device `keep` returns true.
    fn retain_if(&mut self, keep: impl Fn(Ipv4Addr, u32) -> bool) -> io::Result<()> {
        let entries = self.containers.iter().collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        let (kept, removed): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|(address, Raw(entry))| keep((*address).into(), entry.device));

        for device in self.pins.devices(CONTAINER_EGRESS)? {
            if !kept.iter().any(|(_, Raw(entry))| entry.device == device) {
                self.pins.detach(CONTAINER_EGRESS, device)?;
            }
        }
        removed.iter().try_for_each(|(address, _)| self.containers.remove(address)).map_err(io::Error::other)
    }
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").field("config", &self.config).field("pins", &self.pins).finish_non_exhaustive()
    }
}

fn device_error(action: &'static str) -> impl Fn(io::Error) -> Unavailable {
    move |source| Unavailable::Device { action, source }
}

/// Replaces the contents of a map. An entry that stays is never absent.
fn replace_entries<K: Pod + Ord, V: Pod>(
    map: &mut HashMap<MapData, K, V>,
    entries: &SortedMap<K, V>,
) -> Result<(), MapError> {
    for key in map.keys().collect::<Result<Vec<_>, _>>()? {
        if !entries.contains_key(&key) {
            map.remove(&key)?;
        }
    }
    entries.iter().try_for_each(|(key, value)| map.insert(key, value, 0))
}

/// The first bytes of a slice, as words with the same representation in memory.
fn to_words<const N: usize>(bytes: &[u8]) -> [u32; N] {
    std::array::from_fn(|index| u32::from_ne_bytes(bytes.as_chunks::<4>().0[index]))
}
