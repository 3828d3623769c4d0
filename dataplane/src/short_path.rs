//! The short path, on which eBPF passes a request head and the start of its response directly between the proxy's socket and
//! that of a local replica. The replica still sees an ordinary TCP connection with the usual addresses.
//! [`orca_ebpf::short_path`] explains how the order of the bytes and the limit on memory are kept.
//!
//! The kernel does not treat redirected data like TCP data in every respect, so the path has four conditions:
//!
//! - The kernel has passed a [self-test](self_test).
//! - The replica has responded to a probe through the path. It is probed once it has had enough suitable requests.
//! - The connection carries only GET and HEAD requests without a body, which may be sent again.
//! - The replica reads each request. `splice` does not see redirected data, and a replica can start to use it at any time.
//!   An [unread](Pairing::withdraw_if_unread) request is therefore sent again over TCP, and ends the path for that replica.
//!
//! Nothing is pinned. The programs affect only this process's connections, and each connection keeps them loaded.

mod pairing;
mod programs;
mod self_test;

use std::fs::File;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::network::ReplicaPath;
use orca_model::route::{Backend, BackendLocation, Tables};
use orca_model::spec::Protocol;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::sync::Notify;
use tokio::time::timeout;

pub(crate) use self::pairing::{Pairing, Route};
use self::programs::Programs;
use crate::l4::unavailable::error_chain;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the rest of the probe's response is read. Closing earlier makes many servers log a broken pipe.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The limit on new connections of the node. Each has a port of its own, which stays in use for a minute after it closes.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(40);
const CONNECTION_BURST: u32 = 1024;

/// The short paths of a proxy. They are disabled at first. A handle; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ShortPaths(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    candidate_added: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_enabled: bool,
    /// The programs, or why they are unavailable. They are loaded for the first candidate.
    programs: Option<Result<Arc<Programs>, String>>,
    replicas: SortedMap<(ReplicaId, SocketAddrV4), Progress>,
    /// When the allowance of new connections is full again.
    allowance_full_at: Option<Instant>,
}

#[derive(Debug)]
enum Progress {
    Waiting { host: String },
    Probing,
    Passed(Arc<Route>),
    Failed(ReplicaPath),
}

/// A replica that has had enough suitable requests, and awaits its probe.
#[derive(Debug)]
pub struct Candidate {
    pub replica: ReplicaId,
    address: SocketAddrV4,
    /// The host of one of those requests.
    host: String,
}

impl ShortPaths {
    /// Disabling lets the exchanges in progress finish, and forgets the results of all probes.
    pub fn set_enabled(&self, is_enabled: bool) {
        let mut state = self.0.state.lock();
        if state.is_enabled != is_enabled {
            *state = State { is_enabled, ..State::default() };
        }
    }

    /// Cancel-safe. The result must be passed to [`probe`](ShortPaths::probe).
    pub async fn next_candidate(&self) -> Candidate {
        loop {
            if let Some(candidate) = self.0.state.lock().take_candidate() {
                return candidate;
            }
            self.0.candidate_added.notified().await;
        }
    }

    /// Decides whether a replica uses the short path. `namespace` is its network namespace.
    pub async fn probe(&self, candidate: Candidate, namespace: io::Result<File>) {
        let progress = match self.open_route(candidate.address, namespace).await {
            Ok(route) if responds(&route, &candidate.host).await => Progress::Passed(route),
            Ok(_) => Progress::Failed(ReplicaPath::FailedProbe),
            Err(reason) => Progress::Failed(ReplicaPath::Unavailable { reason }),
        };

        let mut state = self.0.state.lock();
        if let Some(entry @ Progress::Probing) = state.replicas.get_mut(&(candidate.replica, candidate.address)) {
            *entry = progress;
        }
    }

    async fn open_route(&self, address: SocketAddrV4, namespace: io::Result<File>) -> Result<Arc<Route>, String> {
        let known = self.0.state.lock().programs.clone();
        let programs = match known {
            Some(programs) => programs,
            None => self_test::load_and_test().await.map_err(|error| error_chain(&error)),
        };
        self.0.state.lock().programs = Some(programs.clone());

        let programs = programs?;
        let route = namespace.and_then(|namespace| Route::open(programs, address, &namespace));
        route.map_err(|error| format!("cannot inspect the network namespace of the replica: {error}"))
    }

    /// The path of each routed service that has a container on this node. With several, a failure takes precedence.
    pub fn paths(&self, tables: &Tables) -> SortedMap<ServiceName, ReplicaPath> {
        let state = self.0.state.lock();
        let routed: SortedSet<&ServiceName> = tables.routes.values().collect();

        let paths = routed.into_iter().filter_map(|name| {
            let containers = tables.services.get(name)?.backends.iter().filter(|backend| is_local(backend));
            Some((name.clone(), containers.map(|backend| state.path_of(backend)).min()?))
        });
        paths.collect()
    }

    /// Forgets the replicas that have left the tables. One that returns may be another process.
    pub(crate) fn apply(&self, tables: &Tables) {
        let mut state = self.0.state.lock();
        if state.replicas.is_empty() {
            return;
        }

        let backends = tables.services.values().flat_map(|upstream| &upstream.backends);
        let current: SortedSet<ReplicaId> = backends.map(|backend| backend.replica).collect();
        state.replicas.retain(|(replica, _), _| current.contains(replica));
    }

    /// The route for one new connection, if it may take the short path. An unknown replica becomes a candidate.
    pub(crate) fn route(&self, replica: ReplicaId, address: SocketAddr, host: &str) -> Option<Arc<Route>> {
        let SocketAddr::V4(address) = address else { return None };
        let mut state = self.0.state.lock();

        match state.replicas.get(&(replica, address)) {
            Some(Progress::Passed(route)) if route.is_usable() => {
                let route = Arc::clone(route);
                state.take_allowance(Instant::now()).then_some(route)
            }
            None if state.is_enabled => {
                state.replicas.insert((replica, address), Progress::Waiting { host: host.to_owned() });
                self.0.candidate_added.notify_one();
                None
            }
            Some(_) | None => None,
        }
    }
}

impl State {
    fn take_candidate(&mut self) -> Option<Candidate> {
        self.replicas.iter_mut().find_map(|((replica, address), progress)| {
            let Progress::Waiting { host } = progress else { return None };
            let candidate = Candidate { replica: *replica, address: *address, host: std::mem::take(host) };
            *progress = Progress::Probing;
            Some(candidate)
        })
    }

    fn take_allowance(&mut self, now: Instant) -> bool {
        let full_at = self.allowance_full_at.unwrap_or(now).max(now) + CONNECTION_INTERVAL;
        let is_allowed = full_at <= now + CONNECTION_INTERVAL * CONNECTION_BURST;
        if is_allowed {
            self.allowance_full_at = Some(full_at);
        }
        is_allowed
    }

    fn path_of(&self, backend: &Backend) -> ReplicaPath {
        if !self.is_enabled {
            return ReplicaPath::Disabled;
        }

        let ports = self.replicas.iter().filter(|((replica, _), _)| *replica == backend.replica);
        let paths = ports.filter_map(|(_, progress)| match progress {
            Progress::Waiting { .. } | Progress::Probing => None,
            Progress::Passed(route) if route.is_usable() => Some(ReplicaPath::Short),
            Progress::Passed(_) => Some(ReplicaPath::UnreadRequest),
            Progress::Failed(path) => Some(path.clone()),
        });
        paths.min().unwrap_or(match backend.protocol {
            Protocol::Http1 => ReplicaPath::FewRequests,
            Protocol::H2c | Protocol::Https => ReplicaPath::OtherProtocol,
        })
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Progress::Passed(route) = self {
            route.close();
        }
    }
}

fn is_local(backend: &Backend) -> bool {
    matches!(backend.location, BackendLocation::Local(_))
}

/// Whether the replica responds to a redirected request.
async fn responds(route: &Arc<Route>, host: &str) -> bool {
    // Frameworks respond to OPTIONS without running the page's handler, which may be slow or count visitors.
    let agent = concat!("orca-probe/", env!("CARGO_PKG_VERSION"));
    let request = format!("OPTIONS / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {agent}\r\nConnection: close\r\n\r\n");

    let exchange = async {
        let (mut stream, Some(pairing)) = route.connect(TcpSocket::new_v4()?).await? else { return Ok(false) };
        stream.write_all(request.as_bytes()).await?;
        // The end of the stream counts as a response, with which a server declines the request.
        let _length = stream.read(&mut [0]).await?;

        // The result is known, so an error in the rest of the response does not matter.
        let _ = timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        io::Result::Ok(pairing.is_redirecting())
    };
    matches!(timeout(PROBE_TIMEOUT, exchange).await, Ok(Ok(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connections_are_limited_after_a_burst() {
        let mut state = State::default();
        let start = Instant::now();
        assert_eq!((0..2000).filter(|_| state.take_allowance(start)).count(), 1024);
        assert_eq!((0..2000).filter(|_| state.take_allowance(start + Duration::from_secs(1))).count(), 25);
    }
}
