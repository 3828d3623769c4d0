//! Sends every kind of packet to every kind of port. `golden.txt` has the expected results; run the test with
//! `UPDATE_EXPECT=1` to regenerate it, and review the diff. The programs under test are `guard` (XDP) and
//! `guard_and_enter` (tc).

use std::fmt::Write as _;

use aya::maps::Array;
use expect_test::expect_file;
use orca_ebpf::gcra;

use super::packet::{Packet, describe, packet_too_big};
use super::{ACK, ExposedPortConfig, LOOPBACK, Protocol, SYN, exposed, exposed_on_other_node, harness_with};

const FIN: u8 = 1;
const RST: u8 = 4;

/// Every source exceeds this limit, because the test fills all cells of the rate limiter's map.
fn with_rate_limits(exposed: ExposedPortConfig) -> ExposedPortConfig {
    ExposedPortConfig { packets_per_second: Some(1), connections_per_second: Some(1), ..exposed }
}

fn with_allow_list(exposed: ExposedPortConfig) -> ExposedPortConfig {
    ExposedPortConfig {
        from: ["203.0.113.0/24", "2001:db8:9::/64"].map(|network| network.parse().unwrap()).into(),
        ..exposed
    }
}

#[test]
fn verdicts_match_the_golden_file() {
    let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
        [
            exposed(443, protocol),
            with_allow_list(exposed(444, protocol)),
            with_rate_limits(exposed(445, protocol)),
            exposed_on_other_node(446, protocol),
            with_allow_list(exposed_on_other_node(447, protocol)),
            ExposedPortConfig { backends: Vec::new(), ..exposed(448, protocol) },
        ]
    });

    let kinds = [
        (443, "container"),
        (444, "container, restricted"),
        (445, "container, limited"),
        (446, "other node"),
        (447, "other node, restricted"),
        (448, "nobody"),
        (80, "not exposed"),
    ];

    let mut text = String::new();
    for program in ["guard", "guard_and_enter"] {
        let Some(mut harness) = harness_with(LOOPBACK, &ports.concat()) else { return };
        let cells = harness.programs.map_mut("CELLS").unwrap();
        let mut cells: Array<_, u64> = cells.try_into().unwrap();
        (0..gcra::CELLS * gcra::ROWS).for_each(|cell| cells.set(cell, u64::MAX / 2, 0).unwrap());

        let mut client_port = 1000;
        for (port, kind) in kinds {
            for family in ["IPv4", "IPv6"] {
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    writeln!(text, "{program}: {protocol} over {family}, {kind}").unwrap();
                    for (name, packet) in packets(family == "IPv4", protocol, port, &mut client_port) {
                        let before = harness.counts();
                        let (verdict, after) = harness.verdict(program, &packet);
                        let changed = if after == packet { String::new() } else { format!(" {}", describe(&after)) };
                        let counted = harness.counts().iter().zip(&before).any(|(after, before)| after != before);
                        let counted = if counted { ", counted" } else { "" };
                        writeln!(text, "  {name}: {verdict}{changed}{counted}").unwrap();
                    }
                }
            }
        }
    }
    expect_file!["golden.txt"].assert_eq(&text);
}

/// The test packets for one port. Each has its own client port, so that no packet depends on the one before.
fn packets(is_v4: bool, protocol: Protocol, port: u16, client_port: &mut u16) -> Vec<(&'static str, Vec<u8>)> {
    let (client, node, other_host, container, peer, router) = match is_v4 {
        true => ("198.51.100.7", "192.0.2.1", "192.0.2.9", "10.9.0.9", "192.0.2.8", "203.0.113.1"),
        false => ("[2001:db8:7::7]", "[2001:db8::1]", "[2001:db8::9]", "[fd00::9]", "[2001:db8::8]", "2001:db8:9::1"),
    };
    let mut packet = |from: &str, to: &str| {
        *client_port += 1;
        Packet::new(protocol, &format!("{from}:{client_port}"), &format!("{to}:{port}"))
    };
    let is_tcp = protocol == Protocol::Tcp;
    let first = if is_tcp { SYN } else { 0 };
    let transport = if is_v4 { 34 } else { 54 };

    let mut packets = vec![
        ("first", packet(client, node).flags(first).bytes()),
        ("to another host", packet(client, other_host).flags(first).bytes()),
        ("from a container's network", packet(container, node).flags(first).bytes()),
        ("from another node", packet(peer, node).flags(first).bytes()),
        (
            "sent on by another node",
            Packet::new(protocol, &format!("{peer}:{}", 20_000 + port), &format!("{node}:{port}")).flags(first).bytes(),
        ),
        ("from port 0", Packet::new(protocol, &format!("{client}:0"), &format!("{node}:{port}")).flags(first).bytes()),
        ("at its last hop", packet(client, node).flags(first).hop_limit(1).bytes()),
        ("cut in its header", packet(client, node).flags(first).bytes()[..transport + 4].to_vec()),
        ("with a VLAN tag", {
            let mut bytes = packet(client, node).flags(first).bytes();
            bytes.splice(12..12, [0x81, 0, 0, 5]);
            bytes
        }),
    ];

    if is_v4 {
        packets.extend([
            ("with IP options", packet(client, node).flags(first).with_byte(14, 0x46).bytes()),
            ("first fragment", packet(client, node).flags(first).with_byte(20, 0x20).bytes()),
            ("later fragment", packet(client, node).flags(first).with_byte(21, 8).bytes()),
        ]);
    } else {
        packets.push(("with an extension header", packet(client, node).flags(first).with_byte(20, 0).bytes()));
    }

    if is_tcp {
        packets.extend([
            ("data", packet(client, node).flags(ACK).payload(3).bytes()),
            ("reset", packet(client, node).flags(RST).bytes()),
            ("without flags", packet(client, node).bytes()),
            ("SYN and FIN", packet(client, node).flags(SYN | FIN).bytes()),
        ]);
    } else if is_v4 {
        packets.push(("without a checksum", packet(client, node).without_checksum().bytes()));
    }

    // `fragments.rs` covers the fragments of UDP datagrams.
    packets.retain(|(name, _)| is_tcp || !name.ends_with("fragment"));
    let reply = Packet::new(protocol, &format!("{node}:{port}"), &format!("{client}:1")).flags(ACK).payload(40);
    packets.push(("an answer was too long", packet_too_big(router, &reply)));
    packets
}
