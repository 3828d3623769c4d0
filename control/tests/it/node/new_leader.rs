//! Tests requests that reach a leader without a current report of a node's replicas and volumes.

use std::time::Instant;

use orca_cluster::inventory::SUSPECT_AFTER;
use orca_config::toml::{SourceFile, settings};
use orca_model::desired::DesiredState;
use orca_model::event::EventKind;
use orca_wire::Stream;
use orca_wire::message::client::{Request, Response};
use serde_json::Value;

use crate::node::support::{Client, IMAGE_WITH_VOLUME, Node, WAIT_TIMEOUT};

/// A request to a restarted node whose agent has not connected.
struct PendingRequest {
    node: Node,
    admin: Client,
    stream: Stream,
    desired: DesiredState,
    restarted: Instant,
}

impl PendingRequest {
    /// Deploys `shop/db`, restarts the node, and sends the request.
    async fn send(node: Node, service_keys: &str, request: Request) -> PendingRequest {
        let agent = node.agent().await;
        deploy_database(&node, service_keys).await;
        let desired = agent.desired_states.borrow().clone();
        drop(agent);
        let root = node.stop().await;

        let restarted = Instant::now();
        let node = Node::open(root).await.unwrap();
        let admin = node.admin().await;
        let stream = admin.open(request).await;
        admin.request(Request::Status { service: None }).await;
        PendingRequest { node, admin, stream, desired, restarted }
    }

    async fn expect_response(&mut self, expected: &str) {
        // Another response is correct only if the agent was late enough to count as unreachable.
        self.admin.request(Request::Status { service: None }).await;
        let is_agent_late = self.restarted.elapsed() >= SUSPECT_AFTER;

        let mut response = String::new();
        while let Ok(message) = self.stream.next_with_timeout::<Value>(WAIT_TIMEOUT).await {
            response.push_str(&message.to_string());
        }
        assert!(response.contains(expected) || is_agent_late, "{response}");
    }
}

async fn deploy_database(node: &Node, service_keys: &str) {
    node.admin().await.deploy(&format!("[[service]]\nname = \"db\"\nport = 80\n{service_keys}\n")).await;
    node.wait_settled("shop/db").await;
}

fn scale_request(allow_empty_volumes: bool) -> Request {
    Request::Scale { service: "shop/db".parse().unwrap(), replicas: 2, allow_empty_volumes }
}

async fn pending_scale() -> PendingRequest {
    let keys = format!("image = \"{IMAGE_WITH_VOLUME}\"");
    PendingRequest::send(Node::bootstrap().await, &keys, scale_request(false)).await
}

#[tokio::test]
async fn scaling_does_not_abandon_an_unrecorded_image_volume() {
    let mut pending = pending_scale().await;
    let _agent = pending.node.reconnected_agent(&pending.desired).await;

    pending.expect_response("/data").await;
    pending.node.stop().await;
}

#[tokio::test]
async fn scaling_waits_for_the_first_scan_of_a_restarted_agent() {
    let mut pending = pending_scale().await;
    let mut agent = pending.node.agent().await;
    agent.is_scanning.send_replace(true);
    agent.wait_until("a replica", |desired| !desired.replicas.is_empty()).await;
    pending.admin.request(Request::Status { service: None }).await;
    agent.is_scanning.send_replace(false);

    pending.expect_response("/data").await;
    pending.node.stop().await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn scaling_needs_allow_empty_volumes_if_the_scan_does_not_finish() {
    let mut pending = pending_scale().await;
    let agent = pending.node.agent().await;
    agent.is_scanning.send_replace(true);
    pending.expect_response("one has not finished scanning").await;

    let response = pending.admin.request(scale_request(true)).await;
    assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    pending.node.stop().await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_volume_that_cannot_be_measured_does_not_count_as_empty() {
    let node = Node::bootstrap().await;
    let agent = node.agent().await;
    let admin = node.admin().await;
    deploy_database(&node, &format!("image = \"{IMAGE_WITH_VOLUME}\"")).await;
    drop(agent);

    let response = admin.request(scale_request(false)).await;
    assert!(matches!(&response, Response::Refused(refused) if refused.message.contains("/data")), "{response:?}");
    let response = admin.request(scale_request(true)).await;
    assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_backup_runs_its_pre_backup_command() {
    let node = Node::bootstrap().await;
    let text = "[backup]\nrepository = \"/mnt/backups\"\nallow_local = true\n".to_owned();
    let settings = settings(&SourceFile { name: "cluster.toml".to_owned(), text }).unwrap();
    let response = node.admin().await.request(Request::SetSettings(settings.clone())).await;
    assert!(matches!(response, Response::Done { .. }), "{response:?}");

    let backup = Request::CreateBackup { service: Some("shop/db".parse().unwrap()), exclude: Vec::new() };
    let keys = "image = \"db:1\"\nvolume = { name = \"data\", path = \"/data\" }\nbackup.before = [\"dump\"]";
    let mut pending = PendingRequest::send(node, keys, backup).await;
    // The backup is planned only after this event is committed.
    let node = &pending.node;
    node.wait_until("the request", |state| state.events.iter().any(|event| event.kind == EventKind::BackupRequested))
        .await;
    // A backup that did not wait for the report would be recorded before this write.
    pending.admin.request(Request::SetSettings(settings)).await;
    let has_started = node.handle.state().borrow().operations.records.values().any(|record| !record.is_scheduled());
    assert!(!has_started || pending.restarted.elapsed() >= SUSPECT_AFTER);

    let _agent = node.reconnected_agent(&pending.desired).await;

    pending.expect_response("the agent ran dump").await;
    pending.node.stop().await;
}
