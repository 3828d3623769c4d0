//! Forwards queries for external names to the host's resolvers, and caches the responses for their TTL. If no resolver
//! responds, a stale response is served (RFC 8767).
//!
//! A query is forwarded over the client's transport, and the response is returned unchanged except for its id. A truncated
//! response therefore reaches the client, which retries over TCP.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_net::NetError;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_net::udp::UdpClientStream;
use hickory_net::xfer::{DnsHandle as _, DnsRequestSender as _, FirstAnswer as _};
use hickory_proto::op::{DnsRequest, DnsResponse, Message, ResponseCode};
use hickory_proto::rr::{Record, RecordType};
use orca_model::report::symptoms::UpstreamResult;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::host::resolv_conf::Config;

const PORT: u16 = 53;
/// The timeout for all servers together. Docker's resolver waits four seconds, and the `resolv.conf` of a
/// running container may specify three.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(2800);
/// How long a server may take before the next one is also queried.
const FAILOVER_DELAY: Duration = Duration::from_millis(600);
/// How long an expired response is served while no server provides a new one.
const STALE_AGE_MAX: Duration = Duration::from_secs(60 * 60);
/// The TTL of a stale response, in seconds.
const STALE_TTL: u32 = 30;
/// After no server responded, stale responses are served without a query for this long.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(5);
const TTL_MAX: Duration = Duration::from_secs(60 * 60);
/// The limit for responses that report a missing name or record.
const NEGATIVE_TTL_MAX: Duration = Duration::from_secs(30);
const CACHE_ENTRIES_MAX: usize = 4096;
const CONFIG_RELOAD_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug)]
pub(super) struct ExternalResolver {
    /// Orca's own resolver. It is skipped if the host's configuration lists it.
    resolver: Ipv4Addr,
    /// Keyed by the whole query without its id.
    cache: Mutex<HashMap<Vec<u8>, CacheEntry>>,
    servers: Mutex<Servers>,
}

#[derive(Debug, Default)]
struct Servers {
    addresses: Vec<SocketAddr>,
    /// When the host's configuration was last read.
    loaded_at: Option<Instant>,
    unreachable_until: Option<Instant>,
}

#[derive(Debug)]
struct CacheEntry {
    response: Vec<u8>,
    fresh_until: Instant,
    stale_until: Instant,
}

impl ExternalResolver {
    pub fn new(resolver: Ipv4Addr) -> ExternalResolver {
        ExternalResolver { resolver, cache: Mutex::default(), servers: Mutex::default() }
    }

    /// Returns `None` if neither a server nor the cache has a response. `observe` is called if the servers are queried,
    /// so it also sees a failure that a stale response hides from the client.
    pub async fn resolve(
        &self,
        query: &[u8],
        transport: Transport,
        observe: impl FnOnce(UpstreamResult),
    ) -> Option<Vec<u8>> {
        let (id, key) = query.split_at_checked(2)?;
        if let Some(response) = self.cached(id, key, Age::Fresh) {
            return Some(response);
        }

        let is_unreachable = self.servers.lock().unreachable_until.is_some_and(|until| Instant::now() < until);
        if is_unreachable && let Some(response) = self.cached(id, key, Age::Any) {
            return Some(response);
        }

        let request = Message::from_vec(query).ok()?;
        let addresses = self.addresses();
        match forward(&addresses, &request, transport).await {
            Ok(response) => {
                observe(UpstreamResult::Responded);
                self.servers.lock().unreachable_until = None;
                let (message, mut response) = response.into_parts();
                response.get_mut(..2)?.copy_from_slice(id);
                // A response that arrived over TCP may be too long for a datagram.
                if transport == Transport::Udp
                    && let Some(fresh_for) = cache_lifetime(&message)
                {
                    self.store(key, &response, fresh_for);
                }
                Some(response)
            }
            Err(ForwardError::Rejected) => {
                observe(UpstreamResult::Rejected);
                self.cached(id, key, Age::Any)
            }
            Err(ForwardError::Unreachable) => {
                observe(UpstreamResult::Unreachable);
                self.servers.lock().unreachable_until = Some(Instant::now() + UNREACHABLE_BACKOFF);
                self.cached(id, key, Age::Any)
            }
        }
    }

    fn cached(&self, id: &[u8], key: &[u8], age: Age) -> Option<Vec<u8>> {
        let now = Instant::now();
        let (mut response, remaining_ttl) = {
            let cache = self.cache.lock();
            let CacheEntry { response, fresh_until, stale_until } = cache.get(key)?;
            let until = match age {
                Age::Fresh => fresh_until,
                Age::Any => stale_until,
            };
            if now >= *until {
                return None;
            }
            (Message::from_vec(response).ok()?, fresh_until.saturating_duration_since(now))
        };

        let ttl = if remaining_ttl.is_zero() {
            STALE_TTL
        } else {
            u32::try_from(remaining_ttl.as_secs()).unwrap_or(u32::MAX).max(1)
        };
        response.metadata.id = u16::from_be_bytes(id.try_into().ok()?);
        for record in response.answers.iter_mut().chain(&mut response.authorities).chain(&mut response.additionals) {
            record.ttl = ttl;
        }

        response.to_vec().ok()
    }

    fn store(&self, key: &[u8], response: &[u8], fresh_for: Duration) {
        let mut cache = self.cache.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.retain(|_, entry| Instant::now() < entry.fresh_until);
        }

        // With this many distinct fresh names, the hit rate is too low to justify an eviction policy.
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }

        let fresh_until = Instant::now() + fresh_for;
        let entry = CacheEntry { response: response.to_vec(), fresh_until, stale_until: fresh_until + STALE_AGE_MAX };
        cache.insert(key.to_vec(), entry);
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        let mut servers = self.servers.lock();
        if servers.loaded_at.is_none_or(|loaded_at| loaded_at.elapsed() > CONFIG_RELOAD_INTERVAL) {
            let configured =
                Config::for_host().servers.into_iter().filter(|server| *server != IpAddr::V4(self.resolver));
            servers.addresses = configured.map(|server| SocketAddr::new(server, PORT)).collect();
            servers.loaded_at = Some(Instant::now());
        }
        servers.addresses.clone()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    Fresh,
    Any,
}

#[derive(Debug, Clone, Copy)]
enum ForwardError {
    /// No server responded.
    Unreachable,
    /// A server responded with SERVFAIL or REFUSED. It may still resolve other names.
    Rejected,
}

/// How long a response may be cached. Errors and truncated responses are not cached.
fn cache_lifetime(response: &Message) -> Option<Duration> {
    if response.metadata.truncation {
        return None;
    }

    match response.metadata.response_code {
        ResponseCode::NoError if !response.answers.is_empty() => Some(shortest_ttl(&response.answers)?.min(TTL_MAX)),
        // A negative response without an SOA record must not be cached (RFC 2308).
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let has_soa = response.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
            has_soa.then_some(shortest_ttl(&response.authorities)?.min(NEGATIVE_TTL_MAX))
        }
        _ => None,
    }
}

fn shortest_ttl(records: &[Record]) -> Option<Duration> {
    records.iter().map(|record| record.ttl).min().map(|ttl| Duration::from_secs(ttl.into()))
}

/// Queries the servers in order. The next one is queried after a failure or after [`FAILOVER_DELAY`]. Earlier queries stay
/// open, so a slow server has the whole timeout.
async fn forward(servers: &[SocketAddr], request: &Message, transport: Transport) -> Result<DnsResponse, ForwardError> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut remaining = servers.iter();
    let mut pending = FuturesUnordered::new();
    let mut failure = ForwardError::Unreachable;

    while Instant::now() < deadline {
        if let Some(server) = remaining.next() {
            pending.push(exchange(*server, request.clone(), transport));
        }
        let Ok(finished) = timeout_at(deadline.min(Instant::now() + FAILOVER_DELAY), pending.next()).await else {
            continue;
        };
        match finished {
            Some(Ok(response)) => match response.metadata.response_code {
                ResponseCode::ServFail | ResponseCode::Refused => failure = ForwardError::Rejected,
                _ => return Ok(response),
            },
            Some(Err(error)) => tracing::debug!(?servers, %error, "an upstream DNS query failed"),
            None => return Err(failure),
        }
    }

    tracing::debug!(?servers, "an upstream DNS query timed out");
    Err(failure)
}

async fn exchange(server: SocketAddr, mut request: Message, transport: Transport) -> Result<DnsResponse, NetError> {
    // The client's id may be predictable, which would help to forge a response for the shared cache.
    request.metadata.id = rand::random();
    let request = DnsRequest::from(request);

    // The provider owns the task of a TCP connection, so it must live until the response arrives.
    let runtime = TokioRuntimeProvider::new();
    match transport {
        Transport::Udp => {
            // The query is sent only once, because clients retransmit and each retry would hold another socket.
            let builder = UdpClientStream::builder(server, runtime).with_max_retries(1);
            let responses = builder.with_os_port_selection(true).build().send_message(request);
            responses.first_answer().await
        }
        Transport::Tcp => {
            let connection = TcpClientStream::exchange(server, None, RESPONSE_TIMEOUT, None, runtime.clone()).await?;
            connection.send(request).first_answer().await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use hickory_proto::op::{MessageType, OpCode};
    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::A;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;
    use crate::network::discovery::response::tests::{format_response, query};

    struct Server {
        address: SocketAddr,
        requests: Arc<AtomicUsize>,
        fails: Arc<AtomicBool>,
    }

    /// A resolver that returns the same address for every name, or fails.
    async fn server() -> Server {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let fails = Arc::new(AtomicBool::new(false));
        let counted = Arc::clone(&requests);
        let failing = Arc::clone(&fails);
        tokio::spawn(async move {
            let mut packet = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                counted.fetch_add(1, Ordering::Relaxed);
                let mut message = Message::from_vec(&packet[..length]).unwrap();
                message.metadata.message_type = MessageType::Response;
                let name = message.queries[0].name().clone();
                message.add_answer(Record::from_rdata(name, 60, RData::A(A([1, 2, 3, 4].into()))));
                if failing.load(Ordering::Relaxed) {
                    message.metadata.response_code = ResponseCode::ServFail;
                }
                // A response with another id must be ignored.
                let mut unrelated = Message::error_msg(message.metadata.id ^ 1, OpCode::Query, ResponseCode::NXDomain);
                unrelated.add_queries(message.queries.clone());
                socket.send_to(&unrelated.to_vec().unwrap(), from).await.unwrap();
                socket.send_to(&message.to_vec().unwrap(), from).await.unwrap();
            }
        });

        Server { address, requests, fails }
    }

    fn resolver(servers: &[SocketAddr]) -> ExternalResolver {
        let resolver = ExternalResolver::new([127, 0, 0, 9].into());
        let far_future = Instant::now() + Duration::from_secs(24 * 60 * 60);
        *resolver.servers.lock() =
            Servers { addresses: servers.to_vec(), loaded_at: Some(far_future), unreachable_until: None };
        resolver
    }

    #[tokio::test]
    async fn a_response_is_cached_and_served_stale_for_an_hour() {
        let server = server().await;
        let resolver = resolver(&[server.address]);
        let resolve = async |name: &str| {
            let query = query(name, RecordType::A);
            let response = resolver.resolve(&query, Transport::Udp, drop).await?;
            assert_eq!(response[..2], query[..2], "it has the id of its query");
            Some(format_response(&response))
        };

        assert_eq!(resolve("a.test.").await.as_deref(), Some("NoError 1.2.3.4 60s"));
        assert!(resolve("a.test.").await.unwrap().starts_with("NoError 1.2.3.4 "));
        assert_eq!(server.requests.load(Ordering::Relaxed), 1);

        server.fails.store(true, Ordering::Relaxed);
        for entry in resolver.cache.lock().values_mut() {
            assert_eq!(entry.stale_until - entry.fresh_until, Duration::from_secs(3600));
            entry.fresh_until = Instant::now();
        }
        assert_eq!(resolve("a.test.").await.as_deref(), Some("NoError 1.2.3.4 30s"));
        assert_eq!(resolve("b.test.").await, None);
        for entry in resolver.cache.lock().values_mut() {
            entry.stale_until = Instant::now();
        }
        assert_eq!(resolve("a.test.").await, None);
    }

    #[tokio::test]
    async fn the_next_server_is_queried_when_one_is_unreachable() {
        let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let resolver = resolver(&[closed, server().await.address]);
        let response = resolver.resolve(&query("a.test.", RecordType::A), Transport::Udp, drop).await;
        assert_eq!(format_response(&response.unwrap()), "NoError 1.2.3.4 60s");
    }

    /// A response with a record in every section, a non-zero response code and the truncation flag.
    fn full_response(query: &[u8]) -> Vec<u8> {
        let mut message = Message::from_vec(query).unwrap();
        message.metadata.message_type = MessageType::Response;
        message.metadata.response_code = ResponseCode::NXDomain;
        message.metadata.truncation = true;
        let name = message.queries[0].name().clone();
        let record = |ttl| Record::from_rdata(name.clone(), ttl, RData::A(A([1, 2, 3, 4].into())));
        message.answers.push(record(10));
        message.authorities.push(record(20));
        message.additionals.push(record(30));
        message.to_vec().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_udp_response_that_takes_2500_ms_is_forwarded_unchanged() {
        // A running blocking task stops the paused clock from advancing automatically.
        let (_sender, receiver) = std::sync::mpsc::channel::<()>();
        let _blocking = tokio::task::spawn_blocking(move || receiver.recv());

        let slow = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let unresponsive = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = resolver(&[slow.local_addr().unwrap(), unresponsive.local_addr().unwrap()]);
        let query = query("a.test.", RecordType::A);

        let serve = async {
            let mut packet = [0; 512];
            let (length, from) = slow.recv_from(&mut packet).await.unwrap();
            tokio::time::advance(Duration::from_millis(2500)).await;
            slow.send_to(&full_response(&packet[..length]), from).await.unwrap();
        };

        let (response, ()) = tokio::join!(resolver.resolve(&query, Transport::Udp, drop), serve);
        assert_eq!(response, Some(full_response(&query)));
    }

    #[tokio::test]
    async fn a_tcp_response_is_forwarded_unchanged() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let resolver = resolver(&[listener.local_addr().unwrap()]);
        let query = query("a.test.", RecordType::A);

        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut packet = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut packet).await.unwrap();
            let response = full_response(&packet);
            stream.write_u16(u16::try_from(response.len()).unwrap()).await.unwrap();
            stream.write_all(&response).await.unwrap();
        };

        let (response, ()) = tokio::join!(resolver.resolve(&query, Transport::Tcp, drop), serve);
        assert_eq!(response, Some(full_response(&query)));
    }

    #[tokio::test]
    async fn forwarded_queries_are_observed_and_cache_hits_are_not() {
        let working = resolver(&[server().await.address]);
        let unconfigured = resolver(&[]);
        let query = query("a.test.", RecordType::A);
        let mut results = Vec::new();
        for resolver in [&working, &working, &unconfigured] {
            resolver.resolve(&query, Transport::Udp, |result| results.push(result)).await;
        }
        assert_eq!(results, [UpstreamResult::Responded, UpstreamResult::Unreachable]);
    }
}
