//! The sockets of modules, and the pool of their HTTP connections.

use std::sync::atomic::{AtomicUsize, Ordering};

use orca_model::id::{Label, ServiceName};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// Forwards port 5432 of every service to one address.
struct OnePort(SocketAddr);

impl ServicePorts for OnePort {
    fn admit(&self, _: &Label, _: &ServiceName, port: u16) -> Option<ConnectionHandler> {
        let address = self.0;
        let handler = move |mut caller: TcpStream| {
            tokio::spawn(async move {
                let mut replica = TcpStream::connect(address).await.unwrap();
                drop(tokio::io::copy_bidirectional(&mut caller, &mut replica).await);
            });
        };
        (port == 5432).then(|| Box::new(handler) as ConnectionHandler)
    }
}

#[tokio::test]
async fn a_socket_reaches_a_service_by_name_at_an_admitted_port() {
    for bytes in [system(), concurrent()] {
        let fixture = Fixture::new();
        let proxy = proxy(&[]).await;
        let address = start_backend().await;
        let module = fixture.module(bytes, |config| {
            config.services = proxy.services();
            config.service_ports = Some(Arc::new(OnePort(address)));
        });
        let module = module.await;

        for host in ["store", "STORE.shop", "store.shop.orca.internal."] {
            let (_, received) = fetch(&module, &format!("/tcp?{host}:5432")).await;
            assert!(received.ends_with("12 ropes\n"), "{host}: {received}");
        }

        for (destination, line) in [
            ("store:22", "connection to shop/store at port 22 refused"),
            ("store.blog:5432", "lookup of store.blog refused: it is not a service of this project"),
            ("240.0.0.1:5432", "connection to 240.0.0.1:5432 refused"),
        ] {
            assert_eq!(fetch(&module, &format!("/tcp?{destination}")).await.0, StatusCode::BAD_GATEWAY);
            fixture.wait_for_log_line(line).await;
        }
    }
}

#[tokio::test]
async fn a_socket_needs_a_listed_host_and_port_and_an_allowed_address() {
    for bytes in [system(), concurrent()] {
        let fixture = Fixture::new();
        let address = start_backend().await;
        let unlisted_port = start_backend().await.port();
        let listed = format!("localhost:{}", address.port());
        let module = fixture.module(bytes, |config| config.limits.outbound = SortedSet::from([listed.clone()])).await;
        let assert_refused = async |destination: &str, setting: &str| {
            assert_eq!(fetch(&module, &format!("/tcp?{destination}")).await.0, StatusCode::BAD_GATEWAY);
            fixture.wait_for_log_line(setting).await;
        };

        assert_refused(&listed, "`[policy] allow_outbound` in cluster.toml").await;
        fixture.engine.allow_outbound(&SortedSet::from([address.ip().into()]));
        assert!(fetch(&module, &format!("/tcp?{listed}")).await.1.ends_with("12 ropes\n"));

        let other_port = format!("localhost:{unlisted_port}");
        assert_refused(&other_port, &format!("add \"{other_port}\" to `outbound`")).await;
        assert_refused(&address.to_string(), &format!("connection to {address} refused: it is not a service")).await;
    }
}

#[tokio::test]
async fn an_instance_cannot_listen_or_use_up_the_descriptors_of_the_process() {
    let fixture = Fixture::new();
    let module = fixture.module(system(), |_| {}).await;
    assert!(fetch(&module, "/listen?8080").await.1.contains("access-denied"));
    fixture.wait_for_log_line("listening at 127.0.0.1:8080 refused").await;

    let error = module.call(get("/leak"), None).await.expect_err("it never responds");
    assert!(matches!(error, CallError::TooManyDescriptors), "{error:?}");
}

/// A server that closes each connection when it has received one request more than `requests`, and counts the connections.
async fn start_keep_alive_backend(requests: usize) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connections = Arc::new(AtomicUsize::new(0));

    let counter = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut served = 0;
                while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) && served < requests {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
                    served += 1;
                }
            });
        }
    });
    (address, connections)
}

#[tokio::test]
async fn requests_share_connections_and_one_that_the_server_closes_is_replaced() {
    let fixture = Fixture::new();
    let (address, connections) = start_keep_alive_backend(10).await;
    let proxy = proxy(&[address]).await;
    let module = fixture.probe(|config| config.services = proxy.services()).await;

    for _ in 0..30 {
        assert_eq!(fetch(&module, "/fetch?http://store/stock").await, (StatusCode::OK, "ok".to_owned()));
    }
    // A connection is also replaced if a busy machine delays its task.
    assert!((3..15).contains(&connections.load(Ordering::Relaxed)), "{connections:?}");
    wait_for_in_flight(&proxy, 0).await;
}
