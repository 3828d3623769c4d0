use orca_dataplane::mesh::{Connecting, MeshConnector};
use orca_dataplane::{Config, DataPlane, NoModules};
use orca_model::id::{Label, NodeId, ReplicaId};
use orca_model::network::SERVICE_CIDR;
use orca_model::route::{Backend, BackendLocation, Endpoint, Upstream};
use orca_model::spec::Exposure;

use super::*;
use crate::testing::{overlay, upstream};

/// Another node, whose tables have the replica only from the sixth attempt on.
#[derive(Debug, Default)]
struct LaggingPeer {
    attempts: AtomicU64,
}

impl MeshConnector for LaggingPeer {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        let connected = match self.attempts.fetch_add(1, Ordering::Relaxed) {
            0..5 => Err(io::ErrorKind::NotFound.into()),
            _ => Ok(Box::new(tokio::io::duplex(1).0) as Box<dyn Duplex>),
        };
        Box::pin(async { connected })
    }
}

#[tokio::test]
async fn a_held_connection_reaches_a_successor_whose_node_applies_its_tables_late() {
    let mesh: Arc<dyn MeshConnector> = Arc::new(LaggingPeer::default());
    let http = vec![([127, 0, 0, 1], 0).into()];
    let mut config = Config { http, workers: 1, mesh: Some(Arc::clone(&mesh)), ..Config::default() };
    config.limits.hold_time_max = Duration::from_millis(1);
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();

    let service: ServiceName = "shop/db".parse().unwrap();
    let tables = |reaches: &[BackendLocation]| {
        // The long hold ends with the tables that have the successor, and the usual one has expired by then.
        let hold = reaches.is_empty().then_some(Duration::from_secs(10));
        let replaced = Upstream { hold, ..Upstream::clone(&upstream(Default::default(), reaches)) };
        Arc::new(Tables { services: [(service.clone(), Arc::new(replaced))].into(), ..Tables::default() })
    };
    dataplane.apply(tables(&[])).await;
    let forwarder = Forwarder {
        ingress: Ingress::Port(
            ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp },
            Arc::default(),
        ),
        services: dataplane.services(),
        tables: watch::channel(tables(&[])).1,
        forwarded: ForwardedConnections::default(),
        assigned_count: Arc::default(),
    };
    let target = ForwardTarget {
        service: service.clone(),
        port: None,
        eligible: Eligible::Ready,
        expects_proxy_header: false,
        is_relayed: false,
    };

    let mut connecting = Box::pin(forwarder.connect_to_replica(&target, Channel::Stream));
    assert!(futures_util::FutureExt::now_or_never(&mut connecting).is_none(), "the connection is held");
    dataplane.apply(tables(&[BackendLocation::Remote(NodeId(2))])).await;
    assert!(matches!(connecting.await, Some(NextHop::Mesh(..))));
}

#[tokio::test]
async fn a_connection_is_copied_on_the_mesh_runtime_and_reset_when_that_stops() {
    use tokio::io::AsyncReadExt as _;

    let mesh = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (caller, _) = listener.accept().await.unwrap();
    let (stream, mut replica) = tokio::io::duplex(64);
    let runtime = Some(mesh.handle().clone());
    let copying = tokio::spawn(copy_remote(caller, Box::new(stream), b"<".to_vec(), None, runtime));

    client.write_all(b">").await.unwrap();
    let mut received = [0; 2];
    replica.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"<>");

    mesh.shutdown_background();
    assert!(copying.await.unwrap().is_err());
    assert_eq!(client.read(&mut received).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_connection_without_a_replica_is_counted() {
    let config = Config { http: vec![([127, 0, 0, 1], 0).into()], workers: 1, ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    let forwarder = Forwarder {
        ingress: Ingress::Port(
            ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp },
            Arc::default(),
        ),
        services: dataplane.services(),
        tables: watch::channel(Arc::default()).1,
        forwarded: ForwardedConnections::default(),
        assigned_count: Arc::default(),
    };
    let target = ForwardTarget {
        service: "shop/db".parse().unwrap(),
        port: None,
        eligible: Eligible::Ready,
        expects_proxy_header: false,
        is_relayed: false,
    };

    assert!(forwarder.connect_to_replica(&target, Channel::Stream).await.is_none());
    let failed = Observation::ConnectionByPort(target.service, ConnectResult::NoReplica);
    assert_eq!(dataplane.take_observations().count(&failed), 1);
}

/// A forwarder for service names in front of `shop/db`, which is `internal` and declares port 5432.
async fn forwarder_by_name(reach: BackendLocation, routed: Option<SocketAddr>) -> (DataPlane, Forwarder) {
    let config = Config { http: vec![([127, 0, 0, 1], 0).into()], workers: 1, ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();

    let mut db = upstream(
        Endpoint { can_sleep: false, address: Some([10, 212, 0, 16].into()), port: Some(5432), internal: true },
        &[reach],
    );
    Arc::make_mut(&mut db).backends[0].overlay_address = routed;
    let services = [("shop/db".parse().unwrap(), db)].into();
    let tables = Arc::new(Tables { services, service_cidr: Some(SERVICE_CIDR), ..Tables::default() });
    dataplane.apply(Arc::clone(&tables)).await;

    let networks = [("shop", "172.30.0.0/24"), ("blog", "172.31.0.0/24")];
    let networks = networks.map(|(project, network)| (Label::new(project).unwrap(), network.parse().unwrap()));
    let forwarder = Forwarder {
        ingress: Ingress::Name(Arc::new(Callers::from_networks(networks.into()))),
        services: dataplane.services(),
        tables: watch::channel(tables).1,
        forwarded: ForwardedConnections::default(),
        assigned_count: Arc::default(),
    };
    (dataplane, forwarder)
}

fn target_at_port(port: u16) -> ForwardTarget {
    ForwardTarget {
        service: "shop/db".parse().unwrap(),
        port: Some(port),
        eligible: Eligible::Ready,
        expects_proxy_header: false,
        is_relayed: false,
    }
}

#[tokio::test]
async fn only_its_own_project_reaches_the_undeclared_ports_of_a_service() {
    let (_dataplane, forwarder) = forwarder_by_name(BackendLocation::Remote(NodeId(2)), None).await;
    let shop = [172, 30, 0, 2];
    let blog = [172, 31, 0, 2];
    let host = [127, 0, 0, 1];
    for (from, port, expected) in [
        (shop, 5432, Some(None)),
        (shop, 9187, Some(Some(9187))),
        (blog, 5432, Some(None)),
        (blog, 9187, None),
        (host, 5432, Some(None)),
        (host, 9187, None),
    ] {
        let target =
            forwarder.admit(SocketAddr::from((from, 40_000)), SocketAddr::from(([10, 212, 0, 16], port))).await;
        assert_eq!(target.map(|target| target.port), expected, "{from:?} to port {port}");
    }
}

/// Tables in which the only replica of `shop/db` is unready. `shop/app` has a ready replica at 172.30.0.2 and an
/// unready one at 172.30.0.3, and `blog/app` has an unready one at 172.31.0.3.
fn tables_with_unready_database(has_standby: bool) -> Tables {
    let local = |address: [u8; 4]| BackendLocation::Local(SocketAddr::from((address, 80)));
    let endpoint =
        Endpoint { can_sleep: false, address: Some([10, 212, 0, 16].into()), port: Some(5432), internal: true };
    let services = [
        ("shop/db", upstream(endpoint, &[BackendLocation::Remote(NodeId(2))])),
        ("shop/app", upstream(Endpoint::default(), &[local([172, 30, 0, 2]), local([172, 30, 0, 3])])),
        ("blog/app", upstream(Endpoint::default(), &[local([172, 31, 0, 3])])),
    ];

    let mut tables = Tables { service_cidr: Some(SERVICE_CIDR), ..Tables::default() };
    for (id, (name, service)) in (10..).zip(services) {
        let mut service = Upstream { has_standby, ..Upstream::clone(&service) };
        let mut last = service.backends.pop().unwrap();
        last.replica = ReplicaId(id);
        service.unready.push(last);
        tables.services.insert(name.parse().unwrap(), Arc::new(service));
    }
    tables
}

#[tokio::test]
async fn only_an_unready_replica_of_the_project_reaches_the_declared_port_of_an_unready_one() {
    let (dataplane, mut forwarder) = forwarder_by_name(BackendLocation::Remote(NodeId(2)), None).await;
    let database = SocketAddr::from(([10, 212, 0, 16], 5432));

    for (case, from, has_standby, expected) in [
        ("an unready replica", [172_u8, 30, 0, 3], false, Some((ReplicaId(10), Some(5432)))),
        ("a ready replica", [172, 30, 0, 2], false, None),
        ("a job", [172, 30, 0, 4], false, None),
        ("another project", [172, 31, 0, 3], false, None),
        ("a database with a standby", [172, 30, 0, 3], true, None),
    ] {
        let tables = Arc::new(tables_with_unready_database(has_standby));
        dataplane.apply(Arc::clone(&tables)).await;
        forwarder.tables = watch::channel(tables).1;

        let target = forwarder.admit(SocketAddr::from((from, 40_000)), database).await.unwrap();
        let selected = forwarder.select(&target, &[], Channel::Stream);
        assert_eq!(selected.map(|(selected, port)| (selected.replica(), port)), expected, "{case}");
    }
}

#[tokio::test]
async fn an_unready_client_uses_a_ready_replica_if_there_is_one() {
    let (dataplane, forwarder) = forwarder_by_name(BackendLocation::Remote(NodeId(2)), None).await;
    let name: ServiceName = "shop/db".parse().unwrap();
    let ready = forwarder.tables.borrow().services[&name].backends.clone();
    let mut tables = tables_with_unready_database(false);
    let database = Upstream { backends: ready, ..Upstream::clone(&tables.services[&name]) };
    tables.services.insert(name, Arc::new(database));
    dataplane.apply(Arc::new(tables)).await;

    let from = SocketAddr::from(([172, 30, 0, 3], 40_000));
    let target = forwarder.admit(from, SocketAddr::from(([10, 212, 0, 16], 5432))).await.unwrap();
    let (selected, port) = forwarder.select(&target, &[], Channel::Stream).unwrap();
    assert_eq!((selected.replica(), port), (ReplicaId(1), None));
}

#[tokio::test]
async fn a_routed_replica_is_reached_without_the_mesh() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_dataplane, forwarder) =
        forwarder_by_name(BackendLocation::Remote(NodeId(2)), Some(SocketAddr::new(address.ip(), 5432))).await;
    let target = target_at_port(address.port());
    assert!(matches!(forwarder.connect_to_replica(&target, Channel::Stream).await, Some(NextHop::Tunnel(..))));
    let next_hop = forwarder.connect_to_replica(&target, Channel::Datagrams).await;
    assert!(matches!(next_hop, Some(NextHop::Datagram(to, _)) if to == address));
}

#[tokio::test]
async fn a_connection_by_name_stays_in_the_tunnel_after_a_lost_syn() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    // These fill the accept queue, so the kernel drops the next SYN.
    let _queued = (TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap());
    let (_dataplane, forwarder) = forwarder_by_name(BackendLocation::Remote(NodeId(2)), Some(address)).await;
    let target = target_at_port(address.port());

    let mut connecting = Box::pin(forwarder.connect_to_replica(&target, Channel::Stream));
    assert!(futures_util::FutureExt::now_or_never(&mut connecting).is_none());
    let _accepted = listener.accept().await.unwrap();
    assert!(matches!(connecting.await, Some(NextHop::Tunnel(..))));
}

#[tokio::test]
async fn a_closed_undeclared_port_is_not_reported_as_a_failure() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = socket.local_addr().unwrap();
    let (dataplane, forwarder) = forwarder_by_name(BackendLocation::Local(closed), None).await;
    let undeclared = target_at_port(closed.port());
    let declared = ForwardTarget { port: None, ..target_at_port(0) };
    let refused = Observation::ConnectionByName(declared.service.clone(), ConnectResult::Refused);
    for (target, count) in [(undeclared, 0), (declared, 1)] {
        assert!(forwarder.connect_to_replica(&target, Channel::Stream).await.is_none());
        assert_eq!(dataplane.take_observations().count(&refused), count);
    }
}

/// A node that accepts every connection and never responds.
#[derive(Debug, Default)]
struct HangingPeer {
    streams: parking_lot::Mutex<Vec<tokio::io::DuplexStream>>,
}

impl MeshConnector for HangingPeer {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        let (near, far) = tokio::io::duplex(64);
        self.streams.lock().push(far);
        Box::pin(async { Ok(Box::new(near) as Box<dyn Duplex>) })
    }
}

/// Tables that expose a database with a standby. `primary` is the number of its ready replica and of that replica's node.
fn tables_with_primary(port: ExposedPort, primary: Option<u64>) -> Arc<Tables> {
    let locations: Vec<_> = primary.into_iter().map(|number| BackendLocation::Remote(NodeId(number))).collect();
    let mut database = Upstream { has_standby: true, ..Upstream::clone(&upstream(Default::default(), &locations)) };
    for (backend, number) in database.backends.iter_mut().zip(primary) {
        backend.replica = ReplicaId(number);
    }

    let service: ServiceName = "shop/db".parse().unwrap();
    let exposure =
        Exposure { to: port.number, from: Default::default(), proxy_protocol: false, limits: Default::default() };
    Arc::new(Tables {
        services: [(service.clone(), Arc::new(database))].into(),
        exposed: [(port, Exposed::new(service, exposure))].into(),
        ..Tables::default()
    })
}

#[tokio::test]
async fn a_connection_through_the_mesh_is_reset_when_the_standby_replaces_its_primary() {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    let mesh: Arc<dyn MeshConnector> = Arc::new(HangingPeer::default());
    let http = vec![([127, 0, 0, 1], 0).into()];
    let config = Config { http, workers: 1, mesh: Some(Arc::clone(&mesh)), ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    let port = ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp };
    dataplane.apply(tables_with_primary(port, Some(2))).await;

    // The forwarder's tables lag behind those of the data plane.
    let (tables, receiver) = watch::channel(tables_with_primary(port, Some(1)));
    let forwarder = Forwarder {
        ingress: Ingress::Port(port, Arc::default()),
        services: dataplane.services(),
        tables: receiver,
        forwarded: ForwardedConnections::default(),
        assigned_count: Arc::default(),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (caller, from) = listener.accept().await.unwrap();
    let unassigned = forwarder.forwarded.unassigned.token();
    let mut forwarding = Box::pin(forwarder.forward(caller, from, unassigned));

    for primary in [Some(1), Some(2), None, Some(2)] {
        tables.send_replace(tables_with_primary(port, primary));
        assert!(forwarding.as_mut().now_or_never().is_none(), "the connection stays open with {primary:?}");
    }

    tables.send_replace(tables_with_primary(port, Some(3)));
    assert!(forwarding.now_or_never().is_some());
    assert_eq!(client.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn only_the_connection_of_a_standby_leaves_the_forwarder_when_the_tunnel_returns() {
    use futures_util::FutureExt as _;

    let port = ExposedPort { number: 5432.try_into().unwrap(), transport: Transport::Tcp };
    let service: ServiceName = "shop/db".parse().unwrap();
    let with_mesh = tables_with_primary(port, Some(1));
    let mut with_tunnel = Tables::clone(&with_mesh);
    let database = Arc::make_mut(with_tunnel.services.get_mut(&service).unwrap());
    database.backends[0].overlay_address = Some(([10, 224, 1, 2], 5432).into());
    let with_tunnel = Arc::new(with_tunnel);

    for (eligible, is_reset) in [(Eligible::Only(ReplicaId(1)), true), (Eligible::Ready, false)] {
        let service = service.clone();
        let target = ForwardTarget { service, port: None, eligible, expects_proxy_header: false, is_relayed: false };
        let (tables, receiver) = watch::channel(Arc::clone(&with_tunnel));
        let mut tunnel = TunnelWatch::start(receiver.clone(), &target);
        assert!(!tunnel.has_returned().await, "a tunnel that was listed from the start has not returned");
        let mut waiting = Box::pin(tunnel.wait_for_return());
        assert!(waiting.as_mut().now_or_never().is_none());

        tables.send_replace(Arc::clone(&with_mesh));
        assert!(waiting.as_mut().now_or_never().is_none());
        // This connection is still held when the tunnel returns.
        let mut held = TunnelWatch::start(receiver, &target);
        tables.send_replace(Arc::clone(&with_tunnel));
        assert_eq!(waiting.now_or_never().is_some(), is_reset);
        assert_eq!(held.has_returned().await, is_reset);
        assert_eq!(held.wait_for_return().now_or_never().is_some(), is_reset);
    }
}

#[tokio::test]
async fn a_standby_that_resolved_its_primary_before_the_tunnel_returned_must_connect_again() {
    use tokio::io::AsyncReadExt as _;

    let primary = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let primary_address = primary.local_addr().unwrap();
    orca_task::spawn(async move {
        while let Ok((mut connection, _)) = primary.accept().await {
            // The forwarder may have closed the connection already.
            let _ = connection.write_all(b"x").await;
        }
    });

    for (case, standby_address, client_address, expected) in [
        ("the standby", [10, 224, 1, 2], [10, 224, 1, 2], Err(io::ErrorKind::ConnectionReset)),
        ("another client", [10, 224, 1, 2], [10, 224, 1, 3], Ok(b'x')),
        ("a standby without a route", [172, 30, 0, 2], [172, 30, 0, 2], Ok(b'x')),
    ] {
        let (dataplane, forwarder) = forwarder_by_name(BackendLocation::Remote(NodeId(2)), Some(primary_address)).await;
        let target = ForwardTarget { eligible: Eligible::Only(ReplicaId(1)), ..target_at_port(primary_address.port()) };

        let mut tables = Tables { overlay: Some(Arc::new(overlay())), ..Tables::clone(&forwarder.tables.borrow()) };
        let database = Arc::make_mut(tables.services.get_mut(&target.service).unwrap());
        let location = BackendLocation::Local((standby_address, 5432).into());
        database.unready =
            vec![Backend { replica: ReplicaId(2), location, overlay_address: None, ..database.backends[0].clone() }];
        database.has_standby = true;
        let tables = Arc::new(tables);
        dataplane.apply(Arc::clone(&tables)).await;
        let forwarder = Forwarder { tables: watch::channel(tables).1, ..forwarder };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(to).await.unwrap();
        let (caller, _) = listener.accept().await.unwrap();
        let unassigned = forwarder.forwarded.unassigned.token();
        orca_task::spawn(forwarder.forward_to(target, caller, ((client_address, 40_000).into(), to), unassigned));

        assert_eq!(client.read_u8().await.map_err(|error| error.kind()), expected, "{case}");
    }
}
