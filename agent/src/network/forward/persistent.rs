//! Connections by service name that outlive the process that forwards them.
//!
//! A connection whose next hop is a TCP socket, on this node or through the tunnel, is [spliced](splice), so its whole state is
//! in four descriptors. systemd keeps them during a restart or after a crash, and the next process adopts them. In a handover,
//! the predecessor stops copying and then [sends](transfer) them to its successor. Only one process copies at any time.
//!
//! A stored connection that no process copies would hang. It is therefore removed from the store when it ends, when some of
//! its descriptors are missing, and when a successor does not accept it.

mod splice;
#[cfg(test)]
mod tests;
mod transfer;

use std::future::pending;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use orca_dataplane::Services;
use orca_dataplane::drain::{ActivityGuard, Stage};
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_task::{SpawnBoxed as _, spawn_blocking};
use parking_lot::Mutex as BlockingMutex;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{debug, info, warn};

use self::splice::{Pipes, SplicedConnection};
use self::transfer::TransferSocket;

/// The descriptors of this many connections leave space for the listeners in the unit's `FileDescriptorStoreMax=4096`,
/// and their names fit into the 128 KiB that Linux allows for the variable `LISTEN_FDNAMES`.
const CONNECTIONS_MAX: usize = 750;
/// Most connections end sooner, and each stored one costs systemd two messages.
const STORE_DELAY: Duration = Duration::from_secs(1);
/// The pairs of unused pipes that are kept, because opening a pair takes about a dozen system calls.
const SPARE_PIPES_MAX: usize = 32;
/// The socket's file name in the agent's directory.
const TRANSFER_SOCKET: &str = "transfer";

/// The service manager's file descriptor store. The calls may block.
pub trait DescriptorStore: fmt::Debug + Send + Sync {
    fn add(&self, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// The store for forwarded connections, and the descriptors that earlier processes left in it.
#[derive(Debug)]
pub struct ConnectionStore {
    /// `None` without a service manager.
    pub store: Option<Box<dyn DescriptorStore>>,
    pub inherited: Vec<(String, OwnedFd)>,
}

/// A handle that is cheap to clone.
#[derive(Debug, Clone)]
pub struct PersistentConnections {
    services: Services,
    /// The lock keeps the calls in order, and limits them to one thread.
    store: Option<Arc<Mutex<Box<dyn DescriptorStore>>>>,
    transfer_socket: PathBuf,
    phase: watch::Sender<Phase>,
    /// One token for each connection.
    slots: TaskTracker,
    /// Empty pipes that no other process has ever had.
    spare_pipes: Arc<BlockingMutex<Vec<Pipes>>>,
    tasks: TaskTracker,
}

/// The resources for one more connection.
#[derive(Debug)]
pub struct Reservation {
    connections: PersistentConnections,
    pipes: Pipes,
    slot: TaskTrackerToken,
}

/// The replica at the far end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    Local(ReplicaId),
    Tunnel(ReplicaId),
}

/// The name of a connection's descriptors, which encodes everything else that the next process needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ConnectionName {
    destination: Destination,
    cookie: u64,
}

#[derive(Debug)]
struct Connection {
    name: ConnectionName,
    spliced: SplicedConnection,
    _slot: TaskTrackerToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Stopping,
    HandedOver,
}

/// The state of one connection in the store.
#[derive(Debug)]
struct StorageState {
    /// Set before the descriptors are sent, because the connection may end meanwhile.
    needs_removal: bool,
    /// Makes a stopping process wait for the connection. A stored one needs no such wait.
    shutdown_guard: Option<ActivityGuard>,
}

impl ConnectionStore {
    /// Whether stored descriptors with this name belong to a forwarded connection.
    pub fn is_connection(name: &str) -> bool {
        ConnectionName::parse(name).is_some()
    }
}

impl PersistentConnections {
    /// Adopts the inherited connections, and those that a predecessor sends. Each is copied by a task of `tasks`.
    pub fn start(
        services: Services,
        ConnectionStore { store, inherited }: ConnectionStore,
        directory: &Path,
        is_successor: bool,
        tasks: TaskTracker,
    ) -> PersistentConnections {
        let connections = PersistentConnections {
            services,
            store: store.map(|store| Arc::new(Mutex::new(store))),
            transfer_socket: directory.join(TRANSFER_SOCKET),
            phase: watch::Sender::new(Phase::Serving),
            slots: TaskTracker::new(),
            spare_pipes: Arc::default(),
            tasks,
        };

        let mut by_name: SortedMap<String, Vec<OwnedFd>> = SortedMap::new();
        for (name, descriptor) in inherited {
            by_name.entry(name).or_default().push(descriptor);
        }
        if !by_name.is_empty() {
            info!(count = by_name.len(), "adopting the forwarded connections of the previous process");
        }
        for (name, descriptors) in by_name {
            connections.adopt(&name, &descriptors);
        }
        if is_successor {
            match TransferSocket::bind(&connections.transfer_socket) {
                Ok(socket) => drop(connections.tasks.spawn_boxed(connections.clone().receive(socket))),
                Err(error) => warn!(%error, "cannot receive forwarded connections; the previous process keeps them"),
            }
        }
        connections
    }

    /// `None` if the connection must be copied in this process's memory instead.
    pub fn reserve(&self) -> Option<Reservation> {
        let slot = self.slots.token();
        if self.slots.len() > CONNECTIONS_MAX {
            debug!("a forwarded connection will close with this process: {CONNECTIONS_MAX} others are open");
            return None;
        }

        let spare = self.spare_pipes.lock().pop();
        let pipes = spare.map_or_else(Pipes::open, Ok);
        let pipes = pipes.inspect_err(|error| debug!(%error, "cannot open the pipes for a connection")).ok()?;
        Some(Reservation { connections: self.clone(), pipes, slot })
    }

    /// Stores every connection without the usual delay from now on.
    pub fn prepare_stop(&self) {
        self.phase.send_modify(|phase| {
            if *phase == Phase::Serving {
                *phase = Phase::Stopping;
            }
        });
    }

    /// Sends every connection to the successor from now on.
    pub fn hand_over(&self) {
        self.phase.send_replace(Phase::HandedOver);
    }

    /// Runs until this process hands over to its own successor.
    async fn receive(self, socket: TransferSocket) {
        loop {
            let received = tokio::select! {
                received = socket.receive() => received,
                () = self.wait_for_handover() => break,
            };
            match received {
                Ok((name, descriptors)) => self.adopt(&name, &descriptors),
                Err(error) => {
                    warn!(%error, "cannot receive forwarded connections; the previous process keeps them");
                    break;
                }
            }
        }

        // Until the successor has replaced the socket, these may come from this very process.
        for (name, descriptors) in socket.close() {
            self.adopt(&name, &descriptors);
        }
    }

    /// Continues another process's connection. If there is a store, it already contains the descriptors.
    fn adopt(&self, text: &str, descriptors: &[OwnedFd]) {
        let name = ConnectionName::parse(text).ok_or_else(|| io::Error::other("the name has an unknown format"));
        let adopted = name.and_then(|name| {
            let spliced = SplicedConnection::adopt(name.cookie, descriptors)?;
            Ok(Connection { name, spliced, _slot: self.slots.token() })
        });

        match adopted {
            Ok(connection) => {
                let shutdown_guard = self.store.is_none().then(|| self.start_activity());
                self.spawn(connection, StorageState { needs_removal: true, shutdown_guard }, None);
            }
            Err(error) => {
                warn!(name = text, %error, "resetting a forwarded connection that cannot be adopted");
                descriptors.iter().for_each(splice::reset);
                let connections = self.clone();
                let name = text.to_owned();
                self.tasks.spawn_boxed(async move { connections.remove(name).await });
            }
        }
    }

    /// Counts the connection as in flight before it returns. `store_after` is `None` for an adopted connection.
    fn spawn(&self, connection: Connection, storage: StorageState, store_after: Option<Duration>) {
        let (Destination::Local(replica) | Destination::Tunnel(replica)) = connection.name.destination;
        let connections = self.clone();
        let in_flight = self.services.begin_in_flight(replica);
        self.tasks.spawn_boxed(async move {
            if let Err(error) = connections.run(Arc::new(connection), storage, store_after).await {
                debug!(%replica, %error, "a connection was interrupted");
            }
            drop(in_flight);
        });
    }

    /// Returns when the connection has ended or belongs to the successor.
    async fn run(
        &self,
        connection: Arc<Connection>,
        mut storage: StorageState,
        store_after: Option<Duration>,
    ) -> io::Result<()> {
        let until_handover = async {
            if let Some(delay) = store_after {
                self.store(&connection, &mut storage, delay).await;
            }
            self.wait_for_handover().await;
        };
        let result = tokio::select! {
            result = self.copy(&connection) => Some(result),
            () = until_handover => None,
        };

        let name = connection.name.to_string();
        if result.is_none() {
            let descriptors = connection.spliced.descriptors();
            let Err(error) = transfer::send(&self.transfer_socket, &name, &descriptors).await else { return Ok(()) };
            debug!(%error, "the successor did not accept a forwarded connection; it stays in this process");
            storage.shutdown_guard = Some(self.start_activity());
        }

        if storage.needs_removal {
            self.remove(name).await;
        }

        let Some(result) = result else { return self.copy(&connection).await };
        // After an error, the pipes may still contain data.
        if result.is_ok()
            && !storage.needs_removal
            && let Some(connection) = Arc::into_inner(connection)
        {
            self.keep_pipes(connection.spliced.into_pipes());
        }

        result
    }

    fn keep_pipes(&self, pipes: Pipes) {
        let mut spare = self.spare_pipes.lock();
        if spare.len() < SPARE_PIPES_MAX {
            spare.push(pipes);
        }
    }

    async fn copy(&self, connection: &Connection) -> io::Result<()> {
        let verify = async {
            if matches!(connection.name.destination, Destination::Tunnel(_)) {
                self.services.verify_tunnel_socket(connection.spliced.replica()).await;
            }
            // The copy notices that the socket has failed.
            pending::<io::Result<()>>().await
        };
        tokio::select! {
            result = connection.spliced.copy() => result,
            result = verify => result,
        }
    }

    async fn store(&self, connection: &Arc<Connection>, storage: &mut StorageState, delay: Duration) {
        if self.store.is_none() {
            return;
        }

        if !delay.is_zero() {
            // A timeout is the usual result.
            let _ = timeout(delay, self.wait_for_phase(|phase| *phase != Phase::Serving)).await;
        }

        storage.needs_removal = true;
        let connection = Arc::clone(connection);
        let added =
            self.call_store(move |store| store.add(&connection.name.to_string(), &connection.spliced.descriptors()));
        match added.await {
            Ok(()) => storage.shutdown_guard = None,
            Err(error) => warn!(%error, "cannot pass a forwarded connection to systemd; a restart will close it"),
        }
    }

    async fn remove(&self, name: String) {
        if let Err(error) = self.call_store(move |store| store.remove(&name)).await {
            warn!(%error, "cannot remove a forwarded connection from systemd's store; the next start removes it");
        }
    }

    /// A call that has started completes before the next one, even if this future is dropped.
    async fn call_store(
        &self,
        call: impl FnOnce(&dyn DescriptorStore) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let Some(store) = &self.store else { return Ok(()) };
        let store = Arc::clone(store).lock_owned().await;
        spawn_blocking(move || call(&**store)).await?
    }

    async fn wait_for_handover(&self) {
        self.wait_for_phase(|phase| *phase == Phase::HandedOver).await;
    }

    async fn wait_for_phase(&self, is_reached: fn(&Phase) -> bool) {
        let mut phases = self.phase.subscribe();
        // The sender lives in `self`.
        drop(phases.wait_for(is_reached).await);
    }

    fn start_activity(&self) -> ActivityGuard {
        self.services.activity().begin(Stage::Connection)
    }
}

impl Reservation {
    /// Copies the connection in a new task. One that had to wait for a replica (`was_held`) is stored immediately: its
    /// client would otherwise have connected directly, and a direct connection survives a restart.
    pub fn spawn_copy(
        self,
        caller: TcpStream,
        replica: TcpStream,
        destination: Destination,
        was_held: bool,
    ) -> io::Result<()> {
        let Reservation { connections, pipes, slot } = self;
        let spliced = SplicedConnection::new(caller, replica, pipes)?;
        let name = ConnectionName { destination, cookie: spliced.cookie()? };
        let storage = StorageState { needs_removal: false, shutdown_guard: Some(connections.start_activity()) };
        let delay = if was_held { Duration::ZERO } else { STORE_DELAY };
        connections.spawn(Connection { name, spliced, _slot: slot }, storage, Some(delay));
        Ok(())
    }
}

impl ConnectionName {
    fn parse(text: &str) -> Option<ConnectionName> {
        let (path, rest) = text.strip_prefix("tcp-")?.split_once('-')?;
        let (replica, cookie) = rest.split_once('-')?;
        let replica = ReplicaId(parse_hex(replica)?);
        let destination = match path {
            "l" => Destination::Local(replica),
            "t" => Destination::Tunnel(replica),
            _ => return None,
        };
        Some(ConnectionName { destination, cookie: parse_hex(cookie)? })
    }
}

fn parse_hex(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

/// Later releases must parse this format. It is short because of the limit on `LISTEN_FDNAMES`.
impl fmt::Display for ConnectionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, replica) = match self.destination {
            Destination::Local(replica) => ("l", replica),
            Destination::Tunnel(replica) => ("t", replica),
        };
        write!(f, "tcp-{path}-{:x}-{:x}", replica.0, self.cookie)
    }
}
