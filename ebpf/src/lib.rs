//! Balancing TCP and UDP inside the kernel: what its programs decide, and the tables that they share with the loader
//! (`dataplane/src/l4`). Everything here is compiled twice, for the kernel and for the host. `kernel/` is what only the
//! kernel can run; it reads packets and tables and carries out what [`decide`] says.
//!
//! The types of this file are the tables' layout. They are `repr(C)` without padding, because the kernel compares keys
//! byte by byte. Ports and addresses are in network order, as packets have them. A change here needs a new [`LAYOUT`].

#![cfg_attr(not(test), no_std)]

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
pub mod spread;
pub mod steady;
pub mod tunnel;

use core::fmt;

/// The version of everything below, and of the meaning of a [`maglev::Slot`]. Each version has its own pins.
pub const LAYOUT: u32 = 3;
/// An earlier version whose maps for exposed ports all have the same format and meaning in this one, so they are reused.
pub const COMPATIBLE_LAYOUT: u32 = 2;

/// Exposed ports of a node. One that is reached by IPv4 and IPv6 counts twice, here and below.
pub const SERVICES_MAX: u32 = 1024;
/// Numbers of 64 bits, one bit for each port of each protocol and version of IP.
pub const EXPOSED_WORDS: u32 = 4 * 65_536 / 64;
/// Those that have a container here, or on other nodes that the kernel sends clients to.
pub const LOCAL_MAX: u32 = 512;
/// Ring 0 stays empty, for ports without a container. The others are one for each port that has one, and some to write
/// while packets still use the old one.
pub const RINGS_MAX: u32 = 1 + LOCAL_MAX + 16;
/// Entry 0 means none, so there is one less.
pub const BACKENDS_MAX: u32 = 8192;
/// Connections in moving slots that are remembered; the kernel forgets the least recently used one first.
pub const TRACKED_MAX: u32 = 65_536;
/// Established connections with other nodes, which count twice: once for each direction. Entries are allocated on demand, and
/// the loader evicts them. The map of [`COMPATIBLE_LAYOUT`] is preallocated and evicts by itself; the programs work with both.
pub const RELAYED_MAX: u32 = 131_072;
/// The same for the [fleeting](relay::List::Fleeting) list, whose least recently used entry the kernel evicts first.
pub const FLEETING_MAX: u32 = 65_536;
/// Prefixes from which clients may come, for all exposed ports together.
pub const ALLOWED_MAX: u32 = 16_384;
/// Addresses and networks of the node itself, and addresses of the others.
pub const PLACES_MAX: u32 = 4096;
/// The 64-bit words of a bitmap with one bit for each IPv4 /16 block. A set bit means that the whole block is
/// [`Place::Outside`], which saves a prefix lookup.
pub const DISTANT_WORDS: u32 = 65_536 / 64;
/// UDP flows to local containers; the least recently used one is evicted first.
pub const UDP_FLOWS_MAX: u32 = 32_768;

/// A type that is the same bytes in the kernel and in a process.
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

/// A port of one protocol over one version of IP. Containers that listen by IPv4 cannot answer clients of IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Port {
    pub port: u16,
    /// As in an IP header.
    pub protocol: u8,
    /// 4 or 6.
    pub version: u8,
}

/// Where a container listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Endpoint {
    pub address: Address,
    pub port: Port,
}

/// What the kernel knows of an exposed port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Service {
    /// Of its counters, and of its prefixes in the list of those allowed.
    pub index: u32,
    /// Which ring of slots has its backends.
    pub ring: u32,
    /// [`Service::HOST_FLOWS`] and the others.
    pub flags: u32,
    /// Nanoseconds between two packets of one source, in the long run; 0 for no limit.
    pub packet_gap: u32,
    /// The same for new connections.
    pub connection_gap: u32,
    /// The node's address that most clients use; for the others, the list of all its addresses is asked.
    pub address: Address,
}

impl Service {
    /// The host may have connections on this port, which stay there. Only the loader sets and clears this flag; the
    /// programs record in a separate map that they passed a SYN to the host.
    pub const HOST_FLOWS: u32 = 1;
    /// Only the prefixes of the list may use it.
    pub const RESTRICTED: u32 = 2;
    /// It has a container here.
    pub const LOCAL: u32 = 4;
    /// Other nodes may have connections of its clients, or get new ones.
    pub const RELAYED: u32 = 8;
    /// New clients are divided between this node and others by the table in [`spread`].
    pub const SPREAD: u32 = 16;
}

/// The container that receives a UDP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct UdpFlow {
    pub backend: u32,
    /// When the client last sent a datagram, in the time of [`relay`] and to within a second.
    pub seen: u32,
}

/// What clients see in place of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Front {
    pub address: Address,
    pub port: Port,
    /// Through which the client's packets come and the answers leave.
    pub device: u32,
    /// The longest packet that fits through it.
    pub mtu: u32,
}

/// What most clients of a container see in its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Usual {
    pub front: Front,
    /// Whether some see another front: then the kernel has a list of their connections.
    pub has_others: u32,
}

/// A container behind an exposed port, or another node that has some.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Backend {
    /// Its replica's or its node's; kept for the loader, as everything that it must know after a restart.
    pub id: u64,
    pub endpoint: Endpoint,
    /// The host's end of its network cable. For a node, the device that leads to it.
    pub device: u32,
    /// For a node, only `address` (the source of relayed packets) and `mtu` (of the device that leads to it) are set.
    pub front: Front,
    /// [`Service::index`] of the port that it is behind. A container behind two of them is here twice.
    pub service: u32,
}

/// A client's connection to an exposed port, on whichever address of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Flow {
    pub client: Address,
    pub client_port: u32,
    pub port: Port,
}

/// A client's connection as its container sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Inner {
    pub client: Address,
    pub client_port: u32,
    pub backend: Endpoint,
}

/// Both ends of a connection, as a packet names them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Ends {
    pub source: Address,
    pub destination: Address,
    pub source_port: u32,
    pub port: Port,
}

/// What becomes of the packets that have certain ends, because another node serves the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Relay {
    /// Those that they get.
    pub ends: Ends,
    /// The device by which they leave.
    pub device: u32,
    /// Which [`Backend`] the other node is.
    pub backend: u32,
    /// In the time of [`relay`].
    pub seen: u32,
    /// [`Relay::ANSWERED`] and the other.
    pub flags: u32,
}

/// Key of the list of allowed prefixes; the prefix's length counts the bits of `service` too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Allowed {
    pub service: u32,
    pub source: Address,
}

/// What an address is to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// An address of the node itself.
    Own,
    /// In a network of containers.
    Inside,
    /// An address of another node of the cluster.
    Node,
    Outside,
}

/// Counted for each exposed port, by each processor for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Counts {
    /// What went to containers and other nodes, in packets as they came over the wire.
    pub packets: u64,
    pub bytes: u64,
    /// TCP connections that clients opened; UDP has none.
    pub connections: u64,
    /// By [`Reason`].
    pub drops: [u64; Reason::COUNT],
}

/// Why a packet is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum Reason {
    /// No program would send this.
    Malformed,
    /// Its source is not among the allowed prefixes.
    NotAllowed,
    /// Its source sends more packets than it may.
    TooManyPackets,
    /// Its source opens more connections than it may.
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
unsafe impl Plain for Front {}
// SAFETY: as above.
unsafe impl Plain for Usual {}
// SAFETY: as above.
unsafe impl Plain for Flow {}
// SAFETY: as above.
unsafe impl Plain for Inner {}
// SAFETY: as above.
unsafe impl Plain for Ends {}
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
    assert!(size_of::<Front>() == 16 + 4 + 2 * 4);
    assert!(size_of::<Backend>() == 8 + 20 + 4 + 28 + 4);
    assert!(size_of::<Flow>() == 16 + 4 + 4);
    assert!(size_of::<Inner>() == 16 + 4 + 20);
    assert!(size_of::<Ends>() == 2 * 16 + 2 * 4);
    assert!(size_of::<Relay>() == 40 + 4 * 4);
    assert!(size_of::<Allowed>() == 4 + 16);
    assert!(size_of::<Counts>() == 7 * 8);
    assert!(size_of::<UdpFlow>() == 2 * 4);
};

impl Address {
    /// From the four bytes of an IPv4 address, as a packet has them.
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

    /// Written out, because comparing arrays is a call of a function in the kernel.
    #[inline(always)]
    pub const fn is(&self, other: &Address) -> bool {
        let (Address([a, b, c, d]), Address([e, f, g, h])) = (self, other);
        (*a ^ *e) | (*b ^ *f) | (*c ^ *g) | (*d ^ *h) == 0
    }
}

impl Port {
    /// A port in the host's order.
    pub const fn new(port: u16, protocol: Protocol, family: Family) -> Port {
        Port { port: port.to_be(), protocol: protocol.number(), version: family.version() }
    }

    /// Which of the [`EXPOSED_WORDS`] has its bit, and the bit.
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
        self.front.device == 0
    }
}

impl Relay {
    /// The other node has answered.
    pub const ANSWERED: u32 = 1;
    /// This side of a TCP connection has said that it is done.
    pub const FINISHED: u32 = 2;
}

impl Ends {
    /// Those of an answer.
    #[inline(always)]
    pub const fn reversed(&self) -> Ends {
        Ends {
            source: self.destination,
            destination: self.source,
            source_port: self.port.port as u32,
            port: Port { port: self.source_port as u16, ..self.port },
        }
    }
}

impl Place {
    /// Whether clients are there. Others cannot come by a device that clients use.
    #[inline(always)]
    pub const fn is_beyond(self) -> bool {
        matches!(self, Place::Node | Place::Outside)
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
    /// As in an IP header.
    #[inline(always)]
    pub const fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
        }
    }
}
