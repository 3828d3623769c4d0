//! Tests, packet by packet, connections that this node relays between a client and another node. The eBPF programs are
//! `guard` (XDP), and `enter` and `guard_and_enter` (tc).

use std::fs;
use std::process::Command;

use expect_test::expect;
use orca_ebpf::{Relay, relay};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::packet::{Packet, describe, packet_too_big};
use super::{ACK, Harness, Protocol, SYN, exposed_on_other_node, harness_with, tcp};
use crate::l4::tables::Raw;

/// The ingress device of these tests.
pub const DEVICE: u32 = 9;
pub const FIN: u8 = 1;
pub const RST: u8 = 4;

/// A node without containers, which relays port 443 to another node.
fn harness() -> Option<Harness> {
    let harness =
        harness_with(DEVICE, &[Protocol::Tcp, Protocol::Udp].map(|protocol| exposed_on_other_node(443, protocol)))?;
    enter_network();
    Some(harness)
}

/// Moves this thread to its own network namespace, in which all hosts are reached through [`DEVICE`].
pub fn enter_network() {
    // SAFETY: only this thread gets another network, and it shares no files that depend on it.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
    for file in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        fs::write(format!("/proc/sys/net/{file}"), "1").unwrap();
    }

    run_ip(&format!("link add name d0 index {DEVICE} type veth peer name d1"));
    run_ip("link set d1 up");
    run_ip("link set d0 up");
    run_ip("addr add 192.0.2.77/24 dev d0");
    run_ip("addr add 2001:db8::77/64 dev d0 nodad");
    run_ip("route add default dev d0");
    run_ip("-6 route add default dev d0");
    for neighbour in ["192.0.2.8", "192.0.2.1", "198.51.100.7", "2001:db8::8", "2001:db8::1", "2001:db8:7::7"] {
        run_ip(&format!("neigh add {neighbour} lladdr 02:00:00:00:00:01 dev d0"));
    }
}

fn run_ip(arguments: &str) {
    assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "ip {arguments}");
}

/// The source and destination of a packet, as text.
fn ends(packet: &[u8]) -> (String, String) {
    let text = describe(packet);
    let (from, to) = text.split_once(" -> ").unwrap();
    (from.to_owned(), to.to_owned())
}

/// Completes a relayed handshake, and returns a packet for each direction of the connection.
fn establish_connection(harness: &mut Harness, client: &str) -> [Packet; 2] {
    let [node, peer] = ["192.0.2.1:443", "192.0.2.8:443"];
    let [relay_source, _] = harness.forward("enter", &tcp(client, node, SYN)).unwrap();
    harness.forward("enter", &tcp(peer, &relay_source.to_string(), SYN | ACK)).unwrap();
    harness.forward("enter", &tcp(client, node, ACK)).unwrap();
    [tcp(client, node, ACK), tcp(peer, &relay_source.to_string(), ACK)]
}

#[test]
fn both_directions_of_a_connection_take_the_same_path() {
    for program in ["guard", "guard_and_enter"] {
        for (client, node, peer) in [
            ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443"),
            ("[2001:db8:7::7]:1234", "[2001:db8::1]:443", "[2001:db8::8]:443"),
        ] {
            let Some(mut harness) = harness() else { return };
            let mut send = |packet: Packet| {
                let (verdict, packet) = harness.verdict(program, &packet.bytes());
                assert!(["redirected", "sent back"].contains(&verdict), "{verdict}: {}", describe(&packet));
                ends(&packet)
            };

            let (relay_source, destination) = send(tcp(client, node, SYN));
            assert_eq!(destination, peer);
            let to_client = (node.to_owned(), client.to_owned());
            let to_peer = (relay_source.clone(), destination);

            assert_eq!(send(tcp(peer, &relay_source, SYN | ACK)), to_client);
            assert_eq!(send(tcp(client, node, ACK)), to_peer);
            for length in [1, 2, 1400] {
                assert_eq!(send(tcp(client, node, ACK).payload(length)), to_peer);
                assert_eq!(send(tcp(peer, &relay_source, ACK).payload(length)), to_client);
            }
            assert_eq!(send(tcp(client, node, FIN | ACK)), to_peer);
            assert_eq!(send(tcp(peer, &relay_source, FIN | ACK)), to_client);
            assert_eq!(send(tcp(client, node, ACK)), to_peer);

            let datagram = |from, to| Packet::new(Protocol::Udp, from, to);
            let (relay_source, destination) = send(datagram(client, node).payload(5));
            assert_eq!(destination, peer);
            assert_eq!(send(datagram(peer, &relay_source).payload(7)), to_client);
            if client.starts_with('1') {
                assert_eq!(send(datagram(client, node).without_checksum()), (relay_source, destination));
            }
        }
    }
}

#[test]
fn icmp_packet_too_big_reaches_both_ends() {
    let Some(mut harness) = harness() else { return };
    let mut text = String::new();
    for (client, node, peer, router) in [
        ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443", "203.0.113.1"),
        ("[2001:db8:7::7]:1234", "[2001:db8::1]:443", "[2001:db8::8]:443", "2001:db8:9::1"),
    ] {
        let (_, first) = harness.verdict("enter", &tcp(client, node, SYN).bytes());
        let (relay_source, _) = ends(&first);
        harness.verdict("enter", &tcp(peer, &relay_source, SYN | ACK).bytes());
        let packets = [
            ("the client", packet_too_big(router, &tcp(&relay_source, peer, ACK).payload(40))),
            ("the other node", packet_too_big(router, &tcp(node, client, ACK).payload(40))),
        ];
        // The relay's source port is arbitrary, so the snapshot has a placeholder.
        text += &harness.run_bytes("enter", packets).replace(relay_source.rsplit_once(':').unwrap().1, "PORT");
    }
    expect![[r#"
        the client: redirected: 192.0.2.1 tells 198.51.100.7 of 198.51.100.7:1234 -> 192.0.2.1:443
        the other node: redirected: 192.0.2.1 tells 192.0.2.8 of 192.0.2.8:443 -> 192.0.2.1:PORT
        the client: redirected: 2001:db8::1 tells 2001:db8:7::7 of [2001:db8:7::7]:1234 -> [2001:db8::1]:443
        the other node: redirected: 2001:db8::1 tells 2001:db8::8 of [2001:db8::8]:443 -> [2001:db8::1]:PORT
    "#]]
    .assert_eq(&text);
}

#[test]
fn eviction_removes_both_directions_of_the_longest_idle_connection() {
    let Some(mut harness) = harness() else { return };
    let connections =
        ["198.51.100.7:1234", "198.51.100.7:1235"].map(|client| establish_connection(&mut harness, client));
    let are_relayed = |harness: &mut Harness, connection: usize| {
        connections[connection].each_ref().map(|packet| harness.forward("enter", packet).is_some())
    };

    let relayed = &mut harness.tables.relayed;
    for (ends, Raw(entry)) in relayed.iter().collect::<Result<Vec<_>, _>>().unwrap() {
        relayed.insert(ends, Raw(Relay { seen: entry.seen.wrapping_sub(relay::IDLE), ..entry }), 0).unwrap();
    }

    harness.tables.evict_relayed(4).unwrap();
    assert_eq!(are_relayed(&mut harness, 0), [true; 2]);
    harness.tables.evict_relayed(3).unwrap();
    assert_eq!([0, 1].map(|connection| are_relayed(&mut harness, connection)), [[true; 2], [false; 2]]);
}

#[test]
fn eviction_keeps_a_connection_that_was_used_after_the_scan() {
    let Some(mut harness) = harness() else { return };
    establish_connection(&mut harness, "198.51.100.7:1234");
    let (Raw(tuple), Raw(current)) = harness.tables.relayed.iter().next().unwrap().unwrap();

    let scanned = Relay { seen: current.seen.wrapping_sub(relay::IDLE), ..current };
    harness.tables.evict_connection(tuple, &scanned).unwrap();
    assert_eq!(harness.tables.relayed.keys().count(), 2);

    harness.tables.evict_connection(tuple, &current).unwrap();
    assert_eq!(harness.tables.relayed.keys().count(), 0);
}

#[test]
fn a_node_that_refuses_a_connection_gets_no_new_tcp_clients() {
    let Some(mut harness) = harness() else { return };
    let client = "198.51.100.7:1234";
    let node = "192.0.2.1:443";
    let peer = "192.0.2.8:443";
    let (_, first) = harness.verdict("enter", &tcp(client, node, SYN).bytes());
    let packets = [
        ("a refusal", tcp(peer, &ends(&first).0, RST | ACK)),
        ("another client", tcp("198.51.100.8:1234", node, SYN)),
        ("by UDP", Packet::new(Protocol::Udp, client, node)),
    ];
    let text = harness.run("enter", &packets);
    assert!(text.starts_with("a refusal: passed\nanother client: passed\nby UDP: redirected"), "{text}");
}
