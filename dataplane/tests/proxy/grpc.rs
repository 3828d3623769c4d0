//! Replicas that speak HTTP/2, and gRPC.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::{self, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response, StatusCode};
use orca_dataplane::{DataPlane, Limits};
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::traffic::ResponseDefect;
use orca_model::route::{Tables, Upstream};
use orca_model::spec::Protocol;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::world::*;

fn h2c(backends: &[(u64, SocketAddr)]) -> Upstream {
    let mut upstream = upstream(backends);
    upstream.backends.iter_mut().for_each(|backend| backend.protocol = Protocol::H2c);
    upstream
}

/// A proxy with one worker in front of these replicas.
async fn before(backends: &[(u64, SocketAddr)]) -> DataPlane {
    let plane = start(1, limits());
    plane.apply(Arc::new(tables_with(h2c(backends)))).await;
    plane
}

type Answer = SendResponse<Bytes>;

/// A replica that handles each request with `serve` and counts its open connections.
async fn replica<F, R>(connections: &Count, serve: F) -> SocketAddr
where
    F: Fn(Request<RecvStream>, Answer) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let connections = connections.clone();
    raw(move |stream| {
        let (serve, connections) = (serve.clone(), connections.clone());
        async move {
            connections.add(1);
            let mut connection = server::handshake(stream).await.unwrap();
            while let Some(Ok((request, answer))) = connection.accept().await {
                tokio::spawn(serve(request, answer));
            }
            connections.add(u64::MAX);
        }
    })
    .await
}

fn say(mut answer: Answer, text: &'static str) {
    let mut body = answer.send_response(Response::new(()), false).unwrap();
    body.send_data(Bytes::from_static(text.as_bytes()), true).unwrap();
}

async fn read(mut body: RecvStream) -> (Vec<u8>, HeaderMap) {
    let mut read = Vec::new();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        read.extend_from_slice(&data);
    }
    (read, body.trailers().await.ok().flatten().unwrap_or_default())
}

const CALL: &str = "POST /a.B/C HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nContent-Type: application/grpc\r\n";

/// The result that a gRPC client receives, and the elapsed time.
async fn called(plane: &DataPlane, more: &str) -> (Reply, String, Duration) {
    let began = Instant::now();
    let mut client = Client::connect(plane).await;
    client.send(format!("{CALL}{more}Content-Length: 5\r\n\r\n\0\0\0\0\0")).await;
    let reply = client.reply().await.unwrap();
    let status = reply.header("grpc-status").unwrap_or_default().to_owned();
    (reply, status, began.elapsed())
}

#[tokio::test]
async fn requests_share_a_connection() {
    let (connections, waiting) = (Count::default(), Count::default());
    let all_there = waiting.clone();
    let address = replica(&connections, move |request, answer| {
        let waiting = waiting.clone();
        async move {
            assert_eq!(request.uri(), "http://a/path?query");
            let headers = request.headers();
            assert!(headers["x-forwarded-for"] == "127.0.0.1" && headers["te"] == "trailers", "{headers:?}");
            assert!(!headers.contains_key("host") && !headers.contains_key("connection"), "{headers:?}");
            waiting.add(1);
            until("all are there", || waiting.get() >= 50).await;
            say(answer, "ok");
        }
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut clients = Vec::new();
    for _ in 0..50 {
        let mut client = Client::connect(&plane).await;
        client.send("GET /path?query HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n\r\n").await;
        clients.push(client);
    }
    for client in &mut clients {
        assert_eq!(client.reply().await.unwrap().text(), "ok");
    }
    assert_eq!((connections.get(), all_there.get()), (1, 50));
}

#[tokio::test]
async fn more_requests_than_a_connection_takes_get_another_one() {
    let connections = Count::default();
    let waiting = Count::default();
    let address = replica(&connections, move |_, answer| {
        let waiting = waiting.clone();
        async move {
            waiting.add(1);
            until("all are there", || waiting.get() >= 150).await;
            say(answer, "ok");
        }
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut clients = Vec::new();
    for _ in 0..150 {
        let mut client = Client::connect(&plane).await;
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        clients.push(client);
    }
    for client in &mut clients {
        assert_eq!(client.reply().await.unwrap().status, 200);
    }
    assert_eq!(connections.get(), 2);
}

#[tokio::test]
async fn bodies_and_trailers_pass_both_ways_as_they_come() {
    let address = replica(&Count::default(), |request, mut answer| async move {
        let mut body = request.into_body();
        let head = Response::builder().header("trailer", "x-sum, grpc-status").body(()).unwrap();
        let mut to = answer.send_response(head, false).unwrap();
        while let Some(data) = body.data().await {
            let data = data.unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            to.send_data(data, false).unwrap();
        }
        let mut trailers = body.trailers().await.unwrap().unwrap();
        trailers.insert("grpc-status", "0".parse().unwrap());
        to.send_trailers(trailers).unwrap();
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut client = Client::connect(&plane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n").await;
    let mut came = Vec::new();
    while !came.ends_with(b"first\r\n") {
        came.extend(client.exactly(1).await.unwrap());
    }
    client.send("6\r\nsecond\r\n0\r\nX-Sum: 1\r\n\r\n").await;
    let rest = client.exactly("6\r\nsecond\r\n0\r\nx-sum: 1\r\ngrpc-status: 0\r\n\r\n".len()).await.unwrap();
    let rest = String::from_utf8(rest).unwrap();
    assert!(rest.starts_with("6\r\nsecond\r\n0\r\n") && rest.contains("x-sum: 1") && rest.contains("grpc-status: 0"));
    assert_eq!(traffic(&plane).services[&service()].total().cut, 0);
}

#[tokio::test]
async fn what_a_replica_refuses_goes_to_another_with_its_body() {
    let refused = Count::default();
    let count = refused.clone();
    let refuses = replica(&Count::default(), move |request, mut answer| {
        count.add(1);
        async move {
            // This also applies after the replica has read the whole body.
            read(request.into_body()).await;
            answer.send_reset(Reason::REFUSED_STREAM);
        }
    })
    .await;
    let serves = replica(&Count::default(), |request, answer| async move {
        assert_eq!(read(request.into_body()).await.0, b"body");
        say(answer, "ok");
    })
    .await;
    let plane = before(&[(1, refuses), (2, serves)]).await;
    let mut client = Client::connect(&plane).await;
    while refused.get() < 5 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbo").await;
        client.send("dy").await;
        assert_eq!(client.reply().await.unwrap().text(), "ok");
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
async fn what_came_behind_a_goaway_is_sent_again() {
    let goaway =
        [0, 0, 8, 7, 0, 0, 0, 0, 0, /* nothing was processed */ 0, 0, 0, 0, /* no error */ 0, 0, 0, 0];
    let connections = Count::default();
    let count = connections.clone();
    let leaves = raw(move |stream| {
        count.add(1);
        async move { after_first_request(stream, &goaway).await }
    })
    .await;
    let serves = replica(&Count::default(), |request, answer| async move {
        assert_eq!(read(request.into_body()).await.0, b"body");
        say(answer, "ok");
    })
    .await;
    let plane = before(&[(1, leaves), (2, serves)]).await;
    let mut client = Client::connect(&plane).await;
    while connections.get() < 2 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody").await;
        assert_eq!(client.reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn a_client_that_leaves_resets_its_stream_and_no_other() {
    let reset = Count::default();
    let count = reset.clone();
    let connections = Count::default();
    let address = replica(&connections, move |request, mut answer| {
        let count = count.clone();
        async move {
            if request.uri().path() == "/stay" {
                return say(answer, "ok");
            }
            let mut body = answer.send_response(Response::new(()), false).unwrap();
            body.send_data(Bytes::from_static(b"first"), false).unwrap();
            let reason = std::future::poll_fn(|context| body.poll_reset(context)).await.unwrap();
            assert_eq!(reason, Reason::CANCEL);
            count.add(1);
        }
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut leaves = Client::connect(&plane).await;
    leaves.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut came = Vec::new();
    while !came.ends_with(b"first") {
        came.extend(leaves.exactly(1).await.unwrap());
    }
    // Reset the connection, because after a plain EOF the client might still be reading.
    SockRef::from(&leaves.stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(leaves);
    until("its stream is reset", || reset.get() == 1).await;
    assert_eq!(Client::connect(&plane).await.get("/stay").await.text(), "ok");
    assert_eq!(connections.get(), 1);
}

#[tokio::test]
async fn a_client_that_takes_nothing_stops_no_other() {
    let address = replica(&Count::default(), |request, mut answer| async move {
        if request.uri().path() == "/small" {
            return say(answer, "ok");
        }
        let mut body = answer.send_response(Response::new(()), false).unwrap();
        while body.send_data(Bytes::from(vec![0; 16 << 10]), false).is_ok() {
            body.reserve_capacity(16 << 10);
            if std::future::poll_fn(|context| body.poll_capacity(context)).await.is_none() {
                return;
            }
        }
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut stuck = Vec::new();
    for _ in 0..20 {
        let mut client = Client::connect(&plane).await;
        client.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n").await;
        client.exactly(1).await.unwrap();
        stuck.push(client);
    }
    let mut client = Client::connect(&plane).await;
    for _ in 0..20 {
        assert_eq!(client.get("/small").await.text(), "ok");
    }
}

#[tokio::test]
async fn a_connection_ends_when_its_replica_has_left_and_its_requests_are_over() {
    let (old, new, go_on) = (Count::default(), Count::default(), Count::default());
    let goes_on = go_on.clone();
    let slow = replica(&old, move |_, answer| {
        let goes_on = goes_on.clone();
        async move {
            until("it may go on", || goes_on.get() > 0).await;
            say(answer, "old");
        }
    })
    .await;
    let next = replica(&new, |_, answer| async move { say(answer, "new") }).await;
    let plane = before(&[(1, slow)]).await;
    let mut client = Client::connect(&plane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("it is in flight", || traffic(&plane).in_flight.contains_key(&ReplicaId(1))).await;
    until("it is connected", || old.get() == 1).await;
    plane.apply(Arc::new(tables_with(h2c(&[(2, next)])))).await;
    assert_eq!(Client::connect(&plane).await.get("/").await.text(), "new");
    assert_eq!(old.get(), 1);
    go_on.add(1);
    assert_eq!(client.reply().await.unwrap().text(), "old");
    until("its connection has ended", || old.get() == 0).await;
    let counted = &traffic(&plane).services[&service()];
    assert_eq!((counted.revisions[&Revision(1)].requests, counted.total().cut), (1, 0));
}

#[tokio::test]
async fn a_connection_that_nobody_uses_ends() {
    let connections = Count::default();
    let address = replica(&connections, |_, answer| async move { say(answer, "ok") }).await;
    let plane = start(1, Limits { replica_idle_time_max: Duration::from_millis(300), ..limits() });
    plane.apply(Arc::new(tables_with(h2c(&[(1, address)])))).await;
    let mut client = Client::connect(&plane).await;
    assert_eq!(client.get("/").await.text(), "ok");
    assert_eq!(connections.get(), 1);
    until("it has ended", || connections.get() == 0).await;
    assert_eq!(client.get("/").await.text(), "ok");
}

#[tokio::test]
async fn responses_that_precede_the_response_reach_the_client() {
    let address = replica(&Count::default(), |_, mut answer| async move {
        let hints = Response::builder().status(103).header("link", "</a.css>").body(()).unwrap();
        answer.send_informational(hints).unwrap();
        say(answer, "ok");
    })
    .await;
    let plane = before(&[(1, address)]).await;
    let mut client = Client::connect(&plane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let hints = client.reply().await.unwrap();
    assert_eq!((hints.status, hints.header("link")), (103, Some("</a.css>")));
    assert_eq!(client.reply().await.unwrap().text(), "ok");
}

#[tokio::test]
async fn a_replica_that_speaks_no_http2_is_sent_no_request() {
    let requests = Count::default();
    let count = requests.clone();
    let address = serve(move |_| {
        count.add(1);
        async { Response::default() }
    })
    .await;
    let plane = start(1, Limits { hold_time_max: Duration::from_millis(200), ..limits() });
    plane.apply(Arc::new(tables_with(h2c(&[(1, address)])))).await;
    assert_eq!(Client::connect(&plane).await.get("/").await.status, 503);
    assert_eq!(requests.get(), 0);
    // The proxy does not wait for a server that sends a reply, and `orca why` reports it.
    let answers = raw(|mut stream| async move {
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    })
    .await;
    plane.apply(Arc::new(tables_with(h2c(&[(2, answers)])))).await;
    assert_eq!(Client::connect(&plane).await.get("/").await.status, 502);
    assert_eq!(traffic(&plane).faults[&ReplicaId(2)].counts[&ResponseDefect::Syntax], 1);
}

#[tokio::test]
async fn grpc_clients_are_told_in_their_way_why_a_call_failed() {
    let late = replica(&Count::default(), |request, mut answer| async move {
        match request.uri().path() {
            "/a.B/C" => std::future::pending().await,
            _ => answer.send_reset(Reason::INTERNAL_ERROR),
        }
    })
    .await;
    let plane = start(1, Limits { hold_time_max: Duration::from_millis(200), ..limits() });
    plane.apply(Arc::new(Tables::default())).await;
    let (reply, status, _) = called(&plane, "").await;
    assert_eq!((reply.status, status.as_str()), (200, "12"), "nobody serves it");
    assert_eq!((reply.header("content-type"), reply.text()), (Some("application/grpc"), ""));
    assert!(reply.header("grpc-message").unwrap().contains("no service has a route"));

    plane.apply(Arc::new(tables_with(h2c(&[])))).await;
    assert_eq!(called(&plane, "").await.1, "14", "no replica is ready");
    plane.apply(Arc::new(tables_with(h2c(&[(1, nobody().await)])))).await;
    assert_eq!(called(&plane, "").await.1, "14", "none takes connections");

    let mut upstream = h2c(&[(2, late)]);
    upstream.response_timeout = Duration::from_millis(200);
    plane.apply(Arc::new(tables_with(upstream))).await;
    assert_eq!(called(&plane, "").await.1, "4", "it does not respond in time");
    // The counters show that these failed, although their HTTP status is 200.
    let counted = &traffic(&plane).services[&service()];
    assert_eq!(counted.revisions[&Revision(2)].statuses, [0, 0, 0, 0, 1]);
    assert_eq!(counted.unserved.statuses, [0, 0, 0, 0, 2]);
}

#[tokio::test]
async fn a_call_ends_at_its_deadline_whatever_it_waits_for() {
    let reset = Count::default();
    let count = reset.clone();
    let late = replica(&Count::default(), move |_, mut answer| {
        let count = count.clone();
        async move {
            std::future::poll_fn(|context| answer.poll_reset(context)).await.unwrap();
            count.add(1);
        }
    })
    .await;
    let plane = start(1, Limits { hold_time_max: DEADLINE * 2, ..limits() });
    for backends in [&[][..], &[(1, nobody().await)], &[(2, late)]] {
        plane.apply(Arc::new(tables_with(h2c(backends)))).await;
        let (reply, status, took) = called(&plane, "grpc-timeout: 300m\r\n").await;
        assert_eq!((reply.status, status.as_str()), (200, "4"), "{backends:?}");
        assert!(took >= Duration::from_millis(300) && took < DEADLINE, "{took:?}");
    }
    until("the replica is told", || reset.get() == 1).await;
    assert_eq!(plane.held(), 0);
}

#[tokio::test]
async fn a_deadline_overrides_only_the_default_response_timeout() {
    let slow = replica(&Count::default(), |request, mut answer| async move {
        let began = Instant::now();
        read(request.into_body()).await;
        until("the response timeout has passed", || began.elapsed() >= Duration::from_millis(700)).await;
        // The proxy has reset the stream if the timeout applied.
        let _ = answer.send_response(Response::builder().header("grpc-status", "0").body(()).unwrap(), true);
    })
    .await;
    let plane = start(1, limits());
    let deadline = "grpc-timeout: 9S\r\n";
    for (follows_deadlines, fields, expected) in [(true, deadline, "0"), (true, "", "4"), (false, deadline, "4")] {
        let response_timeout = Duration::from_millis(100);
        plane.apply(Arc::new(tables_with(Upstream { response_timeout, follows_deadlines, ..h2c(&[(1, slow)]) }))).await;
        assert_eq!(called(&plane, fields).await.1, expected, "{follows_deadlines} {fields}");
    }
}

#[tokio::test]
async fn a_call_that_is_still_sending_is_not_late() {
    let address = replica(&Count::default(), |request, answer| async move {
        assert_eq!(read(request.into_body()).await.0, b"0123456789");
        say(answer, "ok");
    })
    .await;
    let plane = start(1, limits());
    let mut upstream = h2c(&[(1, address)]);
    upstream.response_timeout = Duration::from_millis(300);
    plane.apply(Arc::new(tables_with(upstream))).await;
    let mut client = Client::connect(&plane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n").await;
    let began = Instant::now();
    client.send("01234").await;
    until("a response would be late", || began.elapsed() >= Duration::from_millis(600)).await;
    client.send("56789").await;
    let reply = client.reply().await.unwrap();
    assert_eq!((reply.status, reply.text()), (StatusCode::OK.as_u16(), "ok"));
}

/// A call by a client that speaks HTTP/2.
async fn call(plane: &DataPlane, more: &[(&str, &str)]) -> (h2::client::ResponseFuture, SendStream<Bytes>) {
    let stream = TcpStream::connect(plane.addresses()[0]).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut request =
        Request::post("http://a/a.B/C").header("content-type", "application/grpc").header("te", "trailers");
    for (name, value) in more {
        request = request.header(*name, *value);
    }
    client.send_request(request.body(()).unwrap(), false).unwrap()
}

#[tokio::test]
async fn a_conversation_may_fall_silent_and_its_end_is_always_told() {
    let go_on = Count::default();
    let goes_on = go_on.clone();
    let talks = move |request: Request<RecvStream>, mut answer: Answer| {
        let goes_on = goes_on.clone();
        async move {
            let mut body = answer.send_response(Response::new(()), false).unwrap();
            let mut asked = request.into_body();
            while let Some(Ok(data)) = asked.data().await {
                asked.flow_control().release_capacity(data.len()).unwrap();
                match &data[..] {
                    b"break" => return body.send_reset(Reason::INTERNAL_ERROR),
                    b"fail" => {
                        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 13.into())]);
                        return body.send_trailers(trailers).unwrap();
                    }
                    _ => body.send_data(data, false).unwrap(),
                }
            }
            goes_on.add(1);
        }
    };
    let address = replica(&Count::default(), talks).await;
    let plane = start(1, Limits { body_idle_time_max: Duration::from_millis(200), ..limits() });
    plane.apply(Arc::new(tables_with(h2c(&[(1, address)])))).await;
    for (last, status) in [("break", "14"), ("fail", "13")] {
        let (response, mut asked) = call(&plane, &[]).await;
        let mut answer = response.await.unwrap().into_body();
        for word in ["one", "two"] {
            asked.send_data(Bytes::from(word), false).unwrap();
            assert_eq!(answer.data().await.unwrap().unwrap(), word);
            let since = Instant::now();
            until("a body would have been given up", || since.elapsed() >= Duration::from_millis(500)).await;
        }
        asked.send_data(Bytes::from(last), false).unwrap();
        assert!(answer.data().await.is_none());
        assert_eq!(answer.trailers().await.unwrap().unwrap()["grpc-status"], status, "{last}");
    }
    // The deadline aborts a call that is still running.
    let (response, mut asked) = call(&plane, &[("grpc-timeout", "400m")]).await;
    let mut answer = response.await.unwrap().into_body();
    asked.send_data(Bytes::from("one"), false).unwrap();
    assert_eq!(answer.data().await.unwrap().unwrap(), "one");
    assert!(answer.data().await.is_none());
    assert_eq!(answer.trailers().await.unwrap().unwrap()["grpc-status"], "4");
    until("the replica is told", || go_on.get() == 1).await;
    let counted = || traffic(&plane).services[&service()].total();
    until("all are counted", || counted().requests == 3).await;
    // One call was aborted, one failed, and one exceeded its client's deadline.
    assert_eq!((counted().statuses, counted().cut), ([0, 2, 0, 0, 1], 1));
}
