//! The resolver's sockets. Local queries are served immediately, and forwarded queries do not block them.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DiscoveryState;
use super::external::{ExternalResolver, Transport};
use super::response::{Reply, failure, reply};
use crate::network::socket::{Datagrams, Received};

pub(super) const PORT: u16 = 53;
/// Queries under way at once: Docker's own resolver asks no more for one container.
const QUERIES_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 256;
/// A connection between two queries.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The largest query over UDP that any client sends.
const DATAGRAM_MAX: usize = 4096;
/// After a fault of the socket itself, such as no more files.
const PAUSE: Duration = Duration::from_millis(50);

/// Answers queries on these sockets until the returned tasks are dropped.
pub(super) fn serve(sockets: (TcpListener, Datagrams), resolver: Ipv4Addr, world: &Arc<DiscoveryState>) -> JoinSet<()> {
    let ((connections, datagrams), outside) = (sockets, Arc::new(ExternalResolver::new(resolver)));
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_datagrams(datagrams, Arc::clone(world), Arc::clone(&outside)));
    tasks.spawn(serve_connections(connections, Arc::clone(world), outside));
    tasks
}

async fn serve_datagrams(socket: Datagrams, world: Arc<DiscoveryState>, outside: Arc<ExternalResolver>) {
    let (socket, places) = (Arc::new(socket), Arc::new(Semaphore::new(QUERIES_MAX)));
    loop {
        let Ok(received) = socket.receive().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        for Received { datagram: mut query, from, to } in received {
            // With more than that under way, clients ask again by themselves.
            let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
            query.truncate(DATAGRAM_MAX);
            query.shrink_to_fit();
            let (socket, world, outside) = (Arc::clone(&socket), Arc::clone(&world), Arc::clone(&outside));
            tokio::spawn(async move {
                if let Some(answer) = answer(&query, from, Transport::Datagram, &world, &outside).await {
                    // The client may have closed its socket.
                    let _ = socket.send(&answer, from, to).await;
                }
                drop(place);
            });
        }
    }
}

async fn serve_connections(listener: TcpListener, world: Arc<DiscoveryState>, outside: Arc<ExternalResolver>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
        tokio::spawn(serve_connection(stream, from, Arc::clone(&world), Arc::clone(&outside), place));
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    world: Arc<DiscoveryState>,
    outside: Arc<ExternalResolver>,
    _place: OwnedSemaphorePermit,
) {
    while let Ok(Ok(length)) = timeout(IDLE_MAX, stream.read_u16()).await {
        let mut query = vec![0; length.into()];
        let Ok(Ok(_)) = timeout(IDLE_MAX, stream.read_exact(&mut query)).await else { return };
        let Some(answer) = answer(&query, from, Transport::Connection, &world, &outside).await else { return };
        let Ok(length) = u16::try_from(answer.len()) else { return };
        let framed = [&length.to_be_bytes()[..], &answer].concat();
        let Ok(Ok(())) = timeout(IDLE_MAX, stream.write_all(&framed)).await else { return };
    }
}

async fn answer(
    query: &[u8],
    from: SocketAddr,
    transport: Transport,
    world: &DiscoveryState,
    outside: &ExternalResolver,
) -> Option<Vec<u8>> {
    let tables = Arc::clone(&world.tables.borrow());
    let caller = world.callers.who(from.ip(), tables.service_cidr?).await;
    let taken = Arc::clone(&world.taken.read().unwrap_or_else(PoisonError::into_inner));
    match reply(query, &tables, &taken, &caller) {
        Reply::Answer(answer) => Some(answer),
        Reply::Near { replicas, service } => {
            Some(if world.direct.leads(from.ip(), &caller).await { service } else { replicas })
        }
        Reply::Outside => match outside.ask(query, transport).await {
            Some(answer) => Some(answer),
            None => failure(query),
        },
        Reply::Nothing => None,
    }
}
