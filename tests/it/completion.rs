//! Shell completion against a real server, through the script for Bash.

use std::net::UdpSocket;
use std::process::Command;

use crate::support::{Node, orca_binary, probe_module_toml};

const TIMEOUT: &str = "ORCA_COMPLETION_TIMEOUT";

/// Sets the variables of Bash for the line in `$1`, and calls the function that the script has registered.
const SCRIPT: &str = r#"
source <(orca completions bash)
read -ra COMP_WORDS <<<"$1"
if [[ $1 == *' ' ]]; then COMP_WORDS+=(''); fi
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
[[ $(complete -p orca) =~ -F\ ([^ ]+) ]]
"${BASH_REMATCH[1]}" orca "${COMP_WORDS[-1]}"
echo -n "${COMPREPLY[*]}"
"#;

/// The completions at the end of `line`, separated by spaces.
#[track_caller]
fn complete(node: &Node, line: &str, variables: &[(&str, &str)]) -> String {
    let path = format!("{}:/usr/bin:/bin", orca_binary().parent().unwrap().display());
    let mut bash = Command::new("bash");
    bash.env_clear().env("PATH", path).env("HOME", node.directory()).env("ORCA_CONTEXT", node.contexts_file());
    // On a busy machine, the server can take longer than the default allows.
    bash.env(TIMEOUT, "60s").envs(variables.iter().copied()).current_dir("/");

    let output = bash.args(["-c", SCRIPT, "bash", line]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{line}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn names_are_completed_as_the_command_would_resolve_them() {
    let node = Node::start();
    for (project, services) in [("shop", ["web", "worker"]), ("blog", ["web", "cache"])] {
        let file = node.directory().join(format!("{project}.toml"));
        let tables = services.map(|name| probe_module_toml(name, "").replace(".test", &format!(".{project}.test")));
        std::fs::write(&file, format!("project = \"{project}\"\n{}", tables.concat())).unwrap();
        node.orca(&["deploy", "-y", "--detach", "-f", file.to_str().unwrap()]).assert_success();
    }
    node.orca(&["secrets", "generate", "KEY_SHOP", "-p", "shop"]).assert_success();
    node.orca(&["secrets", "generate", "KEY_GLOBAL", "--global"]).assert_success();
    let context = node.json(&["context", "list"])["contexts"][0]["name"].as_str().unwrap().to_owned();
    node.orca(&["context", "rename", &context, "prod"]).assert_success();

    for (line, expected) in [
        ("orca rollb", "rollback"),
        ("orca logs --foll", "--follow"),
        // `web` is ambiguous.
        ("orca logs ", "blog/ cache shop/ worker --help"),
        ("orca logs shop/w", "shop/web shop/worker"),
        ("orca restart -p shop w", "web worker"),
        ("orca logs -p blog w", "web"),
        ("orca status -p ", "blog shop"),
        ("orca down s", "shop"),
        ("orca drain n", "n1"),
        ("orca secret rm K", "KEY_GLOBAL"),
        ("orca secrets rm s", "shop/KEY_SHOP"),
        ("orca secrets set -p shop K", "KEY_SHOP"),
        ("orca status --context ", "prod"),
        ("orca context use p", "prod"),
        ("orca --context prod logs c", "cache"),
        ("orca --context unknown logs c", ""),
    ] {
        assert_eq!(complete(&node, line, &[]), expected, "{line}");
    }

    let in_shop = [("COMPOSE_PROJECT_NAME", "shop")];
    assert_eq!(complete(&node, "orca logs ", &in_shop), "blog/ shop/ web worker --help");
    assert_eq!(complete(&node, "orca secrets rm K", &in_shop), "KEY_SHOP");
    assert_eq!(complete(&node, "orca secrets rm --global K", &in_shop), "KEY_GLOBAL");

    let silent_server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent_server.local_addr().unwrap().to_string();
    let variables = [("ORCA_ADDRESS", &*address), ("ORCA_TOKEN", node.token()), (TIMEOUT, "")];
    assert_eq!(complete(&node, "orca logs c", &variables), "");
}

#[test]
fn an_invalid_timeout_is_reported_when_the_script_is_generated() {
    let output = Command::new(orca_binary()).args(["completions", "bash"]).env(TIMEOUT, "soon").output().unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && output.stdout.is_empty(), "{error}");
    assert!(error.contains(TIMEOUT) && error.contains("soon"), "{error}");
}
