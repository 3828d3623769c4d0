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

use crate::support::{Asker, Node, WAIT_TIMEOUT, config, http, http_with, web, written};

#[tokio::test]
async fn the_document_and_the_router_have_the_same_routes() {
    let node = Node::found().await;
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
            .replace("{digest}", &"0".repeat(64));
        assert!(!path.contains('{'), "{path}");
        for (method, operation) in item.as_object().unwrap() {
            count += 1;
            let answered = http(&node, None, &method.to_uppercase(), &path, "").await;
            let open = operation["security"].as_array().is_none_or(Vec::is_empty);
            assert_eq!(answered.status, if open { 200 } else { 401 }, "{method} {path}: {}", answered.body);
            assert!(operation["summary"].as_str().is_some_and(|text| !text.is_empty()), "{method} {path}");
        }
    }
    assert!(count > 30, "{count} routes");
    let nothing = http(&node, None, "GET", "/api/v1/nothing", "").await;
    assert_eq!((nothing.status, nothing.json()["reason"].as_str().unwrap()), (404, "not_found"));
    let other = http(&node, None, "PATCH", "/api/v1/services", "").await;
    assert_eq!((other.status, other.json()["detail"].as_str().unwrap()), (405, "PATCH is not allowed for this path"));
    node.stop().await;
}

#[tokio::test]
async fn a_project_is_deployed_operated_and_removed() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    let token = node.token();
    let ask = async |method: &str, path: &str, body: &str| http(&node, Some(&token), method, path, body).await;
    let deployed = ask("PUT", "/api/v1/projects/shop", &web("web:1")).await;
    assert_eq!(deployed.status, 200, "{}", deployed.body);
    assert_eq!(deployed.json()["outcome"]["services"]["shop/web"]["created"]["revision"], 1);
    node.settled("shop/web").await;
    let service = ask("GET", "/api/v1/services/shop/web", "").await.json();
    assert_eq!((&service["state"], &service["ready"]), (&"running".into(), &2.into()));
    assert_eq!(ask("GET", "/api/v1/services", "").await.json().as_array().unwrap().len(), 1);

    let scaled = ask("POST", "/api/v1/services/shop/web/scale", "{\"replicas\":3}").await;
    assert_eq!(scaled.json()["revision"], 2, "{}", scaled.body);
    assert_eq!(ask("POST", "/api/v1/services/shop/web/scale", "{\"count\":3}").await.status, 400);
    node.settled("shop/web").await;
    let back = ask("POST", "/api/v1/services/shop/web/rollback", "{\"to\":1}").await;
    assert_eq!(back.status, 200, "{}", back.body);
    assert_eq!(ask("POST", "/api/v1/services/shop/web/promote", "").await.status, 409);

    let text = ask("GET", "/api/v1/services/shop/web/logs?tail=2", "").await.body;
    assert_eq!(text.lines().count(), 2, "{text}");
    let lines =
        http_with(&node, Some(&token), "GET", "/api/v1/services/shop/web/logs", "", Some("application/json")).await;
    assert!(lines.body.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()));

    let removed = ask("DELETE", "/api/v1/services/shop/web", "").await;
    assert_eq!(removed.status, 200, "{}", removed.body);
    node.until("it no longer exists", |state| state.services.is_empty()).await;
    assert_eq!(ask("GET", "/api/v1/services/shop/web", "").await.status, 404);
    node.stop().await;
}

#[tokio::test]
async fn services_that_are_picked_are_deployed_and_no_others() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    let token = node.token();
    let project: String =
        ["api", "web", "job"].map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a:1\"\n")).concat();
    let put =
        async |query: &str| http(&node, Some(&token), "PUT", &format!("/api/v1/projects/shop{query}"), &project).await;
    let services = |answer: &Value| -> Vec<String> {
        answer["outcome"]["services"].as_object().unwrap().keys().cloned().collect()
    };
    let planned = put("?only=web&dry_run=true").await.json();
    assert_eq!(services(&planned), ["shop/web"], "{planned:#}");
    let deployed = put("?only=api,web").await.json();
    assert_eq!(services(&deployed), ["shop/api", "shop/web"], "{deployed:#}");
    assert!(deployed["outcome"]["unlisted"].is_null(), "{deployed:#}");
    assert_eq!(node.handle.state().borrow().services.len(), 2);
    for (query, status, says) in [
        ("?only=nothere", 404, "has no service nothere"),
        ("?only=", 400, "`only`"),
        ("?only=web&prune=true", 400, "use only one"),
        ("?onyl=web", 400, "onyl"),
    ] {
        let refused = put(query).await;
        assert!(
            refused.status == status && refused.body.contains(says),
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
async fn every_mistake_of_a_file_is_in_the_answer() {
    let node = Node::found().await;
    let token = node.token();
    let file = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nreplcas = 2\nport = \"x\"\n";
    let answered = http(&node, Some(&token), "PUT", "/api/v1/projects/shop", file).await;
    assert_eq!(answered.status, 400);
    let problem = answered.json();
    assert_eq!(problem["errors"].as_array().unwrap().len(), 2, "{problem:#}");
    assert_eq!(problem["errors"][0]["line"], 4);
    let large = "#".repeat(5 << 20);
    assert_eq!(http(&node, Some(&token), "PUT", "/api/v1/projects/shop", &large).await.status, 413);
    let other = format!("project = \"blog\"\n{}", web("web:1"));
    assert_eq!(http(&node, Some(&token), "PUT", "/api/v1/projects/shop", &other).await.status, 400);
    node.stop().await;
}

#[tokio::test]
async fn what_the_cluster_refuses_of_a_file_is_in_the_answer_with_its_place() {
    let node = Node::found().await;
    let shop = format!("{}domain = \"*.a.test\"\n", web("web:1"));
    let deployed = node.admin().await.deploy(&shop).await;
    assert!(matches!(deployed, Response::Deployed { .. }), "{deployed:?}");
    let (asker, token) = node.user(Role::Deployer, Some("blog")).await;
    let ask = async |path: &str, body: &str, media: Option<&str>| {
        http_with(&node, Some(&token), "PUT", path, body, media).await
    };
    let blog = format!("project = \"blog\"\n{}domain = \"www.a.test\"\n", web("web:1"));

    // A single conflict is reported in the same way as several.
    let Response::Refused(refused) = asker.deploy(&blog).await else { panic!("it was accepted") };
    assert!(matches!(refused.unfit[..], [Refusal::HostTaken { .. }]), "{refused:?}");
    let places = |problem: &Value| -> Vec<(u64, u64, String)> {
        let errors = problem["errors"].as_array().into_iter().flatten();
        let place = |error: &Value, key: &str| error[key].as_u64().unwrap();
        let text = |error: &Value| error["message"].as_str().unwrap().to_owned();
        errors.map(|error| (place(error, "line"), place(error, "column"), text(error))).collect()
    };
    let taken = "`www.a.test` belongs to `shop/web`, a service of another project, which has `*.a.test`".to_owned();
    for path in ["/api/v1/projects/blog", "/api/v1/projects/blog?dry_run=true"] {
        let answered = ask(path, &blog, None).await;
        let problem = answered.json();
        assert_eq!((answered.status, &problem["detail"]), (400, &refused.message.clone().into()), "{path}");
        assert_eq!(places(&problem), [(7, 10, taken.clone())], "{path}: {problem:#}");
    }
    // An unknown parameter may have been intended to prevent the change.
    for path in ["/api/v1/projects/blog?dry-run=true", "/api/v1/projects/blog?if-generation=1"] {
        let answered = ask(path, &web("web:1"), None).await;
        assert_eq!(answered.status, 400, "{}", answered.body);
        assert!(answered.body.contains("unknown field `"), "{}", answered.body);
    }
    let several =
        ask("/api/v1/projects/blog", &format!("{blog}env = {{ A = \"${{secrets.A}}\" }}\n"), None).await.json();
    let missing = "`web` needs secret A, which is not set".to_owned();
    assert_eq!(places(&several), [(7, 10, taken), (8, 13, missing)], "{several:#}");

    // A specification has no line numbers.
    let sent = serde_json::to_string(&written(&blog).project).unwrap();
    let problem = ask("/api/v1/projects/blog", &sent, Some("application/json")).await.json();
    assert_eq!((&problem["detail"], places(&problem).len()), (&refused.message.into(), 0), "{problem:#}");
    node.stop().await;
}

#[tokio::test]
async fn a_browser_that_was_led_here_learns_nothing() {
    let node = Node::found().await;
    let status = async |headers: &str| {
        let mut socket = TcpStream::connect(node.handle.http_address()).await.unwrap();
        let request = format!("GET /api/v1/health HTTP/1.1\r\n{headers}connection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        timeout(WAIT_TIMEOUT, socket.read_to_string(&mut answer)).await.unwrap().unwrap();
        answer.split(' ').nth(1).unwrap().to_owned()
    };
    assert_eq!(status("host: 127.0.0.1:6880\r\n").await, "200");
    for headers in ["host: rebound.example:6880\r\n", "host: localhost\r\norigin: http://page.example\r\n", ""] {
        assert_eq!(status(headers).await, "421", "{headers}");
    }
    node.stop().await;
}

#[tokio::test]
async fn health_and_metrics_tell_what_is() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    assert_eq!(http(&node, None, "GET", "/api/v1/health", "").await.status, 200);
    node.admin().await.deploy(&web("web:1")).await;
    node.settled("shop/web").await;
    let (asker, token) = node.user(Role::Viewer, None).await;
    // Both requests read the overview, and this one waits for it.
    asker.ask(Request::Status { service: None }).await;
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

/// Describes where and how a value violates its schema.
fn misfit(document: &Value, schema: &Value, value: &Value, at: &str) -> Option<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let named = document.pointer(reference.strip_prefix('#').unwrap());
        return misfit(document, named.unwrap_or_else(|| panic!("{reference} is not there")), value, at);
    }
    if let Some(alternatives) = schema["oneOf"].as_array() {
        let faults: Vec<_> = alternatives.iter().map(|one| misfit(document, one, value, at)).collect();
        let fits = faults.iter().any(Option::is_none);
        return (!fits).then(|| faults.into_iter().flatten().collect::<Vec<_>>().join(" or "));
    }
    let wanted = |what: &str| Some(format!("{at} is {value}, not {what}"));
    match schema["type"].as_str() {
        None => None,
        Some("object") => {
            let Some(fields) = value.as_object() else { return wanted("an object") };
            if let Some(any) = schema.get("additionalProperties").filter(|any| any.is_object()) {
                return fields.iter().find_map(|(name, value)| misfit(document, any, value, &format!("{at}.{name}")));
            }
            let known = schema["properties"].as_object().unwrap();
            let mut required = schema["required"].as_array().into_iter().flatten();
            if let Some(absent) = required.find(|name| !fields.contains_key(name.as_str().unwrap())) {
                return Some(format!("{at} has no {absent}"));
            }
            fields.iter().find_map(|(name, value)| match known.get(name) {
                Some(schema) => misfit(document, schema, value, &format!("{at}.{name}")),
                None => Some(format!("{at} has a {name}, which is not in the document")),
            })
        }
        Some("array") => {
            let Some(items) = value.as_array() else { return wanted("a list") };
            items.iter().find_map(|item| misfit(document, &schema["items"], item, &format!("{at}[]")))
        }
        Some("string") => match schema["enum"].as_array() {
            Some(words) if !words.contains(value) => wanted(&schema["enum"].to_string()),
            _ if !value.is_string() => wanted("a text"),
            _ => None,
        },
        Some("integer") if !value.is_i64() && !value.is_u64() => wanted("a whole number"),
        Some("boolean") if !value.is_boolean() => wanted("a truth value"),
        Some("null") if !value.is_null() => wanted("null"),
        Some("integer" | "boolean" | "null") => None,
        Some(other) => panic!("{at}: a schema of type {other}"),
    }
}

#[tokio::test]
async fn every_answer_is_as_the_document_says() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    let token = node.token();
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    let fits = async |method: &str, path: &str, template: &str, body: &str| {
        let is_file = template.ends_with("/projects/{project}");
        let media = (!is_file).then_some("application/json");
        let answered = http_with(&node, Some(&token), method, path, body, media).await;
        let operation = &document["paths"][template][method.to_lowercase()];
        if let Some(sent) = operation.pointer("/requestBody/content/application~1json/schema")
            && let Ok(body) = serde_json::from_str(body)
        {
            assert_eq!(misfit(&document, sent, &body, "what is sent"), None, "{method} {path}");
        }
        let status = if answered.status == 200 { "200" } else { "default" };
        let content = operation["responses"][status]["content"].as_object().unwrap_or_else(|| panic!("{template}"));
        let (media, content) = content.iter().next().unwrap();
        let values: Vec<Value> = match media.as_str() {
            "application/x-ndjson" => answered.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect(),
            "text/plain; charset=utf-8" => vec![Value::String(answered.body.clone())],
            _ => vec![answered.json()],
        };
        for value in values {
            assert_eq!(misfit(&document, &content["schema"], &value, "it"), None, "{method} {path}: {value:#}");
        }
        answered.status
    };
    let service = "/api/v1/services/{project}/{service}";
    let project = "/api/v1/projects/{project}";
    let secret = "/api/v1/projects/{project}/secrets/{name}";
    let previews = "/api/v1/projects/{project}/previews";
    let broken = "[[service]]\nname = \"web\"\nprot = 1\n";
    for (status, method, path, template, body) in [
        (200, "PUT", "/api/v1/projects/shop", project, web("web:1").as_str()),
        (200, "PUT", "/api/v1/projects/shop", project, &web("web:1")),
        (200, "PUT", "/api/v1/projects/shop/secrets/KEY", secret, "value"),
        (200, "POST", "/api/v1/data-keys?project=shop", "/api/v1/data-keys", ""),
        (200, "POST", "/api/v1/projects/shop/previews", previews, "{\"name\":\"pr-1\",\"lifetime_secs\":600}"),
        (400, "PUT", "/api/v1/projects/shop", project, broken),
        (404, "GET", "/api/v1/services/shop/other", service, ""),
        (200, "POST", "/api/v1/tokens", "/api/v1/tokens", "{\"name\":\"ci\",\"role\":\"viewer\"}"),
        (
            200,
            "POST",
            "/api/v1/modules/missing",
            "/api/v1/modules/missing",
            &format!("{{\"digests\":[\"{}\"]}}", "0".repeat(64)),
        ),
    ] {
        assert_eq!(fits(method, path, template, body).await, status, "{method} {path}");
    }
    node.settled("shop/web").await;
    for (method, path, template, body) in [
        ("POST", "/api/v1/services/shop/web/run", "/api/v1/services/{project}/{service}/run", "{\"command\":[\"ls\"]}"),
        ("POST", "/api/v1/services/shop/web/scale", "/api/v1/services/{project}/{service}/scale", "{\"replicas\":3}"),
        ("PUT", "/api/v1/projects/shop", project, &web("web:2")),
    ] {
        assert_eq!(fits(method, path, template, body).await, 200, "{method} {path}");
        node.settled("shop/web").await;
    }
    let mut count = 0;
    for (template, item) in document["paths"].as_object().unwrap() {
        // The progress stream never finishes.
        if item.get("get").is_none() || template.ends_with("/progress") || template.ends_with("openapi.json") {
            continue;
        }
        let path = template.replace("{project}/{service}", "shop/web");
        assert_eq!(fits("GET", &path, template, "").await, 200, "{path}");
        count += 1;
    }
    assert!(count >= 12, "{count} routes");
    for (path, template) in [("/api/v1/services/shop/web", service), ("/api/v1/projects/shop/secrets/KEY", secret)] {
        assert_eq!(fits("DELETE", path, template, "").await, 200, "{path}");
    }
    node.stop().await;
}

#[tokio::test]
async fn the_document_says_of_every_body_what_is_in_it() {
    let node = Node::found().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let bodies = operation["requestBody"]["content"].as_object().into_iter().flatten();
            let answers = operation["responses"].as_object().unwrap().values();
            let answers = answers.flat_map(|answer| answer["content"].as_object().into_iter().flatten());
            for (media, content) in bodies.chain(answers) {
                assert!(content["schema"].is_object(), "{method} {path}: {media}");
            }
        }
    }
    node.stop().await;
}

/// Opens a connection and sends only this text.
async fn begun(node: &Node, sent: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.handle.http_address()).await.unwrap();
    // The connection may have been evicted before it was used.
    let _ = socket.write_all(sent.as_bytes()).await;
    socket
}

/// Raises the open file limit for a test with hundreds of connections.
fn with_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
}

/// Checks that the administrator is served over HTTP and over QUIC.
async fn is_not_locked(node: &Node) {
    let token = node.token();
    for path in ["/api/v1/health", "/api/v1/status", "/api/v1/whoami"] {
        assert_eq!(http(node, Some(&token), "GET", path, "").await.status, 200, "{path}");
    }
    assert_eq!(http(node, None, "GET", "/api/v1/health", "").await.status, 200);
    let status = node.admin().await.ask(Request::Status { service: None }).await;
    assert!(matches!(status, Response::Status(_)), "{status:?}");
}

#[tokio::test]
async fn hundreds_of_idle_connections_of_nobody_lock_nobody_out() {
    with_many_files();
    let node = Node::found().await;
    let mut idle = Vec::new();
    for at in 0..600 {
        idle.push(begun(&node, if at % 2 == 0 { "" } else { "GET /api/v1/health HTTP/1.1\r\nhost: l" }).await);
    }
    is_not_locked(&node).await;
    // Also while they are renewed.
    for _ in 0..200 {
        idle.push(begun(&node, "").await);
    }
    is_not_locked(&node).await;
    drop(idle);
    node.stop().await;
}

#[tokio::test]
async fn hundreds_of_slow_uploads_of_a_viewer_lock_nobody_out() {
    with_many_files();
    let node = Node::found().await;
    let (_viewer, token) = node.user(Role::Viewer, None).await;
    let head = format!(
        "PUT /api/v1/projects/shop HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\
         content-length: 1000000\r\n\r\nx",
        token.reveal().as_str()
    );
    let mut uploads = Vec::new();
    for _ in 0..512 {
        uploads.push(begun(&node, &head).await);
    }
    is_not_locked(&node).await;
    // All requests except those being received were refused.
    let mut refused = 0;
    for socket in &mut uploads[8..] {
        let mut answer = Vec::new();
        // A connection that is reset after the response has still received it.
        let _ = timeout(WAIT_TIMEOUT, socket.read_to_end(&mut answer)).await.unwrap();
        let answer = String::from_utf8(answer).unwrap();
        if answer.starts_with("HTTP/1.1 429 ") {
            assert!(answer.contains("retry-after: 1") && answer.contains("this token"), "{answer}");
            refused += 1;
        }
    }
    assert!(refused > 400, "{refused} were told");
    drop(uploads);
    node.stop().await;
}

#[tokio::test]
async fn one_tokens_connections_over_quic_lock_nobody_out() {
    with_many_files();
    let node = Node::found().await;
    let (_viewer, token) = node.user(Role::Viewer, None).await;
    let mut kept = Vec::new();
    let mut why = None;
    while why.is_none() {
        let asker = Asker::dial(&node, Access::Token(token.clone())).await.unwrap();
        match asker.connection.request::<_, Response>(&Request::Whoami, WAIT_TIMEOUT).await {
            Ok(_) => kept.push(asker),
            Err(error) => why = Some(orca_wire::cause::chain(&error)),
        }
        assert!(kept.len() < 300, "there is no end of it");
    }
    let why = why.unwrap();
    assert!(why.contains("this token already has") && kept.len() > 100, "{} {why}", kept.len());
    is_not_locked(&node).await;
    node.stop().await;
}

#[tokio::test]
async fn a_body_is_read_only_when_its_token_is_valid() {
    let node = Node::found().await;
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
            let mut socket = begun(&node, &head).await;
            let mut answer = String::new();
            timeout(WAIT_TIMEOUT, socket.read_to_string(&mut answer)).await.unwrap().unwrap();
            assert!(answer.starts_with("HTTP/1.1 401 "), "{method} {path}: {answer}");
        }
    }
    assert!(count > 5, "{count}");
    node.stop().await;
}

#[tokio::test]
async fn the_patterns_of_the_document_are_what_is_enforced() {
    let node = Node::found().await;
    let document = http(&node, None, "GET", "/api/v1/openapi.json", "").await.json();
    let schemas = &document["components"]["schemas"];
    type Parses = fn(&str) -> bool;
    let known: [(&str, Parses); 6] = [
        ("Label", |text| Label::new(text).is_ok()),
        ("ServiceName", |text| text.parse::<ServiceName>().is_ok()),
        ("SecretVariable", |text| SecretName::new(None, text).is_ok()),
        (
            "TokenName",
            |text| !matches!(TokenName::new(text), Err(error) if !matches!(error, TokenNameError::Taken { .. })),
        ),
        ("TokenId", |text| text.parse::<TokenId>().is_ok()),
        ("Digest", |text| text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))),
    ];
    let with_pattern = schemas.as_object().unwrap().iter().filter(|(_, schema)| schema.get("pattern").is_some());
    let named: Vec<&str> = with_pattern.map(|(name, _)| name.as_str()).collect();
    let mut expected: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
    expected.sort_unstable();
    assert_eq!(named, expected);

    // All short strings of the characters relevant to any pattern, and each length near a limit.
    const LETTERS: [&str; 12] = ["a", "z", "A", "0", "9", "-", "_", ".", "/", " ", "\n", "\u{e9}"];
    let mut texts = vec![String::new()];
    for length in 1..=3 {
        let longest: Vec<String> = texts.iter().filter(|text| text.chars().count() == length - 1).cloned().collect();
        texts.extend(longest.iter().flat_map(|text| LETTERS.map(|letter| format!("{text}{letter}"))));
    }
    texts.extend((1..=260).map(|length| "a".repeat(length)));
    texts.extend((1..=130).flat_map(|length| ["a".repeat(length) + "/b", "a/".to_owned() + &"b".repeat(length)]));
    for (name, parses) in known {
        let schema = &schemas[name];
        let pattern = regex::Regex::new(schema["pattern"].as_str().unwrap()).unwrap();
        let max = schema["maxLength"].as_u64().unwrap() as usize;
        for text in &texts {
            let fits = pattern.is_match(text) && text.chars().count() <= max && !text.is_empty();
            // Each half of a service name also has a length limit, which the pattern omits for readability.
            if name == "ServiceName" && text.split('/').any(|part| part.len() > LABEL_LENGTH_MAX) {
                assert!(!parses(text), "{text}");
                continue;
            }
            assert_eq!(fits, parses(text), "{name} {text:?}");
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
async fn a_tokens_name_that_reads_as_somebody_else_is_refused_over_http_as_over_quic() {
    let node = Node::found().await;
    let (token, admin) = (node.token(), node.admin().await);
    let create = |name: &str| CreateToken { name: name.to_owned(), role: Role::Viewer, project: None, expires: None };
    let Response::Token { .. } = admin.ask(Request::CreateToken(create("ci"))).await else { panic!("no token") };
    for (name, why) in [
        ("orca", "the token name `orca` could be mistaken for the cluster itself"),
        ("adm1n", "the token name `adm1n` could be mistaken for the administrator"),
        (" ci", "a token name can contain only a-z, 0-9, dots, hyphens and underscores, not ` `"),
        ("c\u{202e}i", "a token name can contain only a-z, 0-9, dots, hyphens and underscores, not U+202E"),
        ("", "a token name cannot be empty"),
        ("ci", "a token named `ci` already exists"),
    ] {
        let Response::Refused(refused) = admin.ask(Request::CreateToken(create(name))).await else { panic!("{name}") };
        assert_eq!(refused.message, why);
        let body = serde_json::json!({ "name": name, "role": "viewer" }).to_string();
        let problem = http(&node, Some(&token), "POST", "/api/v1/tokens", &body).await;
        assert_eq!(problem.status, if name == "ci" { 409 } else { 400 });
        assert_eq!(problem.json()["detail"], why);
        assert_eq!(problem.json()["hint"].as_str(), refused.hint.as_deref());
    }
    node.stop().await;
}

/// An address of this machine under which others would reach it.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    // Nothing is sent: the OS only selects the route.
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().unwrap().ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

async fn said(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    timeout(WAIT_TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

#[tokio::test]
async fn other_machines_speak_tls_and_are_told_so() {
    let Some(ip) = own_address() else {
        return eprintln!("skipped: this machine has no address but loopback");
    };
    let root = Arc::new(tempfile::tempdir().unwrap());
    let all = Some("0.0.0.0:0".parse().unwrap());
    let names = vec![ip.to_string(), "orca.example.test".to_owned()];
    let node = Node::with(root.clone(), Config { listen_https: all, names, ..config(root.path()) }).await.unwrap();
    let (address, token) = (SocketAddr::new(ip, node.handle.http_address().port()), node.token());
    let request = format!(
        "GET /api/v1/whoami HTTP/1.1\r\nhost: orca.example.test\r\nconnection: close\r\nauthorization: Bearer {}\r\n\r\n",
        token.reveal().as_str()
    );

    let plain = said(TcpStream::connect(address).await.unwrap(), &request).await;
    assert!(plain.starts_with("HTTP/1.1 400 ") && plain.contains("this port requires HTTPS"), "{plain}");
    assert_eq!(http(&node, Some(&token), "GET", "/api/v1/whoami", "").await.status, 200, "as ever on loopback");

    let authority = node.handle.state().borrow().cluster.clone().unwrap().ca_certificate;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    for name in [ip.to_string(), "orca.example.test".to_owned()] {
        let socket = TcpStream::connect(address).await.unwrap();
        let stream = connector.connect(ServerName::try_from(name).unwrap(), socket).await.unwrap();
        let answer = said(stream, &request).await;
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains("\"name\":\"admin\""), "{answer}");
    }
    node.stop().await;
}

#[tokio::test]
async fn what_the_proxy_passes_on_comes_from_the_client() {
    let node = Node::found().await;
    let passed = |authorization: &str| {
        format!(
            "GET /api/v1/whoami HTTP/1.1\r\nhost: localhost\r\nx-forwarded-proto: https\r\n\
             x-forwarded-for: 198.51.100.7, 203.0.113.9\r\nauthorization: Bearer {authorization}\r\n\r\n"
        )
    };
    // Each response closes its connection, because the next request may be another client's.
    let connect = async || TcpStream::connect(node.handle.http_address()).await.unwrap();
    let answer = said(connect().await, &passed(node.token().reveal().as_str())).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    for _ in 0..20 {
        assert!(said(connect().await, &passed("wrong")).await.starts_with("HTTP/1.1 401 "));
    }
    assert!(said(connect().await, &passed("wrong")).await.starts_with("HTTP/1.1 429 "), "that client is shut out");
    assert_eq!(http(&node, None, "GET", "/api/v1/whoami", "").await.status, 401, "and nobody else");
    node.stop().await;
}
