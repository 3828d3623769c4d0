//! Orca's loader on Debian 12's Linux 6.1, which has no tcx and a stricter verifier than newer kernels. The same
//! boot tests the [WireGuard tunnel](wireguard).
//!
//! The guest runs this same test. There it is the node, with its containers in network namespaces and a virtio_net device. On
//! the host it is the client, in a namespace that holds only the other end of that device. The two take turns: the guest
//! announces a step on its console and waits until the host has sent its traffic.

mod guest;
mod wireguard;

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd as _;

use guest::{Guest, step};
use orca_dataplane::l4::direct::{Direct, Service};
use orca_dataplane::l4::lookup::{Destination, Listener, Lookup, Sockets};
use orca_dataplane::l4::{Config, EbpfBalancer, ExposedPortConfig, Protocol, Reason, TcAttachment, XdpMode};
use orca_model::collections::SortedSet;

use crate::skip;
use crate::topology::*;

/// The environment variable with the reason to skip this test; `cargo xtask test` sets it where it cannot prepare the
/// guest.
const SKIP_VARIABLE: &str = "ORCA_TEST_SKIP_QEMU";
/// The variable that names the list of tests that need Docker, machines or qemu. `cargo xtask ci` limits their number.
const CONTAINER_TESTS_FILE_VARIABLE: &str = "ORCA_TEST_CONTAINER_TESTS";
const TEST_NAME: &str = "l4::qemu::linux_6_1_balances_and_limits_under_clsact";

const GUEST: IpAddr = v4([198, 51, 100, 1]);
const EXTERNAL_CLIENT: IpAddr = v4([198, 51, 100, 2]);
const FLOODER: IpAddr = v4([198, 51, 100, 3]);
/// The limit of the UDP port, and a burst that would be within it only if it took 40 seconds.
const PACKETS_PER_SECOND: u32 = 5;
const BURST: u64 = 200;

#[test]
#[ignore = "full tier"]
fn linux_6_1_balances_and_limits_under_clsact() {
    if wireguard::run_child() {
        return;
    }
    if guest::is_guest() {
        return run_node();
    }

    skip::add_test_to_file(CONTAINER_TESTS_FILE_VARIABLE);
    match std::env::var(SKIP_VARIABLE) {
        Ok(reason) => skip::record(&reason),
        Err(_) if skip::should_skip_without_root() => {}
        Err(_) => run_client(),
    }
}

fn run_client() {
    let host = Host::new(format!("orca-qemu-{}", std::process::id()));
    host.ip("tuntap add dev tap0 mode tap vnet_hdr");
    host.ip(&format!("addr add {EXTERNAL_CLIENT}/24 dev tap0"));
    host.ip(&format!("addr add {FLOODER}/24 dev tap0"));
    host.ip("link set tap0 up");

    let mut guest = Guest::boot(&host, "tap0", TEST_NAME);
    let connect = || {
        let mut connection =
            host.try_connect(Some(EXTERNAL_CLIENT), SocketAddr::new(GUEST, PORT), RESPONSE_TIME_MAX).unwrap();
        let (name, observed_client) = connection.read_greeting();
        assert_eq!(observed_client, EXTERNAL_CLIENT);
        (name, connection)
    };

    // Nothing listens on the node's port, so only the programs can deliver these.
    let (names, mut open): (SortedSet<_>, Vec<_>) = guest.at_step("balancing", || (0..32).map(|_| connect()).unzip());
    assert_eq!(names.len(), 2, "{names:?}");
    open.truncate(4);
    // The flooding socket stays open: the guest would also count the ICMP errors of a closed socket.
    let _flooder = guest.at_step("limiting", || {
        let socket = host.run_in_namespace(|| UdpSocket::bind((FLOODER, 0))).unwrap();
        for _ in 0..BURST {
            socket.send_to(b"flood", (GUEST, PORT)).unwrap();
        }
        // It is queued behind the burst, so the guest has counted all of that when the response arrives.
        assert_eq!(host.observed_source(EXTERNAL_CLIENT, GUEST), EXTERNAL_CLIENT);
        socket
    });

    for name in ["no process", "replaced", "qdisc restored", "xdp on", "xdp off"] {
        guest.at_step(name, || {
            open.iter_mut().for_each(Connection::echo);
            connect().1.exchange(256 << 10);
        });
    }
    guest.at_step("removed", || assert_eq!(connect().0, "host"));
    guest.finish();
}

fn run_node() {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    assert!(release.starts_with("6.1."), "{release}");

    let topology = Topology::new().unwrap();
    topology.node.move_device_here("eth0", "virtio0");
    topology.node.ip(&format!("addr add {GUEST}/24 dev virtio0"));
    topology.node.ip("link set virtio0 up");

    let config = Config { devices: vec!["virtio0".to_owned()], ..topology.config.clone() };
    let open = || topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    let filters = || {
        ["virtio0", "to-a", "to-b"].map(|device| {
            topology.node.output(&format!("tc filter show dev {device} ingress")).matches("orca-").count()
        })
    };
    let limited = ExposedPortConfig { packets_per_second: Some(PACKETS_PER_SECOND), ..topology.exposed(Protocol::Udp) };
    let exposed = [topology.exposed(Protocol::Tcp), limited];

    let mut balancer = open();
    let hook = &balancer.hooks()[0];
    assert!(!hook.is_xdp && hook.tc == TcAttachment::Clsact && hook.reason.contains("virtio_net"), "{hook}");
    topology.apply(&mut balancer, &exposed);
    step("balancing");
    step("limiting");

    let udp = balancer.counters().unwrap().into_iter().find(|counters| counters.protocol == Protocol::Udp).unwrap();
    let (_, dropped) = udp.drops.into_iter().find(|(reason, _)| *reason == Reason::TooManyPackets).unwrap();
    assert!(dropped > 0 && dropped + udp.packets == BURST + 1, "{udp:?}");

    drop(balancer);
    step("no process");
    let mut balancer = open();
    assert_eq!(filters(), [1, 1, 1]);
    step("replaced");
    topology.node.output("tc qdisc del dev virtio0 clsact");
    topology.apply(&mut balancer, &exposed);
    step("qdisc restored");

    for (mode, name) in [(XdpMode::On, "xdp on"), (XdpMode::Off, "xdp off")] {
        topology.node.run_in_namespace(|| balancer.set_xdp(mode)).unwrap();
        let is_attached = topology.node.output("ip link show dev virtio0").contains("prog/xdp");
        assert_eq!([is_attached, balancer.hooks()[0].is_xdp], [mode == XdpMode::On; 2], "{}", balancer.summary());
        step(name);
    }

    // Remove the programs, as `orca dataplane off` does when no server runs.
    drop(balancer);
    topology.node.run_in_namespace(|| EbpfBalancer::remove(&config.pins)).unwrap();
    assert_eq!(filters(), [0, 0, 0]);
    let _host = topology.node.serve("host", GUEST, PORT);
    step("removed");

    connect_directly(&topology);
    check_socket_lookup(&topology);
    wireguard::connection_survives_kill(TEST_NAME);
}

/// The programs of `direct.o` connect one container to the other by a virtual address.
fn connect_directly(topology: &Topology) {
    let network = Ipv4Addr::new(10, 9, 0, 0);
    let service = SocketAddrV4::new(Ipv4Addr::new(10, 212, 0, 16), 5432);
    let [a, b] = &topology.containers[..] else { panic!("there are two") };
    let IpAddr::V4(replica) = b.address else { panic!("containers have IPv4 addresses") };

    let mut direct = Direct::open("/sys/fs/bpf/direct".as_ref()).unwrap();
    let replicas = vec![(SocketAddrV4::new(replica, CONTAINER_PORT), 1)];
    direct.apply(&[Service { network, address: service, is_shared: false, needs_tunnel: false, replicas }]).unwrap();
    direct.admit(File::open(a.host.namespace()).unwrap(), network).unwrap();
    assert_eq!(a.host.connect((*service.ip()).into(), service.port()).read_greeting(), ("b".to_owned(), a.address));
}

/// The `sk_lookup` program of `direct.o` gives a connection for any port of a virtual address to one socket of the
/// node.
fn check_socket_lookup(topology: &Topology) {
    let range = "10.213.0.0/16";
    let address = Ipv4Addr::new(10, 213, 0, 16);
    topology.node.ip(&format!("route add local {range} dev lo"));
    let tcp = topology.node.serve("steered", BRIDGE, OTHER_PORT);
    let udp = topology.node.run_in_namespace(|| UdpSocket::bind((BRIDGE, OTHER_PORT))).unwrap();

    let sockets = [Sockets { listener: Listener::Forwarder, tcp: tcp.as_fd(), udp: udp.as_fd() }];
    let destinations = [(Destination { address, port: None }, Listener::Forwarder)].into();
    let attach = || Lookup::attach("/sys/fs/bpf/direct".as_ref(), range.parse().unwrap(), &sockets, destinations);
    let _lookup = topology.node.run_in_namespace(attach).unwrap();
    assert_eq!(topology.containers[0].host.connect(address.into(), 5432).read_greeting().0, "steered");
}
