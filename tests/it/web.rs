//! The HTTP server of `orca web`, against a real cluster. `cargo xtask long web` tests the pages in a browser.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::support::{Node, Running, WAIT_TIMEOUT, probe, request, signal, wait_for, wait_until};

struct Dashboard {
    process: Running,
    address: SocketAddr,
    /// The code of the one-time link.
    code: String,
}

impl Dashboard {
    fn start(node: &Node, token: &str) -> Dashboard {
        let mut command = node.command();
        command.env("ORCA_TOKEN", token).env("ORCA_ADDRESS", node.control().to_string()).args(["web", "--json"]);
        let process = Running::start(command, b"");
        let (link, _) = wait_for("the link", WAIT_TIMEOUT, || serde_json::from_str::<Value>(&process.stdout()).ok());
        let address: SocketAddr = link["address"].as_str().unwrap().parse().unwrap();
        assert!(address.ip().is_loopback(), "{link}");
        let code = link["url"].as_str().unwrap().strip_prefix(&format!("http://{address}/#code=")).unwrap().to_owned();
        Dashboard { process, address, code }
    }

    /// Sends a request as the page does, and returns the status and the body.
    fn send(&self, method: &str, path: &str, key: &str) -> (u16, Value) {
        let (origin, bearer) = (format!("http://{}", self.address), format!("Bearer {key}"));
        let headers = [("origin", origin.as_str()), ("authorization", bearer.as_str())];
        let response = request(self.address, method, &format!("/api/{path}"), &headers, b"").unwrap();
        (response.status, response.json())
    }

    fn sign_in(&self) -> String {
        let (status, body) = self.send("POST", "session", &self.code);
        assert_eq!(status, 200, "{body}");
        body["key"].as_str().unwrap().to_owned()
    }
}

#[test]
fn the_dashboard_serves_only_its_own_session_and_acts_with_the_role_of_the_cli() {
    let node = Node::start();
    node.set_secret("PASSWORD", "hidden-secret");
    node.deploy(&probe("web", "env = { A = \"${secrets.PASSWORD}\", B = \"hidden-literal\" }")).succeeded();
    let service = format!("services/{}", node.name("web"));
    let admin = Dashboard::start(&node, node.token());
    let address = admin.address;

    let page = request(address, "GET", "/", &[], b"").unwrap();
    assert!(page.status == 200 && page.body.contains("/main.js"), "{page:?}");
    assert!(page.head.contains("content-security-policy: default-src 'none'; script-src 'self';"), "{page:?}");
    assert!(!page.head.contains("unsafe-") && !page.head.contains("access-control-"), "{page:?}");
    assert_eq!(admin.send("GET", "overview", &admin.code).0, 401);
    let key = admin.sign_in();
    assert_eq!(admin.send("POST", "session", &admin.code).0, 401);

    let (scale, bearer) = (format!("{service}/scale/2"), format!("Bearer {key}"));
    let (own_origin, foreign_host) = (format!("http://{address}"), format!("other.test:{}", address.port()));
    for (host, origin) in [(foreign_host, own_origin.as_str()), (address.to_string(), "http://other.test")] {
        let headers = [("host", host.as_str()), ("origin", origin), ("authorization", bearer.as_str())];
        assert_eq!(request(address, "POST", &format!("/api/{scale}"), &headers, b"").unwrap().status, 403);
    }

    let of_service = ["", "/history", "/metrics"].map(|part| format!("{service}{part}"));
    for path in of_service.iter().map(String::as_str).chain(["identity", "overview", "backups", "certificates"]) {
        let (status, body) = admin.send("GET", path, &key);
        let text = body.to_string();
        assert_eq!(status, 200, "{path}: {text}");
        assert!(!text.contains("hidden-") && !text.contains(node.token()), "{path}: {text}");
    }
    assert_eq!(admin.send("GET", "overview", &key).1["services"]["rows"][0]["service"], node.name("web"));
    assert_eq!(admin.send("GET", &format!("services/{}", node.name("missing")), &key).0, 404);

    node.text("web", "/log?first-line");
    let mut logs = TcpStream::connect(address).unwrap();
    logs.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = format!("GET /api/{service}/logs HTTP/1.0\r\nhost: {address}\r\nauthorization: {bearer}\r\n\r\n");
    logs.write_all(head.as_bytes()).unwrap();
    assert!(BufReader::new(logs).lines().any(|line| line.unwrap().contains(r#""text":"first-line""#)));

    let token = node.json(&["token", "create", "team", "--role", "viewer"]);
    let viewer = Dashboard::start(&node, token["token"].as_str().unwrap());
    assert_eq!(viewer.send("GET", "overview", &key).0, 401);
    let viewer_key = viewer.sign_in();
    let (status, refusal) = viewer.send("POST", &scale, &viewer_key);
    assert!(status == 403 && refusal.to_string().contains("is a viewer"), "{refusal}");
    assert_eq!(viewer.send("GET", &service, &viewer_key).1["replicas"], 1);
    node.orca(&["token", "revoke", token["id"].as_str().unwrap(), "-y"]).succeeded();
    assert_ne!(viewer.send("GET", &service, &viewer_key).0, 200);

    assert_eq!(admin.send("POST", &scale, &key).0, 200);
    wait_until("two ready replicas", WAIT_TIMEOUT, || node.status("web")["ready"] == 2);

    node.orca(&["web", "--port", &address.port().to_string()]).exited(1).says(&["cannot listen", "--port"]);
    signal(admin.process.id(), "INT");
    admin.process.end().exited(130);
}
