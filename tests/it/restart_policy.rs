//! Restart policies on a real engine, which has to tell a completed process from a stopped one.

use std::fs;

use crate::support::{Node, WAIT_TIMEOUT, container_ids, docker, requires_docker, wait_until};

#[test]
fn a_seeder_completes_once_and_a_stopped_server_returns() {
    requires_docker!();
    let mut node = Node::start();
    let text = format!(
        "name: {}
services:
  api:
    image: orca-test/app:1
    restart: 'no'
    x-orca: {{port: 8080, deploy: {{min_healthy_secs: 0}}}}
  seeder:
    image: orca-test/app:1
    entrypoint: [/orca-test-app, fetch, 'api:8080', /version]
    restart: on-failure
    depends_on: [api]
  web:
    image: orca-test/app:1
    depends_on: [seeder]
    x-orca: {{port: 8080, deploy: {{min_healthy_secs: 0}}}}
",
        node.project()
    );
    let file = node.directory().join("compose.yaml");
    fs::write(&file, text).unwrap();
    let deploy = ["deploy", "-y", "-f", file.to_str().unwrap()];
    let seeder = node.qualified_name("seeder");

    node.orca(&deploy).assert_success();
    assert_eq!(node.status("web")["ready"], 1);
    wait_until("the seeder to complete", WAIT_TIMEOUT, || node.status("seeder")["completed_replicas"] == 1);
    assert!(node.orca(&["why", &seeder]).stdout.contains("has completed"));

    node.kill9();
    node.boot();
    node.orca(&deploy).assert_success();
    let status = node.status("seeder");
    assert_eq!([&status["completed_replicas"], &status["wanted"]], [1, 0]);
    assert_eq!(container_ids(&node, "seeder"), Vec::<String>::new());

    wait_until("the server to be ready", WAIT_TIMEOUT, || node.status("api")["ready"] == 1);
    docker(&["stop", &container_ids(&node, "api")[0]]);
    wait_until("the server to be restarted", WAIT_TIMEOUT, || {
        let status = node.status("api");
        status["replicas"][0]["restarts"] == 1 && status["ready"] == 1
    });

    let container = container_ids(&node, "api").remove(0);
    node.kill9();
    docker(&["stop", &container]);
    node.boot();
    wait_until("the server to run again", WAIT_TIMEOUT, || {
        docker(&["inspect", "--format", "{{.State.Running}}", &container]).trim() == "true"
    });
}
