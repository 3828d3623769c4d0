//! The pages of `orca web` in Chromium. This file prepares the clusters, and `client/web/test/browser.js` uses the pages.
//! `cargo xtask long web` runs it.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use serde_json::Value;

use crate::support::{
    Load, Node, Rates, RunningCommand, WAIT_TIMEOUT, module_toml, probe_module_toml, wait_for, wait_until,
};

/// The script expects this log line, which an HTML parser would change. The module logs a query, which cannot have `<`.
const LOG_LINE: &str = "&lt;b&gt;bold&lt;/b&gt;";
/// The script expects this as the source of a service.
const MODULE_FILE: &str = "<img src=x onerror=alert(1)>.wasm";

#[test]
fn every_page_and_action_works_by_keyboard_at_both_widths_and_in_both_colour_schemes() {
    let node = Node::start();
    let settings = node.directory().join("cluster.toml");
    fs::write(&settings, format!("[backup]\nrepository = \"{}\"\n", node.directory().join("backups").display()))
        .unwrap();
    node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
    node.orca(&["backup", "create"]).assert_success();

    let _second = node.join("n2", &["--agent"]);
    node.join("n3", &["--agent"]).kill9();
    wait_until("n3 declared dead", WAIT_TIMEOUT, || {
        let nodes = node.json(&["nodes"]);
        nodes["nodes"].as_array().unwrap().iter().any(|member| member["name"] == "n3" && member["condition"] == "dead")
    });

    for version in [1, 2] {
        let api = probe_module_toml("api", &format!("replicas = 2\nenv = {{ VERSION = \"{version}\" }}"));
        node.deploy(&format!("project = \"shop\"\n{api}")).assert_success();
    }

    node.get_body("api", &format!("/log?{LOG_LINE}"));
    let file = node.directory().join(MODULE_FILE);
    fs::write(&file, include_bytes!("../fixtures/probe.wasm")).unwrap();
    node.deploy(&module_toml("markup", &file, "")).assert_success();

    let load =
        Load::start(node.target("api"), Rates { keep_alive_rps: 5, new_connection_rps: 5, ..Rates::http_only() });
    browse(&node, node.token(), "admin");
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");
    assert_eq!(node.get_body("api", "/version").trim(), "1", "the rollback has not taken effect");

    let token = node.json(&["token", "create", "team", "--role", "viewer"]);
    browse(&node, token["token"].as_str().unwrap(), "viewer");

    let canary =
        probe_module_toml("api", "replicas = 2\nenv = { VERSION = \"3\" }\ndeploy = { strategy = \"canary\" }");
    node.deploy(&format!("project = \"shop\"\n{canary}")).assert_success();
    browse(&node, node.token(), "canary");
    assert_eq!(node.get_body("api", "/version").trim(), "3", "the promotion has not taken effect");
}

#[test]
fn the_overview_lists_and_filters_500_services_with_2000_replicas() {
    let node = Node::start();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm");
    let service = |number| module_toml(&format!("s{number}"), &file, "replicas = 4");
    node.deploy_with(&(0..500).map(service).collect::<String>(), &["--detach"]).assert_success();
    wait_until("2,000 ready replicas", 10 * WAIT_TIMEOUT, || {
        let status = node.json(&["status"]);
        status["services"].as_array().unwrap().iter().filter(|service| service["ready"] == 4).count() == 500
    });
    browse(&node, node.token(), "large");
}

/// Starts `orca web` with this token, and runs a scenario of the script with its link.
fn browse(node: &Node, token: &str, scenario: &str) {
    let screenshots = env::var_os("ORCA_TEST_SCREENSHOTS").expect("ORCA_TEST_SCREENSHOTS names a directory");
    let mut command = node.command();
    command.env("ORCA_TOKEN", token).env("ORCA_ADDRESS", node.control_address().to_string()).args(["web", "--json"]);
    let dashboard = RunningCommand::start(command, b"");
    let (link, _) = wait_for("the link", WAIT_TIMEOUT, || serde_json::from_str::<Value>(&dashboard.stdout()).ok());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../client/web/test/browser.js");
    let mut browser = Command::new("node");
    browser.arg(script).args([scenario, link["url"].as_str().unwrap()]).arg(screenshots);
    assert!(browser.status().unwrap().success(), "the scenario `{scenario}` failed");
}
