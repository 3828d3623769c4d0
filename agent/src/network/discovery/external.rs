//! Forwards queries for external names to the host's resolvers, and caches the responses for their TTL. If no resolver
//! responds, a stale response is served (RFC 8767).

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use crate::host::resolv_conf::Config;

const PORT: u16 = 53;
/// For all servers together. Docker's resolver waits for four seconds.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(1800);
/// How long an answer is used after its time, while nobody has a newer one.
const STALE_MAX: Duration = Duration::from_secs(60 * 60);
/// What the client is told of such an answer.
const STALE_TTL: u32 = 30;
/// When nobody has answered, old answers are used at once for so long.
const AWAY_PAUSE: Duration = Duration::from_secs(5);
/// However long an answer is said to be good.
const KEPT_MAX: Duration = Duration::from_secs(60 * 60);
/// That there is no such name is believed for so long at most.
const NEGATIVE_MAX: Duration = Duration::from_secs(30);
const ANSWERS_MAX: usize = 4096;
const ANSWER_LENGTH_MAX: usize = 4096;
/// How often the host's file is looked at.
const CONFIG_KEPT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Datagram,
    Connection,
}

#[derive(Debug)]
pub(super) struct ExternalResolver {
    /// Ourselves, whom the host may have been told to ask.
    resolver: Ipv4Addr,
    /// By the whole query without its id.
    answers: Mutex<HashMap<Vec<u8>, CacheEntry>>,
    servers: Mutex<Servers>,
}

#[derive(Debug, Default)]
struct Servers {
    addresses: Vec<SocketAddr>,
    read: Option<Instant>,
    /// Until when nobody is expected to answer.
    away: Option<Instant>,
}

#[derive(Debug)]
struct CacheEntry {
    answer: Vec<u8>,
    fresh_until: Instant,
    stale_until: Instant,
}

impl ExternalResolver {
    pub fn new(resolver: Ipv4Addr) -> ExternalResolver {
        ExternalResolver { resolver, answers: Mutex::default(), servers: Mutex::default() }
    }

    /// The answer to this query; nothing if nobody gives one now.
    pub async fn ask(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let (id, key) = query.split_at_checked(2)?;
        if let Some(answer) = self.recall(id, key, Age::Fresh) {
            return Some(answer);
        }
        let is_away = self.servers().away.is_some_and(|until| Instant::now() < until);
        if is_away && let Some(answer) = self.recall(id, key, Age::Any) {
            return Some(answer);
        }
        let addresses = self.addresses();
        // One that fails for this name answers for others.
        let heard = AtomicBool::new(false);
        match timeout(ANSWER_TIME_MAX, ask_all(&addresses, query, transport, &heard)).await.ok().flatten() {
            Some(answer) => {
                self.servers().away = None;
                // One that came over TCP may be too long for a datagram.
                if transport == Transport::Datagram {
                    self.keep(key, &answer);
                }
                Some(answer)
            }
            None => {
                if !heard.load(Ordering::Relaxed) {
                    self.servers().away = Some(Instant::now() + AWAY_PAUSE);
                }
                self.recall(id, key, Age::Any)
            }
        }
    }

    fn recall(&self, id: &[u8], key: &[u8], age: Age) -> Option<Vec<u8>> {
        let now = Instant::now();
        let (mut answer, left) = {
            let answers = self.answers();
            let CacheEntry { answer, fresh_until, stale_until } = answers.get(key)?;
            let until = match age {
                Age::Fresh => fresh_until,
                Age::Any => stale_until,
            };
            if now >= *until {
                return None;
            }
            (Message::from_vec(answer).ok()?, fresh_until.saturating_duration_since(now))
        };
        let ttl = if left.is_zero() { STALE_TTL } else { u32::try_from(left.as_secs()).unwrap_or(u32::MAX).max(1) };
        answer.metadata.id = u16::from_be_bytes(id.try_into().ok()?);
        for record in answer.answers.iter_mut().chain(&mut answer.authorities).chain(&mut answer.additionals) {
            record.ttl = ttl;
        }
        answer.to_vec().ok()
    }

    fn keep(&self, key: &[u8], answer: &[u8]) {
        let Some(fresh_for) = lifetime(answer) else { return };
        let mut answers = self.answers();
        if answers.len() >= ANSWERS_MAX {
            answers.retain(|_, kept| Instant::now() < kept.fresh_until);
        }
        // All of them are in use: that many names are asked for that keeping them is of little use.
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        let fresh_until = Instant::now() + fresh_for;
        let kept = CacheEntry { answer: answer.to_vec(), fresh_until, stale_until: fresh_until + STALE_MAX };
        answers.insert(key.to_vec(), kept);
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        let mut servers = self.servers();
        if servers.read.is_none_or(|read| read.elapsed() > CONFIG_KEPT) {
            let found = Config::of_host().servers.into_iter().filter(|server| *server != IpAddr::V4(self.resolver));
            servers.addresses = found.map(|server| SocketAddr::new(server, PORT)).collect();
            servers.read = Some(Instant::now());
        }
        servers.addresses.clone()
    }

    fn answers(&self) -> MutexGuard<'_, HashMap<Vec<u8>, CacheEntry>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    Fresh,
    Any,
}

/// How long an answer may be used; not at all if it is none, or not all of one.
fn lifetime(answer: &[u8]) -> Option<Duration> {
    let answer = Message::from_vec(answer).ok()?;
    if answer.metadata.truncation {
        return None;
    }
    let ttl = |records: &[hickory_proto::rr::Record]| records.iter().map(|record| record.ttl).min();
    let seconds = |ttl: u32| Duration::from_secs(ttl.into());
    match answer.metadata.response_code {
        ResponseCode::NoError if !answer.answers.is_empty() => Some(seconds(ttl(&answer.answers)?).min(KEPT_MAX)),
        // Without the record that says for how long, it is not to be kept (RFC 2308).
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let says = answer.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
            says.then_some(seconds(ttl(&answer.authorities)?).min(NEGATIVE_MAX))
        }
        _ => None,
    }
}

/// One after the other, as a resolver does; the time they have is divided among them.
async fn ask_all(servers: &[SocketAddr], query: &[u8], transport: Transport, heard: &AtomicBool) -> Option<Vec<u8>> {
    let share = ANSWER_TIME_MAX / u32::try_from(servers.len().max(1)).unwrap_or(1);
    for server in servers {
        let asked = async {
            match transport {
                Transport::Datagram => ask_by_datagram(*server, query).await,
                Transport::Connection => ask_by_connection(*server, query).await,
            }
        };
        match timeout(share, asked).await {
            Ok(Ok(answer)) if !is_failure(&answer) => return Some(answer),
            Ok(Ok(_)) => heard.store(true, Ordering::Relaxed),
            Ok(Err(error)) => tracing::debug!(%server, %error, "an upstream DNS query failed"),
            Err(_) => tracing::debug!(%server, "an upstream DNS query timed out"),
        }
    }
    None
}

/// SERVFAIL or REFUSED: the next one may know better.
fn is_failure(answer: &[u8]) -> bool {
    matches!(answer.get(3).map(|byte| byte & 0x0f), Some(2 | 5) | None)
}

async fn ask_by_datagram(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0u16; 8], 0).into() };
    // A socket of its own for each query, with a port that nobody can guess.
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    let id: u16 = rand::random();
    let asked = with_id(query, id);
    socket.send(&asked).await?;
    let mut answer = vec![0; ANSWER_LENGTH_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        if answers(&answer[..length], &asked) {
            answer.truncate(length);
            return Ok(with_id(&answer, id_of(query)));
        }
    }
}

async fn ask_by_connection(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], query].concat()).await?;
    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    if answers(&answer, query) { Ok(answer) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Whether this is an answer to that very question: the same id, and the same words in the question's place.
fn answers(answer: &[u8], query: &[u8]) -> bool {
    let question =
        |packet: &[u8]| Message::from_vec(packet).ok().and_then(|message| message.queries.into_iter().next());
    answer.len() > 2 && answer[..2] == query[..2] && answer[2] & 0x80 != 0 && question(answer) == question(query)
}

fn id_of(packet: &[u8]) -> u16 {
    u16::from_be_bytes([packet[0], packet[1]])
}

fn with_id(packet: &[u8], id: u16) -> Vec<u8> {
    [&id.to_be_bytes()[..], &packet[2..]].concat()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use hickory_proto::op::MessageType;
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};

    use super::*;
    use crate::network::discovery::response::tests::{query, words};

    struct Server {
        address: SocketAddr,
        asked: Arc<AtomicUsize>,
        fails: Arc<AtomicBool>,
    }

    /// A resolver that knows one address for every name, or fails.
    async fn server() -> Server {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (asked, fails) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (counted, failing) = (Arc::clone(&asked), Arc::clone(&fails));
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
                // One that is not asked for is not taken for the answer.
                socket.send_to(&with_id(&message.to_vec().unwrap(), id_of(&packet) ^ 1), from).await.unwrap();
                socket.send_to(&message.to_vec().unwrap(), from).await.unwrap();
            }
        });
        Server { address, asked, fails }
    }

    fn outside(servers: &[SocketAddr]) -> ExternalResolver {
        let outside = ExternalResolver::new([127, 0, 0, 9].into());
        let far = Instant::now() + Duration::from_secs(24 * 60 * 60);
        *outside.servers() = Servers { addresses: servers.to_vec(), read: Some(far), away: None };
        outside
    }

    #[tokio::test]
    async fn an_answer_is_kept_and_outlives_those_who_gave_it_by_an_hour() {
        let server = server().await;
        let outside = outside(&[server.address]);
        let ask = async |name: &str| {
            let query = query(name, RecordType::A);
            let answer = outside.ask(&query, Transport::Datagram).await?;
            assert_eq!(answer[..2], query[..2], "it has the id of its query");
            Some(words(&answer))
        };
        assert_eq!(ask("a.test.").await.as_deref(), Some("NoError 1.2.3.4 60s"));
        assert!(ask("a.test.").await.unwrap().starts_with("NoError 1.2.3.4 "));
        assert_eq!(server.asked.load(Ordering::Relaxed), 1);

        server.fails.store(true, Ordering::Relaxed);
        for kept in outside.answers().values_mut() {
            assert_eq!(kept.stale_until - kept.fresh_until, Duration::from_secs(3600));
            kept.fresh_until = Instant::now();
        }
        assert_eq!(ask("a.test.").await.as_deref(), Some("NoError 1.2.3.4 30s"));
        assert_eq!(ask("b.test.").await, None);
        for kept in outside.answers().values_mut() {
            kept.stale_until = Instant::now();
        }
        assert_eq!(ask("a.test.").await, None);
    }

    #[tokio::test]
    async fn the_next_resolver_is_asked_when_one_is_away() {
        let away = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let outside = outside(&[away, server().await.address]);
        let answer = outside.ask(&query("a.test.", RecordType::A), Transport::Datagram).await;
        assert_eq!(words(&answer.unwrap()), "NoError 1.2.3.4 60s");
    }
}
