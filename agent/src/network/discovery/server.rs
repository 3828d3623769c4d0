//! The resolver's sockets. Local queries are served immediately, and forwarded queries do not block them.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use hickory_proto::rr::RecordType;
use orca_model::report::symptoms::Observation;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DiscoveryState;
use super::external::{ExternalResolver, Transport};
use super::response::{Reply, failure, is_name_error, reply, unresolved};
use crate::network::socket::{Datagrams, Received};

pub(super) const PORT: u16 = 53;
/// Concurrent queries. Docker's resolver has the same limit for each container.
const QUERIES_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 256;
/// How long a connection may be idle between queries.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The largest query over UDP that any client sends.
const DATAGRAM_MAX: usize = 4096;
/// The delay after a socket error, such as running out of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves queries on these sockets until the returned tasks are dropped.
pub(super) fn serve(sockets: (TcpListener, Datagrams), resolver: Ipv4Addr, state: &Arc<DiscoveryState>) -> JoinSet<()> {
    let ((connections, datagrams), external) = (sockets, Arc::new(ExternalResolver::new(resolver)));
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_datagrams(datagrams, Arc::clone(state), Arc::clone(&external)));
    tasks.spawn(serve_connections(connections, Arc::clone(state), external));
    tasks
}

async fn serve_datagrams(socket: Datagrams, state: Arc<DiscoveryState>, external: Arc<ExternalResolver>) {
    let (socket, permits) = (Arc::new(socket), Arc::new(Semaphore::new(QUERIES_MAX)));
    loop {
        let Ok(received) = socket.receive().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        for Received { datagram: mut query, from, to } in received {
            // Queries over the limit are dropped; clients retransmit them.
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
            query.truncate(DATAGRAM_MAX);
            query.shrink_to_fit();
            let (socket, state, external) = (Arc::clone(&socket), Arc::clone(&state), Arc::clone(&external));
            tokio::spawn(async move {
                if let Some(response) = respond(&query, from, Transport::Datagram, &state, &external).await {
                    // The client may have closed its socket.
                    let _ = socket.send(&response, from, to).await;
                }
                drop(permit);
            });
        }
    }
}

async fn serve_connections(listener: TcpListener, state: Arc<DiscoveryState>, external: Arc<ExternalResolver>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        tokio::spawn(serve_connection(stream, from, Arc::clone(&state), Arc::clone(&external), permit));
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    state: Arc<DiscoveryState>,
    external: Arc<ExternalResolver>,
    _permit: OwnedSemaphorePermit,
) {
    while let Ok(Ok(length)) = timeout(IDLE_MAX, stream.read_u16()).await {
        let mut query = vec![0; length.into()];
        let Ok(Ok(_)) = timeout(IDLE_MAX, stream.read_exact(&mut query)).await else { return };
        let Some(response) = respond(&query, from, Transport::Connection, &state, &external).await else { return };
        let Ok(length) = u16::try_from(response.len()) else { return };
        let framed = [&length.to_be_bytes()[..], &response].concat();
        let Ok(Ok(())) = timeout(IDLE_MAX, stream.write_all(&framed)).await else { return };
    }
}

async fn respond(
    query: &[u8],
    from: SocketAddr,
    transport: Transport,
    state: &DiscoveryState,
    external: &ExternalResolver,
) -> Option<Vec<u8>> {
    let tables = Arc::clone(&state.tables.borrow());
    let caller = state.callers.who(from.ip(), tables.service_cidr?).await;
    let taken = Arc::clone(&state.taken.read().unwrap_or_else(PoisonError::into_inner));
    // Returns whether the query names a service.
    let observe_unresolved = || {
        let Some((observation, kind)) = unresolved(query, &tables, &caller) else { return false };
        // Clients ask for A and AAAA records together, which is one lookup.
        if kind == RecordType::A {
            state.services.observe(observation);
        }
        true
    };
    match reply(query, &tables, &taken, &caller) {
        Reply::Answer(response) => {
            if is_name_error(&response) {
                observe_unresolved();
            }
            Some(response)
        }
        Reply::Near { replicas, service } => {
            // Without tables, admitting a container would remove the kernel's entries of the previous process.
            let is_redirected =
                state.has_tables.load(Ordering::Relaxed) && state.direct.leads(from.ip(), &caller).await;
            Some(if is_redirected { service } else { replicas })
        }
        Reply::Outside => {
            let mut upstream = None;
            let response = external.resolve(query, transport, |result| upstream = Some(result)).await;
            // Some resolvers reject every name without a dot, so a misspelt service says nothing about their health.
            let is_service = response.as_deref().is_none_or(is_name_error) && observe_unresolved();
            if let Some(result) = upstream.filter(|_| !is_service) {
                state.services.observe(Observation::UpstreamQuery(result));
            }
            response.or_else(|| failure(query))
        }
        Reply::Nothing => None,
    }
}
