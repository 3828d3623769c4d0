//! TCP and UDP load balancing in the kernel: the decisions of the eBPF programs, and the map formats that they share
//! with the loader (`dataplane/src/l4`). This library is compiled twice, for the kernel and for the host. `kernel/`
//! contains the code that only the kernel can run; it reads packets and maps, and executes the decisions of [`decide`].
//!
//! The types in this file define the layout of the maps. They are `repr(C)` without padding, because the kernel
//! compares keys byte by byte. Ports and addresses are in network order, as in packets. A change here needs a new
//! [`LAYOUT`].

#![cfg_attr(not(test), no_std)]

pub mod ban;
pub mod checksum;
pub mod decide;
pub mod direct;
pub mod fragment;
pub mod gcra;
pub mod hash;
pub mod lookup;
pub mod maglev;
pub mod packet;
pub mod relay;
pub mod short_path;
pub mod spread;
pub mod steady;
pub mod tunnel;

use core::fmt;

/// The version of everything below, and of the meaning of a [`maglev::Slot`]. Each version has its own pins.
pub const LAYOUT: u32 = 3;
/// An earlier version whose maps for exposed ports all have the same format and meaning in this one, so they are reused.
pub const COMPATIBLE_LAYOUT: u32 = 2;

/// The number of exposed ports on a node. A port that is exposed for IPv4 and IPv6 counts twice, here and below.
pub const SERVICES_MAX: u32 = 1024;
/// The 64-bit words of a bitmap with one bit for each combination of port, protocol and IP version.
pub const EXPOSED_WORDS: u32 = 4 * 65_536 / 64;
/// The number of exposed ports that have a container on this node, or on other nodes to which the kernel relays
/// clients.
pub const LOCAL_MAX: u32 = 512;
/// Ring 0 stays empty, for ports without a container. Every other port has its own ring, and the spare rings are
/// written while packets still use the old ones.
pub const RINGS_MAX: u32 = 1 + LOCAL_MAX + 16;
/// Index 0 means "no backend", so one entry is unused.
pub const BACKENDS_MAX: u32 = 8192;
/// The number of tracked connections in moving slots; the kernel evicts the least recently used one first.
pub const TRACKED_MAX: u32 = 65_536;
/// Established connections with other nodes, which count twice: once for each direction. Entries are allocated on demand, and
/// the loader evicts them. The map of [`COMPATIBLE_LAYOUT`] is preallocated and evicts by itself; the programs work with both.
pub const RELAYED_MAX: u32 = 131_072;
/// The same for the [transient](relay::RelayTable::Transient) table, whose least recently used entry the kernel evicts
/// first.
pub const TRANSIENT_MAX: u32 = 65_536;
/// The number of allowed source prefixes, for all exposed ports together.
pub const ALLOWED_MAX: u32 = 16_384;
/// The number of prefixes with an [`AddressScope`]: this node's addresses and networks, and the addresses of other
/// nodes.
pub const SCOPE_PREFIXES_MAX: u32 = 4096;
/// The 64-bit words of a bitmap with one bit for each IPv4 /16 block. A set bit means that the whole block is
/// [`AddressScope::External`], which saves a prefix lookup.
pub const EXTERNAL_BLOCK_WORDS: u32 = 65_536 / 64;
/// UDP flows to local containers; the least recently used one is evicted first.
pub const UDP_FLOWS_MAX: u32 = 32_768;

/// A type that has the same representation in the kernel and in user space.
///
/// # Safety
/// It is `repr(C)` or `repr(transparent)`, has no padding and no pointers, and any bytes are a value of it.
pub unsafe trait Plain: Copy + 'static {}

/// An IPv6 address, or an IPv4 address in its mapped form (`::ffff:a.b.c.d`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(transparent)]
pub struct Address(pub [u32; 4]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    V4,
    V6,
}

/// A port of one protocol and one IP version. A container that listens on IPv4 cannot serve IPv6 clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Port {
    pub port: u16,
    /// The protocol number, as in an IP header.
    pub protocol: u8,
    /// 4 or 6.
    pub version: u8,
}

/// The address and port on which a container listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Endpoint {
    pub address: Address,
    pub port: Port,
}

/// The configuration of an exposed port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Service {
    /// The index of its counters, which also identifies its allowed prefixes.
    pub index: u32,
    /// The index of the [`maglev`] ring that selects its backends.
    pub ring: u32,
    /// A combination of [`Service::HOST_FLOWS`] and the other flags.
    pub flags: u32,
    /// The minimum average interval between two packets of one source, in nanoseconds; 0 for no limit.
    pub packet_interval: u32,
    /// The same for new connections.
    pub connection_interval: u32,
    /// The node's address that most clients use. Other destinations are looked up among all of the node's addresses.
    pub address: Address,
}

impl Service {
    /// The host may have connections on this port, which stay there. Only the loader sets and clears this flag; the
    /// programs record in a separate map that they passed a SYN to the host.
    pub const HOST_FLOWS: u32 = 1;
    /// Only sources in the port's allowed prefixes may use it.
    pub const RESTRICTED: u32 = 2;
    /// The port has a container on this node.
    pub const LOCAL: u32 = 4;
    /// Other nodes may have connections of the port's clients, or receive new ones.
    pub const RELAYED: u32 = 8;
    /// New clients are divided between this node and others by the table in [`spread`].
    pub const SPREAD: u32 = 16;
    /// The clients in the table of [bans](ban) may not use the port.
    pub const BANS: u32 = 32;
}

/// The container that receives a UDP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct UdpFlow {
    pub backend: u32,
    /// When the client last sent a datagram, in the time unit of [`relay`] and to within a second.
    pub seen: u32,
}

/// The address and port of the node through which clients reach a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Frontend {
    pub address: Address,
    pub port: Port,
    /// The device on which the clients' packets arrive and the replies leave.
    pub device: u32,
    /// The MTU of that device.
    pub mtu: u32,
}

/// The frontend that most clients of a container use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct DefaultFrontend {
    pub frontend: Frontend,
    /// Not 0 if some clients use another frontend. Their connections are then recorded in a separate map.
    pub has_other_frontends: u32,
}

/// A container behind an exposed port, or another node that has such containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Backend {
    /// The ID of the replica or node. Only the loader uses it: the maps hold all the state that it needs after a
    /// restart.
    pub id: u64,
    pub endpoint: Endpoint,
    /// The host's end of the container's veth pair. For a node, the device that leads to it.
    pub device: u32,
    /// For a node, only `address` (the source of relayed packets) and `mtu` (of the device that leads to it) are set.
    pub frontend: Frontend,
    /// [`Service::index`] of the port that it is behind. A container behind two of them is here twice.
    pub service: u32,
}

/// A client's connection to an exposed port, on any address of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Flow {
    pub client: Address,
    pub client_port: u32,
    pub port: Port,
}

/// A client's connection after translation to its container's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct BackendFlow {
    pub client: Address,
    pub client_port: u32,
    pub backend: Endpoint,
}

/// The addresses, ports and protocol of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FlowTuple {
    pub source: Address,
    pub destination: Address,
    pub source_port: u32,
    pub port: Port,
}

/// The translation of one direction of a connection that another node serves. Its key is the original tuple.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Relay {
    /// The tuple that the packets get.
    pub tuple: FlowTuple,
    /// The device on which they leave.
    pub device: u32,
    /// The [`Backend`] index of the other node.
    pub backend: u32,
    /// When the entry was last used, in the time unit of [`relay`].
    pub seen: u32,
    /// A combination of [`Relay::REPLIED`] and [`Relay::FINISHED`].
    pub flags: u32,
}

/// The key of the map of allowed prefixes. The prefix length includes the bits of `service`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Allowed {
    pub service: u32,
    pub source: Address,
}

/// The location of an address, relative to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressScope {
    /// An address of the node itself.
    Host,
    /// An address in a container network.
    Containers,
    /// An address of another node of the cluster.
    Node,
    /// Any other address.
    External,
}

/// The counters of an exposed port. Each processor has its own copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Counts {
    /// The traffic to containers and other nodes. Merged packets are counted as they arrived on the wire.
    pub packets: u64,
    pub bytes: u64,
    /// TCP connections that clients opened; UDP has none.
    pub connections: u64,
    /// Dropped packets, indexed by [`Reason`].
    pub drops: [u64; Reason::COUNT],
}

/// The reason why a packet is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum Reason {
    /// No correct network stack would send the packet.
    Malformed,
    /// Its source is banned, or is not among the allowed prefixes.
    NotAllowed,
    /// Its source exceeds the packet rate limit.
    TooManyPackets,
    /// Its source exceeds the connection rate limit.
    TooManyConnections,
}

impl Reason {
    pub const COUNT: usize = 4;
    pub const ALL: [Reason; Reason::COUNT] =
        [Reason::Malformed, Reason::NotAllowed, Reason::TooManyPackets, Reason::TooManyConnections];
}

impl Family {
    #[inline(always)]
    pub const fn version(self) -> u8 {
        match self {
            Family::V4 => 4,
            Family::V6 => 6,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        })
    }
}

// SAFETY: each is `repr(C)`, made of integers alone, and has no padding: the sizes below are the sums of the fields.
unsafe impl Plain for Address {}
// SAFETY: it is an integer.
unsafe impl Plain for u32 {}
// SAFETY: an array has no padding between its elements.
unsafe impl<T: Plain, const N: usize> Plain for [T; N] {}
// SAFETY: as above.
unsafe impl Plain for maglev::Slot {}
// SAFETY: as above.
unsafe impl Plain for Port {}
// SAFETY: as above.
unsafe impl Plain for Endpoint {}
// SAFETY: as above.
unsafe impl Plain for Service {}
// SAFETY: as above.
unsafe impl Plain for Backend {}
// SAFETY: as above.
unsafe impl Plain for Frontend {}
// SAFETY: as above.
unsafe impl Plain for DefaultFrontend {}
// SAFETY: as above.
unsafe impl Plain for Flow {}
// SAFETY: as above.
unsafe impl Plain for BackendFlow {}
// SAFETY: as above.
unsafe impl Plain for FlowTuple {}
// SAFETY: as above.
unsafe impl Plain for Relay {}
// SAFETY: as above.
unsafe impl Plain for Allowed {}
// SAFETY: as above.
unsafe impl Plain for Counts {}
// SAFETY: as above.
unsafe impl Plain for UdpFlow {}
// SAFETY: as above.
unsafe impl Plain for spread::Shares {}

const _: () = {
    assert!(size_of::<Endpoint>() == 16 + 4);
    assert!(size_of::<Service>() == 5 * 4 + 16);
    assert!(size_of::<Frontend>() == 16 + 4 + 2 * 4);
    assert!(size_of::<Backend>() == 8 + 20 + 4 + 28 + 4);
    assert!(size_of::<Flow>() == 16 + 4 + 4);
    assert!(size_of::<BackendFlow>() == 16 + 4 + 20);
    assert!(size_of::<FlowTuple>() == 2 * 16 + 2 * 4);
    assert!(size_of::<Relay>() == 40 + 4 * 4);
    assert!(size_of::<Allowed>() == 4 + 16);
    assert!(size_of::<Counts>() == 7 * 8);
    assert!(size_of::<UdpFlow>() == 2 * 4);
};

impl Address {
    /// Creates the mapped form of an IPv4 address in network order.
    #[inline(always)]
    pub const fn v4(address: u32) -> Address {
        Address([0, 0, 0xffff_u32.to_be(), address])
    }

    /// Copies the address word by word. A plain copy out of a map can become a call of `memmove`.
    #[inline(always)]
    pub fn load(&self) -> Address {
        let Address([a, b, c, d]) = self;
        // SAFETY: a reference is valid for reads and aligned.
        let word = |word: &u32| unsafe { core::ptr::read_volatile(word) };
        Address([word(a), word(b), word(c), word(d)])
    }

    /// The same address, which must have this IP version. For IPv4, the compiler then knows three of its words.
    #[inline(always)]
    pub const fn of_version(&self, version: u8) -> Address {
        if version == Family::V4.version() { Address::v4(self.0[3]) } else { *self }
    }

    /// Compares two addresses word by word. Comparing the arrays would compile to a call of `memcmp`.
    #[inline(always)]
    pub const fn is(&self, other: &Address) -> bool {
        let Address([a, b, c, d]) = self;
        let Address([e, f, g, h]) = other;
        (*a ^ *e) | (*b ^ *f) | (*c ^ *g) | (*d ^ *h) == 0
    }
}

impl Port {
    /// `port` is in host order.
    pub const fn new(port: u16, protocol: Protocol, family: Family) -> Port {
        Port { port: port.to_be(), protocol: protocol.number(), version: family.version() }
    }

    /// The port's position in the bitmap of exposed ports: the index among the [`EXPOSED_WORDS`], and the bit mask.
    #[inline(always)]
    pub const fn bit(&self) -> (u32, u64) {
        let is_udp = (self.protocol == Protocol::Udp.number()) as u32;
        let is_v6 = (self.version == Family::V6.version()) as u32;
        let number = self.port as u32 | is_udp << 16 | is_v6 << 17;
        (number / 64, 1 << (number % 64))
    }
}

impl Backend {
    /// Whether it is another node.
    #[inline(always)]
    pub const fn is_node(&self) -> bool {
        self.frontend.device == 0
    }
}

impl Relay {
    /// The other node has replied.
    pub const REPLIED: u32 = 1;
    /// This side of a TCP connection has sent a FIN or a reset.
    pub const FINISHED: u32 = 2;
}

impl FlowTuple {
    /// The tuple of a reply.
    #[inline(always)]
    pub const fn reversed(&self) -> FlowTuple {
        FlowTuple {
            source: self.destination,
            destination: self.source,
            source_port: self.port.port as u32,
            port: Port { port: self.source_port as u16, ..self.port },
        }
    }
}

impl AddressScope {
    /// Whether clients can have such an address. Packets from the other scopes cannot arrive on an external device.
    #[inline(always)]
    pub const fn is_remote(self) -> bool {
        matches!(self, AddressScope::Node | AddressScope::External)
    }
}

impl Counts {
    pub fn plus(&self, other: &Counts) -> Counts {
        Counts {
            packets: self.packets + other.packets,
            bytes: self.bytes + other.bytes,
            connections: self.connections + other.connections,
            drops: core::array::from_fn(|reason| self.drops[reason] + other.drops[reason]),
        }
    }
}

impl Protocol {
    /// The protocol number, as in an IP header.
    #[inline(always)]
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
        }
    }
}
