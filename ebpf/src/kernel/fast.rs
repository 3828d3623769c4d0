//! The short path, which executes the decisions of [`orca_ebpf::steady`]. Each function returns a verdict, or `None` for a
//! packet that it has not changed and that must take the general path.

use aya_ebpf::bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC, xdp_action};
use aya_ebpf::programs::{TcContext, XdpContext};
use orca_ebpf::decide::{self, Packet, Tables as _};
use orca_ebpf::steady::{self, Recipient};
use orca_ebpf::{Family, Protocol, Relay, Service};

use crate::packet::{self, Raw};
use crate::redirect::{deliver, redirect};
use crate::rewrite::{Change, rewrite_whole};
use crate::tables::{Maps, cached_nanoseconds, cached_now};
use crate::{forward, senders};

/// Whether the limits have admitted the packet already, so that the general path does not count it a second time.
///
/// The accesses are volatile. The compiler would otherwise assign the value before every branch to the general path.
#[derive(Default)]
pub struct Admission(u32);

/// Calls a function with the packet's IP version and protocol as additional arguments. They are constants in each call, so
/// the compiler generates four specialized copies.
macro_rules! specialize {
    ($function:ident($raw:expr $(, $argument:expr)*)) => {
        if $raw.is_whole(Family::V4, Protocol::Tcp) {
            $function($raw, $($argument,)* Family::V4, Protocol::Tcp)
        } else if $raw.is_whole(Family::V4, Protocol::Udp) {
            $function($raw, $($argument,)* Family::V4, Protocol::Udp)
        } else if $raw.is_whole(Family::V6, Protocol::Tcp) {
            $function($raw, $($argument,)* Family::V6, Protocol::Tcp)
        } else if $raw.is_whole(Family::V6, Protocol::Udp) {
            $function($raw, $($argument,)* Family::V6, Protocol::Udp)
        } else {
            None
        }
    };
}

impl Admission {
    #[inline(always)]
    pub fn is_granted(&self) -> bool {
        // SAFETY: a reference is valid for reads.
        unsafe { core::ptr::read_volatile(&self.0) != 0 }
    }

    /// Enforces the limits. Returns false if the packet must be dropped.
    #[inline(always)]
    fn request(&mut self, maps: &Maps, service: &Service, packet: &Packet) -> bool {
        if decide::guard(maps, service, packet, cached_nanoseconds).is_some() {
            return false;
        }
        // SAFETY: a reference is valid for writes.
        unsafe { core::ptr::write_volatile(&mut self.0, 1) };
        true
    }
}

#[inline(always)]
pub fn guard(context: &XdpContext, admission: &mut Admission) -> Option<u32> {
    let raw = Raw::of_frame(context);
    specialize!(guard_as(&raw, admission))
}

/// `admission` is `None` if an earlier program has enforced the limits.
#[inline(always)]
pub fn ingress(context: &TcContext, admission: Option<&mut Admission>) -> Option<i32> {
    let raw = Raw::untagged(context)?;
    specialize!(ingress_as(&raw, context, admission))
}

#[inline(always)]
pub fn leave(context: &TcContext) -> Option<i32> {
    let raw = Raw::untagged(context)?;
    specialize!(leave_as(&raw, context))
}

#[inline(always)]
fn guard_as(raw: &Raw, admission: &mut Admission, family: Family, protocol: Protocol) -> Option<u32> {
    let maps = Maps::of_frame(raw.end - raw.start).cached()?;
    let packet = raw.parse_whole(family, protocol);

    let service = match steady::recipient(&maps, &packet)? {
        Recipient::Host => return Some(xdp_action::XDP_PASS),
        Recipient::Client => None,
        Recipient::Service(service) => {
            if decide::may_drop(service, &packet) && !admission.request(&maps, service, &packet) {
                return Some(xdp_action::XDP_DROP);
            }
            if service.flags & Service::RELAYED == 0 {
                return Some(xdp_action::XDP_PASS);
            }
            Some(service)
        }
    };

    let now = cached_now();
    let relay = find_relay(&maps, service, &packet, now)?;
    if !forward::by_cached_hop(raw, family, &packet, relay, now) {
        return None;
    }

    if let Some(service) = service {
        maps.count(service, &packet);
    }
    Some(xdp_action::XDP_TX)
}

#[inline(always)]
fn ingress_as(
    raw: &Raw,
    context: &TcContext,
    admission: Option<&mut Admission>,
    family: Family,
    protocol: Protocol,
) -> Option<i32> {
    let packet = &raw.parse_whole(family, protocol);
    let maps = Maps::without_packet();
    if let Some(service) = steady::local_service(&maps, packet) {
        // With constant flags, the compiler removes all later tests of them.
        return enter(raw, context, family, &maps, &service, &Packet { tcp: Packet::PLAIN_ACK, ..*packet });
    }

    let maps = maps.cached()?;
    let service = match steady::recipient(&maps, packet)? {
        Recipient::Host => return Some(TC_ACT_UNSPEC),
        Recipient::Client => None,
        Recipient::Service(service) => {
            if let Some(admission) = admission
                && decide::may_drop(service, packet)
                && !admission.request(&maps.with_packet(context), service, packet)
            {
                return Some(TC_ACT_SHOT);
            }
            if service.flags & Service::RELAYED == 0 {
                return enter(raw, context, family, &maps, service, packet);
            }
            Some(service)
        }
    };

    let relay = find_relay(&maps, service, packet, cached_now())?;
    if let Some(service) = service {
        Maps::new(context).count(service, packet);
    }
    let is_written = rewrite_whole(context, raw, family, packet, Change::Relay(&relay.tuple)).is_ok();
    Some(if is_written { redirect(relay.device) } else { TC_ACT_SHOT })
}

/// The entry that leads to another node for a client of `service`, and otherwise from that node to the client.
#[inline(always)]
fn find_relay<'a>(maps: &'a Maps, service: Option<&Service>, packet: &Packet, now: u32) -> Option<&'a Relay> {
    match service {
        Some(_) => steady::relay_to_node(maps, packet, now),
        None => steady::route_reply(maps, packet, now),
    }
}

#[inline(always)]
fn enter(
    raw: &Raw,
    context: &TcContext,
    family: Family,
    maps: &Maps,
    service: &Service,
    packet: &Packet,
) -> Option<i32> {
    let backend = steady::enter(maps, service, packet, cached_now)?;
    Maps::new(context).count(service, packet);

    let change = Change::Destination(&backend.endpoint.address, backend.endpoint.port.port);
    let is_written = rewrite_whole(context, raw, family, packet, change).is_ok();
    Some(if is_written { deliver(backend.device) } else { TC_ACT_SHOT })
}

#[inline(always)]
fn leave_as(raw: &Raw, context: &TcContext, family: Family, protocol: Protocol) -> Option<i32> {
    let maps = Maps::without_packet().cached()?;
    let packet = raw.parse_whole(family, protocol);

    let frontend = match senders::frontend(&maps, &packet) {
        Some(frontend) if decide::is_for_client(&maps, &packet) => frontend,
        Some(_) => return Some(TC_ACT_UNSPEC),
        None => {
            let Some(frontend) = decide::leave(&maps, &packet) else { return Some(TC_ACT_UNSPEC) };
            senders::learn(&maps, &packet, frontend);
            frontend
        }
    };

    // The host reports the MTU to the container.
    if packet::length(context.skb.skb, family, &packet) > frontend.mtu {
        return Some(TC_ACT_UNSPEC);
    }

    let change = Change::Source(&frontend.address, frontend.port.port);
    let is_written = rewrite_whole(context, raw, family, &packet, change).is_ok();
    Some(if is_written { redirect(frontend.device) } else { TC_ACT_SHOT })
}
