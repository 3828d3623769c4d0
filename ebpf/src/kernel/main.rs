//! The programs that run in the kernel. They read packets, ask [`orca_ebpf::decide`], and carry out what it says.
//!
//! Each program is one function. The verifier adds up the stack frames of a call chain, and before Linux 6.9 it rounds each
//! frame up to 32 bytes, so a single call can exceed the limit of 512. `cargo xtask ebpf` fails on any call, including those
//! of `memset` and `memmove` that the compiler inserts.

#![no_std]
#![no_main]

mod error;
mod forward;
mod packet;
mod rewrite;
mod tables;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT, TC_ACT_UNSPEC, xdp_action};
use aya_ebpf::helpers::{bpf_ktime_get_coarse_ns, bpf_redirect_neigh, bpf_redirect_peer};
use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use orca_ebpf::decide::{self, Packet};
use orca_ebpf::{Port, Relay, Service, relay};

use packet::{HEADERS_MAX, Header, Raw};
use rewrite::{hop, rewrite};
use tables::Maps;

/// Of linux/if_packet.h.
const PACKET_HOST: u32 = 0;

/// On the devices that clients come by, in or just behind the driver. It drops, and sends on what another node serves, if
/// that leaves by the same device. Everything else goes up as it came.
#[xdp(frags)]
#[inline(always)]
pub fn guard(context: XdpContext) -> u32 {
    // SAFETY: the kernel gives the program a valid context.
    let device = unsafe { (*context.ctx).ingress_ifindex };
    let raw = Raw { start: context.data(), end: context.data_end(), device };
    let Some((packet, header)) = raw.parse() else { return xdp_action::XDP_PASS };
    let maps = Maps::of_frame(raw.end - raw.start);
    let may_go_on = header.may_go_on();
    let (service, relay) = match decide::answer(&maps, &packet, now).filter(|_| may_go_on) {
        Some(relay) => (None, relay),
        None => {
            let Some(service) = decide::service(&maps, &packet) else { return xdp_action::XDP_PASS };
            if is_refused(&maps, service, &packet) {
                return xdp_action::XDP_DROP;
            }
            if !may_go_on {
                return xdp_action::XDP_PASS;
            }
            match decide::pass_on(&maps, service, &packet, now) {
                Some(relay) => (Some(service), relay),
                None => return xdp_action::XDP_PASS,
            }
        }
    };
    if !forward::from_driver(&context, &raw, header, &packet, relay) {
        return xdp_action::XDP_PASS;
    }
    if let Some(service) = service {
        decide::Tables::count(&maps, service, &packet);
    }
    xdp_action::XDP_TX
}

/// Behind [`guard`], on the same devices: what is for a container goes straight into it, and what another node serves goes
/// on to that.
#[classifier]
#[inline(always)]
pub fn enter(context: TcContext) -> i32 {
    let_in(&context, |_, _, _| false)
}

/// In place of [`enter`] where [`guard`] cannot be.
#[classifier]
#[inline(always)]
pub fn guard_and_enter(context: TcContext) -> i32 {
    let_in(&context, is_refused)
}

/// On the host's end of a container's cable: answers to clients leave as they came, past the host's bridge and firewall.
#[classifier]
#[inline(always)]
pub fn leave(context: TcContext) -> i32 {
    let Some((packet, header)) = read(&context) else { return TC_ACT_UNSPEC };
    let maps = Maps::new(&context);
    let Some(front) = decide::leave(&maps, &packet) else { return TC_ACT_UNSPEC };
    let skb = context.skb.skb;
    // The host tells the container that the packet is too long for the way, if it goes through the host.
    if packet::length(skb, header.family, &packet) > front.mtu {
        return TC_ACT_UNSPEC;
    }
    let device = front.device;
    let new = Packet { source: front.address, source_port: front.port.port, ..packet }.ends();
    if rewrite(&context, header, &packet, &new).is_err() {
        return TC_ACT_SHOT;
    }
    redirect(device)
}

/// Out by a device, to the next machine on the way.
#[inline(always)]
fn redirect(device: u32) -> i32 {
    // SAFETY: the helper takes no parameters here, and the kernel looks up the device by its number.
    unsafe { bpf_redirect_neigh(device, core::ptr::null_mut(), 0, 0) as i32 }
}

#[inline(always)]
fn is_refused(maps: &Maps, service: &Service, packet: &Packet) -> bool {
    // SAFETY: the helper only reads a clock.
    let now = || unsafe { bpf_ktime_get_coarse_ns() };
    decide::guard(maps, service, packet, now).is_some()
}

#[inline(always)]
fn now() -> u32 {
    // SAFETY: the helper only reads a clock.
    relay::time(unsafe { bpf_ktime_get_coarse_ns() })
}

/// What others say about the packets of a container goes to that container too.
#[inline(always)]
fn let_in(context: &TcContext, is_refused: impl Fn(&Maps, &Service, &Packet) -> bool) -> i32 {
    if !is_ours(context) {
        return TC_ACT_UNSPEC;
    }
    let maps = Maps::new(context);
    let (service, packet, header) = match read(context) {
        Some((packet, header)) => {
            let may_go_on = header.may_go_on();
            if let Some(relay) = decide::answer(&maps, &packet, now).filter(|_| may_go_on) {
                return send_on(context, header, &packet, relay);
            }
            let Some(service) = decide::service(&maps, &packet) else { return TC_ACT_UNSPEC };
            if is_refused(&maps, service, &packet) {
                return TC_ACT_SHOT;
            }
            if may_go_on && let Some(relay) = decide::pass_on(&maps, service, &packet, now) {
                decide::Tables::count(&maps, service, &packet);
                return send_on(context, header, &packet, relay);
            }
            (service, packet, Ok(header))
        }
        None => {
            let Some(raw) = raw(context, error::HEADERS_MAX) else { return TC_ACT_UNSPEC };
            let Some((packet, error)) = error::parse(&raw) else { return TC_ACT_UNSPEC };
            if let Some(relay) = relay::error(&maps, &packet, now) {
                return match error::send_on(context, error, &packet, &relay.ends) {
                    Ok(()) => redirect(relay.device),
                    Err(_) => TC_ACT_SHOT,
                };
            }
            let Some(service) = decide::service(&maps, &packet) else { return TC_ACT_UNSPEC };
            (service, packet, Err(error))
        }
    };
    let Some(backend) = decide::enter(&maps, service, &packet) else { return TC_ACT_UNSPEC };
    let (device, endpoint) = (backend.device, backend.endpoint);
    let written = match header {
        Ok(header) => {
            let port = Port { port: endpoint.port.port, ..packet.port };
            rewrite(context, header, &packet, &Packet { destination: endpoint.address, port, ..packet }.ends())
        }
        Err(error) => error::rewrite(context, error, &packet, &endpoint),
    };
    if written.is_err() {
        return TC_ACT_SHOT;
    }
    // SAFETY: the kernel looks up the device by its number.
    unsafe { bpf_redirect_peer(device, 0) as i32 }
}

/// To another node, or from there to the client.
#[inline(always)]
fn send_on(context: &TcContext, mut header: Header, packet: &Packet, relay: &Relay) -> i32 {
    let device = relay.device;
    if hop(context, &mut header).is_err() || rewrite(context, header, packet, &relay.ends).is_err() {
        return TC_ACT_SHOT;
    }
    redirect(device)
}

/// Whether a packet was sent to this machine's hardware address. A device that listens to everything sees others too.
#[inline(always)]
fn is_ours(context: &TcContext) -> bool {
    // SAFETY: the kernel gives the program a valid context.
    unsafe { (*context.skb.skb).pkt_type == PACKET_HOST }
}

#[inline(always)]
fn read(context: &TcContext) -> Option<(Packet, Header)> {
    raw(context, HEADERS_MAX)?.parse()
}

/// A packet without a VLAN tag: one with a tag belongs to another device. So many of its bytes can be read, if it has them.
#[inline(always)]
fn raw(context: &TcContext, length: usize) -> Option<Raw> {
    let skb: *mut __sk_buff = context.as_ptr().cast();
    // SAFETY: the kernel gives the program a valid context.
    let (is_tagged, device) = unsafe { ((*skb).vlan_present != 0, (*skb).ifindex) };
    if is_tagged {
        return None;
    }
    let raw = Raw { start: context.data(), end: context.data_end(), device };
    if raw.has(length) || raw.end - raw.start == context.len() as usize {
        return Some(raw);
    }
    // Part of the headers is still where the device put it.
    context.pull_data(context.len().min(length as u32)).ok()?;
    Some(Raw { start: context.data(), end: context.data_end(), device })
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The kernel accepts no program that could come here, so the compiler has removed every way to it.
    loop {}
}
