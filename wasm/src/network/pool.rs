//! The idle HTTP connections of one replica, which its instances share.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use orca_dataplane::Body;
use orca_dataplane::mesh::Duplex;
use orca_model::id::ReplicaId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// An idle connection to a replica on another node delays its drain.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Shorter than the keep-alive timeout of common servers, which then do not close a connection as a request arrives.
pub(super) const IDLE_TIMEOUT_WITHOUT_RETRY: Duration = Duration::from_secs(1);
const IDLE_CONNECTIONS_MAX: usize = 64;
/// A connection is ready when its task has seen the end of the last response, unless the request is still being sent.
const READY_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConnectionKey {
    pub(super) peer: Peer,
    /// The name in the server's certificate.
    pub(super) tls_name: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    Replica(ReplicaId),
    External(SocketAddr),
}

pub(super) struct Connection {
    key: ConnectionKey,
    pub(super) sender: SendRequest<Body>,
    /// When it was last returned to the pool. `None` for a new connection.
    idle_since: Option<Instant>,
}

#[derive(Clone, Default)]
pub(super) struct Pool(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The oldest connection is first.
    idle: Vec<Connection>,
    has_expiry_task: bool,
}

impl Connection {
    pub(super) async fn open(key: ConnectionKey, stream: Box<dyn Duplex>) -> hyper::Result<Connection> {
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // The task ends when the sender and the response have been dropped. Its errors reach those too.
        tokio::spawn(connection);
        Ok(Connection { key, sender, idle_since: None })
    }

    pub(super) fn is_reused(&self) -> bool {
        self.idle_since.is_some()
    }

    fn is_idle_for_less_than(&self, duration: Duration) -> bool {
        self.idle_since.is_some_and(|since| since.elapsed() < duration)
    }
}

impl Pool {
    /// The most recently used open connection, if it has been idle for less than `idle_max`.
    pub(super) async fn take(&self, key: &ConnectionKey, idle_max: Duration) -> Option<Connection> {
        loop {
            let mut connection = {
                let idle = &mut self.0.lock().idle;
                let index = idle.iter().rposition(|idle| idle.key == *key && idle.is_idle_for_less_than(idle_max))?;
                idle.remove(index)
            };
            if let Ok(Ok(())) = timeout(READY_TIMEOUT, connection.sender.ready()).await {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection whose response has been read.
    pub(super) fn put(&self, connection: Connection) {
        let mut state = self.0.lock();
        if state.idle.len() == IDLE_CONNECTIONS_MAX {
            state.idle.remove(0);
        }
        state.idle.push(Connection { idle_since: Some(Instant::now()), ..connection });

        if !std::mem::replace(&mut state.has_expiry_task, true) {
            tokio::spawn(close_expired(Arc::downgrade(&self.0)));
        }
    }
}

/// Runs until the pool is empty.
async fn close_expired(state: Weak<Mutex<State>>) {
    loop {
        sleep(IDLE_TIMEOUT_WITHOUT_RETRY).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock();

        state.idle.retain(|connection| connection.is_idle_for_less_than(IDLE_TIMEOUT));
        state.has_expiry_task = !state.idle.is_empty();
        if !state.has_expiry_task {
            return;
        }
    }
}
