//! Tests load balancing in the kernel, in network namespaces: clients, a node with a bridge, and two containers on it.
//! Without root the tests are counted as skipped.

mod direct;
mod qemu;
mod relay;
mod xdp_probe;

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{fs, thread};

use orca_dataplane::l4::{CALLS_TO_SETTLE, EbpfBalancer, ExposedPortConfig, PathKind, Protocol, Reason, XdpMode};
use orca_ebpf::{COMPATIBLE_LAYOUT, LAYOUT};
use orca_model::collections::SortedSet;

use crate::topology::*;

#[test]
fn clients_reach_every_container_and_keep_their_address() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let exposed = [topology.exposed(Protocol::Tcp), topology.exposed(Protocol::Udp)];
    topology.apply(&mut balancer, &exposed);

    for (node, client) in [(NODE, CLIENT), (NODE_V6, CLIENT_V6)] {
        let mut reached = SortedSet::new();
        for _ in 0..32 {
            let (name, observed_client) = topology.connect(client, node).read_greeting();
            assert_eq!(observed_client, client);
            reached.insert(name);
        }
        assert!(reached.len() == 2, "only {reached:?} of two");
        for _ in 0..8 {
            assert_eq!(topology.observed_source(client, node), client);
        }
    }

    let counters = balancer.counters().unwrap();
    let tcp = counters.iter().find(|counters| counters.protocol == Protocol::Tcp).unwrap();
    assert!(tcp.connections == 64 && tcp.packets >= 3 * 64 && tcp.bytes > 64 * 60, "{tcp:?}");
}

fn drain_only(exposed: &mut ExposedPortConfig, id: u64) {
    exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == id);
}

fn is_served_only_by(topology: &Topology, name: &str) -> bool {
    (0..16).all(|_| topology.connect(CLIENT, NODE).read_greeting().0 == name)
}

#[test]
fn a_connection_outlives_the_draining_of_its_container_and_the_end_of_the_process() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let mut exposed = topology.exposed(Protocol::Tcp);
    topology.apply(&mut balancer, &[exposed.clone()]);
    let mut old_connections: Vec<_> = (0..16).map(|_| topology.connect(CLIENT, NODE)).collect();
    let names: Vec<_> = old_connections.iter_mut().map(|connection| connection.read_greeting().0).collect();
    assert!(names.iter().any(|name| name == "a") && names.iter().any(|name| name == "b"), "{names:?}");

    drain_only(&mut exposed, 1);
    topology.apply(&mut balancer, &[exposed.clone()]);
    assert!(is_served_only_by(&topology, "b"));
    old_connections.iter_mut().for_each(Connection::echo);

    drop(balancer);
    old_connections.iter_mut().for_each(Connection::echo);
    assert!(is_served_only_by(&topology, "b"));
    let mut balancer = topology.balancer();
    old_connections.iter_mut().for_each(Connection::echo);

    // Now the other container drains, so connections to both containers share the same slots of the Maglev table.
    let mut newer: Vec<_> = (0..16).map(|_| topology.connect(CLIENT, NODE)).collect();
    newer.iter_mut().for_each(|connection| assert_eq!(connection.read_greeting().0, "b"));
    drain_only(&mut exposed, 2);
    topology.apply(&mut balancer, &[exposed]);
    assert!(is_served_only_by(&topology, "a"));
    old_connections.iter_mut().chain(&mut newer).for_each(Connection::echo);
}

/// Stops the client threads, even if the test fails while they run.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_connection_breaks_while_everything_changes() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let mut exposed = topology.exposed(Protocol::Tcp);
    topology.apply(&mut balancer, &[exposed.clone()]);

    let is_stopped = AtomicBool::new(false);
    let connections = AtomicUsize::new(0);
    let run_client = || {
        while !is_stopped.load(Ordering::Relaxed) {
            let mut connection = topology.connect(CLIENT, NODE);
            connection.read_greeting();
            connection.echo();
            connections.fetch_add(1, Ordering::Relaxed);
        }
    };

    let mut old_connections: Vec<Connection> = Vec::new();
    thread::scope(|scope| {
        let clients = [scope.spawn(run_client), scope.spawn(run_client)];
        let stop_guard = StopOnDrop(&is_stopped);
        // The draining container: the first, the second or none.
        for draining in [1, 2, 0, 2, 1, 0, 1, 0, 2, 1] {
            old_connections.extend((0..8).map(|_| topology.connect(CLIENT, NODE)));
            old_connections.iter_mut().rev().take(8).for_each(|connection| drop(connection.read_greeting()));
            exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == draining);
            topology.apply(&mut balancer, &[exposed.clone()]);
            for _ in 0..CALLS_TO_SETTLE {
                topology.node.run_in_namespace(|| balancer.maintain()).unwrap();
            }
            if draining == 0 {
                drop(balancer);
                balancer = topology.balancer();
            }
            old_connections.iter_mut().for_each(Connection::echo);
        }
        drop(stop_guard);
        clients.into_iter().for_each(|client| client.join().unwrap());
    });
    assert!(connections.into_inner() > 0);
}

#[test]
fn a_flood_is_dropped_and_others_are_served() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let exposed = ExposedPortConfig { connections_per_second: Some(1), ..topology.exposed(Protocol::Tcp) };
    topology.apply(&mut balancer, &[exposed]);
    let served = (0..6).filter(|_| topology.try_connect(CLIENT, NODE, PORT).is_ok()).count();
    assert!((1..6).contains(&served), "{served} of 6");
    assert_eq!(topology.connect(OTHER_CLIENT, NODE).read_greeting().1, OTHER_CLIENT);
    let drops = balancer.counters().unwrap()[0].drops;
    assert!(drops.iter().all(|(reason, count)| (*reason == Reason::TooManyConnections) == (*count > 0)), "{drops:?}");
}

#[test]
fn only_clients_on_the_allow_list_can_connect() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let from = vec![CLIENT.into()];
    topology.apply(&mut balancer, &[ExposedPortConfig { from, ..topology.exposed(Protocol::Tcp) }]);
    topology.connect(CLIENT, NODE).read_greeting();
    assert_eq!(topology.try_connect(OTHER_CLIENT, NODE, PORT).unwrap_err().kind(), ErrorKind::TimedOut);
    let from = vec![OTHER_CLIENT.into()];
    topology.apply(&mut balancer, &[ExposedPortConfig { from, ..topology.exposed(Protocol::Tcp) }]);
    topology.connect(OTHER_CLIENT, NODE).read_greeting();
    assert_eq!(topology.try_connect(CLIENT, NODE, PORT).unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn other_traffic_is_not_affected() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    topology.apply(&mut balancer, &[topology.exposed(Protocol::Tcp)]);
    let a = topology.containers[0].address;
    let b = topology.containers[1].address;
    // Connections from the host's proxy and probes, from a peer, and from the container itself.
    assert_eq!(topology.node.connect(a, CONTAINER_PORT).read_greeting(), ("a".to_owned(), BRIDGE));
    assert_eq!(topology.containers[1].host.connect(a, CONTAINER_PORT).read_greeting(), ("a".to_owned(), b));

    let outside = topology.client.serve("outside", CLIENT, PORT);
    assert_eq!(topology.containers[0].host.connect(CLIENT, PORT).read_greeting(), ("outside".to_owned(), a));
    drop(outside);

    // The host handles ports that are not exposed or have no local container.
    let _host = topology.node.serve("host", NODE, OTHER_PORT);
    assert_eq!(topology.client.connect(NODE, OTHER_PORT).read_greeting().0, "host");
    let empty = ExposedPortConfig { port: OTHER_PORT, backends: Vec::new(), ..topology.exposed(Protocol::Tcp) };
    topology.apply(&mut balancer, &[empty]);
    assert_eq!(topology.client.connect(NODE, OTHER_PORT).read_greeting().0, "host");
}

#[test]
fn connections_that_the_host_accepted_stay_with_it() {
    let Some(topology) = Topology::new() else { return };
    let _host = topology.node.serve("host", NODE, PORT);
    let mut balancer = topology.balancer();
    let mut old_connections = topology.connect(CLIENT, NODE);
    assert_eq!(old_connections.read_greeting().0, "host");
    topology.apply(&mut balancer, &[topology.exposed(Protocol::Tcp)]);
    old_connections.echo();
    assert_ne!(topology.connect(CLIENT, NODE).read_greeting().0, "host");
    for _ in 0..2 * CALLS_TO_SETTLE {
        topology.node.run_in_namespace(|| balancer.maintain()).unwrap();
    }
    old_connections.echo();
    EbpfBalancer::remove(&topology.config.pins).unwrap();
    assert_eq!(topology.connect(CLIENT, NODE).read_greeting().0, "host");
}

#[test]
fn replies_come_from_the_address_that_the_client_used() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    topology.apply(
        &mut balancer,
        &[topology.exposed(Protocol::Tcp), ExposedPortConfig { port: OTHER_PORT, ..topology.exposed(Protocol::Tcp) }],
    );
    for (node, port) in
        [(NODE, PORT), (NODE, OTHER_PORT), (NODE_SECOND_ADDRESS, PORT), (NODE_SECOND_ADDRESS, OTHER_PORT)]
    {
        let mut connection = topology.client.connect(node, port);
        assert_eq!(connection.read_greeting().1, CLIENT, "{node}:{port}");
        connection.echo();
    }
}

#[test]
fn large_datagrams_pass_in_both_directions() {
    let Some(topology) = Topology::new() else { return };
    topology.node.set_forwarding(false);
    let mut balancer = topology.balancer();
    topology.apply(&mut balancer, &[topology.exposed(Protocol::Udp)]);
    for (client, node) in [(CLIENT, NODE), (CLIENT, NODE_SECOND_ADDRESS), (CLIENT_V6, NODE_V6)] {
        topology.client.echo_fragments(client, node);
    }
}

fn dropped_packets(balancer: &EbpfBalancer) -> u64 {
    balancer.counters().unwrap()[0].drops.iter().map(|(_, count)| count).sum::<u64>()
}

#[test]
fn a_port_of_the_host_is_limited_on_new_addresses_and_other_interfaces() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let exposed = [ExposedPortConfig {
        backends: Vec::new(),
        connections_per_second: Some(1),
        ..topology.exposed(Protocol::Tcp)
    }];
    topology.apply(&mut balancer, &exposed);
    topology.node.run_in_namespace(|| balancer.maintain()).unwrap();

    topology.node.ip("addr add 192.0.2.5/24 dev eth0");
    topology.node.add_veth("eth1", &topology.client, "eth1");
    topology.node.ip("addr add 198.51.100.1/24 dev eth1");
    topology.client.ip("addr add 198.51.100.2/24 dev eth1");
    assert!(topology.node.run_in_namespace(|| balancer.maintain()).unwrap());
    topology.apply(&mut balancer, &exposed);
    assert_eq!(balancer.paths()[0].kind, PathKind::Userspace);

    for (client, node) in [(CLIENT, v4([192, 0, 2, 5])), (v4([198, 51, 100, 2]), v4([198, 51, 100, 1]))] {
        let _host = topology.node.serve("host", node, PORT);
        let before = dropped_packets(&balancer);
        assert_eq!(topology.connect(client, node).read_greeting().0, "host");
        assert!((0..6).any(|_| topology.try_connect(client, node, PORT).is_err()), "{node}");
        assert!(dropped_packets(&balancer) > before, "{node}");
    }
}

/// Creates a table for relayed connections as [`COMPATIBLE_LAYOUT`] has them.
fn pin_earlier_relay_table(path: &std::path::Path) {
    let object = aya::include_bytes_aligned!("../../src/l4/kernel.o");
    let mut loader = aya::EbpfLoader::new();
    loader.map_max_entries("FLEETING", 131_072).map_pin_path("FLEETING", path).load(object).unwrap();
}

#[test]
fn connections_survive_an_upgrade_from_the_compatible_layout() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let mut exposed = topology.exposed(Protocol::Tcp);
    topology.apply(&mut balancer, &[exposed.clone()]);
    let mut open: Vec<_> = (0..16).map(|_| topology.connect(CLIENT, NODE_SECOND_ADDRESS)).collect();
    open.iter_mut().for_each(|connection| drop(connection.read_greeting()));
    // New maps would send the connections of the draining container to the other one.
    exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == 1);
    topology.apply(&mut balancer, &[exposed.clone()]);
    drop(balancer);

    let current = fs::read_dir(&topology.config.pins).unwrap().next().unwrap().unwrap().path();
    let namespace = current.file_name().unwrap().to_str().unwrap().strip_prefix(&format!("{LAYOUT}-")).unwrap();
    let earlier = current.with_file_name(format!("{COMPATIBLE_LAYOUT}-{namespace}"));
    fs::rename(&current, &earlier).unwrap();
    for added in ["LOCAL_PORTS", "GENERATION", "DISTANT", "DRAINING", "SHARES", "PASSED_SYNS", "UDP_FLOWS", "FRAGMENTS"]
    {
        fs::remove_file(earlier.join(added)).unwrap();
    }
    // That layout has preallocated tables for relayed connections, and one of them is larger.
    for name in ["RELAYED", "FLEETING"] {
        fs::remove_file(earlier.join(name)).unwrap();
        pin_earlier_relay_table(&earlier.join(name));
    }
    let mut balancer = topology.balancer();
    open.iter_mut().for_each(Connection::echo);
    topology.apply(&mut balancer, &[exposed]);
    assert!(!earlier.exists());
    open.iter_mut().for_each(Connection::echo);
    assert_eq!(topology.connect(CLIENT, NODE).read_greeting().0, "b");
}

#[test]
fn connections_survive_an_upgrade_from_the_release_without_a_generation() {
    let Some(topology) = Topology::new() else { return };
    let mut balancer = topology.balancer();
    let mut exposed = topology.exposed(Protocol::Tcp);
    topology.apply(&mut balancer, &[exposed.clone()]);
    let mut open: Vec<_> = (0..16).map(|_| topology.connect(CLIENT, NODE)).collect();
    open.iter_mut().for_each(|connection| drop(connection.read_greeting()));
    exposed.backends.iter_mut().for_each(|backend| backend.draining = backend.id == 1);
    topology.apply(&mut balancer, &[exposed.clone()]);
    drop(balancer);

    // That release has the same maps, except for this one.
    let directory = fs::read_dir(&topology.config.pins).unwrap().next().unwrap().unwrap().path();
    fs::remove_file(directory.join("GENERATION")).unwrap();

    let mut balancer = topology.balancer();
    open.iter_mut().for_each(Connection::echo);
    topology.apply(&mut balancer, &[exposed]);
    open.iter_mut().for_each(Connection::echo);
    assert_eq!(topology.connect(CLIENT, NODE).read_greeting().0, "b");
}

#[test]
fn bulk_transfers_work_without_ip_forwarding_and_with_a_small_mtu() {
    let Some(topology) = Topology::new() else { return };
    // As with Docker's firewall, which drops packets from outside that are already addressed to a container.
    topology.node.set_forwarding(false);
    let mut balancer = topology.balancer();
    topology.apply(&mut balancer, &[topology.exposed(Protocol::Tcp)]);
    let exchange = |client, node, length| {
        let mut connection = topology.connect(client, node);
        connection.read_greeting();
        connection.exchange(length);
    };
    exchange(CLIENT, NODE, 8 << 20);
    exchange(CLIENT_V6, NODE_V6, 8 << 20);

    // The host then reports the MTU to the containers, as it does for all other traffic.
    topology.node.set_forwarding(true);
    topology.node.ip("link set dev eth0 mtu 1400");
    // The client also limits its packet size, without advertising that.
    topology.client.ip("route change 192.0.2.0/24 dev eth0 mtu 1400 advmss 1460");
    topology.client.ip("-6 route change 2001:db8:0:1::/64 dev eth0 metric 256 mtu 1400 advmss 1440");
    topology.apply(&mut balancer, &[topology.exposed(Protocol::Tcp)]);
    exchange(CLIENT, NODE, 1 << 20);
    exchange(CLIENT_V6, NODE_V6, 1 << 20);
}

#[test]
fn xdp_is_attached_if_the_driver_supports_it() {
    let Some(topology) = Topology::new() else { return };
    let config = topology.with_tap();
    let balancer = topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    assert!(balancer.hooks()[0].is_xdp, "{}", balancer.summary());
    drop(balancer);
    // Open again, with the existing pins.
    let mut balancer = topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    assert!(balancer.hooks()[0].is_xdp, "{}", balancer.summary());
    // And again with a device that was removed and re-created.
    topology.node.ip("link del dev tap0");
    topology.with_tap();
    topology.apply(&mut balancer, &[]);
    assert!(balancer.hooks()[0].is_xdp, "{}", balancer.summary());
    EbpfBalancer::remove(&config.pins).unwrap();
    assert!(!config.pins.exists());
}

#[test]
fn a_change_of_the_xdp_mode_attaches_and_detaches_immediately() {
    let Some(topology) = Topology::new() else { return };
    let config = topology.with_tap();
    let mut balancer = topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    for (mode, is_xdp, reason) in [
        (XdpMode::Off, false, "xdp = \"off\""),
        (XdpMode::On, true, "xdp = \"on\""),
        (XdpMode::Auto, false, "the tun driver is not known"),
        (XdpMode::On, true, "xdp = \"on\""),
    ] {
        topology.node.run_in_namespace(|| balancer.set_xdp(mode)).unwrap();
        let hook = &balancer.hooks()[0];
        assert!(hook.is_xdp == is_xdp && hook.reason.starts_with(reason), "{mode:?}: {hook}");
        assert_eq!(topology.node.output("ip link show dev tap0").contains("prog/xdp"), is_xdp, "{mode:?}");
    }
    // As after an upgrade from a release that attached XDP wherever the driver accepted it.
    drop(balancer);
    let config = orca_dataplane::l4::Config { xdp: XdpMode::Auto, ..config };
    topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    assert!(!topology.node.output("ip link show dev tap0").contains("prog/xdp"));
    EbpfBalancer::remove(&config.pins).unwrap();
}
