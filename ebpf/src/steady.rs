//! A short path for the most common packet: an IPv4 segment within an established TCP connection. It reaches the same result
//! as [`decide`](crate::decide), but only in cases that need no limit and no change to a table. Any other packet takes the
//! general path afterwards, so nothing here may have a side effect.
//!
//! The general path keeps so many values that most of them live on the stack. This one fits into the registers.

use crate::decide::{self, Packet, Tables};
use crate::maglev::Index;
use crate::relay::{self, REFRESH_INTERVAL};
use crate::{Backend, Endpoint, FlowTuple, Frontend, Plain, Port, Relay, Service};

/// The entries of the array of [`LocalPort`]s, which is indexed by the port in network order.
pub const PORTS_MAX: u32 = 65_536;

/// An IPv4 TCP port whose established connections all belong to local containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C, align(4))]
pub struct LocalPort {
    /// 0 for any other port.
    ring: u16,
    index: u16,
}

// SAFETY: it is `repr(C)` and consists of two `u16`s.
unsafe impl Plain for LocalPort {}

impl LocalPort {
    /// `None` if the host or another node may have connections on this port.
    #[inline(always)]
    pub fn of(service: &Service) -> Option<LocalPort> {
        let is_local = service.flags & (Service::LOCAL | Service::HOST_FLOWS | Service::RELAYED) == Service::LOCAL;
        if is_local { Some(LocalPort { ring: service.ring as u16, index: service.index as u16 }) } else { None }
    }

    /// The port's entry in the array. Ports with limits have an empty one.
    pub fn entry(service: &Service) -> LocalPort {
        LocalPort::of(service).filter(|_| !has_limits(service)).unwrap_or_default()
    }

    /// The part of the service that selects its ring and counters.
    #[inline(always)]
    pub fn service(self) -> Service {
        Service { index: self.index.into(), ring: self.ring.into(), ..Service::default() }
    }
}

/// Lookups that only this path uses.
pub trait Shortcuts: Tables {
    fn local_port(&self, port: u16) -> LocalPort;
    /// The entry in the [established](relay::RelayTable::Established) table.
    fn established(&self, tuple: FlowTuple) -> Option<&Relay>;
}

/// The route of a packet from an external device.
#[derive(Debug, Clone, Copy)]
pub enum Route<'a> {
    /// The port is not exposed.
    Host,
    /// The port has no relayed connections, and its limits admit the packet.
    Local(&'a Service),
    /// From a client of this port to another node, or without a port from that node to the client.
    Relayed(Option<&'a Service>, &'a Relay),
}

/// Finds the most common ports without the hash lookup of [`route`].
#[inline(always)]
pub fn local_port(tables: &impl Shortcuts, packet: &Packet) -> Option<LocalPort> {
    let port = tables.local_port(packet.port.port);
    if port.ring != 0 && !may_be_reply(tables, packet) { Some(port) } else { None }
}

#[inline(always)]
fn may_be_reply(tables: &impl Tables, packet: &Packet) -> bool {
    relay::is_relay_port(packet.port.port) && tables.is_exposed(&Port { port: packet.source_port, ..packet.port })
}

/// Whether the port has a limit that applies to established connections.
#[inline(always)]
fn has_limits(service: &Service) -> bool {
    service.flags & Service::RESTRICTED != 0 || service.packet_interval != 0
}

/// `None` requires the general path. `enforces_limits` is false if an earlier program has enforced them.
#[inline(always)]
pub fn route<'a>(
    tables: &'a impl Shortcuts,
    packet: &Packet,
    enforces_limits: bool,
    now: impl FnOnce() -> u32,
) -> Option<Route<'a>> {
    let mut client_service = None;
    if !may_be_reply(tables, packet) {
        let Some(service) = tables.service(&packet.port) else { return Some(Route::Host) };
        if enforces_limits && has_limits(service) || !packet.destination.is(&service.address) {
            return None;
        }
        if service.flags & Service::RELAYED == 0 {
            return Some(Route::Local(service));
        }
        client_service = Some(service);
    }

    let relay = tables.established(packet.tuple())?;
    // The general path records that the connection is in use.
    if relay::is_older(relay.seen, REFRESH_INTERVAL, now()) {
        None
    } else {
        Some(Route::Relayed(client_service, relay))
    }
}

/// The container for a packet to a local port. `None` requires the general path.
#[inline(always)]
pub fn container<'a>(tables: &'a impl Tables, port: LocalPort, packet: &Packet) -> Option<&'a Backend> {
    let service = &port.service();
    if tables.has_passed_syn(service) {
        return None;
    }

    let slot = decide::slot(tables, service, packet);
    if slot.is_moving() {
        return None;
    }

    // The comparison of frontends also excludes other nodes and other destinations than this node.
    let backend = tables.backend(slot.current())?;
    if backend.service == service.index && decide::is_for_frontend(&backend.frontend, packet) {
        Some(backend)
    } else {
        None
    }
}

/// The default frontend of a backend, if that backend is the container that sent this reply.
#[inline(always)]
pub fn sender_frontend<'a>(tables: &'a impl Tables, index: Index, reply: &Packet) -> Option<&'a Frontend> {
    let backend = tables.backend(index)?;
    let Endpoint { address, port } = &backend.endpoint;
    let is_sender = address.is(&reply.source)
        && port.port == reply.source_port
        && port.protocol == reply.port.protocol
        && !backend.is_node();
    if is_sender { Some(&backend.frontend) } else { None }
}

/// The index for [`sender_frontend`], from the ring of the frontend's port. It may be unknown while slots are moving.
#[inline(always)]
pub fn find_sender(tables: &impl Tables, reply: &Packet, frontend: &Frontend) -> Option<Index> {
    let request = Packet { source: reply.destination, source_port: reply.port.port, port: frontend.port, ..*reply };
    let index = decide::slot(tables, tables.service(&request.port)?, &request).anchor();
    sender_frontend(tables, index, reply).map(|_| index)
}
