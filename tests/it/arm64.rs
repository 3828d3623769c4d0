//! An ARM64 release under qemu-user. `cargo xtask long arm64` builds the release, and runs this test in a namespace where
//! ARM64 binaries are executable. qemu-user has no `bpf` system call, so eBPF is not tested.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use support::{Node, NodeSetup, RunningCommand, WAIT_TIMEOUT, module_toml, wait_until};

const GREETING: &str = "Hello from Orca";

fn release_directory() -> String {
    std::env::var("ORCA_TEST_RELEASE").expect("run this test with `cargo xtask long arm64`")
}

fn hello_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello")
}

/// Runs the release's install script as if this were an ARM64 machine, and returns the installed binary.
fn install(prefix: &Path) -> PathBuf {
    let uname = prefix.join("uname");
    fs::write(&uname, "#!/bin/sh\ncase $1 in -m) echo aarch64 ;; -s) echo Linux ;; esac\n").unwrap();
    fs::set_permissions(&uname, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new("sh");
    command.arg(format!("{}/install.sh", release_directory())).args([
        "--from",
        &format!("file://{}", release_directory()),
        "--prefix",
    ]);
    command.arg(prefix).env("PATH", format!("{}:{}", prefix.display(), std::env::var("PATH").unwrap()));
    RunningCommand::start(command, b"").wait().assert_success();
    prefix.join("bin/orca")
}

/// A node without Docker: in a user namespace, it could not configure the engine's networks.
fn setup(name: &str, binary: Option<&Path>) -> NodeSetup {
    NodeSetup {
        name: Some(name.to_owned()),
        binary: binary.map(Path::to_owned),
        env: vec![("DOCKER_HOST".to_owned(), "unix:///nonexistent/docker.sock".to_owned())],
        ..NodeSetup::default()
    }
}

/// A field of each node in `orca nodes`, by node name.
fn field_by_node(node: &Node, pointer: &str) -> Value {
    let nodes = node.json(&["nodes"]);
    Value::Object(nodes["nodes"].as_array().unwrap().iter().map(|node| name_and_field(pointer, node)).collect())
}

fn name_and_field(pointer: &str, node: &Value) -> (String, Value) {
    (node["name"].as_str().unwrap().to_owned(), json!(node.pointer(pointer)))
}

#[track_caller]
fn wait_for_greeting(node: &Node, service: &str, greeting: &str) {
    wait_until(&format!("a response from {service} at {}", node.proxy_address()), WAIT_TIMEOUT, || {
        node.get(service, "/").is_ok_and(|response| response.status == 200 && response.body.starts_with(greeting))
    });
}

fn check_hello_example(binary: &Path) {
    let node = Node::start_with(setup("arm", Some(binary)));
    node.orca(&["deploy", "-y", "-f", hello_directory().join("service.toml").to_str().unwrap()]).assert_success();
    wait_for_greeting(&node, "web", GREETING);
    assert_eq!(field_by_node(&node, "/facts/architecture"), json!({"arm": "arm64"}));

    let update = node.json(&[
        "update",
        "--check",
        "--from",
        &release_directory(),
        "--key",
        &format!("{}/orca.pub", release_directory()),
    ]);
    assert_eq!(update["newest"]["target"], "aarch64-linux", "{update}");
}

fn check_join_of_x86_64_cluster(binary: &Path) {
    let x86 = Node::start_with(setup("x86", None));
    let arm = x86.join_with(setup("arm", Some(binary)), &[]);
    wait_until("the architecture of both nodes", WAIT_TIMEOUT, || {
        field_by_node(&x86, "/facts/architecture") == json!({"arm": "arm64", "x86": "amd64"})
    });

    let architectures = ["amd64", "arm64"];
    arm.deploy(&architectures.map(module_for_architecture).concat()).assert_success();
    assert_eq!(field_by_node(&arm, "/replicas"), json!({"arm": 1, "x86": 1}));

    // Each proxy reaches one of the two services through the mesh.
    for node in [&x86, &arm] {
        for name in architectures {
            wait_for_greeting(node, name, name);
        }
    }
}

/// A service that is named after an architecture, and runs only on it.
fn module_for_architecture(name: &str) -> String {
    let keys = format!("env = {{ GREETING = \"{name}\" }}\nplacement = {{ labels = {{ arch = \"{name}\" }} }}");
    module_toml(name, &hello_directory().join("hello.wasm"), &keys)
}

/// One test, because emulated nodes are too slow to run next to each other.
#[test]
fn an_arm64_release_installs_serves_a_module_and_joins_an_x86_64_cluster() {
    let prefix = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let binary = install(prefix.path());
    check_hello_example(&binary);
    check_join_of_x86_64_cluster(&binary);
}
