//! Tests requests that reach a new leader before the first report of a node.

use std::time::Instant;

use orca_cluster::inventory::SUSPECT_AFTER;
use orca_config::toml::{SourceFile, settings};
use orca_wire::message::client::{Request, Response};
use serde_json::Value;

use crate::support::{IMAGE_WITH_VOLUME, Node, WAIT_TIMEOUT};

/// Deploys `shop/db`, restarts the node, and sends the request before the agent connects. The response must contain `expected`.
async fn check_after_restart(node: Node, service_keys: &str, request: Request, expected: &str) {
    let agent = node.agent().await;
    node.admin().await.deploy(&format!("[[service]]\nname = \"db\"\nport = 80\n{service_keys}\n")).await;
    node.wait_settled("shop/db").await;
    let desired = agent.desired_states.borrow().clone();
    drop(agent);
    let root = node.stop().await;

    let restarted = Instant::now();
    let node = Node::open(root).await.unwrap();
    let admin = node.admin().await;
    let mut stream = admin.open(request).await;
    admin.request(Request::Status { service: None }).await;
    let _agent = node.reconnected_agent(&desired).await;

    let mut response = String::new();
    while let Ok(message) = stream.next_with_timeout::<Value>(WAIT_TIMEOUT).await {
        response.push_str(&message.to_string());
    }
    // Another response is correct only if the agent was late enough to count as unreachable.
    assert!(response.contains(expected) || restarted.elapsed() >= SUSPECT_AFTER, "{response}");
    node.stop().await;
}

#[tokio::test]
async fn scaling_does_not_abandon_an_unrecorded_image_volume() {
    let scale = Request::Scale { service: "shop/db".parse().unwrap(), replicas: 2, allow_empty_volumes: false };
    let keys = format!("image = \"{IMAGE_WITH_VOLUME}\"");

    check_after_restart(Node::bootstrap().await, &keys, scale, "--allow-empty-volumes").await;
}

#[tokio::test]
async fn a_backup_runs_its_pre_backup_command() {
    let node = Node::bootstrap().await;
    let text = "[backup]\nrepository = \"/mnt/backups\"\nallow_local = true\n".to_owned();
    let settings = settings(&SourceFile { name: "cluster.toml".to_owned(), text }).unwrap();
    let response = node.admin().await.request(Request::SetSettings(settings)).await;
    assert!(matches!(response, Response::Done { .. }), "{response:?}");

    let backup = Request::CreateBackup { service: Some("shop/db".parse().unwrap()), exclude: Vec::new() };
    let keys = "image = \"db:1\"\nvolume = { name = \"data\", path = \"/data\" }\nbackup.before = [\"dump\"]";
    check_after_restart(node, keys, backup, "the agent ran dump").await;
}
