//! `orca mcp` against a real server. `cargo xtask long mcp` tests it with the protocol's own client.

use serde_json::{Value, json};

use crate::support::{Node, WAIT_TIMEOUT, probe_module_toml, wait_until};

const PASSWORD: &str = "correct-horse";

/// The text of the result, and whether it is an error.
#[track_caller]
fn call(node: &Node, tool: &str, arguments: &Value) -> (String, bool) {
    let request = json!({ "id": 1, "method": "tools/call", "params": { "name": tool, "arguments": arguments } });
    let output = node.orca_with_input(&["mcp"], &format!("{request}\n")).assert_success();
    assert_eq!(output.stderr, "");

    let response: Value = serde_json::from_str(&output.stdout).unwrap();
    let result = &response["result"];
    (result["content"][0]["text"].as_str().unwrap().to_owned(), result["isError"].as_bool().unwrap())
}

#[test]
fn every_tool_reads_the_cluster_and_no_result_has_a_secret() {
    let node = Node::start();
    let web = node.qualified_name("web");
    node.set_secret("URL", &format!("postgres://app:{PASSWORD}@db/app"));
    let variables = format!("env = {{ URL = \"${{secrets.URL}}\", COPY = \"{PASSWORD}\" }}\n");
    node.deploy(&probe_module_toml("web", &variables)).assert_success();

    node.get_body("web", &format!("/log?login-{PASSWORD}-failed"));
    node.get("web", &format!("/{PASSWORD}/")).unwrap();
    for flags in [&[][..], &["--requests"]] {
        let arguments = [&["logs", &web][..], flags].concat();
        wait_until("the password in the log", WAIT_TIMEOUT, || node.orca(&arguments).stdout.contains(PASSWORD));
    }

    let changed = node.write(&probe_module_toml("web", "replicas = 2\n"));
    let invalid = node.write(&probe_module_toml("web", &format!("env = {{ COPY = \"{PASSWORD}\" }} }}\n")));
    for (tool, arguments, expected, is_error) in [
        ("status", json!({}), "running", false),
        ("why", json!({ "service": web }), "running", false),
        ("logs", json!({ "service": web }), "login-[hidden]-failed", false),
        ("logs", json!({ "service": web, "requests": true }), "/[hidden]/", false),
        ("events", json!({ "service": web }), "v1", false),
        ("history", json!({ "service": web }), "v1", false),
        ("configuration", json!({ "service": web }), "${secrets.URL}", false),
        ("plan", json!({ "path": changed }), "replicas 1 -> 2", false),
        ("plan", json!({ "path": invalid }), "service.toml:", true),
        ("why", json!({ "service": "wbe" }), "did you mean `web`?", true),
    ] {
        let (text, has_failed) = call(&node, tool, &arguments);
        assert!(text.contains(expected) && text.contains("untrusted"), "{tool} {arguments}: {text}");
        assert!(!text.contains(PASSWORD), "{tool} {arguments}: {text}");
        assert_eq!(has_failed, is_error, "{tool} {arguments}: {text}");
    }
    assert_eq!(node.status("web")["wanted"], 1, "a plan changes nothing");

    // A search must not tell a correct beginning of the password from a wrong one.
    let search =
        |pattern: &str| call(&node, "logs", &json!({ "service": web, "grep": pattern })).0.replace(pattern, "");
    assert_eq!(search("login-correct"), search("login-mistaken"));

    // Nor may a match inside the password displace an earlier line.
    node.get_body("web", "/log?guess-correct");
    node.get_body("web", &format!("/log?{PASSWORD}-again"));
    wait_until("the last line", WAIT_TIMEOUT, || node.orca(&["logs", &web]).stdout.contains("-again"));
    let (last_match, _) = call(&node, "logs", &json!({ "service": web, "grep": "correct", "lines": 1 }));
    assert!(last_match.contains("guess-correct") && !last_match.contains("-again"), "{last_match}");
}
