//! Compares the short path with the general one. Two copies of the programs receive the same seeded packets and changes. One
//! of them stays in a changing [`Generation`] and keeps looking for sockets of the host, so no packet takes the short path.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use aya::maps::{Array, HashMap, MapData};
use orca_ebpf::steady::Generation;
use orca_ebpf::{Address, Family, Flow, FlowTuple, Port, Relay, UdpFlow, gcra, hash, relay};
use orca_model::collections::SortedSet;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use super::packet::Packet;
use super::relay::{DEVICE, FIN, RST, enter_network};
use super::{
    ACK, Backend, ExposedPortConfig, Harness, LOOPBACK, Protocol, SYN, addresses, exposed, exposed_on_other_node,
    harness, harness_with, tcp, udp,
};
use crate::l4::plan::{TrackedConnections, from_ip};
use crate::l4::tables::Raw;

const CHANGES: usize = 80;
const PACKETS_PER_CHANGE: usize = 50;
/// The second port is one that replies of other nodes use too.
const PORTS: [u16; 2] = [443, 20_000];
/// For IPv4 and IPv6: three clients, another node, and a container that claims to be outside.
const SOURCES: [[&str; 5]; 2] = [
    ["198.51.100.7", "203.0.113.7", "192.0.2.200", "192.0.2.8", "10.9.0.9"],
    ["2001:db8:7::7", "2001:db8:9::7", "2001:db8::200", "2001:db8::8", "fd00::9"],
];
/// For IPv4 and IPv6: the node's main address, its second address, and another host.
const DESTINATIONS: [[&str; 3]; 2] =
    [["192.0.2.1", "192.0.2.4", "192.0.2.9"], ["2001:db8::1", "2001:db8::4", "2001:db8::9"]];
const NETWORKS: [&str; 5] = ["198.51.100.0/24", "203.0.113.7/32", "192.0.2.0/24", "2001:db8:7::/48", "2001:db8::/32"];

struct Comparison {
    /// The copy with the short path, and the one without it.
    harnesses: [Harness; 2],
    ports: Vec<ExposedPortConfig>,
    /// The state of the random numbers.
    seed: u64,
    /// The programs and their verdicts so far.
    verdicts: SortedSet<(&'static str, &'static str)>,
}

impl Comparison {
    /// A random number below `bound`.
    fn below(&mut self, bound: usize) -> usize {
        self.seed += 1;
        (hash::mix(self.seed) % bound as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// The first choice in three of four cases, so that most packets continue an ordinary flow.
    fn usually_first<T: Copy>(&mut self, choices: &[T]) -> T {
        if self.below(4) == 0 { self.pick(&choices[1..]) } else { choices[0] }
    }

    /// Changes one setting of one port, or lets the flows become idle.
    fn change(&mut self) {
        let index = self.below(self.ports.len());
        let mut port = self.ports[index].clone();
        let is_set = self.below(2) == 0;
        match self.below(10) {
            0 | 1 => port.packets_per_second = is_set.then_some(1),
            2 => port.connections_per_second = is_set.then_some(1),
            3 | 4 => port.from = (0..self.below(4)).map(|_| self.pick(&NETWORKS).parse().unwrap()).collect(),
            5 | 6 => port.backends = self.containers(port.port),
            7 => port.nodes = if is_set { exposed_on_other_node(port.port, port.protocol).nodes } else { Vec::new() },
            8 => port.spread = is_set,
            _ => self.harnesses.iter_mut().for_each(age_flows),
        }
        self.ports[index] = port;

        let count = self.ports.len() - usize::from(self.below(10) == 0);
        let is_settled = self.below(4) != 0;
        self.apply(count, is_settled);
    }

    /// Up to two containers for each IP version. Some are behind both ports.
    fn containers(&mut self, port: u16) -> Vec<Backend> {
        let mut backends = Vec::new();
        for id in 2..4_u8 {
            let Some(draining) = self.pick(&[None, None, Some(true), Some(false), Some(false)]) else { continue };
            let port = self.usually_first(&[port, 8080]);
            for address in [format!("10.9.0.{id}:{port}"), format!("[fd00::{id}]:{port}")] {
                backends.push(Backend { id: id.into(), address: address.parse().unwrap(), weight: 1, draining });
            }
        }
        backends
    }

    /// Applies the first `count` ports. `is_settled` also does what the loader does a few seconds later.
    fn apply(&mut self, count: usize, is_settled: bool) {
        for harness in &mut self.harnesses {
            harness.apply_with(&self.ports[..count], is_settled.then(TrackedConnections::default).as_ref());
        }

        let [short, general] = &mut self.harnesses;
        if is_settled {
            stop_socket_lookups(short);
        }
        general.tables.update_generation(Generation::changing).unwrap();
    }

    /// Sends a client's packet, and usually a reply from its recipient.
    fn exchange(&mut self, program: &'static str, client_ports: &[u16]) {
        let family = self.below(2);
        let protocol = self.pick(&[Protocol::Tcp, Protocol::Udp]);
        let source = if self.below(2) == 0 { SOURCES[family][0] } else { self.pick(&SOURCES[family]) };
        let source = SocketAddr::new(source.parse().unwrap(), self.usually_first(client_ports));
        let destination = self.usually_first(&DESTINATIONS[family]);
        // A client on the second address disables a container's entry in the cache of senders, so only one port has them.
        let port = if destination == DESTINATIONS[family][1] { PORTS[1] } else { self.pick(&PORTS) };
        let destination = SocketAddr::new(destination.parse().unwrap(), port);

        let flags = self.pick(&[SYN, SYN, ACK, ACK, ACK, ACK, FIN | ACK, RST, SYN | ACK, SYN | FIN, 0]);
        let request = self.packet(protocol, source, destination).flags(flags);
        let request = request.hop_limit(self.pick(&[64, 64, 64, 64, 2, 1]));

        // The limits then admit exactly one packet or none, whatever the time is.
        let cells = limit_cells(&self.harnesses[0], protocol, source.ip(), port);
        for pair in cells.chunks(2) {
            let until = self.usually_first(&[0, u64::MAX / 2]);
            for harness in &mut self.harnesses {
                pair.iter().for_each(|cell| cell_map(harness).set(*cell, until, 0).unwrap());
            }
        }

        let forwarded = self.send(program, &request);
        let [short, general] = self
            .harnesses
            .each_mut()
            .map(|harness| cells.iter().map(|cell| cell_map(harness).get(cell, 0).unwrap() != 0).collect::<Vec<_>>());
        assert_eq!(short, general, "the limits that {program} charged for {request:?}");

        let Some([source, recipient]) = forwarded else { return };
        let is_relayed = recipient.ip() == SOURCES[family][3].parse::<IpAddr>().unwrap();
        // The result of a relayed SYN without a reply would depend on the time.
        let opens_connection = protocol == Protocol::Tcp && flags & (SYN | ACK) == SYN;
        let flags = if opens_connection { SYN | ACK } else { self.usually_first(&[ACK, FIN | ACK, RST, SYN]) };
        if opens_connection || self.below(4) != 0 {
            let reply = self.packet(protocol, recipient, source).flags(flags);
            self.send(if is_relayed { program } else { "leave" }, &reply);
        }
    }

    fn packet(&mut self, protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Packet {
        let packet = Packet::new(protocol, &from.to_string(), &to.to_string());
        let packet = packet.payload(self.usually_first(&[7, 0, 100, 1480]));
        if protocol == Protocol::Udp && self.below(8) == 0 { packet.without_checksum() } else { packet }
    }

    /// Requires the same result from both copies. Returns the addresses of a forwarded packet, whose checksums are valid.
    fn send(&mut self, program: &'static str, packet: &Packet) -> Option<[SocketAddr; 2]> {
        let bytes = packet.bytes();
        let [short, general] = self.harnesses.each_mut().map(|harness| harness.verdict(program, &bytes));
        assert_eq!(short, general, "{program} at {}: {packet:?} with {:#?}", self.seed, self.ports);

        let (verdict, received) = short;
        self.verdicts.insert((program, verdict));
        (received != bytes).then(|| addresses(&received))
    }
}

/// Makes all UDP flows and transient relays idle.
pub fn age_flows(harness: &mut Harness) {
    let flows = harness.programs.map_mut("UDP_FLOWS").unwrap();
    let mut flows: HashMap<_, Raw<Flow>, Raw<UdpFlow>> = flows.try_into().unwrap();
    for (flow, Raw(entry)) in flows.iter().collect::<Result<Vec<_>, _>>().unwrap() {
        flows.insert(flow, Raw(UdpFlow { seen: entry.seen.wrapping_sub(2 * relay::IDLE), ..entry }), 0).unwrap();
    }

    let relays = harness.programs.map_mut("FLEETING").unwrap();
    let mut relays: HashMap<_, Raw<FlowTuple>, Raw<Relay>> = relays.try_into().unwrap();
    for (tuple, Raw(entry)) in relays.iter().collect::<Result<Vec<_>, _>>().unwrap() {
        relays.insert(tuple, Raw(Relay { seen: entry.seen.wrapping_sub(2 * relay::IDLE), ..entry }), 0).unwrap();
    }

    // The cached flows would have expired in that time.
    harness.tables.update_generation(|generation| generation.changing().stable()).unwrap();
}

/// Established connections take the short path only while no SYN has been passed to the host.
fn stop_socket_lookups(harness: &mut Harness) {
    for balanced_port in harness.contents.services.values() {
        harness.tables.set_passed_syn(&balanced_port.service, false).unwrap();
    }
}

/// The two cells of a source's packet limit, then those of its connection limit. Empty if the port is not exposed.
fn limit_cells(harness: &Harness, protocol: Protocol, source: IpAddr, port: u16) -> Vec<u32> {
    let Address([a, b, c, d]) = from_ip(source);
    let (family, source) = if source.is_ipv4() { (Family::V4, [a, b, c, d]) } else { (Family::V6, [a, b, 0, 0]) };
    let Some(port) = harness.contents.services.get(&Port::new(port, protocol, family)) else { return Vec::new() };

    let hashes = [0, 1].map(|limit| hash::address(&Address(source), 2 * u64::from(port.service.index) + limit));
    hashes.into_iter().flat_map(gcra::indices).collect()
}

fn cell_map(harness: &mut Harness) -> Array<&mut MapData, u64> {
    harness.programs.map_mut("CELLS").unwrap().try_into().unwrap()
}

/// Each processor has its own caches.
fn stay_on_this_processor() {
    let mut processors = CpuSet::new();
    processors.set(sched_getcpu());
    sched_setaffinity(None, &processors).unwrap();
}

#[test]
fn both_paths_agree_while_limits_allow_lists_and_containers_change() {
    let [Some(short), Some(general)] = [(); 2].map(|()| harness_with(LOOPBACK, &[])) else { return };
    enter_network();
    stay_on_this_processor();

    let ports = PORTS.map(|port| [Protocol::Tcp, Protocol::Udp].map(|protocol| exposed(port, protocol))).concat();
    let mut comparison = Comparison { harnesses: [short, general], ports, seed: 0, verdicts: SortedSet::new() };

    // Test packets for tc arrive on the loopback device, and XDP needs a device with routes.
    for (programs, device, client_ports) in [
        (&["guard_and_enter", "enter"][..], LOOPBACK, [1234, 1235, 17_000, 443, 0]),
        (&["guard"][..], DEVICE, [1236, 1237, 17_001, 20_000, 0]),
    ] {
        comparison.harnesses.iter_mut().for_each(|harness| harness.device = device);
        for _ in 0..CHANGES {
            comparison.change();
            for _ in 0..PACKETS_PER_CHANGE {
                let program = comparison.pick(programs);
                comparison.exchange(program, &client_ports);
            }

            let [short, general] = comparison.harnesses.each_ref().map(Harness::counts);
            assert_eq!(short, general, "the counters at {}", comparison.seed);
        }
    }

    // Three verdicts for the two programs that enforce limits, and two for the others.
    assert_eq!(comparison.verdicts.len(), 10, "{:?}", comparison.verdicts);
}

#[test]
fn both_protocols_and_ip_versions_take_the_short_path_on_ports_with_limits() {
    let Some(mut harness) = harness(|exposed| {
        exposed.from = NETWORKS.map(|network| network.parse().unwrap()).into();
        exposed.packets_per_second = Some(1_000_000);
        exposed.connections_per_second = Some(1_000_000);
    }) else {
        return;
    };
    stay_on_this_processor();
    stop_socket_lookups(&mut harness);

    let ends = [("198.51.100.7:1234", "192.0.2.1:443"), ("[2001:db8:7::7]:1234", "[2001:db8::1]:443")];
    let segments = ends.iter().flat_map(|(from, to)| [SYN, ACK, FIN | ACK, RST].map(|flags| tcp(from, to, flags)));
    let datagrams = ends.map(|(from, to)| (udp(from, to), true));

    for (packet, can_expire) in segments.map(|segment| (segment, false)).chain(datagrams) {
        let start = Instant::now();
        let forwarded = harness.forward("guard_and_enter", &packet).unwrap();

        // Without its entry, only the short path can find the port.
        let services: Vec<_> = harness.tables.services.iter().map(Result::unwrap).collect();
        services.iter().for_each(|(port, _)| harness.tables.services.remove(port).unwrap());
        let repeated = harness.forward("guard_and_enter", &packet);
        services.iter().for_each(|(port, service)| harness.tables.services.insert(port, service, 0).unwrap());

        // After a second, a UDP flow needs the general path again.
        assert!(repeated == Some(forwarded) || can_expire && start.elapsed().as_secs() > 0, "{packet:?}");
    }
}
