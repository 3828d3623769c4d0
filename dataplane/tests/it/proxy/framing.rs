//! Tests that ambiguous requests are rejected.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::fixtures::*;

/// Each case tries to smuggle a second request inside input that some parsers read as one.
const CORPUS: [(&str, &str); 20] = [
    (
        "length, then chunks",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ),
    (
        "chunks, then length",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 4\r\n\r\n0\r\n\r\n",
    ),
    ("two lengths", "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\nContent-Length: 44\r\n\r\n"),
    ("a list of lengths", "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0, 44\r\n\r\n"),
    ("a signed length", "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: +0\r\n\r\n"),
    ("a length in hexadecimal", "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0x0\r\n\r\n"),
    ("a space before the colon", "POST / HTTP/1.1\r\nHost: a\r\nContent-Length : 44\r\n\r\n"),
    (
        "a space before the encoding's colon",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
    ),
    ("a tab before the name", "POST / HTTP/1.1\r\nHost: a\r\n\tContent-Length: 44\r\n\r\n"),
    ("a folded encoding", "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n"),
    ("an unknown encoding", "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: xchunked\r\n\r\n"),
    (
        "an encoding in front of chunked",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: identity, chunked\r\n\r\n0\r\n\r\n",
    ),
    (
        "chunked twice",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ),
    ("chunks in HTTP/1.0", "POST / HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
    ("bare line feeds", "POST / HTTP/1.1\nHost: a\nContent-Length: 0\n\n"),
    ("a bare line feed in front of a field", "GET / HTTP/1.1\r\nHost: a\r\nX: y\nTransfer-Encoding: chunked\r\n\r\n"),
    ("a bare carriage return", "GET / HTTP/1.1\r\nHost: a\r\nX: y\rContent-Length: 44\r\n\r\n"),
    ("a null in a value", "GET / HTTP/1.1\r\nHost: a\r\nX: y\0\r\n\r\n"),
    ("two hosts", "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n"),
    ("no host", "GET / HTTP/1.1\r\n\r\n"),
];

#[tokio::test]
async fn no_smuggled_request_reaches_a_replica() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let address = spawn_tcp_server({
        let seen = Arc::clone(&seen);
        move |mut stream| {
            let seen = Arc::clone(&seen);
            async move {
                while let Some(head) = read_head(&mut stream).await {
                    seen.lock().unwrap().push(head);
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                }
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;

    for (name, request) in CORPUS {
        let is_about_hosts = name.ends_with("host") || name.ends_with("hosts");
        // Sent whole and byte by byte: segmentation must not matter.
        for segment_size in [request.len(), 1] {
            let mut client = Client::connect(&dataplane).await;
            let smuggled = if is_about_hosts { "" } else { "GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n" };
            for piece in request.as_bytes().chunks(segment_size) {
                // It may be refused before all of it is sent.
                let _ = client.stream.write_all(piece).await;
            }
            let _ = client.stream.write_all(smuggled.as_bytes()).await;
            let reply = client.read_reply().await.unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(matches!(reply.status, 400 | 501), "{name}: {}", reply.head);
            if !is_about_hosts {
                assert_eq!(client.read_until_closed().await, b"", "{name}: the connection stays open");
            }
        }
    }
    assert_eq!(*seen.lock().unwrap(), Vec::<String>::new());
}

#[tokio::test]
async fn a_body_that_turns_out_malformed_ends_both_connections() {
    let ended = Counter::default();
    let address = spawn_tcp_server({
        let ended = ended.clone();
        move |mut stream| {
            let ended = ended.clone();
            async move {
                read_head(&mut stream).await.unwrap();
                let mut rest = Vec::new();
                let _ = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut rest).await;
                assert!(!rest.ends_with(b"0\r\n\r\n"), "it looks whole");
                ended.add(1);
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n").await;
    wait_until("it is in flight", || !traffic(&dataplane).in_flight.is_empty()).await;
    client.send("0x\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n").await;
    client.read_until_closed().await;
    wait_until("the replica's connection ends", || ended.get() == 1).await;
}

#[tokio::test]
async fn a_violation_gets_no_error_page_in_the_middle_of_a_response() {
    let address = spawn_tcp_server(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome").await.unwrap();
        let _ = tokio::io::AsyncReadExt::read_u8(&mut stream).await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut response_start = Vec::new();
    while !response_start.ends_with(b"\r\n\r\nsome") {
        response_start.extend(client.read_bytes(1).await.unwrap());
    }
    client.send("\n").await;
    assert_eq!(
        String::from_utf8_lossy(&client.read_until_closed().await),
        "",
        "it would be taken for the rest of the body"
    );
}

#[tokio::test]
async fn a_violation_after_a_complete_request_does_not_become_its_response() {
    let address = spawn_tcp_server(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        let _ = tokio::io::AsyncReadExt::read_u8(&mut stream).await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it is in flight", || !traffic(&dataplane).in_flight.is_empty()).await;
    client.send("\n").await;
    assert_eq!(String::from_utf8_lossy(&client.read_until_closed().await), "");
}

/// A replica's behaviour for a request whose body turns out to be malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplicaState {
    /// It waits for the body's end.
    Waits,
    /// It has started a response, and finishes it when the request body stops.
    IsResponding,
    /// It has sent a complete response without reading the body.
    HasResponded,
}

/// Sends a chunked request that continues with `rest`. Returns all that the replica and the client received.
async fn malformed_chunk(replica: ReplicaState, rest: &'static str) -> (String, String) {
    let (seen, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let address = spawn_tcp_server(move |mut stream| {
        let seen = seen.clone();
        async move {
            let mut received = read_head(&mut stream).await.unwrap().into_bytes();
            match replica {
                ReplicaState::Waits => {}
                ReplicaState::IsResponding => {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf").await.unwrap()
                }
                ReplicaState::HasResponded => {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwhole").await.unwrap();
                }
            }
            // A reset also counts as a close.
            let _ = stream.read_to_end(&mut received).await;
            let _ = stream.write_all(b"half").await;
            seen.send(String::from_utf8(received).unwrap()).unwrap();
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n").await;

    let mut received = Vec::new();
    let response_start: &[u8] = match replica {
        ReplicaState::Waits => b"",
        ReplicaState::IsResponding => b"half",
        ReplicaState::HasResponded => b"whole",
    };
    if replica == ReplicaState::Waits {
        wait_until("it is in flight", || !traffic(&dataplane).in_flight.is_empty()).await;
    }
    while !received.ends_with(response_start) {
        received.extend(client.read_bytes(1).await.unwrap());
    }

    // It may be closed already.
    let _ = client.stream.write_all(rest.as_bytes()).await;
    received.extend(client.read_until_closed().await);

    let seen = tokio::time::timeout(DEADLINE, receiver.recv()).await.unwrap().unwrap();
    (seen, String::from_utf8(received).unwrap())
}

#[tokio::test]
async fn a_request_with_a_malformed_chunk_has_one_response_at_most() {
    for replica in [ReplicaState::Waits, ReplicaState::IsResponding, ReplicaState::HasResponded] {
        for rest in ["0x\r\n\r\n", "0x\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"] {
            let (seen, received) = malformed_chunk(replica, rest).await;
            let context = format!("{replica:?}, {rest:?}: the replica got {seen:?}, the client {received:?}");
            assert_eq!(received.matches("HTTP/1.1 ").count(), 1, "{context}");
            let (status, end) = match replica {
                ReplicaState::Waits => ("HTTP/1.1 400 ", ""),
                ReplicaState::IsResponding => ("HTTP/1.1 200 ", "halfhalf"),
                ReplicaState::HasResponded => ("HTTP/1.1 200 ", "whole"),
            };
            assert!(received.starts_with(status) && received.ends_with(end), "{context}");
            assert!(!seen.contains("smuggled") && !seen.ends_with("0\r\n\r\n"), "{context}");
        }
    }
}

#[tokio::test]
async fn a_malformed_chunk_that_arrives_with_the_head_gets_one_response() {
    let dataplane = start_proxy(&[(1, unused_address())]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0x\r\n\r\n").await;
    let received = String::from_utf8(client.read_until_closed().await).unwrap();
    assert!(received.starts_with("HTTP/1.1 400 ") && received.matches("HTTP/1.1 ").count() == 1, "{received}");
}
