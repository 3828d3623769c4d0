//! What happens to a packet. On the devices that clients come by, as early as possible: [`answer`], [`guard`] and
//! [`pass_on`]; behind them [`enter`]. On the host's end of each container's cable: [`leave`].
//!
//! Whatever they do not know goes its usual way through the host: packets that are only routed through the node, ports
//! that are not exposed, ports without a container, and connections that the host itself has taken.
//!
//! A node passes on only what comes from outside the cluster, so no packet goes round in circles. The limits of the one that
//! gets it do not count it: those were asked where the client arrived.

use crate::gcra::{self, Cells};
use crate::hash;
use crate::maglev::{Index, SLOTS, Slot};
pub use crate::packet::Packet;
use crate::relay::{self, Relays};
use crate::{Address, Allowed, Backend, Endpoint, Flow, Front, Inner, Place, Port, Reason, Relay, Service, Usual};

/// The tables, and what else must be asked of the kernel.
pub trait Tables: Cells + Relays {
    fn is_exposed(&self, port: &Port) -> bool;
    fn service(&self, port: &Port) -> Option<&Service>;
    fn place(&self, address: &Address) -> Place;
    fn is_allowed(&self, key: &Allowed) -> bool;
    fn slot(&self, ring: u32, slot: u32) -> Slot;
    fn backend(&self, index: Index) -> Option<&Backend>;
    /// Who has a connection of a moving slot, if it is remembered.
    fn tracked(&self, flow: &Flow) -> Option<Index>;
    fn track(&self, flow: &Flow, backend: Index);
    /// What a client sees in place of a container, if it is not what most see.
    fn other_front(&self, flow: &Inner) -> Option<&Front>;
    fn set_other_front(&self, flow: &Inner, front: &Front);
    /// What clients see in place of a container, if it is behind an exposed port.
    fn usual(&self, endpoint: &Endpoint) -> Option<&Usual>;
    /// Whether a program of the host has this connection.
    fn is_hosts(&self, packet: &Packet) -> bool;
    fn count_drop(&self, service: &Service, reason: Reason);
    fn count(&self, service: &Service, packet: &Packet);
}

/// The exposed port that a packet is for. Others are only routed through the node, or for its other ports.
#[inline(always)]
pub fn service<'a, T: Tables>(tables: &'a T, packet: &Packet) -> Option<&'a Service> {
    let service = tables.service(&packet.port)?;
    let is_for_node = packet.destination.is(&service.address) || tables.place(&packet.destination) == Place::Own;
    is_for_node.then_some(service)
}

/// Why a packet from outside is dropped, if it is. It is counted. `now` is only asked for the time if there is a limit.
#[inline(always)]
pub fn guard(tables: &impl Tables, service: &Service, packet: &Packet, now: impl Fn() -> u64) -> Option<Reason> {
    let reason = refusal(tables, service, packet, now)?;
    tables.count_drop(service, reason);
    Some(reason)
}

#[inline(always)]
fn refusal(tables: &impl Tables, service: &Service, packet: &Packet, now: impl Fn() -> u64) -> Option<Reason> {
    if packet.is_malformed() {
        return Some(Reason::Malformed);
    }
    if !may_come(tables, service, packet) {
        return Some(Reason::NotAllowed);
    }
    let is_limited = service.packet_gap | service.connection_gap != 0;
    if is_limited && relay::may_be_passed_on(packet) && tables.place(&packet.source) == Place::Node {
        return None;
    }
    // An IPv6 client has a whole /64 to send from.
    let [a, b, c, d] = packet.source.0;
    let source = if a | b == 0 { Address([a, b, c, d]) } else { Address([a, b, 0, 0]) };
    let exceeds = |gap: u32, salt: u64| {
        gap != 0 && !gcra::admits(tables, hash::address(&source, u64::from(service.index) << 1 | salt), gap, now())
    };
    if packet.opens() && exceeds(service.connection_gap, 1) {
        return Some(Reason::TooManyConnections);
    }
    exceeds(service.packet_gap, 0).then_some(Reason::TooManyPackets)
}

#[inline(always)]
fn may_come(tables: &impl Tables, service: &Service, packet: &Packet) -> bool {
    service.flags & Service::RESTRICTED == 0
        || tables.is_allowed(&Allowed { service: service.index, source: packet.source })
}

/// The way to the client, if this is the answer of another node that serves it.
#[inline(always)]
pub fn answer<'a, T: Tables>(tables: &'a T, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let from = Port { port: packet.source_port, ..packet.port };
    if !relay::is_ours(packet.port.port) || !tables.is_exposed(&from) {
        return None;
    }
    relay::answer(tables, packet, now)
}

/// The way to another node, if that has the client's connection or is to get it.
#[inline(always)]
pub fn pass_on<'a, T: Tables>(
    tables: &'a T,
    service: &Service,
    packet: &Packet,
    now: impl Fn() -> u32,
) -> Option<&'a Relay> {
    if service.flags & Service::RELAYED == 0 {
        return None;
    }
    if packet.is_tcp() && !packet.opens() {
        return relay::within(tables, packet, now);
    }
    if tables.place(&packet.source) != Place::Outside {
        return None;
    }
    let slot = tables.slot(service.ring, hash::flow(&packet.flow()) as u32 % SLOTS as u32);
    let node = tables.backend(slot.current()).filter(|backend| backend.is_node());
    let relay = node.and_then(|node| relay::begin(tables, packet, slot.current(), node, now()));
    if relay.is_none() && packet.opens() {
        // It stays here. Another node may have had a connection with the same ends.
        relay::forget(tables, &packet.ends());
    }
    relay
}

/// The container that a packet from outside goes to. Without one it goes up, to the host.
#[inline(always)]
pub fn enter<'a, T: Tables>(tables: &'a T, service: &Service, packet: &Packet) -> Option<&'a Backend> {
    if service.flags & Service::LOCAL == 0 {
        return None;
    }
    // The host knows which sources cannot come by this device. An answer to one of ours would not come back here.
    let is_first = packet.opens() || !packet.is_tcp();
    if is_first && !tables.place(&packet.source).is_beyond() {
        return None;
    }
    if packet.is_tcp() && !is_first && service.flags & Service::HOST_FLOWS != 0 && tables.is_hosts(packet) {
        return None;
    }
    // Those of other nodes that are still here are the host's.
    let backend = tables.backend(choose(tables, service, packet)).filter(|backend| !backend.is_node())?;
    // Only clients that came another way than most need to be remembered for their answers.
    let Front { address, port, device, .. } = &backend.front;
    if !address.is(&packet.destination) || port.port != packet.port.port || *device != packet.device {
        remember_front(tables, backend, packet);
    }
    tables.count(service, packet);
    Some(backend)
}

#[inline(always)]
fn choose(tables: &impl Tables, service: &Service, packet: &Packet) -> Index {
    let flow = packet.flow();
    let slot = tables.slot(service.ring, hash::flow(&flow) as u32 % SLOTS as u32);
    // UDP has no connections that could break.
    if !slot.is_moving() || !packet.is_tcp() {
        return slot.current();
    }
    if packet.opens() {
        if slot.current() != 0 {
            tables.track(&flow, slot.current());
        }
        return slot.current();
    }
    tables.tracked(&flow).unwrap_or(slot.anchor())
}

#[inline(always)]
fn remember_front(tables: &impl Tables, backend: &Backend, packet: &Packet) {
    let flow = Inner { client: packet.source, client_port: u32::from(packet.source_port), backend: backend.endpoint };
    let known = tables.other_front(&flow);
    if !known.is_some_and(|known| known.address.is(&packet.destination) && known.device == packet.device) {
        let front =
            Front { address: packet.destination, port: packet.port, device: packet.device, mtu: backend.front.mtu };
        tables.set_other_front(&flow, &front);
    }
}

/// What the client sees in place of the container that sent this packet, and the way to it. Without one the packet goes
/// its usual way.
#[inline(always)]
pub fn leave<'a, T: Tables>(tables: &'a T, packet: &Packet) -> Option<&'a Front> {
    let port = Port { port: packet.source_port, ..packet.port };
    let backend = Endpoint { address: packet.source, port };
    let usual = tables.usual(&backend)?;
    // The container's own connections, and those that came from the host or from its neighbours.
    if packet.opens() || !tables.place(&packet.destination).is_beyond() {
        return None;
    }
    if usual.has_others != 0 {
        let flow = Inner { client: packet.destination, client_port: u32::from(packet.port.port), backend };
        if let Some(other) = tables.other_front(&flow) {
            return Some(other);
        }
    }
    Some(&usual.front)
}
