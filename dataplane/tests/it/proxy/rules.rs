//! Tests the request rules in a service's file, other than routing.

use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use orca_dataplane::{Config, DataPlane, DecryptedSecrets, NoModules};
use orca_model::certificate::KeyName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Revision;
use orca_model::resource::Memory;
use orca_model::route::{RevisionOverrides, Tables, Upstream};
use orca_model::secret::SecretName;
use orca_model::spec::edge::{BanRule, Edge, HeaderRules, Headers, RateLimit, Redirect, RedirectFrom, Sticky};
use tokio::io::AsyncWriteExt;

use super::fixtures::*;

const KEY: &[u8] = b"the same on every node";

fn secrets() -> Arc<DecryptedSecrets> {
    let hash = bcrypt::hash_with_salt("secret", 4, [3; 16]).unwrap().to_string();
    Arc::new(DecryptedSecrets {
        decrypt_domain_key: None,
        keys: SortedMap::from([(KeyName::Edge, KEY.to_vec().into())]),
        secrets: SortedMap::from([(SecretName::new(None, "ANN_HASH").unwrap(), hash.into())]),
    })
}

fn tables_with_rules(backends: &[(u64, SocketAddr)], edge: &Edge) -> Arc<Tables> {
    let secrets = SortedMap::from([("ANN_HASH".to_owned(), SecretName::new(None, "ANN_HASH").unwrap())]);
    Arc::new(tables_with_upstream(Upstream { edge: edge.clone(), secrets, ..upstream(backends) }))
}

async fn proxy_with(backends: &[(u64, SocketAddr)], edge: Edge) -> DataPlane {
    let dataplane = start_dataplane(1, test_limits());
    dataplane.apply_with(tables_with_rules(backends, &edge), secrets()).await;
    dataplane
}

/// A server that responds with the request that it received.
async fn spawn_mirror_server() -> SocketAddr {
    spawn_http_server(|request| async move {
        let fields = request.headers().iter().map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
        let text = format!("{}\n{}", request.uri(), fields.collect::<String>());
        let response = Response::builder().header("server", "mirror").header("x-frame-options", "SAMEORIGIN");
        response.body(Full::new(Bytes::from(text))).unwrap()
    })
    .await
}

fn fields(all: &[(&str, &str)]) -> SortedMap<String, String> {
    all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Tables in which revision 2 is the service's current revision, and revision 1 has different request rules.
fn two_revisions(backends: &[(u64, SocketAddr)]) -> Arc<Tables> {
    let request = HeaderRules { set: fields(&[("x-team", "new")]), ..HeaderRules::default() };
    let headers = Headers { request, ..Headers::default() };
    let edge = Edge { strip_prefix: Some("/api".to_owned()), headers, ..Edge::default() };
    let old = HeaderRules { add: fields(&[("x-old", "1")]), ..HeaderRules::default() };
    let revision_overrides =
        SortedMap::from([(Revision(1), RevisionOverrides { headers: old, ..RevisionOverrides::default() })]);
    Arc::new(tables_with_upstream(Upstream { edge, revision_overrides, ..upstream(backends) }))
}

/// The path and the rewritten header fields in a response of [`spawn_mirror_server`].
fn rewritten_lines(reply: &Reply) -> SortedSet<&str> {
    reply.text().lines().filter(is_rewritten).collect()
}

fn is_rewritten(line: &&str) -> bool {
    ["/", "x-team", "x-old", "x-forwarded-prefix"].iter().any(|prefix| line.starts_with(prefix))
}

const REQUEST: &str = "GET /api/v?x=1 HTTP/1.1\r\nHost: a\r\nX-Team: own\r\n\r\n";
const OLD_REVISION_LINES: [&str; 3] = ["/api/v?x=1", "x-old: 1", "x-team: own"];
const NEW_REVISION_LINES: [&str; 3] = ["/v?x=1", "x-forwarded-prefix: /api", "x-team: new"];

#[tokio::test]
async fn a_request_is_rewritten_by_the_rules_of_its_replicas_revision() {
    let dataplane = start_dataplane(1, test_limits());
    for (revision, expected) in [(1, OLD_REVISION_LINES), (2, NEW_REVISION_LINES)] {
        dataplane.apply(two_revisions(&[(revision, spawn_mirror_server().await)])).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(REQUEST).await;
        assert_eq!(rewritten_lines(&client.read_reply().await.unwrap()), SortedSet::from(expected));
    }
}

#[tokio::test]
async fn a_retried_request_is_rewritten_for_the_second_replica() {
    for (first, second, expected) in [(1, 2, NEW_REVISION_LINES), (2, 1, OLD_REVISION_LINES)] {
        let (accepted, mut connections) = tokio::sync::mpsc::unbounded_channel();
        let failing = spawn_tcp_server(move |stream| {
            accepted.send(stream).unwrap();
            async {}
        })
        .await;
        let dataplane = start_dataplane(1, test_limits());
        dataplane.apply(two_revisions(&[(first, failing)])).await;
        let mut client = Client::connect(&dataplane).await;
        client.send(REQUEST).await;
        let mut connection = connections.recv().await.unwrap();
        read_head(&mut connection).await.unwrap();
        dataplane.apply(two_revisions(&[(second, spawn_mirror_server().await)])).await;
        drop(connection);
        assert_eq!(rewritten_lines(&client.read_reply().await.unwrap()), SortedSet::from(expected));
    }
}

fn permanent_redirect(from: RedirectFrom, to: &str) -> Redirect {
    Redirect { from, to: to.to_owned(), status: 301 }
}

#[tokio::test]
async fn a_redirect_precedes_all_other_rules() {
    let edge = Edge {
        redirects: vec![
            permanent_redirect(RedirectFrom::Host("www.a.test".to_owned()), "https://a.test"),
            permanent_redirect(RedirectFrom::Prefix("/old".to_owned()), "/*"),
        ],
        deny: SortedSet::from(["0.0.0.0/0".parse().unwrap()]),
        ..Edge::default()
    };

    let dataplane = proxy_with(&[(1, unused_address())], edge).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET /x/../y?z=1 HTTP/1.1\r\nHost: WWW.a.test:8080\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!((reply.status, reply.header("location")), (301, Some("https://a.test/y?z=1")));
    let reply = client.get("/old//evil.test/%2e%2e/a").await;
    assert_eq!((reply.status, reply.header("location")), (301, Some("/a")));
    let reply = client.get("/old//evil.test").await;
    assert_eq!((reply.status, reply.header("location")), (301, Some("/evil.test")));
    assert_eq!(client.get("/").await.status, 403);
}

#[tokio::test]
async fn path_and_header_rules_are_applied() {
    let request = HeaderRules {
        remove: SortedSet::from(["x-debug".to_owned()]),
        set: fields(&[("x-team", "a"), ("host", "evil")]),
        add: fields(&[("x-plan", "free")]),
    };
    let response = HeaderRules {
        remove: SortedSet::from(["server".to_owned()]),
        set: fields(&[("access-control-allow-origin", "*")]),
        add: fields(&[("x-frame-options", "DENY")]),
    };
    let edge =
        Edge { strip_prefix: Some("/api".to_owned()), headers: Headers { request, response }, ..Edge::default() };

    let dataplane = proxy_with(&[(1, spawn_mirror_server().await)], edge).await;
    let mut client = Client::connect(&dataplane).await;
    let forged_fields = "X-Debug: 1\r\nX_Debug: 1\r\nX_Team: b\r\nX-Forwarded-Prefix: /evil\r\n";
    client.send(format!("GET /api/v1?x=1 HTTP/1.1\r\nHost: a\r\n{forged_fields}\r\n")).await;
    let reply = client.read_reply().await.unwrap();
    let (path, rest) = reply.text().split_once('\n').unwrap();
    let seen: SortedSet<&str> = rest.lines().filter(|line| !line.starts_with("x-request-id")).collect();

    let expected = [
        "host: a",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: a",
        "x-forwarded-prefix: /api",
        "x-forwarded-proto: http",
        "x-plan: free",
        "x-team: a",
    ];
    assert_eq!((path, seen), ("/v1?x=1", SortedSet::from(expected)));

    let field = |name| reply.header(name);
    assert_eq!([field("server"), field("x-frame-options")], [None, Some("SAMEORIGIN")]);
    assert_eq!(field("access-control-allow-origin"), Some("*"));

    for (path, expected) in
        [("/api", "/"), ("/api/", "/"), ("/apix", "/apix"), ("/api//x", "//x"), ("/api/\u{e9}", "/%C3%A9")]
    {
        let reply = client.get(path).await;
        let seen = reply.text().lines().next().unwrap().replace('\u{e9}', "%C3%A9");
        assert_eq!(seen, expected, "{path}");
    }
}

fn parse_networks(all: &[&str]) -> SortedSet<ipnet::IpNet> {
    all.iter().map(|network| network.parse().unwrap()).collect::<SortedSet<_>>()
}

#[tokio::test]
async fn allow_and_deny_lists_filter_client_addresses() {
    for (allow, deny, expected) in [
        (parse_networks(&["127.0.0.0/8"]), parse_networks(&[]), 200),
        (parse_networks(&["10.0.0.0/8", "::1/128"]), parse_networks(&[]), 403),
        (parse_networks(&["127.0.0.0/8"]), parse_networks(&["127.0.0.1/32"]), 403),
        (parse_networks(&[]), parse_networks(&["10.0.0.0/8"]), 200),
    ] {
        let dataplane =
            proxy_with(&[(1, spawn_named_server("one").await)], Edge { allow, deny, ..Edge::default() }).await;
        assert_eq!(Client::connect(&dataplane).await.get("/").await.status, expected);
        assert_eq!(traffic(&dataplane).refused.get("address_denied").copied(), (expected == 403).then_some(1));
    }
}

#[tokio::test]
async fn a_rate_limited_client_gets_retry_after_and_others_are_served() {
    let config = Config {
        http: vec!["127.0.0.1:0".parse().unwrap()],
        workers: 2,
        limits: test_limits(),
        trusted_proxies: vec!["127.0.0.1/32".parse().unwrap()],
        ..Default::default()
    };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    let rate_limit = Some(RateLimit { requests_per_second: 1, burst: 20 });
    let edge = Edge { rate_limit, ..Edge::default() };
    dataplane.apply_with(tables_with_rules(&[(1, spawn_named_server("one").await)], &edge), secrets()).await;

    let mut limited = None;
    // Over connections that several workers serve.
    for _ in 0..40 {
        let mut client = Client::connect(&dataplane).await;
        client.send("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 7.7.7.7\r\n\r\n").await;
        let reply = client.read_reply().await.unwrap();
        if reply.status == 429 {
            limited = Some(reply);
        }
    }

    let limited = limited.expect("more than a burst");
    let seconds = limited.header("retry-after").unwrap();
    assert_eq!(limited.header("ratelimit"), Some(&*format!("\"requests\";r=0;t={seconds}")));
    assert_eq!(limited.header("ratelimit-policy"), Some("\"requests\";q=20;w=20"));
    let count = traffic(&dataplane).refused["rate_limited"];
    assert!((10..=20).contains(&count), "{count}");

    let mut other = Client::connect(&dataplane).await;
    other.send("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 7.7.7.8\r\n\r\n").await;
    assert_eq!(other.read_reply().await.unwrap().status, 200);
}

/// The status of a request that a trusted proxy forwards for a client.
/// The status of a request from this client. `target` is its method and its path.
async fn forwarded_status(proxy: &mut Client, client: &str, target: &str, fields: &str) -> u16 {
    proxy.send(format!("{target} HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {client}\r\n{fields}\r\n")).await;
    proxy.read_reply().await.unwrap().status
}

async fn proxy_that_trusts_loopback(edge: &Edge, server: SocketAddr) -> DataPlane {
    let http = vec!["127.0.0.1:0".parse().unwrap()];
    let trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()];
    let config = Config { http, workers: 1, trusted_proxies, ..Default::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply_with(tables_with_rules(&[(1, server)], edge), secrets()).await;
    dataplane
}

#[tokio::test]
async fn every_spelling_of_a_limited_path_counts_towards_a_ban_of_the_forwarded_address() {
    let edge = Edge {
        rate_limit: Some(RateLimit { requests_per_second: 1, burst: 1 }),
        rate_limit_paths: ["/login".to_owned()].into(),
        ban: Some(Box::new(BanRule { per_minute: 3, ..BanRule::default() })),
        ..Edge::default()
    };
    let dataplane = proxy_that_trusts_loopback(&edge, spawn_named_server("one").await).await;
    let mut proxy = Client::connect(&dataplane).await;

    let requests = [("/", 200), ("/login", 200), ("/", 200), ("//login", 429), ("/%6cogin", 429), ("/Login/", 429)];
    for (path, expected) in requests {
        assert_eq!(forwarded_status(&mut proxy, "192.0.2.7", &format!("POST {path}"), "").await, expected, "{path}");
    }

    assert_eq!(forwarded_status(&mut proxy, "192.0.2.7", "GET /", "").await, 403);
    assert_eq!(forwarded_status(&mut proxy, "192.0.2.8", "GET /", "").await, 200);
    wait_until("the refusal is counted", || traffic(&dataplane).refused.get("banned") == Some(&1)).await;
}

/// The credentials `ann:wrong`, and `ann:Wrong`.
const WRONG_LOGINS: [&str; 2] = ["Authorization: Basic YW5uOndyb25n\r\n", "Authorization: Basic YW5uOldyb25n\r\n"];

#[tokio::test]
async fn each_wrong_password_counts_once_towards_a_ban_and_a_missing_one_never() {
    let edge = Edge {
        basic_auth: vec!["ann:${secrets.ANN_HASH}".parse().unwrap()],
        ban: Some(Box::new(BanRule { per_minute: 2, ..BanRule::default() })),
        ..Edge::default()
    };
    let dataplane = proxy_that_trusts_loopback(&edge, spawn_named_server("one").await).await;
    let mut proxy = Client::connect(&dataplane).await;
    let mut status = async |target, fields| forwarded_status(&mut proxy, "2001:db8::7", target, fields).await;

    for fields in ["", "", "Authorization: Bearer 1\r\n", "Authorization: Bearer 2\r\n"] {
        assert_eq!(status("POST /", fields).await, 401);
    }
    assert_eq!(status("GET /", WRONG_LOGINS[0]).await, 401);
    assert_eq!(status("GET /", WRONG_LOGINS[0]).await, 401);
    assert_eq!(status("POST /", WRONG_LOGINS[1]).await, 401);
    assert_eq!(status("GET /", "").await, 403);
}

#[tokio::test]
async fn a_page_with_an_outdated_password_or_too_many_pictures_bans_no_client() {
    let ban = Some(Box::new(BanRule::default()));
    let login = Edge { basic_auth: vec!["ann:${secrets.ANN_HASH}".parse().unwrap()], ..Edge::default() };
    let limit = Edge { rate_limit: Some(RateLimit { requests_per_second: 1, burst: 20 }), ..Edge::default() };

    for (edge, fields) in [(login, WRONG_LOGINS[0]), (limit, "")] {
        let edge = Edge { ban: ban.clone(), ..edge };
        let dataplane = proxy_that_trusts_loopback(&edge, spawn_named_server("one").await).await;
        let mut proxy = Client::connect(&dataplane).await;
        let mut statuses = Vec::new();
        for picture in 0..45 {
            statuses.push(forwarded_status(&mut proxy, "192.0.2.7", &format!("GET /{picture}.png"), fields).await);
        }
        assert!(statuses.contains(&429) && dataplane.bans().is_empty(), "{statuses:?}");
    }
}

#[tokio::test]
async fn the_challenge_of_a_replica_does_not_count_towards_a_ban_and_a_guess_does() {
    let server = spawn_http_server(|_| async {
        Response::builder().status(401).header("www-authenticate", "Basic").body(Full::new(Bytes::new())).unwrap()
    });
    let rule = BanRule { statuses: BanRule::PATH_STATUSES.into(), per_minute: 2, ..BanRule::default() };
    let edge = Edge { ban: Some(Box::new(rule)), ..Edge::default() };
    let dataplane = proxy_that_trusts_loopback(&edge, server.await).await;
    let mut proxy = Client::connect(&dataplane).await;

    let [first, second] = WRONG_LOGINS;
    let json = "Content-Type: application/json\r\n";
    let cases = [
        ("GET /", ["", ""], false),
        ("PROPFIND /", ["", ""], false),
        ("REPORT /", ["", ""], false),
        ("PUT /", ["Content-Type: text/calendar\r\n"; 2], false),
        ("GET /", [first, first], false),
        ("GET /", [first, second], true),
        // A login form has its password in the body, whatever the headers are.
        ("POST /", ["", ""], true),
        ("POST /", [first, first], true),
        ("PUT /", [json, json], true),
    ];
    for (index, (target, requests, is_banned)) in cases.into_iter().enumerate() {
        let client = format!("192.0.2.{index}");
        for fields in requests {
            assert_eq!(forwarded_status(&mut proxy, &client, target, fields).await, 401, "{target} {requests:?}");
        }
        assert_eq!(dataplane.bans().is_banned(client.parse().unwrap()), is_banned, "{target} {requests:?}");
    }
}

#[tokio::test]
async fn basic_auth_is_enforced_and_its_credentials_are_not_forwarded() {
    let edge = Edge { basic_auth: vec!["ann:${secrets.ANN_HASH}".parse().unwrap()], ..Edge::default() };

    let dataplane = proxy_with(&[(1, spawn_mirror_server().await)], edge.clone()).await;
    let mut client = Client::connect(&dataplane).await;
    let reply = client.get("/").await;
    let challenge = reply.header("www-authenticate");
    assert_eq!((reply.status, challenge), (401, Some("Basic realm=\"shop/web\", charset=\"UTF-8\"")));
    for (login, expected) in [("YW5uOnNlY3JldA==", 200), ("YW5uOldyb25n", 401), ("YW5uOnNlY3JldA==", 200)] {
        client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nAuthorization: Basic {login}\r\n\r\n")).await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!(reply.status, expected);
        assert!(!reply.text().contains("authorization"));
    }
    // Without the secret, all logins fail.
    dataplane.apply(tables_with_rules(&[(1, spawn_mirror_server().await)], &edge)).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\nAuthorization: Basic YW5uOnNlY3JldA==\r\n\r\n").await;
    assert_eq!(client.read_reply().await.unwrap().status, 401);
}

#[tokio::test]
async fn an_oversized_body_is_refused_by_its_declared_or_actual_length() {
    let requests = Counter::default();
    let address = {
        let requests = requests.clone();
        spawn_tcp_server(move |mut stream| {
            let requests = requests.clone();
            async move {
                while read_head(&mut stream).await.is_some() {
                    requests.add(1);
                    let mut rest = Vec::new();
                    let _ = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut rest).await;
                }
            }
        })
        .await
    };

    let dataplane = proxy_with(&[(1, address)], Edge { max_body: Some(Memory(100_000)), ..Edge::default() }).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100001\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!((reply.status, requests.get()), (413, 0));
    assert!(reply.text().contains("at most 97.7Ki"), "{}", reply.text());

    // A client that waits for `100 Continue` never sends its body.
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100001\r\nExpect: 100-continue\r\n\r\n").await;
    assert_eq!((client.read_reply().await.unwrap().status, requests.get()), (413, 0));
    assert!(client.read_until_closed().await.is_empty());

    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    let chunk = format!("4000\r\n{}\r\n", "x".repeat(0x4000));
    for _ in 0..7 {
        client.send(&chunk).await;
    }
    assert_eq!(client.read_reply().await.unwrap().status, 413);
    wait_until("the replica has seen the beginning", || requests.get() == 1).await;
    assert!(client.read_until_closed().await.is_empty(), "nothing can follow on this connection");
    assert_eq!(traffic(&dataplane).refused["body_too_large"], 3);
}

#[tokio::test]
async fn only_text_is_compressed() {
    let text = "All work and no play makes Jack a dull boy.\n".repeat(20_000);
    let address = {
        let text = text.clone();
        spawn_http_server(move |request| {
            let kind = if request.uri() == "/text" { "text/plain" } else { "image/png" };
            let response = Response::builder().header("content-type", kind).header("etag", "\"1\"");
            let response = response.body(Full::new(Bytes::from(text.clone()))).unwrap();
            async move { response }
        })
        .await
    };

    let dataplane = proxy_with(&[(1, address)], Edge { compress: true, ..Edge::default() }).await;
    let mut client = Client::connect(&dataplane).await;
    // Twice: the replica's connection is used again.
    for _ in 0..2 {
        client.send("GET /text HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n").await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!([reply.header("content-encoding"), reply.header("etag")], [Some("gzip"), Some("W/\"1\"")]);
        let mut decoded = String::new();
        flate2::read::GzDecoder::new(&*reply.body).read_to_string(&mut decoded).unwrap();
        assert!(decoded == text && reply.body.len() < text.len() / 20, "{}", reply.body.len());
    }

    let reply = client.get("/text").await;
    assert_eq!([reply.header("content-encoding"), reply.header("vary")], [None, Some("accept-encoding")]);
    assert_eq!(reply.body, text.as_bytes());

    client.send("GET /image HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!(
        [reply.header("content-encoding"), reply.header("vary"), reply.header("etag")],
        [None, None, Some("\"1\"")]
    );
    assert_eq!(reply.body, text.as_bytes());
}

#[tokio::test]
async fn compression_flushes_while_the_replica_pauses() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nTransfer-Encoding: chunked\r\n\r\n";
            stream.write_all(format!("{head}3\r\none\r\n").as_bytes()).await.unwrap();
            released.wait_for(|release| *release).await.unwrap();
            stream.write_all(b"3\r\ntwo\r\n0\r\n\r\n").await.unwrap();
        }
    })
    .await;

    let dataplane = proxy_with(&[(1, address)], Edge { compress: true, ..Edge::default() }).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n").await;

    let mut received = Vec::new();
    let first = async {
        loop {
            received.extend(client.read_bytes(1).await.unwrap());
            let Some(body) = received.windows(4).position(|window| window == b"\r\n\r\n") else { continue };
            let mut decoded = Vec::new();
            // One chunk, perhaps not all of it yet.
            let chunk = received[body + 4..].splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default();
            let _ = flate2::read::GzDecoder::new(chunk).read_to_end(&mut decoded);
            if decoded == b"one" {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, first).await.expect("the first part arrives before the second is sent");
    release.send(true).unwrap();
}

/// The cookie that a browser would send back.
fn session_cookie(reply: &Reply) -> Option<String> {
    Some(reply.header("set-cookie")?.split(';').next().unwrap().to_owned())
}

async fn get_with(client: &mut Client, cookie: &str) -> Reply {
    client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nCookie: theme=dark; {cookie}; b=c\r\n\r\n")).await;
    client.read_reply().await.unwrap()
}

#[tokio::test]
async fn a_session_keeps_its_replica_and_is_reassigned_once_when_it_is_removed() {
    let all = [
        (1, spawn_named_server("one").await),
        (2, spawn_named_server("two").await),
        (3, spawn_named_server("three").await),
        (4, spawn_named_server("four").await),
    ];
    let edge = Edge { sticky: Sticky::Cookie, ..Edge::default() };

    // Revisions are numbered as the replicas are.
    let dataplane = proxy_with(&all[..2], edge.clone()).await;
    let mut client = Client::connect(&dataplane).await;
    let first = client.get("/").await;
    let cookie = session_cookie(&first).expect("a client without a session gets one");
    assert!(first.header("set-cookie").unwrap().ends_with("; Path=/; HttpOnly; SameSite=Lax"));
    for _ in 0..20 {
        let reply = get_with(&mut client, &cookie).await;
        assert_eq!((&reply.body, session_cookie(&reply)), (&first.body, None));
    }

    // The session's replica is removed during a rollout, and the session moves to the replica of the newest revision.
    let is_first = first.text() == "one";
    let remaining = [all[usize::from(is_first)], all[2], all[3]];
    dataplane.apply_with(tables_with_rules(&remaining, &edge), secrets()).await;
    let moved = get_with(&mut client, &cookie).await;
    assert_eq!(moved.text(), "four");
    let cookie = session_cookie(&moved).expect("the client gets a cookie for the new replica");
    dataplane.apply_with(tables_with_rules(&all[2..], &edge), secrets()).await;
    for _ in 0..20 {
        let reply = get_with(&mut client, &cookie).await;
        assert_eq!((reply.text(), session_cookie(&reply)), ("four", None));
    }
}

#[tokio::test]
async fn a_session_moves_when_its_replica_refuses_connections() {
    let edge = Edge { sticky: Sticky::Cookie, ..Edge::default() };
    let one = spawn_named_server("one").await;
    let two = spawn_named_server("two").await;

    let dataplane = proxy_with(&[(1, one)], edge.clone()).await;
    let mut client = Client::connect(&dataplane).await;
    let cookie = session_cookie(&client.get("/").await).unwrap();
    dataplane.apply_with(tables_with_rules(&[(1, unused_address()), (2, two)], &edge), secrets()).await;
    let reply = get_with(&mut client, &cookie).await;
    assert_eq!((reply.status, reply.text()), (200, "two"));
    assert!(session_cookie(&reply).is_some_and(|moved| moved != cookie));
}

/// A replica that accepts upgrades, and sends its name in every response.
async fn upgrading_replica(name: &'static str) -> SocketAddr {
    spawn_tcp_server(move |mut stream| async move {
        while let Some(head) = read_head(&mut stream).await {
            let response = match head.contains("upgrade: websocket") {
                true => format!("HTTP/1.1 101 x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n{name}"),
                false => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}", name.len()),
            };
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    })
    .await
}

#[tokio::test]
async fn a_websocket_follows_its_sticky_session() {
    let all =
        [(1, upgrading_replica("one").await), (2, upgrading_replica("two").await), (3, upgrading_replica("six").await)];

    let dataplane = proxy_with(&all, Edge { sticky: Sticky::Cookie, ..Edge::default() }).await;
    let upgrade_request = "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n";
    for _ in 0..10 {
        let first = Client::connect(&dataplane).await.get("/").await;
        let mut client = Client::connect(&dataplane).await;
        client.send(format!("{upgrade_request}Cookie: {}\r\n\r\n", session_cookie(&first).unwrap())).await;
        assert_eq!(client.read_reply().await.unwrap().status, 101);
        assert_eq!(client.read_bytes(3).await.unwrap(), first.body);
    }
    // A client that starts with a WebSocket also gets a session.
    let mut client = Client::connect(&dataplane).await;
    client.send(format!("{upgrade_request}\r\n")).await;
    assert!(session_cookie(&client.read_reply().await.unwrap()).is_some());
}

#[tokio::test]
async fn requests_from_one_address_go_to_one_replica() {
    let all = [
        (1, spawn_named_server("one").await),
        (2, spawn_named_server("two").await),
        (3, spawn_named_server("three").await),
    ];
    let config = Config {
        http: vec!["127.0.0.1:0".parse().unwrap()],
        workers: 2,
        limits: test_limits(),
        trusted_proxies: vec!["127.0.0.1/32".parse().unwrap()],
        ..Default::default()
    };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply(tables_with_rules(&all, &Edge { sticky: Sticky::SourceIp, ..Edge::default() })).await;

    let mut chosen = SortedSet::new();
    for client_number in 0..20 {
        let mut replicas = SortedSet::new();
        for _ in 0..4 {
            let mut client = Client::connect(&dataplane).await;
            client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 7.7.7.{client_number}\r\n\r\n")).await;
            replicas.insert(client.read_reply().await.unwrap().body);
        }
        assert_eq!(replicas.len(), 1);
        chosen.extend(replicas);
    }
    assert_eq!(chosen.len(), 3, "each replica wins some of twenty");
}
