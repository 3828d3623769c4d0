//! ICMP errors about packets that a container sent from the node's address. The most important one reports that a
//! packet exceeded the path MTU: a container that does not receive it would retransmit the packet indefinitely. An
//! error quotes the start of the packet, and the container must find its own address and port there. The same applies
//! to clients and nodes whose packets are relayed.

use aya_ebpf::helpers::{bpf_csum_diff, bpf_csum_update};
use aya_ebpf::programs::TcContext;
use orca_ebpf::checksum::replace;
use orca_ebpf::decide::Packet;
use orca_ebpf::{Address, Endpoint, Family, FlowTuple, Port, Protocol};

use crate::packet::{ICMP, ICMP_V6, IPV4, IPV6, Raw};
use crate::rewrite::RewriteError;

/// The length of the headers, up to and including the quoted ports.
pub const HEADERS_MAX: usize = 110;

// Offsets in the frame; the arrays are indexed by address family. The quoted packet starts 8 bytes into the ICMP
// message.
const IP_CHECKSUM: usize = 24;
const SOURCE: [usize; 2] = [26, 22];
const DESTINATION: [usize; 2] = [30, 38];
const CHECKSUM: [usize; 2] = [36, 56];
const QUOTED_IP_CHECKSUM: usize = 52;
const QUOTED_SOURCE: [usize; 2] = [54, 70];
const QUOTED_PORT: [usize; 2] = [62, 102];

/// The ICMP types of errors: destination unreachable, packet too big and time exceeded.
const TYPES: [u8; 2] = [3, 11];
const TYPES_V6: [u8; 3] = [1, 2, 3];

/// The fields that are needed to rewrite an error.
#[derive(Clone, Copy)]
pub struct Header {
    family: Family,
    /// The source address of the error.
    router: Address,
    checksum: u16,
    ip_checksum: u16,
    quoted_ip_checksum: u16,
}

/// Returns the reply that the quoted packet would have received. The error must go to the same container as that reply.
#[inline(always)]
pub fn parse(raw: &Raw) -> Option<(Packet, Header)> {
    if !raw.has(QUOTED_PORT[0] + 8) {
        return None;
    }
    let (family, protocol, router, client, node) = match u16::from_be(raw.at(12)) {
        IPV4 => {
            let version_and_length: u8 = raw.at(14);
            let protocol: u8 = raw.at(23);
            let kind: u8 = raw.at(34);
            let quoted_version_and_length: u8 = raw.at(42);
            // The first fragment of a packet is quoted with its ports, so it can be handled.
            let fragment: u16 = raw.at(20);
            let quoted_fragment: u16 = raw.at(48);

            let is_error = protocol == ICMP && (kind == TYPES[0] || kind == TYPES[1]);
            let is_plain = version_and_length == 0x45
                && quoted_version_and_length == 0x45
                && (fragment | quoted_fragment) & 0x1fff_u16.to_be() == 0;
            if !is_error || !is_plain || raw.at::<u32>(DESTINATION[0]) != raw.at::<u32>(QUOTED_SOURCE[0]) {
                return None;
            }
            (Family::V4, raw.at(51), Address::v4(raw.at(SOURCE[0])), Address::v4(raw.at(58)), Address::v4(raw.at(54)))
        }
        IPV6 => {
            if !raw.has(HEADERS_MAX) {
                return None;
            }
            let protocol: u8 = raw.at(20);
            let kind: u8 = raw.at(54);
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

    let family_index = family as usize;
    let (port, source_port) =
        if family_index == 0 { (raw.at(QUOTED_PORT[0]), raw.at(64)) } else { (raw.at(QUOTED_PORT[1]), raw.at(104)) };
    let port = Port { port, protocol, version: family.version() };
    let checksum = if family_index == 0 { raw.at(CHECKSUM[0]) } else { raw.at(CHECKSUM[1]) };
    let ip_checksum = raw.at(IP_CHECKSUM);
    let quoted_ip_checksum = raw.at(QUOTED_IP_CHECKSUM);

    let header = Header { family, router, checksum, ip_checksum, quoted_ip_checksum };
    Some((
        Packet { source: client, destination: node, source_port, port, tcp: Packet::PLAIN_ACK, device: raw.device },
        header,
    ))
}

#[inline(always)]
fn address(raw: &Raw, offset: usize) -> Address {
    Address([raw.at(offset), raw.at(offset + 4), raw.at(offset + 8), raw.at(offset + 12)])
}

/// Addresses the error to the container, and changes the quoted packet to the one that the container sent.
#[inline(always)]
pub fn rewrite(context: &TcContext, header: Header, packet: &Packet, to: &Endpoint) -> Result<(), RewriteError> {
    let to_error = |_| RewriteError;
    let old_port = packet.port.port;
    let new_port = to.port.port;
    let mut checksum = replace(header.checksum, old_port.into(), new_port.into());
    let family_index = header.family as usize;

    match header.family {
        Family::V4 => {
            let old = packet.destination.0[3];
            let new = to.address.0[3];
            context.store(IP_CHECKSUM, &replace(header.ip_checksum, old, new), 0).map_err(to_error)?;
            context.store(DESTINATION[0], &new, 0).map_err(to_error)?;
            // The quoted header's own checksum compensates for the change of the quoted address.
            let quoted = [replace(header.quoted_ip_checksum, old, new), new as u16, (new >> 16) as u16];
            context.store(QUOTED_IP_CHECKSUM, &quoted, 0).map_err(to_error)?;
        }
        Family::V6 => {
            let mut old = packet.destination.0;
            let mut new = to.address.0;
            for word in 0..4 {
                // The address occurs twice: in the quoted packet, and as the destination of the error.
                checksum = replace(replace(checksum, old[word], new[word]), old[word], new[word]);
            }
            context.store(DESTINATION[1], &new, 0).map_err(to_error)?;
            context.store(QUOTED_SOURCE[1], &new, 0).map_err(to_error)?;
            // For devices that report a checksum of the whole packet, that sum has decreased by the increase of the
            // address. The helper refuses the call for other devices.
            // SAFETY: both buffers have 16 bytes, which the helper only reads; the context is the program's.
            let _ = unsafe {
                let difference = bpf_csum_diff(new.as_mut_ptr(), 16, old.as_mut_ptr(), 16, 0);
                bpf_csum_update(context.skb.skb, difference as u32)
            };
        }
    }

    context.store(QUOTED_PORT[family_index], &new_port, 0).map_err(to_error)?;
    context.store(CHECKSUM[family_index], &checksum, 0).map_err(to_error)
}

/// Addresses the error to the original sender of the quoted packet, whose addresses and ports this node has translated.
/// `new` is the translated tuple of a reply to that packet.
#[inline(always)]
pub fn relay_packet(context: &TcContext, header: Header, packet: &Packet, new: &FlowTuple) -> Result<(), RewriteError> {
    let to_error = |_| RewriteError;
    let ports = |first: u16, second: u16| u32::from(first) | u32::from(second) << 16;
    let old_ports = ports(packet.port.port, packet.source_port);
    let new_ports = ports(new.port.port, new.source_port as u16);
    let mut checksum = replace(header.checksum, old_ports, new_ports);
    let family_index = header.family as usize;

    match header.family {
        Family::V4 => {
            let router = header.router.0[3];
            let node = packet.destination.0[3];
            let client = packet.source.0[3];
            let source = new.source.0[3];
            let destination = new.destination.0[3];
            let sum = replace(replace(header.ip_checksum, router, source), node, destination);
            context.store(IP_CHECKSUM, &sum, 0).map_err(to_error)?;
            context.store(SOURCE[0], &[source, destination], 0).map_err(to_error)?;
            let sum = replace(replace(header.quoted_ip_checksum, node, destination), client, source);
            context.store(QUOTED_IP_CHECKSUM, &sum, 0).map_err(to_error)?;
            context.store(QUOTED_SOURCE[0], &[destination, source, new_ports], 0).map_err(to_error)?;
        }
        Family::V6 => {
            let router = header.router.0;
            let node = packet.destination.0;
            let client = packet.source.0;
            let source = new.source.0;
            let destination = new.destination.0;
            for word in 0..4 {
                checksum = replace(checksum, router[word], source[word]);
                checksum = replace(checksum, client[word], source[word]);
                checksum = replace(replace(checksum, node[word], destination[word]), node[word], destination[word]);
            }
            context.store(SOURCE[1], &[source, destination], 0).map_err(to_error)?;
            context.store(QUOTED_SOURCE[1], &[destination, source], 0).map_err(to_error)?;
            context.store(QUOTED_PORT[1], &new_ports, 0).map_err(to_error)?;
        }
    }

    context.store(CHECKSUM[family_index], &checksum, 0).map_err(to_error)
}
