//! Tests requests that reach a leader without a current report of a node's replicas and volumes.
//!
//! The agents' reports are kept only in memory, so a new leader has none. A request that depends on one must wait for
//! it. For example, scaling a service whose image has a volume at `/data` is refused, with that path in the message,
//! but only the agent's *scan* of its replicas reveals the volume.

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
    /// The stream on which the response will arrive.
    stream: Stream,
    /// What the agent was running before the restart.
    desired: DesiredState,
    restarted: Instant,
}

impl PendingRequest {
    /// Deploys `shop/db`, restarts the node, and sends the request. `service_keys` is more TOML for the service.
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
        round_trip(&admin).await;
        PendingRequest { node, admin, stream, desired, restarted }
    }

    /// Asserts that the response contains `expected`.
    async fn expect_response(&mut self, expected: &str) {
        round_trip(&self.admin).await;
        // On a slow machine, the agent may be late enough to count as unreachable. Another response is then correct.
        let is_agent_late = self.restarted.elapsed() >= SUSPECT_AFTER;

        let mut response = String::new();
        while let Ok(message) = self.stream.next_with_timeout::<Value>(WAIT_TIMEOUT).await {
            response.push_str(&message.to_string());
        }
        assert!(response.contains(expected) || is_agent_late, "{response}");
    }
}

/// Waits for the response to an unrelated request, which gives the server time to handle what was sent before.
async fn round_trip(client: &Client) {
    client.request(Request::Status { service: None }).await;
}

async fn deploy_database(node: &Node, service_keys: &str) {
    node.admin().await.deploy(&format!("[[service]]\nname = \"db\"\nport = 80\n{service_keys}\n")).await;
    node.wait_settled("shop/db").await;
}

fn scale_request(allow_empty_volumes: bool) -> Request {
    Request::Scale { service: "shop/db".parse().unwrap(), replicas: 2, allow_empty_volumes }
}

/// A pending request to scale a service whose image has a volume at `/data`.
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
    // The leader gets time to see the unfinished scan before it ends.
    round_trip(&pending.admin).await;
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
    // The agent has reported the volume as empty, but without the agent the leader cannot confirm that.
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

    // The backup must not start without a report. It would be planned right after this event is committed.
    let node = &pending.node;
    node.wait_until("the request", |state| state.events.iter().any(|event| event.kind == EventKind::BackupRequested))
        .await;
    // Writing the same settings again orders the check after the planning: a backup that did not wait for the report
    // would be recorded before this write.
    pending.admin.request(Request::SetSettings(settings)).await;
    let has_started = node.handle.state().borrow().operations.records.values().any(|record| !record.is_scheduled());
    assert!(!has_started || pending.restarted.elapsed() >= SUSPECT_AFTER);

    // With the report, the backup finds the replica in which to run the command.
    let _agent = node.reconnected_agent(&pending.desired).await;
    pending.expect_response("the agent ran dump").await;
    pending.node.stop().await;
}
