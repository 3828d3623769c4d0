//! Tests HTTP/2 clients with HTTP/1.1 replicas.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::ext::Protocol;
use h2::{Ping, Reason, RecvStream, SendStream};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use orca_dataplane::{AccessLog, Config, DataPlane, Limits};
use orca_model::id::ReplicaId;
use orca_model::spec::edge::Sticky;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::fixtures::*;
use super::tls::{TestCa, TlsTables, client_config_trusting, config, connect, start_with};

/// An HTTP/2 client connection.
struct H2Client {
    sender: SendRequest<Bytes>,
    /// Yields the connection's final result.
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl H2Client {
    async fn from_stream<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(stream: S) -> H2Client {
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        H2Client { sender: client.ready().await.unwrap(), connection: tokio::spawn(connection) }
    }

    /// Connects with prior knowledge of HTTP/2, without TLS.
    async fn connect(dataplane: &DataPlane) -> H2Client {
        H2Client::from_stream(TcpStream::connect(dataplane.addresses()[0]).await.unwrap()).await
    }

    fn send_request(&mut self, request: Request<()>) -> ResponseFuture {
        self.sender.send_request(request, true).unwrap().0
    }

    async fn get(&mut self, path: &str) -> (StatusCode, HeaderMap, String) {
        read_response(self.send_request(request(path)).await.unwrap()).await
    }
}

fn request(path: &str) -> Request<()> {
    Request::get(format!("http://a.test{path}")).body(()).unwrap()
}

async fn read_response(response: Response<RecvStream>) -> (StatusCode, HeaderMap, String) {
    let (head, mut body) = response.into_parts();
    let mut text = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        text.extend_from_slice(&data);
    }
    (head.status, head.headers, String::from_utf8(text).unwrap())
}

/// A server that responds with the request's head.
async fn spawn_mirror_server() -> std::net::SocketAddr {
    spawn_http_server(|request| async move {
        let fields = request.headers().iter().map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
        let text = format!("{} {}\n{}", request.method(), request.uri(), fields.collect::<String>());
        Response::new(Full::new(Bytes::from(text)))
    })
    .await
}

#[tokio::test]
async fn an_http2_request_reaches_a_replica_as_http1() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    TlsTables::new(tables_with_upstream(upstream(&[(1, spawn_mirror_server().await)])), &ca).apply(&dataplane).await;
    let secure = connect(&dataplane, &client_config_trusting(&ca, &["h2", "http/1.1"]), "a.test").await.unwrap();
    assert_eq!(secure.stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    for (mut client, proto) in
        [(H2Client::from_stream(secure.stream).await, "https"), (H2Client::connect(&dataplane).await, "http")]
    {
        let outgoing = Request::post(format!("{proto}://a.test/x?y")).header("cookie", "a=1").header("cookie", "b=2");
        let (status, headers, text) =
            read_response(client.send_request(outgoing.body(()).unwrap()).await.unwrap()).await;
        assert_eq!(status, 200);
        assert!(headers.get("connection").is_none());
        assert!(text.starts_with("POST /x?y\n"), "{text}");
        for field in ["host: a.test", "cookie: a=1; b=2", "content-length: 0", "x-forwarded-host: a.test"] {
            assert!(text.contains(&format!("\n{field}\n")), "{field} in {text}");
        }
        assert!(text.contains(&format!("x-forwarded-proto: {proto}\n")), "{text}");

        // Many concurrent requests on the same connection.
        let responses: Vec<ResponseFuture> =
            (0..100).map(|number| client.send_request(request(&format!("/{number}")))).collect();
        for (number, response) in responses.into_iter().enumerate() {
            assert!(read_response(response.await.unwrap()).await.2.starts_with(&format!("GET /{number}\n")));
        }
    }
    wait_until("all are counted", || traffic(&dataplane).services[&test_service_name()].total().requests == 202).await;
    assert!(traffic(&dataplane).in_flight.is_empty());
}

#[tokio::test]
async fn ambiguous_and_unsupported_requests_are_refused() {
    let dataplane = start_proxy(&[(1, spawn_mirror_server().await)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let other = Request::get("http://a.test/").header("host", "b.test").body(()).unwrap();
    assert_eq!(client.send_request(other).await.unwrap().status(), 400);
    let same = Request::get("http://a.test/").header("host", "A.test").body(()).unwrap();
    assert_eq!(client.send_request(same).await.unwrap().status(), 200);

    let mut many = request("/");
    (0..101).for_each(|number| {
        drop(
            many.headers_mut().insert(format!("x-{number}").parse::<http::HeaderName>().unwrap(), "1".parse().unwrap()),
        )
    });
    assert_eq!(client.send_request(many).await.unwrap().status(), 431);

    let tunnel = Request::builder().method(Method::CONNECT).uri("a.test:80").body(()).unwrap();
    assert_eq!(client.send_request(tunnel).await.unwrap().status(), 405);
    assert_eq!(client.get("/").await.0, 200, "the others are served");
}

async fn send(body: &mut SendStream<Bytes>, data: &'static str) {
    body.send_data(Bytes::from_static(data.as_bytes()), false).unwrap();
}

#[tokio::test]
async fn both_bodies_are_streamed_concurrently_and_end_with_trailers() {
    // Responds immediately and echoes each chunk as it arrives.
    let address = spawn_tcp_server(|mut stream| async move {
        let head = read_head(&mut stream).await.unwrap().to_lowercase();
        assert!(head.contains("transfer-encoding: chunked") && head.contains("\r\nte: trailers"), "{head}");
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
        let mut client = Client::from_stream(stream);

        for piece in ["one", "two"] {
            assert_eq!(client.read_bytes(8).await.unwrap(), format!("3\r\n{piece}\r\n").as_bytes());
            client.send(format!("3\r\n{piece}\r\n")).await;
        }
        assert_eq!(client.read_bytes(13).await.unwrap(), b"0\r\nsum: 7\r\n\r\n");
        client.send("0\r\ngrpc-status: 0\r\n\r\n").await;
        client.read_until_closed().await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let outgoing = Request::post("http://a.test/").header("te", "trailers").body(()).unwrap();
    let (response, mut body) = client.sender.send_request(outgoing, false).unwrap();
    let mut response_body = response.await.unwrap().into_body();

    for piece in ["one", "two"] {
        send(&mut body, piece).await;
        assert_eq!(response_body.data().await.unwrap().unwrap(), piece.as_bytes());
    }

    body.send_trailers(HeaderMap::from_iter([("sum".parse().unwrap(), "7".parse().unwrap())])).unwrap();
    assert!(response_body.data().await.is_none());
    assert_eq!(response_body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().requests == 1).await;
}

#[tokio::test]
async fn a_truncated_response_is_reset_after_its_data() {
    let address = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf").await.unwrap();
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let mut body = client.send_request(request("/")).await.unwrap().into_body();
    assert_eq!(body.data().await.unwrap().unwrap(), "half");
    assert!(body.data().await.unwrap().unwrap_err().is_reset());
    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().interrupted == 1).await;
}

#[tokio::test]
async fn a_timeout_or_a_cancellation_affects_only_its_stream() {
    let left = Counter::default();
    let closed = Counter::default();
    let seen = closed.clone();
    let address = spawn_tcp_server(move |mut stream| {
        let left = left.clone();
        let seen = seen.clone();
        async move {
            while let Some(head) = read_head(&mut stream).await {
                if head.starts_with("GET /quick") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                }
            }
            left.add(1);
            seen.add(1);
        }
    })
    .await;

    let dataplane = start_dataplane(1, test_limits());
    let mut slow = upstream(&[(1, address)]);
    slow.response_timeout = Duration::from_millis(300);
    dataplane.apply(Arc::new(tables_with_upstream(slow))).await;
    let mut client = H2Client::connect(&dataplane).await;

    let late = client.send_request(request("/late"));
    let cancelled = client.sender.send_request(request("/left"), true).unwrap();
    assert_eq!(client.get("/quick").await.0, 200);
    let (response, mut stream) = cancelled;
    stream.send_reset(Reason::CANCEL);
    drop(response);
    assert_eq!(late.await.unwrap().status(), 504);
    wait_until("the replica sees both end", || closed.get() == 2).await;
    assert_eq!(client.get("/quick").await.0, 200);
}

#[tokio::test]
async fn a_download_completes_after_a_pause_that_exceeds_the_idle_timeouts() {
    const BYTES: usize = 4 << 20;
    let large = spawn_http_server(|_| async { Response::new(Full::new(Bytes::from(vec![b'x'; BYTES]))) }).await;
    let idle = Duration::from_millis(500);

    let dataplane = start_dataplane(1, Limits { idle_time_max: idle, body_idle_time_max: idle, ..test_limits() });
    dataplane.apply(routing_tables(&[(1, large)])).await;
    let mut client = H2Client::connect(&dataplane).await;
    let paused = client.send_request(request("/")).await.unwrap();
    // The pause lasts until the proxy has closed two other connections as idle, one after the other.
    for _ in 0..2 {
        let mut other = Client::connect(&dataplane).await;
        assert_eq!(other.get("/").await.status, 200);
        assert!(other.read_until_closed().await.is_empty());
    }
    assert_eq!(read_response(paused).await.2.len(), BYTES);
}

#[tokio::test]
async fn the_stream_of_a_client_that_does_not_read_is_reset() {
    let large = spawn_http_server(|_| async { Response::new(Full::new(Bytes::from(vec![7; 1 << 20]))) }).await;

    let dataplane = start_dataplane(1, Limits { send_idle_time_max: Duration::from_millis(300), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, large)])).await;
    let mut client = H2Client::connect(&dataplane).await;
    let mut body = client.send_request(request("/")).await.unwrap().into_body();
    // Read up to the window size without releasing capacity.
    let mut received = 0;
    let error = loop {
        match body.data().await.unwrap() {
            Ok(data) => received += data.len(),
            Err(error) => break error,
        }
    };
    assert!(error.is_reset() && received < 1 << 20);
    wait_until("it is cut", || traffic(&dataplane).services[&test_service_name()].total().interrupted == 1).await;
}

#[tokio::test]
async fn an_http2_websocket_is_told_to_reconnect_when_its_replica_drains() {
    let echo = spawn_tcp_server(|mut stream| async move {
        let head = read_head(&mut stream).await.unwrap().to_lowercase();
        assert!(head.starts_with("get /ws http/1.1\r\n") && head.contains("\r\nsec-websocket-key: "), "{head}");
        let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                      Sec-WebSocket-Accept: x\r\nSec-WebSocket-Protocol: chat\r\n\r\n";
        stream.write_all(switching.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await;

    let dataplane = start_proxy(&[(1, echo)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    wait_until("it is allowed", || client.sender.is_extended_connect_protocol_enabled()).await;

    let mut outgoing = Request::builder().method(Method::CONNECT).uri("http://a.test/ws").body(()).unwrap();
    outgoing.extensions_mut().insert(Protocol::from_static("websocket"));
    let (response, mut body) = client.sender.send_request(outgoing, false).unwrap();
    let response = response.await.unwrap();
    assert_eq!(
        (response.status(), &response.headers()["sec-websocket-protocol"]),
        (StatusCode::OK, &"chat".parse().unwrap())
    );
    assert!(!response.headers().contains_key("sec-websocket-accept"));

    let mut response_body = response.into_body();
    send(&mut body, "\x02\x03abc").await;
    assert_eq!(response_body.data().await.unwrap().unwrap(), "\x02\x03abc");

    let mut leaving = upstream(&[(2, spawn_named_server("two").await)]);
    leaving.leaving.insert(ReplicaId(1), Duration::ZERO);
    dataplane.apply(Arc::new(tables_with_upstream(leaving))).await;
    let frame = response_body.data().await.unwrap().unwrap();
    assert_eq!((frame[0], u16::from_be_bytes([frame[2], frame[3]])), (0x88, 1012));
    // The stream may end with an empty chunk.
    assert!(response_body.data().await.is_none_or(|rest| rest.unwrap().is_empty()));
    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().drained_websockets == 1)
        .await;
    // The client's connection is unaffected by events behind the proxy.
    assert_eq!(client.get("/").await.2, "two");
}

#[tokio::test]
async fn a_stopping_proxy_sends_goaway_and_lets_streams_finish() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\no").await.unwrap();
            released.wait_for(|released| *released).await.unwrap();
            stream.write_all(b"k").await.unwrap();
            let _ = stream.read_u8().await;
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut busy = H2Client::connect(&dataplane).await;
    let idle = H2Client::connect(&dataplane).await;
    let response = busy.send_request(request("/")).await.unwrap();

    let shutdown = tokio::spawn(dataplane.clone().shutdown(DEADLINE));
    drop(idle.sender);
    idle.connection.await.unwrap().unwrap();
    // The next proxy process waits until this one stops routing, not until its requests have finished.
    wait_until("no request is given to a replica any more", || !handover_counters(&dataplane).is_routing).await;

    release.send(true).unwrap();
    assert_eq!(read_response(response).await.2, "ok");
    drop(busy.sender);
    busy.connection.await.unwrap().unwrap();
    shutdown.await.unwrap();
    let total = traffic(&dataplane).services[&test_service_name()].total();
    assert_eq!((total.requests, total.interrupted), (1, 0));
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_pings_do_not_keep_it() {
    let dataplane = start_dataplane(1, Limits { idle_time_max: Duration::from_millis(300), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, spawn_named_server("one").await)])).await;
    let stream = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
    let (sender, mut connection) = h2::client::handshake(stream).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    let mut client = H2Client { sender: sender.ready().await.unwrap(), connection: tokio::spawn(connection) };

    // Each ping follows the previous acknowledgement immediately, so the client is never quiet for the idle timeout.
    let pinging = tokio::spawn(async move {
        let mut acknowledged = 0_u64;
        while pings.ping(Ping::opaque()).await.is_ok() {
            acknowledged += 1;
        }
        acknowledged
    });
    assert_eq!(client.get("/").await.2, "one");

    let acknowledged = tokio::time::timeout(DEADLINE, pinging).await.expect("pings kept the connection open").unwrap();
    assert!(acknowledged > 0, "the proxy acknowledged no ping");
    tokio::time::timeout(DEADLINE, client.connection).await.unwrap().unwrap().unwrap();
    assert!(client.sender.ready().await.is_err());
}

#[tokio::test]
async fn the_access_log_names_http2() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let dataplane = start_with(Config { access_log: AccessLog::File(path.clone()), ..config() });
    dataplane.apply(routing_tables(&[(1, spawn_named_server("one").await)])).await;
    H2Client::connect(&dataplane).await.get("/x").await;
    let text = || std::fs::read_to_string(&path).unwrap_or_default();
    wait_until("it is written", || text().ends_with('\n')).await;
    let line: serde_json::Value = serde_json::from_str(&text()).unwrap();
    assert_eq!((&line["protocol"], &line["path"], &line["end"]), (&"HTTP/2".into(), &"/x".into(), &"done".into()));
}

#[tokio::test]
async fn a_sticky_session_works_with_split_http2_cookie_fields() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    let mut upstream = upstream(&[
        (1, spawn_named_server("one").await),
        (2, spawn_named_server("two").await),
        (3, spawn_named_server("three").await),
    ]);
    upstream.edge.sticky = Sticky::Cookie;
    TlsTables::new(tables_with_upstream(upstream), &ca).apply(&dataplane).await;
    let secure = connect(&dataplane, &client_config_trusting(&ca, &["h2"]), "a.test").await.unwrap();
    let mut client = H2Client::from_stream(secure.stream).await;
    let (_, headers, first) = client.get("/").await;
    let (session, attributes) = headers["set-cookie"].to_str().unwrap().split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax; Secure");
    for _ in 0..10 {
        let request = Request::get("https://a.test/").header("cookie", "theme=dark").header("cookie", session);
        let (_, headers, text) = read_response(client.send_request(request.body(()).unwrap()).await.unwrap()).await;
        assert_eq!((text, headers.get("set-cookie")), (first.clone(), None));
    }
}

/// Starts a request whose body has no declared length.
fn upload(client: &mut H2Client, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
    client.sender.send_request(Request::post(format!("http://a.test{path}")).body(()).unwrap(), false).unwrap()
}

/// A server that responds with the length of the request body, and counts its bytes as they arrive. It never reads the
/// body of `/stall`.
async fn spawn_byte_counting_server(received: &Counter) -> std::net::SocketAddr {
    let received = received.clone();
    spawn_http_server(move |mut request| {
        let received = received.clone();
        async move {
            if request.uri().path() == "/stall" {
                std::future::pending::<()>().await;
            }
            let mut length = 0;
            while let Some(Ok(frame)) = request.body_mut().frame().await {
                let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
                received.add(bytes);
                length += bytes;
            }
            Response::new(Full::new(Bytes::from(format!("{length}"))))
        }
    })
    .await
}

#[tokio::test]
async fn the_window_of_an_upload_grows_beside_idle_connections() {
    let received = Counter::default();

    let dataplane = start_proxy(&[(1, spawn_byte_counting_server(&received).await)]).await;
    let mut idle = Vec::new();
    for _ in 0..40 {
        let mut client = H2Client::connect(&dataplane).await;
        assert_eq!(client.get("/").await.0, 200);
        idle.push(client);
    }
    let mut client = H2Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.0, 200);
    let (response, mut body) = upload(&mut client, "/");
    body.reserve_capacity(1 << 20);
    assert!(body.capacity() <= 65_535, "nothing has been consumed yet");

    let chunk = Bytes::from(vec![7; 512 << 10]);
    let mut sent = 0_u64;
    wait_until("the window exceeds 256 KiB", || {
        body.reserve_capacity(1 << 20);
        let is_large = body.capacity() > 256 << 10;
        if !is_large && received.get() == sent {
            body.send_data(chunk.clone(), false).unwrap();
            sent += chunk.len() as u64;
        }
        is_large
    })
    .await;
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(read_response(response.await.unwrap()).await.2, sent.to_string());
}

#[tokio::test]
async fn a_stalled_upload_does_not_block_the_others_on_its_connection() {
    const BYTES: usize = 256 << 10;
    const UPLOADS: usize = 48;

    let dataplane = start_proxy(&[(1, spawn_byte_counting_server(&Counter::default()).await)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.0, 200);
    let chunk = Bytes::from(vec![7; BYTES]);
    let (_response, mut stalled) = upload(&mut client, "/stall");
    // The total exceeds the kernel's socket buffers, so the later uploads run beside a full window.
    for _ in 0..UPLOADS {
        stalled.send_data(chunk.clone(), false).unwrap();
        let (response, mut body) = upload(&mut client, "/");
        body.send_data(chunk.clone(), true).unwrap();
        let response = tokio::time::timeout(DEADLINE, response).await.expect("the upload completes");
        assert_eq!(read_response(response.unwrap()).await.2, BYTES.to_string());
    }
}

#[tokio::test]
async fn a_new_connection_accepts_a_burst_of_small_messages() {
    let dataplane = start_proxy(&[(1, spawn_byte_counting_server(&Counter::default()).await)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let (response, mut body) = upload(&mut client, "/");
    for _ in 0..1000 {
        send(&mut body, "hello").await;
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(read_response(response.await.unwrap()).await.2, "5000");
}

#[tokio::test]
async fn an_upload_that_is_reset_without_an_error_is_not_forwarded_as_complete() {
    let started = Counter::default();
    let rest = Arc::new(std::sync::OnceLock::<Vec<u8>>::new());
    let address = spawn_tcp_server({
        let started = started.clone();
        let rest = Arc::clone(&rest);
        move |mut stream| {
            let started = started.clone();
            let rest = Arc::clone(&rest);
            async move {
                read_head(&mut stream).await.unwrap();
                let mut client = Client::from_stream(stream);
                assert_eq!(client.read_bytes(7).await.unwrap(), b"4\r\nhalf");
                started.add(1);
                rest.set(client.read_until_closed().await).unwrap();
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let (_response, mut body) = upload(&mut client, "/");
    send(&mut body, "half").await;
    wait_until("the replica has the first chunk", || started.get() == 1).await;
    body.send_reset(Reason::NO_ERROR);
    wait_until("the replica's connection is closed", || rest.get().is_some()).await;
    assert!(!rest.get().unwrap().contains(&b'0'), "the last chunk must not be sent");
}

/// curl 7.88 discards a response that arrives together with RST_STREAM(NO_ERROR), which makes `git push` fail.
#[tokio::test]
async fn a_stream_is_not_reset_immediately_after_an_early_response() {
    let address = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await.unwrap();
        stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\nno").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let started_at = Instant::now();
    let (response, mut body) = upload(&mut client, "/");
    let (status, _, text) = read_response(response.await.unwrap()).await;
    assert_eq!((status, text.as_str()), (StatusCode::UNAUTHORIZED, "no"));
    send(&mut body, "0000").await;
    let reset = tokio::time::timeout(DEADLINE, poll_fn(|context| body.poll_reset(context))).await;
    assert_eq!(reset.expect("an unfinished request is reset").unwrap(), Reason::NO_ERROR);
    assert!(started_at.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_connection_times_out_if_its_last_response_ends_without_a_window() {
    let (finish, finished) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut finished = finished.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n").await.unwrap();
            finished.wait_for(|finished| *finished).await.unwrap();
            stream.write_all(b"0\r\n\r\n").await.unwrap();
            let _ = stream.read_u8().await;
        }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { send_idle_time_max: Duration::from_millis(300), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, address)])).await;
    let socket = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
    let handshake = h2::client::Builder::new().initial_window_size(2).handshake::<_, Bytes>(socket);
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut body = client.send_request(request("/"), true).unwrap().0.await.unwrap().into_body();
    assert_eq!(body.data().await.unwrap().unwrap(), "ha");
    finish.send(true).unwrap();
    wait_until("the client receives GOAWAY", || {
        matches!(client.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    })
    .await;
}

#[tokio::test]
async fn a_client_that_expects_100_continue_receives_it() {
    let dataplane = start_proxy(&[(1, spawn_byte_counting_server(&Counter::default()).await)]).await;
    let mut client = H2Client::connect(&dataplane).await;
    let expecting = Request::post("http://a.test/").header("expect", "100-continue").body(()).unwrap();
    let (mut response, mut body) = client.sender.send_request(expecting, false).unwrap();
    let interim = tokio::time::timeout(DEADLINE, poll_fn(|context| response.poll_informational(context))).await;
    assert_eq!(interim.unwrap().unwrap().unwrap().status(), StatusCode::CONTINUE);
    body.send_data(Bytes::from_static(b"hello"), true).unwrap();
    assert_eq!(read_response(response.await.unwrap()).await.2, "5");
}

/// Requests 40 files concurrently, and leaves the connection open.
async fn load_page(dataplane: &DataPlane) -> H2Client {
    let mut visitor = H2Client::connect(dataplane).await;
    let responses: Vec<ResponseFuture> = (0..40).map(|_| visitor.send_request(request("/"))).collect();

    for response in responses {
        assert_eq!(read_response(response.await.unwrap()).await.0, 200);
    }
    visitor
}

#[tokio::test]
async fn an_idle_client_holds_one_connection_slot_until_another_client_needs_it() {
    for limits in
        [Limits { connections_max: 50, ..test_limits() }, Limits { connections_per_source_max: 50, ..test_limits() }]
    {
        let dataplane = start_dataplane(4, limits);
        dataplane.apply(routing_tables(&[(1, spawn_named_server("one").await)])).await;

        let mut visitors = Vec::new();
        for _ in 0..10 {
            visitors.push(load_page(&dataplane).await);
        }
        for visitor in &mut visitors {
            assert_eq!(visitor.get("/").await.0, 200, "no connection is closed below the limit");
        }

        for _ in 0..50 {
            visitors.push(load_page(&dataplane).await);
        }

        let closed = tokio::time::timeout(DEADLINE, &mut visitors[0].connection).await.unwrap().unwrap();
        assert!(closed.is_ok(), "{closed:?}");
        assert!(traffic(&dataplane).refused.is_empty());
    }
}

#[tokio::test]
async fn a_stream_beyond_the_limit_is_refused_until_another_is_cancelled() {
    let dataplane = start_dataplane(1, Limits { connections_max: 3, ..test_limits() });
    let address = spawn_http_server(|request| async move {
        if request.uri() == "/wait" {
            std::future::pending::<()>().await;
        }
        Response::new(Full::default())
    })
    .await;
    dataplane.apply(routing_tables(&[(1, address)])).await;
    let mut client = H2Client::connect(&dataplane).await;
    let mut waiting: Vec<ResponseFuture> = (0..3).map(|_| client.send_request(request("/wait"))).collect();

    let error = client.send_request(request("/")).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::REFUSED_STREAM));
    assert_eq!(traffic(&dataplane).refused["node_connection_limit"], 1);

    waiting.pop();
    wait_until("the request is cancelled", || traffic(&dataplane).services[&test_service_name()].total().requests == 1)
        .await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 200);
}
