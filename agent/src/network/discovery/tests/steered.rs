//! Virtual addresses beside host processes that listen on all addresses. The test's thread is the host and the client.

use tokio::runtime::Runtime;

use super::*;

const CACHE: &str = "10.212.0.17:6379";

/// One Orca process. Dropping it closes its sockets and leaves its pins, as `kill -9` does.
struct Process {
    discovery: Discovery,
    _tasks: JoinSet<()>,
    dataplane: DataPlane,
    runtime: Runtime,
}

impl Process {
    /// Serves `cache.shop` with a replica that prefixes its responses with `prefix`.
    fn start(directory: &Directory, prefix: &'static str, is_successor: bool) -> Process {
        let process =
            Process::without_tables(directory, PreviousProcess { is_serving: is_successor, ..Default::default() });
        process.apply(prefix);
        process
    }

    fn without_tables(directory: &Directory, previous: PreviousProcess) -> Process {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (discovery, tasks, dataplane) = runtime.block_on(async {
            let config =
                orca_dataplane::Config { http: vec![([127, 0, 0, 1], 0).into()], workers: 1, ..Default::default() };
            let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
            let mut tasks = JoinSet::new();
            let callers = Callers::from_networks(Vec::new());
            let forwarding = (dataplane.services(), Default::default());
            let direct = DirectConnections::default();
            let switch = directory.switch();
            let docker = unreachable_docker();
            tasks.spawn(crate::network::host_repair::maintain(docker.clone(), switch.bridge_table()));
            let discovery =
                Discovery::start_with_callers(callers, direct, switch, docker, forwarding, previous, &mut tasks);
            (discovery, tasks, dataplane)
        });

        Process { discovery, _tasks: tasks, dataplane, runtime }
    }

    fn apply(&self, prefix: &'static str) {
        let tables = Arc::new(cache_tables(prefix));
        self.runtime.block_on(async {
            self.dataplane.apply(Arc::clone(&tables)).await;
            self.discovery.apply(tables).await;
            self.discovery.wait_until_listening().await;
        });
    }
}

fn cache_tables(prefix: &'static str) -> Tables {
    tables([("shop/cache", upstream(endpoint(17, false), &[replica(prefix)]))])
}

fn with_host(test: impl FnOnce(&Directory) + Send + 'static) {
    if is_root()
        && let Err(panicked) = in_namespace(|| test(&Directory::new())).join()
    {
        std::panic::resume_unwind(panicked);
    }
}

/// The sockets of a host process on 0.0.0.0.
fn bind_wildcard(port: u16) -> (TcpListener, UdpSocket) {
    let address = (Ipv4Addr::UNSPECIFIED, port);
    (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap())
}

fn request_tcp(to: &str) -> Result<String, io::ErrorKind> {
    Container.request(Ipv4Addr::UNSPECIFIED, to, "ping").map_err(|error| error.kind())
}

/// The response and its source. The socket is not connected.
fn request_udp(to: &str, request: &[u8]) -> (Vec<u8>, String) {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(request, to).unwrap();
    let mut response = vec![0; 65_536];
    let (length, from) = socket.recv_from(&mut response).unwrap();
    (response[..length].to_vec(), from.to_string())
}

#[track_caller]
fn assert_served(prefix: &str) {
    assert_eq!(request_tcp(CACHE), Ok(format!("{prefix} ping")));
    assert_eq!(request_udp(CACHE, b"ping"), (format!("{prefix} ping").into_bytes(), CACHE.to_owned()));
    let (response, from) = request_udp("10.212.0.1:53", &query("cache.shop.", RecordType::A));
    assert_eq!((format_response(&response).as_str(), from.as_str()), ("NoError 10.212.0.17 1s", "10.212.0.1:53"));
}

#[track_caller]
fn assert_refused(to: &str) {
    assert_eq!(request_tcp(to), Err(io::ErrorKind::ConnectionRefused));
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.connect(to).unwrap();
    socket.send(b"ping").unwrap();
    assert_eq!(socket.recv(&mut [0; 8]).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "the condition did not become true");
        thread::park_timeout(Duration::from_millis(20));
    }
}

#[test]
fn host_processes_and_services_use_the_same_ports_in_either_start_order() {
    with_host(|directory| {
        let first = (bind_wildcard(6379), bind_wildcard(53));
        let orca = Process::start(directory, "cache", false);
        assert_eq!((orca.discovery.resolution_error(), orca.discovery.connection_description()), (None, None));
        assert_served("cache");
        drop(first);

        let (listener, socket) = bind_wildcard(6379);
        let _resolver = bind_wildcard(53);
        assert_served("cache");
        // The host process still gets the traffic for the host's own addresses.
        let client = TcpStream::connect("127.0.0.1:6379").unwrap();
        assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
        UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"host", "127.0.0.1:6379").unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 4);

        // A response that exceeds the MTU.
        ip("link set lo mtu 1500");
        assert_eq!(request_udp(CACHE, &[b'x'; 9000]).0, [&b"cache "[..], &[b'x'; 9000]].concat());
    });
}

#[test]
fn a_virtual_address_never_reaches_a_host_process() {
    with_host(|directory| {
        let _host = bind_wildcard(6379);
        let resolver = bind_wildcard(53);
        let ssh = bind_wildcard(22);
        let orca = Process::start(directory, "first", false);
        for no_service in ["10.212.0.1:22", "10.212.255.254:6379"] {
            assert_refused(no_service);
        }
        // The forwarder accepts connections to every port of a service, and resets those that it does not allow.
        for (undeclared, (listener, _)) in [("10.212.0.17:53", &resolver), ("10.212.0.17:22", &ssh)] {
            assert!(request_tcp(undeclared).is_err());
            listener.set_nonblocking(true).unwrap();
            assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
        drop(orca);
        assert_refused(CACHE);
        assert_refused("10.212.0.1:53");
        let orca = Process::start(directory, "second", false);
        assert_served("second");

        drop(orca);
        directory.switch().clear().unwrap();
        assert!(!directory.switch().direct_connection_pins().exists());
        wait_until(|| TcpStream::connect(CACHE).is_ok());
    });
}

#[test]
fn a_successor_takes_the_traffic_and_its_predecessor_serves_again_if_it_fails() {
    with_host(|directory| {
        let _host = bind_wildcard(6379);
        let old = Process::start(directory, "old", false);
        let failing = Process::start(directory, "failing", true);
        assert_served("failing");
        drop(failing);
        assert_served("old");
        let _new = Process::start(directory, "new", true);
        assert_served("new");
        drop(old);
        assert_served("new");
    });
}

#[test]
fn a_second_server_does_not_take_the_range_until_the_first_has_exited() {
    with_host(|directory| {
        let first = Process::start(directory, "first", false);
        let other = Directory::new();
        let second = Process::start(&other, "second", false);
        assert!(second.discovery.resolution_error().unwrap().contains("another Orca server"));
        assert_served("first");
        drop((first, second));

        // The program that the first one left would refuse the traffic for bound sockets.
        other.switch().set_enabled(false).unwrap();
        let _second = Process::start(&other, "second", false);
        wait_until(|| request_tcp(CACHE).is_ok());
        assert_served("second");
    });
}

#[test]
fn nftables_replaces_ebpf_while_it_is_disabled() {
    with_host(|directory| {
        let orca = Process::start(directory, "cache", false);
        directory.switch().set_enabled(false).unwrap();
        wait_until(|| {
            orca.discovery.connection_description().is_some_and(|description| description.contains("orca dataplane on"))
        });
        assert_served("cache");
        assert_eq!(orca.discovery.unstable_names_reason(), None);

        // A firewall that reloads its configuration may delete all tables.
        let table = directory.switch().tproxy_table();
        table.remove().unwrap();
        wait_until(|| table.exists());
        assert_served("cache");

        directory.switch().set_enabled(true).unwrap();
        wait_until(|| orca.discovery.connection_description().is_none());
        assert!(!table.exists());
        assert_served("cache");
    });
}

#[test]
fn a_route_that_overlaps_the_service_range_is_reported() {
    with_host(|directory| {
        ip("route add 10.0.0.0/8 dev lo");
        let orca = Process::start(directory, "cache", false);

        assert!(orca.discovery.unstable_names_reason().unwrap().contains("overlap 10.0.0.0/8"));
    });
}

#[test]
fn a_host_address_in_the_range_stays_reachable() {
    with_host(|directory| {
        ip("address add 10.212.7.7/32 dev lo");
        let _ssh = bind_wildcard(22);
        let orca = Process::start(directory, "cache", false);
        assert!(orca.discovery.connection_description().unwrap().contains("10.212.7.7, an address of this host"));
        TcpStream::connect("10.212.7.7:22").unwrap();

        assert!(orca.discovery.unstable_names_reason().unwrap().contains("10.212.7.7"));
        assert_served("cache");
    });
}

#[test]
fn a_query_sent_while_no_process_runs_is_served_from_the_stored_sockets() {
    for is_ebpf_enabled in [true, false] {
        with_host(move |directory| {
            directory.switch().set_enabled(is_ebpf_enabled).unwrap();
            let (sockets, mut updates) = SocketStore::new(Vec::new());
            let first = Process::without_tables(directory, PreviousProcess { sockets, ..Default::default() });
            first.apply("first");
            let stored = updates.try_recv().unwrap();
            drop(first);

            let client = UdpSocket::bind("0.0.0.0:0").unwrap();
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            client.connect("10.212.0.1:53").unwrap();
            client.send(&query("cache.shop.", RecordType::A)).unwrap();
            let waiting = TcpStream::connect(CACHE).unwrap();

            let passed = stored.iter().map(|(name, socket)| (name.clone(), socket.try_clone().unwrap())).collect();
            let (sockets, mut updates) = SocketStore::new(passed);
            let previous = PreviousProcess { is_serving: false, sockets, tables: cache_tables("first") };
            let second = Process::without_tables(directory, previous);
            if !is_ebpf_enabled {
                second.apply("second");
            }

            let mut response = [0; 512];
            let length = client.recv(&mut response).unwrap();
            assert_eq!(format_response(&response[..length]), "NoError 10.212.0.17 1s");
            if is_ebpf_enabled {
                second.apply("second");
            }

            waiting.set_read_timeout(Some(TIMEOUT)).unwrap();
            waiting.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(io::read_to_string(&waiting).unwrap(), "second ");
            assert_eq!(second.discovery.resolution_error(), None);
            assert_served("second");
            assert_eq!(updates.try_recv().unwrap().len(), stored.len(), "they are stored again");
        });
    }
}
