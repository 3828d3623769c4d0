//! The connection to one peer: opened on first use, reused, and reopened after a failure.
//!
//! Only the cluster declares a node gone, by removing its replicas from the tables, because a network stall of a few
//! seconds must not close every WebSocket between two nodes. An unresponsive peer receives no new streams, however. A
//! new connection is attempted instead, and callers fail immediately so that the proxy selects another replica.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_dataplane::mesh::{Lease, RESTART_WAIT_MAX};
use orca_model::id::NodeId;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::endpoint::DialError;
use orca_wire::message::mesh::Notice;
use orca_wire::{Connection, ExpectedPeer, Path, Plane};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::{NOT_A_MEMBER_REASON, OpenEndpoint, RESTARTING_REASON};

/// The dial timeout. It is shorter than the proxy's one-second connect timeout for a replica.
const DIAL_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout of the attempt after one that timed out. No request waits for that attempt, and between overloaded nodes
/// a handshake may always exceed [`DIAL_TIMEOUT`]. The two timeouts alternate, because a long attempt is slow to notice
/// that a node has recovered.
const SLOW_DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before redialing a peer that did not respond.
const REDIAL_DELAY: Duration = Duration::from_millis(500);
/// The redial delay while the peer restarts and requests are waiting for it.
const RESTART_REDIAL_DELAY: Duration = Duration::from_millis(20);
/// The expected time from a peer's drain notice until it is back, covering the drain and the start of the new process.
const RESTART_TIME_MAX: Duration = RESTART_WAIT_MAX.saturating_mul(2);
/// The interval between checks that a peer still responds.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A peer is unreachable if this many packets are unacknowledged at two consecutive checks. A packet that was just sent
/// proves nothing.
const UNACKNOWLEDGED_PACKETS_MAX: u64 = 3;

#[derive(Debug)]
pub struct MeshPeer {
    node: NodeId,
    state: Mutex<State>,
    /// Notified when a dial finishes.
    dialed: Notify,
}

#[derive(Debug)]
struct State {
    address: SocketAddr,
    /// Whether the tables list replicas on the peer.
    is_serving: bool,
    connection: Option<Connection>,
    /// The peer does not acknowledge packets.
    is_unresponsive: bool,
    /// Only one dial runs at a time.
    is_dialing: bool,
    failed_attempt: Option<FailedAttempt>,
    /// Allows the proxy to reuse the streams of the current connection until it is revoked.
    lease: Lease,
    /// When the peer last announced that it is draining.
    draining_since: Option<Instant>,
    /// When the peer first rejected this node since the last connection. The leader's tables reach the nodes at
    /// different times, so a node that joins or returns can dial a peer that does not know it yet.
    rejected_since: Option<Instant>,
}

/// The last failed connection attempt.
#[derive(Debug)]
struct FailedAttempt {
    /// The earliest time for a retry.
    retry_at: Instant,
    error: PeerError,
    /// The next attempt gets [`SLOW_DIAL_TIMEOUT`].
    needs_slow_dial: bool,
}

/// Why there is no connection to a peer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Dial(Arc<DialError>),
    #[error("{0} is not responding")]
    DialTimeout(SocketAddr),
    #[error("{0} has stopped responding")]
    Unresponsive(SocketAddr),
    #[error("{}", RESTARTING_REASON)]
    Restarting,
}

impl MeshPeer {
    pub fn new(node: NodeId, address: SocketAddr) -> MeshPeer {
        let state = State {
            address,
            is_serving: true,
            connection: None,
            is_unresponsive: false,
            is_dialing: false,
            failed_attempt: None,
            lease: Lease::default(),
            draining_since: None,
            rejected_since: None,
        };
        MeshPeer { node, state: Mutex::new(state), dialed: Notify::new() }
    }

    /// Records whether the tables list replicas on the peer.
    pub fn set_serving(&self, is_serving: bool) {
        let mut state = self.state.lock();
        state.is_serving = is_serving;
        state.close_if_unreachable_and_unused();
    }

    pub fn set_address(&self, address: SocketAddr) {
        let mut state = self.state.lock();
        if state.address != address {
            // Another process has taken over on the peer, or its router has a new mapping. Streams on the old connection
            // continue until they finish or time out.
            state.address = address;
            state.connection = None;
            state.failed_attempt = None;
            // An attempt at the previous address is not waited for.
            state.is_dialing = false;
            self.dialed.notify_waiters();
            std::mem::take(&mut state.lease).revoke();
        }
    }

    /// Closes the connection because the node is no longer a peer.
    pub fn disconnect(&self) {
        if let Some(connection) = self.state.lock().connection.take() {
            connection.close(NOT_A_MEMBER_REASON);
        }
    }

    /// Closes the connection when its last stream has ended. The next request dials again.
    pub fn release(&self) {
        let mut state = self.state.lock();
        state.connection = None;
        std::mem::take(&mut state.lease).revoke();
    }

    pub fn lease(&self) -> Lease {
        self.state.lock().lease.clone()
    }

    /// Whether the peer recently announced a restart or started to reject this node, so that waiting for it helps.
    pub fn is_expected_back(&self) -> bool {
        let state = self.state.lock();
        state.draining_since.is_some_and(|since| since.elapsed() < RESTART_TIME_MAX)
            || state.rejected_since.is_some_and(|since| since.elapsed() < RESTART_WAIT_MAX)
    }

    pub fn path(&self) -> Option<Path> {
        self.state.lock().connection.as_ref().map(Connection::path)
    }

    /// Returns the current connection or a new one. Callers do not wait for a peer that did not
    /// respond last time; it is redialed in the background.
    pub async fn connection(self: &Arc<MeshPeer>, open_endpoint: &OpenEndpoint) -> Result<Connection, PeerError> {
        loop {
            // Register before checking the state, so that a dial that finishes afterwards is not missed.
            let dialed = self.dialed.notified();
            {
                let mut state = self.state.lock();
                if let Some(connection) = state.usable_connection() {
                    return Ok(connection);
                }

                self.dial_if_due(&mut state, open_endpoint);
                if let Some(failed_attempt) = &state.failed_attempt {
                    return Err(failed_attempt.error.clone());
                }
            }
            dialed.await;
        }
    }

    /// For a peer that responds to probes. Otherwise the next request would fail with an outdated error, however much
    /// later it came.
    pub fn redial_if_failed(self: &Arc<MeshPeer>, open_endpoint: &OpenEndpoint) {
        let mut state = self.state.lock();
        if state.failed_attempt.is_some() {
            self.dial_if_due(&mut state, open_endpoint);
        }
    }

    fn dial_if_due(self: &Arc<MeshPeer>, state: &mut State, open_endpoint: &OpenEndpoint) {
        let now = Instant::now();
        if !state.is_dialing && state.failed_attempt.as_ref().is_none_or(|attempt| now >= attempt.retry_at) {
            state.is_dialing = true;
            // Dial on the mesh runtime, because a connection's I/O task stays on the runtime where it started.
            open_endpoint.runtime.spawn_boxed(Arc::clone(self).dial(open_endpoint.clone(), state.address));
        }
    }

    async fn dial(self: Arc<MeshPeer>, open_endpoint: OpenEndpoint, address: SocketAddr) {
        let redial_delay = if self.is_expected_back() { RESTART_REDIAL_DELAY } else { REDIAL_DELAY };
        let is_slow = self.state.lock().failed_attempt.as_ref().is_some_and(|attempt| attempt.needs_slow_dial);
        let dialing = timeout(
            if is_slow { SLOW_DIAL_TIMEOUT } else { DIAL_TIMEOUT },
            open_endpoint.endpoint.dial(address, Plane::Mesh, ExpectedPeer::Node(self.node)),
        );

        let dialed = dialing.await;
        let needs_slow_dial = dialed.is_err() && !is_slow;
        let dialed = match dialed {
            Ok(dialed) => dialed.map_err(|error| PeerError::Dial(Arc::new(error))),
            Err(_) => Err(PeerError::DialTimeout(address)),
        };

        let mut state = self.state.lock();
        // The peer's address changed during the dial.
        if state.address != address {
            return;
        }

        state.is_dialing = false;
        match dialed {
            Ok(connection) => {
                info!(%address, "connected to a peer");
                state.connection = Some(connection.clone());
                state.is_unresponsive = false;
                state.failed_attempt = None;
                // A process that still drains repeats its notice on this connection.
                state.draining_since = None;
                state.rejected_since = None;
                if state.lease.is_revoked() {
                    state.lease = Lease::default();
                }
                open_endpoint.runtime.spawn_boxed(monitor_connection(Arc::clone(&self), connection));
            }
            Err(error) => {
                debug!(%address, why = error_chain(&error), "a peer is unreachable");
                if matches!(&error, PeerError::Dial(error) if matches!(**error, DialError::Unavailable { .. })) {
                    state.rejected_since.get_or_insert_with(Instant::now);
                }
                state.failed_attempt =
                    Some(FailedAttempt { retry_at: Instant::now() + redial_delay, error, needs_slow_dial });
            }
        }

        drop(state);
        self.dialed.notify_waiters();
    }

    /// Handles the notice that the process at the other end of this connection is draining.
    fn handle_drain_notice(&self, connection: &Connection) {
        let mut state = self.state.lock();
        if state.uses(connection) {
            info!(address = %state.address, "a peer is draining");
            state.lease.revoke();
            state.draining_since = Some(Instant::now());
        }
    }

    /// Records a close after a drain as a failed attempt, so that requests try another node's replica instead of
    /// waiting for the next dial.
    fn handle_close(&self, connection: &Connection) {
        let mut state = self.state.lock();
        if state.uses(connection) && state.lease.is_revoked() {
            state.failed_attempt =
                Some(FailedAttempt { retry_at: Instant::now(), error: PeerError::Restarting, needs_slow_dial: false });
        }
    }

    /// Records whether the peer responds, and returns whether this connection is still in use.
    fn record_check(&self, connection: &Connection, is_unresponsive: bool) -> bool {
        let mut state = self.state.lock();
        if !state.uses(connection) {
            return false;
        }

        match (state.is_unresponsive, is_unresponsive) {
            (false, true) => {
                warn!(address = %state.address, "a peer is not responding; routing requests to other nodes");
                let error = PeerError::Unresponsive(state.address);
                state.failed_attempt = Some(FailedAttempt { retry_at: Instant::now(), error, needs_slow_dial: false });
            }
            (true, false) => {
                info!(address = %state.address, "a peer is responding again");
                state.failed_attempt = None;
            }
            _ => {}
        }

        state.is_unresponsive = is_unresponsive;
        state.close_if_unreachable_and_unused();
        true
    }
}

impl State {
    fn uses(&self, connection: &Connection) -> bool {
        self.connection.as_ref().is_some_and(|current| current.is(connection))
    }

    fn usable_connection(&self) -> Option<Connection> {
        self.connection.as_ref().filter(|connection| !self.is_unresponsive && !connection.is_closed()).cloned()
    }

    /// Closes the connection to an unresponsive peer that has no replicas in the tables. This fails the requests that
    /// are waiting for it, so that they can be sent to another node.
    fn close_if_unreachable_and_unused(&mut self) {
        if self.is_unresponsive
            && !self.is_serving
            && let Some(connection) = self.connection.take()
        {
            connection.close("the mesh connection timed out");
        }
    }
}

/// Monitors a connection for as long as it is the current one.
async fn monitor_connection(peer: Arc<MeshPeer>, connection: Connection) {
    let mut last_received = connection.path();
    let mut was_unacknowledged = false;
    loop {
        tokio::select! {
            reason = connection.closed() => {
                debug!(node = %peer.node, why = error_chain(&reason), "the connection to a peer closed");
                peer.handle_close(&connection);
                return;
            }
            Ok(mut stream) = connection.accept() => {
                if let Ok(Notice::Draining) = stream.next_with_timeout(DIAL_TIMEOUT).await {
                    peer.handle_drain_notice(&connection);
                }
                continue;
            }
            () = sleep(CHECK_INTERVAL) => {}
        }

        let path = connection.path();
        let is_unacknowledged =
            path.received == last_received.received && path.sent >= last_received.sent + UNACKNOWLEDGED_PACKETS_MAX;
        if path.received != last_received.received {
            last_received = path;
        }

        if !peer.record_check(&connection, is_unacknowledged && was_unacknowledged) {
            return;
        }
        was_unacknowledged = is_unacknowledged;
    }
}
