use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream as Peer};
use std::thread;
use std::time::Instant;

use orca_dataplane::{Config, DataPlane, NoModules};
use orca_model::time::Timestamp;
use parking_lot::{Condvar, Mutex as BlockingMutex};
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use socket2::SockRef;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::splice::DESCRIPTORS;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);
const REPLICA: ReplicaId = ReplicaId(0x2a);

/// Behaves like systemd's store.
#[derive(Debug, Default)]
struct ServiceManager {
    descriptors: BlockingMutex<Vec<(String, OwnedFd)>>,
    changed: Condvar,
}

struct Machine {
    manager: Option<Arc<ServiceManager>>,
    directory: TempDir,
}

/// Dropping it cancels its tasks wherever they are, like a crash.
struct Process {
    runtime: Runtime,
    connections: PersistentConnections,
    dataplane: DataPlane,
}

impl DescriptorStore for Arc<ServiceManager> {
    fn add(&self, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut stored = self.descriptors.lock();
        for descriptor in descriptors {
            stored.insert(0, (name.to_owned(), descriptor.try_clone_to_owned()?));
        }
        self.changed.notify_all();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.descriptors.lock().retain(|(stored_name, _)| stored_name != name);
        self.changed.notify_all();
        Ok(())
    }
}

impl Machine {
    fn new() -> Machine {
        Machine { manager: Some(Arc::default()), directory: tempfile::tempdir().unwrap() }
    }

    fn start(&self) -> Process {
        let stored = self.manager.as_ref().map(|manager| {
            let stored = manager.descriptors.lock();
            stored.iter().map(|(name, descriptor)| (name.clone(), descriptor.try_clone().unwrap())).collect::<Vec<_>>()
        });
        self.start_with(stored.unwrap_or_default(), false)
    }

    fn start_successor(&self) -> Process {
        self.start_with(Vec::new(), true)
    }

    fn start_with(&self, inherited: Vec<(String, OwnedFd)>, is_successor: bool) -> Process {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (dataplane, connections) = runtime.block_on(async {
            let config = Config { http: vec![([127, 0, 0, 1], 0).into()], workers: 1, ..Config::default() };
            let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
            let store = self.manager.clone().map(|manager| Box::new(manager) as Box<dyn DescriptorStore>);
            let store = ConnectionStore { store, inherited };
            let directory = self.directory.path();
            let connections =
                PersistentConnections::start(dataplane.services(), store, directory, is_successor, TaskTracker::new());
            (dataplane, connections)
        });

        Process { runtime, connections, dataplane }
    }

    #[track_caller]
    fn wait_for_stored(&self, count: usize) {
        let manager = self.manager.as_ref().unwrap();
        let mut stored = manager.descriptors.lock();
        manager.changed.wait_while_for(&mut stored, |stored| stored.len() != count, TIMEOUT);
        assert_eq!(stored.len(), count);
    }
}

impl Process {
    /// The client's and the server's end of a connection that is stored immediately.
    fn connect(&self, destination: Destination) -> (Peer, Peer) {
        let _entered = self.runtime.enter();
        let (client, caller) = socket_pair();
        let (server, replica) = socket_pair();
        self.connections.reserve().unwrap().spawn_copy(caller, replica, destination, true).unwrap();
        (client, server)
    }

    fn in_flight(&self) -> u32 {
        self.dataplane.traffic(Timestamp(0)).in_flight.get(&REPLICA).map_or(0, |in_flight| in_flight.connections)
    }

    fn delays_stop(&self) -> bool {
        self.connections.services.activity().unfinished(Instant::now()).count > 0
    }

    /// Waits until each of its connections has ended or belongs to a successor.
    fn hand_over(&self) {
        self.connections.hand_over();
        self.connections.tasks.close();
        self.runtime.block_on(async { timeout(TIMEOUT, self.connections.tasks.wait()).await }).unwrap();
    }
}

fn socket_pair() -> (Peer, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = Peer::connect(listener.local_addr().unwrap()).unwrap();
    peer.set_read_timeout(Some(TIMEOUT)).unwrap();
    peer.set_write_timeout(Some(TIMEOUT)).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    accepted.set_nonblocking(true).unwrap();
    (peer, TcpStream::from_std(accepted).unwrap())
}

fn random_bytes(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; 8 << 20];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

fn send_all(mut peer: &Peer, bytes: &[u8]) {
    peer.write_all(bytes).unwrap();
    peer.shutdown(Shutdown::Write).unwrap();
}

fn receive_all(mut peer: &Peer) -> Result<Vec<u8>, io::ErrorKind> {
    let mut received = Vec::new();
    peer.read_to_end(&mut received).map_err(|error| error.kind())?;
    Ok(received)
}

#[track_caller]
fn check_delivery(mut from: &Peer, mut to: &Peer) {
    let mut received = [0; 4];
    from.write_all(b"ping").unwrap();
    to.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"ping");
}

/// Streams in both directions, and replaces the process each time that another part has arrived.
fn check_streams_survive(machine: &Machine, replace: impl Fn(Process) -> Process) {
    let mut process = machine.start();
    let (client, server) = process.connect(Destination::Local(REPLICA));
    if machine.manager.is_some() {
        machine.wait_for_stored(DESCRIPTORS);
    }

    let request = random_bytes(1);
    let response = random_bytes(2);
    let last = thread::scope(|scope| {
        scope.spawn(|| send_all(&client, &request));
        scope.spawn(|| send_all(&server, &response));
        for (request, response) in request.chunks(1_500_007).zip(response.chunks(1_500_007)) {
            process = replace(process);
            for (mut peer, expected) in [(&server, request), (&client, response)] {
                let mut received = vec![0; expected.len()];
                peer.read_exact(&mut received).unwrap();
                assert!(received == expected, "the stream has changed");
            }
        }
        process
    });

    assert_eq!((receive_all(&client), receive_all(&server)), (Ok(Vec::new()), Ok(Vec::new())));
    last.hand_over();
}

#[test]
fn crashes_in_the_middle_of_a_stream_lose_and_repeat_no_byte() {
    let machine = Machine::new();
    check_streams_survive(&machine, |process| {
        drop(process);
        machine.start()
    });
    machine.wait_for_stored(0);
}

#[test]
fn a_predecessor_sends_its_connections_to_the_successor_with_or_without_a_store() {
    for machine in [Machine::new(), Machine { manager: None, ..Machine::new() }] {
        check_streams_survive(&machine, |predecessor| {
            let successor = machine.start_successor();
            predecessor.hand_over();
            successor
        });
    }
}

#[test]
fn an_adopted_connection_is_in_flight_and_keeps_its_half_close() {
    let machine = Machine::new();
    let process = machine.start();
    let (client, server) = process.connect(Destination::Tunnel(REPLICA));
    send_all(&client, b"request");
    assert_eq!(receive_all(&server).unwrap(), b"request");
    machine.wait_for_stored(DESCRIPTORS);
    drop(process);

    let process = machine.start();
    assert_eq!((process.in_flight(), process.delays_stop()), (1, false));
    check_delivery(&server, &client);
    drop(process);

    send_all(&server, b"response");
    let process = machine.start();
    assert_eq!(receive_all(&client).unwrap(), b"response");
    machine.wait_for_stored(0);
    process.hand_over();
    assert_eq!(process.in_flight(), 0);
}

#[test]
fn a_reset_reaches_the_other_peer_even_after_a_crash() {
    for crashes in [false, true] {
        let machine = Machine::new();
        let mut process = Some(machine.start());
        let (client, server) = process.as_ref().unwrap().connect(Destination::Local(REPLICA));
        machine.wait_for_stored(DESCRIPTORS);

        drop(process.take_if(|_| crashes));
        SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
        drop(server);

        let _process = process.unwrap_or_else(|| machine.start());
        assert_eq!(receive_all(&client), Err(io::ErrorKind::ConnectionReset));
        machine.wait_for_stored(0);
    }
}

#[test]
fn a_connection_with_a_missing_descriptor_is_reset_and_removed() {
    for missing in 0..DESCRIPTORS {
        let machine = Machine::new();
        let process = machine.start();
        let (client, server) = process.connect(Destination::Local(REPLICA));
        machine.wait_for_stored(DESCRIPTORS);
        drop(process);
        machine.manager.as_ref().unwrap().descriptors.lock().remove(missing);
        let _process = machine.start();
        for peer in [client, server] {
            assert_eq!(receive_all(&peer), Err(io::ErrorKind::ConnectionReset));
        }
        machine.wait_for_stored(0);
    }
}

#[test]
fn a_connection_that_no_successor_accepts_is_removed_from_the_store_and_reset_on_exit() {
    let machine = Machine::new();
    let process = machine.start_successor();
    let (client, server) = process.connect(Destination::Local(REPLICA));
    machine.wait_for_stored(DESCRIPTORS);
    process.connections.hand_over();
    machine.wait_for_stored(0);
    check_delivery(&client, &server);
    assert!(process.delays_stop());
    drop(process);
    assert_eq!(receive_all(&client), Err(io::ErrorKind::ConnectionReset));
}

#[test]
fn pipes_are_reused_only_after_a_complete_connection_that_was_never_stored() {
    for (has_store, is_complete, spare) in [(false, true, 1), (false, false, 0), (true, true, 0)] {
        let machine = Machine { manager: has_store.then(Arc::default), ..Machine::new() };
        let process = machine.start();
        process.connections.tasks.close();
        for _ in 0..2 {
            let (client, server) = process.connect(Destination::Local(REPLICA));
            if has_store {
                machine.wait_for_stored(DESCRIPTORS);
            }
            send_all(&client, b"request");
            assert_eq!(receive_all(&server).unwrap(), b"request");
            SockRef::from(&server).set_linger((!is_complete).then_some(Duration::ZERO)).unwrap();
            drop(server);
            process.runtime.block_on(async { timeout(TIMEOUT, process.connections.tasks.wait()).await }).unwrap();
            assert_eq!(process.connections.spare_pipes.lock().len(), spare);
        }
    }
}

#[test]
fn the_stream_continues_after_urgent_data() {
    let machine = Machine::new();
    let process = machine.start();
    let (mut client, server) = process.connect(Destination::Local(REPLICA));
    client.write_all(b"before ").unwrap();
    SockRef::from(&client).send_out_of_band(b"!").unwrap();
    send_all(&client, b"after");
    assert_eq!(receive_all(&server).unwrap(), b"before after");
}

#[test]
fn the_longest_names_are_parsed_and_fit_into_one_environment_variable() {
    let name = ConnectionName { destination: Destination::Tunnel(ReplicaId(u64::MAX)), cookie: u64::MAX };
    assert_eq!(ConnectionName::parse(&name.to_string()), Some(name));
    assert!(!ConnectionStore::is_connection("orca-listener"));
    let listeners = 256 * "orca-forwarder:".len();
    assert!(CONNECTIONS_MAX * DESCRIPTORS * (name.to_string().len() + 1) + listeners < 128 << 10);
}
