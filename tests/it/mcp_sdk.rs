//! Tests `orca mcp` with the Python SDK of the Model Context Protocol. `cargo xtask long mcp` runs it.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::process::Command;

use support::{Node, orca_binary, probe_module_toml};

#[test]
fn the_python_sdk_lists_and_calls_every_tool() {
    let python = std::env::var_os("ORCA_TEST_PYTHON").expect("run this test with `cargo xtask long mcp`");
    let node = Node::start();
    let file = node.write(&probe_module_toml("web", ""));
    node.orca(&["deploy", "-y", "-f", file.to_str().unwrap()]).assert_success();

    let mut client = Command::new(python);
    client.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/long/mcp/call_tools.py"));
    client.arg(orca_binary()).arg(node.contexts_file()).arg(node.qualified_name("web")).arg(file);
    assert!(client.status().unwrap().success());
}
