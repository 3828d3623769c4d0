//! The resolver's sockets. Queries for services are answered immediately, and forwarded ones do not block them.
//!
//! The resolver has two addresses, because some names, such as those of containers, are known only to Docker:
//!
//! 1. A container first queries [`network::direct_resolver`], which refuses the names that Docker may know.
//! 2. After a refusal, the container continues with Docker's DNS server.
//! 3. Docker forwards the names that it does not know to [`network::resolver`], which asks the external resolvers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use ipnet::Ipv4Net;
use orca_dataplane::symptoms::Observation;
use orca_model::network;
use orca_model::route::Tables;
use orca_task::SpawnBoxed as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::external::{ExternalResolver, Transport};
use super::name::NamedService;
use super::response::{Reply, classify_unresolved, error_response, is_name_error, reply};
use super::{DiscoveryState, admission, records};
use crate::network::callers::Caller;
use crate::network::socket::{Datagrams, ReceivedDatagram};

pub(super) const PORT: u16 = 53;
/// Concurrent queries. Docker's resolver has the same limit for each container.
const QUERIES_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 256;
/// How long a connection may be idle between queries.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest query over UDP that any client sends.
const QUERY_BYTES_MAX: usize = 4096;
/// The delay after a socket error, such as running out of file descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(50);
/// How long a query for an unknown name waits for tables that are being applied.
const TABLES_TIMEOUT: Duration = Duration::from_secs(2);

/// How a query arrived.
#[derive(Debug, Clone, Copy)]
struct Origin {
    client: IpAddr,
    server: IpAddr,
    transport: Transport,
}

/// Serves queries on these sockets until the returned tasks are dropped.
pub(super) fn serve(
    sockets: Vec<(TcpListener, Datagrams)>,
    range: Ipv4Net,
    state: &Arc<DiscoveryState>,
) -> JoinSet<()> {
    let external = Arc::new(ExternalResolver::new(network::resolver(range)));
    let mut tasks = JoinSet::new();

    for (connections, datagrams) in sockets {
        tasks.spawn_boxed(serve_datagrams(datagrams, Arc::clone(state), Arc::clone(&external)));
        tasks.spawn_boxed(serve_connections(connections, Arc::clone(state), Arc::clone(&external)));
    }

    tasks
}

async fn serve_datagrams(socket: Datagrams, state: Arc<DiscoveryState>, external: Arc<ExternalResolver>) {
    let socket = Arc::new(socket);
    let permits = Arc::new(Semaphore::new(QUERIES_MAX));

    loop {
        let Ok(received) = socket.receive().await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        for ReceivedDatagram { datagram: mut query, from, to } in received {
            // Queries over the limit are dropped; clients retransmit them.
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
            query.truncate(QUERY_BYTES_MAX);
            query.shrink_to_fit();

            let socket = Arc::clone(&socket);
            let state = Arc::clone(&state);
            let external = Arc::clone(&external);
            orca_task::spawn(async move {
                let origin = Origin { client: from.ip(), server: to.ip(), transport: Transport::Udp };
                if let Some(response) = respond(&query, origin, &state, &external).await {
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
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        orca_task::spawn(serve_connection(stream, from, Arc::clone(&state), Arc::clone(&external), permit));
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    state: Arc<DiscoveryState>,
    external: Arc<ExternalResolver>,
    _permit: OwnedSemaphorePermit,
) {
    let Ok(to) = stream.local_addr() else { return };
    let origin = Origin { client: from.ip(), server: to.ip(), transport: Transport::Tcp };

    // Over TCP, each message is preceded by its length. A timeout or an I/O error closes the connection.
    while let Ok(Ok(length)) = timeout(IDLE_TIMEOUT, stream.read_u16()).await {
        let mut query = vec![0; length.into()];
        let Ok(Ok(_)) = timeout(IDLE_TIMEOUT, stream.read_exact(&mut query)).await else { return };
        let Some(response) = respond(&query, origin, &state, &external).await else { return };
        let Ok(length) = u16::try_from(response.len()) else { return };
        let framed = [&length.to_be_bytes()[..], &response].concat();
        let Ok(Ok(())) = timeout(IDLE_TIMEOUT, stream.write_all(&framed)).await else { return };
    }
}

/// The response to a query, or `None` if none is sent.
async fn respond(query: &[u8], origin: Origin, state: &DiscoveryState, external: &ExternalResolver) -> Option<Vec<u8>> {
    let range = state.tables.borrow().service_cidr?;
    let caller = state.callers.identify(origin.client, range).await;
    let tables = tables_for_query(query, &caller, state).await;

    match reply(query, &tables, &caller) {
        Reply::Response(response) => {
            if is_name_error(&response) {
                observe_unresolved(query, &tables, &caller, state);
            }
            Some(response)
        }
        Reply::Addresses(address_query) => {
            let service = address_query.service;
            let caller_address = own_address(origin.client, service, state).await;

            // The client is about to connect, so it is registered with eBPF first. A replica that looks up its own name
            // receives its own address, and needs no redirection. The exception is `peers.tasks.NAME` (`omits_caller`),
            // which lists only the other replicas.
            let resolves_to_itself = caller_address.is_some() && !service.omits_caller;
            if !resolves_to_itself {
                admission::admit(origin.client, &caller, state).await;
            }

            let coverage = Arc::clone(&state.coverage.read());
            let addresses = records::addresses(service, &caller, caller_address, &tables, &coverage);
            address_query.respond(addresses, origin.transport)
        }
        // Step 1 in the module's header: the refusal makes the container ask Docker's DNS server.
        Reply::Local if origin.server == network::direct_resolver(range) => {
            error_response(query, ResponseCode::Refused)
        }
        Reply::Local | Reply::External => {
            // A container without Internet access could use forwarded queries to send data to any name server.
            if state.docker.networks().is_internet_blocked(origin.client).await? {
                observe_unresolved(query, &tables, &caller, state);
                return error_response(query, ResponseCode::NXDomain);
            }

            let mut upstream_result = None;
            let response = external.resolve(query, origin.transport, |result| upstream_result = Some(result)).await;

            let is_unresolved = response.as_deref().is_none_or(is_name_error);
            let is_service = if is_unresolved { observe_unresolved(query, &tables, &caller, state) } else { false };

            // Some external resolvers reject every name without a dot. A misspelt service name is therefore not counted
            // in their results, where it would look like a failure of theirs.
            if !is_service && let Some(result) = upstream_result {
                state.services.observe(Observation::UpstreamQuery(result));
            }
            response.or_else(|| error_response(query, ResponseCode::ServFail))
        }
        Reply::Ignore => None,
    }
}

/// The current tables. If newer ones are about to be applied and the query may be for a service that they add, this
/// waits for those, up to [`TABLES_TIMEOUT`].
async fn tables_for_query(query: &[u8], caller: &Caller, state: &DiscoveryState) -> Arc<Tables> {
    // `classify_unresolved` returns `None` if the name resolves already or does not have the form of a service's name.
    let announced_version = *state.announced_version.borrow();
    let current = Arc::clone(&state.tables.borrow());
    if current.number >= announced_version || classify_unresolved(query, &current, caller).is_none() {
        return current;
    }

    let mut updates = state.tables.clone();
    match timeout(TABLES_TIMEOUT, updates.wait_for(|tables| tables.number >= announced_version)).await {
        Ok(Ok(tables)) => Arc::clone(&tables),
        Ok(Err(_)) | Err(_) => current,
    }
}

/// The client's address, if it is a replica of the service.
async fn own_address(client: IpAddr, service: NamedService<'_>, state: &DiscoveryState) -> Option<Ipv4Addr> {
    let IpAddr::V4(client) = client.to_canonical() else { return None };
    state.callers.is_replica_of(client, service.name, service.upstream).await.then_some(client)
}

/// Counts a failed lookup for the node's report. Returns whether the query has the form of a service's name.
fn observe_unresolved(query: &[u8], tables: &Tables, caller: &Caller, state: &DiscoveryState) -> bool {
    let Some((observation, kind)) = classify_unresolved(query, tables, caller) else { return false };

    // Clients query A and AAAA records together, which is one lookup.
    if kind == RecordType::A {
        state.services.observe(observation);
    }
    true
}
