//! Test fixtures: real backend servers, a real proxy and a byte-level HTTP client.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::report::traffic::{HandoverCounters, Traffic};
use orca_model::route::{Backend, BackendLocation, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::time::Timestamp;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Longer than any successful operation takes.
pub const DEADLINE: Duration = Duration::from_secs(10);

pub fn test_service_name() -> ServiceName {
    ServiceName::new(Label::new("shop").unwrap(), Label::new("web").unwrap())
}

/// One service, `shop/web`, routed at every host.
pub fn routing_tables(backends: &[(u64, SocketAddr)]) -> Arc<Tables> {
    Arc::new(tables_with_upstream(upstream(backends)))
}

pub fn upstream(backends: &[(u64, SocketAddr)]) -> Upstream {
    Upstream {
        backends: backends.iter().map(local_backend).collect(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: Duration::from_secs(30),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        module: false,
        hold: None,
        leaving: SortedMap::new(),
        endpoint: Default::default(),
    }
}

fn local_backend(&(number, address): &(u64, SocketAddr)) -> Backend {
    Backend {
        replica: ReplicaId(number),
        revision: Revision(number),
        location: BackendLocation::Local(address),
        overlay_address: None,
        weight: 1,
        protocol: Default::default(),
    }
}

pub fn tables_with_upstream(upstream: Upstream) -> Tables {
    Tables {
        routes: SortedMap::from([(RouteKey::try_from("*/".to_owned()).unwrap(), test_service_name())]).into(),
        services: SortedMap::from([(test_service_name(), Arc::new(upstream))]),
        ..Tables::default()
    }
}

pub fn test_limits() -> Limits {
    // Whether a connection is reused must not depend on the speed of the machine.
    Limits { connections_per_source_max: 4096, replica_idle_time_unretried_max: DEADLINE, ..Limits::default() }
}

pub fn start_dataplane(workers: usize, limits: Limits) -> DataPlane {
    let config = Config { http: vec!["127.0.0.1:0".parse().unwrap()], workers, limits, ..Default::default() };
    DataPlane::start(config, Arc::new(NoModules)).unwrap()
}

/// A proxy with one worker in front of these replicas.
pub async fn start_proxy(backends: &[(u64, SocketAddr)]) -> DataPlane {
    let dataplane = start_dataplane(1, test_limits());
    dataplane.apply(routing_tables(backends)).await;
    dataplane
}

/// A proxy with one worker, and the listener of its replica, which the test operates itself.
pub async fn start_proxy_with_listener(limits: Limits) -> (DataPlane, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dataplane = start_dataplane(1, limits);
    dataplane.apply(routing_tables(&[(1, listener.local_addr().unwrap())])).await;
    (dataplane, listener)
}

/// The replica's side of the next connection, after the head of its first request.
pub async fn accept_request(listener: &TcpListener) -> Client {
    let (mut stream, _) = tokio::time::timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
    read_head(&mut stream).await.unwrap();
    Client::from_stream(stream)
}

pub fn traffic(dataplane: &DataPlane) -> Traffic {
    dataplane.traffic(Timestamp(0))
}

pub fn handover_counters(dataplane: &DataPlane) -> HandoverCounters {
    dataplane.handover_counters(Timestamp(0))
}

/// Waits until a condition holds.
pub async fn wait_until<F: FnMut() -> bool>(description: &str, mut condition: F) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, wait).await.is_ok(), "never happened: {description}");
}

/// Starts an HTTP/1.1 server that responds with the results of `handler`.
pub async fn spawn_http_server<F, R>(handler: F) -> SocketAddr
where
    F: Fn(Request<Incoming>) -> R + Clone + Send + 'static,
    R: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    spawn_tcp_server(move |stream| {
        let handler = handler.clone();
        async move {
            let service = service_fn(move |request| {
                let response = handler(request);
                async move { Ok::<_, std::convert::Infallible>(response.await) }
            });
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        }
    })
    .await
}

/// A server that responds to every request with its name.
pub async fn spawn_named_server(name: &'static str) -> SocketAddr {
    spawn_http_server(move |_| async move { Response::new(Full::new(Bytes::from_static(name.as_bytes()))) }).await
}

/// A server that passes each connection to the given handler.
pub async fn spawn_tcp_server<F, R>(connection: F) -> SocketAddr
where
    F: Fn(TcpStream) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(connection(stream));
        }
    });
    address
}

/// A socket that refuses connections until it listens. No other process can get its port.
pub fn bound_socket() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

/// An address with no listener. Its port stays bound, because a server of a concurrent test could otherwise get it.
pub fn unused_address() -> SocketAddr {
    Box::leak(Box::new(bound_socket())).local_addr().unwrap()
}

/// Reads a request head from a raw connection. Returns `None` if the peer closed it.
pub async fn read_head(stream: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return None,
        }
    }
    Some(String::from_utf8(head).unwrap())
}

/// A client's connection.
pub struct Client<S = TcpStream> {
    pub stream: S,
    /// Bytes that were received but not yet returned.
    buffer: Vec<u8>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// The head as received, except for the case of the names.
    pub head: String,
    pub body: Vec<u8>,
}

impl Reply {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().skip(1).find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

impl Client {
    pub async fn connect(dataplane: &DataPlane) -> Client {
        let stream = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Client { stream, buffer: Vec::new() }
    }

    pub async fn connect_to(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect(address).await?;
        Ok(Client { stream, buffer: Vec::new() })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    pub fn from_stream(stream: S) -> Client<S> {
        Client { stream, buffer: Vec::new() }
    }

    pub async fn send(&mut self, text: impl AsRef<[u8]>) {
        self.stream.write_all(text.as_ref()).await.unwrap();
    }

    pub async fn get(&mut self, path: &str) -> Reply {
        self.send(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        self.read_reply().await.unwrap()
    }

    pub async fn read_reply(&mut self) -> io::Result<Reply> {
        self.read_reply_with(false).await
    }

    /// Reads one complete response, which has no body if the request `is_head`. An error describes how it was incomplete.
    pub async fn read_reply_with(&mut self, is_head: bool) -> io::Result<Reply> {
        let read = async {
            let head = self.read_until(b"\r\n\r\n").await?;
            let head = String::from_utf8(head).unwrap();
            let status = head
                .split(' ')
                .nth(1)
                .and_then(|s| s.parse().ok())
                .ok_or_else(|| io::Error::other(format!("no status: {head}")))?;

            let mut reply = Reply { status, head, body: Vec::new() };
            if is_head || status < 200 || status == 204 || status == 304 {
                return Ok(reply);
            }

            if reply.header("transfer-encoding") == Some("chunked") {
                loop {
                    let line = String::from_utf8(self.read_until(b"\r\n").await?).unwrap();
                    let size = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
                    if size == 0 {
                        let trailers = self.read_until(b"\r\n").await?;
                        if trailers != b"\r\n" {
                            reply.head.push_str(std::str::from_utf8(&trailers).unwrap());
                            self.read_until(b"\r\n").await?;
                        }
                        return Ok(reply);
                    }
                    reply.body.extend(self.read_bytes(size).await?);
                    self.read_bytes(2).await?;
                }
            }

            match reply.header("content-length").map(|length| length.parse().unwrap()) {
                Some(length) => reply.body = self.read_bytes(length).await?,
                None => reply.body = self.read_until_closed().await,
            }
            Ok(reply)
        };
        tokio::time::timeout(DEADLINE, read).await.map_err(|_| io::Error::other("no response in time"))?
    }

    /// Reads until the connection is closed.
    pub async fn read_until_closed(&mut self) -> Vec<u8> {
        let mut rest = std::mem::take(&mut self.buffer);
        let read = self.stream.read_to_end(&mut rest);
        // A reset also counts as a close.
        let _ = tokio::time::timeout(DEADLINE, read).await.expect("the connection ends");
        rest
    }

    /// Reads exactly `count` bytes.
    pub async fn read_bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        while self.buffer.len() < count {
            self.fill_buffer().await?;
        }
        let rest = self.buffer.split_off(count);
        Ok(std::mem::replace(&mut self.buffer, rest))
    }

    async fn read_until(&mut self, end: &[u8]) -> io::Result<Vec<u8>> {
        loop {
            if let Some(at) = self.buffer.windows(end.len()).position(|window| window == end) {
                return self.read_bytes(at + end.len()).await;
            }
            self.fill_buffer().await?;
        }
    }

    async fn fill_buffer(&mut self) -> io::Result<()> {
        if self.stream.read_buf(&mut self.buffer).await? == 0 {
            let received = String::from_utf8_lossy(&self.buffer);
            return Err(io::Error::other(format!("the connection ended after {received:?}")));
        }
        Ok(())
    }
}

/// A counter that is shared between tasks.
#[derive(Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::SeqCst);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}
