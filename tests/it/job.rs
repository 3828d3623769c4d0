//! One-off runs with real containers: each starts only once despite crashes, and the commands report its actual result.

use std::time::SystemTime;

use serde_json::Value;

use crate::support::{Node, WAIT_TIMEOUT, container_toml, docker, requires_docker, wait_for, wait_until};

fn release(arguments: &[&str]) -> String {
    format!("[service.release]\ncommand = {arguments:?}\n")
}

fn job(name: &str, arguments: &[&str], extra: &str) -> String {
    format!("[[job]]\nname = \"{name}\"\nimage = \"orca-test/app:1\"\ncommand = {arguments:?}\n{extra}\n")
}

/// The container starts of a service as reported by the engine. A container that started twice appears twice.
fn container_starts(node: &Node, service: &str) -> Vec<String> {
    let label = format!("label=orca.service={}", node.qualified_name(service));
    let until = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() + 1;
    let until = until.to_string();
    let start_filters = ["--filter", "event=start", "--filter", &label, "--format", "{{.Actor.Attributes.name}}"];
    let events = docker(&[&["events", "--since", "1h", "--until", &until], &start_filters[..]].concat());
    events.lines().map(str::to_owned).collect()
}

fn attempts(node: &Node, service: &str) -> Vec<Value> {
    let found = node.json(&["job", "history", &node.qualified_name(service)]);
    found["attempts"].as_array().unwrap_or_else(|| panic!("no attempts in {found}")).clone()
}

#[test]
fn a_migration_that_fails_leaves_the_old_revision_serving() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("web", "1", &release(&["echo", "migrated"]))).assert_success();
    let before = node.status("web")["replicas"].clone();
    let failed = node.deploy(&container_toml("web", "2", &release(&["exit", "3", "column is not there"])));
    eprintln!("{failed}");
    assert_eq!(failed.code, 7, "{failed}");

    for expected in ["exit code 3", "column is not there"] {
        assert!(
            failed.stderr.contains(expected) || failed.stdout.contains(expected),
            "the output lacks `{expected}`: {failed}"
        );
        let why = node.orca(&["why", &node.qualified_name("web")]);
        assert!(why.stdout.contains(expected), "the output lacks `{expected}`: {why}");
    }
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    assert_eq!(node.status("web")["replicas"][0]["id"], before[0]["id"], "the old replica was not touched");

    let results: Vec<Value> =
        attempts(&node, "web").iter().map(|attempt| attempt["result"]["exited"]["code"].clone()).collect();
    assert_eq!(results, [0, 3]);
}

#[test]
#[ignore = "full tier"]
fn a_migration_runs_once_although_the_server_is_killed() {
    requires_docker!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let second = container_toml("web", "2", &release(&["sleep", "6000"]));
    node.deploy_with(&second, &["--detach"]).assert_success();
    let label = format!("label=orca.service={}", node.qualified_name("web"));
    wait_until("the migration to run beside the replica", WAIT_TIMEOUT, || running_container_count(&label) == 2);

    node.kill9();
    node.boot();
    node.deploy(&second).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "2");

    let attempts = attempts(&node, "web");
    assert_eq!(attempts.len(), 1, "{attempts:?}");
    assert_eq!(attempts[0]["result"]["exited"]["code"], 0, "{attempts:?}");

    // The first replica, the migration, and the replica of the new revision.
    assert_eq!(
        container_starts(&node, "web"),
        [container_name(&node, 1), container_name(&node, 2), container_name(&node, 3)]
    );
}

fn container_name(node: &Node, replica: u64) -> String {
    format!("orca-{}-web-r{replica}", node.project())
}

fn running_container_count(label: &str) -> usize {
    docker(&["ps", "--quiet", "--filter", label]).lines().count()
}

#[test]
fn a_job_reports_its_exit_code_and_each_retry_is_numbered() {
    requires_docker!();
    let node = Node::start();
    let jobs = [job("well", &["echo", "all is well"], ""), job("ill", &["exit", "4", "it is not"], "retries = 1")];
    node.deploy(&jobs.concat()).assert_success();
    let succeeded = node.orca(&["job", "run", &node.qualified_name("well")]).assert_success();
    assert_eq!(succeeded.stdout, "all is well\n");

    let failed = node.orca(&["job", "run", &node.qualified_name("ill")]);
    assert_eq!((failed.code, failed.stdout.as_str()), (4, "it is not\nit is not\n"), "{failed}");
    let tries: Vec<Value> = attempts(&node, "ill").iter().map(|attempt| attempt["tries"].clone()).collect();
    assert_eq!(tries, [1, 2]);

    let logs = node.orca(&["job", "logs", &node.qualified_name("ill")]).assert_success();
    assert!(logs.stdout.contains("it is not"), "{logs}");
    let list = node.orca(&["job", "ls"]).assert_success();
    assert!(list.stdout.contains("failed with exit code 4") && list.stdout.contains("succeeded"), "{list}");
}

#[test]
#[ignore = "full tier"]
fn a_one_off_command_has_the_environment_of_its_service_and_receives_no_requests() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("web", "1", "env = { GREETING = \"hello\" }")).assert_success();
    let output = node.orca(&["run", &node.qualified_name("web"), "--", "env", "GREETING"]).assert_success();
    assert_eq!(output.stdout, "hello\n");

    let failed = node.orca(&["run", &node.qualified_name("web"), "--", "exit", "5"]);
    assert_eq!(failed.code, 5, "{failed}");
    let (final_status, _) = wait_for("its containers to be removed", WAIT_TIMEOUT, || {
        let status = node.status("web");
        (status["replicas"].as_array().unwrap().len() == 1).then_some(status)
    });
    assert_eq!(final_status["state"], "running", "{final_status}");
}
