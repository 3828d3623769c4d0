//! The HTTP API.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use orca_control::Config;
use orca_model::command::Refusal;
use orca_model::id::{LABEL_LENGTH_MAX, Label, ServiceName};
use orca_model::secret::{SecretName, TokenId, TokenName, TokenNameError};
use orca_model::state::Role;
use orca_wire::Access;
use orca_wire::message::client::{CreateToken, Request, Response};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::node::support::{Client, Node, WAIT_TIMEOUT, config, deploy_request, http, http_with, web_service_file};

#[tokio::test]
async fn the_document_and_the_router_have_the_same_routes() {
    let node = Node::bootstrap().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await;
    assert_eq!(document.status, 200);

    let document = document.json();
    let mut count = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let path = path
            .replace("{project}/{service}", "shop/web")
            .replace("{project}", "shop")
            .replace("{name}", "A")
            .replace("{id}", "abcdefgh")
            .replace("{host}", "shop.test")
            .replace("{volume}", "data")
            .replace("{node}", "one")
            .replace("{attempt}", "1")
            .replace("{operation}", "1")
            .replace("{digest}", &"0".repeat(64));
        assert!(!path.contains('{'), "{path}");
        for (method, operation) in item.as_object().unwrap() {
            count += 1;
            let response = http(&node, None, &method.to_uppercase(), &path, "").await;
            let is_public = operation["security"].as_array().is_none_or(Vec::is_empty);
            assert_eq!(response.status, if is_public { 200 } else { 401 }, "{method} {path}: {}", response.body);
            assert!(operation["summary"].as_str().is_some_and(|text| !text.is_empty()), "{method} {path}");
        }
    }
    assert!(count > 30, "{count} routes");

    let unknown_path = http(&node, None, "GET", "/api/v1/nothing", "").await;
    assert_eq!((unknown_path.status, unknown_path.json()["reason"].as_str().unwrap()), (404, "not_found"));

    let wrong_method = http(&node, None, "PATCH", "/api/v1/services", "").await;
    assert_eq!(
        (wrong_method.status, wrong_method.json()["detail"].as_str().unwrap()),
        (405, "PATCH is not allowed for this path")
    );
    node.stop().await;
}

#[tokio::test]
async fn a_project_is_deployed_operated_and_removed() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let send = async |method: &str, path: &str, body: &str| http(&node, Some(&token), method, path, body).await;
    let deployed = send("PUT", "/api/v1/projects/shop", &web_service_file("web:1")).await;
    assert_eq!(deployed.status, 200, "{}", deployed.body);
    assert_eq!(deployed.json()["outcome"]["services"]["shop/web"]["created"]["revision"], 1);

    node.wait_settled("shop/web").await;
    let service = send("GET", "/api/v1/services/shop/web", "").await.json();
    assert_eq!((&service["state"], &service["ready"]), (&"running".into(), &2.into()));
    assert_eq!(send("GET", "/api/v1/services", "").await.json().as_array().unwrap().len(), 1);

    let scaled = send("POST", "/api/v1/services/shop/web/scale", "{\"replicas\":3}").await;
    assert_eq!(scaled.json()["revision"], 2, "{}", scaled.body);
    assert_eq!(send("POST", "/api/v1/services/shop/web/scale", "{\"count\":3}").await.status, 400);

    node.wait_settled("shop/web").await;
    let rolled_back = send("POST", "/api/v1/services/shop/web/rollback", "{\"to\":1}").await;
    assert_eq!(rolled_back.status, 200, "{}", rolled_back.body);
    assert_eq!(send("POST", "/api/v1/services/shop/web/promote", "").await.status, 409);
    assert_eq!(send("POST", "/api/v1/services/shop/web/standby/switchover", "").await.status, 409);
    assert_eq!(send("POST", "/api/v1/services/shop/other/standby/force-promotion", "").await.status, 404);

    let text = send("GET", "/api/v1/services/shop/web/logs?tail=2", "").await.body;
    assert_eq!(text.lines().count(), 2, "{text}");

    let lines =
        http_with(&node, Some(&token), "GET", "/api/v1/services/shop/web/logs", "", Some("application/json")).await;
    assert!(lines.body.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()));

    let removed = send("DELETE", "/api/v1/services/shop/web", "").await;
    assert_eq!(removed.status, 200, "{}", removed.body);

    node.wait_until("it no longer exists", |state| state.services.is_empty()).await;
    assert_eq!(send("GET", "/api/v1/services/shop/web", "").await.status, 404);
    node.stop().await;
}

#[tokio::test]
async fn only_the_selected_services_are_deployed() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let project: String =
        ["api", "web", "job"].map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a:1\"\n")).concat();
    let put =
        async |query: &str| http(&node, Some(&token), "PUT", &format!("/api/v1/projects/shop{query}"), &project).await;
    let planned = put("?only=web&dry_run=true").await.json();
    assert_eq!(deployed_services(&planned), ["shop/web"], "{planned:#}");

    let deployed = put("?only=api,web").await.json();
    assert_eq!(deployed_services(&deployed), ["shop/api", "shop/web"], "{deployed:#}");
    assert!(deployed["outcome"]["unlisted"].is_null(), "{deployed:#}");
    assert_eq!(node.handle.state().borrow().services.len(), 2);

    for (query, status, message) in [
        ("?only=nothere", 404, "has no service nothere"),
        ("?only=", 400, "`only`"),
        ("?only=web&prune=true", 400, "use only one"),
        ("?onyl=web", 400, "onyl"),
    ] {
        let refused = put(query).await;
        assert!(
            refused.status == status && refused.body.contains(message),
            "{query}: {} {}",
            refused.status,
            refused.body
        );
    }
    let last = "[[service]]\nname = \"job\"\nimage = \"a:1\"\n";
    let last = http(&node, Some(&token), "PUT", "/api/v1/projects/shop", last).await.json();
    assert_eq!(last["outcome"]["unlisted"], serde_json::json!(["shop/api", "shop/web"]), "{last:#}");
    node.stop().await;
}

#[tokio::test]
async fn the_response_lists_every_error_in_a_file() {
    let node = Node::bootstrap().await;
    let token = node.token();

    let file = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nreplcas = 2\nport = \"x\"\n";
    let response = http(&node, Some(&token), "PUT", "/api/v1/projects/shop", file).await;
    assert_eq!(response.status, 400);

    let problem = response.json();
    assert_eq!(problem["errors"].as_array().unwrap().len(), 2, "{problem:#}");
    assert_eq!(problem["errors"][0]["line"], 4);

    let large = "#".repeat(5 << 20);
    assert_eq!(http(&node, Some(&token), "PUT", "/api/v1/projects/shop", &large).await.status, 413);

    let other = format!("project = \"blog\"\n{}", web_service_file("web:1"));
    assert_eq!(http(&node, Some(&token), "PUT", "/api/v1/projects/shop", &other).await.status, 400);
    node.stop().await;
}

#[tokio::test]
async fn conflicts_with_the_cluster_are_reported_with_their_location() {
    let node = Node::bootstrap().await;
    let shop = format!("{}domain = \"*.a.test\"\n", web_service_file("web:1"));
    let deployed = node.admin().await.deploy(&shop).await;
    assert!(matches!(deployed, Response::Deployed { .. }), "{deployed:?}");

    let (client, token) = node.create_user(Role::Deployer, Some("blog")).await;
    let send = async |path: &str, body: &str, media: Option<&str>| {
        http_with(&node, Some(&token), "PUT", path, body, media).await
    };
    let blog = format!("project = \"blog\"\n{}domain = \"www.a.test\"\n", web_service_file("web:1"));

    // A single conflict is reported in the same way as several.
    let Response::Refused(refused) = client.deploy(&blog).await else { panic!("it was accepted") };
    assert!(matches!(refused.conflicts[..], [Refusal::ClaimRefused(_)]), "{refused:?}");

    let taken = "`www.a.test` belongs to `shop/web`, a service of another project, which has `*.a.test`".to_owned();
    for path in ["/api/v1/projects/blog", "/api/v1/projects/blog?dry_run=true"] {
        let response = send(path, &blog, None).await;
        let problem = response.json();
        assert_eq!((response.status, &problem["detail"]), (400, &refused.message.clone().into()), "{path}");
        assert_eq!(error_locations(&problem), [(7, 10, taken.clone())], "{path}: {problem:#}");
    }

    // An unknown parameter may have been intended to prevent the change.
    for path in ["/api/v1/projects/blog?dry-run=true", "/api/v1/projects/blog?if-generation=1"] {
        let response = send(path, &web_service_file("web:1"), None).await;
        assert_eq!(response.status, 400, "{}", response.body);
        assert!(response.body.contains("unknown field `"), "{}", response.body);
    }
    let several =
        send("/api/v1/projects/blog", &format!("{blog}env = {{ A = \"${{secrets.A}}\" }}\n"), None).await.json();
    let missing = "`web` needs secret A, which is not set".to_owned();
    assert_eq!(error_locations(&several), [(7, 10, taken), (8, 13, missing)], "{several:#}");

    // A specification has no line numbers.
    let sent = serde_json::to_string(&deploy_request(&blog).project).unwrap();
    let problem = send("/api/v1/projects/blog", &sent, Some("application/json")).await.json();
    assert_eq!((&problem["detail"], error_locations(&problem).len()), (&refused.message.into(), 0), "{problem:#}");
    node.stop().await;
}

#[tokio::test]
async fn dns_rebinding_and_cross_origin_requests_are_rejected() {
    let node = Node::bootstrap().await;
    assert_eq!(health_status(&node, "host: 127.0.0.1:6880\r\n").await, "200");
    for headers in ["host: rebound.example:6880\r\n", "host: localhost\r\norigin: http://page.example\r\n", ""] {
        assert_eq!(health_status(&node, headers).await, "421", "{headers}");
    }
    node.stop().await;
}

#[tokio::test]
async fn health_and_metrics_report_the_current_state() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;

    assert_eq!(http(&node, None, "GET", "/api/v1/health", "").await.status, 200);
    node.admin().await.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    let (client, token) = node.create_user(Role::Viewer, None).await;

    // Both requests read the overview, and this one waits for it.
    client.request(Request::Status { service: None }).await;
    let metrics = http(&node, Some(&token), "GET", "/metrics", "").await.body;
    for line in [
        "orca_replicas_wanted{project=\"shop\",service=\"web\"} 2",
        "orca_replicas_ready{project=\"shop\",service=\"web\"} 2",
        "orca_requests_total{project=\"shop\",service=\"web\",status=\"2xx\"} 0",
        "orca_request_duration_seconds_bucket{project=\"shop\",service=\"web\",le=\"+Inf\"} 0",
        "orca_node_alive{node=\"one\"} 1",
        "orca_agents_connected 1",
        "orca_raft_is_leader 1",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line} is not in\n{metrics}");
    }
    node.stop().await;
}

/// The status code of a health request with these header lines.
async fn health_status(node: &Node, headers: &str) -> String {
    let socket = TcpStream::connect(node.handle.http_address()).await.unwrap();
    let request = format!("GET /api/v1/health HTTP/1.1\r\n{headers}connection: close\r\n\r\n");
    let response = exchange(socket, &request).await;
    response.split(' ').nth(1).unwrap().to_owned()
}

/// The names of the services in the outcome of a deploy.
fn deployed_services(response: &Value) -> Vec<String> {
    response["outcome"]["services"].as_object().unwrap().keys().cloned().collect()
}

/// The line, column and message of each error in a problem.
fn error_locations(problem: &Value) -> Vec<(u64, u64, String)> {
    let errors = problem["errors"].as_array().into_iter().flatten();
    errors
        .map(|error| {
            let line = error["line"].as_u64().unwrap();
            let column = error["column"].as_u64().unwrap();
            (line, column, error["message"].as_str().unwrap().to_owned())
        })
        .collect()
}

/// Describes where and how a value violates its schema.
fn schema_violation(document: &Value, schema: &Value, value: &Value, location: &str) -> Option<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let named = document.pointer(reference.strip_prefix('#').unwrap());
        return schema_violation(
            document,
            named.unwrap_or_else(|| panic!("{reference} is not defined")),
            value,
            location,
        );
    }
    if let Some(alternatives) = schema["oneOf"].as_array() {
        let violations: Vec<_> =
            alternatives.iter().map(|alternative| schema_violation(document, alternative, value, location)).collect();
        let is_valid = violations.iter().any(Option::is_none);
        return (!is_valid).then(|| violations.into_iter().flatten().collect::<Vec<_>>().join(" or "));
    }

    let mismatch = |expected: &str| Some(format!("{location} is {value}, not {expected}"));
    match schema["type"].as_str() {
        None => None,
        Some("object") => {
            let Some(fields) = value.as_object() else { return mismatch("an object") };
            if let Some(additional) = schema.get("additionalProperties").filter(|additional| additional.is_object()) {
                return fields.iter().find_map(|(name, value)| {
                    schema_violation(document, additional, value, &format!("{location}.{name}"))
                });
            }
            let properties = schema["properties"].as_object().unwrap();
            let mut required = schema["required"].as_array().into_iter().flatten();
            if let Some(absent) = required.find(|name| !fields.contains_key(name.as_str().unwrap())) {
                return Some(format!("{location} has no {absent}"));
            }
            fields.iter().find_map(|(name, value)| match properties.get(name) {
                Some(schema) => schema_violation(document, schema, value, &format!("{location}.{name}")),
                None => Some(format!("{location} has a {name}, which is not in the document")),
            })
        }
        Some("array") => {
            let Some(items) = value.as_array() else { return mismatch("a list") };
            items.iter().find_map(|item| schema_violation(document, &schema["items"], item, &format!("{location}[]")))
        }
        Some("string") => match schema["enum"].as_array() {
            Some(variants) if !variants.contains(value) => mismatch(&schema["enum"].to_string()),
            _ if !value.is_string() => mismatch("a text"),
            _ => None,
        },
        Some("integer") if !value.is_i64() && !value.is_u64() => mismatch("a whole number"),
        Some("boolean") if !value.is_boolean() => mismatch("a truth value"),
        Some("null") if !value.is_null() => mismatch("null"),
        Some("integer" | "boolean" | "null") => None,
        Some(other) => panic!("{location}: a schema of type {other}"),
    }
}

#[tokio::test]
async fn every_response_matches_its_schema() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    let send_and_validate = async |method: &str, path: &str, template: &str, body: &str| {
        let is_file = template.ends_with("/projects/{project}");
        let media = (!is_file).then_some("application/json");
        let response = http_with(&node, Some(&token), method, path, body, media).await;
        let operation = &document["paths"][template][method.to_lowercase()];
        if let Some(request_schema) = operation.pointer("/requestBody/content/application~1json/schema")
            && let Ok(body) = serde_json::from_str(body)
        {
            assert_eq!(schema_violation(&document, request_schema, &body, "request"), None, "{method} {path}");
        }

        let status = if response.status == 200 { "200" } else { "default" };
        let content = operation["responses"][status]["content"].as_object().unwrap_or_else(|| panic!("{template}"));
        let (media, content) = content.iter().next().unwrap();
        let values: Vec<Value> = match media.as_str() {
            "application/x-ndjson" => response.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect(),
            "text/plain; charset=utf-8" => vec![Value::String(response.body.clone())],
            _ => vec![response.json()],
        };
        for value in values {
            assert_eq!(
                schema_violation(&document, &content["schema"], &value, "response"),
                None,
                "{method} {path}: {value:#}"
            );
        }
        response.status
    };

    let service = "/api/v1/services/{project}/{service}";
    let project = "/api/v1/projects/{project}";
    let secret = "/api/v1/projects/{project}/secrets/{name}";
    let previews = "/api/v1/projects/{project}/previews";
    let broken = "[[service]]\nname = \"web\"\nprot = 1\n";
    for (status, method, path, template, body) in [
        (200, "PUT", "/api/v1/projects/shop", project, web_service_file("web:1").as_str()),
        (200, "PUT", "/api/v1/projects/shop", project, &web_service_file("web:1")),
        (200, "PUT", "/api/v1/projects/shop/secrets/KEY", secret, "value"),
        (200, "POST", "/api/v1/data-keys?project=shop", "/api/v1/data-keys", ""),
        (200, "POST", "/api/v1/projects/shop/previews", previews, "{\"name\":\"pr-1\",\"lifetime_secs\":600}"),
        (400, "PUT", "/api/v1/projects/shop", project, broken),
        (404, "GET", "/api/v1/services/shop/other", service, ""),
        (404, "GET", "/api/v1/operations/1/output", "/api/v1/operations/{operation}/output", ""),
        (200, "POST", "/api/v1/tokens", "/api/v1/tokens", "{\"name\":\"ci\",\"role\":\"viewer\"}"),
        (
            200,
            "POST",
            "/api/v1/modules/missing",
            "/api/v1/modules/missing",
            &format!("{{\"digests\":[\"{}\"]}}", "0".repeat(64)),
        ),
    ] {
        assert_eq!(send_and_validate(method, path, template, body).await, status, "{method} {path}");
    }

    node.wait_settled("shop/web").await;
    for (method, path, template, body) in [
        ("POST", "/api/v1/services/shop/web/run", "/api/v1/services/{project}/{service}/run", "{\"command\":[\"ls\"]}"),
        ("POST", "/api/v1/services/shop/web/scale", "/api/v1/services/{project}/{service}/scale", "{\"replicas\":3}"),
        ("PUT", "/api/v1/projects/shop", project, &(web_service_file("web:2") + "routes = [\"/*\"]")),
        ("PUT", "/api/v1/services/shop/web/domains/a.test", "/api/v1/services/{project}/{service}/domains/{host}", ""),
    ] {
        assert_eq!(send_and_validate(method, path, template, body).await, 200, "{method} {path}");
        node.wait_settled("shop/web").await;
    }

    let mut count = 0;
    for (template, item) in document["paths"].as_object().unwrap() {
        // The progress stream never finishes, and only a push has output.
        let is_skipped = ["/progress", "/output", "openapi.json"].iter().any(|end| template.ends_with(end));
        if item.get("get").is_none() || is_skipped {
            continue;
        }
        let path = template.replace("{project}/{service}", "shop/web").replace("{host}", "a.test");
        assert_eq!(send_and_validate("GET", &path, template, "").await, 200, "{path}");
        count += 1;
    }
    assert!(count >= 12, "{count} routes");

    for (path, template) in [("/api/v1/services/shop/web", service), ("/api/v1/projects/shop/secrets/KEY", secret)] {
        assert_eq!(send_and_validate("DELETE", path, template, "").await, 200, "{path}");
    }
    node.stop().await;
}

#[tokio::test]
async fn the_document_has_a_schema_for_every_body() {
    let node = Node::bootstrap().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let bodies = operation["requestBody"]["content"].as_object().into_iter().flatten();
            let responses = operation["responses"].as_object().unwrap().values();
            let responses = responses.flat_map(|response| response["content"].as_object().into_iter().flatten());
            for (media, content) in bodies.chain(responses) {
                assert!(content["schema"].is_object(), "{method} {path}: {media}");
            }
        }
    }
    node.stop().await;
}

/// Opens a connection and sends only this text.
async fn connect_and_send(node: &Node, sent: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.handle.http_address()).await.unwrap();
    // The connection may have been evicted before it was used.
    let _ = socket.write_all(sent.as_bytes()).await;
    socket
}

/// Raises the open file limit for a test with hundreds of connections.
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
}

/// Checks that the administrator is served over HTTP and over QUIC.
async fn assert_admin_is_served(node: &Node) {
    let token = node.token();
    for path in ["/api/v1/health", "/api/v1/status", "/api/v1/whoami"] {
        assert_eq!(http(node, Some(&token), "GET", path, "").await.status, 200, "{path}");
    }
    assert_eq!(http(node, None, "GET", "/api/v1/health", "").await.status, 200);
    let status = node.admin().await.request(Request::Status { service: None }).await;
    assert!(matches!(status, Response::Status(_)), "{status:?}");
}

#[tokio::test]
async fn hundreds_of_idle_unauthenticated_connections_do_not_block_other_clients() {
    raise_open_file_limit();
    let node = Node::bootstrap().await;
    let mut idle = Vec::new();
    for index in 0..600 {
        idle.push(
            connect_and_send(&node, if index % 2 == 0 { "" } else { "GET /api/v1/health HTTP/1.1\r\nhost: l" }).await,
        );
    }
    assert_admin_is_served(&node).await;

    // The same holds while new connections replace them.
    for _ in 0..200 {
        idle.push(connect_and_send(&node, "").await);
    }
    assert_admin_is_served(&node).await;

    drop(idle);
    node.stop().await;
}

#[tokio::test]
async fn hundreds_of_slow_uploads_of_a_viewer_do_not_block_other_clients() {
    raise_open_file_limit();
    let node = Node::bootstrap().await;
    let (_viewer, token) = node.create_user(Role::Viewer, None).await;
    let head = format!(
        "PUT /api/v1/projects/shop HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\
         content-length: 1000000\r\n\r\nx",
        token.reveal().as_str()
    );
    let mut uploads = Vec::new();
    for _ in 0..512 {
        uploads.push(connect_and_send(&node, &head).await);
    }
    assert_admin_is_served(&node).await;

    // All requests except those being received were refused.
    let mut refused = 0;
    for socket in &mut uploads[8..] {
        let mut response = Vec::new();
        // A connection that is reset after the response has still received it.
        let _ = timeout(WAIT_TIMEOUT, socket.read_to_end(&mut response)).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        if response.starts_with("HTTP/1.1 429 ") {
            assert!(response.contains("retry-after: 1") && response.contains("this token"), "{response}");
            refused += 1;
        }
    }
    assert!(refused > 400, "{refused} were refused");

    drop(uploads);
    node.stop().await;
}

#[tokio::test]
async fn the_quic_connections_of_one_token_do_not_block_other_clients() {
    raise_open_file_limit();
    let node = Node::bootstrap().await;
    let (_viewer, token) = node.create_user(Role::Viewer, None).await;
    let mut clients = Vec::new();
    let mut reason = None;
    while reason.is_none() {
        let client = Client::dial(&node, Access::Token(token.clone())).await.unwrap();
        match client.connection.request::<_, Response>(&Request::Whoami, WAIT_TIMEOUT).await {
            Ok(_) => clients.push(client),
            Err(error) => reason = Some(orca_wire::cause::error_chain(&error)),
        }
        assert!(clients.len() < 300, "the connections are not limited");
    }
    let reason = reason.unwrap();
    assert!(reason.contains("this token already has") && clients.len() > 100, "{} {reason}", clients.len());
    assert_admin_is_served(&node).await;
    node.stop().await;
}

#[tokio::test]
async fn a_body_is_read_only_when_its_token_is_valid() {
    let node = Node::bootstrap().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    let mut count = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            if operation["requestBody"].is_null() {
                continue;
            }
            count += 1;
            let path = path.replace(['{', '}'], "");
            let head = format!(
                "{} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1000\r\nexpect: 100-continue\r\n\r\n",
                method.to_uppercase()
            );
            let mut socket = connect_and_send(&node, &head).await;
            let mut response = String::new();
            timeout(WAIT_TIMEOUT, socket.read_to_string(&mut response)).await.unwrap().unwrap();
            assert!(response.starts_with("HTTP/1.1 401 "), "{method} {path}: {response}");
        }
    }
    assert!(count > 5, "{count}");
    node.stop().await;
}

#[tokio::test]
async fn the_patterns_of_the_document_match_the_parsers() {
    let node = Node::bootstrap().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    let schemas = &document["components"]["schemas"];
    type Parser = fn(&str) -> bool;
    let parsers: [(&str, Parser); 6] = [
        ("Label", |text| Label::new(text).is_ok()),
        ("ServiceName", |text| text.parse::<ServiceName>().is_ok()),
        ("SecretVariable", |text| SecretName::new(None, text).is_ok()),
        (
            "TokenName",
            |text| !matches!(TokenName::new(text), Err(error) if !matches!(error, TokenNameError::ResemblesReserved { .. })),
        ),
        ("TokenId", |text| text.parse::<TokenId>().is_ok()),
        ("Digest", |text| text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))),
    ];
    let with_pattern = schemas.as_object().unwrap().iter().filter(|(_, schema)| schema.get("pattern").is_some());
    let names: Vec<&str> = with_pattern.map(|(name, _)| name.as_str()).collect();
    let mut expected: Vec<&str> = parsers.iter().map(|(name, _)| *name).collect();
    expected.sort_unstable();
    assert_eq!(names, expected);

    // All short strings of the characters relevant to any pattern, and each length near a limit.
    const LETTERS: [&str; 12] = ["a", "z", "A", "0", "9", "-", "_", ".", "/", " ", "\n", "\u{e9}"];
    let mut texts = vec![String::new()];
    for length in 1..=3 {
        let longest: Vec<String> = texts.iter().filter(|text| text.chars().count() == length - 1).cloned().collect();
        texts.extend(longest.iter().flat_map(|text| LETTERS.map(|letter| format!("{text}{letter}"))));
    }
    texts.extend((1..=260).map(|length| "a".repeat(length)));
    texts.extend((1..=130).flat_map(|length| ["a".repeat(length) + "/b", "a/".to_owned() + &"b".repeat(length)]));
    for (name, parses) in parsers {
        let schema = &schemas[name];
        let pattern = regex::Regex::new(schema["pattern"].as_str().unwrap()).unwrap();
        let max = schema["maxLength"].as_u64().unwrap() as usize;
        for text in &texts {
            let matches_schema = pattern.is_match(text) && text.chars().count() <= max && !text.is_empty();
            // Each half of a service name also has a length limit, which the pattern omits for readability.
            if name == "ServiceName" && text.split('/').any(|part| part.len() > LABEL_LENGTH_MAX) {
                assert!(!parses(text), "{text}");
                continue;
            }
            assert_eq!(matches_schema, parses(text), "{name} {text:?}");
        }
    }

    for (path, item) in document["paths"].as_object().unwrap() {
        for operation in item.as_object().unwrap().values() {
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let name = parameter["name"].as_str().unwrap();
                let is_name = matches!(name, "project" | "service" | "volume" | "name" | "id" | "digest");
                assert_eq!(parameter["schema"].get("$ref").is_some(), is_name, "{path} {name}");
            }
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn a_misleading_token_name_is_refused_over_http_and_quic() {
    let node = Node::bootstrap().await;
    let token = node.token();
    let admin = node.admin().await;

    let create = |name: &str| CreateToken { name: name.to_owned(), role: Role::Viewer, projects: None, expires: None };
    let Response::Token { .. } = admin.request(Request::CreateToken(create("ci"))).await else { panic!("no token") };
    for (name, reason) in [
        ("orca", "the token name `orca` could be mistaken for the cluster itself"),
        ("adm1n", "the token name `adm1n` could be mistaken for the administrator"),
        (" ci", "a token name can contain only a-z, 0-9, dots, hyphens and underscores, not ` `"),
        ("c\u{202e}i", "a token name can contain only a-z, 0-9, dots, hyphens and underscores, not U+202E"),
        ("", "a token name cannot be empty"),
        ("ci", "a token named `ci` already exists"),
    ] {
        let Response::Refused(refused) = admin.request(Request::CreateToken(create(name))).await else {
            panic!("{name}")
        };
        assert_eq!(refused.message, reason);
        let body = serde_json::json!({ "name": name, "role": "viewer" }).to_string();
        let problem = http(&node, Some(&token), "POST", "/api/v1/tokens", &body).await;
        assert_eq!(problem.status, if name == "ci" { 409 } else { 400 });
        assert_eq!(problem.json()["detail"], reason);
        assert_eq!(problem.json()["hint"].as_str(), refused.hint.as_deref());
    }
    node.stop().await;
}

/// This machine's address as other machines see it.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    // Nothing is sent: the OS only selects the route.
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().unwrap().ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(WAIT_TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

#[tokio::test]
async fn remote_clients_must_use_tls() {
    let Some(ip) = own_address() else {
        return eprintln!("skipped: this machine has no address but loopback");
    };
    let root = Arc::new(tempfile::tempdir().unwrap());
    let all = Some("0.0.0.0:0".parse().unwrap());
    let names = vec![ip.to_string(), "orca.example.test".to_owned()];
    let node =
        Node::with_config(root.clone(), Config { listen_https: all, names, ..config(root.path()) }).await.unwrap();
    let address = SocketAddr::new(ip, node.handle.http_address().port());
    let token = node.token();
    let request = format!(
        "GET /api/v1/whoami HTTP/1.1\r\nhost: orca.example.test\r\nconnection: close\r\nauthorization: Bearer {}\r\n\r\n",
        token.reveal().as_str()
    );

    let plain = exchange(TcpStream::connect(address).await.unwrap(), &request).await;
    assert!(plain.starts_with("HTTP/1.1 400 ") && plain.contains("this port requires HTTPS"), "{plain}");
    assert_eq!(
        http(&node, Some(&token), "GET", "/api/v1/whoami", "").await.status,
        200,
        "loopback still accepts plain HTTP"
    );

    let ca_certificate = node.handle.state().borrow().cluster.clone().unwrap().ca_certificate;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_certificate.as_bytes()).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    for name in [ip.to_string(), "orca.example.test".to_owned()] {
        let socket = TcpStream::connect(address).await.unwrap();
        let stream = connector.connect(ServerName::try_from(name).unwrap(), socket).await.unwrap();
        let response = exchange(stream, &request).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("\"name\":\"admin\""), "{response}");
    }
    node.stop().await;
}

#[tokio::test]
async fn a_proxied_request_is_attributed_to_its_client() {
    let node = Node::bootstrap().await;
    // Each response closes its connection, because the next request may be another client's.
    let connect = async || TcpStream::connect(node.handle.http_address()).await.unwrap();
    let response = exchange(connect().await, &proxied_request(node.token().reveal().as_str())).await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");

    for _ in 0..20 {
        assert!(exchange(connect().await, &proxied_request("wrong")).await.starts_with("HTTP/1.1 401 "));
    }
    assert!(
        exchange(connect().await, &proxied_request("wrong")).await.starts_with("HTTP/1.1 429 "),
        "that client is blocked"
    );
    assert_eq!(http(&node, None, "GET", "/api/v1/whoami", "").await.status, 401, "other clients are not blocked");
    node.stop().await;
}

/// A request as a reverse proxy on this machine forwards it.
fn proxied_request(authorization: &str) -> String {
    format!(
        "GET /api/v1/whoami HTTP/1.1\r\nhost: localhost\r\nx-forwarded-proto: https\r\n\
         x-forwarded-for: 198.51.100.7, 203.0.113.9\r\nauthorization: Bearer {authorization}\r\n\r\n"
    )
}
