//! Tests that containers connecting to a service's virtual address are connected directly to each other.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use orca_dataplane::l4::direct::{Direct, Service};
use orca_model::collections::SortedSet;

use crate::topology::*;

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 212, 0, 16);
const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 0);
/// The port that the service declares and callers use; containers listen on another one.
const DECLARED_PORT: u16 = 5432;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The test's pin directory. Dropping it removes the programs and maps.
struct PinGuard(PathBuf);

impl Drop for PinGuard {
    fn drop(&mut self) {
        Direct::remove(&self.0).unwrap();
    }
}

fn pins(topology: &Topology) -> PinGuard {
    let mut pins = topology.config.pins.clone();
    pins.as_mut_os_string().push("-direct");
    PinGuard(pins)
}

fn service(replicas: &[&Container]) -> Service {
    let replicas = replicas.iter().map(weighted_address).collect();
    Service {
        network: NETWORK,
        address: SocketAddrV4::new(SERVICE, DECLARED_PORT),
        is_shared: false,
        needs_tunnel: false,
        replicas,
    }
}

fn weighted_address(container: &&Container) -> (SocketAddrV4, u16) {
    match container.address {
        IpAddr::V4(address) => (SocketAddrV4::new(address, CONTAINER_PORT), 1),
        IpAddr::V6(_) => panic!("containers of these tests are known by IPv4"),
    }
}

/// Returns the responding server, the client address that it sees, and the peer address of the caller's socket.
fn connect_and_greet(from: &Host, to: &str) -> (String, IpAddr, SocketAddr) {
    let stream = from.run_in_namespace(|| TcpStream::connect_timeout(&to.parse().unwrap(), TIMEOUT)).unwrap();
    let peer = stream.peer_addr().unwrap();
    let mut line = String::new();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(stream).read_line(&mut line).unwrap();
    let (name, observed_client) = line.trim().split_once(' ').unwrap();
    (name.to_owned(), observed_client.parse().unwrap(), peer)
}

fn open_namespace(host: &Host) -> File {
    File::open(host.namespace()).unwrap()
}

#[test]
fn a_connection_to_a_service_address_reaches_a_replica() {
    let Some(topology) = Topology::new() else { return };
    let pins = pins(&topology);
    let [a, b] = &topology.containers[..] else { panic!("there are two") };
    let mut direct = Direct::open(&pins.0).unwrap();
    direct.apply(&[service(&[a, b])]).unwrap();
    direct.admit(open_namespace(&a.host), NETWORK).unwrap();
    assert!(direct.admit(File::open("/proc/self/ns/net").unwrap(), NETWORK).is_err(), "this is the host's own");

    for service_address in [format!("{SERVICE}:{DECLARED_PORT}"), format!("[::ffff:{SERVICE}]:{DECLARED_PORT}")] {
        let mut reached = SortedSet::new();
        for _ in 0..64 {
            let (name, observed_client, peer) = connect_and_greet(&a.host, &service_address);
            assert_eq!((observed_client, peer), (a.address, service_address.parse().unwrap()));
            reached.insert(name);
        }
        assert_eq!(reached.len(), 2, "{reached:?}");
    }
    // Ports other than the service's declared one map to the same port on the replica.
    direct.apply(&[service(&[b])]).unwrap();
    assert_eq!(connect_and_greet(&a.host, &format!("{SERVICE}:{CONTAINER_PORT}")).0, "b");

    // Neither the other container nor the host is redirected.
    let service_address = SocketAddr::from((SERVICE, DECLARED_PORT));
    for unadmitted in [&b.host, &topology.client] {
        unadmitted
            .run_in_namespace(|| TcpStream::connect_timeout(&service_address, Duration::from_millis(300)))
            .unwrap_err();
    }

    // The state survives the death of the process, and the next process takes it over.
    drop(direct);
    assert_eq!(connect_and_greet(&a.host, &service_address.to_string()).0, "b");
    let mut direct = Direct::open(&pins.0).unwrap();
    assert_eq!(connect_and_greet(&a.host, &service_address.to_string()).0, "b");
    direct.apply(&[service(&[a])]).unwrap();
    assert_eq!(connect_and_greet(&a.host, &service_address.to_string()).0, "a");
    direct.apply(&[]).unwrap();
    a.host.run_in_namespace(|| TcpStream::connect_timeout(&service_address, Duration::from_millis(300))).unwrap_err();
}

#[test]
fn datagrams_go_to_one_replica_and_replies_come_from_the_service() {
    let Some(topology) = Topology::new() else { return };
    let pins = pins(&topology);
    let [a, b] = &topology.containers[..] else { panic!("there are two") };
    let mut direct = Direct::open(&pins.0).unwrap();
    direct.apply(&[service(&[b])]).unwrap();
    direct.admit(File::open(a.host.namespace()).unwrap(), NETWORK).unwrap();
    let service_address = SocketAddr::from((SERVICE, DECLARED_PORT));
    let mapped: SocketAddr = format!("[::ffff:{SERVICE}]:{DECLARED_PORT}").parse().unwrap();
    for (bind_address, service_address) in [("0.0.0.0:0", service_address), ("[::]:0", mapped)] {
        for is_connected in [false, true] {
            let socket = a.host.run_in_namespace(|| UdpSocket::bind(bind_address)).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            if is_connected {
                socket.connect(service_address).unwrap();
                socket.send(b"who am I?").unwrap();
            } else {
                socket.send_to(b"who am I?", service_address).unwrap();
            }

            let mut response = [0; 64];
            let (length, from) = socket.recv_from(&mut response).unwrap();
            assert_eq!(String::from_utf8_lossy(&response[..length]), a.address.to_string());
            assert_eq!(from, service_address, "connected: {is_connected}");
        }
    }
}

#[test]
fn only_attached_callers_use_entries_that_need_the_tunnel() {
    let Some(topology) = Topology::new() else { return };
    let pins = pins(&topology);
    let [a, b] = &topology.containers[..] else { panic!("there are two") };
    let mut direct = Direct::open(&pins.0).unwrap();
    let namespace = || File::open(a.host.namespace()).unwrap();

    // Connecting a UDP socket sends nothing, and the socket's table shows its actual destination.
    let is_redirected = |port: u16| {
        a.host.run_in_namespace(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            let IpAddr::V4(replica) = b.address else { panic!("containers have IPv4 addresses") };
            let destination = format!("{:08X}:{CONTAINER_PORT:04X}", u32::from_ne_bytes(replica.octets()));
            socket.connect((SERVICE, port)).is_ok()
                && fs::read_to_string("/proc/thread-self/net/udp").unwrap().contains(&destination)
        })
    };

    let same_project = Service { needs_tunnel: true, ..service(&[b]) };
    let internal = Service { network: Service::OTHER_PROJECTS, ..same_project.clone() };
    for (entry, has_every_port) in [(same_project, true), (internal, false)] {
        direct.apply(&[entry]).unwrap();
        direct.admit(namespace(), NETWORK).unwrap();
        assert!(!is_redirected(DECLARED_PORT));
        direct.admit_attached(namespace(), NETWORK).unwrap();
        assert_eq!([DECLARED_PORT, CONTAINER_PORT].map(is_redirected), [true, has_every_port]);
    }
}

#[test]
fn callers_and_connected_sockets_survive_a_new_map_layout() {
    let Some(topology) = Topology::new() else { return };
    let pins = pins(&topology);
    let [a, b] = &topology.containers[..] else { panic!("there are two") };
    let mut direct = Direct::open(&pins.0).unwrap();
    direct.apply(&[service(&[b])]).unwrap();
    direct.admit(File::open(a.host.namespace()).unwrap(), NETWORK).unwrap();
    let service_address = SocketAddr::from((SERVICE, DECLARED_PORT));
    let socket = a.host.run_in_namespace(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.connect(service_address).unwrap();
    drop(direct);

    let current = fs::read_dir(&pins.0).unwrap().next().unwrap().unwrap();
    let name = current.file_name().into_string().unwrap();
    let earlier = pins.0.join(format!("2-{}", name.split_once('-').unwrap().1));
    fs::rename(current.path(), earlier).unwrap();
    let mut direct = Direct::open(&pins.0).unwrap();
    assert_eq!(connect_and_greet(&a.host, &service_address.to_string()).0, "b");
    direct.apply(&[service(&[a])]).unwrap();
    assert_eq!(fs::read_dir(&pins.0).unwrap().count(), 1);
    assert_eq!(socket.peer_addr().unwrap(), service_address);
    let new = a.host.run_in_namespace(|| TcpStream::connect_timeout(&service_address, TIMEOUT)).unwrap();
    assert_eq!(new.peer_addr().unwrap(), service_address);
}
