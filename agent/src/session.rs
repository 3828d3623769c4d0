//! The agent's sessions with the servers, which carry desired state, status reports and requests. The agent keeps a
//! session with every server, so a new leader does not wait for agents to connect. Replicas keep running without a
//! session.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use orca_model::backoff::Backoff;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::desired::DesiredState;
use orca_model::id::NodeId;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::report::replica::{NodeReport, ReportDelta};
use orca_model::secret::OpaqueBytes;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::DialError;
use orca_wire::identity::{Identity, IdentityError, KeyRequest};
use orca_wire::message::agent::{
    AgentRequest, AgentRpc, Attach, Blob, FromAgent, RenewResponse, RestartAck, ToAgent, large,
};
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Endpoint, ExpectedPeer, Plane, Stream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, info, warn};

use crate::blocking::run_in_place;
use crate::fence::{Exclusion, Fence};
use crate::rpc::RpcHandler;

/// How long to wait for any server before reporting that none is reachable.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// How long a server may take to report whether it has a module, before the next one is queried.
const MODULE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A module transfer is aborted after stalling for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before redialing a server. It grows while the server does not accept the agent.
const REDIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// The interval between heartbeats to a server.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server may take to confirm a restart notice. One that is unreachable must not delay the restart much.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The servers' addresses, received from any server and stored on disk for the next start.
#[derive(Debug)]
pub struct Servers {
    addresses: SortedMap<NodeId, String>,
    /// The address at which a server reaches itself, regardless of the one that other nodes use.
    own_address: Option<(NodeId, SocketAddr)>,
    file: PathBuf,
}

impl Servers {
    /// Loads the stored addresses.
    pub fn open(file: PathBuf, own_address: Option<(NodeId, SocketAddr)>) -> Servers {
        let content = std::fs::read(&file).ok();
        let addresses = content.and_then(|text| {
            let parsed = serde_json::from_slice(&text);
            parsed.inspect_err(|error| warn!(%error, file = %file.display(), "the server list file is corrupt")).ok()
        });
        let mut servers = Servers { addresses: addresses.unwrap_or_default(), own_address, file };
        servers.insert_own_address();
        servers
    }

    /// `host:port` of each server.
    pub fn addresses(&self) -> &SortedMap<NodeId, String> {
        &self.addresses
    }

    /// Stores the server addresses for a node that is about to start for the first time.
    pub fn save(file: &std::path::Path, addresses: &SortedMap<NodeId, String>) -> std::io::Result<()> {
        let text = serde_json::to_vec(addresses).expect("a map of strings can be written");
        run_in_place(|| orca_files::replace(file, orca_files::PRIVATE, &text))
    }

    /// Applies the list that a server reported, and saves the result if it has changed.
    fn update(&mut self, reported: ServerAddresses) {
        let ServerAddresses { servers: mut addresses, is_from_leader } = reported;
        if !is_from_leader {
            addresses.extend(self.addresses.iter().map(|(node, address)| (*node, address.clone())));
        }
        if addresses == self.addresses {
            return;
        }

        if let Err(error) = Servers::save(&self.file, &addresses) {
            warn!(%error, file = %self.file.display(), "cannot save the server list; after a restart, this node may not find recently added servers");
        }
        self.addresses = addresses;
        self.insert_own_address();
    }

    fn insert_own_address(&mut self) {
        if let Some((node, address)) = self.own_address {
            self.addresses.insert(node, address.to_string());
        }
    }
}

/// A server that this agent is connected to.
#[derive(Debug, Clone)]
struct ServerConnection {
    connection: Connection,
    is_leader: bool,
}

type ServerConnections = watch::Sender<SortedMap<NodeId, ServerConnection>>;

/// A handle to the sessions with all servers; cheap to clone.
#[derive(Debug, Clone)]
pub struct Session {
    endpoint: Endpoint,
    /// Where others reach this node, if it is a server.
    address: Option<String>,
    connected: Arc<ServerConnections>,
    /// Server addresses that followers have reported since the leader's last list. They may be outdated, so they are tried
    /// only when the stored address fails.
    alternative_addresses: Arc<watch::Sender<SortedMap<NodeId, SortedSet<String>>>>,
    /// The restart notice, which has to be repeated in every new session.
    notice: Arc<OnceLock<AgentRequest>>,
    stall_timeout: Duration,
    fence: Fence,
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("no server could be reached within {} s", .0.as_secs())]
    NoServer(Duration),
    #[error("the transfer was interrupted")]
    Stream(#[from] StreamError),
    #[error("the module has {0} bytes; at most {MODULE_BYTES_MAX} are accepted")]
    TooLarge(u64),
    #[error("the transfer stopped after {received} of {size} bytes")]
    Short { received: u64, size: u64 },
}

#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("the server refused the request: {0}")]
    Refused(String),
    #[error("the new certificate cannot be used")]
    Identity(#[from] IdentityError),
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Lookup(#[from] std::io::Error),
    #[error("the host name in {0} does not resolve")]
    Unresolved(String),
    #[error(transparent)]
    Dial(#[from] DialError),
}

/// The server addresses that one server reported.
#[derive(Debug)]
struct ServerAddresses {
    servers: SortedMap<NodeId, String>,
    /// Followers may lag, so their lists only add addresses and never remove any.
    is_from_leader: bool,
}

/// The channels and handles that a session needs from the rest of the agent.
#[derive(Debug, Clone)]
struct SessionChannels {
    reports: watch::Receiver<Option<Arc<NodeReport>>>,
    desired_states: mpsc::Sender<DesiredState>,
    rpc_handler: RpcHandler,
    server_lists: mpsc::Sender<ServerAddresses>,
}

impl Session {
    pub fn new(endpoint: Endpoint, address: Option<String>) -> Session {
        Session {
            endpoint,
            address,
            connected: Arc::default(),
            alternative_addresses: Arc::default(),
            notice: Arc::default(),
            stall_timeout: STALL_TIMEOUT,
            fence: Fence::default(),
        }
    }

    /// Reports to the fence when a server refuses this node.
    #[must_use]
    pub fn with_fence(self, fence: Fence) -> Session {
        Session { fence, ..self }
    }

    /// Notifies every connected server that this node is restarting: any of them may be the next leader.
    pub async fn announce_restart(&self, is_handover: bool) {
        let notice = self.notice.get_or_init(|| AgentRequest::Restarting { is_handover });
        let notices: JoinSet<()> = self
            .connected
            .borrow()
            .values()
            .map(|server| notify_restart(server.connection.clone(), notice.clone()))
            .collect();
        notices.join_all().await;
    }

    /// Whether one of the connected servers is the leader.
    pub fn has_leader(&self) -> bool {
        self.connected.borrow().values().any(|server| server.is_leader)
    }

    /// Fetches a module; `None` if no reachable server has it.
    pub async fn fetch_module(&self, digest: &str) -> Result<Option<Bytes>, FetchError> {
        let mut last_error = None;
        for connection in self.connected_servers().await? {
            match self.fetch_module_from(&connection, digest).await {
                Ok(Some(bytes)) => return Ok(Some(bytes)),
                Ok(None) => {}
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(None), Err)
    }

    /// Opens a stream on which a server relays an image from another node.
    pub async fn open_image_stream(&self, request: &AgentRequest) -> Result<Stream, FetchError> {
        let mut last_error = FetchError::NoServer(CONNECT_DEADLINE);
        for server in self.connected_servers().await? {
            match server.open(request).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    async fn fetch_module_from(&self, server: &Connection, digest: &str) -> Result<Option<Bytes>, FetchError> {
        let mut stream = server.open(&AgentRequest::Module { digest: digest.to_owned() }).await?;
        let size = match stream.next_with_timeout::<Blob>(MODULE_LOOKUP_TIMEOUT.min(self.stall_timeout)).await? {
            Blob::Missing => return Ok(None),
            Blob::Found { size } if size > MODULE_BYTES_MAX => return Err(FetchError::TooLarge(size)),
            Blob::Found { size } => size,
        };

        let mut bytes = BytesMut::new();
        while (bytes.len() as u64) < size {
            let chunk = timeout(self.stall_timeout, stream.next_bytes()).await;
            match chunk.map_err(|_| StreamError::Deadline(self.stall_timeout))?? {
                Some(chunk) => bytes.extend_from_slice(&chunk),
                None => return Err(FetchError::Short { received: bytes.len() as u64, size }),
            }
        }
        Ok(Some(bytes.freeze()))
    }

    /// Requests a new key and certificate for this node from each server in turn.
    pub async fn renew_identity(&self) -> Result<Identity, RenewalError> {
        let servers = self.connected_servers().await?;
        let mut last_error = RenewalError::Fetch(FetchError::NoServer(CONNECT_DEADLINE));
        for server in servers {
            match renew(&server).await {
                Ok(identity) => return Ok(identity),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// The connected servers, leader first. Waits for one if there is none.
    async fn connected_servers(&self) -> Result<Vec<Connection>, FetchError> {
        let mut connected = self.connected.subscribe();
        let found = timeout(CONNECT_DEADLINE, connected.wait_for(|connected| !connected.is_empty())).await;
        let found = found.ok().and_then(Result::ok).ok_or(FetchError::NoServer(CONNECT_DEADLINE))?;

        let mut servers: Vec<ServerConnection> = found.values().cloned().collect();
        servers.stable_sort_by_key(|server| !server.is_leader);
        Ok(servers.into_iter().map(|server| server.connection).collect())
    }

    /// Keeps a session with every server until the agent stops.
    pub async fn run(
        self,
        mut servers: Servers,
        reports: watch::Receiver<Option<Arc<NodeReport>>>,
        desired_states: mpsc::Sender<DesiredState>,
        rpc_handler: RpcHandler,
    ) {
        let (server_lists, mut server_list_receiver) = mpsc::channel(1);
        let channels = SessionChannels { reports, desired_states, rpc_handler, server_lists };

        let mut sessions = JoinSet::new();
        let mut tasks: SortedMap<NodeId, (String, AbortHandle)> = SortedMap::new();
        loop {
            tasks.retain(|node, (address, session)| {
                let is_current = servers.addresses.get(node) == Some(address);
                if !is_current {
                    session.abort();
                    self.connected.send_modify(|connected| drop(connected.remove(node)));
                }
                is_current
            });

            for (&node, address) in &servers.addresses {
                tasks.entry(node).or_insert_with(|| {
                    let session =
                        sessions.spawn_boxed(self.clone().maintain_session(node, address.clone(), channels.clone()));
                    (address.clone(), session)
                });
            }

            tokio::select! {
                // The channel never closes, because `channels` holds a sender.
                Some(reported) = server_list_receiver.recv() => {
                    self.record_alternatives(&reported);
                    servers.update(reported);
                }
                () = channels.desired_states.closed() => return,
            }
        }
    }

    fn record_alternatives(&self, reported: &ServerAddresses) {
        self.alternative_addresses.send_modify(|alternative_addresses| {
            if reported.is_from_leader {
                return alternative_addresses.clear();
            }
            for (node, address) in &reported.servers {
                alternative_addresses.entry(*node).or_default().insert(address.clone());
            }
        });
    }

    /// Keeps a session with one server.
    async fn maintain_session(self, server: NodeId, address: String, mut channels: SessionChannels) {
        let mut failed_dials: u32 = 0;
        loop {
            match self.dial_any_address(server, &address).await {
                Ok(connection) => {
                    failed_dials = 0;
                    info!(address, "connected to a server");
                    let reason = self.attach(server, &connection, &mut channels).await;

                    self.connected.send_modify(|connected| drop(connected.remove(&server)));
                    self.fence.handle_refusal(&reason);
                    if connection.is_closed() {
                        self.fence.handle_refusal(&error_chain(&connection.closed().await));
                    }
                    connection.close("the session was closed");
                    info!(address, reason, "the connection to a server was lost");
                }
                Err(error) => {
                    let error = error_chain(&error);
                    debug!(address, error, "a server is not responding");
                    self.handle_dial_error(&error);
                    failed_dials = failed_dials.saturating_add(1);
                }
            }

            // The loss of the connection counts as the first failure.
            tokio::time::sleep(REDIAL_BACKOFF.delay_after(failed_dials.saturating_add(1))).await;
        }
    }

    /// Passes a refusal to the fence. A server that `orca recover` has dropped considers a node that joined later as
    /// removed. The leader closes the session of a removed node, so an open session with the leader disproves such a
    /// refusal.
    fn handle_dial_error(&self, error: &str) {
        if !(self.has_leader() && Exclusion::of_close_reason(error) == Some(Exclusion::Removed)) {
            self.fence.handle_refusal(error);
        }
    }

    /// Dials the stored address and then the alternatives, without which a node would never find a leader that moved
    /// while the node was off.
    async fn dial_any_address(&self, server: NodeId, address: &str) -> Result<Connection, ConnectError> {
        let error = match self.dial(server, address).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        let alternative_addresses = self.alternative_addresses.borrow().get(&server).cloned().unwrap_or_default();
        for alternative in alternative_addresses {
            if alternative != address
                && let Ok(connection) = self.dial(server, &alternative).await
            {
                return Ok(connection);
            }
        }
        Err(error)
    }

    async fn dial(&self, server: NodeId, address: &str) -> Result<Connection, ConnectError> {
        let resolved = tokio::net::lookup_host(address).await?.next();
        let resolved = resolved.ok_or_else(|| ConnectError::Unresolved(address.to_owned()))?;
        Ok(self.endpoint.dial(resolved, Plane::Agent, ExpectedPeer::Raft(server.0)).await?)
    }

    /// Records the connection to a server and whether that server is the leader.
    fn register_connection(&self, server: NodeId, connection: &Connection, is_leader: bool) {
        let entry = ServerConnection { connection: connection.clone(), is_leader };
        self.connected.send_modify(|connected| {
            // There is only one leader, and an unreachable one cannot report that it has stepped down.
            connected.values_mut().for_each(|other| other.is_leader &= !is_leader);
            connected.insert(server, entry);
        });

        // The server discards an earlier notice when a session starts, which is before it reports whether it is the
        // leader.
        if let Some(notice) = self.notice.get() {
            orca_task::spawn(notify_restart(connection.clone(), notice.clone()));
        }
    }

    /// Serves one connection until it closes, and returns the reason.
    async fn attach(&self, server: NodeId, connection: &Connection, channels: &mut SessionChannels) -> String {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let address = self.address.clone();
        let instance = self.fence.instance_id();
        let is_clone = self.fence.is_clone();
        let attach = AgentRequest::Attach(Attach { version, address, instance, is_clone, searches_logs: true });
        let stream = match connection.open(&attach).await {
            Ok(stream) => stream,
            Err(error) => return error_chain(&error),
        };
        self.register_connection(server, connection, false);

        let Stream { mut sender, mut receiver } = stream;
        let SessionChannels { reports, desired_states, rpc_handler, server_lists } = channels;

        // Counts the server's leadership announcements; each requires a full report.
        let leadership = watch::Sender::new(None::<u64>);
        let mut leadership_changes = leadership.subscribe();
        let send_reports = async {
            let mut heartbeats = interval(HEARTBEAT_INTERVAL);
            heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut last_report: Option<Arc<NodeReport>> = None;
            loop {
                let is_leader = leadership_changes.borrow().is_some();
                let message = tokio::select! {
                    Ok(()) = leadership_changes.changed() => {
                        last_report = None;
                        reports.mark_changed();
                        continue;
                    }
                    changed = reports.changed(), if is_leader => {
                        if changed.is_err() {
                            return "the agent is stopping".to_owned();
                        }
                        let Some(report) = reports.borrow_and_update().clone() else { continue };
                        let message = match &last_report {
                            Some(previous) => FromAgent::Changes(Box::new(ReportDelta::between(previous, &report))),
                            None => FromAgent::Report(Box::new(NodeReport::clone(&report))),
                        };
                        last_report = Some(report);
                        heartbeats.reset();
                        message
                    }
                    _ = heartbeats.tick() => FromAgent::Heartbeat,
                };
                if let Err(error) = sender.send(&message).await {
                    return error_chain(&error);
                }
            }
        };

        let receive_messages = async {
            let mut last_desired: Option<DesiredState> = None;
            let mut announcement_count = 0;
            loop {
                let desired = match large::receive(&mut receiver).await {
                    Ok(Some(ToAgent::DesiredState(desired))) => *desired,
                    Ok(Some(ToAgent::DesiredStateDelta(changes))) => {
                        let updated = last_desired
                            .take()
                            .and_then(|mut desired| changes.apply_to(&mut desired).then_some(desired));
                        match updated {
                            Some(desired) => desired,
                            // The next session starts with a full desired state.
                            None => return "the server sent changes to an unknown desired state".to_owned(),
                        }
                    }
                    Ok(Some(ToAgent::BecameLeader)) => {
                        announcement_count += 1;
                        leadership.send_replace(Some(announcement_count));
                        self.register_connection(server, connection, true);
                        continue;
                    }
                    Ok(Some(ToAgent::BecameFollower)) => {
                        leadership.send_replace(None);
                        self.register_connection(server, connection, false);
                        continue;
                    }
                    Ok(Some(ToAgent::Servers(servers))) => {
                        let is_from_leader = leadership.borrow().is_some();
                        if server_lists.send(ServerAddresses { servers, is_from_leader }).await.is_err() {
                            return "the agent is stopping".to_owned();
                        }
                        continue;
                    }
                    Ok(Some(ToAgent::Large { .. })) => return "the server sent a nested message".to_owned(),
                    Ok(None) => return "the server closed the session".to_owned(),
                    Err(error) => return error_chain(&error),
                };
                if desired_states.send(desired.clone()).await.is_err() {
                    return "the agent is stopping".to_owned();
                }
                last_desired = Some(desired);
            }
        };

        let rpc_handler = rpc_handler.clone();
        let serve_requests = connection.serve(move |rpc: AgentRpc, stream| rpc_handler.clone().run(rpc, stream));
        tokio::select! {
            reason = send_reports => reason,
            reason = receive_messages => reason,
            error = serve_requests => error_chain(&error),
        }
    }
}

/// Requests a new key and certificate for this node over a connection of the agent plane.
async fn renew(server: &Connection) -> Result<Identity, RenewalError> {
    let key = KeyRequest::generate();
    let request = AgentRequest::Renew { request: OpaqueBytes(key.request()) };
    let response: RenewResponse = server.request(&request, CONNECT_DEADLINE).await.map_err(FetchError::Stream)?;
    match response {
        RenewResponse::Certificate(issued) => Ok(key.into_identity(&issued)?),
        RenewResponse::Failed { reason: failed } => Err(RenewalError::Refused(failed)),
    }
}

async fn notify_restart(server: Connection, notice: AgentRequest) {
    if let Err(error) = server.request::<_, RestartAck>(&notice, NOTICE_TIMEOUT).await {
        info!(server = %server.remote_address(), error = error_chain(&error), "a server did not confirm the restart notice");
    }
}

#[cfg(test)]
mod tests {
    use orca_logs::Logs;
    use orca_model::desired::DesiredStateDelta;
    use orca_model::id::{DesiredStateVersion, ServiceName};
    use orca_model::route::RouteKey;
    use orca_model::time::Timestamp;
    use orca_wire::Listener;
    use orca_wire::message::agent::REMOVED_PREFIX;

    use super::*;
    use crate::docker::{self, Docker};
    use crate::testing::control_and_agent_endpoints;

    const SERVER: NodeId = NodeId(1);

    impl Session {
        /// Connected to one server, without a session.
        pub async fn connected_to(endpoint: Endpoint, server: SocketAddr) -> Session {
            let connection = endpoint.dial(server, Plane::Agent, ExpectedPeer::Control).await.unwrap();
            let session = Session::new(endpoint, None);
            session.connected.send_modify(|connected| {
                drop(connected.insert(NodeId(1), ServerConnection { connection, is_leader: true }))
            });
            session
        }
    }

    /// A running session of an agent with one server, and what it needs to run.
    struct Fixture {
        session: Session,
        reports: watch::Sender<Option<Arc<NodeReport>>>,
        desired_states: mpsc::Receiver<DesiredState>,
        listener: Listener,
        session_task: tokio::task::JoinHandle<()>,
        directory: tempfile::TempDir,
        _server: Endpoint,
    }

    fn start_fixture() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let (server, listener, agent) = control_and_agent_endpoints();
        let docker = Docker::new(docker::Config {
            socket: directory.path().join("docker.sock"),
            cluster: "c".to_owned(),
            runtime_directory: directory.path().to_owned(),
            state_directories: Vec::new(),
            restore_journal: Default::default(),
        });
        let logs = Logs::open(directory.path().join("logs"));
        let rpc_handler = RpcHandler {
            services: orca_dataplane::Services::default(),
            disks: crate::disk::DiskMonitor::new(docker.clone(), std::path::Path::new("")),
            collector: crate::log_store::Collector::new(docker.clone(), logs.clone()),
            docker,
            logs,
            node: NodeId(2),
            exposed_ports: Default::default(),
            attachments: Default::default(),
            builds: crate::image::build::Builds::new(directory.path()),
            wal: Default::default(),
            bans: Default::default(),
        };

        let (reports, reported) = watch::channel(Some(Arc::new(NodeReport::default())));
        let (desired_states, desired_receiver) = mpsc::channel(1);
        let session = Session::new(agent, None);
        let own_address = Some((SERVER, server.local_address().unwrap()));
        let servers = Servers::open(directory.path().join("servers"), own_address);
        let session_task = tokio::spawn(session.clone().run(servers, reported, desired_states, rpc_handler));
        Fixture {
            session,
            reports,
            desired_states: desired_receiver,
            listener,
            session_task,
            directory,
            _server: server,
        }
    }

    #[tokio::test]
    async fn a_server_that_moved_is_found_at_the_address_that_a_follower_reports() {
        let (server, _listener, agent) = control_and_agent_endpoints();
        let session = Session::new(agent, None);
        let moved = server.local_address().unwrap();
        let reported = |is_from_leader| ServerAddresses {
            servers: SortedMap::from([(SERVER, moved.to_string())]),
            is_from_leader,
        };
        // Without a port, it fails immediately.
        let stored = "127.0.0.1";
        assert!(session.dial_any_address(SERVER, stored).await.is_err());

        session.record_alternatives(&reported(false));
        assert_eq!(session.dial_any_address(SERVER, stored).await.unwrap().remote_address().port(), moved.port());

        session.record_alternatives(&reported(true));
        assert!(session.dial_any_address(SERVER, stored).await.is_err(), "the leader's list replaces the alternatives");
    }

    #[tokio::test]
    async fn a_refusal_does_not_fence_a_node_that_has_a_session_with_the_leader() {
        let (server, _listener, agent) = control_and_agent_endpoints();
        let session = Session::connected_to(agent, server.local_address().unwrap()).await;
        session.handle_dial_error(REMOVED_PREFIX);
        assert!(!session.fence.is_fenced());

        session.connected.send_modify(|connected| connected.values_mut().for_each(|server| server.is_leader = false));
        session.handle_dial_error(REMOVED_PREFIX);
        assert!(session.fence.is_fenced());
    }

    /// Acts as a server that sends only half of each module, except for the one named `whole`.
    async fn serve_half_module(request: AgentRequest, mut stream: Stream, cancelled: mpsc::UnboundedSender<()>) {
        let digest = match request {
            AgentRequest::Module { digest } => digest,
            AgentRequest::Attach(_) => return stream.closed().await,
            AgentRequest::Image { .. }
            | AgentRequest::DeletedImage(_)
            | AgentRequest::Renew { .. }
            | AgentRequest::Restarting { .. } => {
                panic!("{request:?}")
            }
        };
        stream.send(&Blob::Found { size: 6 }).await.unwrap();
        stream.send_bytes(b"abc").await.unwrap();
        if digest == "whole" {
            stream.send_bytes(b"def").await.unwrap();
            stream.finish().await.unwrap();
        } else {
            stream.closed().await;
            cancelled.send(()).unwrap();
        }
    }

    #[tokio::test]
    async fn a_stalled_module_transfer_is_aborted_and_the_next_one_succeeds() {
        let Fixture {
            session,
            mut listener,
            desired_states: _desired_states,
            reports: _reports,
            session_task: _session_task,
            ..
        } = start_fixture();
        let (cancelled_sender, mut cancelled) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let connection = listener.accept().await.unwrap();
            connection.serve(move |request, stream| serve_half_module(request, stream, cancelled_sender.clone())).await
        });

        let stall_timeout = session.stall_timeout;
        let short_timeout_session = Session { stall_timeout: Duration::from_millis(1), ..session.clone() };
        let transfers = async {
            // Connecting has no time limit.
            session.connected_servers().await.unwrap();
            let result = short_timeout_session.fetch_module("stalled").await;
            assert!(matches!(result, Err(FetchError::Stream(StreamError::Deadline(_)))), "{result:?}");
            let _ = timeout(stall_timeout, cancelled.recv()).await;
            assert_eq!(session.fetch_module("whole").await.unwrap().unwrap(), "abcdef");
        };
        timeout(3 * CONNECT_DEADLINE, transfers).await.expect("a stalled transfer is aborted");
    }

    /// Returns the desired states received from a server that sends these messages in each session, and the number of
    /// sessions.
    async fn receive_desired_states(
        messages: Vec<ToAgent>,
        expected_desired_states: usize,
    ) -> (Vec<DesiredState>, usize) {
        let Fixture { mut listener, mut desired_states, session_task, reports: _reports, .. } = start_fixture();
        let (attached, mut sessions) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let serve_session = move |request: AgentRequest, mut stream: Stream| {
                let messages = messages.clone();
                let attached = attached.clone();
                async move {
                    assert!(matches!(request, AgentRequest::Attach(_)), "{request:?}");
                    let _ = attached.send(());
                    for message in &messages {
                        // Sending fails if the agent has closed an invalid session or the test has finished.
                        let _ = stream.send(message).await;
                    }
                    stream.closed().await;
                }
            };
            while let Some(connection) = listener.accept().await {
                connection.serve(serve_session.clone()).await;
            }
        });

        let mut received = Vec::new();
        while received.len() < expected_desired_states {
            received.push(
                timeout(CONNECT_DEADLINE, desired_states.recv()).await.expect("a desired state arrives").unwrap(),
            );
        }
        session_task.abort();
        let count = std::iter::from_fn(|| sessions.try_recv().ok()).count();
        (received, count)
    }

    #[tokio::test]
    async fn a_delta_applies_to_the_previous_desired_state_and_a_mismatch_closes_the_session() {
        let desired = |count: u64| {
            let mut desired =
                DesiredState { number: DesiredStateVersion { term: 1, count }, ..DesiredState::default() };
            let service: ServiceName = "app/web".parse().unwrap();
            desired.tables.routes.insert(RouteKey::try_from(format!("a.test/{count}")).unwrap(), service);
            desired
        };
        let full = |count| ToAgent::DesiredState(Box::new(desired(count)));
        let changes =
            |from, to| ToAgent::DesiredStateDelta(Box::new(DesiredStateDelta::between(&desired(from), &desired(to))));

        let (received, sessions) = receive_desired_states(vec![full(1), changes(1, 2), changes(2, 5)], 3).await;
        assert_eq!((received, sessions), (vec![desired(1), desired(2), desired(5)], 1));

        // One update was lost, so the next session starts over.
        let (received, sessions) = receive_desired_states(vec![full(1), changes(2, 3), full(9)], 2).await;
        assert_eq!((received, sessions), (vec![desired(1), desired(1)], 2));
    }

    /// Returns the next message that is not a heartbeat.
    async fn next_report(messages: &mut mpsc::UnboundedReceiver<FromAgent>) -> FromAgent {
        loop {
            match messages.recv().await.unwrap() {
                FromAgent::Heartbeat => {}
                message => return message,
            }
        }
    }

    #[tokio::test]
    async fn only_a_leader_receives_reports_and_the_first_is_a_full_report() {
        let Fixture { mut listener, reports, desired_states: _desired_states, session_task, directory, .. } =
            start_fixture();
        let (to_agent, mut to_agent_receiver) = mpsc::unbounded_channel::<ToAgent>();
        let (from_agent_sender, mut from_agent) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let connection = listener.accept().await.unwrap();
            let mut stream = connection.accept().await.unwrap();
            stream.next_with_timeout::<AgentRequest>(CONNECT_DEADLINE).await.unwrap();
            let Stream { mut sender, mut receiver } = stream;
            let send = async {
                while let Some(message) = to_agent_receiver.recv().await {
                    sender.send(&message).await.unwrap();
                }
            };
            let receive = async {
                while let Ok(Some(message)) = receiver.next::<FromAgent>().await {
                    from_agent_sender.send(message).unwrap();
                }
            };
            tokio::join!(send, receive);
        });

        let exchange = async {
            assert!(matches!(from_agent.recv().await.unwrap(), FromAgent::Heartbeat), "there is no leader yet");
            let mut report = NodeReport::default();
            for (round, at) in [1, 2].into_iter().enumerate() {
                to_agent.send(ToAgent::BecameLeader).unwrap();

                match next_report(&mut from_agent).await {
                    FromAgent::Report(full) => assert_eq!(*full, report, "{round}"),
                    other => panic!("{other:?}"),
                }

                let newer = NodeReport { at: Timestamp(at), ..NodeReport::default() };
                reports.send_replace(Some(Arc::new(newer.clone())));
                match next_report(&mut from_agent).await {
                    FromAgent::Changes(changes) => changes.apply_to(&mut report),
                    other => panic!("{other:?}"),
                }
                assert_eq!(report, newer);
            }

            let servers = SortedMap::from([(NodeId(9), "192.0.2.9:6880".to_owned())]);
            to_agent.send(ToAgent::Servers(servers.clone())).unwrap();
            let file = directory.path().join("servers");
            // The agent processes the addresses before any later message.
            while !file.exists() {
                tokio::task::yield_now().await;
            }
            let stored = Servers::open(file, None);
            assert_eq!(stored.addresses, servers);
        };
        timeout(3 * CONNECT_DEADLINE, exchange).await.expect("each report arrives");
        session_task.abort();
    }
}
