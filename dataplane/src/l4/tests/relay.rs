//! Connections between a client and another node, packet by packet.

use std::fs;
use std::process::Command;

use expect_test::expect;
use orca_ebpf::{Relay, relay};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::packet::{Packet, read, too_long};
use super::{ACK, Bench, Protocol, SYN, bench_with, exposed_elsewhere, tcp};
use crate::l4::tables::Raw;

/// The ingress device of these tests.
const DEVICE: u32 = 9;
const FIN: u8 = 1;
const RST: u8 = 4;

/// A node that has only a route to another node.
fn bench() -> Option<Bench> {
    let bench = bench_with(DEVICE, &[Protocol::Tcp, Protocol::Udp].map(|protocol| exposed_elsewhere(443, protocol)))?;
    enter_network();
    Some(bench)
}

/// Moves this thread to its own network namespace, in which all hosts are reached through [`DEVICE`].
pub fn enter_network() {
    // SAFETY: only this thread gets another network, and it shares no files that depend on it.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
    for file in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        fs::write(format!("/proc/sys/net/{file}"), "1").unwrap();
    }
    let ip = |arguments: &str| {
        assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "ip {arguments}");
    };
    ip(&format!("link add name d0 index {DEVICE} type veth peer name d1"));
    ip("link set d1 up");
    ip("link set d0 up");
    ip("addr add 192.0.2.77/24 dev d0");
    ip("addr add 2001:db8::77/64 dev d0 nodad");
    ip("route add default dev d0");
    ip("-6 route add default dev d0");
    for neighbour in ["192.0.2.8", "192.0.2.1", "198.51.100.7", "2001:db8::8", "2001:db8::1", "2001:db8:7::7"] {
        ip(&format!("neigh add {neighbour} lladdr 02:00:00:00:00:01 dev d0"));
    }
}

/// The source and destination of a packet, as text.
fn ends(packet: &[u8]) -> (String, String) {
    let text = read(packet);
    let (from, to) = text.split_once(" -> ").unwrap();
    (from.to_owned(), to.to_owned())
}

#[test]
fn both_directions_of_a_connection_take_the_same_way() {
    for program in ["guard", "guard_and_enter"] {
        for (client, node, other) in [
            ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443"),
            ("[2001:db8:7::7]:1234", "[2001:db8::1]:443", "[2001:db8::8]:443"),
        ] {
            let Some(mut bench) = bench() else { return };
            let mut send = |packet: Packet| {
                let (verdict, packet) = bench.verdict(program, &packet.bytes());
                assert!(["redirected", "sent back"].contains(&verdict), "{verdict}: {}", read(&packet));
                ends(&packet)
            };
            let (here, there) = send(tcp(client, node, SYN));
            assert_eq!(there, other);
            let answered = (node.to_owned(), client.to_owned());
            let passed_on = (here.clone(), there);
            assert_eq!(send(tcp(other, &here, SYN | ACK)), answered);
            assert_eq!(send(tcp(client, node, ACK)), passed_on);
            for length in [1, 2, 1400] {
                assert_eq!(send(tcp(client, node, ACK).payload(length)), passed_on);
                assert_eq!(send(tcp(other, &here, ACK).payload(length)), answered);
            }
            assert_eq!(send(tcp(client, node, FIN | ACK)), passed_on);
            assert_eq!(send(tcp(other, &here, FIN | ACK)), answered);
            assert_eq!(send(tcp(client, node, ACK)), passed_on);

            let datagram = |from, to| Packet::new(Protocol::Udp, from, to);
            let (here, there) = send(datagram(client, node).payload(5));
            assert_eq!(there, other);
            assert_eq!(send(datagram(other, &here).payload(7)), answered);
            if client.starts_with('1') {
                assert_eq!(send(datagram(client, node).without_checksum()), (here, there));
            }
        }
    }
}

#[test]
fn both_ends_hear_that_their_packets_are_too_long() {
    let Some(mut bench) = bench() else { return };
    let mut text = String::new();
    for (client, node, other, router) in [
        ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443", "203.0.113.1"),
        ("[2001:db8:7::7]:1234", "[2001:db8::1]:443", "[2001:db8::8]:443", "2001:db8:9::1"),
    ] {
        let (_, first) = bench.verdict("enter", &tcp(client, node, SYN).bytes());
        let (here, _) = ends(&first);
        bench.verdict("enter", &tcp(other, &here, SYN | ACK).bytes());
        let packets = [
            ("the client", too_long(router, &tcp(&here, other, ACK).payload(40))),
            ("the other node", too_long(router, &tcp(node, client, ACK).payload(40))),
        ];
        // The port is arbitrary.
        text += &bench.run_bytes("enter", packets).replace(here.rsplit_once(':').unwrap().1, "PORT");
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
    let Some(mut bench) = bench() else { return };
    let (node, other) = ("192.0.2.1:443", "192.0.2.8:443");
    let connections = ["198.51.100.7:1234", "198.51.100.7:1235"].map(|client| {
        let [here, _] = bench.forward("enter", &tcp(client, node, SYN)).unwrap();
        bench.forward("enter", &tcp(other, &here.to_string(), SYN | ACK)).unwrap();
        bench.forward("enter", &tcp(client, node, ACK)).unwrap();
        [tcp(client, node, ACK), tcp(other, &here.to_string(), ACK)]
    });
    let are_relayed = |bench: &mut Bench, connection: usize| {
        connections[connection].each_ref().map(|packet| bench.forward("enter", packet).is_some())
    };
    let relayed = &mut bench.tables.relayed;
    for (ends, Raw(entry)) in relayed.iter().collect::<Result<Vec<_>, _>>().unwrap() {
        relayed.insert(ends, Raw(Relay { seen: entry.seen.wrapping_sub(relay::IDLE), ..entry }), 0).unwrap();
    }
    bench.tables.evict_relayed(4).unwrap();
    assert_eq!(are_relayed(&mut bench, 0), [true; 2]);
    bench.tables.evict_relayed(3).unwrap();
    assert_eq!([0, 1].map(|connection| are_relayed(&mut bench, connection)), [[true; 2], [false; 2]]);
}

#[test]
fn a_node_that_refuses_is_not_asked_again() {
    let Some(mut bench) = bench() else { return };
    let (client, node, other) = ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443");
    let (_, first) = bench.verdict("enter", &tcp(client, node, SYN).bytes());
    let packets = [
        ("a refusal", tcp(other, &ends(&first).0, RST | ACK)),
        ("another client", tcp("198.51.100.8:1234", node, SYN)),
        ("by UDP", Packet::new(Protocol::Udp, client, node)),
    ];
    let text = bench.run("enter", &packets);
    assert!(text.starts_with("a refusal: passed\nanother client: passed\nby UDP: redirected"), "{text}");
}
