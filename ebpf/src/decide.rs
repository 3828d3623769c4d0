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
use crate::relay::{self, List, Relays};
use crate::spread;
use crate::{
    Address, Allowed, Backend, Endpoint, Flow, Front, Inner, Place, Port, Reason, Relay, Service, UdpFlow, Usual,
};

/// The tables, and what else must be asked of the kernel.
pub trait Tables: Cells + Relays {
    fn is_exposed(&self, port: &Port) -> bool;
    fn service(&self, port: &Port) -> Option<&Service>;
    fn place(&self, address: &Address) -> Place;
    fn is_allowed(&self, key: &Allowed) -> bool;
    fn slot(&self, ring: u32, slot: u32) -> Slot;
    fn backend(&self, index: Index) -> Option<&Backend>;
    /// Whether a backend accepts no new clients.
    fn is_draining(&self, index: Index) -> bool;
    /// A slot of the port's [`spread::Shares`].
    fn share(&self, service: &Service, slot: u32) -> Index;
    fn udp_flow(&self, flow: &Flow) -> Option<&UdpFlow>;
    fn set_udp_flow(&self, flow: &Flow, entry: &UdpFlow);
    /// Who has a connection of a moving slot, if it is remembered.
    fn tracked(&self, flow: &Flow) -> Option<Index>;
    fn track(&self, flow: &Flow, backend: Index);
    /// What a client sees in place of a container, if it is not what most see.
    fn other_front(&self, flow: &Inner) -> Option<&Front>;
    fn set_other_front(&self, flow: &Inner, front: &Front);
    fn remove_other_front(&self, flow: &Inner);
    /// What clients see in place of a container, if it is behind an exposed port.
    fn usual(&self, endpoint: &Endpoint) -> Option<&Usual>;
    /// Whether a program of the host has this connection.
    fn is_hosts(&self, packet: &Packet) -> bool;
    /// Whether a SYN for this port was passed to the host since the loader last checked.
    fn has_passed_syn(&self, service: &Service) -> bool;
    fn record_passed_syn(&self, service: &Service);
    /// The number of packets that were merged into the current one; at least 1.
    fn segments(&self) -> u32;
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
    let is_limited = service.packet_gap != 0 || service.connection_gap != 0 && packet.opens();
    if !is_limited || relay::may_be_passed_on(packet) && tables.place(&packet.source) == Place::Node {
        return None;
    }
    // An IPv6 client has a whole /64 to send from.
    let [a, b, c, d] = packet.source.0;
    let source = if a | b == 0 { Address([a, b, c, d]) } else { Address([a, b, 0, 0]) };
    let (salt, now) = (u64::from(service.index) << 1, now());
    if packet.opens() && exceeds(tables, &source, salt | 1, service.connection_gap, 1, now) {
        return Some(Reason::TooManyConnections);
    }
    exceeds(tables, &source, salt, service.packet_gap, tables.segments(), now).then_some(Reason::TooManyPackets)
}

#[inline(always)]
fn exceeds(cells: &impl Cells, source: &Address, salt: u64, gap: u32, count: u32, now: u64) -> bool {
    gap != 0 && !gcra::admits_merged(cells, hash::address(source, salt), gap, count, now)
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
    if !packet.is_tcp()
        && let Some(relay) = relayed_flow(tables, packet, now())
    {
        return Some(relay);
    }
    if tables.place(&packet.source) != Place::Outside {
        return None;
    }
    let index = if service.flags & Service::SPREAD == 0 {
        slot(tables, service, packet).current()
    } else if !packet.is_tcp() && local_flow(tables, service, packet, now()) != 0 {
        spread::LOCAL
    } else {
        tables.share(service, spread::slot(&packet.flow()))
    };
    if let Some(node) = tables.backend(index)
        && node.is_node()
        && let Some(relay) = relay::begin(tables, packet, index, node, now())
    {
        return Some(relay);
    }
    if packet.opens() {
        // The connection stays on this node, but an earlier one with the same addresses may have been relayed.
        relay::forget(tables, &packet.ends());
    }
    None
}

/// The entry of a UDP flow that continues to be relayed.
#[inline(always)]
fn relayed_flow<'a, T: Tables>(tables: &'a T, packet: &Packet, now: u32) -> Option<&'a Relay> {
    let ends = packet.ends();
    let relay = tables.relay(List::Fleeting, &ends)?;
    let index = relay.backend as Index;
    let has_node_left = match tables.backend(index) {
        // The index may have been reused for another backend.
        Some(node) => !node.endpoint.address.is(&relay.ends.destination) || tables.is_draining(index),
        None => true,
    };
    if relay::resume(tables, &ends, relay, has_node_left, now) { Some(relay) } else { None }
}

/// The container of a UDP flow, or 0 if the flow is new, was idle, or its container is draining or gone.
#[inline(always)]
fn local_flow(tables: &impl Tables, service: &Service, packet: &Packet, now: u32) -> Index {
    let flow = packet.flow();
    let Some(&UdpFlow { backend, seen }) = tables.udp_flow(&flow) else { return 0 };
    let index = backend as Index;
    let Some(container) = tables.backend(index) else { return 0 };
    let has_left = container.is_node() || container.service != service.index || tables.is_draining(index);
    if has_left || relay::is_older(seen, relay::IDLE, now) {
        return 0;
    }
    if relay::is_older(seen, relay::PULSE, now) {
        tables.set_udp_flow(&flow, &UdpFlow { backend, seen: now });
    }
    index
}

/// The container that receives a client's packet. `None` passes the packet to the host.
#[inline(always)]
pub fn enter<'a, T: Tables>(
    tables: &'a T,
    service: &Service,
    packet: &Packet,
    now: impl Fn() -> u32,
) -> Option<&'a Backend> {
    let is_established = packet.is_tcp() && !packet.opens();
    let index = if service.flags & Service::LOCAL == 0 {
        0
    } else if is_established {
        connection_owner(tables, service, packet)
    } else {
        choose(tables, service, packet, now)
    };
    // A packet for another node that was not relayed is left to the host.
    let Some(backend) = tables.backend(index).filter(|backend| !backend.is_node()) else {
        if packet.opens() {
            tables.record_passed_syn(service);
        }
        return None;
    };
    // Replies come from the container's default frontend unless the client has an entry for another one.
    if !is_front(&backend.front, packet) {
        remember_front(tables, backend, packet);
    } else if !is_established {
        forget_front(tables, backend, packet);
    }
    tables.count(service, packet);
    Some(backend)
}

#[inline(always)]
pub(crate) fn slot(tables: &impl Tables, service: &Service, packet: &Packet) -> Slot {
    tables.slot(service.ring, hash::flow(&packet.flow()) as u32 % SLOTS as u32)
}

/// The backend of an established TCP connection, or 0 if the connection belongs to the host.
#[inline(always)]
fn connection_owner(tables: &impl Tables, service: &Service, packet: &Packet) -> Index {
    // The socket lookup costs more than all other steps together.
    if (service.flags & Service::HOST_FLOWS != 0 || tables.has_passed_syn(service)) && tables.is_hosts(packet) {
        return 0;
    }
    let slot = slot(tables, service, packet);
    if !slot.is_moving() {
        return slot.current();
    }
    // The entries of a removed backend are deleted later. Until then, they may match a newer connection.
    let tracked = tables.tracked(&packet.flow()).unwrap_or(0);
    if tracked != 0 && tables.backend(tracked).is_some() { tracked } else { slot.anchor() }
}

/// The backend for a SYN or a datagram, or 0 to pass it to the host.
#[inline(always)]
fn choose(tables: &impl Tables, service: &Service, packet: &Packet, now: impl Fn() -> u32) -> Index {
    // Replies to the host or to a container would not be rewritten.
    let place = tables.place(&packet.source);
    if !place.is_beyond() {
        return 0;
    }
    if !packet.is_tcp() {
        let index = local_flow(tables, service, packet, now());
        if index != 0 {
            return index;
        }
    }
    let flow = packet.flow();
    let is_spread = service.flags & Service::SPREAD != 0 && place == Place::Outside;
    if is_spread && tables.share(service, spread::slot(&flow)) != spread::LOCAL {
        return 0;
    }
    let slot = slot(tables, service, packet);
    let index = slot.current();
    if index == 0 {
        return 0;
    }
    if !packet.is_tcp() {
        tables.set_udp_flow(&flow, &UdpFlow { backend: index.into(), seen: now() });
    } else if slot.is_moving() {
        tables.track(&flow, index);
    }
    index
}

/// Whether a packet was sent to this frontend.
#[inline(always)]
pub(crate) fn is_front(front: &Front, packet: &Packet) -> bool {
    front.address.is(&packet.destination) && front.port.port == packet.port.port && front.device == packet.device
}

#[inline(always)]
fn remember_front(tables: &impl Tables, backend: &Backend, packet: &Packet) {
    let flow = Inner { client: packet.source, client_port: u32::from(packet.source_port), backend: backend.endpoint };
    if let Some(known) = tables.other_front(&flow)
        && is_front(known, packet)
    {
        return;
    }
    let front = Front { address: packet.destination, port: packet.port, device: packet.device, mtu: backend.front.mtu };
    tables.set_other_front(&flow, &front);
}

/// The client may have used the same source port with another frontend before.
#[inline(always)]
fn forget_front(tables: &impl Tables, backend: &Backend, packet: &Packet) {
    let flow = Inner { client: packet.source, client_port: u32::from(packet.source_port), backend: backend.endpoint };
    // Unlike a deletion, a lookup takes no lock.
    if tables.other_front(&flow).is_some() {
        tables.remove_other_front(&flow);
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
