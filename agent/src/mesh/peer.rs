//! The connection to one peer: opened on first use, reused, and reopened after a failure.
//!
//! Only the cluster declares a node gone, by removing its replicas from the tables, because a network stall of a few
//! seconds must not close every WebSocket between two nodes. An unresponsive peer receives no new streams, however. A
//! new connection is attempted instead, and callers fail immediately so that the proxy selects another replica.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use orca_dataplane::mesh::{Lease, RESTART_WAIT_MAX};
use orca_model::id::NodeId;
use orca_wire::cause::chain;
use orca_wire::message::mesh::Notice;
use orca_wire::{Connection, ExpectedPeer, Path, Plane};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::{NO_MEMBER, Open, RESTARTS};

/// Shorter than the second that the proxy gives a replica to take a connection.
const DIAL_MAX: Duration = Duration::from_millis(700);
/// For the attempt after one that timed out. No request waits for it, and between overloaded nodes a handshake may never
/// fit into [`DIAL_MAX`]. Attempts alternate, since a long one is slow to notice a node that has come back.
const SLOW_DIAL_MAX: Duration = Duration::from_secs(3);
/// How long a neighbour that did not answer is left alone.
const PAUSE: Duration = Duration::from_millis(500);
/// The same while it restarts: requests are waiting for it.
const RESTART_PAUSE: Duration = Duration::from_millis(20);
/// From its notice until it is expected back: the drain, and the start of the new process.
const RESTART_MAX: Duration = RESTART_WAIT_MAX.saturating_mul(2);
/// How often it is looked whether a neighbour still answers.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// So many packets without an answer, at two looks in a row, are a neighbour that is silent. One that was sent a moment ago
/// says nothing.
const UNANSWERED_MAX: u64 = 3;

#[derive(Debug)]
pub struct MeshPeer {
    node: NodeId,
    state: Mutex<State>,
    /// Rings when a dial has ended.
    dialed: Notify,
}

#[derive(Debug)]
struct State {
    address: SocketAddr,
    /// Whether replicas on it are in the tables.
    is_serving: bool,
    connection: Option<Connection>,
    /// Packets to it are not answered.
    is_silent: bool,
    /// One dial at a time.
    is_dialing: bool,
    failed: Option<FailedAttempt>,
    /// For the streams of the current connection.
    lease: Lease,
    /// When it last announced that it drains.
    draining_since: Option<Instant>,
}

/// The last failed connection attempt.
#[derive(Debug)]
struct FailedAttempt {
    /// From when on it is tried again.
    again: Instant,
    why: String,
    /// The next attempt gets [`SLOW_DIAL_MAX`].
    needs_time: bool,
}

impl MeshPeer {
    pub fn new(node: NodeId, address: SocketAddr) -> MeshPeer {
        let (connection, is_silent, is_dialing, failed, lease, draining_since) = Default::default();
        let state =
            State { address, is_serving: true, connection, is_silent, is_dialing, failed, lease, draining_since };
        MeshPeer { node, state: Mutex::new(state), dialed: Notify::new() }
    }

    /// What the tables say of it.
    pub fn is_now(&self, address: SocketAddr, is_serving: bool) {
        let mut state = self.state();
        state.is_serving = is_serving;
        if state.address != address {
            // Another process has taken over there. What runs inside the old connection goes on until it ends.
            (state.address, state.connection, state.failed) = (address, None, None);
            // An attempt at the previous address is not waited for.
            state.is_dialing = false;
            self.dialed.notify_waiters();
            std::mem::take(&mut state.lease).revoke();
        }
        state.end_if_gone();
    }

    /// It is no neighbour any more.
    pub fn end(&self) {
        if let Some(connection) = self.state().connection.take() {
            connection.close(NO_MEMBER);
        }
    }

    /// Closes the connection when its last stream has ended. The next request dials again.
    pub fn release(&self) {
        let mut state = self.state();
        state.connection = None;
        std::mem::take(&mut state.lease).revoke();
    }

    pub fn lease(&self) -> Lease {
        self.state().lease.clone()
    }

    /// Whether a failure to reach it is explained by a restart that it announced.
    pub fn is_restarting(&self) -> bool {
        self.state().draining_since.is_some_and(|since| since.elapsed() < RESTART_MAX)
    }

    pub fn path(&self) -> Option<Path> {
        self.state().connection.as_ref().map(Connection::path)
    }

    /// The connection in use, or a new one. An error is in words. Nobody waits for a neighbour that did not answer last time:
    /// it is tried again beside.
    pub async fn connection(self: &Arc<MeshPeer>, open: &Open) -> Result<Connection, String> {
        loop {
            // Before the look: what is dialed after it rings.
            let dialed = self.dialed.notified();
            {
                let mut state = self.state();
                if let Some(connection) = state.usable() {
                    return Ok(connection);
                }
                let now = Instant::now();
                if !state.is_dialing && state.failed.as_ref().is_none_or(|failed| now >= failed.again) {
                    state.is_dialing = true;
                    // Where the mesh runs: the task that moves a connection's packets stays where it began.
                    open.runtime.spawn(Arc::clone(self).dial(open.clone(), state.address));
                }
                if let Some(failed) = &state.failed {
                    return Err(failed.why.clone());
                }
            }
            dialed.await;
        }
    }

    async fn dial(self: Arc<MeshPeer>, open: Open, address: SocketAddr) {
        let pause = if self.is_restarting() { RESTART_PAUSE } else { PAUSE };
        let is_slow = self.state().failed.as_ref().is_some_and(|failed| failed.needs_time);
        let dialing = timeout(
            if is_slow { SLOW_DIAL_MAX } else { DIAL_MAX },
            open.endpoint.dial(address, Plane::Mesh, ExpectedPeer::Node(self.node)),
        );
        let dialed = dialing.await;
        let needs_time = dialed.is_err() && !is_slow;
        let dialed = match dialed {
            Ok(dialed) => dialed.map_err(|error| chain(&error)),
            Err(_) => Err(format!("{address} is not responding")),
        };
        let mut state = self.state();
        // It has moved meanwhile.
        if state.address != address {
            return;
        }
        state.is_dialing = false;
        match dialed {
            Ok(connection) => {
                info!(%address, "connected to a peer");
                (state.connection, state.is_silent, state.failed) = (Some(connection.clone()), false, None);
                // A process that still drains repeats its notice on this connection.
                state.draining_since = None;
                if state.lease.is_revoked() {
                    state.lease = Lease::default();
                }
                open.runtime.spawn(watch(Arc::clone(&self), connection));
            }
            Err(why) => {
                debug!(%address, why, "a peer is unreachable");
                state.failed = Some(FailedAttempt { again: Instant::now() + pause, why, needs_time });
            }
        }
        drop(state);
        self.dialed.notify_waiters();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The process at the other end of this connection has announced that it drains.
    fn drains(&self, connection: &Connection) {
        let mut state = self.state();
        if state.uses(connection) {
            info!(address = %state.address, "a peer is draining");
            state.lease.revoke();
            state.draining_since = Some(Instant::now());
        }
    }

    /// After a drain, requests do not wait for the first dial: another node may have a replica.
    fn closed(&self, connection: &Connection) {
        let mut state = self.state();
        if state.uses(connection) && state.lease.is_revoked() {
            state.failed = Some(FailedAttempt { again: Instant::now(), why: RESTARTS.to_owned(), needs_time: false });
        }
    }

    /// Notes whether it answers. Says whether this connection is still in use.
    fn note(&self, connection: &Connection, is_silent: bool) -> bool {
        let mut state = self.state();
        if !state.uses(connection) {
            return false;
        }
        match (state.is_silent, is_silent) {
            (false, true) => {
                warn!(address = %state.address, "a peer is not responding; routing requests to other nodes");
                let why = format!("{} has stopped responding", state.address);
                state.failed = Some(FailedAttempt { again: Instant::now(), why, needs_time: false });
            }
            (true, false) => {
                info!(address = %state.address, "a peer is responding again");
                state.failed = None;
            }
            _ => {}
        }
        state.is_silent = is_silent;
        state.end_if_gone();
        true
    }
}

impl State {
    fn uses(&self, connection: &Connection) -> bool {
        self.connection.as_ref().is_some_and(|current| current.is(connection))
    }

    fn usable(&self) -> Option<Connection> {
        self.connection.as_ref().filter(|connection| !self.is_silent && !connection.is_closed()).cloned()
    }

    /// What waits for a node that is gone is told so, and can be sent to another.
    fn end_if_gone(&mut self) {
        if self.is_silent
            && !self.is_serving
            && let Some(connection) = self.connection.take()
        {
            connection.close("the mesh connection timed out");
        }
    }
}

/// Looks after a connection for as long as it is the one in use.
async fn watch(neighbour: Arc<MeshPeer>, connection: Connection) {
    let (mut heard, mut was_unanswered) = (connection.path(), false);
    loop {
        tokio::select! {
            why = connection.closed() => {
                debug!(node = %neighbour.node, why = chain(&why), "the connection to a peer closed");
                neighbour.closed(&connection);
                return;
            }
            Ok(mut stream) = connection.accept() => {
                if let Ok(Notice::Draining) = stream.next_within(DIAL_MAX).await {
                    neighbour.drains(&connection);
                }
                continue;
            }
            () = sleep(LOOK_EVERY) => {}
        }
        let path = connection.path();
        let is_unanswered = path.received == heard.received && path.sent >= heard.sent + UNANSWERED_MAX;
        if path.received != heard.received {
            heard = path;
        }
        if !neighbour.note(&connection, is_unanswered && was_unanswered) {
            return;
        }
        was_unanswered = is_unanswered;
    }
}
