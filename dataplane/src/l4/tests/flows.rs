//! How the eBPF programs assign clients to containers and nodes while the exposed ports change. A frontend is the
//! node's address and port that a client connects to. The program `enter` forwards clients' packets, `guard_and_enter`
//! also enforces the limits, and `leave` rewrites replies.

use std::net::{IpAddr, SocketAddr};

use aya::maps::{HashMap, IterableMap as _, Map, MapData};
use aya::programs::TestRunOptions;
use orca_ebpf::maglev::Index;
use orca_ebpf::{BACKENDS_MAX, Flow, Service};

use super::packet::Packet;
use super::short_path::age_flows;
use super::{
    ACK, Backend, ExposedPortConfig, Harness, LOOPBACK, Node, Protocol, SYN, addresses, exposed, harness, harness_with,
    tcp, udp,
};
use crate::l4::host_flows::HostFlows;
use crate::l4::plan::TrackedConnections;
use crate::l4::removal::remove_if;
use crate::l4::tables::Raw;

const CLIENT: &str = "198.51.100.7:1234";
const FRONTEND: &str = "192.0.2.1:443";
const NODE: [u8; 4] = [192, 0, 2, 8];

fn container(id: u8, weight: u16) -> Backend {
    Backend { id: id.into(), address: SocketAddr::from(([10, 9, 0, id], 8080)), weight, draining: false }
}

fn port(protocol: Protocol, backends: Vec<Backend>, node_weight: Option<u16>) -> ExposedPortConfig {
    let nodes = node_weight.map(|weight| Node { id: 2, address: NODE.into(), weight });
    ExposedPortConfig { backends, nodes: nodes.into_iter().collect(), ..exposed(443, protocol) }
}

/// Where the first packet of each of 400 clients goes; `None` stands for the host.
fn destinations(harness: &mut Harness, protocol: Protocol, source: &str) -> Vec<Option<IpAddr>> {
    let packet = |port: u16| Packet::new(protocol, &format!("{source}:{port}"), FRONTEND).flags(SYN);
    (20_000..20_400).map(|port| harness.forward("enter", &packet(port)).map(|[_, to]| to.ip())).collect()
}

fn udp_destinations(harness: &mut Harness) -> Vec<Option<IpAddr>> {
    destinations(harness, Protocol::Udp, "198.51.100.7")
}

fn count(destinations: &[Option<IpAddr>], address: [u8; 4]) -> usize {
    destinations.iter().filter(|to| **to == Some(IpAddr::from(address))).count()
}

/// The rewritten source of the container's reply. The reply is sent twice, to fill the cache and then to use it.
fn reply_source(harness: &mut Harness, to: &str) -> Option<String> {
    let mut source = || harness.forward("leave", &tcp("10.9.0.2:8080", to, ACK)).map(|[from, _]| from.to_string());
    let first = source();
    assert_eq!(source(), first);
    first
}

#[test]
fn a_client_port_can_be_reused_with_another_frontend() {
    let Some(mut harness) = harness_with(LOOPBACK, &[443, 444, 445].map(|port| exposed(port, Protocol::Tcp))) else {
        return;
    };
    for frontend in ["192.0.2.4:443", FRONTEND, "192.0.2.1:444", "192.0.2.1:445", FRONTEND] {
        harness.forward("enter", &tcp(CLIENT, frontend, SYN)).unwrap();
        let [source, _] = harness.forward("leave", &tcp("10.9.0.2:8080", CLIENT, SYN | ACK)).unwrap();
        assert_eq!(source.to_string(), frontend);
    }
}

#[test]
fn the_cached_reply_source_is_updated_when_frontends_or_containers_change() {
    let Some(mut harness) = harness_with(LOOPBACK, &[exposed(443, Protocol::Tcp)]) else { return };

    assert_eq!(reply_source(&mut harness, CLIENT).unwrap(), FRONTEND);
    assert_eq!(reply_source(&mut harness, "10.9.0.3:1234"), None);

    harness.apply(&[]);
    assert_eq!(reply_source(&mut harness, CLIENT), None);

    harness.apply(&[exposed(444, Protocol::Tcp)]);
    assert_eq!(reply_source(&mut harness, CLIENT).unwrap(), "192.0.2.1:444");
    harness.forward("enter", &tcp(CLIENT, "192.0.2.4:444", ACK)).unwrap();
    assert_eq!(reply_source(&mut harness, CLIENT).unwrap(), "192.0.2.4:444");
    assert_eq!(reply_source(&mut harness, "198.51.100.7:1235").unwrap(), "192.0.2.1:444");
}

#[test]
fn a_client_keeps_its_frontend_when_a_container_is_replaced_at_the_same_address() {
    let ports = [exposed(443, Protocol::Udp)];
    let Some(mut harness) = harness_with(LOOPBACK, &[]) else { return };
    for _ in 0..2 {
        harness.apply(&ports);
        harness.forward("enter", &udp(CLIENT, "192.0.2.4:443")).unwrap();
        let [source, _] = harness.forward("leave", &udp("10.9.0.2:8080", CLIENT)).unwrap();
        assert_eq!(source.to_string(), "192.0.2.4:443");
        harness.apply(&[]);
    }
}

#[test]
fn established_connections_reach_the_container_of_their_syn_on_the_fast_path() {
    let ports = [port(Protocol::Tcp, vec![container(2, 1), container(3, 1)], None)];
    let Some(mut harness) = harness_with(LOOPBACK, &ports) else { return };
    // The fast path is used only while no SYN has been passed to the host.
    for balanced_port in harness.contents.services.values() {
        harness.tables.set_passed_syn(&balanced_port.service, false).unwrap();
    }

    for client in (1000..1064).map(|port| format!("198.51.100.7:{port}")) {
        let [opened, continued] =
            [SYN, ACK].map(|flags| harness.forward("guard_and_enter", &tcp(&client, FRONTEND, flags)));
        assert!(opened.is_some() && opened == continued, "{opened:?} {continued:?}");
    }
    assert_eq!(harness.counts().iter().map(|counts| counts.packets).sum::<u64>(), 2 * 64);

    let data = tcp(CLIENT, FRONTEND, ACK);
    harness.apply(&[ExposedPortConfig { from: vec!["203.0.113.0/24".parse().unwrap()], ..ports[0].clone() }]);
    assert_eq!(harness.verdict("guard_and_enter", &data.bytes()).0, "dropped");
    harness.apply(&ports);
    assert!(harness.forward("guard_and_enter", &data).is_some());
    assert_eq!(harness.forward("guard_and_enter", &tcp(CLIENT, "192.0.2.9:443", ACK)), None);

    harness.apply(&[]);
    assert_eq!(harness.forward("guard_and_enter", &data), None);
}

#[test]
fn the_checksum_is_valid_if_the_new_address_has_the_same_sum_as_the_old() {
    // 0x0201 + 0xc000 is the sum of both addresses.
    let backend = Backend { address: "2.1.192.0:8080".parse().unwrap(), ..container(2, 1) };
    let Some(mut harness) = harness_with(LOOPBACK, &[port(Protocol::Tcp, vec![backend], None)]) else { return };
    let [source, _] = harness.forward("leave", &tcp("2.1.192.0:8080", CLIENT, ACK)).unwrap();
    assert_eq!(source.to_string(), FRONTEND);
}

fn udp_port(backends: Vec<Backend>) -> [ExposedPortConfig; 1] {
    [port(Protocol::Udp, backends, None)]
}

#[test]
fn udp_flows_survive_scaling_until_they_are_idle_or_their_container_leaves() {
    let Some(mut harness) = harness_with(LOOPBACK, &udp_port(vec![container(2, 1)])) else { return };
    assert_eq!(count(&udp_destinations(&mut harness), [10, 9, 0, 2]), 400);
    harness.apply(&udp_port(vec![container(2, 1), container(3, 1)]));
    assert_eq!(count(&udp_destinations(&mut harness), [10, 9, 0, 2]), 400);

    age_flows(&mut harness);
    let moved = count(&udp_destinations(&mut harness), [10, 9, 0, 3]);
    assert!((150..250).contains(&moved), "{moved} of 400");

    harness.apply(&udp_port(vec![Backend { draining: true, ..container(2, 1) }, container(3, 1)]));
    assert_eq!(count(&udp_destinations(&mut harness), [10, 9, 0, 3]), 400);
    harness.apply(&udp_port(vec![container(4, 1)]));
    assert_eq!(count(&udp_destinations(&mut harness), [10, 9, 0, 4]), 400);
}

#[test]
fn relayed_udp_flows_stay_with_their_node_until_it_leaves() {
    let Some(mut harness) = harness_with(LOOPBACK, &[port(Protocol::Udp, Vec::new(), Some(1))]) else { return };
    assert_eq!(count(&udp_destinations(&mut harness), NODE), 400);
    harness.apply(&[port(Protocol::Udp, vec![container(2, 1)], Some(1))]);
    assert_eq!(count(&udp_destinations(&mut harness), NODE), 400);
    let [_, to] = harness.forward("enter", &udp(CLIENT, FRONTEND)).unwrap();
    assert_eq!(to, container(2, 1).address);
    harness.apply(&[port(Protocol::Udp, vec![container(2, 1)], None)]);
    assert_eq!(count(&udp_destinations(&mut harness), [10, 9, 0, 2]), 400);
}

fn counts_by_destination(all: &[Option<IpAddr>]) -> [usize; 4] {
    let host = all.iter().filter(|to| to.is_none()).count();
    [count(all, [10, 9, 0, 2]), count(all, [10, 9, 0, 3]), count(all, NODE), host]
}

/// Whether a count is within four standard deviations of the expected one.
fn is_close((actual, expected): (usize, usize)) -> bool {
    actual.abs_diff(expected) <= expected.min(40)
}

#[test]
fn weights_span_nodes_and_relayed_clients_are_not_divided_again() {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut canary =
            ExposedPortConfig { spread: true, ..port(protocol, vec![container(2, 20), container(3, 30)], Some(30)) };
        // There is no next hop to this node.
        canary.nodes.push(Node { id: 3, address: [192, 0, 2, 99].into(), weight: 20 });
        let Some(mut harness) = harness_with(LOOPBACK, &[canary]) else { return };

        for (source, expected) in [("198.51.100.7", [80, 120, 120, 80]), ("192.0.2.8", [160, 240, 0, 0])] {
            let actual = counts_by_destination(&destinations(&mut harness, protocol, source));
            assert!(actual.into_iter().zip(expected).all(is_close), "{protocol} from {source}: {actual:?}");
        }
    }
}

fn mss_option(packet: &[u8]) -> u16 {
    u16::from_be_bytes([packet[56], packet[57]])
}

#[test]
fn the_mss_of_a_relayed_connection_is_clamped_in_both_directions() {
    let Some(mut harness) = harness_with(LOOPBACK, &[]) else { return };
    harness.node_mtu = 1450;
    harness.apply(&[port(Protocol::Tcp, Vec::new(), Some(1))]);

    let (_, syn) = harness.verdict("enter", &tcp(CLIENT, FRONTEND, SYN).mss(1460).bytes());
    let [source, node] = addresses(&syn).map(|address| address.to_string());
    let (_, reply) = harness.verdict("enter", &tcp(&node, &source, SYN | ACK).mss(1460).bytes());
    assert_eq!(addresses(&reply)[1].to_string(), CLIENT);
    assert_eq!([mss_option(&syn), mss_option(&reply)], [1410, 1410]);
}

#[test]
fn merged_packets_count_individually_toward_the_limit() {
    // The offsets of `gso_segs` and `gso_size` in `struct __sk_buff`, and a value that means about 100 packets.
    for (offset, value) in [(164, 100_u32), (176, 10)] {
        let Some(mut harness) = harness(|exposed| exposed.packets_per_second = Some(2)) else { return };
        let packet = tcp(CLIENT, FRONTEND, ACK).payload(1000).bytes();
        let mut context = [0_u8; 180];
        context[offset..offset + 4].copy_from_slice(&value.to_ne_bytes());
        let options = TestRunOptions { data_in: Some(&packet), ctx_in: Some(&context), ..TestRunOptions::new() };
        assert_eq!(harness.test_run("guard_and_enter", options).return_value, 7, "it is redirected");
        assert_eq!(harness.verdict("guard_and_enter", &packet).0, "dropped");
    }
}

fn does_socket_lookup(harness: &Harness) -> bool {
    let service = harness.tables.read().unwrap().services.into_values().next().unwrap().service;
    service.flags & Service::HOST_FLOWS != 0 || harness.tables.has_passed_syn(&service).unwrap()
}

#[test]
fn the_socket_lookup_stops_when_unused_and_resumes_after_a_syn_passes_to_the_host() {
    let Some(mut harness) = harness_with(LOOPBACK, &[exposed(443, Protocol::Tcp)]) else { return };

    let mut host_flows = HostFlows::default();
    for _ in 0..3 {
        assert!(does_socket_lookup(&harness));
        host_flows.check(&mut harness.tables, &mut harness.contents).unwrap();
    }
    harness.forward("enter", &tcp(CLIENT, FRONTEND, SYN)).unwrap();
    assert!(!does_socket_lookup(&harness));
    assert_eq!(harness.forward("enter", &tcp("10.9.0.9:1234", FRONTEND, SYN)), None);
    assert!(does_socket_lookup(&harness));
}

/// A port with moving slots, in which connections to a removed container are tracked.
fn harness_with_retired_backend() -> Option<Harness> {
    let mut harness = harness_with(LOOPBACK, &[port(Protocol::Tcp, vec![container(2, 1)], None)])?;
    harness.apply(&[port(Protocol::Tcp, vec![container(2, 0), container(3, 1)], None)]);
    assert_eq!(count(&destinations(&mut harness, Protocol::Tcp, "198.51.100.7"), [10, 9, 0, 3]), 400);
    harness.apply(&[port(Protocol::Tcp, vec![container(2, 0), container(4, 1)], None)]);
    Some(harness)
}

#[test]
fn a_tracked_entry_is_not_deleted_while_a_new_connection_can_replace_it() {
    let Some(mut harness) = harness_with_retired_backend() else { return };
    let tracked = harness.tables.tracked().unwrap();

    harness.tables.release(&mut harness.contents).unwrap();
    assert_eq!(harness.tables.tracked().unwrap().len(), tracked.len());
    assert_eq!(harness.contents.retired.len(), 1);
    assert_eq!(harness.tables.read().unwrap().retired, harness.contents.retired);

    let tracked = TrackedConnections { slots: tracked, ..TrackedConnections::default() };
    harness.apply_with(&[port(Protocol::Tcp, vec![container(4, 1)], None)], Some(&tracked));
    harness.tables.release(&mut harness.contents).unwrap();
    assert!(harness.tables.tracked().unwrap().is_empty());
    assert!(harness.contents.retired.is_empty());
}

#[test]
fn retired_backends_of_moving_slots_are_released_before_the_indices_run_out() {
    let Some(mut harness) = harness_with_retired_backend() else { return };
    let indices = Index::try_from(BACKENDS_MAX).unwrap();
    harness.contents.retired.extend(indices / 2..indices);

    harness.tables.release(&mut harness.contents).unwrap();

    assert!(harness.tables.tracked().unwrap().is_empty());
    assert!(harness.contents.retired.is_empty());
}

#[test]
fn an_entry_that_is_replaced_during_its_removal_is_restored() {
    let Some(mut harness) = harness_with_retired_backend() else { return };
    let tracked = &mut harness.tables.tracked;
    let (flow, retired) = tracked.iter().next().unwrap().unwrap();
    let map = MapData::from_id(tracked.map().info().unwrap().id()).unwrap();
    let mut writer = Some(HashMap::<_, Raw<Flow>, u32>::try_from(Map::LruHashMap(map)).unwrap());

    let is_removed = remove_if(tracked, &flow, |backend| {
        if let Some(mut writer) = writer.take() {
            writer.insert(flow, retired + 1, 0).unwrap();
        }
        *backend == retired
    });

    assert_eq!(tracked.get(&flow, 0).ok(), Some(retired + 1));
    assert!(!is_removed.unwrap());
}
