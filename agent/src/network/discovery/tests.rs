//! Tests service discovery with real sockets in two private network namespaces: the node and a container.
//!
//! The resolver is at 10.212.0.1, and [`endpoint`] gives a service the virtual address 10.212.0.x and the declared port
//! 6379. A local [`replica`] responds with its prefix and the request. A remote one is simulated by [`EchoingPeer`],
//! whose response starts with its node and replica, as in `n2 r1`.

mod steered;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use hickory_proto::rr::RecordType;
use orca_dataplane::mesh::{Channel, Connecting, MeshConnector};
use orca_dataplane::{DataPlane, NoModules};
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::route::{BackendLocation, Endpoint, Upstream};
use rustix::thread::{UnshareFlags, gettid, unshare_unsafe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::response::tests::{format_response, query};
use super::*;
use crate::testing::{unreachable_docker, upstream};

const TIMEOUT: Duration = Duration::from_secs(20);
const NODE: &str = "172.30.0.1";
/// One container, with an address in the network of each project.
const IN_SHOP: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 2);
const IN_BLOG: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 2);
const IN_NO_PROJECT: Ipv4Addr = Ipv4Addr::new(172, 29, 0, 2);

/// The data directory of a node. Dropping it also removes the node's eBPF programs from the kernel.
struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Directory {
        Directory(tempfile::tempdir().unwrap())
    }

    fn switch(&self) -> EbpfSwitch {
        EbpfSwitch::in_directory(self.0.path().to_owned())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        self.switch().clear().unwrap();
    }
}

fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("iproute2 is installed");
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs `work`, and everything it starts, in a private network namespace that is destroyed afterwards.
fn in_namespace<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> thread::JoinHandle<T> {
    thread::spawn(|| {
        // SAFETY: only the network namespace of this thread changes. No memory, file or credential is shared any less,
        // and nothing relies on the thread's network, because the thread is new.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("root may make a network namespace");
        ip("link set lo up");
        work()
    })
}

/// Runs service discovery for a node with the given tables, and a container beside it that the test controls.
///
/// Each is a thread in its own network namespace. The container sends its thread ID, with which the node moves one end
/// of a veth pair into the container's namespace. The node then starts discovery and signals `attached`, and only then
/// does `container` run. `tables` runs in the node's namespace, so that the replicas that it starts listen there.
fn with_node_and_container(
    is_ebpf_enabled: bool,
    tables: impl FnOnce() -> Tables + Send + 'static,
    container: impl FnOnce(&Container) + Send + 'static,
) {
    let (attached, is_attached) = mpsc::channel();
    let (thread_id_sender, thread_id_receiver) = mpsc::channel();
    let container = in_namespace(move || {
        thread_id_sender.send(gettid().as_raw_nonzero()).unwrap();
        is_attached.recv_timeout(TIMEOUT).expect("the node has started");
        for address in [IN_SHOP, IN_BLOG, IN_NO_PROJECT] {
            ip(&format!("address add {address}/24 dev c0"));
        }
        ip("link set c0 up");
        ip(&format!("route add default via {NODE}"));
        container(&Container);
    });

    let node = in_namespace(move || {
        let container_thread_id = thread_id_receiver.recv_timeout(TIMEOUT).unwrap();
        ip("link add n0 type veth peer name c0");
        ip(&format!("link set c0 netns {container_thread_id}"));
        // The device is on a bridge, as in Docker's networks, because `br_netfilter` changes how nftables sees the
        // packets.
        ip("link add br0 up type bridge");
        for address in [NODE, "172.31.0.1", "172.29.0.1"] {
            ip(&format!("address add {address}/24 dev br0"));
        }
        ip("link set n0 master br0 up");

        let directory = Directory::new();
        directory.switch().set_enabled(is_ebpf_enabled).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mesh: Arc<dyn MeshConnector> = Arc::new(EchoingPeer);
            let config = orca_dataplane::Config {
                http: vec![([127, 0, 0, 1], 0).into()],
                workers: 1,
                mesh: Some(Arc::clone(&mesh)),
                ..Default::default()
            };
            let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();

            let networks = [("shop", "172.30.0.0/24"), ("blog", "172.31.0.0/24")];
            let networks = networks.map(|(project, network)| (Label::new(project).unwrap(), network.parse().unwrap()));
            let docker = unreachable_docker();
            let mut tasks = JoinSet::new();
            let callers = Callers::from_networks(networks.into());
            let discovery = Discovery::start_with_callers(
                callers,
                DirectConnections::default(),
                directory.switch(),
                docker.clone(),
                (dataplane.services(), Default::default()),
                PreviousProcess::default(),
                &mut tasks,
            );

            let tables = Arc::new(tables());
            dataplane.apply(Arc::clone(&tables)).await;
            discovery.apply(tables).await;
            assert_eq!(
                docker.networks().dns_mode().await,
                DnsMode::Resolver([10, 212, 0, 1].into()),
                "{:?}",
                discovery.resolution_error()
            );

            attached.send(()).unwrap();
            // The join must not block this thread, whose runtime serves the container's requests.
            let joined = tokio::task::spawn_blocking(move || container.join());
            if let Err(panicked) = joined.await.unwrap() {
                std::panic::resume_unwind(panicked);
            }
        });
    });

    if let Err(panicked) = node.join() {
        std::panic::resume_unwind(panicked);
    }
}

/// Another node, on which every replica sends its number and any undeclared port, and then echoes its input.
#[derive(Debug)]
struct EchoingPeer;

impl MeshConnector for EchoingPeer {
    fn connect(&self, node: NodeId, replica: ReplicaId, channel: Channel, port: Option<u16>) -> Connecting<'_> {
        let (client_end, mut replica_end) = tokio::io::duplex(1024);
        tokio::spawn(async move {
            let port = port.map(|port| format!(":{port}")).unwrap_or_default();
            let greeting = format!("{node} {replica}{port}\n");
            // On a datagram channel, each message is preceded by its length.
            let length = u16::try_from(greeting.len()).unwrap().to_be_bytes();
            let framing = if channel == Channel::Datagrams { &length[..] } else { &[] };
            replica_end.write_all(&[framing, greeting.as_bytes()].concat()).await.unwrap();
            let mut bytes = [0; 1024];
            while let Ok(length @ 1..) = replica_end.read(&mut bytes).await {
                replica_end.write_all(&bytes[..length]).await.unwrap();
            }
        });

        Box::pin(async { Ok(Box::new(client_end) as Box<dyn orca_dataplane::mesh::Duplex>) })
    }
}

/// The operations of a client in the container.
struct Container;

impl Container {
    /// The resolver's response to a query from this address of the container.
    fn resolve(&self, from: Ipv4Addr, name: &str) -> String {
        let socket = UdpSocket::bind((from, 0)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.connect("10.212.0.1:53").unwrap();
        socket.send(&query(name, RecordType::A)).unwrap();
        let mut response = [0; 512];
        let length = socket.recv(&mut response).unwrap();
        format_response(&response[..length])
    }

    /// Sends a request over a connection, and reads until EOF.
    fn request(&self, from: Ipv4Addr, to: &str, request: &str) -> io::Result<String> {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((from, 0)).into())?;
        socket.connect_timeout(&to.parse::<SocketAddr>().unwrap().into(), TIMEOUT)?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(TIMEOUT))?;

        stream.write_all(request.as_bytes())?;
        // After a reset, this fails with `NotConnected`, and the read reports the reset.
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }
}

/// With `internal`, other projects may use the service too.
fn endpoint(last_octet: u8, internal: bool) -> Endpoint {
    Endpoint { can_sleep: false, address: Some([10, 212, 0, last_octet].into()), port: Some(6379), internal }
}

fn tables(services: impl IntoIterator<Item = (&'static str, Arc<Upstream>)>) -> Tables {
    let services = services.into_iter().map(|(name, upstream)| (name.parse::<ServiceName>().unwrap(), upstream));
    Tables { services: services.collect(), service_cidr: Some(network::SERVICE_CIDR), ..Tables::default() }
}

/// A local replica that responds to each connection and datagram with `prefix` and the received data.
fn replica(prefix: &'static str) -> BackendLocation {
    replica_at(0, prefix)
}

fn replica_at(port: u16, prefix: &'static str) -> BackendLocation {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let address = listener.local_addr().unwrap();
    let socket = UdpSocket::bind(address).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = String::new();
            stream.read_to_string(&mut request).unwrap();
            stream.write_all(format!("{prefix} {request}").as_bytes()).unwrap();
        }
    });

    thread::spawn(move || {
        let mut request = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut request) {
            socket.send_to(&[prefix.as_bytes(), b" ", &request[..length]].concat(), from).unwrap();
        }
    });

    BackendLocation::Local(address)
}

fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        orca_tests::docker::record_skip("network namespaces require root");
    }
    is_root
}

#[test]
fn containers_reach_services_by_name_wherever_their_replicas_are() {
    if is_root() {
        for is_ebpf_enabled in [true, false] {
            reach_services(is_ebpf_enabled);
        }
    }
}

fn reach_services(is_ebpf_enabled: bool) {
    with_node_and_container(is_ebpf_enabled, cache_and_remote_services, move |container| {
        assert_eq!(container.resolve(IN_SHOP, "near."), "NoError 10.212.0.16 1s");
        assert_eq!(container.resolve(IN_SHOP, "cache."), "NoError 10.212.0.17 1s");
        assert_eq!(container.resolve(IN_BLOG, "far.shop."), "NoError 10.212.0.18 1s");
        assert_eq!(container.resolve(IN_NO_PROJECT, "far.shop."), "Refused");

        assert_eq!(container.request(IN_SHOP, "10.212.0.17:6379", "get a").unwrap(), "cache get a");
        assert_eq!(container.request(IN_BLOG, "10.212.0.18:6379", "get b").unwrap(), "n2 r1\nget b");
        // These services are reached although other sockets listen on their ports on all addresses.
        assert_eq!(container.request(IN_SHOP, "10.212.0.19:80", "get c").unwrap(), "web get c");
        assert_eq!(container.request(IN_SHOP, "10.212.0.20:81", "get d").unwrap(), "web get d");

        // Clients of another project, or of no project, are refused.
        let refused = |from: Ipv4Addr, to: &str| container.request(from, to, "get a").unwrap_err().kind();
        assert_eq!(refused(IN_BLOG, "10.212.0.17:6379"), io::ErrorKind::ConnectionReset);
        assert_eq!(refused(IN_NO_PROJECT, "10.212.0.18:6379"), io::ErrorKind::ConnectionReset);
        // No replica listens on this port, and no service has this address.
        assert_eq!(refused(IN_SHOP, "10.212.0.17:82"), io::ErrorKind::ConnectionReset);
        assert!(container.request(IN_SHOP, "10.212.0.99:82", "get a").is_err());

        // UDP reaches the local replica, and then the remote one, which sends its greeting before the echo.
        let socket = UdpSocket::bind((IN_SHOP, 0)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut response = [0; 512];
        let mut receive = || {
            let length = socket.recv(&mut response).unwrap();
            String::from_utf8_lossy(&response[..length]).into_owned()
        };
        for request in ["one", "two"] {
            socket.connect("10.212.0.17:6379").unwrap();
            socket.send(request.as_bytes()).unwrap();
            assert_eq!(receive(), format!("cache {request}"));
        }

        socket.connect("10.212.0.18:6379").unwrap();
        socket.send(b"three").unwrap();
        assert_eq!((receive(), receive()), ("n2 r1\n".to_owned(), "three".to_owned()));
    });
}

/// The services `near` (.16), `cache` (.17), `far` (.18), `web` (.19) and `shadowed` (.20). Nothing listens at the
/// replica of `near`, which is only resolved. This also occupies the ports of `web` and `shadowed` in the node.
fn cache_and_remote_services() -> Tables {
    let local = upstream(endpoint(16, false), &[BackendLocation::Local("172.30.0.9:6379".parse().unwrap())]);
    let remote = upstream(endpoint(18, true), &[BackendLocation::Remote(NodeId(2))]);
    // These sockets simulate the proxy, which shares port 80, and an unrelated process, which does not share port 81.
    // Both listen on all addresses, and are leaked so that they stay open during the test.
    for (port, is_shared) in [(80, true), (81, false)] {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.set_reuse_port(is_shared).unwrap();
        socket.bind(&SocketAddr::from(([0, 0, 0, 0], port)).into()).unwrap();
        socket.listen(1).unwrap();
        std::mem::forget(socket);
    }

    tables([
        ("shop/web", web_upstream(19, 80)),
        ("shop/shadowed", web_upstream(20, 81)),
        ("shop/near", local),
        ("shop/cache", upstream(endpoint(17, false), &[replica("cache")])),
        ("shop/far", remote),
    ])
}

fn web_upstream(last_octet: u8, port: u16) -> Arc<Upstream> {
    upstream(Endpoint { port: Some(port), ..endpoint(last_octet, false) }, &[replica("web")])
}

#[test]
fn a_project_reaches_every_port_of_its_services() {
    if is_root() {
        for is_ebpf_enabled in [true, false] {
            reach_every_port(is_ebpf_enabled);
        }
    }
}

fn reach_every_port(is_ebpf_enabled: bool) {
    with_node_and_container(is_ebpf_enabled, services_with_undeclared_ports, |container| {
        assert_eq!(container.resolve(IN_SHOP, "far."), "NoError 10.212.0.18 1s");
        assert_eq!(container.request(IN_BLOG, "10.212.0.16:6379", "a").unwrap(), "cache a");

        // Some clients use one socket for all services.
        let socket = UdpSocket::bind((IN_SHOP, 0)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        for (to, prefix) in
            [("10.212.0.16:9000", "admin "), ("10.212.0.17:9000", "admin "), ("10.212.0.18:9000", "n2 r1:9000\n")]
        {
            assert_eq!(container.request(IN_SHOP, to, "a").unwrap(), format!("{prefix}a"));
            assert!(container.request(IN_BLOG, to, "a").is_err(), "another project reached {to}");
            socket.send_to(b"a", to).unwrap();
            let mut response = [0; 64];
            let (length, from) = socket.recv_from(&mut response).unwrap();
            assert!(response[..length].starts_with(prefix.as_bytes()), "{to}");
            assert_eq!(from.to_string(), to);
        }

        // 4000 bytes exceed the MTU, so this datagram is fragmented.
        let fragmented = UdpSocket::bind((IN_SHOP, 0)).unwrap();
        fragmented.set_read_timeout(Some(TIMEOUT)).unwrap();
        fragmented.send_to(&[b'x'; 4000], "10.212.0.17:9000").unwrap();
        assert_eq!(fragmented.recv(&mut [0; 5000]).unwrap(), "admin ".len() + 4000);
    });
}

/// The services `cache` (.16), which declares a port, and `worker` (.17) and `far` (.18), which declare none.
fn services_with_undeclared_ports() -> Tables {
    // All local replicas have the loopback address, so this listener is the undeclared port 9000 of each.
    replica_at(9000, "admin");
    tables([
        ("shop/cache", upstream(endpoint(16, true), &[replica("cache")])),
        ("shop/worker", upstream(portless_endpoint(17), &[BackendLocation::Local((Ipv4Addr::LOCALHOST, 0).into())])),
        ("shop/far", upstream(portless_endpoint(18), &[BackendLocation::Remote(NodeId(2))])),
    ])
}

fn portless_endpoint(last_octet: u8) -> Endpoint {
    Endpoint { port: None, ..endpoint(last_octet, true) }
}

/// Services whose only replicas are unready. A connection to them fails without waiting for a ready one.
fn unready_services() -> Tables {
    // This listener is the undeclared port 9000 of the local replica of `db`.
    replica_at(9000, "peer");
    let mut tables = tables([
        ("shop/db", upstream(endpoint(16, true), &[replica_at(6379, "db")])),
        ("shop/far", upstream(Endpoint { port: None, ..endpoint(17, true) }, &[BackendLocation::Remote(NodeId(2))])),
        ("shop/self", upstream(endpoint(18, false), &[BackendLocation::Local((IN_SHOP, 6379).into())])),
    ]);

    // The replicas are numbered in the order of the services' names, so that of `far` is `r2`.
    for (id, upstream) in (1..).zip(tables.services.values_mut()) {
        let upstream = Arc::make_mut(upstream);
        upstream.unready = std::mem::take(&mut upstream.backends);
        upstream.unready[0].replica = ReplicaId(id);
        upstream.hold = Some(Duration::ZERO);
    }

    tables
}

#[test]
fn only_its_own_project_reaches_an_unready_replica() {
    if !is_root() {
        return;
    }

    for is_ebpf_enabled in [true, false] {
        with_node_and_container(is_ebpf_enabled, unready_services, |container| {
            // The container is the replica of `self`, so it receives its own address.
            assert_eq!(container.resolve(IN_SHOP, "self."), "NoError 172.30.0.2 1s");
            // `tasks.` lists the replicas. One on another node has a virtual address of its own.
            assert_eq!(container.resolve(IN_SHOP, "tasks.far."), "NoError 10.212.255.252 1s");

            // The declared port needs readiness, unless the client is an unready replica itself, as that of `self` is.
            let other_client = Ipv4Addr::new(172, 30, 0, 3);
            ip(&format!("address add {other_client}/24 dev c0"));
            assert!(container.request(other_client, "10.212.0.16:6379", "a").is_err());
            assert_eq!(container.request(other_client, "10.212.0.16:9000", "a").unwrap(), "peer a");

            for (to, expected) in [
                ("10.212.0.16:6379", "db a"),
                ("10.212.0.16:9000", "peer a"),
                ("10.212.0.17:9000", "n2 r2:9000\na"),
                ("10.212.255.252:9000", "n2 r2:9000\na"),
            ] {
                assert_eq!(container.request(IN_SHOP, to, "a").unwrap(), expected);
                assert!(container.request(IN_BLOG, to, "a").is_err(), "another project reached {to}");
            }
        });
    }
}

fn stopped_service() -> Tables {
    let mut stopped = upstream(endpoint(16, false), &[]);
    Arc::make_mut(&mut stopped).no_backend_reason = orca_model::route::NoBackendReason::Stopped;
    tables([("shop/stopped", stopped)])
}

#[test]
fn a_service_without_a_ready_replica_resolves_and_resets_connections() {
    if !is_root() {
        return;
    }

    let is_ebpf_enabled = true;
    with_node_and_container(is_ebpf_enabled, stopped_service, |container| {
        assert_eq!(container.resolve(IN_SHOP, "stopped.shop."), "NoError 10.212.0.16 1s");
        let refused = container.request(IN_SHOP, "10.212.0.16:6379", "get a").unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionReset);
    });
}
