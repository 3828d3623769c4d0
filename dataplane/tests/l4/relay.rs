//! Tests clients that reach a node without a matching container: `client` - `entrance` - `node` with its containers.
//! Nothing listens at the entrance unless a test specifies it, so all delivered traffic went through the kernel.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;

use orca_dataplane::l4::{Config, Exposed, Kernel, Node, PathKind, Protocol, XdpMode};

use super::world::*;

/// Between the client and the entrance.
const VISITOR: IpAddr = v4([198, 51, 100, 2]);
const OTHER_VISITOR: IpAddr = v4([198, 51, 100, 3]);
const VISITOR_V6: IpAddr = v6(3, 2);
const ENTRANCE: IpAddr = v4([198, 51, 100, 1]);
const ENTRANCE_V6: IpAddr = v6(3, 1);
/// Between the nodes.
const INNER: IpAddr = v4([203, 0, 113, 1]);
const INNER_V6: IpAddr = v6(4, 1);
const NEXT: IpAddr = v4([203, 0, 113, 2]);
const NEXT_V6: IpAddr = v6(4, 2);

struct Entrance {
    world: World,
    host: Host,
    config: Config,
}

impl Entrance {
    fn new() -> Option<Entrance> {
        let mut world = World::new()?;
        let mut pins = world.config.pins.clone();
        pins.as_mut_os_string().push("-entrance");
        let name = pins.file_name().unwrap().to_str().unwrap().to_owned();
        let host = Host::new(name);
        host.cable("eth0", &world.client, "eth1");
        host.cable("eth1", &world.node, "eth1");
        for (host, device, addresses) in [
            (&host, "eth0", [ENTRANCE, ENTRANCE_V6].as_slice()),
            (&host, "eth1", &[INNER, INNER_V6]),
            (&world.client, "eth1", &[VISITOR, OTHER_VISITOR, VISITOR_V6]),
            (&world.node, "eth1", &[NEXT, NEXT_V6]),
        ] {
            for address in addresses {
                let (bits, flag) = if address.is_ipv4() { (24, "") } else { (64, " nodad") };
                host.ip(&format!("addr add {address}/{bits} dev {device}{flag}"));
            }
        }
        world.nodes = BTreeSet::from([INNER, INNER_V6]);
        world.config.addresses = vec![NEXT, NEXT_V6];
        let config =
            Config { pins, devices: vec!["eth0".to_owned()], addresses: vec![INNER, INNER_V6], xdp: XdpMode::Auto };
        Some(Entrance { world, host, config })
    }

    fn kernel(&self) -> Kernel {
        self.host.inside(|| Kernel::open(&self.config)).unwrap()
    }

    fn apply(&self, kernel: &mut Kernel, exposed: &[Exposed]) {
        let nodes = BTreeSet::from([NEXT, NEXT_V6]);
        assert_eq!(self.host.inside(|| kernel.apply(exposed, &nodes)).unwrap(), []);
    }

    /// An exposed port whose containers are all on the other node.
    fn exposed(&self, protocol: Protocol) -> Exposed {
        let node = |address| Node { id: 2, address, weight: 1 };
        Exposed { backends: Vec::new(), nodes: [NEXT, NEXT_V6].map(node).into(), ..self.world.exposed(protocol) }
    }
}

impl Drop for Entrance {
    fn drop(&mut self) {
        Kernel::remove(&self.config.pins).unwrap();
    }
}

#[test]
fn clients_are_sent_on_to_a_node_that_has_a_container() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    // No packet is routed through the host.
    entrance.host.forward(false);
    let (mut here, mut there) = (entrance.kernel(), world.kernel());
    world.apply(&mut there, &[Protocol::Tcp, Protocol::Udp].map(|protocol| world.exposed(protocol)));
    entrance.apply(&mut here, &[Protocol::Tcp, Protocol::Udp].map(|protocol| entrance.exposed(protocol)));
    for (visitor, to, seen) in [(VISITOR, ENTRANCE, INNER), (VISITOR_V6, ENTRANCE_V6, INNER_V6)] {
        let mut names = BTreeSet::new();
        for _ in 0..32 {
            let (name, from) = world.connect(visitor, to).hello();
            assert_eq!(from, seen);
            names.insert(name);
        }
        assert!(names.len() == 2, "only {names:?} of two");
        let mut connection = world.connect(visitor, to);
        connection.hello();
        connection.exchange(8 << 20);
        for _ in 0..8 {
            assert_eq!(world.ask(visitor, to), seen);
        }
        world.client.echo_fragments(visitor, to);
    }
    let counters = here.counters().unwrap();
    let tcp = counters.iter().find(|counters| counters.protocol == Protocol::Tcp).unwrap();
    assert!(tcp.connections == 66 && tcp.packets >= 3 * 66, "{tcp:?}");
}

#[test]
fn tcp_is_relayed_through_a_network_with_a_smaller_mtu() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    entrance.host.forward(false);
    for host in [&entrance.host, &world.node] {
        host.ip("link set dev eth1 mtu 1400");
    }
    let (mut here, mut there) = (entrance.kernel(), world.kernel());
    world.apply(&mut there, &[world.exposed(Protocol::Tcp)]);
    entrance.apply(&mut here, &[Protocol::Tcp, Protocol::Udp].map(|protocol| entrance.exposed(protocol)));
    for (visitor, to) in [(VISITOR, ENTRANCE), (VISITOR_V6, ENTRANCE_V6)] {
        let mut connection = world.connect(visitor, to);
        connection.hello();
        connection.exchange(1 << 20);
    }
    let paths = here.paths();
    assert_eq!([paths[0].kind, paths[1].kind], [PathKind::Relay, PathKind::Userspace]);
    assert!(paths[1].reason.as_ref().unwrap().contains("1400"), "{paths:?}");
}

#[test]
fn a_connection_stays_with_its_node_whatever_happens_at_the_entrance() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    let (mut here, mut there) = (entrance.kernel(), world.kernel());
    let mut exposed = world.exposed(Protocol::Tcp);
    world.apply(&mut there, &[exposed.clone()]);
    entrance.apply(&mut here, &[entrance.exposed(Protocol::Tcp)]);
    let mut old: Vec<_> = (0..16).map(|_| world.connect(VISITOR, ENTRANCE)).collect();
    old.iter_mut().for_each(|connection| drop(connection.hello()));

    drop(here);
    old.iter_mut().for_each(Connection::echo);
    old.push(world.connect(VISITOR, ENTRANCE));
    old.last_mut().unwrap().hello();
    let mut here = entrance.kernel();
    old.iter_mut().for_each(Connection::echo);

    // The containers drain one after the other, and the host then accepts new clients.
    exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == 1);
    world.apply(&mut there, &[exposed.clone()]);
    old.iter_mut().for_each(Connection::echo);
    let _host = entrance.host.serve("host", ENTRANCE, PORT);
    entrance.apply(&mut here, &[Exposed { nodes: Vec::new(), ..entrance.exposed(Protocol::Tcp) }]);
    exposed.backends.iter_mut().for_each(|backend| backend.draining = true);
    world.apply(&mut there, &[exposed]);
    let mut newer = world.connect(VISITOR, ENTRANCE);
    assert_eq!(newer.hello().0, "host");
    old.iter_mut().for_each(Connection::echo);
    // Switch back. The host keeps its existing connections.
    entrance.apply(&mut here, &[entrance.exposed(Protocol::Tcp)]);
    newer.echo();
    old.iter_mut().for_each(Connection::echo);
}

#[test]
fn limits_are_those_of_the_node_where_a_client_arrives() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    let (mut here, mut there) = (entrance.kernel(), world.kernel());
    let limited = |exposed| Exposed { connections_per_second: Some(2), ..exposed };
    let restricted = |exposed| Exposed { from: vec![VISITOR.into()], ..limited(exposed) };
    world.apply(&mut there, &[limited(world.exposed(Protocol::Tcp))]);
    let unlimited = Exposed { connections_per_second: None, ..restricted(entrance.exposed(Protocol::Tcp)) };
    entrance.apply(&mut here, &[unlimited]);
    for _ in 0..16 {
        assert_eq!(world.connect(VISITOR, ENTRANCE).hello().1, INNER);
    }
    assert_eq!(world.try_connect(OTHER_VISITOR, ENTRANCE, PORT).unwrap_err().kind(), ErrorKind::TimedOut);
    entrance.apply(&mut here, &[restricted(entrance.exposed(Protocol::Tcp))]);
    let served = (0..8).filter(|_| world.try_connect(VISITOR, ENTRANCE, PORT).is_ok()).count();
    assert!((1..8).contains(&served), "{served} of 8");
    // The list applies to other nodes too. Otherwise their programs could bypass it.
    world.apply(&mut there, &[restricted(world.exposed(Protocol::Tcp))]);
    let to = std::net::SocketAddr::new(NEXT, PORT);
    assert_eq!(entrance.host.try_connect(None, to, REFUSAL_TIME).unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn no_packet_is_sent_on_twice_and_the_host_serves_those_whom_no_node_answers() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    let (mut here, mut there) = (entrance.kernel(), world.kernel());
    entrance.apply(&mut here, &[entrance.exposed(Protocol::Tcp)]);
    // Each thinks that the other has the containers.
    let back = Node { id: 1, address: INNER, weight: 1 };
    let exposed = Exposed { backends: Vec::new(), nodes: vec![back], ..world.exposed(Protocol::Tcp) };
    world.apply(&mut there, &[exposed]);
    let _host = entrance.host.serve("host", ENTRANCE, PORT);
    let mut connection = world.connect(VISITOR, ENTRANCE);
    assert_eq!(connection.hello().0, "host");
    let sent_on = |kernel: &Kernel| kernel.counters().unwrap()[0].packets;
    assert!(sent_on(&here) > 0 && sent_on(&there) == 0);
    // From now on without a detour.
    let before = sent_on(&here);
    for _ in 0..4 {
        assert_eq!(world.connect(VISITOR, ENTRANCE).hello().0, "host");
    }
    assert_eq!(sent_on(&here), before);
    connection.echo();
}

#[test]
fn a_node_may_serve_by_a_program_of_its_own() {
    let Some(entrance) = Entrance::new() else { return };
    let world = &entrance.world;
    let _there = world.node.serve("there", NEXT, PORT);
    let mut here = entrance.kernel();
    entrance.apply(&mut here, &[entrance.exposed(Protocol::Tcp)]);
    let mut connection = world.connect(VISITOR, ENTRANCE);
    assert_eq!(connection.hello(), ("there".to_owned(), INNER));
    connection.exchange(1 << 20);
}
