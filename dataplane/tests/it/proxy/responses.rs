//! Tests the handling of complete, partial, early and invalid replica responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::id::ReplicaId;
use orca_model::report::traffic::{Counters, ResponseDefect};
use orca_model::resource::Memory;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fixtures::*;

/// A replica that responds to every request with these bytes and closes.
async fn canned_replica(bytes: impl AsRef<[u8]> + Send + Sync + 'static) -> SocketAddr {
    let bytes = Arc::new(bytes);
    spawn_tcp_server(move |mut stream| {
        let bytes = Arc::clone(&bytes);
        async move {
            read_head(&mut stream).await;
            stream.write_all((*bytes).as_ref()).await.unwrap();
        }
    })
    .await
}

#[tokio::test]
async fn the_client_receives_all_of_a_truncated_response() {
    let large = format!("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n{}end", "x".repeat(200_000));
    for (response, end) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 30\r\n\r\nabc", "\r\n\r\nabc"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 30\r\nX-Last: 1\r\n\r\n", "\r\n\r\n"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n", "\r\n\r\n3\r\nabc\r\n"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nx\r\n", "\r\n\r\n3\r\nabc\r\n"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "\r\n\r\n"),
        (large.as_str(), "xend"),
    ] {
        let dataplane = start_proxy(&[(1, canned_replica(response.to_owned()).await)]).await;
        for _ in 0..30 {
            let mut client = Client::connect(&dataplane).await;
            client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
            let received = String::from_utf8(client.read_until_closed().await).unwrap();
            assert!(
                received.starts_with("HTTP/1.1 200 ") && received.ends_with(end),
                "{:?} of {:?}",
                received.len(),
                response.len()
            );
        }
        wait_until("all are counted", || traffic(&dataplane).services[&test_service_name()].total().interrupted == 30)
            .await;
        let defects = traffic(&dataplane).defects[&ReplicaId(1)].clone();
        assert_eq!(defects.counts.values().sum::<u64>(), 30, "{defects:?}");
    }
}

#[tokio::test]
async fn an_invalid_response_is_counted_and_becomes_a_502_with_the_reason() {
    let many = format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n{}\r\n", "A: b\r\n".repeat(9000));
    let large = format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nA: {}\r\n\r\n", "x".repeat(70_000));
    for (response, defect, message) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", ResponseDefect::Length, "Content-Length"),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            ResponseDefect::LengthAndEncoding,
            "both Content-Length and Transfer-Encoding",
        ),
        (
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
            ResponseDefect::Encoding,
            "Transfer-Encoding is not chunked",
        ),
        ("HTTP/1.1 200 OK\r\nA : b\r\n\r\n", ResponseDefect::SpaceBeforeColon, "before the colon"),
        ("HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\n\r\n", ResponseDefect::Switch, "101"),
        ("HTTP/1.1 200 OK\r\nConte", ResponseDefect::HeadTruncated, "ended in the middle of its header"),
        ("SSH-2.0-OpenSSH\r\n", ResponseDefect::Syntax, "not valid HTTP"),
        (many.as_str(), ResponseDefect::HeadTooLarge, "`response_head_max`"),
        (large.as_str(), ResponseDefect::HeadTooLarge, "`response_head_max`"),
    ] {
        let dataplane = start_proxy(&[(1, canned_replica(response.to_owned()).await)]).await;
        let mut client = Client::connect(&dataplane).await;
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!(reply.status, 502);
        assert!(reply.text().contains(message), "{defect:?}: {}", reply.text());
        let traffic = traffic(&dataplane);
        assert_eq!(traffic.services[&test_service_name()].total().defects, [(defect, 1)].into());
        assert_eq!(traffic.defects[&ReplicaId(1)].counts, [(defect, 1)].into());
        assert!(traffic.defects[&ReplicaId(1)].last.0 > 0);
    }

    let dataplane = start_proxy(&[(1, canned_replica("").await)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert!(
        reply.status == 502 && reply.text().contains("closed the connection before it responded"),
        "{}",
        reply.text()
    );
    assert_eq!(
        traffic(&dataplane).services[&test_service_name()].total().defects,
        [(ResponseDefect::NoResponse, 1)].into()
    );
}

#[tokio::test]
async fn a_large_head_is_forwarded_up_to_the_services_limit() {
    let cookies: String = (0..15).map(|number| format!("Set-Cookie: c{number}={}\r\n", "x".repeat(4000))).collect();
    let many: String = (0..140).map(|number| format!("X-{number}: 1\r\n")).collect();
    for fields in [cookies.as_str(), many.as_str()] {
        let address = canned_replica(format!("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n{fields}\r\nok")).await;

        let dataplane = start_proxy(&[(1, address)]).await;
        let reply = Client::connect(&dataplane).await.get("/").await;
        assert_eq!((reply.status, reply.text()), (200, "ok"));
        assert!(reply.header("set-cookie").or(reply.header("x-139")).is_some());
    }

    let address =
        canned_replica(format!("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nA: {}\r\n\r\nok", "x".repeat(200_000))).await;
    for (limit, status) in [(4 << 10, 502), (199_000, 502), (1 << 20, 200)] {
        let mut upstream = upstream(&[(1, address)]);
        upstream.response_head_max = Some(Memory(limit));
        let dataplane = start_dataplane(1, test_limits());
        dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;
        assert_eq!(Client::connect(&dataplane).await.get("/").await.status, status, "{limit}");
    }
}

#[tokio::test]
async fn a_reason_phrase_is_forwarded_unchanged() {
    for line in ["HTTP/1.1 599 Disk on fire", "HTTP/1.1 200 Fine", "HTTP/1.1 404 Not Found"] {
        let dataplane = start_proxy(&[(1, canned_replica(format!("{line}\r\nContent-Length: 0\r\n\r\n")).await)]).await;
        let reply = Client::connect(&dataplane).await.get("/").await;
        assert!(reply.head.starts_with(&format!("{line}\r\n")), "{}", reply.head);
    }
}

#[tokio::test]
async fn an_informational_response_is_forwarded_immediately() {
    let proceed = Arc::new(tokio::sync::Notify::new());
    let address = spawn_tcp_server({
        let proceed = Arc::clone(&proceed);
        move |mut stream| {
            let proceed = Arc::clone(&proceed);
            async move {
                while read_head(&mut stream).await.is_some() {
                    stream
                        .write_all(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nConnection: X-Hop\r\nX-Hop: 1\r\n\r\n")
                        .await
                        .unwrap();
                    proceed.notified().await;
                    stream.write_all(b"HTTP/1.1 102 Processing\r\n\r\n").await.unwrap();
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
                }
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    // With two pipelined requests, the interim response of the second follows the first response.
    client.send("GET /1 HTTP/1.1\r\nHost: a\r\n\r\nGET /2 HTTP/1.1\r\nHost: a\r\n\r\n").await;
    for _ in 0..2 {
        let hints = client.read_reply().await.unwrap();
        assert_eq!(
            (hints.status, hints.header("link"), hints.header("x-hop")),
            (103, Some("</a.css>; rel=preload"), None)
        );
        proceed.notify_one();
        assert_eq!(client.read_reply().await.unwrap().status, 102);
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }

    let mut old = Client::connect(&dataplane).await;
    proceed.notify_one();
    old.send("GET / HTTP/1.0\r\n\r\n").await;
    let received = String::from_utf8(old.read_until_closed().await).unwrap();
    assert!(
        received.starts_with("HTTP/1.0 200 ") && received.ends_with("ok"),
        "HTTP/1.0 knows no such thing: {received}"
    );
}

fn head_expecting_continue(path: &str, version: &str) -> String {
    format!("POST {path} HTTP/{version}\r\nHost: a\r\nContent-Length: 5\r\nExpect: 100-Continue\r\n\r\n")
        .replace("-C", "-c")
}

#[tokio::test]
async fn the_replica_decides_on_100_continue() {
    // The replica rejects the body, requests it, or waits for it without responding.
    let address = spawn_tcp_server(|mut stream| async move {
        let head = read_head(&mut stream).await.unwrap();
        assert_eq!(head.contains("\r\nexpect: 100-continue\r\n"), !head.contains("/old"), "{head}");
        if head.contains("/refuse") {
            let refusal = b"HTTP/1.1 417 Expectation Failed\r\nContent-Length: 2\r\n\r\nno";
            stream.write_all(refusal).await.unwrap();
            let mut rest = Vec::new();
            let _ = stream.read_to_end(&mut rest).await;
            assert_eq!(rest, b"", "it did not ask for the body");
            return;
        }
        if head.contains("/ask") {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.unwrap();
        }
        let mut body = [0; 5];
        stream.read_exact(&mut body).await.unwrap();
        let reply = [b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", &body[..]].concat();
        stream.write_all(&reply).await.unwrap();
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;

    for _ in 0..10 {
        let mut client = Client::connect(&dataplane).await;
        client.send(head_expecting_continue("/refuse", "1.1")).await;
        let received = String::from_utf8(client.read_until_closed().await).unwrap();
        assert!(received.starts_with("HTTP/1.1 417 ") && received.ends_with("no"), "{received}");
        assert!(received.contains("\r\nconnection: close\r\n"), "the body could be taken for a request: {received}");

        let mut client = Client::connect(&dataplane).await;
        client.send(head_expecting_continue("/ask", "1.1")).await;
        assert_eq!(client.read_reply().await.unwrap().status, 100);
        client.send("hello").await;
        assert_eq!(client.read_reply().await.unwrap().text(), "hello");

        // A client does not wait forever, and one that sends everything immediately does not wait either.
        let mut client = Client::connect(&dataplane).await;
        client.send(head_expecting_continue("/wait", "1.1")).await;
        wait_until("it is in flight", || !traffic(&dataplane).in_flight.is_empty()).await;
        client.send("hello").await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!((reply.status, reply.text()), (200, "hello"));
        let mut client = Client::connect(&dataplane).await;
        client.send(head_expecting_continue("/wait", "1.1") + "hello").await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!((reply.status, reply.text()), (200, "hello"), "it needs no 100 Continue");

        let mut client = Client::connect(&dataplane).await;
        client.send(head_expecting_continue("/old", "1.0") + "hello").await;
        assert!(client.read_until_closed().await.ends_with(b"hello"));
    }
}

#[tokio::test]
async fn a_half_closed_client_gets_its_response() {
    let proceed = Arc::new(tokio::sync::Notify::new());
    let address = spawn_tcp_server({
        let proceed = Arc::clone(&proceed);
        move |mut stream| {
            let proceed = Arc::clone(&proceed);
            async move {
                while read_head(&mut stream).await.is_some() {
                    proceed.notified().await;
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nsl").await.unwrap();
                    proceed.notified().await;
                    stream.write_all(b"owl").await.unwrap();
                }
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    client.stream.shutdown().await.unwrap();
    wait_until("it is in flight", || !traffic(&dataplane).in_flight.is_empty()).await;
    proceed.notify_one();
    assert!(client.read_bytes(15).await.unwrap().starts_with(b"HTTP/1.1 200 OK"));
    proceed.notify_one();
    let received = String::from_utf8(client.read_until_closed().await).unwrap();
    assert!(received.ends_with("slowl"), "{received}");
    assert_eq!(traffic(&dataplane).services[&test_service_name()].total().statuses, [0, 1, 0, 0, 0]);
}

/// Together, the hints exceed the buffers between a replica and a client that does not read.
const HINT_BYTES: usize = 30_000;
const HINT_COUNT: usize = 600;

fn is_late(counters: &Counters) -> bool {
    counters.defects.contains_key(&ResponseDefect::Late)
}

#[tokio::test]
async fn a_final_response_never_interrupts_a_partly_written_informational_one() {
    // For `/hints`, sends more than the client reads, and no final response.
    let address = spawn_tcp_server(|mut stream| async move {
        let hint = format!("HTTP/1.1 103 Early Hints\r\nLink: {}\r\n\r\n", "x".repeat(HINT_BYTES));
        while let Some(head) = read_head(&mut stream).await {
            if !head.starts_with("GET /hints ") {
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                continue;
            }
            for _ in 0..HINT_COUNT {
                if stream.write_all(hint.as_bytes()).await.is_err() {
                    return;
                }
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[]).await;
    let mut upstream = upstream(&[(1, address)]);
    upstream.response_timeout = Duration::from_millis(200);
    dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET /hints HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("the replica is late", || {
        traffic(&dataplane).services[&test_service_name()].revisions.values().any(is_late)
    })
    .await;

    let mut hints = 0;
    let reply = loop {
        let reply = client.read_reply().await.unwrap();
        if reply.status != 103 {
            break reply;
        }
        assert_eq!(reply.header("link").map(str::len), Some(HINT_BYTES));
        hints += 1;
    };

    assert_eq!(reply.status, 504);
    assert!(hints < HINT_COUNT, "it took them all, so none was stuck: the test proves nothing");
    assert_eq!(client.get("/").await.status, 204, "nothing is left over");
}
