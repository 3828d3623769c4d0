//! Relays the connections of clients to another node, because this node has no container for them. This is source NAT:
//! packets leave with this node's address and a port of [`PORTS`] as their source, and replies to that port are
//! translated back to the client. It therefore works in every network, and needs no cooperation from the other node.
//!
//! Each connection has an entry for both directions, and stays with its node even if the backends change. There are two
//! tables, which evict the least recently used entry first. Established TCP connections are in the *established* table.
//! UDP flows, TCP connections whose client has not completed the handshake, and closed TCP connections are in the
//! *transient* table, so that a flood of spoofed clients evicts no established connection. The loader evicts entries
//! from the established table; while that is full, established connections stay in the transient one.
//!
//! Not every node can be reached in this way: a firewall may be in between, or the port may be closed there. A node
//! that does not reply therefore receives no new clients for a while ([`BACKOFF`]), and they are passed to the host,
//! which has other transports. Many UDP services never reply, so for UDP only an ICMP error shows that a node is
//! unreachable.
//!
//! Time is in units of 2^20 nanoseconds, about a millisecond.

use core::ops::Range;

use crate::maglev::Index;
use crate::packet::Packet;
use crate::{Backend, FlowTuple, Relay, hash};

/// The source ports of relayed connections. With default settings, the host's own connections do not use them.
pub const PORTS: Range<u16> = 16_384..32_768;
/// The number of ports that are tried for a connection before it is passed to the host.
const PORT_ATTEMPTS: u32 = 8;
/// How long a SYN waits for a reply. TCP retransmits it after a second.
const REPLY_TIMEOUT: u32 = 500;
/// How long a node that did not reply receives no new clients.
const BACKOFF: u32 = 60_000;
/// How long the port of a closed connection is not reused. The other end keeps the connection in TIME_WAIT for a
/// minute.
const PORT_REUSE_DELAY: u32 = 61_000;
/// The minimum interval between two updates of the time at which a flow was last used.
pub const REFRESH_INTERVAL: u32 = 1_000;
/// A UDP flow that is idle for this long is balanced again.
pub const IDLE: u32 = 60_000;
/// Another processor may record a time that is later than this one's by up to this much.
const SKEW: u32 = 1_000;

/// The flags of a closed connection.
const CLOSED: u32 = Relay::REPLIED | Relay::FINISHED;

/// The maps that hold the state of relayed connections.
pub trait Relays {
    fn relay(&self, table: RelayTable, tuple: &FlowTuple) -> Option<&Relay>;
    /// Returns false if the table is full, or if `is_new` is set and the entry exists.
    fn set_relay(&self, table: RelayTable, tuple: &FlowTuple, relay: &Relay, is_new: bool) -> bool;
    /// Writes [`Relay::seen`] and [`Relay::flags`] of an existing entry.
    fn update_state(&self, table: RelayTable, tuple: &FlowTuple, seen: u32, flags: u32);
    fn remove_relay(&self, table: RelayTable, tuple: &FlowTuple);
    /// The time since which a node has not replied; 0 if it is reachable.
    fn unreachable_since(&self, backend: Index) -> u32;
    fn mark_unreachable(&self, backend: Index, since: u32);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayTable {
    Established,
    Transient,
}

/// Converts nanoseconds to the time unit of this module.
#[inline(always)]
pub const fn time(nanoseconds: u64) -> u32 {
    (nanoseconds >> 20) as u32
}

/// Whether more than `limit` has passed since `seen`.
#[inline(always)]
pub const fn is_older(seen: u32, limit: u32, now: u32) -> bool {
    now.wrapping_sub(seen).wrapping_add(SKEW) > limit + SKEW
}

/// Whether a node with this [`Relays::unreachable_since`] receives no new clients.
#[inline(always)]
pub const fn is_in_backoff(since: u32, now: u32) -> bool {
    // The last bit of a recorded time is always set, so that it is never zero.
    since != 0 && (now | 1).wrapping_sub(since) < BACKOFF
}

/// Whether a port, in network order, is one of [`PORTS`].
#[inline(always)]
pub const fn is_relay_port(port: u16) -> bool {
    let port = u16::from_be(port);
    port >= PORTS.start && port < PORTS.end
}

/// The entry that leads to the client, if this packet is a reply from another node.
#[inline(always)]
pub fn route_reply<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let tuple = packet.tuple();
    if let Some(relay) = relays.relay(RelayTable::Established, &tuple) {
        return continue_established(relays, &tuple, relay, packet, now());
    }

    let relay = relays.relay(RelayTable::Transient, &tuple)?;
    if relay.flags & Relay::REPLIED == 0 {
        if packet.is_reset() {
            // The reset is not forwarded, so the client retransmits its SYN and the host uses another transport.
            relays.mark_unreachable(relay.backend as Index, now());
            return None;
        }
        update_both_directions(relays, &tuple, relay, now(), Relay::REPLIED);
    } else if !packet.is_tcp() && now().wrapping_sub(relay.seen) > REFRESH_INTERVAL {
        update_both_directions(relays, &tuple, relay, now(), Relay::REPLIED);
    }
    Some(relay)
}

/// The entry for a client's segment within a TCP connection, if another node serves the connection.
#[inline(always)]
pub fn route_segment<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let tuple = packet.tuple();
    if let Some(relay) = relays.relay(RelayTable::Established, &tuple) {
        return continue_established(relays, &tuple, relay, packet, now());
    }

    let relay = relays.relay(RelayTable::Transient, &tuple)?;
    if relay.flags != Relay::REPLIED || packet.closes_connection() {
        return Some(relay);
    }
    move_connection(relays, [RelayTable::Transient, RelayTable::Established], &tuple, relay, now(), Relay::REPLIED)
}

/// The entry for an ICMP error about a relayed packet. `packet` is the reply that the quoted packet would have
/// received.
#[inline(always)]
pub fn route_error<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let tuple = packet.tuple();
    if let Some(relay) = relays.relay(RelayTable::Established, &tuple) {
        return Some(relay);
    }

    let relay = relays.relay(RelayTable::Transient, &tuple)?;
    if relay.flags & Relay::REPLIED == 0 {
        // The other node is unreachable. The host handles that, so the client does not receive the error.
        relays.mark_unreachable(relay.backend as Index, now());
        return None;
    }
    Some(relay)
}

/// Continues the UDP flow of a client's datagram, given its entry. Returns false and removes the flow if it was idle, if
/// its node has left, or if its node never replied and is known to be unreachable.
#[inline(always)]
pub fn resume(relays: &impl Relays, tuple: &FlowTuple, relay: &Relay, has_node_left: bool, now: u32) -> bool {
    if has_node_left || is_refused(relays, relay, now) || is_older(relay.seen, IDLE, now) {
        relays.remove_relay(RelayTable::Transient, &relay.tuple.reversed());
        relays.remove_relay(RelayTable::Transient, tuple);
        return false;
    }

    // Without this, the port of a flow that gets no replies would be given to another client.
    if is_older(relay.seen, REFRESH_INTERVAL, now) {
        update_both_directions(relays, tuple, relay, now, relay.flags);
    }
    true
}

/// Whether the node of a flow has never replied to it and is known to be unreachable.
#[inline(always)]
pub(crate) fn is_refused(relays: &impl Relays, relay: &Relay, now: u32) -> bool {
    relay.flags & Relay::REPLIED == 0 && is_in_backoff(relays.unreachable_since(relay.backend as Index), now)
}

/// Relays the first packet of a TCP connection or a UDP flow to a node. `None` leaves it to the host.
#[inline(always)]
pub fn open<'a, R: Relays>(
    relays: &'a R,
    packet: &Packet,
    index: Index,
    node: &Backend,
    now: u32,
) -> Option<&'a Relay> {
    let tuple = packet.tuple();
    if packet.is_tcp()
        && let Some(relay) = relays.relay(RelayTable::Established, &tuple)
    {
        // The client is reusing its port without having closed the previous connection.
        move_connection(relays, [RelayTable::Established, RelayTable::Transient], &tuple, relay, now, CLOSED);
    }

    if let Some(relay) = relays.relay(RelayTable::Transient, &tuple)
        && relay.tuple.destination.is(&node.endpoint.address)
    {
        let awaits_reply = relay.flags & Relay::REPLIED == 0;
        let age = now.wrapping_sub(relay.seen);
        if relay.flags & Relay::FINISHED != 0 || awaits_reply && age >= PORT_REUSE_DELAY {
            update_both_directions(relays, &tuple, relay, now, 0);
        } else if packet.is_tcp() && awaits_reply && age > REPLY_TIMEOUT {
            relays.mark_unreachable(index, now);
            relays.remove_relay(RelayTable::Transient, &relay.tuple.reversed());
            relays.remove_relay(RelayTable::Transient, &tuple);
            return None;
        }
        return Some(relay);
    }

    if is_in_backoff(relays.unreachable_since(index), now) {
        return None;
    }
    if allocate_port(relays, packet, index, node, now) { relays.relay(RelayTable::Transient, &tuple) } else { None }
}

/// Allocates a source port for a new connection, and records both directions.
#[inline(always)]
fn allocate_port(relays: &impl Relays, packet: &Packet, index: Index, node: &Backend, now: u32) -> bool {
    let tuple = packet.tuple();
    let hash = hash::address(&tuple.source, u64::from(tuple.source_port) | u64::from(tuple.port.port) << 16) as u32;

    // This is the tuple that replies will have.
    let mut reverse = FlowTuple {
        source: node.endpoint.address.load(),
        destination: node.frontend.address.load(),
        source_port: u32::from(packet.port.port),
        port: packet.port,
    };
    let mut relay =
        Relay { tuple: tuple.reversed(), device: packet.device, backend: u32::from(index), seen: now, flags: 0 };

    for attempt in 0..PORT_ATTEMPTS {
        // The step is odd, so that each attempt tries a different port.
        let offset = hash.wrapping_add(attempt.wrapping_mul(hash >> 16 | 1)) as u16 % (PORTS.end - PORTS.start);
        reverse.port.port = (PORTS.start + offset).to_be();

        if relays.relay(RelayTable::Established, &reverse).is_some() {
            continue;
        }
        if let Some(old) = relays.relay(RelayTable::Transient, &reverse) {
            if now.wrapping_sub(old.seen) < PORT_REUSE_DELAY {
                continue;
            }
            relays.remove_relay(RelayTable::Transient, &old.tuple.reversed());
            relays.remove_relay(RelayTable::Transient, &reverse);
        }

        // Another processor may have taken the port in the meantime.
        if relays.set_relay(RelayTable::Transient, &reverse, &relay, true) {
            relay.tuple = reverse.reversed();
            relay.device = node.device;
            return relays.set_relay(RelayTable::Transient, &tuple, &relay, false);
        }
    }
    false
}

/// Updates the time and the flags of a transient connection, for both directions.
#[inline(always)]
fn update_both_directions(relays: &impl Relays, tuple: &FlowTuple, relay: &Relay, now: u32, flags: u32) {
    relays.update_state(RelayTable::Transient, &relay.tuple.reversed(), now, flags);
    relays.update_state(RelayTable::Transient, tuple, now, flags);
}

/// Moves both directions of a connection to another table. If that table is full, the connection stays where it is.
#[inline(always)]
fn move_connection<'a, R: Relays>(
    relays: &'a R,
    [from, to]: [RelayTable; 2],
    tuple: &FlowTuple,
    relay: &'a Relay,
    now: u32,
    flags: u32,
) -> Option<&'a Relay> {
    let opposite = relay.tuple.reversed();
    let has_capacity = match relays.relay(from, &opposite) {
        Some(reverse) => relays.set_relay(to, &opposite, reverse, false),
        None => true,
    };
    if !has_capacity || !relays.set_relay(to, tuple, relay, false) {
        relays.remove_relay(to, &opposite);
        relays.update_state(from, &opposite, now, flags);
        relays.update_state(from, tuple, now, flags);
        return Some(relay);
    }

    relays.update_state(to, &opposite, now, flags);
    relays.update_state(to, tuple, now, flags);
    relays.remove_relay(from, &opposite);
    relays.remove_relay(from, tuple);
    relays.relay(to, tuple)
}

/// Continues an established connection, and records that it is in use.
#[inline(always)]
fn continue_established<'a, R: Relays>(
    relays: &'a R,
    tuple: &FlowTuple,
    relay: &'a Relay,
    packet: &Packet,
    now: u32,
) -> Option<&'a Relay> {
    if packet.closes_connection() {
        return close(relays, tuple, relay, packet, now);
    }
    if is_older(relay.seen, REFRESH_INTERVAL, now) {
        relays.update_state(RelayTable::Established, tuple, now, relay.flags);
    }
    Some(relay)
}

/// Handles a FIN or a reset. After a FIN from both sides or a reset, the connection moves to the transient table, which
/// still routes any late packets.
#[inline(always)]
fn close<'a, R: Relays>(
    relays: &'a R,
    tuple: &FlowTuple,
    relay: &'a Relay,
    packet: &Packet,
    now: u32,
) -> Option<&'a Relay> {
    let opposite = relays.relay(RelayTable::Established, &relay.tuple.reversed());
    if packet.is_reset() || opposite.is_some_and(|opposite| opposite.flags & Relay::FINISHED != 0) {
        return move_connection(relays, [RelayTable::Established, RelayTable::Transient], tuple, relay, now, CLOSED);
    }
    relays.update_state(RelayTable::Established, tuple, now, CLOSED);
    Some(relay)
}

/// Removes both directions of a connection.
#[inline(always)]
pub fn forget(relays: &impl Relays, tuple: &FlowTuple) {
    for table in [RelayTable::Established, RelayTable::Transient] {
        if let Some(opposite) = relays.relay(table, tuple).map(|relay| relay.tuple.reversed()) {
            relays.remove_relay(table, &opposite);
            relays.remove_relay(table, tuple);
        }
    }
}

/// Whether another node may have relayed a packet, judging by its source port.
#[inline(always)]
pub fn may_be_relayed(packet: &Packet) -> bool {
    is_relay_port(packet.source_port)
}

const _: () = assert!((PORTS.end - PORTS.start).is_power_of_two());

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{
        BACKOFF, IDLE, PORT_REUSE_DELAY, REPLY_TIMEOUT, RelayTable, Relays, open, resume, route_error, route_reply,
        route_segment,
    };
    use crate::maglev::Index;
    use crate::packet::Packet;
    use crate::{Address, Backend, Endpoint, Family, FlowTuple, Frontend, Port, Protocol, Relay};

    #[derive(Default)]
    struct FakeMaps {
        established: RefCell<BTreeMap<FlowTuple, &'static Relay>>,
        transient: RefCell<BTreeMap<FlowTuple, &'static Relay>>,
        unreachable: RefCell<BTreeMap<Index, u32>>,
        established_max: Cell<Option<usize>>,
    }

    impl FakeMaps {
        fn table(&self, table: RelayTable) -> &RefCell<BTreeMap<FlowTuple, &'static Relay>> {
            match table {
                RelayTable::Established => &self.established,
                RelayTable::Transient => &self.transient,
            }
        }
    }

    impl Relays for FakeMaps {
        fn relay(&self, table: RelayTable, tuple: &FlowTuple) -> Option<&Relay> {
            self.table(table).borrow().get(tuple).copied()
        }
        fn set_relay(&self, table: RelayTable, tuple: &FlowTuple, relay: &Relay, is_new: bool) -> bool {
            let is_full =
                table == RelayTable::Established && self.established_max.get() == Some(self.established.borrow().len());
            let mut table = self.table(table).borrow_mut();
            if is_full || is_new && table.contains_key(tuple) {
                return false;
            }
            // As in the kernel, a replaced entry stays readable until its reader has finished.
            table.insert(*tuple, Box::leak(Box::new(*relay)));
            true
        }
        fn update_state(&self, table: RelayTable, tuple: &FlowTuple, seen: u32, flags: u32) {
            if let Some(relay) = self.table(table).borrow_mut().get_mut(tuple) {
                *relay = Box::leak(Box::new(Relay { seen, flags, ..**relay }));
            }
        }
        fn remove_relay(&self, table: RelayTable, tuple: &FlowTuple) {
            self.table(table).borrow_mut().remove(tuple);
        }
        fn unreachable_since(&self, backend: Index) -> u32 {
            self.unreachable.borrow().get(&backend).copied().unwrap_or(0)
        }
        fn mark_unreachable(&self, backend: Index, since: u32) {
            self.unreachable.borrow_mut().insert(backend, since | 1);
        }
    }

    const SYN: u16 = 2;
    const ACK: u16 = 16;
    const CLOSE_FLAGS: [u16; 2] = [1, 4];

    fn node(index: Index) -> Backend {
        let port = Port::new(5432, Protocol::Tcp, Family::V4);
        Backend {
            endpoint: Endpoint { address: Address::v4(u32::from(index)), port },
            frontend: Frontend { address: Address::v4(99), ..Frontend::default() },
            device: 3,
            ..Backend::default()
        }
    }

    fn packet(client: u16, tcp: u16) -> Packet {
        Packet {
            source: Address::v4(1000 + u32::from(client)),
            destination: Address::v4(98),
            source_port: client,
            port: Port::new(5432, Protocol::Tcp, Family::V4),
            tcp: 5 << 12 | tcp,
            device: 2,
        }
    }

    /// The reply to a relayed packet.
    fn reply(relay: &Relay, tcp: u16) -> Packet {
        Packet { tcp: 5 << 12 | tcp, device: 3, ..packet(0, 0).with(&relay.tuple.reversed()) }
    }

    /// The client connects, and the node replies.
    fn connect(maps: &FakeMaps, client: u16, to: Index, now: u32) -> Relay {
        let relay = *open(maps, &packet(client, SYN), to, &node(to), now).unwrap();
        let inbound = route_reply(maps, &reply(&relay, SYN | ACK), || now).unwrap();
        assert_eq!(inbound.tuple, packet(client, 0).tuple().reversed());
        relay
    }

    #[derive(Debug, Clone)]
    enum Event {
        Connect(u16, Index),
        Close(u16, bool, usize),
        Wait(u32),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let event = prop_oneof![
            (1..40_u16, 1..4_u16).prop_map(|(client, node)| Event::Connect(client, node)),
            (1..40_u16, any::<bool>(), 0..2_usize)
                .prop_map(|(client, is_client, flag_index)| Event::Close(client, is_client, flag_index)),
            (0..2 * PORT_REUSE_DELAY).prop_map(Event::Wait),
        ];
        prop::collection::vec(event, 1..200)
    }

    proptest! {
        #[test]
        fn a_connection_keeps_its_node_and_its_port(events in events()) {
            let maps = FakeMaps::default();
            let mut connections = BTreeMap::new();
            let mut now = 1_u32;

            for event in events {
                match event {
                    Event::Connect(client, to) if !connections.contains_key(&client) => {
                        let relay = connect(&maps, client, to, now);
                        prop_assert!(relay.tuple.destination.is(&node(to).endpoint.address));
                        let next_segment = route_segment(&maps, &packet(client, ACK), || now).unwrap();
                        prop_assert_eq!(next_segment.tuple, relay.tuple);
                        connections.insert(client, relay);
                    }
                    Event::Close(client, is_client, flag_index) => {
                        let Some(relay) = connections.remove(&client) else { continue };
                        let flags = ACK | CLOSE_FLAGS[flag_index];
                        let from_client = packet(client, flags);
                        let from_node = reply(&relay, flags);
                        let by_client = || route_segment(&maps, &from_client, || now).is_some();
                        let by_node = || route_reply(&maps, &from_node, || now).is_some();
                        let both: [&dyn Fn() -> bool; 2] = [&by_client, &by_node];
                        let first = usize::from(!is_client);
                        prop_assert!(both[first]() && both[1 - first]());
                        // The final ACK is still relayed.
                        prop_assert!(route_segment(&maps, &packet(client, ACK), || now).is_some());
                    }
                    Event::Wait(time) => now += time,
                    Event::Connect(..) => {}
                }

                for (client, relay) in &connections {
                    let outbound = route_segment(&maps, &packet(*client, ACK), || now).map(|relay| relay.tuple);
                    prop_assert_eq!(outbound, Some(relay.tuple));
                    let inbound = route_reply(&maps, &reply(relay, ACK), || now).map(|relay| relay.tuple);
                    prop_assert_eq!(inbound, Some(packet(*client, 0).tuple().reversed()));
                }
            }

            // Closed connections have left the established table.
            prop_assert_eq!(maps.established.borrow().len(), 2 * connections.len());
        }
    }

    /// Whether a SYN of this client is relayed to node 1.
    fn accepts_syn(maps: &FakeMaps, client: u16, now: u32) -> bool {
        open(maps, &packet(client, SYN), 1, &node(1), now).is_some()
    }

    #[test]
    fn a_node_that_does_not_reply_gets_no_clients_during_the_backoff() {
        let maps = FakeMaps::default();

        assert!(accepts_syn(&maps, 1, 10) && accepts_syn(&maps, 1, 20), "an early retransmission is relayed");
        assert!(!accepts_syn(&maps, 1, 20 + REPLY_TIMEOUT) && !accepts_syn(&maps, 2, 1000));
        assert!(accepts_syn(&maps, 3, 1000 + BACKOFF));
        connect(&maps, 4, 1, 1000 + BACKOFF);
    }

    #[test]
    fn a_connection_works_while_the_established_table_is_full_and_moves_there_later() {
        for capacity in [0, 1] {
            let maps = FakeMaps { established_max: Cell::new(Some(capacity)), ..FakeMaps::default() };
            let relay = connect(&maps, 1, 1, 1);
            for (established_max, entries) in [(Some(capacity), 0), (None, 2)] {
                maps.established_max.set(established_max);
                assert_eq!(route_segment(&maps, &packet(1, ACK), || 2).unwrap().tuple, relay.tuple);
                assert!(route_reply(&maps, &reply(&relay, ACK), || 2).is_some());
                assert_eq!(maps.established.borrow().len(), entries);
            }
        }
    }

    #[test]
    fn traffic_marks_an_established_connection_as_used() {
        let maps = FakeMaps::default();
        let relay = connect(&maps, 1, 1, 1);
        for now in [1, IDLE] {
            route_segment(&maps, &packet(1, ACK), || now).unwrap();
            route_reply(&maps, &reply(&relay, ACK), || now).unwrap();
            assert_eq!(maps.established.borrow().values().map(|relay| relay.seen).collect::<Vec<_>>(), [now; 2]);
        }
    }

    fn datagram(client: u16) -> Packet {
        Packet { port: Port::new(5432, Protocol::Udp, Family::V4), tcp: 0, ..packet(client, 0) }
    }

    fn resumes(maps: &FakeMaps, client: u16, has_node_left: bool, now: u32) -> bool {
        let tuple = datagram(client).tuple();
        resume(maps, &tuple, maps.relay(RelayTable::Transient, &tuple).unwrap(), has_node_left, now)
    }

    #[test]
    fn one_way_udp_stays_relayed_until_it_is_idle() {
        let maps = FakeMaps::default();
        open(&maps, &datagram(1), 1, &node(1), 10).unwrap();
        for now in [10 + 2 * REPLY_TIMEOUT, IDLE, 2 * IDLE - 10] {
            assert!(resumes(&maps, 1, false, now), "at {now}");
        }
        assert_eq!(maps.unreachable_since(1), 0);
        assert!(!resumes(&maps, 1, false, 3 * IDLE));
        assert!(maps.transient.borrow().is_empty());
    }

    #[test]
    fn a_udp_flow_ends_when_its_node_leaves_or_is_unreachable() {
        let maps = FakeMaps::default();
        let [_, second] = [1, 2].map(|client| *open(&maps, &datagram(client), 1, &node(1), 10).unwrap());
        assert!(!resumes(&maps, 1, true, 20));
        assert!(route_error(&maps, &reply(&second, 0), || 20).is_none());
        assert!(!resumes(&maps, 2, false, 30));
        assert!(open(&maps, &datagram(2), 1, &node(1), 30).is_none());
    }

    #[test]
    fn a_flood_occupies_ports_only_temporarily() {
        let maps = FakeMaps::default();
        let old = connect(&maps, 1, 1, 1);
        route_segment(&maps, &packet(1, ACK), || 1).unwrap();

        let served = (2..60_000).filter(|client| accepts_syn(&maps, *client, 1)).count();
        assert!((15_000..16_384).contains(&served), "{served}");
        assert!((2..100).all(|client| accepts_syn(&maps, client, 2 * PORT_REUSE_DELAY)));
        assert_eq!(route_segment(&maps, &packet(1, ACK), || 2 * PORT_REUSE_DELAY).unwrap().tuple, old.tuple);
    }
}
