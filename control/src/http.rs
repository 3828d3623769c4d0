//! The HTTP API: the CLI's operations under `/api/v1`, except `exec`, which needs a bidirectional stream. The router
//! and the OpenAPI document are generated from one route table, so they cannot diverge. Plain HTTP is accepted only
//! from this machine. Other clients use TLS, either directly or through the proxy, which forwards requests for the
//! cluster's domain.
//!
//! The number of connections is limited. Each holds a *slot*, which counts it as unauthenticated until it sends a
//! valid token. When all slots are taken, an existing connection may be *evicted*: it is closed to admit a new one.
//! Request headers and bodies have timeouts, and a body is read only after the token has been validated.

mod body;
mod delivery;
mod forward;
mod handler;
mod input;
pub mod metrics;
mod output;
mod problem;
mod route;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use orca_task::SpawnBoxed as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{Instrument as _, debug, error, info_span, warn};

pub use self::forward::ForwardedRequestServer;
use self::problem::Problem;
use crate::core::Core;
use crate::listener::limits::{ConnectionLimits, Slot, Slots};
use crate::listener::{ApiListener, HttpPorts};

/// The size limit for a request head, which contains only a method, a path and a token.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// An unauthenticated connection gets one request, after which it is closed or authenticated. The limits for
/// authenticated connections allow for a script with many concurrent requests. `bodies` limits the large request bodies
/// that are in memory at once: 24 bodies of at most 4 MiB take 96 MiB.
const LIMITS: ConnectionLimits =
    ConnectionLimits { unauthenticated: 128, authenticated: 384, per_token: 64, bodies: 24, bodies_per_token: 8 };

/// Timeouts for reading a request.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The timeout for the request head. Without it, idle connections would stay open forever.
    pub head: Duration,
    /// The timeout before the first chunk of a body, and between chunks.
    pub chunk: Duration,
    /// The timeout for a whole body, in addition to its transfer time at [`Timeouts::bytes_per_second`].
    pub body: Duration,
    pub bytes_per_second: u64,
}

impl Timeouts {
    const DEFAULT: Timeouts = Timeouts {
        head: Duration::from_secs(10),
        chunk: Duration::from_secs(10),
        body: Duration::from_secs(30),
        bytes_per_second: 32 << 10,
    };
}

/// How long a closing connection may take to send its pending output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after `accept` fails, for example when file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The connection that a request came on. Handlers find it in the extensions of the request.
#[derive(Debug, Clone)]
struct ConnectionInfo {
    source: SocketAddr,
    slot: Arc<Slot>,
    timeouts: Timeouts,
    /// The request arrived on loopback without TLS: from this machine, or through its proxy.
    is_local: bool,
}

/// The router for clients. A request passes the layers from the last added to the first: it gets a span, is refused if
/// it is a local request that a web page has sent, and is forwarded if another server is the leader.
pub fn router(core: Arc<Core>) -> Router {
    let forwarding = from_fn_with_state(core.clone(), forward::forward_to_leader);
    let router = routes().layer(forwarding).layer(from_fn(problem::check_local_request));
    router.layer(from_fn(trace_request)).with_state(core)
}

/// Serves a request in a span. The span has the route's pattern, because the URL can contain a webhook's secret.
async fn trace_request(request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    let span = info_span!("request", method = %request.method(), route);
    next.run(request).instrument(span).await
}

fn routes() -> Router<Arc<Core>> {
    let router =
        route::routes().into_iter().fold(Router::new(), |router, route| router.route(route.path, route.handler));
    router.fallback(problem::route_not_found).method_not_allowed_fallback(problem::method_not_allowed)
}

/// The router used while the control plane is down. It responds to every request with the reason.
pub fn router_without_control(listener: ApiListener) -> Router {
    let router = Router::new().fallback(problem::control_unavailable);
    router.layer(from_fn(problem::check_local_request)).with_state(listener)
}

impl ApiListener {
    /// Serves HTTP while the control plane is down, until dropped. QUIC clients get the reason in the handshake.
    pub async fn serve_without_control(&self) -> Infallible {
        // The shutdown is never signalled, so `serve` does not return.
        let (_shutdown_sender, shutdown) = watch::channel(None);
        serve(router_without_control(self.clone()), self.http(), shutdown).await;
        std::future::pending().await
    }
}

/// Serves until `shutdown` has a value, whose text is not used here, and then finishes the requests that are in flight.
pub(crate) async fn serve(router: Router, ports: &HttpPorts, shutdown: watch::Receiver<Option<String>>) {
    serve_with_limits(LIMITS, Timeouts::DEFAULT, router, ports, shutdown).await;
}

async fn serve_with_limits(
    limits: ConnectionLimits,
    timeouts: Timeouts,
    router: Router,
    ports: &HttpPorts,
    mut shutdown: watch::Receiver<Option<String>>,
) {
    let service = TowerToHyperService::new(router);
    // The loop below waits on `shutdown`. Each connection gets a clone of this second receiver.
    let connection_shutdown = shutdown.clone();
    let slots = Slots::new(limits);
    let mut connections = JoinSet::new();

    loop {
        let accepted = tokio::select! {
            accepted = ports.accept() => accepted,
            // Collect the tasks of closed connections, so that the set does not grow.
            Some(joined) = connections.join_next() => {
                if let Err(error) = joined && error.is_panic() {
                    error!(failed = %error, "serving an HTTP connection panicked");
                }
                continue;
            }
            _ = shutdown.wait_for(Option::is_some) => break,
        };
        let (socket, source) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "an HTTP connection could not be accepted");
                // The process may be out of file descriptors. Closing a connection frees one.
                slots.evict_one_unauthenticated();
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        // Only a process on this machine can connect to a loopback address.
        let is_local = socket.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
        let origin = ConnectionInfo { source, slot: Arc::new(slots.allocate(source)), timeouts, is_local };
        let tls = ports.tls();
        let service = service.clone();
        let mut shutdown = connection_shutdown.clone();
        connections.spawn_boxed(async move {
            let shutdown_signal = async move { drop(shutdown.wait_for(Option::is_some).await) };
            let mut shutdown_signal = std::pin::pin!(shutdown_signal);

            // The connection may be evicted, or the server shut down, even before the first request.
            let negotiated = tokio::select! {
                negotiated = timeout(timeouts.head, negotiate_tls(socket, tls, is_local)) => negotiated,
                () = origin.slot.wait_for_eviction() => return,
                () = &mut shutdown_signal => return,
            };

            let Ok(stream) = negotiated else {
                debug!(%source, "an HTTP connection sent no data");
                return;
            };
            match stream {
                Ok(AcceptedStream::Plain(socket)) => serve_connection(service, socket, origin, shutdown_signal).await,
                Ok(AcceptedStream::Tls(stream)) => {
                    // A connection with TLS never counts as local, even on loopback.
                    let origin = ConnectionInfo { is_local: false, ..origin };
                    serve_connection(service, *stream, origin, shutdown_signal).await;
                }
                Err(error) => debug!(%source, %error, "cannot establish an HTTP connection"),
            }
        });
    }

    // Each connection has received the shutdown signal too, and ends after its current request.
    while connections.join_next().await.is_some() {}
}

/// An accepted connection.
enum AcceptedStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Detects TLS from the client's first byte. A remote client without TLS receives an error that requires it.
async fn negotiate_tls(mut socket: TcpStream, tls: Option<TlsAcceptor>, is_local: bool) -> io::Result<AcceptedStream> {
    /// The TLS handshake record type (RFC 8446, section 5.1).
    const HANDSHAKE: u8 = 22;

    let mut first_byte = [0];
    if socket.peek(&mut first_byte).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    if first_byte != [HANDSHAKE] {
        if is_local {
            return Ok(AcceptedStream::Plain(socket));
        }
        socket.write_all(&serialize_response(Problem::tls_required()).await).await?;
        socket.shutdown().await?;
        // Read and drop the request. Closing a socket with unread data resets it, which could discard the response.
        tokio::io::copy(&mut socket.take(HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await?;
        return Err(io::Error::other("the connection is not encrypted"));
    }

    let tls = tls.ok_or_else(|| io::Error::other("no certificate is available until the control plane has started"))?;
    Ok(AcceptedStream::Tls(Box::new(tls.accept(socket).await?)))
}

/// Serves one connection until it closes or is evicted.
async fn serve_connection(
    service: TowerToHyperService<Router>,
    socket: impl AsyncRead + AsyncWrite + Unpin,
    origin: ConnectionInfo,
    shutdown_signal: impl Future<Output = ()>,
) {
    let slot = origin.slot.clone();
    let source = origin.source;
    let timeouts = origin.timeouts;
    let service_with_origin = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(origin.clone());
        let response = service.call(request);
        // The conversion changes nothing. It only states the error type for the compiler.
        Box::pin(async move { response.await.map_err(|never: Infallible| never) })
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.head)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service_with_origin);

    let mut shutdown_signal = std::pin::pin!(shutdown_signal);
    let mut evicted = std::pin::pin!(slot.wait_for_eviction());
    let mut is_shutting_down = false;
    let mut is_evicted = false;
    // This deadline is set when the connection is evicted.
    let close_deadline = tokio::time::sleep(Duration::MAX);
    let mut close_deadline = std::pin::pin!(close_deadline);

    // Drive the connection until it ends. A shutdown or an eviction tells hyper to stop after the current request.
    // hyper must leave the socket open, because a response to a timeout may still be written to it below.
    let result = loop {
        tokio::select! {
            result = std::future::poll_fn(|cx| connection.poll_without_shutdown(cx)) => break result,
            () = &mut shutdown_signal, if !is_shutting_down => {
                is_shutting_down = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
            () = &mut evicted, if !is_evicted => {
                debug!(%source, "evicting an HTTP connection");
                is_evicted = true;
                // An unauthenticated connection is closed at once. Any other gets time to finish its response.
                if !slot.is_authenticated() {
                    return;
                }
                close_deadline.as_mut().reset(tokio::time::Instant::now() + CLOSE_TIMEOUT);
                Pin::new(&mut connection).graceful_shutdown();
            }
            () = &mut close_deadline, if is_evicted => return,
        }
    };

    let parts = connection.into_parts();
    let mut socket = parts.io.into_inner();
    if let Err(error) = &result {
        debug!(%source, %error, "an HTTP connection closed early");
        // A client that has sent part of a request head is told about the timeout. One that was only idle is not.
        let has_partial_head = !parts.read_buf.is_empty();
        if error.is_timeout() && has_partial_head {
            let problem = Problem::timed_out("the request header was not completed", timeouts.head);
            let write = async { socket.write_all(&serialize_response(problem).await).await };
            if let Ok(written) = timeout(CLOSE_TIMEOUT, write).await
                && let Err(error) = written
            {
                debug!(%source, %error, "cannot notify the client");
            }
        }
    }

    if let Ok(closed) = timeout(CLOSE_TIMEOUT, socket.shutdown()).await
        && let Err(error) = closed
    {
        debug!(%source, %error, "an HTTP connection failed before it was closed");
    }
}

/// Serializes a response that bypasses hyper, which sends none when a request head times out.
async fn serialize_response(problem: Problem) -> Vec<u8> {
    let (head, body) = problem.into_response().into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();

    let mut bytes = format!("HTTP/1.1 {}\r\n", head.status).into_bytes();
    for (name, value) in &head.headers {
        bytes.extend_from_slice(name.as_str().as_bytes());
        bytes.extend_from_slice(b": ");
        bytes.extend_from_slice(value.as_bytes());
        bytes.extend_from_slice(b"\r\n");
    }
    bytes.extend_from_slice(format!("content-length: {}\r\n\r\n", body.len()).as_bytes());
    bytes.extend_from_slice(&body);
    bytes
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use tokio::net::TcpListener;

    use super::*;

    /// A timeout that is long enough for a shared two-core machine.
    const LONG_TIMEOUT: Duration = Duration::from_secs(20);
    const LONG_TIMEOUTS: Timeouts =
        Timeouts { head: LONG_TIMEOUT, chunk: LONG_TIMEOUT, body: LONG_TIMEOUT, bytes_per_second: 1 << 20 };
    const SHORT_TIMEOUT: Duration = Duration::from_millis(20);

    /// Starts a server whose only route, `/length`, responds with the length of the body. Sends only these bytes to it,
    /// and returns everything that it sends until it closes the connection.
    async fn send_raw(timeouts: Timeouts, request: &[u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ports = listener.into();
        let length = |body::BufferedBody(body): body::BufferedBody| async move { body.len().to_string() };
        let router = Router::new().route("/length", post(length));
        let (_shutdown_sender, shutdown) = watch::channel(None);

        let client = async {
            let mut socket = TcpStream::connect(address).await.unwrap();
            socket.write_all(request).await.unwrap();
            let mut response = String::new();
            socket.read_to_string(&mut response).await.unwrap();
            response
        };
        tokio::select! {
            response = timeout(LONG_TIMEOUT, client) => response.expect("the server responds in time"),
            () = serve_with_limits(LIMITS, timeouts, router, &ports, shutdown) => {
                unreachable!("no shutdown was requested")
            }
        }
    }

    #[tokio::test]
    async fn an_incomplete_head_or_body_gets_408_and_is_disconnected() {
        // The head is never completed.
        let short_head = Timeouts { head: SHORT_TIMEOUT, ..LONG_TIMEOUTS };
        let response = send_raw(short_head, b"POST /length HTTP/1.1\r\nhost: local").await;
        assert!(
            response.starts_with("HTTP/1.1 408 Request Timeout\r\n") && response.contains("connection: close"),
            "{response}"
        );
        assert!(
            response.contains("\"reason\":\"timed_out\"") && response.contains("the request header was not"),
            "{response}"
        );
        assert_eq!(send_raw(short_head, b"").await, "", "an idle connection gets no response");

        // Only 2 of the 9 declared bytes are sent. The message names the limit that was exceeded first: `SHORT_TIMEOUT`
        // for a chunk, or the `bytes_per_second` of `LONG_TIMEOUTS` for the whole body.
        let incomplete = b"POST /length HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\nab";
        for (timeouts, message) in [
            (Timeouts { chunk: SHORT_TIMEOUT, ..LONG_TIMEOUTS }, "no more of the request body arrived within 0.02 s"),
            (Timeouts { body: SHORT_TIMEOUT, ..LONG_TIMEOUTS }, "the body arrived more slowly than 1024 KiB/s"),
        ] {
            let response = send_raw(timeouts, incomplete).await;
            assert!(response.starts_with("HTTP/1.1 408 ") && response.contains(message), "{response}");
        }

        // A complete request succeeds, and the response is the length of its body.
        let complete = b"POST /length HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 2\r\n\r\nab";
        assert!(send_raw(LONG_TIMEOUTS, complete).await.ends_with("\r\n\r\n2"));
    }

    #[tokio::test]
    async fn the_body_size_limit_applies_with_and_without_content_length() {
        // Both bodies are one byte larger than 4 MiB. The size of a chunk is hexadecimal.
        let declared = b"POST /length HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4194305\r\n\r\n";
        let response = send_raw(LONG_TIMEOUTS, declared).await;
        assert!(response.starts_with("HTTP/1.1 413 ") && response.contains("larger than 4 MiB"), "{response}");

        let mut request = b"POST /length HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
        request.extend_from_slice(b"400001\r\n");
        request.resize(request.len() + (4 << 20) + 1, b'x');
        let response = send_raw(LONG_TIMEOUTS, &request).await;
        assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    }
}
