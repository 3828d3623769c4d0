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
            // The next call assumes that the IP header's checksum compensates for the address, but IPv6 has none. This
            // matters only for devices that report a checksum of the whole packet, and the helper refuses the call for
            // others.
            // SAFETY: the context is the one that the program was given.
            let _ = unsafe { bpf_csum_update(context.skb.skb, difference) };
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

/// The same for a packet that [`Raw::parse_steady`] has accepted, with only one helper call. `is_hop` also decrements the TTL.
///
/// A checksum that the device has yet to complete covers only the addresses, and the helper moves it in the opposite direction.
/// Its result therefore shows whether the ports count too, unless the addresses add up to the same sum as before.
#[inline(always)]
pub fn rewrite_steady(
    context: &TcContext,
    raw: &Raw,
    old: &Packet,
    new: &FlowTuple,
    is_hop: bool,
) -> Result<(), RewriteError> {
    const TRANSPORT: usize = payload(Family::V4);
    const CHECKSUM: usize = TRANSPORT + 16;
    let mut header = Header::of_steady(raw);
    let old_ports = raw.at(TRANSPORT);
    let ports = u32::from(new.source_port as u16) | u32::from(new.port.port) << 16;
    let source = new.source.0[3];
    let destination = new.destination.0[3];
    let difference = checksum::difference([old.source.0[3], old.destination.0[3]], [source, destination]);

    if is_hop {
        header.checksum = checksum::replace(header.checksum, header.hops.into(), header.hops_after().into());
        raw.put(TRANSPORT - 12, header.hops_after());
    }
    raw.put(TRANSPORT - 10, checksum::add(header.checksum, difference));
    raw.put(TRANSPORT - 8, source);
    raw.put(TRANSPORT - 4, destination);
    raw.put(TRANSPORT, ports);

    let before: u16 = raw.at(CHECKSUM);
    context.l4_csum_replace(CHECKSUM, 0, difference.into(), BPF_F_PSEUDO_HDR.into()).map_err(|_| RewriteError)?;
    if ports == old_ports {
        return Ok(());
    }

    let raw = Raw { start: context.data(), end: context.data_end(), device: 0 };
    if !raw.has(CHECKSUM + 2) {
        return Err(RewriteError);
    }
    let after = raw.at(CHECKSUM);
    match checksum::is_complete(before, difference, after) {
        Some(true) => raw.put(CHECKSUM, checksum::replace(after, old_ports, ports)),
        Some(false) => {}
        None => context.l4_csum_replace(CHECKSUM, old_ports.into(), ports.into(), 4).map_err(|_| RewriteError)?,
    }
    Ok(())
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

    let hops = header.hops_after();
    match header.family {
        Family::V4 => {
            header.checksum = checksum::replace(header.checksum, header.hops.into(), hops.into());
            raw.put(transport - 12, hops);
        }
        Family::V6 => raw.put(transport - 34, hops),
    }
    header.hops = hops;
    Ok(())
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
    // A UDP checksum of 0 means that there is none, so a computed 0 is written as 0xffff.
    if old.is_tcp() {
        raw.put(checksum_offset, sum);
    } else if before != 0 {
        raw.put(checksum_offset, if sum == 0 { 0xffff } else { sum });
    }
    true
}
