//! Executes the decisions of [`orca_ebpf::steady`]. Each function returns a verdict, or `None` for a packet that it has not
//! changed and that must take the general path.

use aya_ebpf::bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC, xdp_action};
use aya_ebpf::programs::{TcContext, XdpContext};
use orca_ebpf::decide::{self, Packet, Tables as _};
use orca_ebpf::steady::{self, LocalPort, Route};
use orca_ebpf::{Family, Port};

use crate::packet::{self, Raw};
use crate::redirect::{deliver, redirect};
use crate::rewrite::rewrite_steady;
use crate::tables::{Maps, cached_now};
use crate::{forward, senders};

#[inline(always)]
pub fn guard(context: &XdpContext) -> Option<u32> {
    let raw = Raw::of_frame(context);
    let packet = raw.parse_steady()?;
    let maps = Maps::of_frame(raw.end - raw.start);
    let mut time = 0;
    let now = || {
        time = cached_now();
        time
    };

    let Route::Relayed(service, relay) = steady::route(&maps, &packet, true, now)? else {
        return Some(xdp_action::XDP_PASS);
    };
    if !forward::by_cached_hop(&raw, &packet, relay, time) {
        return None;
    }

    if let Some(service) = service {
        maps.count(service, &packet);
    }
    Some(xdp_action::XDP_TX)
}

#[inline(always)]
pub fn ingress(context: &TcContext, enforces_limits: bool) -> Option<i32> {
    let raw = Raw::untagged(context)?;
    let packet = raw.parse_steady()?;
    let maps = Maps::without_packet();

    let port = match steady::local_port(&maps, &packet) {
        Some(port) => port,
        None => match steady::route(&maps, &packet, enforces_limits, cached_now)? {
            Route::Host => return Some(TC_ACT_UNSPEC),
            Route::Local(service) => LocalPort::of(service)?,
            Route::Relayed(service, relay) => {
                if let Some(service) = service {
                    Maps::new(context).count(service, &packet);
                }
                let is_written = rewrite_steady(context, &raw, &packet, &relay.tuple, true).is_ok();
                return Some(if is_written { redirect(relay.device) } else { TC_ACT_SHOT });
            }
        },
    };

    let backend = steady::container(&maps, port, &packet)?;
    Maps::new(context).count(&port.service(), &packet);
    let port = Port { port: backend.endpoint.port.port, ..packet.port };
    let new = Packet { destination: backend.endpoint.address, port, ..packet }.tuple();
    let is_written = rewrite_steady(context, &raw, &packet, &new, false).is_ok();
    Some(if is_written { deliver(backend.device) } else { TC_ACT_SHOT })
}

#[inline(always)]
pub fn leave(context: &TcContext) -> Option<i32> {
    let raw = Raw::untagged(context)?;
    let packet = raw.parse_steady()?;
    let maps = Maps::without_packet();

    let frontend = match senders::frontend(&maps, &packet) {
        Some(frontend) if maps.scope(&packet.destination).is_remote() => frontend,
        Some(_) => return Some(TC_ACT_UNSPEC),
        None => {
            let Some(frontend) = decide::leave(&maps, &packet) else { return Some(TC_ACT_UNSPEC) };
            senders::learn(&maps, &packet, frontend);
            frontend
        }
    };

    if packet::length(context.skb.skb, Family::V4, &Packet { tcp: raw.steady_tcp(), ..packet }) > frontend.mtu {
        return Some(TC_ACT_UNSPEC);
    }

    let new = Packet { source: frontend.address, source_port: frontend.port.port, ..packet }.tuple();
    let is_written = rewrite_steady(context, &raw, &packet, &new, false).is_ok();
    Some(if is_written { redirect(frontend.device) } else { TC_ACT_SHOT })
}
