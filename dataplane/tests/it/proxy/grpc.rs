//! Tests HTTP/2 replicas and gRPC.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::{self, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response, StatusCode};
use orca_dataplane::{DataPlane, Limits};
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::traffic::Counters;
use orca_model::report::traffic::ResponseDefect;
use orca_model::route::{Tables, Upstream};
use orca_model::spec::Protocol;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fixtures::*;

fn h2c_upstream(backends: &[(u64, SocketAddr)]) -> Upstream {
    let mut upstream = upstream(backends);
    upstream.backends.iter_mut().for_each(|backend| backend.protocol = Protocol::H2c);
    upstream
}

/// A proxy with one worker in front of these replicas.
pub async fn h2c_proxy(backends: &[(u64, SocketAddr)]) -> DataPlane {
    let dataplane = start_dataplane(1, test_limits());
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(backends)))).await;
    dataplane
}

pub type Responder = SendResponse<Bytes>;

/// A replica that handles each request with `serve` and counts its open connections.
pub async fn spawn_h2_replica<F, R>(connections: &Counter, serve: F) -> SocketAddr
where
    F: Fn(Request<RecvStream>, Responder) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let connections = connections.clone();
    spawn_tcp_server(move |stream| {
        let serve = serve.clone();
        let connections = connections.clone();
        async move {
            connections.add(1);
            let mut connection = server::handshake(stream).await.unwrap();
            while let Some(Ok((request, responder))) = connection.accept().await {
                tokio::spawn(serve(request, responder));
            }
            connections.add(u64::MAX);
        }
    })
    .await
}

/// Sends a complete response with this body.
fn respond(mut responder: Responder, text: &'static str) {
    let mut body = responder.send_response(Response::new(()), false).unwrap();
    body.send_data(Bytes::from_static(text.as_bytes()), true).unwrap();
}

/// Reads a body and its trailers.
pub async fn read_body(mut body: RecvStream) -> (Vec<u8>, HeaderMap) {
    let mut read = Vec::new();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        read.extend_from_slice(&data);
    }
    (read, body.trailers().await.ok().flatten().unwrap_or_default())
}

const CALL: &str = "POST /a.B/C HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nContent-Type: application/grpc\r\n";

/// Sends a unary call over HTTP/1.1. Returns the response, its gRPC status and the elapsed time.
async fn call_unary(dataplane: &DataPlane, extra_fields: &str) -> (Reply, String, Duration) {
    let started_at = Instant::now();
    let mut client = Client::connect(dataplane).await;
    client.send(format!("{CALL}{extra_fields}Content-Length: 5\r\n\r\n\0\0\0\0\0")).await;
    let reply = client.read_reply().await.unwrap();
    let status = reply.header("grpc-status").unwrap_or_default().to_owned();
    (reply, status, started_at.elapsed())
}

#[tokio::test]
async fn requests_share_a_connection() {
    let connections = Counter::default();
    let waiting = Counter::default();
    let arrived = waiting.clone();
    let address = spawn_h2_replica(&connections, move |request, responder| {
        let waiting = waiting.clone();
        async move {
            assert_eq!(request.uri(), "http://a/path?query");
            let headers = request.headers();
            assert!(headers["x-forwarded-for"] == "127.0.0.1" && headers["te"] == "trailers", "{headers:?}");
            assert!(!headers.contains_key("host") && !headers.contains_key("connection"), "{headers:?}");
            waiting.add(1);
            wait_until("all requests have arrived", || waiting.get() >= 50).await;
            respond(responder, "ok");
        }
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;

    let mut clients = Vec::new();
    for _ in 0..50 {
        let mut client = Client::connect(&dataplane).await;
        client.send("GET /path?query HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n\r\n").await;
        clients.push(client);
    }

    for client in &mut clients {
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }
    assert_eq!((connections.get(), arrived.get()), (1, 50));
}

#[tokio::test]
async fn requests_beyond_the_stream_limit_open_another_connection() {
    let connections = Counter::default();
    let waiting = Counter::default();
    let address = spawn_h2_replica(&connections, move |_, responder| {
        let waiting = waiting.clone();
        async move {
            waiting.add(1);
            wait_until("all requests have arrived", || waiting.get() >= 150).await;
            respond(responder, "ok");
        }
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;

    let mut clients = Vec::new();
    for _ in 0..150 {
        let mut client = Client::connect(&dataplane).await;
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        clients.push(client);
    }

    for client in &mut clients {
        assert_eq!(client.read_reply().await.unwrap().status, 200);
    }
    assert_eq!(connections.get(), 2);
}

#[tokio::test]
async fn bodies_and_trailers_are_streamed_in_both_directions() {
    let address = spawn_h2_replica(&Counter::default(), |request, mut responder| async move {
        let mut body = request.into_body();
        let head = Response::builder().header("trailer", "x-sum, grpc-status").body(()).unwrap();
        let mut response_body = responder.send_response(head, false).unwrap();
        while let Some(data) = body.data().await {
            let data = data.unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            response_body.send_data(data, false).unwrap();
        }
        let mut trailers = body.trailers().await.unwrap().unwrap();
        trailers.insert("grpc-status", "0".parse().unwrap());
        response_body.send_trailers(trailers).unwrap();
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n").await;
    let mut received = Vec::new();
    while !received.ends_with(b"first\r\n") {
        received.extend(client.read_bytes(1).await.unwrap());
    }
    client.send("6\r\nsecond\r\n0\r\nX-Sum: 1\r\n\r\n").await;
    let rest = client.read_bytes("6\r\nsecond\r\n0\r\nx-sum: 1\r\ngrpc-status: 0\r\n\r\n".len()).await.unwrap();
    let rest = String::from_utf8(rest).unwrap();
    assert!(rest.starts_with("6\r\nsecond\r\n0\r\n") && rest.contains("x-sum: 1") && rest.contains("grpc-status: 0"));
    assert_eq!(traffic(&dataplane).services[&test_service_name()].total().interrupted, 0);
}

#[tokio::test]
async fn a_refused_stream_is_retried_on_another_replica_with_its_body() {
    let refused = Counter::default();
    let count = refused.clone();
    let refusing = spawn_h2_replica(&Counter::default(), move |request, mut responder| {
        count.add(1);
        async move {
            // The request must be retried even after the replica has read the whole body.
            read_body(request.into_body()).await;
            responder.send_reset(Reason::REFUSED_STREAM);
        }
    })
    .await;
    let serving = spawn_h2_replica(&Counter::default(), |request, responder| async move {
        assert_eq!(read_body(request.into_body()).await.0, b"body");
        respond(responder, "ok");
    })
    .await;

    let dataplane = h2c_proxy(&[(1, refusing), (2, serving)]).await;
    let mut client = Client::connect(&dataplane).await;
    while refused.get() < 5 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbo").await;
        client.send("dy").await;
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }
}

/// Responds to a client's settings, reads up to its first request, and writes these frames.
async fn after_first_request(mut stream: TcpStream, frames: &[u8]) {
    const HEADERS: u8 = 1;
    stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
    stream.read_exact(&mut [0; 24]).await.unwrap();
    loop {
        let mut head = [0; 9];
        if stream.read_exact(&mut head).await.is_err() {
            return;
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        if head[3] == HEADERS {
            stream.write_all(frames).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_request_that_goaway_excludes_is_retried() {
    let goaway =
        [0, 0, 8, 7, 0, 0, 0, 0, 0, /* nothing was processed */ 0, 0, 0, 0, /* no error */ 0, 0, 0, 0];
    let connections = Counter::default();
    let count = connections.clone();
    let leaving = spawn_tcp_server(move |stream| {
        count.add(1);
        async move { after_first_request(stream, &goaway).await }
    })
    .await;
    let serving = spawn_h2_replica(&Counter::default(), |request, responder| async move {
        assert_eq!(read_body(request.into_body()).await.0, b"body");
        respond(responder, "ok");
    })
    .await;

    let dataplane = h2c_proxy(&[(1, leaving), (2, serving)]).await;
    let mut client = Client::connect(&dataplane).await;
    while connections.get() < 2 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn a_client_disconnect_resets_only_its_stream() {
    let reset = Counter::default();
    let count = reset.clone();
    let connections = Counter::default();
    let address = spawn_h2_replica(&connections, move |request, mut responder| {
        let count = count.clone();
        async move {
            if request.uri().path() == "/stay" {
                return respond(responder, "ok");
            }
            let mut body = responder.send_response(Response::new(()), false).unwrap();
            body.send_data(Bytes::from_static(b"first"), false).unwrap();
            let reason = std::future::poll_fn(|context| body.poll_reset(context)).await.unwrap();
            assert_eq!(reason, Reason::CANCEL);
            count.add(1);
        }
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;
    let mut leaving = Client::connect(&dataplane).await;
    leaving.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut received = Vec::new();
    while !received.ends_with(b"first") {
        received.extend(leaving.read_bytes(1).await.unwrap());
    }
    // Reset the connection, because after a plain EOF the client might still be reading.
    SockRef::from(&leaving.stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(leaving);
    wait_until("its stream is reset", || reset.get() == 1).await;
    assert_eq!(Client::connect(&dataplane).await.get("/stay").await.text(), "ok");
    assert_eq!(connections.get(), 1);
}

#[tokio::test]
async fn a_client_that_does_not_read_blocks_no_other_client() {
    let address = spawn_h2_replica(&Counter::default(), |request, mut responder| async move {
        if request.uri().path() == "/small" {
            return respond(responder, "ok");
        }
        let mut body = responder.send_response(Response::new(()), false).unwrap();
        while body.send_data(Bytes::from(vec![0; 16 << 10]), false).is_ok() {
            body.reserve_capacity(16 << 10);
            if std::future::poll_fn(|context| body.poll_capacity(context)).await.is_none() {
                return;
            }
        }
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;
    let mut stuck = Vec::new();
    for _ in 0..20 {
        let mut client = Client::connect(&dataplane).await;
        client.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n").await;
        client.read_bytes(1).await.unwrap();
        stuck.push(client);
    }
    let mut client = Client::connect(&dataplane).await;
    for _ in 0..20 {
        assert_eq!(client.get("/small").await.text(), "ok");
    }
}

#[tokio::test]
async fn a_connection_to_a_removed_replica_closes_after_its_last_request() {
    let old = Counter::default();
    let new = Counter::default();
    let release = Counter::default();
    let released = release.clone();
    let requests = Counter::default();
    let received = requests.clone();
    let slow = spawn_h2_replica(&old, move |_, responder| {
        received.add(1);
        let released = released.clone();
        async move {
            wait_until("the response is released", || released.get() > 0).await;
            respond(responder, "old");
        }
    })
    .await;
    let next = spawn_h2_replica(&new, |_, responder| async move { respond(responder, "new") }).await;

    let dataplane = h2c_proxy(&[(1, slow)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it is in flight", || traffic(&dataplane).in_flight.contains_key(&ReplicaId(1))).await;
    // A request that is still waiting for the handshake would go to the new replica.
    wait_until("the replica has the request", || requests.get() == 1).await;
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(2, next)])))).await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.text(), "new");
    assert_eq!(old.get(), 1);

    release.add(1);
    assert_eq!(client.read_reply().await.unwrap().text(), "old");
    wait_until("its connection has ended", || old.get() == 0).await;
    let counted = &traffic(&dataplane).services[&test_service_name()];
    assert_eq!((counted.revisions[&Revision(1)].requests, counted.total().interrupted), (1, 0));
}

#[tokio::test]
async fn an_idle_replica_connection_is_closed() {
    let connections = Counter::default();
    let address = spawn_h2_replica(&connections, |_, responder| async move { respond(responder, "ok") }).await;

    let dataplane = start_dataplane(1, Limits { replica_idle_time_max: Duration::from_millis(300), ..test_limits() });
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(1, address)])))).await;
    let mut client = Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.text(), "ok");
    assert_eq!(connections.get(), 1);
    wait_until("it has ended", || connections.get() == 0).await;
    assert_eq!(client.get("/").await.text(), "ok");
}

#[tokio::test]
async fn informational_responses_reach_the_client() {
    let address = spawn_h2_replica(&Counter::default(), |_, mut responder| async move {
        let hints = Response::builder().status(103).header("link", "</a.css>").body(()).unwrap();
        responder.send_informational(hints).unwrap();
        respond(responder, "ok");
    })
    .await;

    let dataplane = h2c_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let hints = client.read_reply().await.unwrap();
    assert_eq!((hints.status, hints.header("link")), (103, Some("</a.css>")));
    assert_eq!(client.read_reply().await.unwrap().text(), "ok");
}

#[tokio::test]
async fn a_replica_without_http2_receives_no_request() {
    let requests = Counter::default();
    let count = requests.clone();
    let address = spawn_http_server(move |_| {
        count.add(1);
        async { Response::default() }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { hold_time_max: Duration::from_millis(200), ..test_limits() });
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(1, address)])))).await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 503);
    assert_eq!(requests.get(), 0);

    // A server that replies in HTTP/1.1 causes an immediate 502, which is counted as a response defect.
    let http1_server = spawn_tcp_server(|mut stream| async move {
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    })
    .await;
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(2, http1_server)])))).await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 502);
    assert_eq!(traffic(&dataplane).defects[&ReplicaId(2)].counts[&ResponseDefect::Syntax], 1);
}

#[tokio::test]
async fn proxy_errors_are_reported_as_grpc_statuses() {
    let late = spawn_h2_replica(&Counter::default(), |request, mut responder| async move {
        match request.uri().path() {
            "/a.B/C" => std::future::pending().await,
            _ => responder.send_reset(Reason::INTERNAL_ERROR),
        }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { hold_time_max: Duration::from_millis(200), ..test_limits() });
    dataplane.apply(Arc::new(Tables::default())).await;
    let (reply, status, _) = call_unary(&dataplane, "").await;
    assert_eq!((reply.status, status.as_str()), (200, "12"), "no service has a route");
    assert_eq!((reply.header("content-type"), reply.text()), (Some("application/grpc"), ""));
    assert!(reply.header("grpc-message").unwrap().contains("no service has a route"));

    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[])))).await;
    assert_eq!(call_unary(&dataplane, "").await.1, "14", "no replica is ready");
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(1, unused_address())])))).await;
    assert_eq!(call_unary(&dataplane, "").await.1, "14", "no replica accepts connections");

    let mut upstream = h2c_upstream(&[(2, late)]);
    upstream.response_timeout = Duration::from_millis(200);
    dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;
    assert_eq!(call_unary(&dataplane, "").await.1, "4", "it does not respond in time");
    // The counters show that these failed, although their HTTP status is 200.
    let counted = &traffic(&dataplane).services[&test_service_name()];
    assert_eq!(counted.revisions[&Revision(2)].statuses, [0, 0, 0, 0, 1]);
    assert_eq!(counted.unserved.statuses, [0, 0, 0, 0, 2]);
}

#[tokio::test]
async fn a_call_fails_at_its_deadline_in_every_stage() {
    let reset = Counter::default();
    let count = reset.clone();
    let late = spawn_h2_replica(&Counter::default(), move |_, mut responder| {
        let count = count.clone();
        async move {
            std::future::poll_fn(|context| responder.poll_reset(context)).await.unwrap();
            count.add(1);
        }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { hold_time_max: DEADLINE * 2, ..test_limits() });
    for backends in [&[][..], &[(1, unused_address())], &[(2, late)]] {
        dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(backends)))).await;
        let (reply, status, elapsed) = call_unary(&dataplane, "grpc-timeout: 300m\r\n").await;
        assert_eq!((reply.status, status.as_str()), (200, "4"), "{backends:?}");
        assert!(elapsed >= Duration::from_millis(300) && elapsed < DEADLINE, "{elapsed:?}");
    }
    wait_until("the replica sees the reset", || reset.get() == 1).await;
    assert_eq!(dataplane.held(), 0);
}

#[tokio::test]
async fn a_deadline_overrides_only_the_default_response_timeout() {
    let slow = spawn_h2_replica(&Counter::default(), |request, mut responder| async move {
        let started_at = Instant::now();
        read_body(request.into_body()).await;
        wait_until("the response timeout has passed", || started_at.elapsed() >= Duration::from_millis(700)).await;
        // The proxy has reset the stream if the timeout applied.
        let _ = responder.send_response(Response::builder().header("grpc-status", "0").body(()).unwrap(), true);
    })
    .await;

    let dataplane = start_dataplane(1, test_limits());
    let deadline = "grpc-timeout: 9S\r\n";
    for (honors_grpc_deadlines, fields, expected) in [(true, deadline, "0"), (true, "", "4"), (false, deadline, "4")] {
        let response_timeout = Duration::from_millis(100);
        dataplane
            .apply(Arc::new(tables_with_upstream(Upstream {
                response_timeout,
                honors_grpc_deadlines,
                ..h2c_upstream(&[(1, slow)])
            })))
            .await;
        assert_eq!(call_unary(&dataplane, fields).await.1, expected, "{honors_grpc_deadlines} {fields}");

        // Over HTTP/2, a call without a deadline waits for its first message.
        if fields.is_empty() {
            let (response, mut body) = start_call(&dataplane, &[]).await;
            body.send_data(Bytes::from_static(&[0; 5]), true).unwrap();
            assert_eq!(response.await.unwrap().headers()["grpc-status"], "0");
        }
    }
}

#[tokio::test]
async fn the_response_timeout_does_not_apply_while_a_call_is_sending() {
    let address = spawn_h2_replica(&Counter::default(), |request, responder| async move {
        assert_eq!(read_body(request.into_body()).await.0, b"0123456789");
        respond(responder, "ok");
    })
    .await;

    let dataplane = start_dataplane(1, test_limits());
    let mut upstream = h2c_upstream(&[(1, address)]);
    upstream.response_timeout = Duration::from_millis(300);
    dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n").await;
    let started_at = Instant::now();
    client.send("01234").await;
    wait_until("a response would be late", || started_at.elapsed() >= Duration::from_millis(600)).await;
    client.send("56789").await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!((reply.status, reply.text()), (StatusCode::OK.as_u16(), "ok"));
}

/// Starts a call over HTTP/2, and leaves its request body open.
async fn start_call(
    dataplane: &DataPlane,
    extra_fields: &[(&str, &str)],
) -> (h2::client::ResponseFuture, SendStream<Bytes>) {
    let stream = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut request =
        Request::post("http://a/a.B/C").header("content-type", "application/grpc").header("te", "trailers");
    for (name, value) in extra_fields {
        request = request.header(*name, *value);
    }
    client.send_request(request.body(()).unwrap(), false).unwrap()
}

fn total_counters(dataplane: &DataPlane) -> Counters {
    traffic(dataplane).services[&test_service_name()].total()
}

#[tokio::test]
async fn a_streaming_call_may_be_idle_and_always_gets_a_final_status() {
    let finished = Counter::default();
    let finished_count = finished.clone();
    let echo = move |request: Request<RecvStream>, mut responder: Responder| {
        let finished_count = finished_count.clone();
        async move {
            let mut body = responder.send_response(Response::new(()), false).unwrap();
            let mut request_body = request.into_body();
            while let Some(Ok(data)) = request_body.data().await {
                request_body.flow_control().release_capacity(data.len()).unwrap();
                match &data[..] {
                    b"break" => return body.send_reset(Reason::INTERNAL_ERROR),
                    b"fail" => {
                        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 13.into())]);
                        return body.send_trailers(trailers).unwrap();
                    }
                    _ => body.send_data(data, false).unwrap(),
                }
            }
            finished_count.add(1);
        }
    };
    let address = spawn_h2_replica(&Counter::default(), echo).await;

    let dataplane = start_dataplane(1, Limits { body_idle_time_max: Duration::from_millis(200), ..test_limits() });
    dataplane.apply(Arc::new(tables_with_upstream(h2c_upstream(&[(1, address)])))).await;

    for (last, status) in [("break", "14"), ("fail", "13")] {
        let (response, mut request_body) = start_call(&dataplane, &[]).await;
        let mut response_body = response.await.unwrap().into_body();
        for word in ["one", "two"] {
            request_body.send_data(Bytes::from(word), false).unwrap();
            assert_eq!(response_body.data().await.unwrap().unwrap(), word);
            let since = Instant::now();
            wait_until("a body would have been given up", || since.elapsed() >= Duration::from_millis(500)).await;
        }
        request_body.send_data(Bytes::from(last), false).unwrap();
        assert!(response_body.data().await.is_none());
        assert_eq!(response_body.trailers().await.unwrap().unwrap()["grpc-status"], status, "{last}");
    }

    // The deadline aborts a call that is still running.
    let (response, mut request_body) = start_call(&dataplane, &[("grpc-timeout", "400m")]).await;
    let mut response_body = response.await.unwrap().into_body();
    request_body.send_data(Bytes::from("one"), false).unwrap();
    assert_eq!(response_body.data().await.unwrap().unwrap(), "one");
    assert!(response_body.data().await.is_none());
    assert_eq!(response_body.trailers().await.unwrap().unwrap()["grpc-status"], "4");
    wait_until("the replica sees the reset", || finished.get() == 1).await;

    wait_until("all are counted", || total_counters(&dataplane).requests == 3).await;
    // One call was aborted, one failed, and one exceeded its client's deadline.
    assert_eq!((total_counters(&dataplane).statuses, total_counters(&dataplane).interrupted), ([0, 2, 0, 0, 1], 1));
}
