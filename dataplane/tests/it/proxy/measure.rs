//! Tests calls from one service to another's DNS name. The proxy counts them while a canary rollout measures error
//! rates.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use orca_dataplane::DataPlane;
use orca_model::collections::SortedSet;
use orca_model::id::Revision;
use orca_model::route::Upstream;
use orca_model::spec::Edge;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use super::fixtures::*;

/// A service with proxy rules that must not apply to such calls. Its replica responds with 500 and the request's target
/// and header names.
async fn failing_service(measured: bool) -> DataPlane {
    let replica = spawn_http_server(|request| async move {
        let names: SortedSet<&str> = request.headers().keys().map(|name| name.as_str()).collect();
        let text = format!("{} {names:?}", request.uri());
        Response::builder().status(500).body(Full::new(Bytes::from(text))).unwrap()
    })
    .await;
    let deny = SortedSet::from(["0.0.0.0/0".parse().unwrap()]);
    let edge = Edge { strip_prefix: Some("/api".to_owned()), deny, ..Edge::default() };
    let dataplane = start_dataplane(2, test_limits());
    dataplane
        .apply(Arc::new(tables_with_upstream(Upstream {
            is_canary_measured: measured,
            edge,
            ..upstream(&[(1, replica)])
        })))
        .await;
    dataplane
}

/// A caller that has sent these bytes, and the forwarder's end of its connection.
async fn connect_caller(bytes: &str) -> (Client, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut caller = Client::connect_to(listener.local_addr().unwrap()).await.unwrap();
    caller.send(bytes).await;
    let (accepted, _) = listener.accept().await.unwrap();
    if !bytes.is_empty() {
        accepted.readable().await.unwrap();
    }
    (caller, accepted)
}

fn failures(dataplane: &DataPlane) -> u64 {
    traffic(dataplane).services[&test_service_name()].revisions[&Revision(1)].failures()
}

#[tokio::test]
async fn each_call_by_name_counts_and_arrives_unchanged() {
    let dataplane = failing_service(true).await;
    let (mut caller, accepted) = connect_caller("GET /api/../a HTTP/1.1\r\nHost: web\r\nX-Real-IP: a\r\n\r\n").await;
    assert!(dataplane.services().measure(&test_service_name(), &accepted).await);
    drop(accepted);
    let reply = caller.read_reply().await.unwrap();
    assert_eq!((reply.status, reply.text()), (500, r#"/api/../a {"host", "x-real-ip"}"#));
    assert_eq!(caller.get("/api/b").await.text(), r#"/api/b {"host"}"#);
    wait_until("both are counted", || failures(&dataplane) == 2).await;
}

#[tokio::test]
async fn a_call_without_a_host_counts_although_its_caller_has_stopped_sending() {
    let dataplane = failing_service(true).await;
    let (mut caller, accepted) = connect_caller("GET /call HTTP/1.0\r\n\r\n").await;
    caller.stream.shutdown().await.unwrap();
    assert!(dataplane.services().measure(&test_service_name(), &accepted).await);
    drop(accepted);
    assert_eq!(caller.read_reply().await.unwrap().status, 500);
    wait_until("it is counted", || failures(&dataplane) == 1).await;
}

#[tokio::test]
async fn a_connection_that_the_proxy_does_not_take_keeps_all_its_bytes() {
    const HTTP: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
    let measured = failing_service(true).await;
    let plain = failing_service(false).await;
    let stopped = failing_service(true).await;
    stopped.clone().shutdown(DEADLINE).await;
    let http2 = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    for (dataplane, bytes) in
        [(&measured, "PING\r\n"), (&measured, ""), (&measured, http2), (&plain, HTTP), (&stopped, HTTP)]
    {
        let (caller, accepted) = connect_caller(bytes).await;
        assert!(!dataplane.services().measure(&test_service_name(), &accepted).await, "{bytes:?}");
        drop(caller);
        assert_eq!(Client::from_stream(accepted).read_until_closed().await, bytes.as_bytes());
    }
}
