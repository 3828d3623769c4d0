//! Tests the *relay*: a node without a container for an exposed port forwards its clients to a node that has one. The
//! network namespaces form a chain: the client, the *ingress* node, and the *target* node with two containers.
//!
//! "The host" is an ordinary socket on a node, which receives the connections that eBPF does not forward. Nothing
//! listens on the ingress node unless a test says so, so all other traffic that arrives was relayed by the kernel.
//! Every server first sends a *greeting* with its name and the client address that it sees, and then echoes its input.

use std::io::ErrorKind;
use std::net::IpAddr;

use orca_dataplane::l4::{Config, EbpfBalancer, ExposedPortConfig, Node, PathKind, Protocol, XdpMode};
use orca_model::collections::SortedSet;

use crate::topology::*;

/// Addresses on the network between the client and the ingress node.
const EXTERNAL_CLIENT: IpAddr = v4([198, 51, 100, 2]);
const OTHER_EXTERNAL_CLIENT: IpAddr = v4([198, 51, 100, 3]);
const EXTERNAL_CLIENT_V6: IpAddr = v6(3, 2);
const INGRESS: IpAddr = v4([198, 51, 100, 1]);
const INGRESS_V6: IpAddr = v6(3, 1);
/// Addresses on the network between the nodes.
const INGRESS_INTERNAL: IpAddr = v4([203, 0, 113, 1]);
const INGRESS_INTERNAL_V6: IpAddr = v6(4, 1);
const TARGET_NODE: IpAddr = v4([203, 0, 113, 2]);
const TARGET_NODE_V6: IpAddr = v6(4, 2);

/// The ingress node, which is inserted between the client and the node of a [`Topology`].
struct Ingress {
    /// The client and the target node.
    topology: Topology,
    /// The namespace of the ingress node.
    host: Host,
    config: Config,
}

impl Ingress {
    /// Returns `None` if the tests cannot run here, because they need root.
    fn new() -> Option<Ingress> {
        let mut topology = Topology::new()?;

        // The ingress node needs its own directory of pinned eBPF objects, whose unique name also names its namespace.
        let mut pins = topology.config.pins.clone();
        pins.as_mut_os_string().push("-entrance");
        let name = pins.file_name().unwrap().to_str().unwrap().to_owned();
        let host = Host::new(name);
        host.add_veth("eth0", &topology.client, "eth1");
        host.add_veth("eth1", &topology.node, "eth1");

        for (host, device, addresses) in [
            (&host, "eth0", [INGRESS, INGRESS_V6].as_slice()),
            (&host, "eth1", &[INGRESS_INTERNAL, INGRESS_INTERNAL_V6]),
            (&topology.client, "eth1", &[EXTERNAL_CLIENT, OTHER_EXTERNAL_CLIENT, EXTERNAL_CLIENT_V6]),
            (&topology.node, "eth1", &[TARGET_NODE, TARGET_NODE_V6]),
        ] {
            for address in addresses {
                let (bits, flag) = if address.is_ipv4() { (24, "") } else { (64, " nodad") };
                host.ip(&format!("addr add {address}/{bits} dev {device}{flag}"));
            }
        }

        // The target node accepts relayed traffic only from the addresses of other nodes.
        topology.nodes = SortedSet::from([INGRESS_INTERNAL, INGRESS_INTERNAL_V6]);
        topology.config.addresses = vec![TARGET_NODE, TARGET_NODE_V6];
        let config = Config {
            pins,
            devices: vec!["eth0".to_owned()],
            addresses: vec![INGRESS_INTERNAL, INGRESS_INTERNAL_V6],
            xdp: XdpMode::Auto,
        };
        Some(Ingress { topology, host, config })
    }

    fn balancer(&self) -> EbpfBalancer {
        self.host.run_in_namespace(|| EbpfBalancer::open(&self.config)).unwrap()
    }

    /// Applies the ports on the ingress node, and asserts that no container is reported as unreachable.
    fn apply(&self, balancer: &mut EbpfBalancer, exposed: &[ExposedPortConfig]) {
        let nodes = SortedSet::from([TARGET_NODE, TARGET_NODE_V6]);
        assert_eq!(self.host.run_in_namespace(|| balancer.apply(exposed, &nodes)).unwrap(), []);
    }

    /// An exposed port whose containers are all on the target node.
    fn exposed(&self, protocol: Protocol) -> ExposedPortConfig {
        ExposedPortConfig {
            backends: Vec::new(),
            nodes: [TARGET_NODE, TARGET_NODE_V6].map(|address| Node { id: 2, address, weight: 1 }).into(),
            ..self.topology.exposed(protocol)
        }
    }
}

impl Drop for Ingress {
    fn drop(&mut self) {
        EbpfBalancer::remove(&self.config.pins).unwrap();
    }
}

#[test]
fn clients_are_relayed_to_a_node_that_has_a_container() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    // The relay must work without the IP forwarding of the kernel.
    ingress.host.set_forwarding(false);
    let mut ingress_balancer = ingress.balancer();
    let mut node_balancer = topology.balancer();
    topology.apply(&mut node_balancer, &[Protocol::Tcp, Protocol::Udp].map(|protocol| topology.exposed(protocol)));
    ingress.apply(&mut ingress_balancer, &[Protocol::Tcp, Protocol::Udp].map(|protocol| ingress.exposed(protocol)));

    for (client, to, observed_client) in
        [(EXTERNAL_CLIENT, INGRESS, INGRESS_INTERNAL), (EXTERNAL_CLIENT_V6, INGRESS_V6, INGRESS_INTERNAL_V6)]
    {
        // TCP connections reach both containers, which see the ingress node as their client.
        let mut names = SortedSet::new();
        for _ in 0..32 {
            let (name, from) = topology.connect(client, to).read_greeting();
            assert_eq!(from, observed_client);
            names.insert(name);
        }
        assert!(names.len() == 2, "only {names:?} of two");

        // One more connection transfers 8 MiB.
        let mut connection = topology.connect(client, to);
        connection.read_greeting();
        connection.exchange(8 << 20);

        // UDP is relayed too, including fragmented datagrams.
        for _ in 0..8 {
            assert_eq!(topology.observed_source(client, to), observed_client);
        }
        topology.client.echo_fragments(client, to);
    }

    let counters = ingress_balancer.counters().unwrap();
    let tcp = counters.iter().find(|counters| counters.protocol == Protocol::Tcp).unwrap();
    // Each of the two address families had 32 short connections and a long one, each of at least three packets.
    let connections = 2 * (32 + 1);
    assert!(tcp.connections == connections && tcp.packets >= 3 * connections, "{tcp:?}");
}

#[test]
#[ignore = "full tier"]
fn tcp_is_relayed_through_a_network_with_a_smaller_mtu() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    ingress.host.set_forwarding(false);
    for host in [&ingress.host, &topology.node] {
        host.ip("link set dev eth1 mtu 1400");
    }
    let mut ingress_balancer = ingress.balancer();
    let mut node_balancer = topology.balancer();
    topology.apply(&mut node_balancer, &[topology.exposed(Protocol::Tcp)]);
    ingress.apply(&mut ingress_balancer, &[Protocol::Tcp, Protocol::Udp].map(|protocol| ingress.exposed(protocol)));
    for (client, to) in [(EXTERNAL_CLIENT, INGRESS), (EXTERNAL_CLIENT_V6, INGRESS_V6)] {
        let mut connection = topology.connect(client, to);
        connection.read_greeting();
        connection.exchange(1 << 20);
    }

    // The paths are in the order of the ports. TCP is still relayed, but the smaller MTU leaves UDP to user space.
    let paths = ingress_balancer.paths();
    assert_eq!([paths[0].kind, paths[1].kind], [PathKind::Relay, PathKind::Userspace]);
    assert!(paths[1].reason.as_ref().unwrap().contains("1400"), "{paths:?}");
}

#[test]
#[ignore = "full tier"]
fn a_relayed_connection_survives_changes_at_the_ingress_node() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    let mut ingress_balancer = ingress.balancer();
    let mut node_balancer = topology.balancer();
    let mut exposed = topology.exposed(Protocol::Tcp);
    topology.apply(&mut node_balancer, &[exposed.clone()]);
    ingress.apply(&mut ingress_balancer, &[ingress.exposed(Protocol::Tcp)]);
    let mut old_connections: Vec<_> = (0..16).map(|_| topology.connect(EXTERNAL_CLIENT, INGRESS)).collect();
    old_connections.iter_mut().for_each(|connection| drop(connection.read_greeting()));

    // Orca restarts on the ingress node. In the meantime, the kernel relays both old and new connections.
    drop(ingress_balancer);
    old_connections.iter_mut().for_each(Connection::echo);
    old_connections.push(topology.connect(EXTERNAL_CLIENT, INGRESS));
    old_connections.last_mut().unwrap().read_greeting();
    let mut ingress_balancer = ingress.balancer();
    old_connections.iter_mut().for_each(Connection::echo);

    // The first container drains, and keeps its connections.
    exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == 1);
    topology.apply(&mut node_balancer, &[exposed.clone()]);
    old_connections.iter_mut().for_each(Connection::echo);

    // Both containers drain and the ingress node stops relaying, so its host accepts new clients.
    let _host = ingress.host.serve("host", INGRESS, PORT);
    ingress.apply(&mut ingress_balancer, &[ExposedPortConfig { nodes: Vec::new(), ..ingress.exposed(Protocol::Tcp) }]);
    exposed.backends.iter_mut().for_each(|backend| backend.draining = true);
    topology.apply(&mut node_balancer, &[exposed]);
    let mut newer = topology.connect(EXTERNAL_CLIENT, INGRESS);
    assert_eq!(newer.read_greeting().0, "host");
    old_connections.iter_mut().for_each(Connection::echo);

    // The ingress node relays again. The host keeps its existing connections.
    ingress.apply(&mut ingress_balancer, &[ingress.exposed(Protocol::Tcp)]);
    newer.echo();
    old_connections.iter_mut().for_each(Connection::echo);
}

fn with_connection_limit(exposed: ExposedPortConfig) -> ExposedPortConfig {
    ExposedPortConfig { connections_per_second: Some(2), ..exposed }
}

/// Allows only [`EXTERNAL_CLIENT`], and also limits its connections.
fn with_allow_list_and_limit(exposed: ExposedPortConfig) -> ExposedPortConfig {
    ExposedPortConfig { from: vec![EXTERNAL_CLIENT.into()], ..with_connection_limit(exposed) }
}

#[test]
fn the_limits_of_the_ingress_node_apply() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    let mut ingress_balancer = ingress.balancer();
    let mut node_balancer = topology.balancer();

    // Only the target node has a connection limit. It does not apply to relayed clients, so all 16 connect.
    topology.apply(&mut node_balancer, &[with_connection_limit(topology.exposed(Protocol::Tcp))]);
    let allow_list_only =
        ExposedPortConfig { connections_per_second: None, ..with_allow_list_and_limit(ingress.exposed(Protocol::Tcp)) };
    ingress.apply(&mut ingress_balancer, &[allow_list_only]);
    for _ in 0..16 {
        assert_eq!(topology.connect(EXTERNAL_CLIENT, INGRESS).read_greeting().1, INGRESS_INTERNAL);
    }

    // The allow list of the ingress node drops another client.
    assert_eq!(topology.try_connect(OTHER_EXTERNAL_CLIENT, INGRESS, PORT).unwrap_err().kind(), ErrorKind::TimedOut);

    // With a limit on the ingress node, only some connections succeed. Their number depends on the timing.
    ingress.apply(&mut ingress_balancer, &[with_allow_list_and_limit(ingress.exposed(Protocol::Tcp))]);
    let served = (0..8).filter(|_| topology.try_connect(EXTERNAL_CLIENT, INGRESS, PORT).is_ok()).count();
    assert!((1..8).contains(&served), "{served} of 8");

    // The allow list of the target node also applies to packets from other nodes. Otherwise a client could bypass it by
    // being relayed.
    topology.apply(&mut node_balancer, &[with_allow_list_and_limit(topology.exposed(Protocol::Tcp))]);
    let to = std::net::SocketAddr::new(TARGET_NODE, PORT);
    assert_eq!(ingress.host.try_connect(None, to, REFUSAL_TIME).unwrap_err().kind(), ErrorKind::TimedOut);
}

/// The packets that a balancer has forwarded for its only exposed port.
fn relayed_packets(balancer: &EbpfBalancer) -> u64 {
    balancer.counters().unwrap()[0].packets
}

#[test]
#[ignore = "full tier"]
fn no_packet_is_relayed_twice_and_the_host_serves_clients_if_no_node_responds() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    let mut ingress_balancer = ingress.balancer();
    let mut node_balancer = topology.balancer();
    ingress.apply(&mut ingress_balancer, &[ingress.exposed(Protocol::Tcp)]);
    // Each node's tables place the containers on the other node.
    let ingress_node = Node { id: 1, address: INGRESS_INTERNAL, weight: 1 };
    let exposed =
        ExposedPortConfig { backends: Vec::new(), nodes: vec![ingress_node], ..topology.exposed(Protocol::Tcp) };
    topology.apply(&mut node_balancer, &[exposed]);

    // The ingress node tries the relay, but the target node does not relay the packets back. Nothing responds there, so
    // the host of the ingress node gets the connection.
    let _host = ingress.host.serve("host", INGRESS, PORT);
    let mut connection = topology.connect(EXTERNAL_CLIENT, INGRESS);
    assert_eq!(connection.read_greeting().0, "host");
    assert!(relayed_packets(&ingress_balancer) > 0 && relayed_packets(&node_balancer) == 0);

    // Further connections go directly to the host.
    let before = relayed_packets(&ingress_balancer);
    for _ in 0..4 {
        assert_eq!(topology.connect(EXTERNAL_CLIENT, INGRESS).read_greeting().0, "host");
    }
    assert_eq!(relayed_packets(&ingress_balancer), before);
    connection.echo();
}

#[test]
fn a_relayed_connection_can_reach_a_host_socket() {
    let Some(ingress) = Ingress::new() else { return };
    let topology = &ingress.topology;
    // The target node has no balancer, only an ordinary socket on the exposed port.
    let _server = topology.node.serve("there", TARGET_NODE, PORT);
    let mut ingress_balancer = ingress.balancer();
    ingress.apply(&mut ingress_balancer, &[ingress.exposed(Protocol::Tcp)]);
    let mut connection = topology.connect(EXTERNAL_CLIENT, INGRESS);
    assert_eq!(connection.read_greeting(), ("there".to_owned(), INGRESS_INTERNAL));
    connection.exchange(1 << 20);
}
