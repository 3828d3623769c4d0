//! A client with failover: connects to any reachable control node, and switches to another when the connection is lost.
//!
//! A *plane* is one of the four application protocols (peer, agent, client, mesh), selected by ALPN.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_task::SpawnBoxed as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::debug;

use crate::Plane;
use crate::cause::error_chain;
use crate::connection::Connection;
use crate::endpoint::{DialError, Endpoint, ExpectedPeer, STARTING_MESSAGE};
use crate::stream::{Stream, StreamError};

/// Delay before the next address is tried in parallel (RFC 8305 recommends 250 ms).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Backoff between rounds in which no address responded.
const DIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no cluster address is known")]
    NoAddress,
    /// The most informative error among the addresses; the others are logged.
    #[error("no node could be reached")]
    Dial(#[source] DialError),
    #[error("no node responded within {} s", .0.as_secs())]
    Deadline(Duration),
    #[error("the request failed")]
    Request(#[from] StreamError),
}

/// A connection to one of several servers, which is re-established on demand.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    plane: Plane,
    /// The servers, in the order in which they are tried.
    addresses: Mutex<Vec<SocketAddr>>,
    /// The connection in use, and the address that it was dialed at.
    current: Mutex<Option<(SocketAddr, Connection)>>,
    /// Servers that responded but could not serve the request. They are skipped while others remain.
    skipped: Mutex<Vec<SocketAddr>>,
    /// Only one caller searches for a server at a time. The others wait for its result.
    search_lock: tokio::sync::Mutex<()>,
}

impl Client {
    pub fn new(endpoint: Endpoint, plane: Plane, addresses: Vec<SocketAddr>) -> Client {
        Client {
            endpoint,
            plane,
            addresses: Mutex::new(addresses),
            current: Mutex::default(),
            skipped: Mutex::default(),
            search_lock: tokio::sync::Mutex::default(),
        }
    }

    /// The connection in use, or a new one to the first address that responds.
    pub async fn connection(&self, timeout: Duration) -> Result<Connection, ClientError> {
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }

        let deadline = Instant::now() + timeout;
        let search = async {
            let _search_guard = self.search_lock.lock().await;
            match self.current_connection() {
                Some(found_meanwhile) => Ok(found_meanwhile),
                None => self.search(deadline).await,
            }
        };
        timeout_at(deadline, search).await.unwrap_or(Err(ClientError::Deadline(timeout)))
    }

    /// Sends one request and returns its response. Never retried, because the first attempt may have been executed.
    pub async fn request<Request, Response>(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, ClientError>
    where
        Request: Serialize,
        Response: DeserializeOwned,
    {
        let deadline = Instant::now() + timeout;
        let connection = self.connection(timeout).await?;
        Ok(connection.request(request, deadline.saturating_duration_since(Instant::now())).await?)
    }

    /// Sends a request and returns its stream. The timeout applies only to finding a node.
    pub async fn open<Request: Serialize>(&self, request: &Request, timeout: Duration) -> Result<Stream, ClientError> {
        Ok(self.connection(timeout).await?.open(request).await?)
    }

    /// Skips the current server, which responds but cannot serve the request. The next request goes to another one, if
    /// any responds. Returns whether any server has not been skipped yet.
    pub fn skip_current_server(&self) -> bool {
        let mut skipped = self.skipped.lock();
        if let Some((address, _)) = self.current.lock().take() {
            skipped.push(address);
        }
        self.addresses.lock().iter().any(|address| !skipped.contains(address))
    }

    /// Prepares for a new leader: the next request tries every server except the one in use, and also `new_addresses`.
    /// Servers that were skipped during the election may be the only ones left.
    pub fn reset_failover(&self, new_addresses: &[SocketAddr]) {
        {
            let mut addresses = self.addresses.lock();
            for address in new_addresses {
                if !addresses.contains(address) {
                    addresses.push(*address);
                }
            }
        }

        self.skipped.lock().clear();
        self.skip_current_server();
    }

    /// The connection in use, if it is open.
    pub fn current_connection(&self) -> Option<Connection> {
        self.current
            .lock()
            .as_ref()
            .map(|(_, connection)| connection)
            .filter(|connection| !connection.is_closed())
            .cloned()
    }

    /// Retries until a server responds. A permanent error stops the search immediately.
    async fn search(&self, deadline: Instant) -> Result<Connection, ClientError> {
        let mut backoff = DIAL_BACKOFF;
        loop {
            let error = match self.dial_all().await {
                Ok((address, connection)) => {
                    *self.current.lock() = Some((address, connection.clone()));
                    return Ok(connection);
                }
                Err(error) => error,
            };
            let is_permanent = match &error {
                // Only commands wait, because nodes that start together would wait for each other.
                ClientError::Dial(DialError::Unavailable { reason, .. }) if reason == STARTING_MESSAGE => {
                    self.plane != Plane::Client
                }
                ClientError::Dial(error) => classify_failure(error) == DialFailure::Permanent,
                ClientError::NoAddress | ClientError::Deadline(_) | ClientError::Request(_) => true,
            };
            let delay = backoff.next_delay();
            if is_permanent || Instant::now() + delay >= deadline {
                return Err(error);
            }

            sleep(delay).await;
        }
    }

    /// Dials all addresses with staggered starts. The first connection wins.
    async fn dial_all(&self) -> Result<(SocketAddr, Connection), ClientError> {
        let start = Instant::now();
        let mut dials = JoinSet::new();
        let mut addresses = self.addresses.lock().clone();
        {
            let skipped = self.skipped.lock();
            // On a busy machine, an address that is merely tried later may still respond first.
            if addresses.iter().any(|address| !skipped.contains(address)) {
                addresses.retain(|address| !skipped.contains(address));
            }
        }

        for (index, address) in addresses.into_iter().enumerate() {
            let endpoint = self.endpoint.clone();
            let plane = self.plane;
            let dial_at = start + CONNECTION_ATTEMPT_DELAY * u32::try_from(index).unwrap_or(u32::MAX);
            dials.spawn_boxed(async move {
                sleep_until(dial_at).await;
                endpoint.dial(address, plane, ExpectedPeer::Control).await.map(|connection| (address, connection))
            });
        }

        let mut best_error: Option<DialError> = None;
        while let Some(dialed) = dials.join_next().await {
            match dialed {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(error)) => {
                    debug!(error = error_chain(&error), "dial failed");
                    if best_error.as_ref().is_none_or(|previous| classify_failure(previous) < classify_failure(&error))
                    {
                        best_error = Some(error);
                    }
                }
                Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
            }
        }

        Err(best_error.map_or(ClientError::NoAddress, ClientError::Dial))
    }
}

/// Classifies a dial failure by how well it predicts the next attempt. Later variants are more informative.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DialFailure {
    /// No server responded. The node or the network may be down.
    Unknown,
    /// A server responded, and may soon be replaced or less busy.
    Transient,
    /// A retry has the same result.
    Permanent,
}

fn classify_failure(error: &DialError) -> DialFailure {
    match error {
        DialError::TimedOut { .. } | DialError::Unreachable { .. } => DialFailure::Unknown,
        DialError::Busy { .. } | DialError::Untrusted { .. } => DialFailure::Transient,
        // This state persists until an operator intervenes, so the caller should see the reason.
        DialError::Unavailable { .. } => DialFailure::Permanent,
        DialError::Refused { .. } | DialError::Incompatible { .. } => DialFailure::Permanent,
        DialError::Token(_) | DialError::Local { .. } => DialFailure::Permanent,
    }
}
