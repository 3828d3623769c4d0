//! Preview environments: a copy runs next to its original without affecting it.

use serde_json::Value;

use crate::support::{
    CommandOutput, Node, RunningCommand, WAIT_TIMEOUT, container_toml, docker, probe_module_toml, request,
    requires_docker, wait_until,
};

/// The status and body of a host's response.
fn get(node: &Node, host: &str, path: &str) -> (u16, String) {
    let response = request(node.proxy_address(), "GET", path, &[("host", host)], b"");
    response.map_or_else(|error| (0, error.to_string()), |response| (response.status, response.body))
}

fn previews(node: &Node) -> Vec<Value> {
    node.json(&["env", "list"])["previews"].as_array().unwrap().clone()
}

/// Runs `orca` with a token that is limited to one project.
#[track_caller]
fn orca_as(node: &Node, token: &str, arguments: &[&str]) -> CommandOutput {
    let mut command = node.command();
    command.env("ORCA_TOKEN", token).env("ORCA_ADDRESS", node.control_address().to_string()).args(arguments);
    RunningCommand::start(command, b"").wait()
}

#[test]
fn a_preview_runs_next_to_its_original_with_its_secrets_and_is_removed_completely() {
    let node = Node::start();
    let project = node.project();
    let preview = format!("{}-pr-1", node.project());
    node.set_secret("KEY", "of-the-shop");
    let settings = "env = { KEY = \"${secrets.KEY}\", VERSION = \"7\" }\nreplicas = 2\n";
    node.deploy(&probe_module_toml("web", settings)).assert_success();
    let before = node.status("web");

    let created = node.orca(&["env", "create", "pr-1", "--from", project]).assert_success();
    assert!(created.stdout.contains("pr-1.web.test"), "{created}");
    assert_eq!(get(&node, "pr-1.web.test", "/env?KEY"), (200, "of-the-shop".to_owned()));
    assert_eq!(get(&node, "web.test", "/version"), (200, "7".to_owned()));
    let listed = previews(&node);
    assert_eq!((listed.len(), &listed[0]["project"]), (1, &Value::from(preview.as_str())), "{listed:?}");

    // Repeating the command changes nothing, and the preview's own secret takes precedence.
    let again = node.orca(&["env", "create", "pr-1", "--from", project]).assert_success();
    assert!(again.stderr.contains("Nothing to change") || again.stdout.contains("Nothing to change"), "{again}");
    node.orca_with_input(&["secrets", "set", "KEY", "--project", &preview], "of-the-preview").assert_success();
    node.orca(&["restart", &format!("{preview}/web")]).assert_success();
    assert_eq!(get(&node, "pr-1.web.test", "/env?KEY").1, "of-the-preview");
    assert_eq!(get(&node, "web.test", "/env?KEY").1, "of-the-shop");
    let in_use = node.orca(&["secrets", "rm", "KEY", "--project", project]);
    assert_eq!(in_use.code, 6, "{in_use}");

    node.orca(&["env", "rm", "pr-1", "-y"]).assert_success();
    wait_until("the preview to be forgotten", WAIT_TIMEOUT, || previews(&node).is_empty());
    assert_ne!(get(&node, "pr-1.web.test", "/version").0, 200);

    let secrets = node.json(&["secrets", "list"]).to_string();
    assert!(!secrets.contains(&preview), "{secrets}");
    let after = node.status("web");
    assert_eq!((&after["revision"], &after["replicas"][0]["id"]), (&before["revision"], &before["replicas"][0]["id"]));
}

#[test]
fn a_project_token_manages_only_the_previews_of_its_project() {
    let node = Node::start();
    let project = node.project();
    let other = format!("{project}-other");
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.deploy(&format!("project = \"{other}\"\n{}", probe_module_toml("api", ""))).assert_success();
    let create = ["token", "create", "ci", "--role", "deployer", "--project", project];
    let token = node.json(&create)["token"].as_str().unwrap().to_owned();

    orca_as(&node, &token, &["env", "create", "pr-2", "--from", project]).assert_success();
    let preview = format!("{project}-pr-2");
    let status = orca_as(&node, &token, &["status", &format!("{preview}/web")]).assert_success();
    assert!(status.stdout.contains("web"), "{status}");

    let denied = orca_as(&node, &token, &["env", "create", "pr-2", "--from", &other]);
    assert_eq!(denied.code, 4, "{denied}");
    // A preview's name gives no access to the secrets of a project with that name.
    let taken = orca_as(&node, &token, &["env", "create", "other", "--from", project]);
    assert_eq!(taken.code, 6, "{taken}");

    // A token for the preview's project gives no access to the original.
    let create = ["token", "create", "guest", "--role", "deployer", "--project", &preview];
    let guest = node.json(&create)["token"].as_str().unwrap().to_owned();
    let denied = orca_as(&node, &guest, &["restart", &format!("{preview}/web")]);
    assert_eq!(denied.code, 4, "{denied}");
    orca_as(&node, &token, &["env", "rm", &preview, "-y"]).assert_success();
}

#[test]
#[ignore = "full tier"]
fn a_preview_has_another_image_and_new_volumes_and_expires() {
    requires_docker!();
    let node = Node::start();
    let volume = "[[service.volume]]\nname = \"data\"\npath = \"/data\"\n";
    node.deploy(&container_toml("web", "1", volume)).assert_success();
    assert_eq!(volume_count(&node), 1);

    let create = ["env", "create", "pr-3", "--from", node.project(), "--image", "web=orca-test/app:2"];
    node.orca(&create).assert_success();
    assert_eq!(get(&node, "pr-3.web.test", "/version").1.trim(), "2");
    assert_eq!(get(&node, "web.test", "/version").1.trim(), "1");
    assert_eq!(volume_count(&node), 2);

    // Each request for the preview restarts its TTL.
    node.orca(&[&create[..], &["--ttl", "1s"]].concat()).assert_success();
    wait_until("the end of the preview", WAIT_TIMEOUT, || previews(&node).is_empty());
    assert_eq!(volume_count(&node), 1);
    assert_eq!(get(&node, "web.test", "/version").1.trim(), "1");

    let events = node.orca(&["events"]).assert_success();
    assert!(events.stdout.contains("has expired"), "{events}");
}

fn volume_count(node: &Node) -> usize {
    let name = format!("name=orca-{}", node.project());
    docker(&["volume", "ls", "--quiet", "--filter", &name]).lines().count()
}

#[test]
fn the_project_directory_selects_the_original() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.orca(&["env", "create", "pr-4"]).assert_exit_code(2).assert_stderr_contains(&["--from PROJECT"]);
    let file = node.write(&format!("{}{}", probe_module_toml("web", ""), probe_module_toml("new", "")));
    let mut command = node.command();
    command.current_dir(file.parent().unwrap()).args(["env", "create", "pr-4"]);
    RunningCommand::start(command, b"")
        .wait()
        .assert_success()
        .assert_stdout_contains(&["pr-4.web.test"])
        .assert_stderr_contains(&["/new is not deployed"]);
    assert_eq!(previews(&node)[0]["from"], node.project());
}

#[test]
fn a_preview_with_data_gets_a_consistent_copy_once_and_deletes_only_that() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("web", "1", "volume = [{ name = \"data\", path = \"/data\" }]")).assert_success();
    wait_until("the volume", WAIT_TIMEOUT, || list_volumes(&node).iter().any(|volume| volume["status"] == "ready"));

    // It keeps writing the next number to `a`, and then to `z`.
    let mut writer = node.start_orca(&["exec", &node.qualified_name("web"), "--", "/orca-test-app", "step", "/data"]);
    wait_until("the first write", WAIT_TIMEOUT, || read_counter(&node, "web.test", "z").is_some());

    let create = ["env", "create", "pr-5", "--from", node.project(), "--with-data"];
    node.orca(&create).assert_success().assert_stderr_contains(&["/data is a copy of"]);
    let first = read_counter(&node, "pr-5.web.test", "a").unwrap();
    let last = read_counter(&node, "pr-5.web.test", "z").unwrap();
    assert!(first == last || first == last + 1, "the files are from different instants: {first} and {last}");
    wait_until("the original to continue", WAIT_TIMEOUT, || read_counter(&node, "web.test", "z") > Some(first));

    node.orca(&create).assert_success().assert_stderr_contains(&["keeps its data"]);
    assert_eq!(read_counter(&node, "pr-5.web.test", "a"), Some(first));
    writer.kill();

    node.orca(&["env", "rm", "pr-5", "-y"]).assert_success();
    wait_until("the deletion of the copy", WAIT_TIMEOUT, || list_volumes(&node).len() == 1);
    assert!(read_counter(&node, "web.test", "z") > Some(first));
}

fn read_counter(node: &Node, host: &str, file: &str) -> Option<u64> {
    get(node, host, &format!("/file?/data/{file}")).1.parse::<u64>().ok()
}

fn list_volumes(node: &Node) -> Vec<Value> {
    node.json(&["volume", "ls"])["volumes"].as_array().unwrap().clone()
}
