//! The HTTP server of `orca web`, against a real cluster. `cargo xtask long web` tests the pages in a browser.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use serde_json::Value;

use crate::support::{Node, WAIT_TIMEOUT, WebDashboard, probe_module_toml, request, signal, wait_until};

fn dashboard(node: &Node, token: &str) -> WebDashboard {
    let mut client = node.command();
    client.env("ORCA_TOKEN", token).env("ORCA_ADDRESS", node.control_address().to_string());
    WebDashboard::start(client)
}

/// The labels of the buttons on the page of a service.
fn offered_actions(page: &Value) -> Vec<&str> {
    page["actions"].as_array().unwrap().iter().map(|action| action["label"].as_str().unwrap()).collect()
}

#[test]
fn the_dashboard_serves_only_its_own_session_and_acts_with_the_role_of_the_cli() {
    let node = Node::start();
    node.set_secret("PASSWORD", "hidden-secret");
    node.deploy(&probe_module_toml("web", "env = { A = \"${secrets.PASSWORD}\", B = \"hidden-literal\" }"))
        .assert_success();
    let service = format!("services/{}", node.qualified_name("web"));
    let admin = dashboard(&node, node.token());
    let address = admin.address;

    let page = request(address, "GET", "/", &[], b"").unwrap();
    assert!(page.status == 200 && page.body.contains("/main.js"), "{page:?}");
    assert!(page.head.contains("content-security-policy: default-src 'none'; script-src 'self';"), "{page:?}");
    assert!(
        !page.head.contains("-inline'") && !page.head.contains("-eval'") && !page.head.contains("access-control-"),
        "{page:?}"
    );
    assert_eq!(admin.send("GET", "overview", &admin.code).0, 401);
    let key = admin.sign_in();
    assert_eq!(admin.send("POST", "session", &admin.code).0, 401);

    let scale = format!("{service}/scale/2");
    let bearer = format!("Bearer {key}");
    let own_origin = format!("http://{address}");
    let foreign_host = format!("other.test:{}", address.port());
    for (host, origin) in [(foreign_host, own_origin.as_str()), (address.to_string(), "http://other.test")] {
        let headers = [("host", host.as_str()), ("origin", origin), ("authorization", bearer.as_str())];
        assert_eq!(request(address, "POST", &format!("/api/{scale}"), &headers, b"").unwrap().status, 403);
    }

    let parts = ["", "/history", "/events", "/configuration/current/1", "/metrics/hour", "/metrics/week"];
    let service_paths = parts.map(|part| format!("{service}{part}"));
    let node_page = format!("nodes/{}", node.json(&["nodes"])["nodes"][0]["name"].as_str().unwrap());
    let others = ["identity", "overview", "nodes", &node_page, "jobs", "events", "backups", "certificates", "webhooks"];
    for path in service_paths.iter().map(String::as_str).chain(others) {
        let (status, body) = admin.send("GET", path, &key);
        let text = body.to_string();
        assert_eq!(status, 200, "{path}: {text}");
        assert!(!text.contains("hidden-") && !text.contains(node.token()), "{path}: {text}");
    }
    assert_eq!(admin.send("GET", "overview", &key).1["services"]["rows"][0]["links"]["0"], format!("#/{service}"));
    assert_eq!(admin.send("GET", &format!("services/{}", node.qualified_name("missing")), &key).0, 404);

    node.get_body("web", "/log?first-line");
    let mut logs = TcpStream::connect(address).unwrap();
    logs.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let search = format!("{service}/logs?text=FIRST.line&regex=on&follow=on");
    let head = format!("GET /api/{search} HTTP/1.0\r\nhost: {address}\r\nauthorization: {bearer}\r\n\r\n");
    logs.write_all(head.as_bytes()).unwrap();
    assert!(BufReader::new(logs).lines().any(|line| line.unwrap().contains(r#""text":"first-line""#)));

    let token = node.json(&["token", "create", "team", "--role", "viewer"]);
    let viewer = dashboard(&node, token["token"].as_str().unwrap());
    assert_eq!(viewer.send("GET", "overview", &key).0, 401);

    let viewer_key = viewer.sign_in();
    let (status, refusal) = viewer.send("POST", &scale, &viewer_key);
    assert!(status == 403 && refusal.to_string().contains("is a viewer"), "{refusal}");
    let (_, viewed) = viewer.send("GET", &service, &viewer_key);
    assert!(viewed["summary"].to_string().contains("1/1 ready") && offered_actions(&viewed).is_empty(), "{viewed}");
    assert_eq!(viewer.send("GET", &format!("{service}/configuration/current/none"), &viewer_key).0, 403);
    node.orca(&["token", "revoke", token["id"].as_str().unwrap(), "-y"]).assert_success();
    assert_ne!(viewer.send("GET", &service, &viewer_key).0, 200);

    assert_eq!(admin.send("POST", &scale, &key).0, 200);
    // The replicas are ready before the rollout ends, and until then a rollback would cancel it.
    wait_until("the end of the rollout to two replicas", WAIT_TIMEOUT, || {
        let status = node.status("web");
        status["ready"] == 2 && status["rollout"].is_null()
    });

    // The only earlier revision differs in the number of replicas, which a plain rollback does not restore.
    assert!((400..500).contains(&admin.send("GET", &format!("{service}/rollback"), &key).0));
    assert_eq!(
        admin.send("GET", &format!("{service}/rollback/1"), &key).1["path"],
        format!("{service}/rollback/1/from/2")
    );
    assert_eq!(admin.send("POST", &format!("{service}/stop"), &key).0, 200);
    wait_until("only Start", WAIT_TIMEOUT, || offered_actions(&admin.send("GET", &service, &key).1) == ["Start"]);

    node.orca(&["web", "--port", &address.port().to_string()])
        .assert_exit_code(1)
        .assert_stderr_contains(&["cannot listen", "--port"]);
    signal(admin.process.id(), "INT");
    admin.process.wait().assert_exit_code(130);
}
