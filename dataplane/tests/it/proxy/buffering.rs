//! Tests `request_buffering`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use orca_dataplane::{DataPlane, Limits};
use orca_model::report::traffic::{REQUEST_BUFFER_MEMORY_LIMIT, REQUEST_BUFFER_SIZE_LIMIT};
use orca_model::resource::Memory;
use orca_model::route::Upstream;
use orca_model::spec::edge::Edge;
use tokio::net::TcpStream;

use super::fixtures::*;

const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\n";
const BUFFER_BYTES: usize = 64 << 10;

/// A server that counts request heads. It responds with that count, the framing headers, the body's size and the trailers.
async fn spawn_replica(heads: &Counter) -> SocketAddr {
    let heads = heads.clone();
    spawn_http_server(move |request| {
        heads.add(1);
        let number = heads.get();
        async move {
            let (head, body) = request.into_parts();
            let names = ["content-length", "transfer-encoding", "expect"].into_iter();
            let framing: Vec<&str> = names.filter_map(|name| head.headers.get(name)?.to_str().ok()).collect();
            let Ok(body) = body.collect().await else { return Response::default() };
            let trailers = body.trailers().map_or(0, http::HeaderMap::len);
            let text = format!("#{number} {} {} {trailers}", framing.join(","), body.to_bytes().len());
            Response::new(Full::new(Bytes::from(text)))
        }
    })
    .await
}

async fn buffering_proxy(heads: &Counter, limits: Limits, max_body: Option<Memory>) -> DataPlane {
    let edge = Edge { request_buffering: Some(Memory(BUFFER_BYTES as u64)), max_body, ..Edge::default() };
    let web = Upstream { edge, ..upstream(&[(1, spawn_replica(heads).await)]) };
    let dataplane = start_dataplane(1, limits);
    dataplane.apply(Arc::new(tables_with_upstream(web))).await;
    dataplane
}

fn times_reached(dataplane: &DataPlane, limit: &str) -> u64 {
    traffic(dataplane).refused.get(limit).copied().unwrap_or(0)
}

#[tokio::test]
async fn a_replica_receives_a_request_only_when_its_body_is_complete() {
    for (framing, start, end, expected) in [
        ("Content-Length: 4", "ab", "cd", "#2 4 4 0"),
        ("Transfer-Encoding: chunked", "2\r\nab\r\n", "1\r\nc\r\n0\r\n\r\n", "#2 3 3 0"),
        ("Transfer-Encoding: chunked", "", "0\r\n\r\n", "#2 0 0 0"),
        ("Transfer-Encoding: chunked", "2\r\nab\r\n", "0\r\nX-Sum: 1\r\n\r\n", "#2 chunked 2 1"),
    ] {
        let dataplane = buffering_proxy(&Counter::default(), test_limits(), None).await;
        let mut slow = Client::connect(&dataplane).await;
        slow.send(format!("{POST}{framing}\r\nExpect: 100-continue\r\n\r\n")).await;
        assert_eq!(slow.read_reply().await.unwrap().status, 100);
        slow.send(start).await;

        assert_eq!(Client::connect(&dataplane).await.get("/").await.text(), "#1  0 0");

        slow.send(end).await;
        assert_eq!(slow.read_reply().await.unwrap().text(), expected);
    }
}

#[tokio::test]
async fn an_http2_upload_is_buffered_and_gets_a_length() {
    let dataplane = buffering_proxy(&Counter::default(), test_limits(), None).await;
    let stream = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let (response, mut body) = client.send_request(Request::post("http://a/").body(()).unwrap(), false).unwrap();
    body.send_data(vec![b'x'; BUFFER_BYTES - 1].into(), false).unwrap();
    body.send_data(Bytes::from_static(b"x"), true).unwrap();

    let text = response.await.unwrap().into_body().data().await.unwrap().unwrap();
    assert_eq!(text, format!("#1 {BUFFER_BYTES} {BUFFER_BYTES} 0"));
    assert_eq!(times_reached(&dataplane, REQUEST_BUFFER_SIZE_LIMIT), 0);
}

#[tokio::test]
async fn beyond_a_limit_the_rest_is_streamed_and_the_limit_is_counted() {
    const LENGTH: usize = 2 * BUFFER_BYTES;

    for (buffered_bytes_max, limit) in [(BUFFER_BYTES, REQUEST_BUFFER_SIZE_LIMIT), (0, REQUEST_BUFFER_MEMORY_LIMIT)] {
        let heads = Counter::default();
        let dataplane = buffering_proxy(&heads, Limits { buffered_bytes_max, ..test_limits() }, None).await;
        let mut client = Client::connect(&dataplane).await;

        // The second request needs the memory of the first.
        for number in 1..=2 {
            client.send(format!("{POST}Content-Length: {LENGTH}\r\n\r\n")).await;
            client.send(vec![b'x'; LENGTH - 1]).await;
            wait_until("the replica has the head", || heads.get() == number).await;
            client.send("x").await;

            assert_eq!(client.read_reply().await.unwrap().text(), format!("#{number} {LENGTH} {LENGTH} 0"));
            assert_eq!(times_reached(&dataplane, limit), number, "{limit}");
        }
    }
}

#[tokio::test]
async fn a_body_that_stalls_or_exceeds_max_body_never_reaches_a_replica() {
    let heads = Counter::default();
    let limits = Limits { body_idle_time_max: Duration::from_millis(200), ..test_limits() };
    let dataplane = buffering_proxy(&heads, limits, Some(Memory(4))).await;

    for (rest, status) in [
        ("Content-Length: 4\r\n\r\nab", 408),
        ("Transfer-Encoding: chunked\r\n\r\n5\r\nabcde\r\n0\r\n\r\n", 413),
        ("Content-Length: 5\r\nExpect: 100-continue\r\n\r\n", 413),
    ] {
        let mut client = Client::connect(&dataplane).await;
        client.send(format!("{POST}{rest}")).await;
        assert_eq!(client.read_reply().await.unwrap().status, status, "{rest}");
    }
    assert_eq!(heads.get(), 0);
}

#[tokio::test]
async fn grpc_calls_and_upgrades_are_not_buffered() {
    for fields in
        ["Content-Type: application/grpc\r\nTransfer-Encoding: chunked", "Connection: upgrade\r\nUpgrade: websocket"]
    {
        let heads = Counter::default();
        let dataplane = buffering_proxy(&heads, test_limits(), None).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(format!("{POST}{fields}\r\n\r\n")).await;
        wait_until("the replica has the head", || heads.get() == 1).await;
    }
}

#[tokio::test]
async fn a_closing_proxy_selects_the_replica_and_streams_the_rest() {
    let heads = Counter::default();
    let dataplane = buffering_proxy(&heads, test_limits(), None).await;
    let mut client = Client::connect(&dataplane).await;
    client.send(format!("{POST}Content-Length: 4\r\nExpect: 100-continue\r\n\r\n")).await;
    assert_eq!(client.read_reply().await.unwrap().status, 100);
    client.send("ab").await;

    let upload = async {
        wait_until("the replica has the head", || heads.get() == 1).await;
        client.send("cd").await;
        client.read_reply().await.unwrap()
    };
    let ((), reply) = tokio::join!(dataplane.shutdown(DEADLINE), upload);

    assert_eq!(reply.text(), "#1 4 4 0");
}
