//! Parses TCP and UDP packets, and fragments of UDP datagrams. Packets with IP options or with other extension headers are
//! left to the host.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::{TcContext, XdpContext};
use orca_ebpf::decide::Packet;
use orca_ebpf::fragment::{self, Datagram, Part, Ports};
use orca_ebpf::{Address, Family, Port, Protocol, relay};

use crate::tables::{FRAGMENTS, now};

const ETHERNET: usize = 14;
pub const IPV4: u16 = 0x0800;
pub const IPV6: u16 = 0x86dd;
pub const ICMP: u8 = 1;
pub const ICMP_V6: u8 = 58;
/// The protocol number and the length of the IPv6 fragment header.
const FRAGMENT: u8 = 44;
const FRAGMENT_LENGTH: usize = 8;
/// Ethernet, IPv6, a fragment header and UDP. This also covers TCP up to its flags.
pub const HEADERS_MAX: usize = ETHERNET + 40 + FRAGMENT_LENGTH + 8;

/// The fields of the IP header that are needed to rewrite a packet.
#[derive(Clone, Copy)]
pub struct Header {
    pub family: Family,
    pub part: Part,
    /// The identifier of a fragmented datagram.
    pub id: u32,
    /// The checksum of the IP header; IPv6 has none.
    pub checksum: u16,
    /// The 16-bit word of the header that contains the TTL or hop limit, in network order.
    pub hops: u16,
}

impl Header {
    /// The header of a packet for which [`Raw::is_whole`] is true.
    #[inline(always)]
    pub fn of_whole(raw: &Raw, family: Family) -> Header {
        let (checksum, hops) = match family {
            Family::V4 => (raw.at(24), raw.at(22)),
            Family::V6 => (0, raw.at(20)),
        };
        Header { family, part: Part::Whole, id: 0, checksum, hops }
    }

    /// Whether the TTL or hop limit allows another hop.
    #[inline(always)]
    pub fn can_forward(&self) -> bool {
        self.hops.to_ne_bytes()[hop_limit_index(self.family)] > 1
    }

    /// The value of [`Header::hops`] after the TTL or hop limit is decremented.
    #[inline(always)]
    pub fn hops_after(&self) -> u16 {
        let [a, b] = self.hops.to_ne_bytes();
        u16::from_ne_bytes(match self.family {
            Family::V4 => [a.wrapping_sub(1), b],
            Family::V6 => [a, b.wrapping_sub(1)],
        })
    }
}

/// The index of the TTL or hop limit among the two bytes of [`Header::hops`].
#[inline(always)]
const fn hop_limit_index(family: Family) -> usize {
    match family {
        Family::V4 => 0,
        Family::V6 => 1,
    }
}

/// The offset of the TCP or UDP header.
#[inline(always)]
pub const fn payload(family: Family) -> usize {
    match family {
        Family::V4 => ETHERNET + 20,
        Family::V6 => ETHERNET + 40,
    }
}

/// The offset of the UDP header in a first fragment.
#[inline(always)]
pub const fn fragment_payload(family: Family) -> usize {
    match family {
        Family::V4 => payload(family),
        Family::V6 => payload(family) + FRAGMENT_LENGTH,
    }
}

/// The part of a packet that can be read directly.
#[derive(Clone, Copy)]
pub struct Raw {
    pub start: usize,
    pub end: usize,
    pub device: u32,
}

impl Raw {
    /// The reads are volatile, so that the compiler does not keep the results of the short path for the general one.
    #[inline(always)]
    pub fn of_frame(context: &XdpContext) -> Raw {
        let frame = context.ctx;
        // SAFETY: the kernel gives the program a valid context.
        unsafe {
            Raw {
                start: (&raw const (*frame).data).read_volatile() as usize,
                end: (&raw const (*frame).data_end).read_volatile() as usize,
                device: (&raw const (*frame).ingress_ifindex).read_volatile(),
            }
        }
    }

    /// The same in tc. `None` for a packet with a VLAN tag, which belongs to another device.
    #[inline(always)]
    pub fn untagged(context: &TcContext) -> Option<Raw> {
        let skb = context.skb.skb;
        // SAFETY: the kernel gives the program a valid context.
        unsafe {
            if (*skb).vlan_present != 0 {
                return None;
            }
            Some(Raw {
                start: (&raw const (*skb).data).read_volatile() as usize,
                end: (&raw const (*skb).data_end).read_volatile() as usize,
                device: (*skb).ifindex,
            })
        }
    }

    #[inline(always)]
    pub fn has(&self, length: usize) -> bool {
        self.start + length <= self.end
    }

    /// Reads a value at an offset that was checked with [`Raw::has`].
    #[inline(always)]
    pub fn at<T: Copy>(&self, offset: usize) -> T {
        // SAFETY: the kernel refuses to load the program unless the offset is inside the packet. It also refuses reads
        // that are not aligned, on processors where that matters.
        unsafe { *((self.start + offset) as *const T) }
    }

    /// Writes a value at an offset that was checked with [`Raw::has`].
    #[inline(always)]
    pub fn put<T: Copy>(&self, offset: usize, value: T) {
        // SAFETY: as for reading.
        unsafe { *((self.start + offset) as *mut T) = value }
    }

    /// The EtherType, or 0 if the frame is too short for an IP header.
    #[inline(always)]
    pub fn ether_type(&self) -> u16 {
        if self.has(payload(Family::V4)) { u16::from_be(self.at(12)) } else { 0 }
    }

    /// The protocol that follows the IP header. The family must match [`Raw::ether_type`].
    #[inline(always)]
    pub fn protocol(&self, family: Family) -> u8 {
        match family {
            Family::V4 => self.at(23),
            Family::V6 => self.at(20),
        }
    }

    /// Whether the short path can handle the packet: it has this IP version and protocol, is not a fragment, has no IP options
    /// and may take another hop.
    #[inline(always)]
    pub fn is_whole(&self, family: Family, protocol: Protocol) -> bool {
        let header_length = match protocol {
            Protocol::Tcp => 20,
            Protocol::Udp => 8,
        };
        let ether_type = match family {
            Family::V4 => IPV4,
            Family::V6 => IPV6,
        };
        if !self.has(payload(family) + header_length)
            || self.at::<u16>(12) != ether_type.to_be()
            || self.protocol(family) != protocol.number()
        {
            return false;
        }

        match family {
            Family::V4 => {
                self.at::<u8>(14) == 0x45 && self.at::<u16>(20) & 0x3fff_u16.to_be() == 0 && self.at::<u8>(22) > 1
            }
            Family::V6 => self.at::<u8>(21) > 1,
        }
    }

    /// Parses a packet for which [`Raw::is_whole`] is true.
    #[inline(always)]
    pub fn parse_whole(&self, family: Family, protocol: Protocol) -> Packet {
        let transport = payload(family);
        let (source, destination) = match family {
            Family::V4 => (Address::v4(self.at(26)), Address::v4(self.at(30))),
            Family::V6 => (self.ipv6_at(22), self.ipv6_at(38)),
        };
        let tcp = match protocol {
            Protocol::Tcp => u16::from_be(self.at(transport + 12)),
            Protocol::Udp => 0,
        };

        let port = Port { port: self.at(transport + 2), protocol: protocol.number(), version: family.version() };
        Packet { source, destination, source_port: self.at(transport), port, tcp, device: self.device }
    }

    #[inline(always)]
    fn ipv6_at(&self, offset: usize) -> Address {
        Address([self.at(offset), self.at(offset + 4), self.at(offset + 8), self.at(offset + 12)])
    }

    /// The family must match [`Raw::ether_type`].
    #[inline(always)]
    pub fn parse(&self, family: Family) -> Option<(Packet, Header)> {
        let transport = payload(family);
        if !self.has(transport) {
            return None;
        }

        let protocol = self.protocol(family);
        let (source, destination, checksum, hops, is_fragment) = match family {
            Family::V4 => {
                if self.at::<u8>(14) != 0x45 {
                    return None;
                }
                // The mask covers the offset and "more fragments", but not "don't fragment".
                let is_fragment = self.at::<u16>(20) & 0x3fff_u16.to_be() != 0;
                (
                    Address::v4(self.at(26)),
                    Address::v4(self.at(30)),
                    self.at::<u16>(24),
                    self.at::<u16>(22),
                    is_fragment,
                )
            }
            Family::V6 => (self.ipv6_at(22), self.ipv6_at(38), 0, self.at::<u16>(20), protocol == FRAGMENT),
        };

        let mut header = Header { family, part: Part::Whole, id: 0, checksum, hops };
        let port = Port { port: 0, protocol, version: family.version() };
        let mut packet = Packet { source, destination, source_port: 0, port, tcp: 0, device: self.device };
        if is_fragment {
            return if self.parse_fragment(&mut packet, &mut header) { Some((packet, header)) } else { None };
        }

        if protocol == Protocol::Tcp.number() {
            if !self.has(transport + 14) {
                return None;
            }
            packet.tcp = u16::from_be(self.at(transport + 12));
        } else if protocol != Protocol::Udp.number() || !self.has(transport + 8) {
            return None;
        }
        (packet.source_port, packet.port.port) = (self.at(transport), self.at(transport + 2));
        Some((packet, header))
    }

    /// Completes the packet and its header. Returns false if it is not UDP or its ports are unknown.
    #[inline(always)]
    fn parse_fragment(&self, packet: &mut Packet, header: &mut Header) -> bool {
        let transport = fragment_payload(header.family);
        if !self.has(transport) {
            return false;
        }

        let (protocol, id, offset) = match header.family {
            Family::V4 => {
                (packet.port.protocol, u32::from(self.at::<u16>(18)), self.at::<u16>(20) & 0x1fff_u16.to_be())
            }
            Family::V6 => (self.at::<u8>(54), self.at::<u32>(58), self.at::<u16>(56) & 0xfff8_u16.to_be()),
        };
        if protocol != Protocol::Udp.number() {
            return false;
        }

        (packet.port.protocol, header.id) = (protocol, id);
        let datagram = Datagram { source: packet.source, destination: packet.destination, id };
        if offset == 0 {
            if !self.has(transport + 8) {
                return false;
            }
            let ports = Ports { source: self.at(transport), destination: self.at(transport + 2), seen: now() };
            (packet.source_port, packet.port.port, header.part) = (ports.source, ports.destination, Part::First);
            // Datagrams for other ports are recorded too, to replace an earlier entry with the same identifier. If this
            // fails, the datagram is lost.
            let _ = FRAGMENTS.insert(datagram, ports, 0);
            return true;
        }

        // SAFETY: an evicted element may be reused at once, but it consists of integers.
        let Some(ports) = (unsafe { FRAGMENTS.get(datagram) }) else { return false };
        (packet.source_port, packet.port.port, header.part) = (ports.source, ports.destination, Part::Later);
        !relay::is_older(ports.seen, fragment::LIFETIME, now())
    }
}

/// Leaves the remaining fragments of this packet's datagram to the host, which needs all of them.
#[inline(always)]
pub fn release_fragments(packet: &Packet, header: Header) {
    if header.part == Part::First {
        // It may have been evicted already.
        let _ = FRAGMENTS.remove(Datagram { source: packet.source, destination: packet.destination, id: header.id });
    }
}

/// The length of a packet on the wire, without its Ethernet header. For a GSO packet, it is the length of one segment.
#[inline(always)]
pub fn length(skb: *mut __sk_buff, family: Family, packet: &Packet) -> u32 {
    // SAFETY: the kernel gives the program a valid context.
    let (length, segment) = unsafe { ((*skb).len, (*skb).gso_size) };
    let header = if packet.port.protocol == Protocol::Tcp.number() { u32::from(packet.tcp >> 12) * 4 } else { 8 };
    match segment {
        0 => length - ETHERNET as u32,
        _ => segment + (payload(family) - ETHERNET) as u32 + header,
    }
}
