//! Results are reported to a Git host that has GitLab's API for commit statuses.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use serde_json::{Value, json};

use super::{INFRA_SECRET, Origin, add_webhook, allow_hosts, deliver_push, module_toml, run_push};
use crate::support::{Node, WAIT_TIMEOUT, header_value, wait_until};

/// The token that may write statuses.
pub const WRITER_TOKEN: &str = "writer";
const LOG_FILE: &str = "api-requests";

/// Logs a request to the API, and returns the status of its response. The first authorized request fails.
pub fn handle_request(root: &Path, path: &str, head: &str, body: &[u8]) -> u16 {
    let status = if !path.starts_with("/api/v4/projects/myorg%2F") {
        404
    } else if header_value(head, "authorization") != format!("Bearer {WRITER_TOKEN}") {
        403
    } else if fs::File::create_new(root.join("has-failed")).is_ok() {
        503
    } else {
        201
    };

    let entry = json!({"path": path, "status": status, "body": serde_json::from_slice::<Value>(body).unwrap()});
    let mut log = OpenOptions::new().create(true).append(true).open(root.join(LOG_FILE)).unwrap();
    log.write_all(format!("{entry}\n").as_bytes()).unwrap();
    status
}

fn requests(origin: &Origin) -> Vec<Value> {
    let log = fs::read_to_string(origin.directory.join(LOG_FILE)).unwrap_or_default();
    log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn last_status(origin: &Origin, commit: &str) -> Value {
    let mut accepted = requests(origin).into_iter().filter(|request| request["status"] == 201);
    let last = accepted.rfind(|request| request["path"].as_str().unwrap().ends_with(&format!("/statuses/{commit}")));
    last.map_or(Value::Null, |request| request["body"].clone())
}

/// Waits until the commit has this state, and returns its status.
pub fn wait_for_state(origin: &Origin, commit: &str, state: &str) -> Value {
    wait_until(&format!("the status {state}"), WAIT_TIMEOUT, || last_status(origin, commit)["state"] == state);
    last_status(origin, commit)
}

pub fn store_token(node: &Node, name: &str, token: &str) {
    node.orca_with_input(&["secrets", "set", name, "--settings"], token).assert_success();
}

fn list_warnings(node: &Node) -> String {
    node.orca(&["webhooks", "list"]).assert_success().stderr
}

#[test]
fn a_result_becomes_a_commit_status_and_only_a_token_that_was_named_for_it_causes_a_warning() {
    let node = Node::start();
    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);
    store_token(&node, "GIT_TOKEN", "reader");
    let hook = json!({
        "repo": origin.url(), "service_name": "infra", "secret": INFRA_SECRET, "infra": true, "credential": "GIT_TOKEN",
    });
    let url = add_webhook(&node, &hook);

    origin.push("web.wasm", &fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap());
    let push = origin.push("services/shop/service.toml", module_toml(&node, 1).as_bytes());
    assert_eq!(run_push(&node, &url, &push)["ending"], "done");
    wait_until("a request to each API", WAIT_TIMEOUT, || requests(&origin).len() == 3);
    assert_eq!(list_warnings(&node), "");

    store_token(&node, "STATUS_TOKEN", "expired");
    let refused = node.orca(&["webhooks", "statuses", "infra", "--credential", "STATUS_TOKEN", "--host", "git.test"]);
    assert!(refused.code != 0 && refused.stderr.contains("must be 127.0.0.1"), "{refused}");
    node.orca(&["webhooks", "statuses", "infra", "--credential", "STATUS_TOKEN"]).assert_success();
    wait_until("the warning", WAIT_TIMEOUT, || list_warnings(&node).contains("403 Forbidden"));

    store_token(&node, "STATUS_TOKEN", WRITER_TOKEN);
    let expected = json!({"state": "success", "name": "orca/infra/main", "ref": "main", "description": "Deployed"});
    assert_eq!(wait_for_state(&origin, &push.1, "success"), expected);
    assert_eq!(list_warnings(&node), "");

    // The push stays pending while the repository cannot be read.
    let push = origin.push("services/shop/service.toml", b"private_key_name = 1\n");
    let repository = origin.directory.join("myorg/infra.git");
    let moved = origin.directory.join("moved");
    fs::rename(&repository, &moved).unwrap();
    deliver_push(&node, &url, &push);
    wait_for_state(&origin, &push.1, "running");

    fs::rename(&moved, &repository).unwrap();
    assert_eq!(node.orca(&["webhooks", "test", "infra", "--deploy"]).code, 2);
    let status = wait_for_state(&origin, &push.1, "failed");
    assert!(!status.to_string().contains("private_key_name"), "{status}");
}
