//! Tests WebSockets and other protocols that start with an HTTP upgrade.

use std::sync::Arc;
use std::time::Duration;

use orca_model::id::{ReplicaId, Revision};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fixtures::*;

const UPGRADE_REQUEST: &str = "GET /ws HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

/// Accepts the upgrade, sends a greeting immediately, and echoes.
async fn spawn_echo_server() -> std::net::SocketAddr {
    spawn_tcp_server(|mut stream| async move {
        let head = read_head(&mut stream).await.unwrap();
        assert!(head.contains("upgrade: websocket") && head.to_lowercase().contains("connection: upgrade"), "{head}");
        let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello";
        stream.write_all(switching.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await
}

#[tokio::test]
async fn a_websocket_outlives_a_change_of_tables() {
    let one = spawn_echo_server().await;
    let two = spawn_named_server("two").await;

    let dataplane = start_proxy(&[(1, one)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send(UPGRADE_REQUEST).await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!((reply.status, reply.header("upgrade")), (101, Some("websocket")));
    assert_eq!(client.read_bytes(5).await.unwrap(), b"hello");
    dataplane.apply(routing_tables(&[(2, two)])).await;

    // The message is invalid as HTTP, and larger than any buffer of the proxy.
    let message = b"\r\r\n\n\0GET".repeat(50_000);
    let (mut read, mut write) = client.stream.split();
    let sending = async { write.write_all(&message).await.unwrap() };
    let mut echoed = vec![0; message.len()];
    let receiving = async { read.read_exact(&mut echoed).await.unwrap() };
    tokio::join!(sending, receiving);
    assert_eq!(echoed, message);

    let before = traffic(&dataplane);
    assert_eq!((before.in_flight[&ReplicaId(1)].upgraded, before.in_flight[&ReplicaId(1)].requests), (1, 0));
    assert_eq!(before.services[&test_service_name()].total().requests, 0, "it has not ended");

    drop(client);
    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().requests == 1).await;
    let after = traffic(&dataplane);
    let counters = &after.services[&test_service_name()].revisions[&Revision(1)];
    assert_eq!((counters.statuses, counters.interrupted), ([1, 0, 0, 0, 0], 0));
    wait_until("the replica is free", || traffic(&dataplane).in_flight.is_empty()).await;
}

#[tokio::test]
async fn a_websocket_that_ends_because_its_replica_is_stopped_is_counted_as_aborted() {
    for (is_stopped, cut) in [(false, 0), (true, 1)] {
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let address = spawn_tcp_server(move |mut stream| {
            let mut stopped = stopped.clone();
            async move {
                read_head(&mut stream).await.unwrap();
                let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
                stream.write_all(switching.as_bytes()).await.unwrap();
                stopped.wait_for(|stop| *stop).await.unwrap();
            }
        })
        .await;

        let dataplane = start_proxy(&[(1, address)]).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(UPGRADE_REQUEST).await;
        assert_eq!(client.read_reply().await.unwrap().status, 101);
        if is_stopped {
            dataplane.apply(routing_tables(&[])).await;
        }
        stop.send(true).unwrap();
        assert!(client.read_until_closed().await.is_empty());

        drop(client);
        wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().requests == 1).await;
        assert_eq!(traffic(&dataplane).services[&test_service_name()].total().interrupted, cut);
    }
}

#[tokio::test]
async fn an_upgraded_connection_is_cut_by_a_shutdown() {
    let dataplane = start_proxy(&[(1, spawn_echo_server().await)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send(UPGRADE_REQUEST).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    dataplane.clone().shutdown(Duration::from_millis(20)).await;
    client.read_until_closed().await;
    let total = traffic(&dataplane).services[&test_service_name()].total();
    assert_eq!((total.requests, total.interrupted), (1, 1));
}

/// Bytes that are invalid HTTP, or that the proxy would alter for hyper.
const NOT_HTTP: &[u8] = b"GET /\"<`\xff> HTTP/1.1\r\n\r\n\x82\x85\r\n\n\"\xff\xfe\r\r\0GET";

#[tokio::test]
async fn data_pipelined_after_an_upgrade_request_reaches_the_replica_unchanged() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            released.wait_for(|release| *release).await.unwrap();
            let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
            stream.write_all(switching.as_bytes()).await.unwrap();
            let (mut read, mut write) = stream.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    // The data follows the upgrade request in the same write.
    client.send([UPGRADE_REQUEST.as_bytes(), NOT_HTTP].concat()).await;
    wait_until("it is in flight", || traffic(&dataplane).in_flight.contains_key(&ReplicaId(1))).await;

    // More data arrives before the replica has accepted the upgrade, and it needs several reads.
    let more = NOT_HTTP.repeat(5_000);
    client.send(&more).await;

    release.send(true).unwrap();
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    assert_eq!(client.read_bytes(NOT_HTTP.len()).await.unwrap(), NOT_HTTP);
    assert!(client.read_bytes(more.len()).await.unwrap() == more);
}

#[tokio::test]
async fn data_after_a_declined_upgrade_is_parsed_as_http() {
    let address = spawn_tcp_server(|mut stream| async move {
        // Unusual bytes in a target are forwarded unchanged.
        while let Ok(head) = read_bytes_of_head(&mut stream).await {
            let line = head.split(|byte| *byte == b'\r').next().unwrap();
            let reply = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", line.len());
            stream.write_all(&[reply.as_bytes(), line].concat()).await.unwrap();
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    let first = b"GET /first HTTP/1.1\r\nHost: a\r\n\r\n";
    let odd = b"GET /\"<`\xff> HTTP/1.1\r\nHost: a\r\n\r\n";
    client.send([first, UPGRADE_REQUEST.as_bytes(), odd, UPGRADE_REQUEST.as_bytes(), NOT_HTTP].concat()).await;
    for line in [&b"GET /first HTTP/1.1"[..], b"GET /ws HTTP/1.1", b"GET /\"<`\xff> HTTP/1.1", b"GET /ws HTTP/1.1"] {
        assert_eq!(client.read_reply().await.unwrap().body, line);
    }
    assert_eq!(client.read_reply().await.unwrap().status, 400, "without a Host");
    // The data is also parsed as HTTP if it arrives after the response, and if the client has half-closed.
    let mut client = Client::connect(&dataplane).await;
    client.send(UPGRADE_REQUEST).await;
    assert_eq!(client.read_reply().await.unwrap().status, 200);
    client.send([UPGRADE_REQUEST.as_bytes(), first].concat()).await;
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.read_reply().await.unwrap().body, b"GET /ws HTTP/1.1");
    assert_eq!(client.read_reply().await.unwrap().body, b"GET /first HTTP/1.1");
    assert!(client.read_until_closed().await.is_empty());
}

async fn read_bytes_of_head(stream: &mut tokio::net::TcpStream) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    Ok(head)
}

/// An unmasked server frame. Every byte of its payload looks like the start of a Close frame.
fn frame(first: u8, length: u16) -> Vec<u8> {
    let mut frame = vec![first, 126];
    frame.extend(length.to_be_bytes());
    frame.resize(frame.len() + usize::from(length), 0x88);
    frame
}

/// Reads a server frame and returns its first byte and payload.
async fn read_frame(client: &mut Client) -> std::io::Result<(u8, Vec<u8>)> {
    let head = client.read_bytes(2).await?;
    let length = match head[1] {
        126 => {
            let length = client.read_bytes(2).await?;
            usize::from(u16::from_be_bytes([length[0], length[1]]))
        }
        short => usize::from(short),
    };
    Ok((head[0], client.read_bytes(length).await?))
}

#[tokio::test]
async fn a_draining_replicas_websocket_is_closed_at_a_frame_boundary_even_mid_message() {
    const CLIENTS: u64 = 20;
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    // The replica sends one endless message, and writes each frame in pieces.
    let address = spawn_tcp_server(move |mut stream| {
        let sender = sender.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
            stream.write_all(switching.as_bytes()).await.unwrap();
            let (mut read, mut write) = stream.split();
            let send_frames = async {
                let mut first = 0x02;
                loop {
                    for piece in frame(std::mem::take(&mut first), 40_000).chunks(999) {
                        write.write_all(piece).await?;
                    }
                }
            };

            let mut received = Vec::new();
            let _: Option<std::io::Result<()>> = tokio::select! {
                ended = send_frames => Some(ended),
                _ = read.read_to_end(&mut received) => None,
            };
            sender.send(received).unwrap();
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut clients = tokio::task::JoinSet::new();
    let proxy_address = dataplane.addresses()[0];
    for _ in 0..CLIENTS {
        clients.spawn(async move {
            let mut client = Client::connect_to(proxy_address).await.unwrap();
            client.send(UPGRADE_REQUEST).await;
            assert_eq!(client.read_reply().await.unwrap().status, 101);
            let mut first = 0x02;
            loop {
                match read_frame(&mut client).await.unwrap() {
                    (0x88, payload) if payload.len() < 126 => {
                        assert_eq!(payload[..2], 1012_u16.to_be_bytes());
                        break;
                    }
                    (first_byte, payload) => {
                        assert_eq!((first_byte, payload.len()), (std::mem::take(&mut first), 40_000));
                        assert!(payload.iter().all(|byte| *byte == 0x88));
                    }
                }
            }

            client.send([0x88, 0x82, 0, 0, 0, 0, 3, 0xf4]).await;
            assert!(client.read_until_closed().await.is_empty(), "data followed the Close frame");
        });
    }
    wait_until("all are upgraded", || {
        traffic(&dataplane).in_flight.get(&ReplicaId(1)).is_some_and(|flight| u64::from(flight.upgraded) == CLIENTS)
    })
    .await;

    let mut upstream = upstream(&[]);
    upstream.leaving = [(ReplicaId(1), Duration::from_millis(500))].into();
    dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;
    while let Some(done) = clients.join_next().await {
        done.unwrap();
    }

    wait_until("all are counted", || traffic(&dataplane).services[&test_service_name()].total().requests == CLIENTS)
        .await;
    let total = traffic(&dataplane).services[&test_service_name()].total();
    assert_eq!((total.drained_websockets, total.interrupted, total.statuses), (CLIENTS, 0, [CLIENTS, 0, 0, 0, 0]));
    for _ in 0..CLIENTS {
        // The client's reply, or the proxy's if the client's had not arrived.
        let received = tokio::time::timeout(DEADLINE, receiver.recv()).await.unwrap().unwrap();
        assert!(received.is_empty() || received.starts_with(&[0x88, 0x82]) && received.len() == 8, "{received:?}");
    }
}

#[tokio::test]
async fn a_websocket_that_the_client_has_closed_is_not_cut_by_the_drain_deadline() {
    const CLOSE: [u8; 6] = [0x88, 0x80, 0, 0, 0, 0];
    let address = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await.unwrap();
        let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream.write_all(switching.as_bytes()).await.unwrap();
        stream.read_exact(&mut [0; CLOSE.len()]).await.unwrap();
        stream.write_all(&[0x88, 0]).await.unwrap();
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send(UPGRADE_REQUEST).await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    client.send(CLOSE).await;
    assert_eq!(read_frame(&mut client).await.unwrap(), (0x88, Vec::new()));

    // The closing handshake is complete, but the client keeps its socket open past the deadline.
    let mut upstream = upstream(&[]);
    upstream.leaving = [(ReplicaId(1), Duration::ZERO)].into();
    dataplane.apply(Arc::new(tables_with_upstream(upstream))).await;

    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().requests == 1).await;
    assert_eq!(traffic(&dataplane).services[&test_service_name()].total().interrupted, 0);
}

#[tokio::test]
async fn only_the_replica_can_agree_to_an_upgrade() {
    // The replica declines, so the following bytes are a normal request and are not tunnelled.
    let dataplane = start_proxy(&[(1, spawn_named_server("no").await)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send(format!("{UPGRADE_REQUEST}GET /second HTTP/1.1\r\nHost: a\r\n\r\n")).await;
    for _ in 0..2 {
        let reply = client.read_reply().await.unwrap();
        assert_eq!((reply.status, reply.text()), (200, "no"));
    }
    assert_eq!(traffic(&dataplane).services[&test_service_name()].total().requests, 2);
}

#[tokio::test]
async fn a_replica_cannot_switch_protocols_without_an_upgrade_request() {
    let address = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await.unwrap();
        let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream.write_all(switching.as_bytes()).await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 502);
    // An upgrade to cleartext HTTP/2 is not forwarded, so the replica's 101 is invalid here too.
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n").await;
    assert_eq!(client.read_reply().await.unwrap().status, 502);
}
