//! Sends fragmented UDP datagrams through the eBPF programs. `guard` and `limit` enforce the limits, `enter` forwards
//! clients' packets, `guard_and_enter` does both, and `leave` rewrites replies.

use std::net::SocketAddr;

use super::packet::{Packet, reassemble};
use super::{
    ExposedPortConfig, Harness, LOOPBACK, Protocol, addresses, exposed_on_other_node, harness, harness_with, udp,
};

/// A payload that needs three fragments, of which the last has a single byte.
const PAYLOAD_BYTES: usize = 2 * 1200 - 8 + 1;

/// Forwards a datagram in fragments, and returns its new source and destination.
fn forward(harness: &mut Harness, program: &str, datagram: Packet) -> [SocketAddr; 2] {
    let mut received = Vec::new();
    // Every datagram has the same identifier, so each must replace the fragment map's entry of the previous one.
    for fragment in datagram.payload(PAYLOAD_BYTES).fragments(7) {
        let (verdict, fragment) = harness.verdict(program, &fragment);
        assert_eq!(verdict, "redirected");
        received.push(fragment);
    }
    addresses(&reassemble(&received))
}

fn parse(ends: [&str; 2]) -> [SocketAddr; 2] {
    ends.map(|end| end.parse().unwrap())
}

#[test]
fn fragments_reach_a_container_and_return_from_the_address_that_the_client_used() {
    let Some(mut harness) = harness(|_| {}) else { return };
    for (client, frontends, container) in [
        ("198.51.100.7:1234", ["192.0.2.4:443", "192.0.2.1:443"], "10.9.0.2:8080"),
        ("[2001:db8:7::7]:1234", ["[2001:db8::4]:443", "[2001:db8::1]:443"], "[fd00::2]:8080"),
    ] {
        for frontend in frontends {
            assert_eq!(forward(&mut harness, "guard_and_enter", udp(client, frontend)), parse([client, container]));
            assert_eq!(forward(&mut harness, "leave", udp(container, client)), parse([frontend, client]));
        }
        for fragment in udp(client, &frontends[1].replace(":443", ":53")).payload(PAYLOAD_BYTES).fragments(7) {
            assert_eq!(harness.verdict("guard_and_enter", &fragment), ("passed", fragment));
        }
    }
}

#[test]
fn fragments_are_relayed_in_both_directions() {
    let Some(mut harness) = harness_with(LOOPBACK, &[exposed_on_other_node(443, Protocol::Udp)]) else { return };
    for (client, frontend, node) in [
        ("198.51.100.7:1234", "192.0.2.1:443", "192.0.2.8:443"),
        ("[2001:db8:7::7]:1234", "[2001:db8::1]:443", "[2001:db8::8]:443"),
    ] {
        for fragment in udp(client, frontend).payload(PAYLOAD_BYTES).fragments(7) {
            assert_eq!(harness.verdict("guard", &fragment), ("passed", fragment));
        }
        let [source, destination] = forward(&mut harness, "enter", udp(client, frontend));
        assert_eq!(destination.to_string(), node);
        assert_eq!(forward(&mut harness, "enter", udp(node, &source.to_string())), parse([frontend, client]));
    }
}

#[test]
fn each_fragment_counts_toward_the_limit() {
    for program in ["guard", "guard_and_enter", "limit"] {
        let Some(mut harness) = harness(|exposed: &mut ExposedPortConfig| exposed.packets_per_second = Some(1)) else {
            return;
        };
        for (client, frontend) in
            [("198.51.100.7:1234", "192.0.2.1:443"), ("[2001:db8:7::7]:1234", "[2001:db8::1]:443")]
        {
            let fragments = udp(client, frontend).payload(40_000).fragments(7);
            assert_ne!(harness.verdict(program, &fragments[0]).0, "dropped", "{program}");
            let dropped = fragments[1..].iter().filter(|later| harness.verdict(program, later).0 == "dropped").count();
            // More fragments pass on a slow machine.
            assert!(dropped > 0, "{program}");
        }
    }
}
