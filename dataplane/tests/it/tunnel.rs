//! The tunnel between two nodes in network namespaces, with VXLAN. WireGuard is tested under qemu (`l4/qemu/wireguard.rs`),
//! because not every kernel has it. Without root the tests are counted as skipped.

pub mod cluster;

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::path::Path;
use std::process::Command;

use cluster::{Container, Node, TUNNEL_PORT, exchange, peer, udp};
use orca_dataplane::tunnel::{self, Config, DEVICE, Kind, Peer, Tunnel, Unavailable};
use orca_model::collections::SortedSet;

use crate::skip;
use crate::topology::{self, Host, REFUSAL_TIME};

/// The size of a datagram that needs several fragments.
const LARGE_DATAGRAM_BYTES: usize = 5000;

/// Each node has one container of the project `web` and one of the project `data`.
struct Cluster {
    tunnels: [Tunnel; 2],
    nodes: [Node; 2],
    web: [Container; 2],
    data: [Container; 2],
}

impl Cluster {
    fn new() -> Option<Cluster> {
        if skip::should_skip_without_root() {
            return None;
        }
        let nodes = cluster::nodes(Kind::Vxlan);
        let mut tunnels = nodes.each_ref().map(Node::open);
        let [web, data] = [1, 2].map(|project| {
            [0, 1].map(|index| {
                let container = nodes[index].container(project);
                nodes[index].attach(&mut tunnels[index], &container);
                container
            })
        });
        Some(Cluster { tunnels, nodes, web, data })
    }
}

fn assert_connects(client: &Container, server: &Container, port: u16) {
    let mut connection = client.host.connect(server.address.into(), port);
    assert_eq!(connection.read_greeting().1, client.address);
    // Large enough for segmentation offload.
    connection.exchange(256 << 10);
}

fn assert_times_out(client: &Host, address: impl Into<IpAddr>, port: u16) {
    let error = client.try_connect(None, SocketAddr::new(address.into(), port), REFUSAL_TIME).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
}

/// Sends a datagram that must not arrive. If it does, the next `exchange` with this server receives it and fails.
fn send_forbidden(client: &UdpSocket, server: &UdpSocket) {
    client.send_to(b"forbidden", server.local_addr().unwrap()).unwrap();
}

#[test]
fn containers_of_one_project_reach_every_port_without_host_ip_forwarding() {
    let Some(Cluster { nodes, web: [client, server], .. }) = Cluster::new() else { return };
    nodes.iter().for_each(|node| node.host.set_forwarding(false));
    for port in [80, 50_000] {
        let _listener = server.host.serve("web", server.address.into(), port);
        assert_connects(&client, &server, port);
        let from = udp(&client.host, client.address, 0);
        let to = udp(&server.host, server.address, port);
        exchange(&from, &to, 1);
        exchange(&from, &to, LARGE_DATAGRAM_BYTES);
    }
    // The ICMP error of a closed port arrives, and a TTL of 1 suffices.
    let socket = udp(&client.host, client.address, 0);
    socket.set_ttl(1).unwrap();
    socket.connect((server.address, 81)).unwrap();
    socket.send(b"request").unwrap();
    assert_eq!(socket.recv(&mut [0; 16]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn another_project_reaches_only_internal_endpoints() {
    let Some(Cluster { mut tunnels, nodes: _nodes, web, data }) = Cluster::new() else { return };
    let server = &data[1];
    let internal = 5432;
    let private = 8080;
    let _listeners = [internal, private].map(|port| server.host.serve("data", server.address.into(), port));
    let [open, closed] = [internal, private].map(|port| udp(&server.host, server.address, port));
    tunnels[1].set_internal(&[SocketAddrV4::new(server.address, internal)].into()).unwrap();
    // One client is on the other node, and one on the server's.
    for client in &web {
        assert_connects(client, server, internal);
        assert_times_out(&client.host, server.address, private);
        let socket = udp(&client.host, client.address, 0);
        send_forbidden(&socket, &closed);
        // The server may only reply.
        send_forbidden(&open, &socket);
        exchange(&udp(&data[0].host, data[0].address, 0), &closed, 1);
        exchange(&socket, &open, LARGE_DATAGRAM_BYTES);
    }

    let mut established = web[0].host.connect(server.address.into(), internal);
    established.read_greeting();
    tunnels[1].set_internal(&SortedSet::new()).unwrap();
    established.echo();
    assert_times_out(&web[0].host, server.address, internal);
}

#[test]
fn a_container_cannot_use_another_source_address() {
    let Some(Cluster { nodes, web, data, .. }) = Cluster::new() else { return };
    let server = udp(&data[1].host, data[1].address, 53);
    // The container must know its gateway already: the host would not respond to ARP requests from the other addresses.
    exchange(&udp(&web[0].host, web[0].address, 0), &udp(&web[1].host, web[1].address, 53), 1);
    for source in [data[0].address.into(), Ipv4Addr::new(10, 224, 2, 9).into(), nodes[0].address()] {
        web[0].host.ip(&format!("addr add {source}/32 dev lo"));
        send_forbidden(&udp(&web[0].host, source, 0), &server);
    }
    exchange(&udp(&data[0].host, data[0].address, 0), &server, 1);
}

#[test]
fn a_vxlan_frame_from_a_nodes_address_is_dropped_without_the_authentication_token() {
    let Some(Cluster { nodes, web: [client, server], .. }) = Cluster::new() else { return };
    let socket = udp(&server.host, server.address, 53);
    let mut ip = [[0x45, 0, 0, 29], [0; 4], [64, 17, 0, 0], client.address.octets(), server.address.octets()].concat();
    let sum: u32 = ip.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    ip[10..12].copy_from_slice(&(!((sum >> 16) + (sum & 0xffff)) as u16).to_be_bytes());

    let vxlan = [[8, 0, 0, 0], (nodes[0].config.vni << 8).to_be_bytes()].concat();
    let ethernet = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];
    let frame = [&vxlan[..], &ethernet[..], &ip[..], &[0, 99, 0, 53, 0, 9, 0, 0, b'x'][..]].concat();
    // After masquerading, the datagram of any container has this source address.
    udp(&nodes[0].host, peer(0).underlay, 0).send_to(&frame, (peer(1).underlay, TUNNEL_PORT)).unwrap();
    exchange(&udp(&client.host, client.address, 0), &socket, 2);
}

#[test]
fn traffic_that_the_host_forwards_does_not_enter_the_tunnel() {
    let Some(Cluster { mut tunnels, nodes, web: [client, server], .. }) = Cluster::new() else { return };
    let from = udp(&client.host, client.address, 0);
    let to = udp(&server.host, server.address, 53);
    exchange(&from, &to, 1);
    // Without its eBPF program, the container's packets take the host's routes.
    nodes[0].host.run_in_namespace(|| tunnels[0].retain(&SortedSet::new())).unwrap();
    send_forbidden(&from, &to);
    exchange(&udp(&nodes[0].host, nodes[0].address(), 0), &to, 1);
    nodes[0].attach(&mut tunnels[0], &client);
    exchange(&from, &to, 1);
}

#[test]
fn a_node_reaches_every_container_but_accepts_only_replies() {
    let Some(Cluster { nodes: [node, other], web: [local, remote], .. }) = Cluster::new() else { return };
    let _listeners = [remote.host.serve("web", remote.address.into(), 80), node.host.serve("node", node.address(), 22)];
    let mut connection = node.host.connect(remote.address.into(), 80);
    assert_eq!(connection.read_greeting().1, node.address());
    connection.exchange(256 << 10);
    let node_socket = udp(&node.host, node.address(), 0);
    let server = udp(&remote.host, remote.address, 53);
    send_forbidden(&server, &node_socket);
    exchange(&udp(&other.host, other.address(), 0), &node_socket, 1);
    exchange(&node_socket, &server, LARGE_DATAGRAM_BYTES);

    assert_times_out(&remote.host, node.address(), 22);
    assert_eq!(local.host.connect(node.address(), 22).read_greeting().0, "node");
}

#[test]
fn connections_and_probes_survive_closing_and_reopening() {
    let Some(Cluster { tunnels, nodes, web: [client, server], .. }) = Cluster::new() else { return };
    let _listener = server.host.serve("web", server.address.into(), 80);
    let mut connection = client.host.connect(server.address.into(), 80);
    connection.read_greeting();
    drop(tunnels);
    connection.echo();
    nodes[0].probe(&nodes[1]).unwrap();

    let link = || nodes[0].host.output(&format!("ip -oneline link show dev {DEVICE}"));
    let before = link();
    let mut tunnels = nodes.each_ref().map(Node::open);
    assert_eq!(link(), before);
    connection.echo();
    nodes[0].attach(&mut tunnels[0], &client);
    assert_connects(&client, &server, 80);
    nodes[1].probe(&nodes[0]).unwrap();
}

#[test]
fn the_address_block_of_a_former_peer_is_unreachable_and_unused_blocks_are_not() {
    let Some(Cluster { mut tunnels, nodes, .. }) = Cluster::new() else { return };
    let [node, other] = &nodes;
    node.host.run_in_namespace(|| tunnels[0].set_peers(&[Peer { key: None, ..peer(1) }])).unwrap();
    assert_eq!(node.probe(other).unwrap_err().kind(), ErrorKind::HostUnreachable);
    let reserved = node.host.output("ip route show type unreachable");
    assert_eq!(reserved.lines().map(|route| route.contains("/16 ")).collect::<Vec<_>>(), [true; 2], "{reserved}");

    node.host.run_in_namespace(|| Tunnel::remove(&node.pins)).unwrap();
    let remaining = node.host.output("ip route") + &node.host.output("ip link");
    assert!(
        !remaining.contains("unreachable") && !remaining.contains(&format!("{DEVICE}:")) && !node.pins.exists(),
        "{remaining}"
    );
}

fn underlay_address(number: u8) -> IpAddr {
    topology::v6(1, 1 + u16::from(number))
}

#[test]
fn containers_stay_attached_when_the_port_and_the_underlay_change() {
    let Some(Cluster { mut nodes, web: [client, server], .. }) = Cluster::new() else { return };
    for (node, number) in nodes.iter_mut().zip(0..) {
        node.host.ip(&format!("addr add {}/64 dev eth0 nodad", underlay_address(number)));
        node.config.port += 1;
        node.config.mtu -= 20;
        let mut tunnel = node.open();
        let other = Peer { underlay: underlay_address(1 - number), ..peer(1 - number) };
        node.host.run_in_namespace(|| tunnel.set_peers(&[other])).unwrap();
    }
    nodes[0].probe(&nodes[1]).unwrap();
    exchange(&udp(&client.host, client.address, 0), &udp(&server.host, server.address, 53), 1000);
}

#[test]
fn changes_by_other_programs_are_repaired() {
    let Some(Cluster { mut tunnels, nodes, web, .. }) = Cluster::new() else { return };
    let [node, other] = &nodes;
    assert!(!node.host.run_in_namespace(|| tunnels[0].repair()).unwrap());

    for change in [
        "ip route flush type unreachable".to_owned(),
        format!("ip route flush dev {DEVICE}"),
        format!("ip address flush dev {DEVICE}"),
        format!("ip link set {DEVICE} down"),
        format!("ip link set {DEVICE} mtu 1000"),
        format!("tc qdisc delete dev {DEVICE} clsact"),
    ] {
        node.host.output(&change);
        assert!(node.host.run_in_namespace(|| tunnels[0].repair()).unwrap(), "{change}");
        assert!(!node.host.run_in_namespace(|| tunnels[0].repair()).unwrap(), "{change}");
        node.probe(other).unwrap();
    }

    let _listener = web[1].host.serve("web", web[1].address.into(), 80);
    assert_connects(&web[0], &web[1], 80);
    // systemd-networkd deletes routes with any other protocol.
    assert_eq!(node.host.output("ip route show type unreachable proto kernel").lines().count(), 2);
}

fn count_pins(node: &Node) -> usize {
    let directories = fs::read_dir(&node.pins).unwrap().map(|entry| entry.unwrap().path());
    directories.flat_map(|directory| fs::read_dir(directory).unwrap()).count()
}

#[test]
fn programs_are_loaded_only_if_the_kernel_has_wireguard() {
    if skip::should_skip_without_root() {
        return;
    }
    let [node, _] = cluster::nodes(Kind::Wireguard);
    let opened = node.host.run_in_namespace(|| Tunnel::open(&node.pins, node.config.clone()));
    let pinned = count_pins(&node);

    let probe = Command::new("unshare").args(["--net", "ip", "link", "add", "type", "wireguard"]).output().unwrap();
    if probe.status.success() {
        assert!(opened.is_ok() && pinned > 0);
    } else {
        assert!(matches!(opened, Err(Unavailable::Unsupported(Kind::Wireguard))));
        assert_eq!(pinned, 0);
    }
}

#[test]
fn errors_name_their_cause() {
    if skip::should_skip_without_root() {
        return;
    }
    let [node, other] = cluster::nodes(Kind::Vxlan);
    let open = |pins: &Path, config: &Config| node.host.run_in_namespace(|| Tunnel::open(pins, config.clone()));
    let outside = Config { block: "10.1.0.0/16".parse().unwrap(), ..node.config.clone() };
    assert!(matches!(open(&node.pins, &outside), Err(Unavailable::InvalidBlock { .. })));
    let socket = udp(&node.host, Ipv4Addr::UNSPECIFIED, TUNNEL_PORT);
    assert!(matches!(open(&node.pins, &node.config), Err(Unavailable::PortInUse(TUNNEL_PORT))));
    assert_eq!(count_pins(&node), 0, "the programs were loaded");
    drop(socket);

    let mut tunnel = node.open();
    assert!(matches!(open(&other.pins, &other.config), Err(Unavailable::DeviceInUse { .. })));
    node.host.run_in_namespace(|| Tunnel::remove(&other.pins)).unwrap();
    assert!(node.host.output("ip route").contains(DEVICE));

    // This namespace is not connected to the project's bridge.
    let container = node.container(1);
    let namespace = File::open(other.host.namespace()).unwrap();
    let attached =
        node.host.run_in_namespace(|| tunnel.attach(tunnel::Container { address: container.address, namespace }));
    assert_eq!(attached.unwrap_err().kind(), ErrorKind::NotFound);
}
