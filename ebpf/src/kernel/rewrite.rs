//! Rewrites the addresses, ports and checksums of a packet. In tc only the kernel knows whether the TCP or UDP checksum is
//! complete yet, so a helper updates it: one call for the addresses, and a second if a port changes. In XDP the checksum is
//! always complete and is updated directly.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR};
use aya_ebpf::helpers::bpf_csum_update;
use aya_ebpf::programs::TcContext;
use orca_ebpf::decide::Packet;
use orca_ebpf::fragment::Part;
use orca_ebpf::{Address, Family, FlowTuple, checksum};

use crate::packet::{Header, Raw, fragment_payload, payload};

/// A write failed, so the packet is only partly rewritten and must be dropped.
pub struct RewriteError;

/// The fields that [`rewrite_whole`] replaces.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// An address and a port.
    Source(&'a Address, u16),
    Destination(&'a Address, u16),
    /// Both addresses and ports. The TTL or hop limit is decremented too.
    Relay(&'a FlowTuple),
}

/// Replaces the addresses and ports of a packet.
#[inline(always)]
pub fn rewrite(context: &TcContext, header: Header, old: &Packet, new: &FlowTuple) -> Result<(), RewriteError> {
    let to_error = |_| RewriteError;
    let transport = payload(header.family);
    let ports = |source: u16, destination: u16| u32::from(source) | u32::from(destination) << 16;
    let old_ports = ports(old.source_port, old.port.port);
    let new_ports = ports(new.source_port as u16, new.port.port);

    let raw = Raw { start: context.data(), end: context.data_end(), device: 0 };
    if !raw.has(transport) {
        return Err(RewriteError);
    }
    if header.part == Part::Whole {
        if !raw.has(transport + 4) {
            return Err(RewriteError);
        }
        raw.put(transport, new_ports);
    }

    let Address([a, b, c, source]) = new.source;
    let Address([d, e, f, destination]) = new.destination;
    let Address([g, h, i, old_source]) = old.source;
    let Address([j, k, l, old_destination]) = old.destination;
    let difference = match header.family {
        Family::V4 => {
            let difference = checksum::difference([old_source, old_destination], [source, destination]);
            raw.put(transport - 10, checksum::add(header.checksum, difference));
            raw.put(transport - 8, source);
            raw.put(transport - 4, destination);
            difference
        }
        Family::V6 => {
            for (word, value) in [a, b, c, source, d, e, f, destination].into_iter().enumerate() {
                raw.put(transport - 32 + 4 * word, value);
            }
            let difference = checksum::difference(
                [g, h, i, old_source, j, k, l, old_destination],
                [a, b, c, source, d, e, f, destination],
            );
            update_packet_checksum(context, difference);
            difference
        }
    };

    if header.part == Part::Later {
        return Ok(());
    }
    let mut transport = transport;
    if header.part == Part::First {
        transport = fragment_payload(header.family);
        context.store(transport, &new_ports, 0).map_err(to_error)?;
    }

    // UDP may have no checksum, which is written as 0.
    let (checksum_offset, flags) =
        if old.is_tcp() { (transport + 16, 0) } else { (transport + 6, u64::from(BPF_F_MARK_MANGLED_0)) };
    context
        .l4_csum_replace(checksum_offset, 0, difference.into(), flags | u64::from(BPF_F_PSEUDO_HDR))
        .map_err(to_error)?;
    if old_ports == new_ports {
        return Ok(());
    }
    context.l4_csum_replace(checksum_offset, old_ports.into(), new_ports.into(), flags | 4).map_err(to_error)
}

/// The same for a packet for which [`Raw::is_whole`] is true, with one checksum helper call instead of two.
///
/// A checksum that the device has yet to complete covers only the addresses, and the helper moves it in the opposite direction.
/// Its result therefore shows whether the ports count too, unless the addresses add up to the same sum as before.
#[inline(always)]
pub fn rewrite_whole(
    context: &TcContext,
    raw: &Raw,
    family: Family,
    packet: &Packet,
    change: Change<'_>,
) -> Result<(), RewriteError> {
    let transport = payload(family);
    let (source, destination) = match family {
        Family::V4 => (transport - 8, transport - 4),
        Family::V6 => (transport - 32, transport - 16),
    };

    let old_ports: u32 = raw.at(transport);
    let (sum, ports) = match change {
        Change::Source(address, port) => {
            (put_address(raw, family, source, address), old_ports & 0xffff_0000 | u32::from(port))
        }
        Change::Destination(address, port) => {
            (put_address(raw, family, destination, address), old_ports & 0xffff | u32::from(port) << 16)
        }
        Change::Relay(tuple) => (
            put_address(raw, family, source, &tuple.source) + put_address(raw, family, destination, &tuple.destination),
            u32::from(tuple.source_port as u16) | u32::from(tuple.port.port) << 16,
        ),
    };
    let difference = checksum::fold(sum);
    raw.put(transport, ports);

    let mut header = Header::of_whole(raw, family);
    if matches!(change, Change::Relay(_)) {
        put_next_hop_limit(raw, &mut header);
    }

    let (offset, flags) =
        if packet.is_tcp() { (transport + 16, 0) } else { (transport + 6, u64::from(BPF_F_MARK_MANGLED_0)) };
    let before: u16 = raw.at(offset);
    match family {
        Family::V4 => raw.put(transport - 10, checksum::add(header.checksum, difference)),
        Family::V6 => update_packet_checksum(context, difference),
    }

    context
        .l4_csum_replace(offset, 0, difference.into(), flags | u64::from(BPF_F_PSEUDO_HDR))
        .map_err(|_| RewriteError)?;
    if ports == old_ports || !packet.is_tcp() && before == 0 {
        return Ok(());
    }

    let raw = Raw { start: context.data(), end: context.data_end(), device: 0 };
    if !raw.has(offset + 2) {
        return Err(RewriteError);
    }
    let after = raw.at(offset);
    match checksum::is_complete(before, difference, after) {
        Some(true) => {
            let sum = checksum::replace(after, old_ports, ports);
            raw.put(offset, if packet.is_tcp() { sum } else { checksum::for_udp(sum) });
        }
        Some(false) => {}
        None => context.l4_csum_replace(offset, old_ports.into(), ports.into(), flags | 4).map_err(|_| RewriteError)?,
    }
    Ok(())
}

/// Writes an address, and returns the change of the packet's sum for [`checksum::fold`].
#[inline(always)]
fn put_address(raw: &Raw, family: Family, offset: usize, address: &Address) -> u64 {
    let [a, b, c, d] = &address.0;
    match family {
        Family::V4 => put_word(raw, offset, *d),
        Family::V6 => {
            put_word(raw, offset, *a)
                + put_word(raw, offset + 4, *b)
                + put_word(raw, offset + 8, *c)
                + put_word(raw, offset + 12, *d)
        }
    }
}

#[inline(always)]
fn put_word(raw: &Raw, offset: usize, word: u32) -> u64 {
    let old: u32 = raw.at(offset);
    raw.put(offset, word);
    u64::from(!old) + u64::from(word)
}

/// The checksum helper assumes that the IP header's checksum compensates for an address, but IPv6 has none. This matters only
/// for devices that report a checksum of the whole packet.
#[inline(always)]
fn update_packet_checksum(context: &TcContext, difference: u32) {
    // SAFETY: the context is the one that the program was given. The helper refuses the call for other devices.
    let _ = unsafe { bpf_csum_update(context.skb.skb, difference) };
}

/// Lowers the maximum segment size in a SYN or SYN-ACK that has options, so that segments fit into `mtu`.
#[inline(always)]
pub fn clamp_mss(context: &TcContext, family: Family, mtu: u32) -> Result<(), RewriteError> {
    let transport = payload(family);
    let old: u32 = context.load(transport + 20).map_err(|_| RewriteError)?;
    let new = orca_ebpf::packet::clamp_mss(old, mtu, family);
    if new == old {
        return Ok(());
    }
    context.store(transport + 20, &new, 0).map_err(|_| RewriteError)?;
    context.l4_csum_replace(transport + 16, old.into(), new.into(), 4).map_err(|_| RewriteError)
}

/// Decrements the TTL or hop limit. It must be called before [`rewrite`].
#[inline(always)]
pub fn decrement_ttl(context: &TcContext, header: &mut Header) -> Result<(), RewriteError> {
    let transport = payload(header.family);
    let raw = Raw { start: context.data(), end: context.data_end(), device: 0 };
    if !raw.has(transport) {
        return Err(RewriteError);
    }
    put_next_hop_limit(&raw, header);
    Ok(())
}

/// The caller writes the updated checksum of `header`.
#[inline(always)]
fn put_next_hop_limit(raw: &Raw, header: &mut Header) {
    let transport = payload(header.family);
    let hops = header.hops_after();
    match header.family {
        Family::V4 => {
            header.checksum = checksum::replace(header.checksum, header.hops.into(), hops.into());
            raw.put(transport - 12, hops);
        }
        Family::V6 => raw.put(transport - 34, hops),
    }
    header.hops = hops;
}

/// Rewrites a packet in XDP, and decrements its TTL. Returns false and writes nothing if the packet is too short.
#[inline(always)]
pub fn replace_in_driver(raw: &Raw, header: Header, old: &Packet, new: &FlowTuple) -> bool {
    let transport = payload(header.family);
    let checksum_offset = if old.is_tcp() { transport + 16 } else { transport + 6 };
    if !raw.has(checksum_offset + 2) {
        return false;
    }

    let before: u16 = raw.at(checksum_offset);
    let ports = u32::from(new.source_port as u16) | u32::from(new.port.port) << 16;
    let old_ports = raw.at(transport);
    let hops = header.hops_after();

    let Address([a, b, c, source]) = new.source;
    let Address([d, e, f, destination]) = new.destination;
    let Address([g, h, i, old_source]) = old.source;
    let Address([j, k, l, old_destination]) = old.destination;
    let difference = match header.family {
        Family::V4 => {
            let in_header = checksum::difference(
                [old_source, old_destination, header.hops.into()],
                [source, destination, hops.into()],
            );
            raw.put(transport - 12, hops);
            raw.put(transport - 10, checksum::add(header.checksum, in_header));
            raw.put(transport - 8, source);
            raw.put(transport - 4, destination);
            checksum::difference([old_source, old_destination, old_ports], [source, destination, ports])
        }
        Family::V6 => {
            raw.put(transport - 34, hops);
            for (word, value) in [a, b, c, source, d, e, f, destination].into_iter().enumerate() {
                raw.put(transport - 32 + 4 * word, value);
            }
            checksum::difference(
                [g, h, i, old_source, j, k, l, old_destination, old_ports],
                [a, b, c, source, d, e, f, destination, ports],
            )
        }
    };

    let sum = checksum::add(before, difference);
    raw.put(transport, ports);
    if old.is_tcp() {
        raw.put(checksum_offset, sum);
    } else if before != 0 {
        raw.put(checksum_offset, checksum::for_udp(sum));
    }
    true
}
