//! The server side of agent sessions: tracks connected agents, sends desired state, receives reports, serves modules
//! and opens RPC streams. An agent is identified only by its certificate, and a node's newest session replaces older
//! ones. There is no queue, because only the newest desired state and the newest report matter.

mod clones;
mod expired;
pub mod image;
pub mod inbox;
pub mod reconnect;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use orca_cluster::inventory::Restart;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Command, Entry};
use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::event::Actor;
use orca_model::id::NodeId;
use orca_model::report::replica::NodeReport;
use orca_model::secret::OpaqueBytes;
use orca_model::state::{NodeRole, State};
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{
    AgentRequest, AgentRpc, Attach, Blob, FromAgent, RenewResponse, RestartAck, ToAgent, large,
};
use orca_wire::stream::StreamError;
use orca_wire::{Connection, Peer, Stream};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tracing::{debug, error, info, warn};

use self::inbox::Inbox;
use self::reconnect::ExpectedAgents;
use crate::clock::{monotonic_now, now};
use crate::pki::cluster_ca::open_authority;
use crate::pki::vault::Vault;
use crate::raft::Raft;
use crate::store::blob::Blobs;

/// Bytes of a module read from disk at a time.
const CHUNK_LENGTH: usize = 64 * 1024;

/// An agent reconnects immediately when its connection is closed, so a refusal is delayed to keep both logs readable.
const REFUSAL_PAUSE: Duration = Duration::from_secs(3);

/// The connected agents. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Sessions {
    table: Arc<Mutex<SessionTable>>,
    expected_agents: ExpectedAgents,
    /// The agents' reports that the leader has not processed yet.
    pub inbox: Arc<Inbox>,
    pub missing_images: Arc<image::missing::MissingImages>,
}

#[derive(Debug, Default)]
struct SessionTable {
    /// Numbers sessions, so that closing an old one is not mistaken for closing its successor.
    last_serial: u64,
    sessions: SortedMap<NodeId, Session>,
    /// The machines that were already reported for using the identity of another node.
    reported_clones: SortedSet<(NodeId, IpAddr)>,
}

#[derive(Debug)]
struct Session {
    serial: u64,
    connection: Connection,
    desired: watch::Sender<Option<Arc<DesiredState>>>,
    /// Identifies the agent's machine and boot, to detect two machines with one identity.
    instance: Option<String>,
    /// Whether the node only votes in Raft, and runs no replicas.
    is_witness: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentRpcError {
    #[error("node {0} is not connected")]
    NotConnected(String),
    #[error("cannot send the request to node {node}")]
    Stream {
        node: String,
        #[source]
        source: StreamError,
    },
}

impl Sessions {
    /// Creates the table for a server that starts with this state. Requests wait up to `wait` from now for the agents
    /// to connect.
    pub fn new(state: &State, wait: Duration) -> Sessions {
        let nodes = state.nodes.iter().filter(|(_, node)| !node.dead).map(|(id, _)| *id).collect();
        Sessions {
            table: Arc::default(),
            expected_agents: ExpectedAgents::new(nodes, wait),
            inbox: Arc::default(),
            missing_images: Arc::default(),
        }
    }

    /// Sends a node its desired state. A disconnected node receives it on reconnecting, because the state machine is
    /// notified then.
    pub fn send_desired_state(&self, node: NodeId, desired: DesiredState) {
        self.with_table(|table| {
            if let Some(session) = table.sessions.get(&node) {
                session.desired.send_replace(Some(Arc::new(desired)));
            }
        });
    }

    /// The nodes whose agents are connected right now.
    pub fn connected_nodes(&self) -> Vec<NodeId> {
        self.with_table(|table| table.sessions.keys().copied().collect())
    }

    /// The connected nodes that can have replicas, images and volumes: all except witnesses. Just after the server's
    /// start, it waits for the agents to connect, as [`rpc`](Sessions::rpc) does.
    pub async fn workers(&self) -> Vec<NodeId> {
        self.expected_agents.wait_for_all().await;
        self.with_table(|table| {
            table.sessions.iter().filter(|(_, session)| !session.is_witness).map(|(node, _)| *node).collect()
        })
    }

    /// Opens an RPC stream to the agent of a node. `name` identifies the node in errors.
    pub async fn rpc(&self, node: NodeId, name: &str, rpc: &AgentRpc) -> Result<Stream, AgentRpcError> {
        self.expected_agents.wait_for(node).await;
        let connection = self.with_table(|table| table.sessions.get(&node).map(|session| session.connection.clone()));
        let connection = connection.ok_or_else(|| AgentRpcError::NotConnected(name.to_owned()))?;

        let opened =
            connection.open(rpc).await.map_err(|source| AgentRpcError::Stream { node: name.to_owned(), source });
        opened.map(|mut stream| {
            // The stream runs at its reader's pace, and its unread data does not block the node's reports.
            stream.allow_long_pauses();
            stream
        })
    }

    fn open(
        &self,
        node: NodeId,
        connection: Connection,
        is_witness: bool,
    ) -> (u64, watch::Receiver<Option<Arc<DesiredState>>>) {
        let (desired, desired_states) = watch::channel(None);
        let (serial, older) = self.with_table(|table| {
            table.last_serial += 1;
            let session = Session { serial: table.last_serial, connection, desired, instance: None, is_witness };
            (table.last_serial, table.sessions.insert(node, session))
        });

        self.expected_agents.note_connected(node);
        if let Some(older) = older {
            older.connection.close("this node has a newer session");
        }
        (serial, desired_states)
    }

    /// Removes the session if it is still the node's newest, and returns whether it was.
    fn close(&self, node: NodeId, serial: u64) -> bool {
        self.with_table(|table| {
            let is_newest = table.sessions.get(&node).is_some_and(|session| session.serial == serial);
            if is_newest {
                table.sessions.remove(&node);
            }
            is_newest
        })
    }

    fn with_table<T>(&self, action: impl FnOnce(&mut SessionTable) -> T) -> T {
        action(&mut self.table.lock())
    }
}

/// The resources needed to serve agents.
#[derive(Debug, Clone)]
pub struct AgentServer {
    pub raft: Raft,
    pub vault: Arc<Vault>,
    pub sessions: Sessions,
    pub inbox: Arc<Inbox>,
    pub blobs: Blobs,
    /// The `host:port` that this server advertises.
    pub address: Arc<str>,
}

impl AgentServer {
    /// Serves one agent's connection until it closes or its node is removed.
    pub async fn serve(self, connection: Connection) {
        let &Peer::Node { node, .. } = connection.peer() else {
            // The endpoint accepts this protocol only from nodes.
            connection.close("the agent plane accepts only nodes");
            return;
        };

        let mut states = self.raft.watch();
        let supported = connection.negotiated().cluster_version();
        let current = states.borrow().version;
        // Looked up now, because the node may have been removed when the connection closes.
        let name = self.raft.state().node_name(node);
        if supported < current {
            warn!(node = %name, %supported, %current, "node rejected: its orca does not support the cluster version");
            tokio::time::sleep(REFUSAL_PAUSE).await;
            connection.close(&format!("{}; install the current orca", outdated_binary_message(supported, current)));
            return;
        }

        if connection.is_outside_validity() {
            return self.serve_expired(node, connection).await;
        }

        let mut versions = states.clone();
        let server = self;
        let shared_connection = connection.clone();
        let serving = connection.serve(move |request: AgentRequest, stream| {
            let server = server.clone();
            let connection = shared_connection.clone();
            async move {
                let name = server.raft.state().node_name(node);
                let served = match request {
                    AgentRequest::Attach(attach) if server.is_clone(node, &attach).await => {
                        server.refuse_clone(node, &attach, &connection).await;
                        Ok(())
                    }
                    AgentRequest::Attach(attach) => {
                        info!(node = %name, version = attach.version, address = %connection.remote_address(), "agent connected");
                        server.attach(node, attach, connection, stream).await
                    }
                    AgentRequest::Module { digest } => send_module(&server.blobs, &digest, stream).await,
                    AgentRequest::Image { content } => {
                        let state = server.raft.state();
                        Box::pin(image::serve(&server.sessions, &state, node, &content, stream)).await
                    }
                    AgentRequest::DeletedImage(deleted) => {
                        let state = server.raft.state();
                        Box::pin(image::serve_deleted(&server.sessions, &state, node, &deleted, stream)).await
                    }
                    AgentRequest::Renew { request } => stream.respond(&server.renew(node, None, &request)).await,
                    AgentRequest::Restarting { is_handover } => {
                        info!(node = %name, is_handover, "node is restarting");
                        server.inbox.record_restart(node, Restart { announced: monotonic_now(), is_handover });
                        stream.respond(&RestartAck).await
                    }
                };
                if let Err(error) = served {
                    debug!(node = %name, error = error_chain(&error), "agent request aborted");
                }
            }
        });

        tokio::select! {
            end = serving => debug!(node = %name, %end, "agent connection closed"),
            // A dropped sender means that Raft has stopped, not that the node was removed.
            Ok(_) = states.wait_for(|state| !state.nodes.contains_key(&node)) => connection.close(NODE_REMOVED_MESSAGE),
            // The node was downgraded while the new cluster version was being committed. Its next connection is refused
            // with the reason.
            Ok(_) = versions.wait_for(|state| supported < state.version) => connection.close("the cluster version was raised"),
        }
    }

    /// Sends desired states and receives reports until either direction closes.
    async fn attach(
        &self,
        node: NodeId,
        Attach { address, instance, .. }: Attach,
        connection: Connection,
        stream: Stream,
    ) -> Result<(), StreamError> {
        let is_witness = self.raft.state().is_witness(node);
        let (serial, mut desired_states) = self.sessions.open(node, connection.clone(), is_witness);
        self.sessions.with_table(|table| {
            if let Some(session) = table.sessions.get_mut(&node).filter(|session| session.serial == serial) {
                session.instance = instance;
            }
        });

        self.inbox.record_session_start(node, monotonic_now());
        let name = self.raft.state().node_name(node);
        let _session = SessionGuard {
            sessions: self.sessions.clone(),
            inbox: self.inbox.clone(),
            node,
            name: name.clone(),
            serial,
        };

        let Stream { mut sender, mut receiver } = stream;
        let mut leadership = self.raft.leadership();
        let mut states = self.raft.watch();
        // The term in which reports were last requested.
        let requested_term = watch::Sender::new(None);

        let sending = async {
            leadership.mark_changed();
            states.mark_changed();
            let mut last: Option<Arc<DesiredState>> = None;
            let mut servers = SortedMap::new();
            loop {
                let message = tokio::select! {
                    biased;
                    changed = leadership.changed() => {
                        if changed.is_err() {
                            break;
                        }
                        let term = *leadership.borrow_and_update();
                        requested_term.send_replace(term);
                        match term {
                            Some(term) => {
                                self.inbox.record_connection(term, node);
                                self.note_address(node, address.as_deref(), source_address(&connection));
                                ToAgent::BecameLeader
                            }
                            None => ToAgent::BecameFollower,
                        }
                    }
                    changed = states.changed() => {
                        if changed.is_err() {
                            break;
                        }
                        let current = self.reported_servers(&states.borrow_and_update());
                        if current.is_empty() || current == servers {
                            continue;
                        }
                        servers = current;
                        ToAgent::Servers(servers.clone())
                    }
                    changed = desired_states.changed() => {
                        if changed.is_err() {
                            break;
                        }
                        let desired = desired_states.borrow_and_update().clone();
                        let Some(desired) = desired else { continue };
                        let message = match &last {
                            Some(last) => ToAgent::DesiredStateDelta(Box::new(DesiredStateDelta::between(last, &desired))),
                            None => ToAgent::DesiredState(Box::new(DesiredState::clone(&desired))),
                        };
                        match large::send(&mut sender, &message).await {
                            // Closing the session would make the agent reconnect immediately for the same desired
                            // state, in an endless loop.
                            Err(StreamError::Encode(error)) => {
                                error!(node = %name, number = ?desired.number, fault = error_chain(&error), "the desired state is too large to send");
                            }
                            sent => {
                                sent?;
                                last = Some(desired);
                            }
                        }
                        continue;
                    }
                };
                sender.send(&message).await?;
            }
            sender.finish().await
        };

        let receiving = async {
            let mut last: Option<NodeReport> = None;
            let mut source = source_address(&connection);
            while let Some(message) = receiver.next().await? {
                self.inbox.record_contact(node, monotonic_now());
                // A QUIC connection survives a change of the public address of a router.
                let previous_source = std::mem::replace(&mut source, source_address(&connection));
                if source != previous_source && requested_term.borrow().is_some() {
                    self.note_address(node, address.as_deref(), source);
                }

                let report = match (message, last.take()) {
                    (FromAgent::Heartbeat, previous) => {
                        last = previous;
                        continue;
                    }
                    (FromAgent::Report(observed), _) => *observed,
                    (FromAgent::Changes(changes), Some(mut report)) => {
                        changes.apply_to(&mut report);
                        report
                    }
                    (FromAgent::Changes(_), None) => return Err(StreamError::RejectedAsMalformed),
                };
                let term = *requested_term.borrow();
                if let Some(term) = term {
                    self.inbox.record_report(term, node, report.clone());
                }
                last = Some(report);
            }
            Ok(())
        };

        tokio::select! {
            result = sending => result,
            result = receiving => result,
        }
    }

    /// The server addresses for agents. The state has this server's previous address until the new one is committed, and
    /// an agent that switched to it could lose its only session, and never receive the correction.
    fn reported_servers(&self, state: &State) -> SortedMap<NodeId, String> {
        let mut servers = server_addresses(state);
        if let Some(own_address) = servers.get_mut(&NodeId(self.raft.id().0)) {
            *own_address = self.address.to_string();
        }
        servers
    }

    /// Stores a node's new address: the one that a server advertises, or the one that an agent connects from.
    fn note_address(&self, node: NodeId, advertised: Option<&str>, source: IpAddr) {
        let state = self.raft.state();
        let Some(record) = state.nodes.get(&node) else { return };

        let source = source.to_string();
        let address = match record.role {
            NodeRole::Server => advertised,
            NodeRole::Agent => Some(source.as_str()),
        };
        let Some(address) = address.filter(|address| *address != record.address) else { return };

        let name = record.name.clone();
        info!(node = %name, from = record.address, to = address, "node address changed");
        let command = Command::MoveNode { node, address: address.to_owned() };
        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
        let raft = self.raft.clone();
        orca_task::spawn(async move {
            if let Err(error) = raft.propose(entry).await {
                // The node reports its address again in its next session.
                warn!(node = %name, error = error_chain(&error), "the new address of a node could not be saved");
            }
        });
    }

    /// A certificate for the same node with another key. `raft_id` must come from the certificate that is being
    /// replaced.
    fn renew(&self, node: NodeId, raft_id: Option<u64>, request: &OpaqueBytes) -> RenewResponse {
        let state = self.raft.state();
        let issued = open_authority(&state, &self.vault)
            .and_then(|authority| Ok(authority.issue_node(&request.0, node, raft_id, now())?));
        match issued {
            Ok(issued) => {
                info!(node = %state.node_name(node), "node certificate renewed");
                RenewResponse::Certificate(issued)
            }
            Err(error) => RenewResponse::Failed { reason: error_chain(&error) },
        }
    }
}

fn source_address(connection: &Connection) -> IpAddr {
    connection.remote_address().ip().to_canonical()
}

/// The close reason that a removed node receives.
pub const NODE_REMOVED_MESSAGE: &str = "this node was removed from the cluster; to add it again, stop Orca there, delete its \
                           data directory, and join it with a new token";

/// The message for a machine whose binary cannot be a node of this cluster.
pub fn outdated_binary_message(supported: ClusterVersion, current: ClusterVersion) -> String {
    format!("the cluster is at version {current}, but the orca on this machine supports only version {supported}")
}

/// `host:port` of each server.
pub fn server_addresses(state: &State) -> SortedMap<NodeId, String> {
    let servers = state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server);
    servers.map(|(id, node)| (*id, node.address.clone())).collect()
}

/// Sends a module to a node that lacks it.
pub async fn send_module(blobs: &Blobs, digest: &str, mut stream: Stream) -> Result<(), StreamError> {
    let (mut file, size) = match blobs.read(digest).await {
        Ok(Some(found)) => found,
        Ok(None) => return stream.respond(&Blob::Missing).await,
        Err(error) => {
            warn!(error = error_chain(&error), "a module cannot be sent to a node");
            return stream.respond(&Blob::Missing).await;
        }
    };

    stream.send(&Blob::Found { size }).await?;
    let mut chunk = vec![0; CHUNK_LENGTH];
    loop {
        match file.read(&mut chunk).await {
            Ok(0) => return stream.finish().await,
            Ok(length) => stream.send_bytes(&Bytes::copy_from_slice(&chunk[..length])).await?,
            Err(error) => {
                // Dropping the stream signals to the node that the module is incomplete.
                warn!(%error, digest, "a module could not be read completely");
                return Ok(());
            }
        }
    }
}

/// Closes the session when its stream is dropped for any reason.
struct SessionGuard {
    sessions: Sessions,
    inbox: Arc<Inbox>,
    node: NodeId,
    name: String,
    serial: u64,
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        if self.sessions.close(self.node, self.serial) {
            self.inbox.record_disconnection(self.node);
            info!(node = %self.name, "agent disconnected");
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::net::Ipv4Addr;

    use orca_model::id::{ClusterId, ServiceName};
    use orca_wire::identity::{CertificateAuthority, Identity, KeyRequest};
    use orca_wire::message::agent::LogsRpc;
    use orca_wire::{Access, Endpoint, ExpectedPeer, Plane};
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;

    pub const TEST_TIMEOUT: Duration = Duration::from_secs(10);
    const NODE: NodeId = NodeId(2);

    fn node_identity(authority: &CertificateAuthority, node: NodeId, raft: Option<u64>) -> Identity {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), node, raft, now()).unwrap();
        request.into_identity(&issued).unwrap()
    }

    /// The agent's and the server's ends of a connection, and the endpoints that keep them open.
    pub async fn connections() -> (Connection, Connection, (Endpoint, Endpoint)) {
        let authority = CertificateAuthority::create(ClusterId(7), now());
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        let server_identity = node_identity(&authority, NodeId(1), Some(1));
        let (server, mut accepted) =
            Endpoint::server(address, server_identity, |_: &orca_wire::endpoint::Caller<'_>| Ok(())).unwrap();
        let agent = Endpoint::client(Access::Certificate(node_identity(&authority, NODE, None))).unwrap();
        let dialed = agent.dial(server.local_address().unwrap(), Plane::Agent, ExpectedPeer::Control).await.unwrap();
        (dialed, accepted.accept().await.unwrap(), (server, agent))
    }

    #[tokio::test]
    async fn unread_log_streams_do_not_block_other_streams_of_their_node() {
        // Together, the streams carry more unread data than a connection buffers.
        const UNREAD_STREAMS: usize = 20;
        const CHUNKS_PER_STREAM: usize = 15;
        let (agent, server, _endpoints) = connections().await;
        let (sent_tx, mut sent_rx) = mpsc::unbounded_channel();
        let serving = agent.serve(move |_: AgentRpc, mut stream| {
            let sent_tx = sent_tx.clone();
            async move {
                for _ in 0..CHUNKS_PER_STREAM {
                    stream.send_bytes(&[0; 64 << 10]).await.unwrap();
                }
                sent_tx.send(()).unwrap();
                stream.closed().await;
            }
        });

        let sessions = Sessions::new(&State::default(), Duration::ZERO);
        sessions.open(NODE, server, false);

        let requesting = async {
            let service: ServiceName = "shop/web".parse().unwrap();
            let replica = orca_model::id::ReplicaId(1);
            let rpc =
                AgentRpc::Logs(LogsRpc { replica, service, module: false, since: None, tail: None, follow: true });
            let mut unread = Vec::new();
            for _ in 0..UNREAD_STREAMS {
                unread.push(sessions.rpc(NODE, "worker", &rpc).await.unwrap());
            }
            for _ in 0..UNREAD_STREAMS {
                timeout(TEST_TIMEOUT, sent_rx.recv()).await.expect("the streams block each other").unwrap();
            }
        };

        tokio::select! {
            _ = serving => panic!("the connection ended"),
            () = requesting => {}
        }
    }
}
