//! The XDP and tc programs for exposed ports. They parse packets and execute the decisions of [`orca_ebpf::decide`].
//!
//! Each program is one function. The verifier adds up the stack frames of a call chain, and before Linux 6.9 it rounds each
//! frame up to 32 bytes, so a single call can exceed the limit of 512. `cargo xtask ebpf` fails on any call, including those
//! of `memset` and `memmove` that the compiler inserts.
//!
//! Each program contains separate code for IPv4, IPv6 and ICMP. In the IPv4 code, three of an address's four words are
//! constants, which the compiler removes. Most packets take the short path (`fast`) and reach none of this code.

#![no_std]
#![no_main]

mod cache;
mod error;
mod fast;
mod forward;
mod packet;
mod redirect;
mod rewrite;
mod senders;
mod tables;

use aya_ebpf::bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC, xdp_action};
use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use orca_ebpf::decide::{self, Packet, Tables as _};
use orca_ebpf::maglev::Index;
use orca_ebpf::{Family, Port, Relay, Service, relay};

use fast::Admission;
use packet::{HEADERS_MAX, Header, ICMP, ICMP_V6, IPV4, IPV6, Raw};
use redirect::{deliver, redirect};
use rewrite::{clamp_mss, decrement_ttl, rewrite};
use tables::{Maps, nanoseconds, now};

/// From linux/if_packet.h.
const PACKET_HOST: u32 = 0;

/// In the driver of an external device: enforces the limits, and relays packets that leave through the same device. All
/// other packets pass unchanged.
#[xdp(frags)]
#[inline(always)]
pub fn guard(context: XdpContext) -> u32 {
    let mut admission = Admission::default();
    if let Some(verdict) = fast::guard(&context, &mut admission) {
        return verdict;
    }

    let raw = Raw::of_frame(&context);
    match raw.ether_type() {
        IPV4 => guard_family::<false>(&context, &raw, &admission),
        IPV6 => guard_family::<true>(&context, &raw, &admission),
        _ => xdp_action::XDP_PASS,
    }
}

/// After [`guard`], on the same device: delivers packets to containers, and relays the packets that XDP could not.
#[classifier]
#[inline(always)]
pub fn enter(context: TcContext) -> i32 {
    ingress::<false>(&context)
}

/// Replaces [`enter`] on a device without XDP.
#[classifier]
#[inline(always)]
pub fn guard_and_enter(context: TcContext) -> i32 {
    ingress::<true>(&context)
}

/// On the node's other network interfaces: enforces the limits, and passes all other packets to the host.
#[classifier]
#[inline(always)]
pub fn limit(context: TcContext) -> i32 {
    if !is_addressed_to_host(&context) {
        return TC_ACT_UNSPEC;
    }
    let Some(raw) = pull_headers(&context, HEADERS_MAX) else { return TC_ACT_UNSPEC };
    match raw.ether_type() {
        IPV4 => limit_family::<false>(&context, &raw),
        IPV6 => limit_family::<true>(&context, &raw),
        _ => TC_ACT_UNSPEC,
    }
}

/// On the host's end of a container's veth pair: sends replies to clients, bypassing the host's bridge and firewall.
#[classifier]
#[inline(always)]
pub fn leave(context: TcContext) -> i32 {
    if let Some(verdict) = fast::leave(&context) {
        return verdict;
    }
    let Some(raw) = pull_headers(&context, HEADERS_MAX) else { return TC_ACT_UNSPEC };
    match raw.ether_type() {
        IPV4 => leave_family::<false>(&context, &raw),
        IPV6 => leave_family::<true>(&context, &raw),
        _ => TC_ACT_UNSPEC,
    }
}

/// The benchmarks' baseline for the tc programs. It is never attached.
#[classifier]
#[inline(always)]
pub fn empty_tc(_context: TcContext) -> i32 {
    TC_ACT_UNSPEC
}

/// The benchmarks' baseline for [`guard`]. It is never attached.
#[xdp]
#[inline(always)]
pub fn empty_xdp(_context: XdpContext) -> u32 {
    xdp_action::XDP_PASS
}

#[inline(always)]
const fn family(is_v6: bool) -> Family {
    if is_v6 { Family::V6 } else { Family::V4 }
}

#[inline(always)]
fn guard_family<const IS_V6: bool>(context: &XdpContext, raw: &Raw, admission: &Admission) -> u32 {
    let Some((packet, header)) = raw.parse(family(IS_V6)) else { return xdp_action::XDP_PASS };
    let maps = Maps::of_frame(raw.end - raw.start);
    let can_forward = header.can_forward();

    let (service, relay) = match decide::route_reply(&maps, &packet, now).filter(|_| can_forward) {
        Some(relay) => (None, relay),
        None => {
            let Some(service) = decide::service(&maps, &packet) else { return xdp_action::XDP_PASS };
            if !admission.is_granted() && must_drop(&maps, service, &packet) {
                return xdp_action::XDP_DROP;
            }
            if !can_forward {
                return xdp_action::XDP_PASS;
            }
            match decide::relay_to_node(&maps, service, &packet, now) {
                Some(relay) => (Some(service), relay),
                None => return xdp_action::XDP_PASS,
            }
        }
    };

    // Both directions use one device and therefore one MTU, so the MSS is not clamped.
    if !forward::from_driver(context, raw, header, &packet, relay) {
        return xdp_action::XDP_PASS;
    }

    if let Some(service) = service {
        maps.count(service, &packet);
    }
    xdp_action::XDP_TX
}

#[inline(always)]
fn limit_family<const IS_V6: bool>(context: &TcContext, raw: &Raw) -> i32 {
    let Some((packet, _)) = raw.parse(family(IS_V6)) else { return TC_ACT_UNSPEC };
    let maps = Maps::new(context);
    match decide::service(&maps, &packet) {
        Some(service) if must_drop(&maps, service, &packet) => TC_ACT_SHOT,
        _ => TC_ACT_UNSPEC,
    }
}

#[inline(always)]
fn leave_family<const IS_V6: bool>(context: &TcContext, raw: &Raw) -> i32 {
    let Some((packet, header)) = raw.parse(family(IS_V6)) else { return TC_ACT_UNSPEC };
    let maps = Maps::new(context);
    let Some(frontend) = decide::leave(&maps, &packet) else { return TC_ACT_UNSPEC };

    // The host reports the MTU to the container.
    if packet::length(context.skb.skb, header.family, &packet) > frontend.mtu {
        packet::release_fragments(&packet, header);
        return TC_ACT_UNSPEC;
    }

    let device = frontend.device;
    let new = Packet { source: frontend.address, source_port: frontend.port.port, ..packet }.tuple();
    if rewrite(context, header, &packet, &new).is_err() {
        return TC_ACT_SHOT;
    }
    redirect(device)
}

#[inline(always)]
fn must_drop(maps: &Maps, service: &Service, packet: &Packet) -> bool {
    decide::guard(maps, service, packet, nanoseconds).is_some()
}

#[inline(always)]
fn ingress<const LIMITS: bool>(context: &TcContext) -> i32 {
    if !is_addressed_to_host(context) {
        return TC_ACT_UNSPEC;
    }
    let mut admission = Admission::default();
    if let Some(verdict) = fast::ingress(context, LIMITS.then_some(&mut admission)) {
        return verdict;
    }

    let Some(raw) = pull_headers(context, HEADERS_MAX) else { return TC_ACT_UNSPEC };
    match raw.ether_type() {
        IPV4 if raw.protocol(Family::V4) != ICMP => ingress_family::<LIMITS, false>(context, &raw, &admission),
        IPV6 if raw.protocol(Family::V6) != ICMP_V6 => ingress_family::<LIMITS, true>(context, &raw, &admission),
        IPV4 | IPV6 => ingress_error(context),
        _ => TC_ACT_UNSPEC,
    }
}

#[inline(always)]
fn ingress_family<const LIMITS: bool, const IS_V6: bool>(context: &TcContext, raw: &Raw, admission: &Admission) -> i32 {
    let Some((packet, header)) = raw.parse(family(IS_V6)) else { return TC_ACT_UNSPEC };
    let maps = Maps::new(context);
    let can_forward = header.can_forward();

    if let Some(relay) = decide::route_reply(&maps, &packet, now).filter(|_| can_forward) {
        return relay_packet(context, &maps, header, &packet, relay);
    }

    let Some(service) = decide::service(&maps, &packet) else { return TC_ACT_UNSPEC };
    if LIMITS && !admission.is_granted() && must_drop(&maps, service, &packet) {
        return TC_ACT_SHOT;
    }

    if can_forward && let Some(relay) = decide::relay_to_node(&maps, service, &packet, now) {
        maps.count(service, &packet);
        return relay_packet(context, &maps, header, &packet, relay);
    }

    let Some(backend) = decide::enter(&maps, service, &packet, now) else { return TC_ACT_UNSPEC };
    let device = backend.device;
    let endpoint = backend.endpoint;
    let port = Port { port: endpoint.port.port, ..packet.port };
    let new = Packet { destination: endpoint.address, port, ..packet }.tuple();
    if rewrite(context, header, &packet, &new).is_err() {
        return TC_ACT_SHOT;
    }
    deliver(device)
}

/// Forwards an ICMP error to the container, client or node that sent the quoted packet.
#[inline(always)]
fn ingress_error(context: &TcContext) -> i32 {
    let Some(raw) = pull_headers(context, error::HEADERS_MAX) else { return TC_ACT_UNSPEC };
    let Some((packet, header)) = error::parse(&raw) else { return TC_ACT_UNSPEC };
    let maps = Maps::new(context);

    if let Some(relay) = relay::route_error(&maps, &packet, now) {
        return match error::relay_packet(context, header, &packet, &relay.tuple) {
            Ok(()) => redirect(relay.device),
            Err(_) => TC_ACT_SHOT,
        };
    }

    let Some(service) = decide::service(&maps, &packet) else { return TC_ACT_UNSPEC };
    let Some(backend) = decide::enter(&maps, service, &packet, now) else { return TC_ACT_UNSPEC };
    let device = backend.device;
    let endpoint = backend.endpoint;
    if error::rewrite(context, header, &packet, &endpoint).is_err() {
        return TC_ACT_SHOT;
    }
    deliver(device)
}

/// Relays a packet to another node, or from there to the client.
#[inline(always)]
fn relay_packet(context: &TcContext, maps: &Maps, mut header: Header, packet: &Packet, relay: &Relay) -> i32 {
    let device = relay.device;
    if decrement_ttl(context, &mut header).is_err() || rewrite(context, header, packet, &relay.tuple).is_err() {
        return TC_ACT_SHOT;
    }

    // Neither end knows the MTU between the two nodes.
    if packet.may_have_mss()
        && let Some(node) = maps.backend(relay.backend as Index)
        && clamp_mss(context, header.family, node.frontend.mtu).is_err()
    {
        return TC_ACT_SHOT;
    }
    redirect(device)
}

/// Whether a packet was sent to this machine's MAC address. A device in promiscuous mode also receives other packets.
#[inline(always)]
fn is_addressed_to_host(context: &TcContext) -> bool {
    // SAFETY: the kernel gives the program a valid context.
    unsafe { (*context.skb.skb).pkt_type == PACKET_HOST }
}

/// A packet without a VLAN tag. Its first `length` bytes can be read, if it has that many.
#[inline(always)]
fn pull_headers(context: &TcContext, length: usize) -> Option<Raw> {
    let raw = Raw::untagged(context)?;
    if raw.has(length) || raw.end - raw.start == context.len() as usize {
        return Some(raw);
    }
    // Part of the headers is outside the linear area of the buffer.
    context.pull_data(context.len().min(length as u32)).ok()?;
    Some(Raw { start: context.data(), end: context.data_end(), ..raw })
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier accepts no program that can reach this, so the compiler has removed every path to it.
    loop {}
}
