//! Runs the proxies of several nodes on one machine, each with its own mesh. A client of any proxy reaches every
//! replica.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use http_body_util::BodyExt as _;
use orca_agent::{Mesh, MeshConfig};
use orca_dataplane::mesh::{Channel, MeshConnector as _, RESTARTING};
use orca_dataplane::{Body, CallResult, Config, DataPlane, DecryptedSecrets, ModuleError, Modules, WhenBusy};
use orca_model::certificate::KeyName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{ClusterId, NodeId, ReplicaId, Revision};
use orca_model::report::peers::{LinkFailure, LinkStatus};
use orca_model::route::{BackendLocation, Upstream};
use orca_model::spec::Protocol;
use orca_model::spec::edge::Sticky;
use orca_model::time::Timestamp;
use orca_wire::identity::{CertificateAuthority, Identity, KeyRequest, ResetKey, SealingKey};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;

#[allow(dead_code, reason = "most of it is for the proxy's own tests")]
#[path = "../../../dataplane/tests/it/proxy/fixtures.rs"]
mod fixtures;

mod nat;

use fixtures::*;

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Responds with the request body.
struct Echo;

impl Modules for Echo {
    fn call(&self, replica: ReplicaId, request: http::Request<Body>, _: WhenBusy) -> CallResult {
        Ok(Box::pin(async move {
            let body = request.into_body().collect().await.map_err(|_| ModuleError::Trapped)?.to_bytes();
            Ok(http::Response::builder().header("x-replica", replica.0).body(Body::from_bytes(body)).unwrap())
        }))
    }
}

struct Node {
    mesh: Arc<Mesh>,
    dataplane: DataPlane,
    identity: watch::Sender<Identity>,
    reset_key: ResetKey,
    /// The mesh address advertised to the other nodes.
    address: SocketAddr,
}

struct Cluster {
    authority: CertificateAuthority,
    nodes: SortedMap<u64, Node>,
    /// The nodes that the tables list as behind NAT, with their public addresses.
    behind_nat: SortedMap<u64, SocketAddr>,
}

/// A replica's number, its node's number, and how it is reached on that node.
type Replica = (u64, u64, BackendLocation);

fn issue_identity(authority: &CertificateAuthority, node: u64) -> Identity {
    let now = Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), NodeId(node), None, now).unwrap();
    request.into_identity(&issued).unwrap()
}

impl Node {
    fn start(identity: Identity, listen: SocketAddr, reset_key: ResetKey) -> Node {
        Node::with_workers(1, identity, listen, reset_key)
    }

    fn with_workers(workers: usize, identity: Identity, listen: SocketAddr, reset_key: ResetKey) -> Node {
        let mesh = Arc::new(Mesh::default());
        let mesh_connector = Some(mesh.clone() as Arc<_>);
        let config =
            Config { http: vec![ANY_PORT], workers, limits: test_limits(), mesh: mesh_connector, ..Default::default() };
        let dataplane = DataPlane::start(config, Arc::new(Echo)).unwrap();

        let (identity_sender, identity_receiver) = watch::channel(identity);
        let config = MeshConfig { listen, advertise: listen };
        let address = mesh.open(config, reset_key.clone(), identity_receiver, dataplane.services()).unwrap();
        Node { mesh, dataplane, identity: identity_sender, reset_key, address }
    }
}

impl Cluster {
    fn new(nodes: u64) -> Cluster {
        let now = Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
        let authority = CertificateAuthority::create(ClusterId(7), now);
        let nodes = (1..=nodes)
            .map(|number| {
                (number, Node::start(issue_identity(&authority, number), ANY_PORT, SealingKey::generate().reset_key()))
            })
            .collect();
        Cluster { authority, nodes, behind_nat: SortedMap::new() }
    }

    /// Applies tables with these replicas to one node.
    async fn apply_tables(&self, node: u64, replicas: &[Replica], change: impl Fn(&mut Upstream)) {
        let placeholder = SocketAddr::from(([0, 0, 0, 0], 0));
        let mut upstream = upstream(&replicas.iter().map(|(id, ..)| (*id, placeholder)).collect::<Vec<_>>());
        for (backend, (_, replica_node, reach)) in upstream.backends.iter_mut().zip(replicas) {
            backend.location =
                if *replica_node == node { *reach } else { BackendLocation::Remote(NodeId(*replica_node)) };
            backend.revision = Revision(1);
        }
        change(&mut upstream);

        let mut tables = tables_with_upstream(upstream);
        let peers = self.nodes.iter().filter(|(number, _)| **number != node);
        tables.mesh_peers = peers.map(|(number, other)| (NodeId(*number), other.address)).collect();
        tables.nat_peers = self.nat_peers(node);

        let target = &self.nodes[&node];
        target.mesh.apply(&tables);
        // Sticky sessions need a key.
        let keys = SortedMap::from([(KeyName::Edge, b"the same on every node".to_vec().into())]);
        target
            .dataplane
            .apply_with(Arc::new(tables), Arc::new(DecryptedSecrets { keys, ..DecryptedSecrets::default() }))
            .await;
    }

    async fn apply_tables_to_all(&self, replicas: &[Replica]) {
        for node in self.nodes.keys() {
            self.apply_tables(*node, replicas, |_| {}).await;
        }
    }

    async fn client(&self, node: u64) -> Client {
        Client::connect(&self.nodes[&node].dataplane).await
    }
}

/// Forwards packets between one node's mesh and its dialers until it is cut.
struct UdpRelay {
    address: SocketAddr,
    is_cut: Arc<AtomicBool>,
}

impl UdpRelay {
    async fn start(mesh: SocketAddr) -> UdpRelay {
        let listener = Arc::new(UdpSocket::bind(ANY_PORT).await.unwrap());
        let is_cut = Arc::new(AtomicBool::new(false));
        let relay = UdpRelay { address: listener.local_addr().unwrap(), is_cut: is_cut.clone() };
        tokio::spawn(async move {
            let mut upstream_sockets: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
            let mut packet = vec![0; 65_536];
            while let Ok((length, dialer)) = listener.recv_from(&mut packet).await {
                if let Entry::Vacant(vacant) = upstream_sockets.entry(dialer) {
                    let socket = Arc::new(UdpSocket::bind(ANY_PORT).await.unwrap());
                    socket.connect(mesh).await.unwrap();
                    let upstream = socket.clone();
                    let listener = listener.clone();
                    let is_cut = is_cut.clone();
                    tokio::spawn(async move {
                        let mut packet = vec![0; 65_536];
                        while let Ok(length) = upstream.recv(&mut packet).await {
                            if !is_cut.load(Ordering::SeqCst) {
                                listener.send_to(&packet[..length], dialer).await.unwrap();
                            }
                        }
                    });
                    vacant.insert(socket);
                }
                if !is_cut.load(Ordering::SeqCst) {
                    upstream_sockets[&dialer].send(&packet[..length]).await.unwrap();
                }
            }
        });
        relay
    }

    fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
    }

    fn restore(&self) {
        self.is_cut.store(false, Ordering::SeqCst);
    }
}

/// A server that echoes its input after a protocol upgrade.
async fn start_upgrade_server() -> SocketAddr {
    spawn_tcp_server(|mut stream: TcpStream| async move {
        read_head(&mut stream).await.unwrap();
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
            .await
            .unwrap();
        let (mut reader, mut writer) = stream.split();
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    })
    .await
}

const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";

#[tokio::test]
async fn a_proxy_reaches_replicas_of_another_node_as_it_does_its_own() {
    let cluster = Cluster::new(2);
    let address = spawn_http_server(|request| async move {
        let length = request.into_body().collect().await.unwrap().to_bytes().len();
        http::Response::new(http_body_util::Full::new(vec![b'x'; length].into()))
    })
    .await;
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(address))]).await;

    for node in [2, 1] {
        let mut client = cluster.client(node).await;
        for length in [0, 5, 300_000, 5_000_000] {
            let sending = async {
                client.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n")).await;
                client.send(vec![b'y'; length]).await;
                client.read_reply().await.unwrap()
            };
            let reply = timeout(DEADLINE, sending).await.unwrap();
            assert_eq!((reply.status, reply.body.len()), (200, length), "from node {node}");
        }
        client.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        assert_eq!(client.read_reply_with(true).await.unwrap().status, 200);
    }

    let node_traffic = traffic(&cluster.nodes[&1].dataplane);
    assert_eq!(
        node_traffic.services[&test_service_name()].total().requests,
        5,
        "requests are counted on the ingress node"
    );
    assert_eq!(traffic(&cluster.nodes[&2].dataplane).services[&test_service_name()].total().requests, 5);
    wait_until("nothing is in flight", || traffic(&cluster.nodes[&1].dataplane).in_flight.is_empty()).await;
}

#[tokio::test]
async fn sixteen_workers_never_send_a_request_to_the_busiest_replica() {
    let mut cluster = Cluster::new(3);
    let identity = issue_identity(&cluster.authority, 1);
    cluster.nodes.insert(1, Node::with_workers(16, identity, ANY_PORT, SealingKey::generate().reset_key()));
    let mut replicas = Vec::new();
    for number in 1..=3 {
        replicas.push((number, number, BackendLocation::Local(spawn_http_server(|_| std::future::pending()).await)));
    }
    cluster.apply_tables_to_all(&replicas).await;

    let loads = || {
        let in_flight = traffic(&cluster.nodes[&1].dataplane).in_flight;
        [1, 2, 3].map(|number| in_flight.get(&ReplicaId(number)).map_or(0, |busy| busy.requests))
    };

    // Each request has its own connection, which the kernel gives to any worker, and never gets a response.
    let mut clients = Vec::new();
    for sent in 1..=60 {
        let before = loads();
        let mut client = cluster.client(1).await;
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        clients.push(client);
        wait_until("the request is in flight", || loads().iter().sum::<u32>() == sent).await;
        let after = loads();
        let chosen = (0..3).find(|index| after[*index] > before[*index]).unwrap();
        let is_busiest = (0..3).all(|other| other == chosen || before[other] < before[chosen]);
        assert!(!is_busiest, "from {before:?} to {after:?}");
    }
}

#[tokio::test]
async fn new_sticky_sessions_go_to_other_nodes_too() {
    let cluster = Cluster::new(2);
    let replicas = [
        (1, 1, BackendLocation::Local(spawn_named_server("near").await)),
        (2, 2, BackendLocation::Local(spawn_named_server("far").await)),
    ];
    cluster.apply_tables(2, &replicas, |_| {}).await;
    cluster.apply_tables(1, &replicas, |upstream| upstream.edge.sticky = Sticky::Cookie).await;

    let mut client = cluster.client(1).await;
    let mut bodies = SortedSet::new();
    for _ in 0..64 {
        bodies.insert(client.get("/").await.text().to_owned());
    }
    assert_eq!(bodies.len(), 2, "{bodies:?}");
}

#[tokio::test]
async fn an_idle_local_replica_is_preferred_and_a_remote_one_is_the_fallback() {
    let cluster = Cluster::new(2);
    let near = spawn_named_server("near").await;
    let far = spawn_named_server("far").await;
    cluster.apply_tables_to_all(&[(1, 1, BackendLocation::Local(near)), (2, 2, BackendLocation::Local(far))]).await;

    let mut client = cluster.client(1).await;
    for _ in 0..20 {
        assert_eq!(client.get("/").await.text(), "near");
    }
    assert_eq!(cluster.client(2).await.get("/").await.text(), "far");

    cluster
        .apply_tables_to_all(&[(1, 1, BackendLocation::Local(unused_address())), (2, 2, BackendLocation::Local(far))])
        .await;
    for _ in 0..20 {
        assert_eq!(client.get("/").await.text(), "far");
    }
}

#[tokio::test]
async fn an_upgraded_connection_crosses_nodes_and_outlives_a_renewed_certificate() {
    let cluster = Cluster::new(2);
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(start_upgrade_server().await))]).await;
    let mut client = cluster.client(1).await;
    client.send(UPGRADE).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    client.send("before").await;
    assert_eq!(client.read_bytes(6).await.unwrap(), b"before");

    for (number, node) in &cluster.nodes {
        node.identity.send_replace(issue_identity(&cluster.authority, *number));
    }
    client.send("after").await;
    assert_eq!(client.read_bytes(5).await.unwrap(), b"after");
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.read_until_closed().await, b"", "the close is forwarded to the other side");
}

#[tokio::test]
async fn an_http2_replica_serves_concurrent_clients_of_another_node() {
    let cluster = Cluster::new(2);
    let address = spawn_tcp_server(|stream| async move {
        let service = hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| async move {
            assert_eq!(request.version(), http::Version::HTTP_2);
            Ok::<_, hyper::Error>(http::Response::new(request.into_body()))
        });
        let executor = hyper_util::rt::TokioExecutor::new();
        let io = hyper_util::rt::TokioIo::new(stream);
        let _ = hyper::server::conn::http2::Builder::new(executor).serve_connection(io, service).await;
    })
    .await;

    for node in [1, 2] {
        let replicas = [(1, 2, BackendLocation::Local(address))];
        cluster.apply_tables(node, &replicas, |upstream| upstream.backends[0].protocol = Protocol::H2c).await;
    }

    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(cluster.client(1).await);
    }

    for client in &mut clients {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
    }
    for client in &mut clients {
        assert_eq!(client.read_reply().await.unwrap().text(), "body");
    }
}

#[tokio::test]
async fn a_module_on_another_node_is_called_on_that_node() {
    let cluster = Cluster::new(2);
    for node in [1, 2] {
        cluster.apply_tables(node, &[(5, 2, BackendLocation::Module)], |upstream| upstream.module = true).await;
    }

    let mut client = cluster.client(1).await;
    for _ in 0..3 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!((reply.text(), reply.header("x-replica")), ("body", Some("5")));
    }
}

#[tokio::test]
async fn a_request_for_a_removed_replica_is_refused_and_retried_on_another() {
    let cluster = Cluster::new(3);
    let old = spawn_named_server("old").await;
    let new = spawn_named_server("new").await;
    let both = [(1, 2, BackendLocation::Local(old)), (2, 3, BackendLocation::Local(new))];
    cluster.apply_tables(1, &both, |_| {}).await;
    cluster.apply_tables(2, &both[1..], |_| {}).await;
    cluster.apply_tables(3, &both[1..], |_| {}).await;

    let mut client = cluster.client(1).await;
    for _ in 0..20 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
        assert_eq!(client.read_reply().await.unwrap().text(), "new");
    }

    let refused = cluster.nodes[&1].mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, None).await;
    let error = refused.err().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    assert!(error.to_string().contains("was not found on the peer node"), "{error}");
}

#[tokio::test]
async fn requests_to_an_unreachable_node_are_served_by_another_node() {
    let mut cluster = Cluster::new(3);
    let relay = UdpRelay::start(cluster.nodes[&2].address).await;
    cluster.nodes.get_mut(&2).unwrap().address = relay.address;

    let requests = Counter::default();
    let hanging = {
        let requests = requests.clone();
        spawn_http_server(move |_| {
            requests.add(1);
            std::future::pending()
        })
        .await
    };
    let replicas =
        [(1, 2, BackendLocation::Local(hanging)), (2, 3, BackendLocation::Local(spawn_named_server("other").await))];
    cluster.apply_tables(2, &replicas, |_| {}).await;
    cluster.apply_tables(3, &replicas, |_| {}).await;
    cluster.apply_tables(1, &replicas[..1], |_| {}).await;

    // The replica has received the request when its node becomes unreachable.
    let mut waiting = cluster.client(1).await;
    waiting.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("the request has arrived", || requests.get() == 1).await;
    relay.cut();
    cluster.apply_tables(1, &replicas, |_| {}).await;

    // New requests do not wait for the failure to be detected.
    let mut client = cluster.client(1).await;
    for _ in 0..20 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
        assert_eq!(client.read_reply().await.unwrap().text(), "other");
    }

    // The cluster detects the failure and removes the replica.
    cluster.apply_tables(1, &replicas[1..], |_| {}).await;
    assert_eq!(waiting.read_reply().await.unwrap().text(), "other");
}

#[tokio::test]
async fn a_node_that_restarts_after_a_crash_resets_its_previous_connections() {
    let mut cluster = Cluster::new(2);
    let replicas = [(1, 2, BackendLocation::Local(start_upgrade_server().await))];
    cluster.apply_tables_to_all(&replicas).await;
    let mut client = cluster.client(1).await;
    client.send(UPGRADE).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);

    // The node's mesh stops with its process, without notifying its peers.
    let Node { mesh, dataplane, reset_key, address, .. } = cluster.nodes.remove(&2).unwrap();
    dataplane.shutdown(Duration::ZERO).await;
    drop(mesh);
    wait_until("its port is free", || std::net::UdpSocket::bind(address).is_ok()).await;
    cluster.nodes.insert(2, Node::start(issue_identity(&cluster.authority, 2), address, reset_key));
    cluster.apply_tables_to_all(&replicas).await;

    client.send("after").await;
    assert_eq!(client.read_until_closed().await, b"", "the connection closes long before the idle timeout");
    let mut client = cluster.client(1).await;
    client.send(UPGRADE).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
}

#[tokio::test]
async fn a_post_request_waits_for_a_restarting_node_and_is_never_sent_on_a_pooled_stream() {
    const WRITE: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody";
    let mut cluster = Cluster::new(2);
    let replicas = [(1, 2, BackendLocation::Local(spawn_named_server("there").await))];
    cluster.apply_tables_to_all(&replicas).await;
    let mut client = cluster.client(1).await;
    client.send(WRITE).await;
    assert_eq!(client.read_reply().await.unwrap().text(), "there");

    let Node { mesh, dataplane, reset_key, address, .. } = cluster.nodes.remove(&2).unwrap();
    let lease = cluster.nodes[&1].mesh.lease(NodeId(2)).unwrap();
    mesh.drain();
    wait_until("the notice has arrived", || lease.is_revoked()).await;
    client.send(WRITE).await;
    assert_eq!(client.read_reply().await.unwrap().text(), "there", "it serves while it drains");
    wait_until("no stream is pooled", || dataplane.unfinished().count == 0).await;

    mesh.refuse_new_streams();
    client.send(WRITE).await;
    wait_until("the request is held", || cluster.nodes[&1].dataplane.held() == 1).await;
    mesh.close("it restarts").await;
    assert!(mesh.advertised_address().is_some(), "the last report must keep the node in its peers' tables");
    wait_until("its port is free", || std::net::UdpSocket::bind(address).is_ok()).await;
    let refused = cluster.nodes[&1].mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, None).await;
    assert_eq!(refused.err().map(|error| error.kind()), Some(RESTARTING));

    cluster.nodes.insert(2, Node::start(issue_identity(&cluster.authority, 2), address, reset_key));
    cluster.apply_tables_to_all(&replicas).await;
    assert_eq!(client.read_reply().await.unwrap().text(), "there");
}

#[tokio::test]
async fn stalled_readers_do_not_block_other_clients() {
    const BODY: usize = 8 << 20;
    let cluster = Cluster::new(2);
    let address = spawn_http_server(|request| async move {
        let length = if request.uri().path() == "/large" { BODY } else { 5 };
        http::Response::new(http_body_util::Full::new(vec![b'x'; length].into()))
    })
    .await;
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(address))]).await;

    let mut stalled_clients = Vec::new();
    for _ in 0..40 {
        let mut client = cluster.client(1).await;
        client.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n").await;
        // The first bytes have arrived; the rest fills every buffer on the path.
        client.read_bytes(1).await.unwrap();
        stalled_clients.push(client);
    }

    let mut client = cluster.client(1).await;
    for _ in 0..100 {
        assert_eq!(client.get("/").await.text(), "xxxxx");
    }

    let mut stalled = stalled_clients.pop().unwrap();
    assert!(stalled.read_bytes(BODY).await.unwrap().ends_with(b"xxx"), "a stalled response continues when it is read");
}

#[tokio::test]
async fn datagrams_are_forwarded_to_a_replica_and_back() {
    let cluster = Cluster::new(2);
    let server = UdpSocket::bind(ANY_PORT).await.unwrap();
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(server.local_addr().unwrap()))]).await;

    let mut stream = cluster.nodes[&1].mesh.connect(NodeId(2), ReplicaId(1), Channel::Datagrams, None).await.unwrap();
    stream.write_all(b"\0\x05hello\0\x00\0\x02yo").await.unwrap();
    let mut packet = [0; 100];
    for expected in [&b"hello"[..], b"", b"yo"] {
        let (length, from) = timeout(DEADLINE, server.recv_from(&mut packet)).await.unwrap().unwrap();
        assert_eq!(&packet[..length], expected);
        server.send_to(&packet[..length], from).await.unwrap();
    }

    let mut responses = [0; 13];
    timeout(DEADLINE, stream.read_exact(&mut responses)).await.unwrap().unwrap();
    assert_eq!(&responses, b"\0\x05hello\0\x00\0\x02yo");
}

#[tokio::test]
async fn probes_detect_a_cut_link_without_any_request() {
    let mut cluster = Cluster::new(3);
    let relay = UdpRelay::start(cluster.nodes[&2].address).await;
    cluster.nodes.get_mut(&2).unwrap().address = relay.address;
    cluster.apply_tables_to_all(&[]).await;
    let links = cluster.nodes[&1].mesh.links();
    let statuses = || links.borrow().iter().map(|link| link.status.clone()).collect::<Vec<_>>();
    wait_until("both peers respond", || statuses() == [LinkStatus::Reachable, LinkStatus::Reachable]).await;

    relay.cut();
    wait_until("only the cut link fails", || {
        matches!(statuses()[..], [LinkStatus::Unreachable { failure: LinkFailure::Timeout, .. }, LinkStatus::Reachable])
    })
    .await;
    let link = links.borrow()[0].clone();
    assert_eq!(
        (link.node, link.address, link.local_port),
        (NodeId(2), relay.address, cluster.nodes[&1].address.port())
    );
}

#[tokio::test]
async fn a_node_that_is_not_a_member_cannot_connect() {
    let cluster = Cluster::new(2);
    let replicas = [(1, 2, BackendLocation::Local(spawn_named_server("there").await))];
    cluster.apply_tables_to_all(&replicas).await;
    assert_eq!(cluster.client(1).await.get("/").await.text(), "there");

    // Node 1 is removed from node 2's tables, but still has a certificate.
    let mut tables = tables_with_upstream(upstream(&[]));
    tables.mesh_peers = SortedMap::new();
    cluster.nodes[&2].mesh.apply(&tables);

    let connect = || cluster.nodes[&1].mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, None);
    let refused = async {
        loop {
            if let Err(error) = connect().await {
                return error;
            }
            tokio::task::yield_now().await;
        }
    };
    let error = timeout(DEADLINE, refused).await.unwrap();
    assert!(matches!(error.kind(), std::io::ErrorKind::HostUnreachable | RESTARTING), "{error}");
    let error = connect().await.err().unwrap();
    assert!(error.to_string().contains("does not recognize this node"), "{error}");
}

#[tokio::test]
async fn a_request_waits_for_a_peer_that_does_not_know_this_node_yet() {
    let cluster = Cluster::new(2);
    let replicas = [(1, 2, BackendLocation::Local(spawn_named_server("there").await))];
    cluster.apply_tables(1, &replicas, |_| {}).await;

    let rejected = cluster.nodes[&1].mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, None).await;
    assert_eq!(rejected.err().map(|error| error.kind()), Some(RESTARTING));

    let request = async { cluster.client(1).await.get("/").await };
    assert_eq!(tokio::join!(request, cluster.apply_tables(2, &replicas, |_| {})).0.text(), "there");
}

#[tokio::test]
async fn a_peer_that_responds_to_probes_again_is_redialed_before_the_next_request() {
    let mut cluster = Cluster::new(2);
    let relay = UdpRelay::start(cluster.nodes[&2].address).await;
    cluster.nodes.get_mut(&2).unwrap().address = relay.address;
    relay.cut();
    cluster.apply_tables_to_all(&[(1, 2, BackendLocation::Local(spawn_named_server("there").await))]).await;
    let mesh = &cluster.nodes[&1].mesh;
    let connect = || mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, None);
    assert!(connect().await.is_err());

    relay.restore();
    wait_until("the peer is connected", || mesh.paths().contains_key(&NodeId(2))).await;
    assert!(connect().await.is_ok());
}

#[tokio::test]
async fn a_replica_without_a_port_is_reached_only_at_a_requested_port() {
    let cluster = Cluster::new(2);
    let address = spawn_named_server("admin").await;
    cluster
        .apply_tables_to_all(&[
            (1, 2, BackendLocation::Local(SocketAddr::new(address.ip(), 0))),
            (2, 2, BackendLocation::Module),
        ])
        .await;
    let mesh = &cluster.nodes[&1].mesh;
    let stream = mesh.connect(NodeId(2), ReplicaId(1), Channel::Stream, Some(address.port())).await.unwrap();
    assert_eq!(Client::from_stream(stream).get("/").await.text(), "admin");

    for (replica, channel, port, reason) in [
        (1, Channel::Stream, None, "declares no port"),
        (1, Channel::Datagrams, None, "declares no port"),
        (2, Channel::Stream, Some(9000), "only on the port of its service"),
    ] {
        let error = mesh.connect(NodeId(2), ReplicaId(replica), channel, port).await.err().unwrap();
        assert!(error.to_string().contains(reason), "{error}");
    }
}
