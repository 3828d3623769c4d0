//! Tests that paths and headers are unambiguous: the matched value is the forwarded value, and a client's claims about
//! itself are removed.

use std::net::SocketAddr;
use std::sync::Arc;

use orca_dataplane::{AccessLog, Config, DataPlane, NoModules};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use orca_model::route::{RouteKey, Tables};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fixtures::*;

/// A replica that responds with its name, a space and the complete request.
async fn dumping_replica(name: &'static str) -> SocketAddr {
    spawn_tcp_server(move |mut stream| async move {
        let mut buffer = format!("{name} ").into_bytes();
        while let Ok(byte) = stream.read_u8().await {
            buffer.push(byte);
            let is_chunked = buffer.windows(8).any(|bytes| bytes == b" chunked");
            let is_whole = !is_chunked || buffer.windows(5).any(|bytes| bytes == b"\r\n0\r\n");
            if buffer.ends_with(b"\r\n\r\n") && is_whole {
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", buffer.len());
                stream.write_all(&[head.as_bytes(), &buffer].concat()).await.unwrap();
                buffer.truncate(name.len() + 1);
            }
        }
    })
    .await
}

/// A proxy with one service for each route, named as the route specifies.
async fn proxy_with_routes(routes: &[(&str, &'static str)]) -> DataPlane {
    let mut keys = SortedMap::new();
    let mut services = SortedMap::new();
    for (number, (route, name)) in (1..).zip(routes) {
        let service = ServiceName::new(Label::new("shop").unwrap(), Label::new(name).unwrap());
        keys.insert(RouteKey::try_from((*route).to_owned()).unwrap(), service.clone());
        services.insert(service, Arc::new(upstream(&[(number, dumping_replica(name).await)])));
    }

    let dataplane = start_dataplane(1, test_limits());
    dataplane.apply(Arc::new(Tables { routes: keys.into(), services, ..Tables::default() })).await;
    dataplane
}

#[tokio::test]
async fn the_matched_path_is_the_forwarded_path() {
    let dataplane = proxy_with_routes(&[
        ("a.test/", "site"),
        ("a.test/admin", "admin"),
        ("b.test/public", "public"),
        ("c.test/caf%C3%A9", "coffee"),
        ("c.test/%7Euser", "user"),
        ("c.test/", "other"),
    ])
    .await;

    let mut client = Client::connect(&dataplane).await;
    for (host, target, expected) in [
        // A path matches its route regardless of how it is written.
        ("a.test", "/%61dmin/x", "200 admin GET /admin/x "),
        ("a.test", "/x/../admin/x?q=/../%61", "200 admin GET /admin/x?q=/../%61 "),
        ("a.test", "/x/..;v=1/admin", "200 admin GET /admin "),
        ("a.test", "/./admin/", "200 admin GET /admin/ "),
        ("a.test", "/admin/../x", "200 site GET /x "),
        ("a.test", "/admin/..", "200 site GET / "),
        ("a.test", "//admin", "200 site GET //admin "),
        ("a.test", "/a//b/%7e?%7e", "200 site GET /a//b/~?%7e "),
        ("a.test", "/.hidden/..x/a.b/...", "200 site GET /.hidden/..x/a.b/... "),
        ("a.test", "http://a.test/x/%2e%2e/admin?a", "200 admin GET /admin?a "),
        ("a.test", "http://a.test", "200 site GET / "),
        ("a.test", "http://a.test?x", "200 site GET /?x "),
        ("c.test", "/caf%c3%a9/x", "200 coffee GET /caf%c3%a9/x "),
        ("c.test", "/~user/x", "200 user GET /~user/x "),
        ("c.test", "/%7euser/x", "200 user GET /~user/x "),
        // An escaped slash passes where it makes no difference, as GitLab and npm send it.
        ("a.test", "/@scope%2fpackage", "200 site GET /@scope%2fpackage "),
        ("a.test", "/api/v4/projects/group%2Fproject/x", "200 site GET /api/v4/projects/group%2Fproject/x "),
        ("a.test", "/admin/a%2fb", "200 admin GET /admin/a%2fb "),
        ("a.test", "/admin%2fx", "400 "),
        ("a.test", "/x%2f..%2fadmin", "400 "),
        ("b.test", "/public/..%2fsecret", "400 "),
        ("b.test", "/public/..%2f..%2f..%2fsecret", "400 "),
        ("b.test", "/public%2fx", "400 "),
        // Paths without a route are unreachable.
        ("b.test", "/public/../secret", "404 "),
        ("b.test", "/public/%2e%2e/secret", "404 "),
        ("b.test", "/public/.%2E;x/secret", "404 "),
        ("b.test", "http://b.test/public/../secret", "404 "),
        ("b.test", "/public/../../secret", "400 "),
        ("b.test", "/..", "400 "),
        ("b.test", "/public/a%5c..%5c..%5csecret", "400 "),
        ("b.test", "/public/a\\..\\..\\secret", "400 "),
        ("b.test", "/public/%00", "400 "),
        ("b.test", "/public/%", "400 "),
        ("b.test", "/public/%zz", "400 "),
        ("b.test", "/public/x?%zz%00\\", "200 public GET /public/x?%zz%00\\ "),
        ("a.test", "*", "400 "),
        ("a.test", "foo", "400 "),
        ("a.test", "a.test:80", "400 "),
    ] {
        client.send(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n")).await;
        let reply = client.read_reply().await.unwrap();
        let received = format!("{} {}", reply.status, reply.text());
        assert!(received.starts_with(expected), "{target} at {host}: {received}");
    }

    client.send("OPTIONS * HTTP/1.1\r\nHost: a.test\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert!(reply.text().starts_with("site OPTIONS * "), "{}", reply.text());
    let reply = client.get("/../x").await;
    assert_eq!((reply.status, reply.text().contains("escapes the root")), (400, true), "{}", reply.text());
}

#[tokio::test]
async fn forged_client_fields_are_removed_from_headers_and_trailers() {
    const FORGED_HEADERS: &str = "X_Forwarded_For: 6.6.6.6\r\nX-Forwarded-Port: 6.6.6.6\r\nX-Forwarded-Prefix: /6.6.6.6\r\n\
                          X-Original-URL: /6.6.6.6\r\nX_Original-Host: 6.6.6.6\r\nX-Client-IP: 6.6.6.6\r\n\
                          X-Cluster_Client-IP: 6.6.6.6\r\nTrue-Client-IP: 6.6.6.6\r\nCF_Connecting_IP: 6.6.6.6\r\n\
                          Forwarded: for=6.6.6.6\r\nX-Real_IP: 6.6.6.6\r\nX_Request_Id: 6.6.6.6\r\nUser_Agent: 6.6.6.6\r\n";
    let address = dumping_replica("web").await;
    let request = format!(
        "POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nUser-Agent: me\r\n{FORGED_HEADERS}X_Api_Key: 1\r\n\
         Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\nX-Sum: 42\r\n{}\r\n",
        FORGED_HEADERS.replace("User_Agent", "X_Sum")
    );

    let dataplane = start_proxy(&[(1, address)]).await;

    let mut client = Client::connect(&dataplane).await;
    client.send(&request).await;
    let received = client.read_reply().await.unwrap();
    let received = received.text();
    assert!(!received.contains("6.6.6.6"), "{received}");
    for field in ["user-agent: me", "x_api_key: 1", "x-sum: 42"] {
        assert!(received.contains(&format!("\r\n{field}\r\n")), "{field} in {received}");
    }

    let config = Config {
        http: vec!["127.0.0.1:0".parse().unwrap()],
        workers: 1,
        limits: test_limits(),
        trusted_proxies: vec!["127.0.0.0/8".parse().unwrap()],
        ..Default::default()
    };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply(routing_tables(&[(1, address)])).await;

    let mut client = Client::connect(&dataplane).await;
    client.send(&request).await;
    let received = client.read_reply().await.unwrap();
    let received = received.text();
    for field in ["x-forwarded-prefix: /6.6.6.6", "true-client-ip: 6.6.6.6", "forwarded: for=6.6.6.6"] {
        assert!(received.contains(&format!("\r\n{field}\r\n")), "a trusted proxy may send {field}: {received}");
    }
    for removed in ["x_forwarded_for", "user_agent", "x_request_id"] {
        assert!(!received.contains(removed), "{removed} would be taken for another field: {received}");
    }
}

/// A proxy that writes a line for each request into this file.
async fn proxy_with_log(file: &std::path::Path, backends: &[(u64, SocketAddr)]) -> DataPlane {
    let config = Config {
        http: vec!["127.0.0.1:0".parse().unwrap()],
        workers: 1,
        access_log: AccessLog::File(file.to_owned()),
        limits: test_limits(),
        ..Default::default()
    };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply(routing_tables(backends)).await;
    dataplane
}

#[tokio::test]
async fn every_refusal_has_an_error_page_a_log_line_and_a_counter() {
    let cases: &[(&[u8], u16, &str)] = &[
        (b"GET /a\\b HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_path"),
        (b"GET * HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_target"),
        (b"GET /x HTTP/1.1\r\n\r\n", 400, "bad_host"),
        (b"GET /x HTTP/1.1\r\nHost: a b\r\n\r\n", 400, "bad_host"),
        (b"GET  /x HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_request_line"),
        (b"GET /a b HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_request_line"),
        (b"GET /\x01 HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_request_line"),
        (b"hello\r\n\r\n", 400, "bad_request_line"),
        (b"\x16\x03\x01\x02\x00\x01\r\n", 400, "bad_request_line"),
        // No request line: the start of a TLS handshake, and input that cannot become a valid line.
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400, "bad_request_line"),
        (b"GET / HTTP/2", 505, "bad_version"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nA\x00", 400, "bad_field_name"),
        (b"GET / HTTP/3.0\r\n\r\n", 505, "bad_version"),
        (b"GET foo/bar HTTP/1.1\r\nHost: a\r\n\r\n", 400, "bad_target"),
        (b"GET / HTTP/1.1\r\nHost : a\r\n\r\n", 400, "bad_field_name"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nA b: c\r\n\r\n", 400, "bad_field_name"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nA: \0\r\n\r\n", 400, "bad_field_value"),
        (b"GET / HTTP/1.1\nHost: a\n\n", 400, "bad_line_end"),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: x\r\n\r\n", 400, "bad_length"),
        (b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", 400, "encoding_too_early"),
    ];

    let file = tempfile::NamedTempFile::new().unwrap();
    let dataplane = proxy_with_log(file.path(), &[(1, dumping_replica("web").await)]).await;
    let mut counts = SortedMap::new();
    for (request, status, reason) in cases {
        let mut client = Client::connect(&dataplane).await;
        client.send(request).await;
        let text = String::from_utf8_lossy(request);
        let reply = client.read_reply().await.unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert_eq!(reply.status, *status, "{text:?}");
        assert!(
            reply.text().starts_with(&format!("{status} ")) && reply.text().len() > 20,
            "{text:?}: {}",
            reply.text()
        );
        *counts.entry((*reason).to_owned()).or_default() += 1;
    }

    wait_until("all are counted", || traffic(&dataplane).refused == counts).await;
    let lines = || std::fs::read_to_string(file.path()).unwrap();
    wait_until("the lines are written", || lines().matches('\n').count() == cases.len()).await;
    for (line, (request, status, reason)) in lines().lines().zip(cases) {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let text = String::from_utf8_lossy(request);
        assert_eq!((&line["status"], &line["reason"]), (&(*status).into(), &(*reason).into()), "{text:?}: {line}");
        let method = text.split([' ', '\r', '\n']).next().unwrap();
        assert!(line["method"] == method || *reason == "bad_request_line" || *reason == "bad_line_end", "{line}");
    }
}

fn contains_bytes(stream: &[u8], text: &[u8]) -> bool {
    stream.windows(text.len()).any(|bytes| bytes == text)
}

#[tokio::test]
async fn a_target_that_should_have_been_escaped_is_passed_as_it_is() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let dataplane = proxy_with_log(file.path(), &[(1, dumping_replica("web").await)]).await;
    for target in ["/dump?q=\"a\"", "/\"<>^`{|}", "/x?a=<b>&c=`d`|{e}^", "/caf\u{e9}?\u{e9}"] {
        let request = format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n");
        // Sent whole, byte by byte, and pipelined after another request.
        for (segment_size, preceding_request) in
            [(request.len(), ""), (1, ""), (1000, "GET /1 HTTP/1.1\r\nHost: a\r\n\r\n")]
        {
            let mut client = Client::connect(&dataplane).await;
            for piece in [preceding_request.as_bytes(), request.as_bytes()].concat().chunks(segment_size) {
                client.send(piece).await;
            }
            if !preceding_request.is_empty() {
                assert!(client.read_reply().await.unwrap().text().starts_with("web GET /1 "));
            }
            let reply = client.read_reply().await.unwrap();
            assert!(reply.text().starts_with(&format!("web GET {target} HTTP/1.1\r\n")), "{target}: {}", reply.text());
        }
    }

    let mut client = Client::connect(&dataplane).await;
    client.send(b"GET /\xff/../x?\xff HTTP/1.1\r\nHost: a\r\n\r\nGET http://a/y?<> HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut stream = Vec::new();
    while !stream.ends_with(b"\r\n\r\n") || stream.windows(4).filter(|end| *end == b"\r\n\r\n").count() < 4 {
        stream.extend(client.read_bytes(1).await.unwrap());
    }
    assert!(
        contains_bytes(&stream, b"web GET /x?\xff HTTP/1.1\r\n")
            && contains_bytes(&stream, b"web GET /y?<> HTTP/1.1\r\n"),
        "{}",
        String::from_utf8_lossy(&stream)
    );

    let mut client = Client::connect(&dataplane).await;
    assert_eq!(client.get("/\"/../../x").await.status, 400, "it is resolved as any other");
    let lines = || std::fs::read_to_string(file.path()).unwrap();
    wait_until("the line is written", || lines().contains(r#""path":"/\"<>^`{|}""#)).await;
}
