use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use super::*;

const fn address(node: u8, project: u8, host: u8) -> u32 {
    u32::from_be_bytes([10, 224 + node, project, host])
}

const SETTINGS: Settings = Settings {
    range: address(0, 0, 0),
    range_mask: 0xffe0_0000,
    block: address(0, 0, 0),
    device: 9,
    is_vxlan: 1,
    vni: 7,
};
const PEER: Peer = Peer { underlay: [1, 0, 0, 0], is_ipv6: 0, token: [2, 3, 4] };
const NODE: u32 = address(0, 0, 1);
const REMOTE_NODE: u32 = address(1, 0, 1);
/// Two local containers of different projects, and a remote container of the first one's project.
const WEB: u32 = address(0, 1, 2);
const DATABASE: u32 = address(0, 2, 2);
const REMOTE_WEB: u32 = address(1, 1, 2);
const WEB_VETH: Container = Container { device: 11, namespace: 1, ethernet: [0; 3] };
const DATABASE_VETH: Container = Container { device: 12, namespace: 2, ethernet: [0; 3] };
const INTERNAL_PORT: u16 = 5432;
const OUTSIDE: u32 = u32::from_be_bytes([192, 0, 2, 1]);
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const MORE_FRAGMENTS: u16 = 0x2000;

#[derive(Default)]
struct Node {
    flows: RefCell<BTreeMap<Flow, u32>>,
    now: Cell<u32>,
    ports: Cell<Option<Ports>>,
    flags: Cell<u8>,
    is_connected: Cell<bool>,
}

impl Environment for Node {
    fn peer(&self, block: u32) -> Option<&Peer> {
        (block == address(1, 0, 0)).then_some(&PEER)
    }

    fn container(&self, address: u32) -> Option<&Container> {
        match address {
            WEB => Some(&WEB_VETH),
            DATABASE => Some(&DATABASE_VETH),
            _ => None,
        }
    }

    fn is_internal(&self, key: u64) -> bool {
        key == endpoint(DATABASE, INTERNAL_PORT)
    }

    fn last_seen(&self, flow: &Flow) -> Option<u32> {
        self.flows.borrow().get(flow).copied()
    }

    fn record(&self, flow: &Flow, now: u32) {
        self.flows.borrow_mut().insert(*flow, now);
    }

    fn now(&self) -> u32 {
        self.now.get()
    }

    fn ports(&self) -> Option<Ports> {
        self.ports.get()
    }

    fn tcp_flags(&self) -> Option<u8> {
        Some(self.flags.get())
    }

    fn is_connected(&self, _: &Container, _: &Packet, _: Ports) -> bool {
        self.is_connected.get()
    }
}

impl Node {
    fn udp(&self, source: (u32, u16), destination: (u32, u16)) -> Packet {
        self.ports.set(Some(Ports { source: source.1, destination: destination.1 }));
        Packet { source: source.0, destination: destination.0, protocol: Packet::UDP, id: 1, fragment: 0 }
    }

    fn tcp(&self, source: u32, destination: (u32, u16), flags: u8) -> Packet {
        self.flags.set(flags);
        Packet { protocol: Packet::TCP, ..self.udp((source, 40_000), destination) }
    }

    fn web_sends(&self, packet: Packet) -> Verdict<'_> {
        from_container(self, &SETTINGS, WEB_VETH.device, &packet)
    }

    fn receives(&self, packet: Packet) -> Verdict<'_> {
        from_tunnel(self, &SETTINGS, &packet)
    }
}

#[test]
fn a_container_is_routed_by_destination_and_only_with_its_own_address() {
    let node = Node::default();
    for (source, destination, verdict) in [
        (WEB, (OUTSIDE, 80), Verdict::Pass),
        (WEB, (address(0, 1, 3), 80), Verdict::Pass),
        (WEB, (NODE, 80), Verdict::Pass),
        (WEB, (REMOTE_WEB, 80), Verdict::Tunnel),
        (WEB, (address(31, 255, 53), 53), Verdict::Pass),
        (WEB, (DATABASE, INTERNAL_PORT), Verdict::Deliver(&DATABASE_VETH)),
        (WEB, (DATABASE, 80), Verdict::Drop),
        (WEB, (address(0, 3, 2), 80), Verdict::Drop),
        (OUTSIDE, (OUTSIDE + 1, 80), Verdict::Pass),
        (OUTSIDE, (REMOTE_WEB, 80), Verdict::Drop),
        (DATABASE, (OUTSIDE, 80), Verdict::Drop),
        (NODE, (REMOTE_WEB, 80), Verdict::Drop),
    ] {
        assert_eq!(node.web_sends(node.tcp(source, destination, SYN)), verdict, "{source:x} to {destination:x?}");
    }
}

#[test]
fn only_the_node_and_its_containers_send_through_the_tunnel() {
    let node = Node::default();
    let bridge = 5;
    for (source, ingress, destination, is_sent) in [
        (NODE, 0, REMOTE_WEB, true),
        (NODE, SETTINGS.device, REMOTE_NODE, true),
        (WEB, WEB_VETH.device, REMOTE_WEB, true),
        (WEB, WEB_VETH.device, address(2, 1, 2), false),
        (WEB, bridge, REMOTE_WEB, false),
        (WEB, 0, REMOTE_WEB, false),
        (NODE, bridge, REMOTE_WEB, false),
        (OUTSIDE, 0, REMOTE_WEB, false),
    ] {
        let packet = node.tcp(source, (destination, 80), SYN);
        assert_eq!(to_tunnel(&node, &SETTINGS, ingress, &packet).is_some(), is_sent, "{source:x} on {ingress}");
    }
}

#[test]
fn another_project_opens_connections_only_to_internal_endpoints() {
    let node = Node::default();
    for (source, destination, flags, is_connected, verdict) in [
        (REMOTE_WEB, (WEB, 80), SYN, false, Verdict::Deliver(&WEB_VETH)),
        (REMOTE_NODE, (DATABASE, 80), SYN, false, Verdict::Deliver(&DATABASE_VETH)),
        (REMOTE_WEB, (DATABASE, INTERNAL_PORT), SYN, false, Verdict::Deliver(&DATABASE_VETH)),
        (REMOTE_WEB, (DATABASE, 80), SYN, true, Verdict::Drop),
        (REMOTE_WEB, (DATABASE, 80), ACK, false, Verdict::Drop),
        (REMOTE_WEB, (DATABASE, 80), SYN | ACK, true, Verdict::Deliver(&DATABASE_VETH)),
        (REMOTE_WEB, (NODE, 22), SYN, false, Verdict::Drop),
        (REMOTE_WEB, (NODE, 22), SYN | ACK, false, Verdict::Pass),
        (REMOTE_NODE, (OUTSIDE, 80), SYN, false, Verdict::Drop),
    ] {
        node.is_connected.set(is_connected);
        assert_eq!(node.receives(node.tcp(source, destination, flags)), verdict, "{source:x} to {destination:x?}");
    }
    let fragment = Packet { fragment: MORE_FRAGMENTS, ..node.tcp(REMOTE_WEB, (NODE, 22), ACK) };
    assert_eq!(node.receives(fragment), Verdict::Drop);
}

#[test]
fn udp_replies_are_delivered_until_the_flow_is_idle() {
    let node = Node::default();
    let client = (WEB, 40_000);
    let server = (address(1, 2, 2), 53);
    assert_eq!(node.receives(node.udp(server, client)), Verdict::Drop);
    assert_eq!(node.web_sends(node.udp(client, server)), Verdict::Tunnel);
    assert_eq!(node.receives(node.udp(server, (WEB, 40_001))), Verdict::Drop);
    for now in [FLOW_IDLE_SECS, 2 * FLOW_IDLE_SECS] {
        node.now.set(now);
        assert_eq!(node.receives(node.udp(server, client)), Verdict::Deliver(&WEB_VETH));
    }
    node.now.set(3 * FLOW_IDLE_SECS + 1);
    assert_eq!(node.receives(node.udp(server, client)), Verdict::Drop);
}

#[test]
fn later_fragments_follow_the_first() {
    let node = Node::default();
    for (id, port, verdict) in [(1, INTERNAL_PORT, Verdict::Deliver(&DATABASE_VETH)), (2, 80, Verdict::Drop)] {
        let first = Packet { id, fragment: MORE_FRAGMENTS, ..node.udp((REMOTE_WEB, 40_000), (DATABASE, port)) };
        assert_eq!(node.receives(first), verdict);
        // The payload of a later fragment may look like any ports.
        let later = Packet { id, fragment: 100, ..node.udp((REMOTE_WEB, 40_000), (DATABASE, INTERNAL_PORT)) };
        assert_eq!(node.receives(later), verdict);
    }
}

#[test]
fn only_a_probe_of_another_node_is_reflected() {
    let node = Node::default();
    for (source, verdict) in [
        ((REMOTE_NODE, 40_000), Verdict::Reflect),
        ((REMOTE_NODE, PROBE_PORT), Verdict::Pass),
        ((REMOTE_WEB, 40_000), Verdict::Drop),
    ] {
        assert_eq!(node.receives(node.udp(source, (NODE, PROBE_PORT))), verdict);
    }
}

#[test]
fn a_vxlan_frame_needs_the_address_the_vni_and_the_token() {
    let origin = Origin { underlay: PEER.underlay, vni: SETTINGS.vni, token: PEER.token };
    assert!(PEER.has_sent(&origin, &SETTINGS));
    for other in [
        Origin { underlay: [1, 0, 0, 1], ..origin },
        Origin { vni: 8, ..origin },
        Origin { token: [2, 3, 5], ..origin },
    ] {
        assert!(!PEER.has_sent(&other, &SETTINGS), "{other:?}");
    }
}
