//! Tests gRPC with the gRPC project's own library on both sides of the proxy (`tests/programs/clients/grpc_calls.py`).
//! The replicas run this machine's Python, because an image with it would be many times larger than all other test
//! images together.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::{CommandOutput, Node, RunningCommand, requires_docker};

/// Debian's interpreter, which finds Debian's packages. Another may come first in `PATH`.
const PYTHON: &str = "/usr/bin/python3";
const SCRIPT: &str = include_str!("../programs/clients/grpc_calls.py");
const CALLS_PER_SECOND: u64 = 100;

/// The directory with a copy of the script. The clone may be at a path that a container cannot mount.
fn clients_directory(node: &Node) -> PathBuf {
    node.directory().join("clients")
}

/// A service of gRPC servers. `version` does not affect their behaviour.
fn grpc_service(node: &Node, version: u32) -> String {
    let mut service = format!(
        "[[service]]\nname = \"calls\"\nimage = \"orca-test/bare:1\"\nport = 5000\nreplicas = 2\nroutes = [\"/*\"]\n\
         protocol = \"h2c\"\nreadiness = {{ grpc = true }}\nenv = {{ VERSION = \"{version}\" }}\n\
         command = [\"{PYTHON}\", \"/clients/grpc_calls.py\", \"serve\", \"0.0.0.0:5000\"]\n"
    );
    let clients = clients_directory(node);
    let clients = clients.to_str().unwrap();
    for (host, path) in [("/usr", "/usr"), ("/usr/lib", "/lib"), ("/usr/lib64", "/lib64"), (clients, "/clients")] {
        service.push_str(&format!("[[service.volume]]\nhost = \"{host}\"\npath = \"{path}\"\nread_only = true\n"));
    }
    service
}

fn start_client(node: &Node, command: &str, extra: &[&str]) -> RunningCommand {
    let mut client = Command::new(PYTHON);
    // The library would use the proxy that the environment names.
    client.env_clear();
    client
        .arg(clients_directory(node).join("grpc_calls.py"))
        .arg(command)
        .arg(node.proxy_address().to_string())
        .args(extra);
    RunningCommand::start(client, b"")
}

fn start_node() -> Node {
    let node = Node::start();
    let clients = clients_directory(&node);
    fs::create_dir(&clients).unwrap();
    fs::write(clients.join("grpc_calls.py"), SCRIPT).unwrap();

    let settings = node.directory().join("cluster.toml");
    fs::write(&settings, format!("[policy]\nallow_host = [\"/usr\", \"{}\"]\n", clients.display())).unwrap();
    node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
    node.deploy(&grpc_service(&node, 1)).assert_success();
    node
}

#[test]
fn every_kind_of_call_works_and_none_fails_during_an_update() {
    requires_docker!();
    let node = start_node();
    start_client(&node, "check", &[]).wait().assert_success();

    let load = start_client(&node, "load", &[&CALLS_PER_SECOND.to_string(), "15"]);
    let deployed: CommandOutput = node.deploy(&grpc_service(&node, 2));
    let summary: Value = load.wait().assert_success().json();
    assert_eq!(deployed.code, 0, "{deployed}");
    assert_eq!(summary["ended"], serde_json::json!({ "OK": CALLS_PER_SECOND * 15 }), "{summary}\n{deployed}");

    // The receipt is the record of the rollout, with the requests that failed or were cut off during it.
    let receipt = node.last_receipt("calls");
    assert!(receipt["during"]["requests"].as_u64() > Some(0), "{receipt}");
    assert_eq!((&receipt["during"]["errors"], &receipt["during"]["cut"]), (&0.into(), &0.into()), "{receipt}");
}
