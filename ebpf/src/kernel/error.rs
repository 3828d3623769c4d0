//! What routers say about packets that a container sent as the node. Above all, that they were too long for some way: a
//! container that is not told would send them again and again. Such an error quotes the beginning of the packet, and the
//! container must find its own address and port there. The same holds for clients and nodes whose packets are sent on.

use aya_ebpf::helpers::{bpf_csum_diff, bpf_csum_update};
use aya_ebpf::programs::TcContext;
use orca_ebpf::checksum::replace;
use orca_ebpf::decide::Packet;
use orca_ebpf::{Address, Endpoint, Ends, Family, Port, Protocol};

use crate::packet::{ICMP, ICMP_V6, IPV4, IPV6, Raw};
use crate::rewrite::Torn;

/// Up to the quoted ports.
pub const HEADERS_MAX: usize = 110;

// Where things are. The quoted packet begins 8 bytes behind the error.
const IP_CHECKSUM: usize = 24;
const SOURCE: [usize; 2] = [26, 22];
const DESTINATION: [usize; 2] = [30, 38];
const CHECKSUM: [usize; 2] = [36, 56];
const QUOTED_IP_CHECKSUM: usize = 52;
const QUOTED_SOURCE: [usize; 2] = [54, 70];
const QUOTED_PORT: [usize; 2] = [62, 102];

/// The types of errors: unreachable, too long, too many hops.
const TYPES: [u8; 2] = [3, 11];
const TYPES_V6: [u8; 3] = [1, 2, 3];

/// What is needed to write into it.
#[derive(Clone, Copy)]
pub struct Header {
    family: Family,
    /// Who says it.
    router: Address,
    checksum: u16,
    ip_checksum: u16,
    quoted_ip_checksum: u16,
}

/// The packet that would come back if the quoted one were answered: it goes to the same container as the error.
#[inline(always)]
pub fn parse(raw: &Raw) -> Option<(Packet, Header)> {
    if !raw.has(QUOTED_PORT[0] + 8) {
        return None;
    }
    let (family, protocol, router, client, node) = match u16::from_be(raw.at(12)) {
        IPV4 => {
            let (first, protocol, kind, quoted): (u8, u8, u8, u8) = (raw.at(14), raw.at(23), raw.at(34), raw.at(42));
            // Of a fragmented packet, the first one is quoted with its ports.
            let (fragment, quoted_fragment): (u16, u16) = (raw.at(20), raw.at(48));
            let is_error = protocol == ICMP && (kind == TYPES[0] || kind == TYPES[1]);
            let is_plain = first == 0x45 && quoted == 0x45 && (fragment | quoted_fragment) & 0x1fff_u16.to_be() == 0;
            if !is_error || !is_plain || raw.at::<u32>(DESTINATION[0]) != raw.at::<u32>(QUOTED_SOURCE[0]) {
                return None;
            }
            (Family::V4, raw.at(51), Address::v4(raw.at(SOURCE[0])), Address::v4(raw.at(58)), Address::v4(raw.at(54)))
        }
        IPV6 => {
            if !raw.has(HEADERS_MAX) {
                return None;
            }
            let (protocol, kind): (u8, u8) = (raw.at(20), raw.at(54));
            let node = address(raw, QUOTED_SOURCE[1]);
            let is_error = protocol == ICMP_V6 && (kind == TYPES_V6[0] || kind == TYPES_V6[1] || kind == TYPES_V6[2]);
            if !is_error || !address(raw, DESTINATION[1]).is(&node) {
                return None;
            }
            (Family::V6, raw.at(68), address(raw, SOURCE[1]), address(raw, 86), node)
        }
        _ => return None,
    };
    if protocol != Protocol::Tcp.number() && protocol != Protocol::Udp.number() {
        return None;
    }
    let at = family as usize;
    let (port, source_port) =
        if at == 0 { (raw.at(QUOTED_PORT[0]), raw.at(64)) } else { (raw.at(QUOTED_PORT[1]), raw.at(104)) };
    let port = Port { port, protocol, version: family.version() };
    let checksum = if at == 0 { raw.at(CHECKSUM[0]) } else { raw.at(CHECKSUM[1]) };
    let (ip_checksum, quoted_ip_checksum) = (raw.at(IP_CHECKSUM), raw.at(QUOTED_IP_CHECKSUM));
    let header = Header { family, router, checksum, ip_checksum, quoted_ip_checksum };
    Some((
        Packet { source: client, destination: node, source_port, port, tcp: Packet::ANSWER, device: raw.device },
        header,
    ))
}

#[inline(always)]
fn address(raw: &Raw, at: usize) -> Address {
    Address([raw.at(at), raw.at(at + 4), raw.at(at + 8), raw.at(at + 12)])
}

/// Addresses the error to the container, and lets it quote a packet of the container's.
#[inline(always)]
pub fn rewrite(context: &TcContext, header: Header, packet: &Packet, to: &Endpoint) -> Result<(), Torn> {
    let torn = |_| Torn;
    let (old_port, new_port) = (packet.port.port, to.port.port);
    let mut checksum = replace(header.checksum, old_port.into(), new_port.into());
    let at = header.family as usize;
    match header.family {
        Family::V4 => {
            let (old, new) = (packet.destination.0[3], to.address.0[3]);
            context.store(IP_CHECKSUM, &replace(header.ip_checksum, old, new), 0).map_err(torn)?;
            context.store(DESTINATION[0], &new, 0).map_err(torn)?;
            // The quoted header's own checksum makes up for the quoted address.
            let quoted = [replace(header.quoted_ip_checksum, old, new), new as u16, (new >> 16) as u16];
            context.store(QUOTED_IP_CHECKSUM, &quoted, 0).map_err(torn)?;
        }
        Family::V6 => {
            let (mut old, mut new) = (packet.destination.0, to.address.0);
            for word in 0..4 {
                // Once for the quoted address, once for that of the error.
                checksum = replace(replace(checksum, old[word], new[word]), old[word], new[word]);
            }
            context.store(DESTINATION[1], &new, 0).map_err(torn)?;
            context.store(QUOTED_SOURCE[1], &new, 0).map_err(torn)?;
            // For devices that add up the whole packet: it now has less by what the address has more. Refused for others.
            // SAFETY: both buffers have 16 bytes, which the helper only reads; the context is the program's.
            let _ = unsafe {
                let difference = bpf_csum_diff(new.as_mut_ptr(), 16, old.as_mut_ptr(), 16, 0);
                bpf_csum_update(context.skb.skb, difference as u32)
            };
        }
    }
    context.store(QUOTED_PORT[at], &new_port, 0).map_err(torn)?;
    context.store(CHECKSUM[at], &checksum, 0).map_err(torn)
}

/// Addresses the error to who sent the quoted packet, before this node gave it other addresses and ports. `new` are the ends
/// of an answer to that packet.
#[inline(always)]
pub fn send_on(context: &TcContext, header: Header, packet: &Packet, new: &Ends) -> Result<(), Torn> {
    let torn = |_| Torn;
    let ports = |one: u16, other: u16| u32::from(one) | u32::from(other) << 16;
    let old_ports = ports(packet.port.port, packet.source_port);
    let new_ports = ports(new.port.port, new.source_port as u16);
    let mut checksum = replace(header.checksum, old_ports, new_ports);
    let at = header.family as usize;
    match header.family {
        Family::V4 => {
            let (router, node, client) = (header.router.0[3], packet.destination.0[3], packet.source.0[3]);
            let (source, destination) = (new.source.0[3], new.destination.0[3]);
            let sum = replace(replace(header.ip_checksum, router, source), node, destination);
            context.store(IP_CHECKSUM, &sum, 0).map_err(torn)?;
            context.store(SOURCE[0], &[source, destination], 0).map_err(torn)?;
            let sum = replace(replace(header.quoted_ip_checksum, node, destination), client, source);
            context.store(QUOTED_IP_CHECKSUM, &sum, 0).map_err(torn)?;
            context.store(QUOTED_SOURCE[0], &[destination, source, new_ports], 0).map_err(torn)?;
        }
        Family::V6 => {
            let (router, node, client) = (header.router.0, packet.destination.0, packet.source.0);
            let (source, destination) = (new.source.0, new.destination.0);
            for word in 0..4 {
                checksum = replace(checksum, router[word], source[word]);
                checksum = replace(checksum, client[word], source[word]);
                checksum = replace(replace(checksum, node[word], destination[word]), node[word], destination[word]);
            }
            context.store(SOURCE[1], &[source, destination], 0).map_err(torn)?;
            context.store(QUOTED_SOURCE[1], &[destination, source], 0).map_err(torn)?;
            context.store(QUOTED_PORT[1], &new_ports, 0).map_err(torn)?;
        }
    }
    context.store(CHECKSUM[at], &checksum, 0).map_err(torn)
}
