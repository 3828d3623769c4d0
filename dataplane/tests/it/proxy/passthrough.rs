//! Tests `tls_passthrough`: connections reach a replica undecrypted, by their server name.

use std::net::SocketAddr;
use std::sync::Arc;

use orca_dataplane::DataPlane;
use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::route::{RouteKey, Tables};
use orca_model::spec::edge::{Edge, Tls};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConnection, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::fixtures::*;
use super::tls::{TestCa, TlsTables, client_config_trusting, config, connect, start_with};

/// `shop/web` at every host, and a service with passthrough at the host `a`.
async fn passthrough_tables(tls_server: SocketAddr, edge: Edge) -> Tables {
    let mut tables = tables_with_upstream(upstream(&[(1, spawn_named_server("other").await)]));
    let name: ServiceName = "shop/proxy".parse().unwrap();
    let mut proxy = upstream(&[(2, spawn_named_server("plain").await)]);
    proxy.edge = Edge { tls: Tls::Off, tls_passthrough: Some(tls_server.port()), ..edge };

    let routes = [("*/", test_service_name()), ("a/", name.clone())];
    let routes = routes.map(|(route, service)| (RouteKey::try_from(route.to_owned()).unwrap(), service));
    tables.routes = SortedMap::from(routes).into();
    tables.services.insert(name, Arc::new(proxy));
    tables
}

/// A server for the host `a` that greets each client and then echoes its bytes.
async fn spawn_tls_server(authority: &TestCa) -> SocketAddr {
    let (chain, key) = authority.issue("a");
    let chain = vec![CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()];
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config = ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    spawn_tcp_server(move |stream| {
        let accepting = acceptor.accept(stream);
        async move {
            let (mut reader, mut writer) = tokio::io::split(accepting.await.unwrap());
            writer.write_all(b"own").await.unwrap();
            // The client may close without a TLS alert.
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        }
    })
    .await
}

async fn start_with_tables(tables: Tables, authority: &TestCa) -> DataPlane {
    let dataplane = start_with(config());
    TlsTables::new(tables, authority).apply(&dataplane).await;
    dataplane
}

#[tokio::test]
async fn only_connections_for_the_domain_reach_the_replica_undecrypted() {
    let own_ca = TestCa::new();
    let proxy_ca = TestCa::new();
    let tables = passthrough_tables(spawn_tls_server(&own_ca).await, Edge::default()).await;
    let dataplane = start_with_tables(tables, &proxy_ca).await;

    let mut relayed = connect(&dataplane, &client_config_trusting(&own_ca, &[]), "a").await.unwrap();
    assert_eq!(relayed.read_bytes(3).await.unwrap(), b"own");

    let mut plain = Client::connect(&dataplane).await;
    assert_eq!(plain.get("/.well-known/acme-challenge/token").await.text(), "plain");

    let mut terminated = connect(&dataplane, &client_config_trusting(&proxy_ca, &[]), "b").await.unwrap();
    terminated.send("GET / HTTP/1.1\r\nHost: b\r\n\r\n").await;
    assert_eq!(terminated.read_reply().await.unwrap().text(), "other");
    let misdirected = terminated.get("/").await;
    assert!(misdirected.status == 421 && misdirected.text().contains("serves TLS itself"), "{misdirected:?}");

    // An open connection outlives the removal of its replica from the tables.
    TlsTables::new(tables_with_upstream(upstream(&[])), &proxy_ca).apply(&dataplane).await;
    relayed.send("echo").await;
    assert_eq!(relayed.read_bytes(4).await.unwrap(), b"echo");
}

#[tokio::test]
async fn a_denied_client_is_disconnected() {
    let ca = TestCa::new();
    let edge = Edge { allow: ["10.0.0.0/8".parse().unwrap()].into(), ..Edge::default() };
    let dataplane = start_with_tables(passthrough_tables(spawn_tls_server(&ca).await, edge).await, &ca).await;

    assert!(connect(&dataplane, &client_config_trusting(&ca, &[]), "a").await.is_err());
}

#[tokio::test]
async fn a_client_hello_in_several_records_and_segments_is_relayed_unchanged() {
    let ca = TestCa::new();
    let echo = spawn_tcp_server(|mut stream| async move {
        let (mut reader, mut writer) = stream.split();
        // The client may reset the connection.
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    });
    let dataplane = start_with_tables(passthrough_tables(echo.await, Edge::default()).await, &ca).await;

    let mut client_config = (*client_config_trusting(&ca, &[])).clone();
    client_config.max_fragment_size = Some(64);
    // These make the message longer than one read of the proxy.
    client_config.alpn_protocols = vec![vec![b'x'; 250]; 20];
    let mut session = ClientConnection::new(Arc::new(client_config), ServerName::try_from("a").unwrap()).unwrap();
    let mut hello = Vec::new();
    while session.wants_write() {
        session.write_tls(&mut hello).unwrap();
    }

    for segment_bytes in [1, 7, 1400, hello.len()] {
        let mut stream = TcpStream::connect(dataplane.secure_addresses()[0]).await.unwrap();
        stream.set_nodelay(true).unwrap();
        for segment in hello.chunks(segment_bytes) {
            stream.write_all(segment).await.unwrap();
        }

        let mut echoed = vec![0; hello.len()];
        stream.read_exact(&mut echoed).await.unwrap();
        assert_eq!(echoed, hello);
    }

    let mut truncated = Client::connect_to(dataplane.secure_addresses()[0]).await.unwrap();
    truncated.send(&hello[..100]).await;
    truncated.stream.shutdown().await.unwrap();
    wait_until("the truncated handshake is counted", || traffic(&dataplane).refused.contains_key("tls_left")).await;
}
