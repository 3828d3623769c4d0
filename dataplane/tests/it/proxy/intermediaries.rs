//! Tests the proxy behind load balancers, and in front of authorization services, other ports and HTTPS replicas.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use orca_dataplane::DataPlane;
use orca_model::ban::BanChange;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, Revision};
use orca_model::route::{Ingress, NoBackendReason, RevisionOverrides, Tables, Upstream};
use orca_model::spec::edge::{Edge, ForwardAuth, PortRoute};
use orca_model::spec::{Protocol, ProxySettings};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

use super::fixtures::*;

const NOT_IN_A_PREFLIGHT: [&str; 3] =
    ["Content-Length: 2\r\n", "Transfer-Encoding: chunked\r\n", "Connection: upgrade\r\nUpgrade: websocket\r\n"];

fn with_edge(backend: SocketAddr, edge: Edge) -> Tables {
    tables_with_upstream(Upstream { edge, ..upstream(&[(1, backend)]) })
}

fn with_settings(tables: Tables, settings: ProxySettings) -> Tables {
    Tables { ingress: Some(Arc::new(Ingress { settings, ..Ingress::default() })), ..tables }
}

async fn proxy_with(tables: Tables) -> DataPlane {
    let dataplane = start_dataplane(1, test_limits());
    dataplane.apply(Arc::new(tables)).await;
    dataplane
}

/// Sends a request on a new connection. `line` is the method and the target.
async fn send_request(dataplane: &DataPlane, line: &str, fields: &str) -> Reply {
    let mut client = Client::connect(dataplane).await;
    client.send(format!("{line} HTTP/1.1\r\nHost: a\r\n{fields}\r\n")).await;
    client.read_reply_with(line.starts_with("HEAD")).await.unwrap()
}

/// A server that responds with the request's target and headers.
async fn spawn_mirror_server() -> SocketAddr {
    spawn_http_server(|request| async move {
        let fields = request.headers().iter().map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
        Response::new(Full::new(Bytes::from(format!("{}\n{}", request.uri(), fields.collect::<String>()))))
    })
    .await
}

#[tokio::test]
async fn a_proxy_header_sets_the_client_only_from_a_listed_source() {
    const REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 192.0.2.99\r\n\r\n";
    const V1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 80\r\n";
    const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f\xc0\0\x02\x08\xc0\0\x02\x01\x0f\xa0\0\x50\x04\0\0";
    let tables = with_edge(spawn_mirror_server().await, Edge::default());
    let from = |network: &str| {
        let settings = ProxySettings { proxy_protocol: [network.parse().unwrap()].into(), ..ProxySettings::default() };
        with_settings(tables.clone(), settings)
    };

    let dataplane = proxy_with(from("127.0.0.1/32")).await;
    for (header, expected) in [(V1, "192.0.2.7"), (V2, "192.0.2.8"), (b"".as_slice(), "127.0.0.1")] {
        let mut client = Client::connect(&dataplane).await;
        for byte in header {
            client.send([*byte]).await;
        }
        client.send(REQUEST).await;
        let reply = client.read_reply().await.unwrap();
        assert!(reply.text().contains(&format!("x-forwarded-for: {expected}\n")), "{}", reply.text());
    }
    let mut client = Client::connect(&dataplane).await;
    client.send(format!("PROXY TCP4 nonsense\r\n{REQUEST}")).await;
    assert!(client.read_until_closed().await.is_empty());

    dataplane.apply(Arc::new(from("192.0.2.0/24"))).await;
    let mut client = Client::connect(&dataplane).await;
    client.send([V1, REQUEST.as_bytes()].concat()).await;
    assert_eq!(client.read_reply().await.unwrap().status, 400);
}

#[tokio::test]
async fn a_proxy_that_the_cluster_trusts_reports_the_client_and_gets_hsts() {
    let tables = with_edge(spawn_mirror_server().await, Edge { hsts: Some(Duration::from_secs(9)), ..Edge::default() });
    let fields = "X-Forwarded-For: 192.0.2.7\r\nX-Forwarded-Proto: https\r\n";
    let dataplane = proxy_with(tables.clone()).await;
    assert_eq!(send_request(&dataplane, "GET /", fields).await.header("strict-transport-security"), None);
    let trusted_proxies = ["127.0.0.1/32".parse().unwrap()].into();
    dataplane
        .apply(Arc::new(with_settings(tables, ProxySettings { trusted_proxies, ..ProxySettings::default() })))
        .await;
    let reply = send_request(&dataplane, "GET /", fields).await;
    assert_eq!(reply.header("strict-transport-security"), Some("max-age=9"));
    assert!(reply.text().contains("x-forwarded-for: 192.0.2.7, 127.0.0.1\n"));
}

#[tokio::test]
async fn the_health_path_fails_while_the_node_drains_or_is_isolated_and_requests_are_still_served() {
    let tables = with_edge(spawn_named_server("web").await, Edge::default());
    for (is_draining, is_isolated, status) in [(false, false, 200), (true, false, 503), (false, true, 503)] {
        let settings = ProxySettings { health_path: Some("/up".to_owned()), ..ProxySettings::default() };
        let ingress = Some(Arc::new(Ingress { settings, is_draining, is_isolated, ..Ingress::default() }));
        let dataplane = proxy_with(Tables { ingress, ..tables.clone() }).await;
        assert_eq!(send_request(&dataplane, "GET /up", "").await.status, status);
        assert_eq!(send_request(&dataplane, "GET /up/x", "").await.text(), "web");
    }
}

#[tokio::test]
async fn browsers_get_the_custom_pages_and_other_clients_the_reason() {
    let pages = [("maintenance", "back soon {{request_id}}"), ("403", "denied")];
    let error_pages = SortedMap::from(pages.map(|(key, html)| (key.to_owned(), html.to_owned())));
    let deny = ["127.0.0.1/32".parse().unwrap()].into();
    let tables = with_edge(spawn_named_server("web").await, Edge { error_pages, deny, ..Edge::default() });
    let ingress = Some(Arc::new(Ingress { maintenance: [test_service_name()].into(), ..Ingress::default() }));
    let dataplane = proxy_with(Tables { ingress, ..tables.clone() }).await;
    let reply = send_request(&dataplane, "GET /", "Accept: text/html\r\n").await;
    assert_eq!((reply.status, reply.header("retry-after")), (503, Some("60")));
    assert_eq!(reply.text(), format!("back soon {}", reply.header("x-request-id").unwrap()));
    assert!(send_request(&dataplane, "GET /", "Accept: application/json\r\n").await.text().contains("\"maintenance\""));
    dataplane.apply(Arc::new(tables)).await;
    assert_eq!(send_request(&dataplane, "GET /", "Accept: text/html\r\n").await.text(), "denied");
}

#[tokio::test]
async fn forward_auth_decides_on_each_request_and_is_the_only_source_of_the_identity() {
    let verifier = spawn_http_server(|request| async move {
        let field = |name: &str| request.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
        let seen = format!("{} {} {}", request.uri(), field("x-forwarded-method"), field("x-forwarded-uri"));
        let response = match field("cookie").as_str() {
            "ann" => Response::builder().header("remote-user", "ann").header("x-other", "1"),
            "guest" => Response::builder(),
            _ => Response::builder().status(302).header("location", "/login"),
        };
        response.body(Full::new(Bytes::from(seen))).unwrap()
    })
    .await;

    let auth = ForwardAuth {
        project: Some(Label::new("sso").unwrap()),
        service: Label::new("auth").unwrap(),
        path: "/verify".to_owned(),
        copy_headers: ["remote-user".to_owned()].into(),
    };
    let edge = Edge { forward_auth: Some(Box::new(auth)), allow_preflight: true, ..Edge::default() };
    let mut tables = with_edge(spawn_mirror_server().await, edge);
    let mut verifier = upstream(&[(2, verifier)]);
    tables.services.insert("sso/auth".parse().unwrap(), Arc::new(verifier.clone()));
    let dataplane = proxy_with(tables.clone()).await;
    assert_eq!(send_request(&dataplane, "GET /", "Cookie: ann\r\n").await.status, 502, "it is not internal");

    verifier.endpoint.internal = true;
    tables.services.insert("sso/auth".parse().unwrap(), Arc::new(verifier));
    dataplane.apply(Arc::new(tables)).await;
    let denied = send_request(&dataplane, "DELETE /a/../b?c", "").await;
    assert_eq!((denied.status, denied.header("location"), denied.text()), (302, Some("/login"), "/verify DELETE /b?c"));
    let passed =
        send_request(&dataplane, "GET /", "Cookie: ann\r\nRemote-User: root\r\nConnection: remote-user\r\n").await;
    assert!(passed.text().contains("remote-user: ann\n") && !passed.text().contains("x-other"), "{}", passed.text());
    for (line, fields) in [
        ("GET /", "Cookie: guest\r\nRemote_User: root\r\n"),
        ("OPTIONS /", "Origin: https://b\r\nAccess-Control-Request-Method: PUT\r\nRemote-User: root\r\n"),
    ] {
        let reply = send_request(&dataplane, line, fields).await;
        assert!(reply.status == 200 && !reply.text().contains("root"), "{}", reply.text());
    }

    for extra_fields in NOT_IN_A_PREFLIGHT {
        let fields = format!("Origin: https://b\r\nAccess-Control-Request-Method: PUT\r\n{extra_fields}");
        assert_eq!(send_request(&dataplane, "OPTIONS /", &fields).await.status, 302, "{extra_fields}");
    }

    for (path, status) in [("/a/..%5Cb", 400), ("/a/%2e%2e%2fb", 400), ("/a%2F.%2Fb", 400), ("/a%2F..b", 200)] {
        assert_eq!(send_request(&dataplane, &format!("GET {path}"), "Cookie: ann\r\n").await.status, status, "{path}");
    }
}

#[tokio::test]
async fn basic_auth_passes_the_user_name_and_exempts_only_preflights() {
    let hash = bcrypt::hash_with_salt("secret", 4, [3; 16]).unwrap();
    let basic_auth = vec![format!("ann:{hash}").parse().unwrap()];
    let dataplane = proxy_with(with_edge(
        spawn_mirror_server().await,
        Edge { basic_auth, allow_preflight: true, ..Edge::default() },
    ))
    .await;
    let reply =
        send_request(&dataplane, "GET /", "Authorization: Basic YW5uOnNlY3JldA==\r\nX-Forwarded-User: root\r\n").await;
    assert!(reply.text().contains("x-forwarded-user: ann\n") && !reply.text().contains("root"), "{}", reply.text());
    let preflight = "Origin: https://b\r\nAccess-Control-Request-Method: PUT\r\n";
    assert_eq!(send_request(&dataplane, "OPTIONS /", preflight).await.status, 200);
    assert_eq!(send_request(&dataplane, "OPTIONS /", "").await.status, 401);
    assert_eq!(send_request(&dataplane, "GET /", preflight).await.status, 401);

    for extra_fields in NOT_IN_A_PREFLIGHT {
        assert_eq!(
            send_request(&dataplane, "OPTIONS /", &format!("{preflight}{extra_fields}")).await.status,
            401,
            "{extra_fields}"
        );
    }
}

#[tokio::test]
async fn each_port_of_a_replica_has_its_own_connections() {
    let port = spawn_named_server("second").await.port();
    let port_routes = vec![PortRoute { domain: None, path: "/ws".to_owned(), port, protocol: Protocol::Http1 }];
    let dataplane =
        proxy_with(with_edge(spawn_named_server("first").await, Edge { port_routes, ..Edge::default() })).await;
    let mut client = Client::connect(&dataplane).await;
    for (path, expected) in [("/", "first"), ("/ws/x", "second"), ("/wsx", "first"), ("/ws", "second")] {
        assert_eq!(client.get(path).await.text(), expected);
    }
    assert_eq!(client.get("/a%5Cb").await.text(), "first");
    assert_eq!(client.get("/ws%5Cb").await.status, 400);
}

#[tokio::test]
async fn an_https_replica_receives_large_bodies_on_one_connection() {
    const BODY_BYTES: usize = 4 << 20;
    let issued = rcgen::generate_simple_self_signed(["replica.test".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let config = ServerConfig::builder().with_no_client_auth();
    let config = config.with_single_cert(vec![issued.cert.der().clone()], key.into()).unwrap();

    let acceptor = TlsAcceptor::from(Arc::new(config));
    let connections = Counter::default();
    let counted = connections.clone();
    let address = spawn_tcp_server(move |stream| {
        counted.add(1);
        let accepting = acceptor.accept(stream);
        async move {
            let service = hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| async move {
                let body = http_body_util::BodyExt::collect(request.into_body()).await?.to_bytes();
                Ok::<_, hyper::Error>(Response::new(Full::new(Bytes::from(body.len().to_string()))))
            });
            let stream = hyper_util::rt::TokioIo::new(accepting.await.unwrap());
            // The proxy may reset the connection when the test ends.
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(stream, service).await;
        }
    })
    .await;

    let mut web = upstream(&[(1, address)]);
    web.backends[0].protocol = Protocol::Https;
    let dataplane = proxy_with(tables_with_upstream(web)).await;
    let mut client = Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.text(), "0");
    client.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {BODY_BYTES}\r\n\r\n")).await;
    client.send(vec![b'x'; BODY_BYTES]).await;
    assert_eq!(client.read_reply().await.unwrap().text(), BODY_BYTES.to_string());
    assert_eq!(connections.get(), 1);
}

#[tokio::test]
async fn a_stripped_prefix_is_restored_in_redirects_to_the_same_host() {
    let address = spawn_http_server(|request| async move {
        let response = Response::builder().status(302).header("location", request.headers()["x-to"].clone());
        response.body(Full::new(Bytes::new())).unwrap()
    })
    .await;

    let edge = Edge { strip_prefix: Some("/app".to_owned()), rewrite_location: true, ..Edge::default() };
    let dataplane = proxy_with(with_edge(address, edge)).await;
    for (line, location, expected) in [
        ("GET /app/x", "/login?next=/", "/app/login?next=/"),
        ("GET /app/x", "https://A/login", "https://A/app/login"),
        ("GET /app/x", "http://a?x", "http://a/app?x"),
        ("GET /app/x", "//b/login", "//b/login"),
        ("GET /app/x", "login", "login"),
        ("GET /other", "/login", "/login"),
    ] {
        assert_eq!(
            send_request(&dataplane, line, &format!("X-To: {location}\r\n")).await.header("location"),
            Some(expected)
        );
    }
}

#[tokio::test]
async fn responses_without_the_full_body_get_the_same_vary_header() {
    let address = spawn_http_server(|request| async move {
        let response = Response::builder().status(&request.uri().path()[1..]).header("content-type", "text/html");
        response.body(Full::new(Bytes::from(vec![b'x'; 2000]))).unwrap()
    })
    .await;
    let dataplane = proxy_with(with_edge(address, Edge { compress: true, ..Edge::default() })).await;
    for line in ["HEAD /200", "GET /206", "GET /304"] {
        let reply = send_request(&dataplane, line, "Accept-Encoding: gzip\r\n").await;
        assert_eq!((reply.header("vary"), reply.header("content-encoding")), (Some("accept-encoding"), None), "{line}");
    }
}

#[tokio::test]
async fn the_health_path_fails_while_the_proxy_stops() {
    let settings = ProxySettings { health_path: Some("/up".to_owned()), ..ProxySettings::default() };
    let dataplane =
        proxy_with(with_settings(with_edge(spawn_named_server("web").await, Edge::default()), settings)).await;
    dataplane.end_keep_alive().await;
    assert_eq!(send_request(&dataplane, "GET /up", "").await.status, 503);
    assert_eq!(send_request(&dataplane, "GET /", "").await.text(), "web");
}

#[tokio::test]
async fn suspended_keep_alive_closes_connections_after_their_responses_until_it_is_enabled_again() {
    let dataplane = proxy_with(with_edge(spawn_named_server("web").await, Edge::default())).await;
    let mut client = Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.header("connection"), None);

    dataplane.suspend_keep_alive(true).await;
    let last = client.get("/").await;
    assert_eq!((last.text(), last.header("connection")), ("web", Some("close")));

    dataplane.suspend_keep_alive(false).await;
    let mut client = Client::connect(&dataplane).await;
    for _ in 0..2 {
        assert_eq!(client.get("/").await.header("connection"), None);
    }
}

/// Adds `forward_auth` to `edge`, with `shop/auth` as the authorization service.
fn with_auth(backend: SocketAddr, edge: Edge, verifier: Upstream) -> Tables {
    let copy_headers = ["authorization".to_owned()].into();

    let auth = ForwardAuth { project: None, service: Label::new("auth").unwrap(), path: "/".to_owned(), copy_headers };
    let mut tables = with_edge(backend, Edge { forward_auth: Some(Box::new(auth)), ..edge });
    tables.services.insert("shop/auth".parse().unwrap(), Arc::new(verifier));
    tables
}

#[tokio::test]
async fn the_authorization_service_receives_the_credentials_and_only_the_real_client_address() {
    let verifier = spawn_http_server(|request| async move {
        let field = |name: &str| request.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
        let seen = ["authorization", "x-forwarded-for", "x-real-ip"].map(field).join("|");
        Response::builder().header("authorization", seen).body(Full::new(Bytes::new())).unwrap()
    })
    .await;

    let tables = with_auth(spawn_mirror_server().await, Edge::default(), upstream(&[(2, verifier)]));
    let trusted_proxies = ["127.0.0.1/32".parse().unwrap()].into();
    let dataplane =
        proxy_with(with_settings(tables, ProxySettings { trusted_proxies, ..ProxySettings::default() })).await;
    let fields = "Authorization: token\r\nX-Forwarded-For: 10.0.0.1, 192.0.2.7\r\nX-Real-IP: 10.0.0.1\r\n";
    let reply = send_request(&dataplane, "GET /", fields).await;
    let received: Vec<&str> = reply.text().lines().filter(|line| line.starts_with("authorization:")).collect();
    assert_eq!(received, ["authorization: token|192.0.2.7|192.0.2.7"]);
}

#[tokio::test]
async fn denials_and_failures_of_forward_auth_have_the_headers_and_pages_of_the_protected_service() {
    let verifier =
        spawn_http_server(|_| async { Response::builder().status(401).body(Full::new(Bytes::new())).unwrap() }).await;
    let mut edge = Edge { error_pages: [("503".to_owned(), "later".to_owned())].into(), ..Edge::default() };
    edge.headers.response.set.insert("access-control-allow-origin".to_owned(), "*".to_owned());
    let web = spawn_named_server("web").await;
    let dataplane = proxy_with(with_auth(web, edge.clone(), upstream(&[(2, verifier)]))).await;
    let denied = send_request(&dataplane, "GET /", "").await;
    assert_eq!((denied.status, denied.header("access-control-allow-origin")), (401, Some("*")));

    dataplane
        .apply(Arc::new(with_auth(
            web,
            edge,
            Upstream { no_backend_reason: NoBackendReason::Stopped, ..upstream(&[]) },
        )))
        .await;
    let failed = send_request(&dataplane, "GET /", "Accept: text/html\r\n").await;
    assert_eq!((failed.status, failed.text()), (503, "later"));
    let failed = send_request(&dataplane, "GET /", "").await;
    assert!(failed.text().contains("service that did not respond (service_stopped)"), "{}", failed.text());
}

#[tokio::test]
async fn every_response_after_an_approval_has_its_cookies_and_is_not_public() {
    let verifier = spawn_http_server(|request| async move {
        let mut response = Response::builder();
        if request.headers().contains_key("x-expired") {
            response = response.header("set-cookie", "session_0=a").header("set-cookie", "session_1=b");
        }
        response.body(Full::new(Bytes::new())).unwrap()
    })
    .await;
    let web = spawn_tcp_server(|mut stream| async move {
        let response = match read_head(&mut stream).await.unwrap().split(' ').nth(1).unwrap() {
            "/asset" => {
                "HTTP/1.1 200 OK\r\nCache-Control: public, max-age=60\r\nCDN-Cache-Control: max-age=600\r\n\
                 Set-Cookie: own=c\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            }
            "/socket" => "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
            _ => "nonsense\r\n\r\n",
        };
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let dataplane = proxy_with(with_auth(web, Edge::default(), upstream(&[(2, verifier)]))).await;

    for (line, fields, status, cookies, cache_control) in [
        ("GET /asset", "", 200, "session_0=a session_1=b own=c", "private, max-age=60"),
        ("GET /socket", "Connection: upgrade\r\nUpgrade: websocket\r\n", 101, "session_0=a session_1=b", "private"),
        ("GET /broken", "", 502, "session_0=a session_1=b", "private, no-store"),
    ] {
        let reply = send_request(&dataplane, line, &format!("X-Expired: 1\r\n{fields}")).await;

        let received: Vec<&str> = reply.head.lines().filter_map(|line| line.strip_prefix("set-cookie: ")).collect();
        assert_eq!((reply.status, received.join(" ").as_str()), (status, cookies));
        assert_eq!((reply.header("cache-control"), reply.header("cdn-cache-control")), (Some(cache_control), None));
    }

    let unchanged = send_request(&dataplane, "GET /asset", "").await;
    assert_eq!(unchanged.header("cache-control"), Some("public, max-age=60"));
}

#[tokio::test]
async fn the_scheme_comes_from_a_trusted_proxy_or_else_from_the_proxy_header() {
    const PLAIN: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x08\xc0\0\x02\x01\x0f\xa0\0\x50";
    const TLS: &[u8] =
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14\xc0\0\x02\x08\xc0\0\x02\x01\x0f\xa0\x01\xbb\x20\0\x05\x01\0\0\0\0";
    let edge = Edge { hsts: Some(Duration::from_secs(60)), ..Edge::default() };
    let tables = with_edge(spawn_mirror_server().await, edge);

    for (header, trusted, fields, expected) in [
        (PLAIN, "198.51.100.1/32", "X-Forwarded-Proto: https\r\n", "http"),
        (TLS, "198.51.100.1/32", "X-Forwarded-Proto: http\r\n", "https"),
        (TLS, "192.0.2.8/32", "", "https"),
        (TLS, "192.0.2.8/32", "X-Forwarded-Proto: http\r\n", "http"),
        (PLAIN, "192.0.2.8/32", "X-Forwarded-Proto: WSS\r\nX-Forwarded-Proto: http\r\n", "https"),
    ] {
        let settings = ProxySettings {
            proxy_protocol: ["127.0.0.1/32".parse().unwrap()].into(),
            trusted_proxies: [trusted.parse().unwrap()].into(),
            ..ProxySettings::default()
        };
        let dataplane = proxy_with(with_settings(tables.clone(), settings)).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(header).await;
        client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n")).await;

        let reply = client.read_reply().await.unwrap();

        let schemes: Vec<&str> =
            reply.text().lines().filter_map(|line| line.strip_prefix("x-forwarded-proto: ")).collect();
        assert_eq!(schemes, [expected], "{trusted} {fields}");
        assert_eq!(reply.header("strict-transport-security").is_some(), expected == "https");
    }
}

fn port_route(domain: Option<&str>, path: &str, address: SocketAddr) -> PortRoute {
    PortRoute {
        domain: domain.map(str::to_owned),
        path: path.to_owned(),
        port: address.port(),
        protocol: Protocol::Http1,
    }
}

#[tokio::test]
async fn a_replica_receives_requests_on_the_ports_of_its_own_revision() {
    let main = spawn_named_server("main").await;
    let old = spawn_named_server("old").await;
    let new = spawn_named_server("new").await;
    let port_routes = vec![port_route(Some("a"), "/ws", new), port_route(None, "/new", new)];
    let edge = Edge { port_routes, ..Edge::default() };
    let old_revision_rules =
        RevisionOverrides { port_routes: Some(vec![port_route(None, "/ws/v1", old)]), ..RevisionOverrides::default() };
    for (revision, expected) in [(1, ["main", "old", "main", "main"]), (2, ["new", "new", "new", "main"])] {
        let revision_overrides = SortedMap::from([(Revision(1), old_revision_rules.clone())]);
        let web = Upstream { edge: edge.clone(), revision_overrides, ..upstream(&[(revision, main)]) };
        let dataplane = proxy_with(tables_with_upstream(web)).await;
        for (line, expected) in ["GET /ws", "GET /ws/v1/x", "GET /new", "GET /"].into_iter().zip(expected) {
            assert_eq!(send_request(&dataplane, line, "").await.text(), expected, "{revision} {line}");
        }
    }
}

#[tokio::test]
async fn a_ban_closes_the_connections_of_its_client_and_refuses_new_ones() {
    let tables = tables_with_upstream(upstream(&[(1, spawn_named_server("one").await)]));
    let settings = ProxySettings { proxy_protocol: ["127.0.0.1/32".parse().unwrap()].into(), ..Default::default() };
    let dataplane = proxy_with(with_settings(tables, settings)).await;

    let mut banned = request_through_balancer(&dataplane, "192.0.2.7").await;
    let mut other = request_through_balancer(&dataplane, "192.0.2.8").await;
    for client in [&mut banned, &mut other] {
        assert_eq!(client.read_reply().await.unwrap().status, 200);
    }

    let clients = ["192.0.2.7".parse().unwrap()].into();
    dataplane.bans().change(&BanChange::Add { clients, duration: Duration::from_secs(60) }).unwrap();

    assert!(banned.read_until_closed().await.is_empty());
    assert!(request_through_balancer(&dataplane, "192.0.2.7").await.read_reply().await.is_err());
    assert_eq!(other.get("/").await.status, 200);
}

/// Opens a connection with a PROXY header for this client, and sends a request.
async fn request_through_balancer(dataplane: &DataPlane, source: &str) -> Client {
    let mut client = Client::connect(dataplane).await;
    client.send(format!("PROXY TCP4 {source} 192.0.2.1 40000 80\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n")).await;
    client
}
