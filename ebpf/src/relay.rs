//! Connections of clients that another node serves, because this one has no container for them. Their packets leave with
//! this node's address and a port of [`PORTS`] as their source; answers come back to that port and take the same way to the
//! client. So it works in every network, and the other node needs to know nothing.
//!
//! Each connection is remembered for both directions, and stays with its node whatever the tables say later. There are two
//! lists, which forget the least recently used first. An established TCP connection is in the *lasting* one. UDP, TCP whose
//! client has not yet shown that it hears the answer, and TCP that has ended are in the *fleeting* one, so that a flood of
//! invented clients pushes out nothing that lasts. The loader evicts from the lasting list; while that is full, established
//! connections stay in the fleeting one.
//!
//! Not every node can be reached in this way: a firewall may be between them, or the port may be closed there. So a node
//! that does not answer gets nothing new for a while ([`SILENCE`]), and the host, which has other ways, takes its clients.
//! Many UDP services never reply, so for UDP only an ICMP error shows that a node cannot be reached.
//!
//! Time is in units of 2^20 nanoseconds, about a millisecond.

use core::ops::Range;

use crate::maglev::Index;
use crate::packet::Packet;
use crate::{Backend, Ends, Relay, hash};

/// Where connections with other nodes begin. None of the host's own begin there, as long as its settings are the usual.
pub const PORTS: Range<u16> = 16_384..32_768;
/// Ports that are tried for a connection, before the host must take it.
const TRIES: u32 = 8;
/// How long a first packet waits for an answer. TCP sends it again after a second.
const PATIENCE: u32 = 500;
/// For which a node that did not answer gets nothing.
const SILENCE: u32 = 60_000;
/// For which the port of a connection that has ended is not used again: the other end remembers it for a minute.
const REST: u32 = 61_000;
/// Between two notes that a flow is alive.
pub const PULSE: u32 = 1_000;
/// A UDP flow that is idle for this long is balanced again.
pub const IDLE: u32 = 60_000;
/// Another processor may record a time that is later than this one's by up to this much.
const SKEW: u32 = 1_000;

/// Flags of a connection that has ended.
const ENDED: u32 = Relay::ANSWERED | Relay::FINISHED;

/// What is remembered of such connections.
pub trait Relays {
    fn relay(&self, list: List, ends: &Ends) -> Option<&Relay>;
    /// False if there is no room, or if `is_new` and it is known already.
    fn set_relay(&self, list: List, ends: &Ends, relay: &Relay, is_new: bool) -> bool;
    /// Writes [`Relay::seen`] and [`Relay::flags`] of one that is known.
    fn note(&self, list: List, ends: &Ends, seen: u32, flags: u32);
    fn remove_relay(&self, list: List, ends: &Ends);
    /// Since when a node has not answered; 0 if it does.
    fn silent_since(&self, backend: Index) -> u32;
    fn set_silent(&self, backend: Index, since: u32);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    Lasting,
    Fleeting,
}

/// From nanoseconds.
#[inline(always)]
pub const fn time(nanoseconds: u64) -> u32 {
    (nanoseconds >> 20) as u32
}

/// Whether more than `limit` has passed since `seen`.
#[inline(always)]
pub const fn is_older(seen: u32, limit: u32, now: u32) -> bool {
    now.wrapping_sub(seen).wrapping_add(SKEW) > limit + SKEW
}

/// Whether a node with this [`Relays::silent_since`] receives no new clients.
#[inline(always)]
pub const fn is_silent(since: u32, now: u32) -> bool {
    // The last bit of a recorded time is always set, so that it is never zero.
    since != 0 && (now | 1).wrapping_sub(since) < SILENCE
}

/// Whether a port, in network order, is one of [`PORTS`].
#[inline(always)]
pub const fn is_ours(port: u16) -> bool {
    let port = u16::from_be(port);
    port >= PORTS.start && port < PORTS.end
}

/// The way to the client, if this packet is another node's answer.
#[inline(always)]
pub fn answer<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let ends = packet.ends();
    if let Some(relay) = relays.relay(List::Lasting, &ends) {
        return proceed(relays, &ends, relay, packet, now());
    }
    let relay = relays.relay(List::Fleeting, &ends)?;
    if relay.flags & Relay::ANSWERED == 0 {
        if packet.is_reset() {
            // The client is not told: it asks again, and the host finds another way.
            relays.set_silent(relay.backend as Index, now());
            return None;
        }
        note(relays, &ends, relay, now(), Relay::ANSWERED);
    } else if !packet.is_tcp() && now().wrapping_sub(relay.seen) > PULSE {
        note(relays, &ends, relay, now(), Relay::ANSWERED);
    }
    Some(relay)
}

/// The way of a client's packet within a TCP connection, if another node has that.
#[inline(always)]
pub fn within<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let ends = packet.ends();
    if let Some(relay) = relays.relay(List::Lasting, &ends) {
        return proceed(relays, &ends, relay, packet, now());
    }
    let relay = relays.relay(List::Fleeting, &ends)?;
    if relay.flags != Relay::ANSWERED || packet.closes() {
        return Some(relay);
    }
    shift(relays, [List::Fleeting, List::Lasting], &ends, relay, now(), Relay::ANSWERED)
}

/// The way of what a router says about a packet of such a connection. `packet` is the answer that it would have had.
#[inline(always)]
pub fn error<'a, R: Relays>(relays: &'a R, packet: &Packet, now: impl Fn() -> u32) -> Option<&'a Relay> {
    let ends = packet.ends();
    if let Some(relay) = relays.relay(List::Lasting, &ends) {
        return Some(relay);
    }
    let relay = relays.relay(List::Fleeting, &ends)?;
    if relay.flags & Relay::ANSWERED == 0 {
        // The other node cannot be reached. That is the host's concern, not the client's.
        relays.set_silent(relay.backend as Index, now());
        return None;
    }
    Some(relay)
}

/// Continues the UDP flow of a client's datagram, given its entry. Returns false and removes the flow if it was idle, if
/// its node has left, or if its node never replied and is known to be unreachable.
#[inline(always)]
pub fn resume(relays: &impl Relays, ends: &Ends, relay: &Relay, has_node_left: bool, now: u32) -> bool {
    let is_refused = relay.flags & Relay::ANSWERED == 0 && is_silent(relays.silent_since(relay.backend as Index), now);
    if has_node_left || is_refused || is_older(relay.seen, IDLE, now) {
        relays.remove_relay(List::Fleeting, &relay.ends.reversed());
        relays.remove_relay(List::Fleeting, ends);
        return false;
    }
    // Without this, the port of a flow that gets no replies would be given to another client.
    if is_older(relay.seen, PULSE, now) {
        note(relays, ends, relay, now, relay.flags);
    }
    true
}

/// Relays the first packet of a TCP connection or a UDP flow to a node. `None` leaves it to the host.
#[inline(always)]
pub fn begin<'a, R: Relays>(
    relays: &'a R,
    packet: &Packet,
    index: Index,
    node: &Backend,
    now: u32,
) -> Option<&'a Relay> {
    let ends = packet.ends();
    if packet.is_tcp()
        && let Some(relay) = relays.relay(List::Lasting, &ends)
    {
        // The client uses its port again, and does not say so to the connection before.
        shift(relays, [List::Lasting, List::Fleeting], &ends, relay, now, ENDED);
    }
    if let Some(relay) = relays.relay(List::Fleeting, &ends)
        && relay.ends.destination.is(&node.endpoint.address)
    {
        let is_unanswered = relay.flags & Relay::ANSWERED == 0;
        let age = now.wrapping_sub(relay.seen);
        if relay.flags & Relay::FINISHED != 0 || is_unanswered && age >= REST {
            note(relays, &ends, relay, now, 0);
        } else if packet.is_tcp() && is_unanswered && age > PATIENCE {
            relays.set_silent(index, now);
            relays.remove_relay(List::Fleeting, &relay.ends.reversed());
            relays.remove_relay(List::Fleeting, &ends);
            return None;
        }
        return Some(relay);
    }
    if is_silent(relays.silent_since(index), now) {
        return None;
    }
    if connect(relays, packet, index, node, now) { relays.relay(List::Fleeting, &ends) } else { None }
}

/// Finds a port for a new connection, and remembers it.
#[inline(always)]
fn connect(relays: &impl Relays, packet: &Packet, index: Index, node: &Backend, now: u32) -> bool {
    let ends = packet.ends();
    let hash = hash::address(&ends.source, u64::from(ends.source_port) | u64::from(ends.port.port) << 16) as u32;
    // As answers have them.
    let mut back = Ends {
        source: node.endpoint.address.load(),
        destination: node.front.address.load(),
        source_port: u32::from(packet.port.port),
        port: packet.port,
    };
    let mut relay =
        Relay { ends: ends.reversed(), device: packet.device, backend: u32::from(index), seen: now, flags: 0 };
    for attempt in 0..TRIES {
        // In odd steps, so that each is another port.
        let place = hash.wrapping_add(attempt.wrapping_mul(hash >> 16 | 1)) as u16 % (PORTS.end - PORTS.start);
        back.port.port = (PORTS.start + place).to_be();
        if relays.relay(List::Lasting, &back).is_some() {
            continue;
        }
        if let Some(old) = relays.relay(List::Fleeting, &back) {
            if now.wrapping_sub(old.seen) < REST {
                continue;
            }
            relays.remove_relay(List::Fleeting, &old.ends.reversed());
            relays.remove_relay(List::Fleeting, &back);
        }
        // Another processor may have taken it at this moment.
        if relays.set_relay(List::Fleeting, &back, &relay, true) {
            relay.ends = back.reversed();
            relay.device = node.device;
            return relays.set_relay(List::Fleeting, &ends, &relay, false);
        }
    }
    false
}

/// Writes what is known of a fleeting connection, for both directions.
#[inline(always)]
fn note(relays: &impl Relays, ends: &Ends, relay: &Relay, now: u32, flags: u32) {
    relays.note(List::Fleeting, &relay.ends.reversed(), now, flags);
    relays.note(List::Fleeting, ends, now, flags);
}

/// Moves both directions of a connection from one list to the other. If that has no room, the connection stays where it is.
#[inline(always)]
fn shift<'a, R: Relays>(
    relays: &'a R,
    [from, to]: [List; 2],
    ends: &Ends,
    relay: &'a Relay,
    now: u32,
    flags: u32,
) -> Option<&'a Relay> {
    let other = relay.ends.reversed();
    let has_room = match relays.relay(from, &other) {
        Some(back) => relays.set_relay(to, &other, back, false),
        None => true,
    };
    if !has_room || !relays.set_relay(to, ends, relay, false) {
        relays.remove_relay(to, &other);
        relays.note(from, &other, now, flags);
        relays.note(from, ends, now, flags);
        return Some(relay);
    }
    relays.note(to, &other, now, flags);
    relays.note(to, ends, now, flags);
    relays.remove_relay(from, &other);
    relays.remove_relay(from, ends);
    relays.relay(to, ends)
}

/// Continues a lasting connection, and records that it is in use.
#[inline(always)]
fn proceed<'a, R: Relays>(
    relays: &'a R,
    ends: &Ends,
    relay: &'a Relay,
    packet: &Packet,
    now: u32,
) -> Option<&'a Relay> {
    if packet.closes() {
        return close(relays, ends, relay, packet, now);
    }
    if is_older(relay.seen, PULSE, now) {
        relays.note(List::Lasting, ends, now, relay.flags);
    }
    Some(relay)
}

/// One side ends the connection. When both have, or one has at once, it need not last; what still comes finds its way.
#[inline(always)]
fn close<'a, R: Relays>(relays: &'a R, ends: &Ends, relay: &'a Relay, packet: &Packet, now: u32) -> Option<&'a Relay> {
    let other = relays.relay(List::Lasting, &relay.ends.reversed());
    if packet.is_reset() || other.is_some_and(|other| other.flags & Relay::FINISHED != 0) {
        return shift(relays, [List::Lasting, List::Fleeting], ends, relay, now, ENDED);
    }
    relays.note(List::Lasting, ends, now, ENDED);
    Some(relay)
}

/// Forgets a connection, in both directions.
#[inline(always)]
pub fn forget(relays: &impl Relays, ends: &Ends) {
    for list in [List::Lasting, List::Fleeting] {
        if let Some(other) = relays.relay(list, ends).map(|relay| relay.ends.reversed()) {
            relays.remove_relay(list, &other);
            relays.remove_relay(list, ends);
        }
    }
}

/// Whether a packet was passed on by another node, as far as its port can tell.
#[inline(always)]
pub fn may_be_passed_on(packet: &Packet) -> bool {
    is_ours(packet.source_port)
}

const _: () = assert!((PORTS.end - PORTS.start).is_power_of_two());

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{IDLE, List, PATIENCE, REST, Relays, SILENCE, answer, begin, error, resume, within};
    use crate::maglev::Index;
    use crate::packet::Packet;
    use crate::{Address, Backend, Endpoint, Ends, Family, Front, Port, Protocol, Relay};

    #[derive(Default)]
    struct Lists {
        lasting: RefCell<BTreeMap<Ends, &'static Relay>>,
        fleeting: RefCell<BTreeMap<Ends, &'static Relay>>,
        silent: RefCell<BTreeMap<Index, u32>>,
        lasting_max: Cell<Option<usize>>,
    }

    impl Lists {
        fn list(&self, list: List) -> &RefCell<BTreeMap<Ends, &'static Relay>> {
            match list {
                List::Lasting => &self.lasting,
                List::Fleeting => &self.fleeting,
            }
        }
    }

    impl Relays for Lists {
        fn relay(&self, list: List, ends: &Ends) -> Option<&Relay> {
            self.list(list).borrow().get(ends).copied()
        }
        fn set_relay(&self, list: List, ends: &Ends, relay: &Relay, is_new: bool) -> bool {
            let is_full = list == List::Lasting && self.lasting_max.get() == Some(self.lasting.borrow().len());
            let mut list = self.list(list).borrow_mut();
            if is_full || is_new && list.contains_key(ends) {
                return false;
            }
            // As in the kernel, one that was replaced can be read until its reader is done.
            list.insert(*ends, Box::leak(Box::new(*relay)));
            true
        }
        fn note(&self, list: List, ends: &Ends, seen: u32, flags: u32) {
            if let Some(relay) = self.list(list).borrow_mut().get_mut(ends) {
                *relay = Box::leak(Box::new(Relay { seen, flags, ..**relay }));
            }
        }
        fn remove_relay(&self, list: List, ends: &Ends) {
            self.list(list).borrow_mut().remove(ends);
        }
        fn silent_since(&self, backend: Index) -> u32 {
            self.silent.borrow().get(&backend).copied().unwrap_or(0)
        }
        fn set_silent(&self, backend: Index, since: u32) {
            self.silent.borrow_mut().insert(backend, since | 1);
        }
    }

    const SYN: u16 = 2;
    const ACK: u16 = 16;
    const CLOSE: [u16; 2] = [1, 4];

    fn node(index: Index) -> Backend {
        let port = Port::new(5432, Protocol::Tcp, Family::V4);
        Backend {
            endpoint: Endpoint { address: Address::v4(u32::from(index)), port },
            front: Front { address: Address::v4(99), ..Front::default() },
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

    /// The answer to a packet that was sent on.
    fn reply(relay: &Relay, tcp: u16) -> Packet {
        Packet { tcp: 5 << 12 | tcp, device: 3, ..packet(0, 0).with(&relay.ends.reversed()) }
    }

    /// The client connects, and the node answers.
    fn connect(lists: &Lists, client: u16, to: Index, now: u32) -> Relay {
        let relay = *begin(lists, &packet(client, SYN), to, &node(to), now).unwrap();
        let back = answer(lists, &reply(&relay, SYN | ACK), || now).unwrap();
        assert_eq!(back.ends, packet(client, 0).ends().reversed());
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
            (1..40_u16, any::<bool>(), 0..2_usize).prop_map(|(client, by, how)| Event::Close(client, by, how)),
            (0..2 * REST).prop_map(Event::Wait),
        ];
        prop::collection::vec(event, 1..200)
    }

    proptest! {
        #[test]
        fn a_connection_keeps_its_node_and_its_port(events in events()) {
            let (lists, mut open, mut now) = (Lists::default(), BTreeMap::new(), 1_u32);
            for event in events {
                match event {
                    Event::Connect(client, to) if !open.contains_key(&client) => {
                        let relay = connect(&lists, client, to, now);
                        prop_assert!(relay.ends.destination.is(&node(to).endpoint.address));
                        let again = within(&lists, &packet(client, ACK), || now).unwrap();
                        prop_assert_eq!(again.ends, relay.ends);
                        open.insert(client, relay);
                    }
                    Event::Close(client, is_client, how) => {
                        let Some(relay) = open.remove(&client) else { continue };
                        let flags = ACK | CLOSE[how];
                        let (one, other) = (packet(client, flags), reply(&relay, flags));
                        let by_client = || within(&lists, &one, || now).is_some();
                        let by_node = || answer(&lists, &other, || now).is_some();
                        let both: [&dyn Fn() -> bool; 2] = [&by_client, &by_node];
                        let first = usize::from(!is_client);
                        prop_assert!(both[first]() && both[1 - first]());
                        // The last word is heard too.
                        prop_assert!(within(&lists, &packet(client, ACK), || now).is_some());
                    }
                    Event::Wait(time) => now += time,
                    Event::Connect(..) => {}
                }
                for (client, relay) in &open {
                    let there = within(&lists, &packet(*client, ACK), || now).map(|relay| relay.ends);
                    prop_assert_eq!(there, Some(relay.ends));
                    let back = answer(&lists, &reply(relay, ACK), || now).map(|relay| relay.ends);
                    prop_assert_eq!(back, Some(packet(*client, 0).ends().reversed()));
                }
            }
            // What has ended need not last.
            prop_assert_eq!(lists.lasting.borrow().len(), 2 * open.len());
        }
    }

    #[test]
    fn a_node_that_does_not_answer_is_left_alone_for_a_while() {
        let lists = Lists::default();
        let ask = |client, now| begin(&lists, &packet(client, SYN), 1, &node(1), now).is_some();
        assert!(ask(1, 10) && ask(1, 20), "an impatient client");
        assert!(!ask(1, 20 + PATIENCE) && !ask(2, 1000));
        assert!(ask(3, 1000 + SILENCE));
        connect(&lists, 4, 1, 1000 + SILENCE);
    }

    #[test]
    fn a_connection_works_while_the_lasting_list_is_full_and_moves_there_later() {
        for room in [0, 1] {
            let lists = Lists { lasting_max: Cell::new(Some(room)), ..Lists::default() };
            let relay = connect(&lists, 1, 1, 1);
            for (lasting_max, entries) in [(Some(room), 0), (None, 2)] {
                lists.lasting_max.set(lasting_max);
                assert_eq!(within(&lists, &packet(1, ACK), || 2).unwrap().ends, relay.ends);
                assert!(answer(&lists, &reply(&relay, ACK), || 2).is_some());
                assert_eq!(lists.lasting.borrow().len(), entries);
            }
        }
    }

    #[test]
    fn traffic_marks_an_established_connection_as_used() {
        let lists = Lists::default();
        let relay = connect(&lists, 1, 1, 1);
        for now in [1, IDLE] {
            within(&lists, &packet(1, ACK), || now).unwrap();
            answer(&lists, &reply(&relay, ACK), || now).unwrap();
            assert_eq!(lists.lasting.borrow().values().map(|relay| relay.seen).collect::<Vec<_>>(), [now; 2]);
        }
    }

    fn datagram(client: u16) -> Packet {
        Packet { port: Port::new(5432, Protocol::Udp, Family::V4), tcp: 0, ..packet(client, 0) }
    }

    fn resumes(lists: &Lists, client: u16, has_node_left: bool, now: u32) -> bool {
        let ends = datagram(client).ends();
        resume(lists, &ends, lists.relay(List::Fleeting, &ends).unwrap(), has_node_left, now)
    }

    #[test]
    fn one_way_udp_stays_relayed_until_it_is_idle() {
        let lists = Lists::default();
        begin(&lists, &datagram(1), 1, &node(1), 10).unwrap();
        for now in [10 + 2 * PATIENCE, IDLE, 2 * IDLE - 10] {
            assert!(resumes(&lists, 1, false, now), "at {now}");
        }
        assert_eq!(lists.silent_since(1), 0);
        assert!(!resumes(&lists, 1, false, 3 * IDLE));
        assert!(lists.fleeting.borrow().is_empty());
    }

    #[test]
    fn a_udp_flow_ends_when_its_node_leaves_or_is_unreachable() {
        let lists = Lists::default();
        let [_, second] = [1, 2].map(|client| *begin(&lists, &datagram(client), 1, &node(1), 10).unwrap());
        assert!(!resumes(&lists, 1, true, 20));
        assert!(error(&lists, &reply(&second, 0), || 20).is_none());
        assert!(!resumes(&lists, 2, false, 30));
        assert!(begin(&lists, &datagram(2), 1, &node(1), 30).is_none());
    }

    #[test]
    fn a_flood_takes_ports_only_for_a_while() {
        let lists = Lists::default();
        let old = connect(&lists, 1, 1, 1);
        within(&lists, &packet(1, ACK), || 1).unwrap();
        let ask = |client, now| begin(&lists, &packet(client, SYN), 1, &node(1), now).is_some();
        let served = (2..60_000).filter(|client| ask(*client, 1)).count();
        assert!((15_000..16_384).contains(&served), "{served}");
        assert!((2..100).all(|client| ask(client, 2 * REST)));
        assert_eq!(within(&lists, &packet(1, ACK), || 2 * REST).unwrap().ends, old.ends);
    }
}
