//! GPU discovery and refusals, with a stand-in for `nvidia-smi` and an engine that has no NVIDIA toolkit.
//! `cargo xtask long scheduling` passes devices to containers.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::support::{Node, NodeSetup, WAIT_TIMEOUT, container_toml, requires_docker, wait_until};

#[test]
fn gpus_are_listed_and_each_refusal_names_its_cause() {
    requires_docker!();
    let tools = tempfile::tempdir().unwrap();
    let tool = tools.path().join("nvidia-smi");
    fs::write(&tool, "#!/bin/sh\necho 'GPU-0a, 23034, NVIDIA L4'\n").unwrap();
    fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", tools.path().display(), std::env::var("PATH").unwrap());
    let node = Node::start_with(NodeSetup { env: vec![("PATH".to_owned(), path)], ..NodeSetup::default() });
    wait_until("the GPU in `orca nodes`", WAIT_TIMEOUT, || {
        node.orca(&["nodes"]).stdout.contains("NVIDIA L4 (23034Mi)")
    });

    let large = container_toml("large", "1", "resources.gpu = { vendor = \"nvidia\", vram_min = \"24Gi\" }");
    node.deploy_with(&large, &["--detach"]).assert_success();
    wait_until("the reason in `orca why`", WAIT_TIMEOUT, || {
        node.orca(&["why", &node.qualified_name("large")]).stdout.contains("the largest has 23034Mi")
    });

    let refused = node.deploy(&container_toml("model", "1", "resources.gpu.vendor = \"nvidia\""));
    assert_ne!(refused.code, 0, "{refused}");
    node.orca(&["why", &node.qualified_name("model")]).assert_stdout_contains(&["NVIDIA Container Toolkit"]);
    let nodes = node.json(&["nodes"]);
    assert_eq!(nodes["nodes"][0]["assigned_gpus"]["GPU-0a"], node.status("model")["replicas"][0]["id"], "{nodes}");
}
