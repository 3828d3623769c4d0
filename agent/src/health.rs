//! Runs one health probe against one replica and describes the result for the user. The reconciler decides how to
//! handle a failure.

mod startup;

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use orca_dataplane::{Body, HandshakeFailure, ReplicaTls};
use orca_model::report::replica::ProbeFailure;
use orca_model::spec::{HttpRequest, Protocol, Scheme};
use orca_wasm::Module;
use orca_wire::cause::error_chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

const USER_AGENT: &str = concat!("orca-probe/", env!("CARGO_PKG_VERSION"));
const GRPC_PATH: &str = "/grpc.health.v1.Health/Check";
/// An empty, uncompressed message, which requests the health of the whole server.
const GRPC_REQUEST: &[u8] = &[0, 0, 0, 0, 0];
/// `HealthCheckResponse.ServingStatus`: SERVING.
const GRPC_SERVING: u64 = 1;
/// The maximum length of a gRPC check response; the expected one has seven bytes.
const GRPC_RESPONSE_LENGTH_MAX: usize = 4096;

const NO_HTTP2_FOR_H2C: &str = "it does not speak HTTP/2, which `protocol = \"h2c\"` requires";
const NO_HTTP2_FOR_GRPC: &str = "it does not speak HTTP/2, which gRPC needs";

/// A probe with its secrets resolved.
#[expect(missing_debug_implementations, reason = "it has secrets in it")]
pub enum ContainerProbe {
    Network(ProbeRequest),
    Command(Vec<Zeroizing<String>>),
}

#[expect(missing_debug_implementations, reason = "it has secrets in it")]
pub enum ProbeRequest {
    Http(HttpGet),
    Tcp,
    /// A TCP connection, and any response to an HTTP request within `wait`.
    Startup {
        request: HttpRequest,
        wait: Duration,
    },
    Grpc,
}

#[expect(missing_debug_implementations, reason = "it has secrets in it")]
pub struct HttpGet {
    pub path: String,
    /// The `Host` header; defaults to the probed address, or to the name of a module's service.
    pub host: Option<String>,
    pub headers: Vec<(String, Zeroizing<String>)>,
    pub scheme: Scheme,
    /// The protocol used without TLS. TLS always uses HTTP/1.1.
    pub protocol: Protocol,
}

/// Runs a check within `timeout`. `address` is the replica's address.
pub async fn probe(
    probe_request: &ProbeRequest,
    address: Option<SocketAddr>,
    timeout: Duration,
) -> Result<(), ProbeFailure> {
    match probe_request {
        ProbeRequest::Http(get) => with_timeout(timeout, probe_http(require_address(address)?, get)).await,
        ProbeRequest::Tcp => with_timeout(timeout, async { connect(require_address(address)?).await.map(drop) }).await,
        ProbeRequest::Startup { request, wait } => {
            startup::probe(require_address(address)?, request, timeout, *wait).await
        }
        ProbeRequest::Grpc => with_timeout(timeout, probe_grpc(require_address(address)?)).await,
    }
}

/// Runs an HTTP check of a module, which has no address, within `timeout`.
pub async fn probe_module(module: &Module, get: &HttpGet, timeout: Duration) -> Result<(), ProbeFailure> {
    let request = http_request(get, get.host.as_deref())?.map(|_| Body::empty());
    let check = async {
        match Box::pin(module.probe(request)).await {
            Ok(response) => check_status(response.status()),
            // An overloaded module is treated like a container that responds too slowly.
            Err(error) if error.is_rejected_before_start() => Err(ProbeFailure::TimedOut),
            Err(error) => Err(ProbeFailure::Error(error_chain(&error))),
        }
    };
    with_timeout(timeout, check).await
}

fn require_address(address: Option<SocketAddr>) -> Result<SocketAddr, ProbeFailure> {
    address.ok_or_else(|| {
        ProbeFailure::Error("its container has no network address, so it has probably exited".to_owned())
    })
}

async fn with_timeout(
    timeout: Duration,
    check: impl Future<Output = Result<(), ProbeFailure>>,
) -> Result<(), ProbeFailure> {
    tokio::time::timeout(timeout, check).await.unwrap_or(Err(ProbeFailure::TimedOut))
}

async fn connect(address: SocketAddr) -> Result<TcpStream, ProbeFailure> {
    TcpStream::connect(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::ConnectionRefused => ProbeFailure::Refused,
        _ => ProbeFailure::Error(error.to_string()),
    })
}

fn http_request(get: &HttpGet, host: Option<&str>) -> Result<Request<Empty<Bytes>>, ProbeFailure> {
    let HttpGet { path, headers, .. } = get;
    let mut builder = Request::builder().method(Method::GET).uri(path);
    if let Some(host) = host {
        builder = builder.header(header::HOST, host);
    }
    let mut request = builder
        .body(Empty::<Bytes>::new())
        .map_err(|error| ProbeFailure::Error(format!("`{path}` cannot be requested: {error}")))?;

    request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
    for (name, value) in headers {
        let key: HeaderName = name.parse().map_err(|_| invalid_header(name))?;
        let mut value = HeaderValue::from_str(value).map_err(|_| invalid_header(name))?;
        value.set_sensitive(true);
        request.headers_mut().insert(key, value);
    }
    Ok(request)
}

/// Redirects count as success and are not followed, because they may point anywhere.
async fn probe_http(address: SocketAddr, get: &HttpGet) -> Result<(), ProbeFailure> {
    let host = get.host.clone().unwrap_or_else(|| address.to_string());
    let mut request = http_request(get, Some(&host))?;
    request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));

    let stream = connect(address).await?;
    match (get.scheme, get.protocol) {
        (Scheme::Http, Protocol::Http1) => send_http1(stream, request).await,
        (Scheme::Http, Protocol::H2c) => send_h2c(stream, request, &host).await,
        (Scheme::Https, _) | (_, Protocol::Https) => {
            let tls = ReplicaTls::for_host(&host);
            let stream = tls.connect(stream).await.map_err(|error| describe_handshake_error(&tls, &error))?;
            send_http1(stream, request).await
        }
    }
}

/// The error omits the header's value, which may be a secret.
fn invalid_header(name: &str) -> ProbeFailure {
    ProbeFailure::Error(format!("the header `{name}` cannot be sent: its value is not a valid header value"))
}

async fn send_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Empty<Bytes>>,
) -> Result<(), ProbeFailure> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(describe_error)?;
    // Dropping the response closes the connection; the body is ignored.
    let response = async { sender.send_request(request).await.map_err(describe_error) };
    check_status(drive_connection(connection, response).await?.status())
}

/// Sends the request over HTTP/2, where the host is part of the target and there is no `Connection` header.
async fn send_h2c(stream: TcpStream, mut request: Request<Empty<Bytes>>, host: &str) -> Result<(), ProbeFailure> {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let target = Uri::builder().scheme("http").authority(host).path_and_query(path).build();
    *request.uri_mut() =
        target.map_err(|error| ProbeFailure::Error(format!("`{host}` is not a valid host name: {error}")))?;
    request.headers_mut().remove(header::HOST);
    request.headers_mut().remove(header::CONNECTION);

    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(describe_error)?;
    let response =
        async { sender.send_request(request).await.map_err(|error| describe_http2_error(error, NO_HTTP2_FOR_H2C)) };
    check_status(drive_connection(connection, response).await?.status())
}

fn check_status(status: StatusCode) -> Result<(), ProbeFailure> {
    match status.as_u16() {
        200..400 => Ok(()),
        status => Err(ProbeFailure::Status(status)),
    }
}

/// Describes a failure that may come from a server that does not support HTTP/2, whose response is arbitrary.
fn describe_http2_error(error: hyper::Error, unsupported_message: &str) -> ProbeFailure {
    match error.is_incomplete_message() || error.is_canceled() {
        true => describe_error(error),
        false => ProbeFailure::Error(unsupported_message.to_owned()),
    }
}

fn describe_handshake_error(tls: &ReplicaTls, error: &std::io::Error) -> ProbeFailure {
    ProbeFailure::Error(match HandshakeFailure::from_error(error) {
        Some(failure) => format!("TLS handshake failed: {failure} ({tls}; {error})"),
        None => format!("TLS handshake failed: {error} ({tls})"),
    })
}

async fn probe_grpc(address: SocketAddr) -> Result<(), ProbeFailure> {
    let uri = Uri::builder().scheme("http").authority(address.to_string()).path_and_query(GRPC_PATH).build();
    let request = Request::builder()
        .method(Method::POST)
        .uri(uri.expect("a socket address is an authority"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .header(header::USER_AGENT, USER_AGENT)
        .body(Full::new(Bytes::from_static(GRPC_REQUEST)))
        .expect("the parts of the request are valid");

    let stream = TokioIo::new(connect(address).await?);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.map_err(describe_error)?;

    let exchange = async {
        let response =
            sender.send_request(request).await.map_err(|error| describe_http2_error(error, NO_HTTP2_FOR_GRPC))?;
        if response.status() != StatusCode::OK {
            return Err(ProbeFailure::Status(response.status().as_u16()));
        }

        let mut status = grpc_status(response.headers());
        let mut body = response.into_body();
        let mut message = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(describe_error)?;
            match frame.into_data() {
                Ok(data) if message.len() + data.len() <= GRPC_RESPONSE_LENGTH_MAX => message.extend_from_slice(&data),
                Ok(_) => return Err(ProbeFailure::Error("the response is too long".to_owned())),
                Err(frame) => status = frame.trailers_ref().map_or(status, grpc_status),
            }
        }

        match status {
            Some(0) => check_grpc_response(&message),
            Some(12) => Err(ProbeFailure::Error("gRPC status 12: it has no grpc.health.v1.Health service".to_owned())),
            Some(code) => Err(ProbeFailure::Error(format!("gRPC status {code}"))),
            None => Err(ProbeFailure::Error("the response has no gRPC status".to_owned())),
        }
    };

    drive_connection(connection, exchange).await
}

/// Drives a connection while waiting for a response on it.
async fn drive_connection<T>(
    connection: impl Future,
    response: impl Future<Output = Result<T, ProbeFailure>>,
) -> Result<T, ProbeFailure> {
    let mut response = pin!(response);
    tokio::select! {
        biased;
        result = &mut response => result,
        // The connection's result is redundant: the response is either ready or an error.
        _closed = connection => response.await,
    }
}

fn grpc_status(headers: &http::HeaderMap) -> Option<u32> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

/// Parses one message: a compression flag byte, the length, and a `HealthCheckResponse`, whose field 1 is the status.
fn check_grpc_response(bytes: &[u8]) -> Result<(), ProbeFailure> {
    let message = match bytes.split_at_checked(5) {
        Some(([0, length @ ..], message)) if *length == (message.len() as u32).to_be_bytes() => message,
        _ => return Err(ProbeFailure::Error("the response is not a gRPC message".to_owned())),
    };

    match grpc_serving_status(message) {
        Some(GRPC_SERVING) => Ok(()),
        Some(0) => Err(ProbeFailure::Error("its health is UNKNOWN".to_owned())),
        Some(2) => Err(ProbeFailure::Error("its health is NOT_SERVING".to_owned())),
        Some(3) => Err(ProbeFailure::Error("its health is SERVICE_UNKNOWN".to_owned())),
        Some(other) => Err(ProbeFailure::Error(format!("its health is {other}"))),
        None => Err(ProbeFailure::Error("the response is not a HealthCheckResponse".to_owned())),
    }
}

/// Reads numeric field 1 of a protobuf message. As in protobuf, the default is 0 and the last occurrence wins.
fn grpc_serving_status(mut message: &[u8]) -> Option<u64> {
    // These are protobuf's wire types, which are the lowest three bits of a field's key.
    const VARINT: u64 = 0;
    const FIXED_64: u64 = 1;
    const BYTES: u64 = 2;
    const FIXED_32: u64 = 5;

    let mut status = 0;
    while !message.is_empty() {
        let key = read_varint(&mut message)?;
        match key & 7 {
            VARINT => {
                let value = read_varint(&mut message)?;
                if key >> 3 == 1 {
                    status = value;
                }
            }
            BYTES => {
                let length = usize::try_from(read_varint(&mut message)?).ok()?;
                message = message.get(length..)?;
            }
            FIXED_64 => message = message.get(8..)?,
            FIXED_32 => message = message.get(4..)?,
            _ => return None,
        }
    }
    Some(status)
}

/// Consumes a varint: seven bits per byte, least significant first, with the top bit marking continuation.
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Describes a connection error concisely.
fn describe_error(error: hyper::Error) -> ProbeFailure {
    if error.is_incomplete_message() || error.is_canceled() {
        return ProbeFailure::Error("it closed the connection without a response".to_owned());
    }
    let mut text = error.to_string();
    if let Some(source) = std::error::Error::source(&error) {
        text = format!("{text}: {source}");
    }
    ProbeFailure::Error(text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use std::convert::Infallible;
    use std::net::Ipv4Addr;

    use http::{HeaderMap, HeaderValue, Response};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use hyper::service::service_fn;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    async fn check(request: ProbeRequest, address: SocketAddr, timeout: Duration) -> Result<(), ProbeFailure> {
        probe(&request, Some(address), timeout).await
    }

    fn get(path: &str) -> ProbeRequest {
        ProbeRequest::Http(HttpGet {
            path: path.to_owned(),
            host: None,
            headers: vec![],
            scheme: Scheme::Http,
            protocol: Protocol::Http1,
        })
    }

    /// Responds to one connection with these bytes and closes it.
    async fn respond_once(bytes: &'static [u8]) -> SocketAddr {
        let (listener, address) = listen().await;
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.readable().await.unwrap();
            let mut head = [0; 1024];
            assert!(stream.try_read(&mut head).unwrap() > 0);
            stream.write_all(bytes).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn http_passes_from_200_to_399() {
        for (response, expected) in [
            (&b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"[..], Ok(())),
            (b"HTTP/1.1 302 Found\r\nlocation: /login\r\ncontent-length: 0\r\n\r\n", Ok(())),
            (b"HTTP/1.1 404 Not Found\r\n\r\n", Err(ProbeFailure::Status(404))),
            (b"HTTP/1.1 503 No\r\ncontent-length: 0\r\n\r\n", Err(ProbeFailure::Status(503))),
            (b"", Err(ProbeFailure::Error("it closed the connection without a response".to_owned()))),
        ] {
            let address = respond_once(response).await;
            assert_eq!(check(get("/healthz"), address, SECOND).await, expected);
        }
        let address = respond_once(b"SSH-2.0-OpenSSH\r\n").await;
        assert!(matches!(check(get("/healthz"), address, SECOND).await, Err(ProbeFailure::Error(_))));
    }

    /// The request head that the server receives.
    async fn received_head(host: Option<&str>, headers: &[(&str, &str)]) -> (String, SocketAddr) {
        let (listener, address) = listen().await;
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                assert!(stream.read_buf(&mut head).await.unwrap() > 0);
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            String::from_utf8(head).unwrap()
        });

        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned().into())).collect();
        let get = HttpGet {
            path: "/up?x".to_owned(),
            host: host.map(str::to_owned),
            headers,
            scheme: Scheme::Http,
            protocol: Protocol::Http1,
        };
        assert_eq!(check(ProbeRequest::Http(get), address, SECOND * 20).await, Ok(()));
        (server.await.unwrap(), address)
    }

    #[tokio::test]
    async fn the_configured_host_and_headers_are_sent() {
        let (head, address) = received_head(None, &[]).await;
        assert!(head.starts_with("GET /up?x HTTP/1.1\r\n") && head.contains(&format!("host: {address}\r\n")), "{head}");
        let agent = format!("user-agent: {USER_AGENT}\r\n");
        assert!(head.contains(&agent), "{head}");

        let (head, _) = received_head(Some("shop.test"), &[("X-Probe", "1"), ("User-Agent", "mine")]).await;
        assert_eq!(head.matches("host: ").count(), 1, "{head}");
        for line in ["host: shop.test\r\n", "x-probe: 1\r\n", "user-agent: mine\r\n"] {
            assert!(head.contains(line), "{head}");
        }
        assert!(!head.contains(&agent), "{head}");
    }

    #[tokio::test]
    async fn an_invalid_header_value_is_omitted_from_the_error() {
        let (_listener, address) = listen().await;
        let headers = vec![("X-Key".to_owned(), "CANARY\n".to_owned().into())];
        let get =
            HttpGet { path: "/".to_owned(), host: None, headers, scheme: Scheme::Http, protocol: Protocol::Http1 };
        let Err(ProbeFailure::Error(reason)) = check(ProbeRequest::Http(get), address, SECOND).await else {
            panic!("the invalid header was sent")
        };
        assert!(reason.contains("X-Key") && !reason.contains("CANARY"), "{reason}");
    }

    #[tokio::test]
    async fn https_accepts_any_certificate_and_reports_a_server_without_tls() {
        let certified_key = rcgen::generate_simple_self_signed(["elsewhere.test".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(certified_key.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config =
            config.with_no_client_auth().with_single_cert(vec![certified_key.cert.der().clone()], key).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));

        let (listener, address) = listen().await;
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = acceptor.accept(stream).await.unwrap();
            let name = stream.get_ref().1.server_name().map(str::to_owned);
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                assert!(stream.read_buf(&mut head).await.unwrap() > 0);
            }
            stream.write_all(b"HTTP/1.1 204 No\r\n\r\n").await.unwrap();
            name
        });

        let get = || {
            let host = Some("shop.test:8443".to_owned());
            ProbeRequest::Http(HttpGet {
                path: "/".to_owned(),
                host,
                headers: vec![],
                scheme: Scheme::Https,
                protocol: Protocol::Http1,
            })
        };
        assert_eq!(check(get(), address, SECOND * 20).await, Ok(()));
        assert_eq!(server.await.unwrap().as_deref(), Some("shop.test"), "the probe sends the host as SNI");

        let plain = respond_once(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        let result = check(get(), plain, SECOND * 20).await;
        assert!(
            matches!(&result, Err(ProbeFailure::Error(reason)) if reason.starts_with("TLS handshake failed: it does not speak TLS")),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn a_refused_connection_is_distinguished_from_a_timeout() {
        let (listener, unresponsive_address) = listen().await;
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed_address = closed.local_addr().unwrap();
        let short_timeout = Duration::from_millis(50);
        for new_request in [|| get("/"), || ProbeRequest::Grpc] {
            assert_eq!(check(new_request(), unresponsive_address, short_timeout).await, Err(ProbeFailure::TimedOut));
            assert_eq!(check(new_request(), closed_address, SECOND).await, Err(ProbeFailure::Refused));
        }
        assert_eq!(check(ProbeRequest::Tcp, unresponsive_address, SECOND).await, Ok(()));
        assert_eq!(check(ProbeRequest::Tcp, closed_address, SECOND).await, Err(ProbeFailure::Refused));
        drop(listener);
    }

    #[tokio::test]
    async fn a_missing_address_is_not_blamed_on_the_port_setting() {
        let result = probe(&ProbeRequest::Tcp, None, SECOND).await;
        assert!(matches!(&result, Err(ProbeFailure::Error(text)) if text.contains("probably exited")), "{result:?}");
    }

    #[tokio::test]
    async fn an_h2c_replica_is_probed_over_http2() {
        let (listener, address) = listen().await;
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = service_fn(async |request: Request<hyper::body::Incoming>| {
                assert_eq!(request.uri(), "http://shop.test/up?x");
                assert_eq!(request.headers()["x-probe"], "1");
                Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        });

        let get = || {
            let headers = vec![("X-Probe".to_owned(), "1".to_owned().into())];
            let path = "/up?x".to_owned();
            let host = Some("shop.test".to_owned());
            ProbeRequest::Http(HttpGet { path, host, headers, scheme: Scheme::Http, protocol: Protocol::H2c })
        };
        assert_eq!(check(get(), address, SECOND * 20).await, Ok(()));

        let other = respond_once(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
        let result = check(get(), other, SECOND * 20).await;
        assert!(matches!(&result, Err(ProbeFailure::Error(reason)) if reason.contains("h2c")), "{result:?}");
    }

    /// A gRPC server that always responds with this message and status.
    async fn grpc_server(message: &'static [u8], status: &'static str) -> SocketAddr {
        let (listener, address) = listen().await;
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = service_fn(move |request: Request<hyper::body::Incoming>| async move {
                assert_eq!(request.uri().path(), GRPC_PATH);
                assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), GRPC_REQUEST);
                let mut data = vec![0];
                data.extend((message.len() as u32).to_be_bytes());
                data.extend(message);
                let trailers =
                    HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(status))]);
                let frames = [Frame::data(Bytes::from(data)), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
                let body = StreamBody::new(futures_util::stream::iter(frames));
                Ok::<_, Infallible>(Response::builder().header("content-type", "application/grpc").body(body).unwrap())
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            // The probe disconnects once it has the response.
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        });
        address
    }

    #[tokio::test]
    async fn grpc_passes_when_serving() {
        for (message, status, expected) in [
            (&[8, 1][..], "0", Ok(())),
            (&[8, 2], "0", Err("its health is NOT_SERVING")),
            (&[], "0", Err("its health is UNKNOWN")),
            (&[255], "0", Err("the response is not a HealthCheckResponse")),
            (&[], "12", Err("gRPC status 12: it has no grpc.health.v1.Health service")),
        ] {
            let address = grpc_server(message, status).await;
            let expected = expected.map_err(|text: &str| ProbeFailure::Error(text.to_owned()));
            assert_eq!(check(ProbeRequest::Grpc, address, SECOND).await, expected);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_grpc_responses_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = check_grpc_response(&bytes);
            let _ = grpc_serving_status(&bytes);
        }

        #[test]
        fn the_status_is_found_among_other_fields(status: u64, text in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut message = vec![0x12, text.len() as u8];
            message.extend(text);
            message.push(8);
            let mut rest = status;
            while rest >= 0x80 {
                message.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            message.push(rest as u8);
            prop_assert_eq!(grpc_serving_status(&message), Some(status));
        }
    }
}
