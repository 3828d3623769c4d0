//! Fragments of UDP datagrams. Only the first fragment contains the ports, so they are remembered for the others. Each
//! fragment is then limited and routed like a whole datagram with those ports.
//!
//! A fragment that arrives before the first one has no known ports and passes to the host.

use crate::Address;

/// Datagrams whose fragments are in transit at the same time; the least recently used one is evicted first.
pub const DATAGRAMS_MAX: u32 = 4096;
/// How long the ports stay valid, in the time unit of [`relay`](crate::relay). Senders reuse identifiers.
pub const LIFETIME: u32 = 2_000;

/// The part of a datagram that a packet contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Whole,
    First,
    Later,
}

/// Identifies a fragmented datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Datagram {
    pub source: Address,
    pub destination: Address,
    /// The identification field of the IPv4 header or the IPv6 fragment header.
    pub id: u32,
}

/// The ports of a fragmented datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Ports {
    pub source: u16,
    pub destination: u16,
    /// When the first fragment arrived.
    pub seen: u32,
}

const _: () = assert!(size_of::<Datagram>() == 2 * 16 + 4 && size_of::<Ports>() == 8);
