//! Tests the requests about operations, and the cleanup of a copy. The operation is a seed whose client sends no content.

use std::time::Instant;

use orca_cluster::inventory::SUSPECT_AFTER;
use orca_model::backup::VolumeName;
use orca_model::event::EventKind;
use orca_model::id::OperationId;
use orca_model::operation::{OperationStatus, PendingCopy};
use orca_model::state::{Role, State};
use orca_model::status::operation::OperationSummary;
use orca_wire::Stream;
use orca_wire::message::client::{Reason, Request, Response};
use orca_wire::message::seed::SeedMessage;
use orca_wire::message::volume::{Seed, VolumeRequest};

use crate::node::support::{Client, Node, WAIT_TIMEOUT, expect_response, http, web_service_file};

/// A seed that waits for its content.
struct StartedSeed {
    id: OperationId,
    copy: PendingCopy,
    stream: Stream,
}

async fn start_seed(node: &Node, client: &Client) -> StartedSeed {
    // The node can be chosen once it has reported.
    client.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;

    let volume: VolumeName = "shop/media".parse().unwrap();
    let seed = Seed { volume, services: Vec::new(), source: None };
    let mut stream = client.open(Request::Volume(VolumeRequest::Seed(Box::new(seed)))).await;
    let started: SeedMessage = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(started, SeedMessage::Started { .. }), "{started:?}");

    let state = node.handle.state().borrow().clone();
    let operation = state.operations.active().next().unwrap();
    StartedSeed { id: operation.id, copy: operation.new_copies[0].clone(), stream }
}

fn is_being_deleted(state: &State, copy: &PendingCopy) -> bool {
    let mut retained = state.volumes.get(&copy.volume).into_iter().flat_map(|record| &record.retained);
    retained.any(|retained| retained.location == copy.location && retained.deleting)
}

async fn list(client: &Client) -> Vec<OperationSummary> {
    let response = client.request(Request::Operations).await;
    let Response::Operations { operations } = response else { panic!("{response:?}") };
    operations
}

async fn refusal_reason(client: &Client, request: Request) -> Reason {
    let response = client.request(request).await;
    let Response::Refused(refused) = response else { panic!("{response:?}") };
    refused.reason
}

#[tokio::test]
async fn only_a_deployer_of_its_project_cancels_an_operation_and_the_copy_is_deleted() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    let StartedSeed { id, copy, mut stream } = start_seed(&node, &admin).await;

    let (other_project, _) = node.create_user(Role::Admin, Some("blog")).await;
    assert_eq!(list(&other_project).await, []);
    assert_eq!(refusal_reason(&other_project, Request::WatchOperation { id }).await, Reason::NotFound);
    assert_eq!(refusal_reason(&other_project, Request::CancelOperation { id }).await, Reason::NotFound);

    let (viewer, _) = node.create_user(Role::Viewer, Some("shop")).await;
    assert_eq!(refusal_reason(&viewer, Request::CancelOperation { id }).await, Reason::Unauthorised);
    assert_eq!(list(&viewer).await[0].status, OperationStatus::Running);

    let (deployer, token) = node.create_user(Role::Deployer, Some("shop")).await;
    let cancel_path = format!("/api/v1/operations/{}/cancel", id.0);
    assert_eq!(http(&node, Some(&token), "POST", &cancel_path, "").await.status, 200);
    let last: SeedMessage = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    let SeedMessage::Refused(refused) = last else { panic!("{last:?}") };

    let state = node.handle.state().borrow().clone();
    assert!(is_being_deleted(&state, &copy) && state.current_volume(&copy.volume).is_none());
    let event = state.events.iter().find(|event| event.kind == EventKind::OperationCancelled).unwrap();
    assert_ne!(event.actor.to_string(), "admin");
    assert_eq!(refused.message, format!("the initial copy of shop/media was cancelled by {}", event.actor));

    let progress = http(&node, Some(&token), "GET", &format!("/api/v1/operations/{id}/progress"), "").await;
    expect_response(&progress, 200, "\"status\":\"cancelled\"");
    let listed = http(&node, Some(&token), "GET", "/api/v1/operations", "").await;
    assert_eq!(listed.json()["operations"][0]["kind"], "seed");
    expect_response(&http(&node, Some(&token), "POST", "/api/v1/operations/x/cancel", "").await, 400, "not the ID");
    assert_eq!(refusal_reason(&deployer, Request::CancelOperation { id }).await, Reason::Conflict);
    node.stop().await;
}

#[tokio::test]
async fn the_next_leader_deletes_the_copy_of_an_interrupted_seed() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    let seed = start_seed(&node, &admin).await;

    let node = Node::open(node.stop().await).await.unwrap();
    let state = node.wait_until("the end of the seed", |state| state.operations.active().next().is_none()).await;
    assert!(is_being_deleted(&state, &seed.copy));
    assert_eq!(state.operations.records[&seed.id].status, OperationStatus::Failed);
    node.stop().await;
}

#[tokio::test]
async fn a_seed_waits_for_the_first_report_to_a_new_leader() {
    let started = Instant::now();
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let seed = Seed { volume: "shop/media".parse().unwrap(), services: Vec::new(), source: None };
    let mut stream = admin.open(Request::Volume(VolumeRequest::Seed(Box::new(seed)))).await;
    node.wait_until("the seed", |state| !state.operations.records.is_empty()).await;
    let _agent = node.agent().await;

    let first: SeedMessage = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
    // A refusal is correct only if the agent was late enough to count as unreachable.
    assert!(matches!(first, SeedMessage::Started { .. }) || started.elapsed() >= SUSPECT_AFTER, "{first:?}");
    node.stop().await;
}
