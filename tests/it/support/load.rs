//! A steady load from three kinds of clients, which records the outcome of each request.
//!
//! Each request starts on schedule, even while the server responds to none. Requests are skipped only while the server
//! responds but has a backlog, because on a slow machine the backlog would grow until requests fail.
//!
//! Every request sent is in the [`Tally`] with exactly one outcome, so a [`Tally`] can be compared exactly with the
//! proxy's own count. Clients are well-behaved: they do not reuse a connection that the server has closed or announced it
//! will close, and they close WebSockets with a close frame. They never retry.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use orca_model::collections::SortedMap;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::wait::{WAIT_TIMEOUT, wait_until};

/// The response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// This many requests of one kind in flight are a backlog.
const BACKLOG_MIN: usize = 12;
/// A server with a backlog is stalled rather than slow if it has not responded for this long.
const STALL_TIME_MIN: Duration = Duration::from_secs(1);
/// The number of failures that a report shows.
const FAILURES_SHOWN_MAX: usize = 8;
/// Clients connect from this many loopback addresses: 127.1.1.1 and those that follow it.
const SOURCE_ADDRESS_COUNT: u64 = 64;
const FIRST_SOURCE_ADDRESS: u32 = 0x7f01_0101;
const CLOSE: u8 = 8;
const TEXT: u8 = 1;
const SERVICE_RESTART: u16 = 1012;

#[derive(Debug, Clone)]
pub struct Target {
    pub address: SocketAddr,
    pub host: String,
    /// WebSockets are opened at `/ws`.
    pub path: String,
}

impl Target {
    pub fn with_path(self, path: &str) -> Target {
        Target { path: path.to_owned(), ..self }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Rates {
    /// Requests per second on keep-alive connections.
    pub keep_alive_rps: u32,
    /// Requests per second that each open a new connection, with `Connection: close`.
    pub new_connection_rps: u32,
    /// WebSockets open at any time.
    pub web_sockets: u32,
    /// How long each WebSocket stays open before its client closes it.
    pub web_socket_lifetime: Duration,
    /// The interval between messages on one WebSocket.
    pub message_interval: Duration,
}

impl Default for Rates {
    /// 250 requests a second and 10 WebSockets of two seconds each.
    fn default() -> Rates {
        Rates {
            keep_alive_rps: 150,
            new_connection_rps: 100,
            web_sockets: 10,
            web_socket_lifetime: Duration::from_secs(2),
            message_interval: Duration::from_millis(50),
        }
    }
}

impl Rates {
    /// Rates for modules, which lack WebSockets. On a busy machine, a debug build cannot create 250 instances a second.
    pub fn http_only() -> Rates {
        Rates { keep_alive_rps: 45, new_connection_rps: 30, web_sockets: 0, ..Rates::default() }
    }

    /// Rates for a cluster machine. At the default rates a debug build needs a third of a core there, which is more than
    /// its share on a busy host.
    pub fn across_nodes() -> Rates {
        Rates {
            keep_alive_rps: 30,
            new_connection_rps: 20,
            message_interval: Duration::from_millis(250),
            ..Rates::default()
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    KeepAlive,
    Close,
    WebSocket,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// A complete response. For a WebSocket: every message was echoed, and the client initiated the close.
    Responded { status: u16 },
    /// No connection: the request was not sent.
    Refused { reason: String },
    /// The connection broke or was closed by the server before the response was complete.
    Cut {
        /// The WebSocket handshake had completed, so the proxy counts it with status 101.
        opened: bool,
        reason: String,
    },
    /// A WebSocket that the server closed cleanly with 1012 because its replica is draining. The client reconnects.
    ReconnectRequested,
    /// No complete response within the timeout.
    TimedOut,
}

/// One request, or one WebSocket from its handshake to its end.
#[derive(Debug, Clone)]
pub struct Record {
    pub kind: RequestKind,
    /// When its connection was opened. A keep-alive connection has carried earlier requests.
    pub connected: Instant,
    pub started: Instant,
    pub ended: Instant,
    pub outcome: Outcome,
    /// The first line of the body of a 200 response.
    pub body: Option<String>,
}

/// The outcomes of all requests.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    pub records: Vec<Record>,
    /// The number of WebSocket messages that were echoed.
    pub echoes: u64,
    /// The number of scheduled requests that were not sent because of a backlog.
    pub skipped: u64,
}

/// Dropping it aborts the clients. Under `cargo test` they would otherwise outlive their test, and connect to a later
/// test's machine with the same address.
#[derive(Debug)]
pub struct Load {
    stop: watch::Sender<bool>,
    tally: Arc<Mutex<Tally>>,
    thread: thread::JoinHandle<()>,
}

#[derive(Debug, Clone)]
struct Clients {
    target: Target,
    rates: Rates,
    tally: Arc<Mutex<Tally>>,
    /// The idle keep-alive connections, with the time at which each was opened.
    idle: Arc<Mutex<VecDeque<(Instant, Connection)>>>,
    number: Arc<AtomicU64>,
    stopped: watch::Receiver<bool>,
}

type Connection = BufReader<TcpStream>;

impl Load {
    pub fn start(target: Target, rates: Rates) -> Load {
        let (stop, stopped) = watch::channel(false);
        let mut owner = stopped.clone();
        let tally = Arc::<Mutex<Tally>>::default();
        let clients =
            Clients { target, rates, tally: Arc::clone(&tally), idle: Arc::default(), number: Arc::default(), stopped };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let run_until_dropped = async move {
            tokio::select! {
                () = clients.run() => {}
                // This completes only when the sender is dropped.
                _ = owner.wait_for(|_| false) => {}
            }
        };
        let thread = thread::spawn(move || runtime.block_on(run_until_dropped));
        Load { stop, tally, thread }
    }

    /// The requests that have finished so far.
    pub fn snapshot(&self) -> Tally {
        self.tally.lock().unwrap().clone()
    }

    /// The number of responses so far.
    pub fn success_count(&self) -> usize {
        self.tally.lock().unwrap().success_count()
    }

    /// Waits for this many more responses.
    #[track_caller]
    pub fn wait_for_responses(&self, count: usize) {
        let desired = self.success_count() + count;
        wait_until(&format!("{count} more answers"), WAIT_TIMEOUT, || self.success_count() >= desired);
    }

    /// Stops sending, waits for the requests in flight and returns the complete tally.
    #[track_caller]
    pub fn stop(self) -> Tally {
        self.stop.send(true).unwrap();
        self.thread.join().unwrap();
        self.tally.lock().unwrap().clone()
    }
}

impl Clients {
    async fn run(self) {
        let mut clients = JoinSet::new();
        clients.spawn(self.clone().send_at_rate(RequestKind::KeepAlive, self.rates.keep_alive_rps));
        clients.spawn(self.clone().send_at_rate(RequestKind::Close, self.rates.new_connection_rps));
        for number in 0..self.rates.web_sockets {
            clients.spawn(self.clone().run_web_socket_client(number));
        }

        while let Some(result) = clients.join_next().await {
            result.unwrap();
        }
    }

    /// Sends `rate` requests per second.
    async fn send_at_rate(mut self, kind: RequestKind, rate: u32) {
        if rate == 0 {
            return;
        }

        let mut ticks = interval(Duration::from_secs(1) / rate);
        // Catch up on requests that a busy machine delayed.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);

        let mut in_flight = JoinSet::new();
        let mut skip_until = None;
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    if skip_until.is_some_and(|until| Instant::now() < until) {
                        self.tally.lock().unwrap().skipped += 1;
                        continue;
                    }
                    let clients = self.clone();
                    in_flight.spawn(async move { clients.send_and_record(kind).await });
                }
                Some(result) = in_flight.join_next() => {
                    result.unwrap();
                    skip_until = (in_flight.len() >= BACKLOG_MIN).then(|| Instant::now() + STALL_TIME_MIN);
                }
                _ = self.stopped.changed() => break,
            }
        }

        while let Some(result) = in_flight.join_next().await {
            result.unwrap();
        }
        self.idle.lock().unwrap().clear();
    }

    async fn send_and_record(&self, kind: RequestKind) {
        let started = Instant::now();
        let reused = if kind == RequestKind::KeepAlive { self.take_idle_connection() } else { None };
        let connected = reused.as_ref().map_or(started, |(connected, _)| *connected);
        let (outcome, body) = match timeout(RESPONSE_TIMEOUT, self.request(kind, reused)).await {
            Ok(Ok(response)) => {
                let text = String::from_utf8_lossy(&response.body);
                let line = (response.status == 200).then(|| text.lines().next().unwrap_or_default().to_owned());
                (Outcome::Responded { status: response.status }, line)
            }
            Ok(Err(outcome)) => (outcome, None),
            Err(_) => (Outcome::TimedOut, None),
        };
        self.record(Record { kind, connected, started, ended: Instant::now(), outcome, body });
    }

    fn record(&self, record: Record) {
        self.tally.lock().unwrap().records.push(record);
    }

    /// An idle connection that the server has not closed.
    fn take_idle_connection(&self) -> Option<(Instant, Connection)> {
        let mut idle = self.idle.lock().unwrap();
        std::iter::from_fn(|| idle.pop_front()).find(|(_, connection)| is_open(connection.get_ref()))
    }

    /// Connects from one of many addresses, to simulate many clients, because the proxy limits each client.
    async fn connect(&self) -> Result<TcpStream, Outcome> {
        let number = self.number.fetch_add(1, Ordering::Relaxed) % SOURCE_ADDRESS_COUNT;
        let from = Ipv4Addr::from_bits(FIRST_SOURCE_ADDRESS + u32::try_from(number).expect("there are few sources"));
        let connected = async {
            let socket = TcpSocket::new_v4()?;
            if self.target.address.ip().is_loopback() {
                socket.bind(SocketAddr::new(from.into(), 0))?;
            }
            socket.connect(self.target.address).await
        };

        connected.await.map_err(|error| Outcome::Refused { reason: error.to_string() })
    }

    async fn request(&self, kind: RequestKind, reused: Option<(Instant, Connection)>) -> Result<Response, Outcome> {
        let (connected, mut connection) = match reused {
            Some(reused) => reused,
            None => (Instant::now(), BufReader::new(self.connect().await?)),
        };

        let Target { host, path, .. } = &self.target;
        let connection_option = if kind == RequestKind::Close { "close" } else { "keep-alive" };
        let head = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: {connection_option}\r\n\r\n");
        let response = exchange(&mut connection, head.as_bytes())
            .await
            .map_err(|error| Outcome::Cut { opened: false, reason: error.to_string() })?;
        if kind == RequestKind::KeepAlive && response.is_reusable {
            self.idle.lock().unwrap().push_back((connected, connection));
        }

        Ok(response)
    }

    /// Opens WebSockets one after another until the load stops.
    async fn run_web_socket_client(self, client: u32) {
        // Stagger the clients, so that some WebSockets open and some close at any time.
        let share = self.rates.web_socket_lifetime * client / self.rates.web_sockets;
        let mut lifetime = self.rates.web_socket_lifetime - share / 2;
        while !*self.stopped.borrow() {
            let started = Instant::now();
            let outcome = self.run_web_socket(lifetime).await;
            let refused = matches!(outcome, Outcome::Refused { .. });
            let kind = RequestKind::WebSocket;
            self.record(Record { kind, connected: started, started, ended: Instant::now(), outcome, body: None });

            if refused {
                // Like a browser, the client does not reconnect in a tight loop.
                sleep(Duration::from_millis(50)).await;
            }

            lifetime = self.rates.web_socket_lifetime;
        }
    }

    async fn run_web_socket(&self, lifetime: Duration) -> Outcome {
        let stream = match self.connect().await {
            Ok(stream) => stream,
            Err(refused) => return refused,
        };
        let mut connection = BufReader::new(stream);
        let head = format!(
            "GET /ws HTTP/1.1\r\nhost: {}\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
            self.target.host
        );
        let opened = timeout(RESPONSE_TIMEOUT, exchange(&mut connection, head.as_bytes())).await;

        match opened {
            Err(_) => return Outcome::TimedOut,
            Ok(Err(error)) => return Outcome::Cut { opened: false, reason: error.to_string() },
            Ok(Ok(Response { status: 101, .. })) => {}
            Ok(Ok(Response { status, .. })) => return Outcome::Responded { status },
        }

        match timeout(lifetime + RESPONSE_TIMEOUT, self.exchange_messages(&mut connection, lifetime)).await {
            Ok(Ok(Closed::ByClient)) => Outcome::Responded { status: 101 },
            Ok(Ok(Closed::ForReconnect)) => Outcome::ReconnectRequested,
            Ok(Err(error)) => Outcome::Cut { opened: true, reason: error.to_string() },
            Err(_) => Outcome::TimedOut,
        }
    }

    /// Each message must be echoed, in order, before the next is sent. Then the client closes and the server confirms.
    async fn exchange_messages(&self, connection: &mut Connection, lifetime: Duration) -> io::Result<Closed> {
        let until = Instant::now() + lifetime;
        let mut stopped = self.stopped.clone();
        let mut ticks = interval(self.rates.message_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while Instant::now() < until && !*stopped.borrow_and_update() {
            let number = self.number.fetch_add(1, Ordering::Relaxed);
            let message = format!("message {number}");
            send_frame(connection, TEXT, message.as_bytes()).await?;
            match receive_frame(connection).await? {
                (TEXT, payload) if payload == message.as_bytes() => self.tally.lock().unwrap().echoes += 1,
                (TEXT, payload) => return Err(io::Error::other(format!("`{message}` came back as {payload:?}"))),
                (CLOSE, payload) => return confirm_server_close(connection, &payload).await,
                (opcode, _) => return Err(io::Error::other(format!("a frame of kind {opcode}"))),
            }

            // This also detects a close by the server between two messages.
            tokio::select! {
                _ = ticks.tick() => {}
                _ = stopped.changed() => {}
                result = connection.fill_buf() => match result {
                    Ok([]) => return Err(io::Error::other("ended between two messages")),
                    Ok(_) => match receive_frame(connection).await? {
                        (CLOSE, payload) => return confirm_server_close(connection, &payload).await,
                        unexpected => return Err(io::Error::other(format!("an unasked-for frame {unexpected:?}"))),
                    },
                    Err(error) => return Err(error),
                },
            }
        }

        send_frame(connection, CLOSE, &1000u16.to_be_bytes()).await?;
        match receive_frame(connection).await? {
            (CLOSE, _) => Ok(Closed::ByClient),
            (opcode, _) => Err(io::Error::other(format!("a frame of kind {opcode} for our close"))),
        }
    }
}

/// The kind of clean close of a WebSocket.
enum Closed {
    ByClient,
    ForReconnect,
}

/// Replies to the server's close frame, after which the server must close the connection.
async fn confirm_server_close(connection: &mut Connection, payload: &[u8]) -> io::Result<Closed> {
    if !payload.starts_with(&SERVICE_RESTART.to_be_bytes()) {
        return Err(io::Error::other(format!("closed by the server with {payload:?}")));
    }
    send_frame(connection, CLOSE, payload).await?;
    match connection.read_u8().await {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(Closed::ForReconnect),
        result => Err(io::Error::other(format!("not closed after 1012, but {result:?}"))),
    }
}

/// Whether neither data nor EOF has arrived. Queries the kernel, because the runtime may not have seen the event yet.
fn is_open(stream: &TcpStream) -> bool {
    let duplicate = stream.as_fd().try_clone_to_owned().map(std::net::TcpStream::from).unwrap();
    duplicate.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[derive(Debug)]
struct Response {
    status: u16,
    body: Vec<u8>,
    /// The connection can take another request.
    is_reusable: bool,
}

async fn exchange(connection: &mut Connection, head: &[u8]) -> io::Result<Response> {
    connection.get_mut().write_all(head).await?;
    let mut head = String::new();
    loop {
        let before = head.len();
        if connection.read_line(&mut head).await? == 0 {
            let when = if head.is_empty() { "before the answer" } else { "in the answer's head" };
            return Err(io::Error::other(format!("ended {when}")));
        }
        if matches!(&head[before..], "\r\n" | "\n") {
            break;
        }
    }

    let status = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or_else(|| io::Error::other(format!("no answer: {head}")))?;

    let closes = header_value(&head, "connection").is_some_and(|value| value == "close");
    let chunked = header_value(&head, "transfer-encoding").is_some_and(|value| value.contains("chunked"));
    let length = header_value(&head, "content-length").and_then(|value| value.parse::<usize>().ok());
    let mut body = Vec::new();
    let is_reusable = match (status, chunked, length) {
        (101 | 204 | 304, _, _) => true,
        (_, true, _) => {
            read_chunked_body(connection, &mut body).await?;
            true
        }
        (_, false, Some(length)) => {
            body.resize(length, 0);
            connection
                .read_exact(&mut body)
                .await
                .map_err(|error| io::Error::other(format!("in the answer's body: {error}")))?;
            true
        }
        (_, false, None) => {
            connection.read_to_end(&mut body).await?;
            false
        }
    };

    Ok(Response { status, body, is_reusable: is_reusable && !closes })
}

/// The value of a header field, in lower case.
fn header_value(head: &str, name: &str) -> Option<String> {
    head.lines().skip(1).find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name).then(|| value.trim().to_ascii_lowercase())
    })
}

async fn read_chunked_body(connection: &mut Connection, body: &mut Vec<u8>) -> io::Result<()> {
    loop {
        let mut line = String::new();
        connection.read_line(&mut line).await?;
        let size =
            usize::from_str_radix(line.trim(), 16).map_err(|_| io::Error::other("ended in the answer's body"))?;
        let chunk_start = body.len();
        body.resize(chunk_start + size + 2, 0);
        connection
            .read_exact(&mut body[chunk_start..])
            .await
            .map_err(|error| io::Error::other(format!("in a chunk: {error}")))?;

        body.truncate(chunk_start + size);
        if size == 0 {
            return Ok(());
        }
    }
}

/// Client frames must be masked. A zero mask leaves the payload unchanged.
async fn send_frame(connection: &mut Connection, opcode: u8, payload: &[u8]) -> io::Result<()> {
    let length = u8::try_from(payload.len()).ok().filter(|length| *length < 126).expect("messages are short");
    let frame = [&[0x80 | opcode, 0x80 | length, 0, 0, 0, 0], payload].concat();
    connection.get_mut().write_all(&frame).await
}

async fn receive_frame(connection: &mut Connection) -> io::Result<(u8, Vec<u8>)> {
    let frame_error = |error: io::Error| io::Error::other(format!("no frame: {error}"));
    let mut head = [0; 2];
    connection.read_exact(&mut head).await.map_err(frame_error)?;
    let mut payload = vec![0; usize::from(head[1] & 0x7f)];
    connection.read_exact(&mut payload).await.map_err(frame_error)?;
    Ok((head[0] & 0x0f, payload))
}

impl Tally {
    /// Requests that reached the server, including WebSocket handshakes.
    pub fn sent_count(&self) -> usize {
        self.records.iter().filter(|record| !record.is_refused()).count()
    }

    /// Requests with a status from 101 to 399, including WebSockets that were asked to reconnect.
    pub fn success_count(&self) -> usize {
        self.records.iter().filter(|record| record.is_success()).count()
    }

    /// The number of requests that did not succeed.
    pub fn failure_count(&self) -> usize {
        self.failures().count()
    }

    pub fn failures(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| !record.is_success())
    }

    pub fn records_of_kind(&self, kind: RequestKind) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(move |record| record.kind == kind)
    }

    /// The number of responses with each body, by its first line.
    pub fn counts_by_body(&self) -> SortedMap<&str, usize> {
        let mut bodies = SortedMap::new();
        for body in self.records.iter().filter_map(|record| record.body.as_deref()) {
            *bodies.entry(body).or_default() += 1;
        }
        bodies
    }

    /// WebSockets whose server requested a reconnect.
    pub fn reconnected_web_socket_count(&self) -> usize {
        self.records_of_kind(RequestKind::WebSocket)
            .filter(|record| record.outcome == Outcome::ReconnectRequested)
            .count()
    }

    /// WebSockets that did not close cleanly.
    pub fn broken_web_socket_count(&self) -> usize {
        self.records_of_kind(RequestKind::WebSocket).filter(|record| !record.is_success()).count()
    }

    /// The number of responses with a status of this class, from 1 to 5.
    pub fn status_class_count(&self, class: u16) -> usize {
        self.records.iter().filter(|record| has_status_class(&record.outcome, class)).count()
    }

    /// Successful plain requests per second, from the start of the first to the last.
    pub fn rate(&self) -> f64 {
        let plain = || self.records.iter().filter(|record| record.kind != RequestKind::WebSocket);
        let first = plain().map(|record| record.started).min();
        let last = plain().map(|record| record.started).max();
        match (first, last) {
            (Some(first), Some(last)) if last > first => plain().count() as f64 / (last - first).as_secs_f64(),
            _ => 0.0,
        }
    }
}

fn has_status_class(outcome: &Outcome, class: u16) -> bool {
    match *outcome {
        Outcome::Responded { status } => status / 100 == class,
        Outcome::Cut { opened, .. } => opened && class == 1,
        Outcome::ReconnectRequested => class == 1,
        Outcome::Refused { .. } | Outcome::TimedOut => false,
    }
}

impl Record {
    pub fn is_success(&self) -> bool {
        matches!(self.outcome, Outcome::Responded { status: 101..400 } | Outcome::ReconnectRequested)
    }

    pub fn is_refused(&self) -> bool {
        matches!(self.outcome, Outcome::Refused { .. })
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut outcomes: SortedMap<(RequestKind, &Outcome), u64> = SortedMap::new();
        for record in &self.records {
            *outcomes.entry((record.kind, &record.outcome)).or_default() += 1;
        }

        write!(
            f,
            "{} sent, {:.0}/s, {} skipped, {} failed, {} echoes; ",
            self.sent_count(),
            self.rate(),
            self.skipped,
            self.failure_count(),
            self.echoes
        )?;
        // A median of seconds means overload.
        let plain = self.records.iter().filter(|record| record.kind != RequestKind::WebSocket);
        let mut latencies: Vec<Duration> = plain.map(|record| record.ended - record.started).collect();
        latencies.sort_unstable();

        if let Some(slowest) = latencies.last() {
            write!(f, "median latency {:.3?}, maximum {slowest:.3?}; ", latencies[latencies.len() / 2])?;
        }

        for ((kind, outcome), count) in &outcomes {
            write!(f, "{count} x {kind:?} {outcome:?}; ")?;
        }

        let started = self.records.iter().map(|record| record.started).min();
        for record in self.failures().take(FAILURES_SHOWN_MAX) {
            let at = started.map(|started| record.started - started).unwrap_or_default();
            write!(f, "\n  {at:.3?} + {:.3?}: {:?} {:?}", record.ended - record.started, record.kind, record.outcome)?;
        }

        Ok(())
    }
}

#[test]
fn a_dropped_load_stops_its_clients() {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let target = Target { address: listener.local_addr().unwrap(), host: "web.test".to_owned(), path: "/".to_owned() };
    let load = Load::start(target, Rates::across_nodes());
    let _connection = listener.accept().unwrap();

    // Each client holds a reference to the tally.
    let tally = Arc::downgrade(&load.tally);
    drop(load);
    wait_until("the clients to stop", WAIT_TIMEOUT, || tally.strong_count() == 0);
}
