//! Jobs, backups, volumes and drain over HTTP.

use orca_model::state::{Availability, Role};
use serde_json::json;

use crate::node::support::{Node, expect_response, http, http_allow_incomplete};

const PROJECT: &str = "[[service]]\nname = \"db\"\nimage = \"db:1\"\nvolume = { name = \"data\", path = \"/data\" }\n\
    [[job]]\nname = \"report\"\nimage = \"report:1\"\n";

#[tokio::test]
async fn a_job_runs_and_a_node_is_drained() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let send = async |method: &str, path: &str, body: &str| {
        http(&node, Some(&token), method, &format!("/api/v1/{path}"), body).await
    };
    expect_response(&send("PUT", "projects/shop", PROJECT).await, 200, "");

    node.wait_settled("shop/db").await;

    assert_eq!(send("POST", "services/shop/report/run", "").await.json()["attempt"], 1);
    let report = "shop/report".parse().unwrap();
    node.wait_until("the end of the run", |state| state.services[&report].attempts.active().next().is_none()).await;
    let attempts = send("GET", "services/shop/report/attempts", "").await.json();
    assert!(attempts["job"] == true && attempts["attempts"][0]["result"].is_object(), "{attempts}");
    assert_eq!(send("GET", "jobs", "").await.json()["services"], json!([attempts]));
    expect_response(&send("POST", "services/shop/report/attempts/1/stop", "").await, 200, "generation");
    expect_response(&send("POST", "services/shop/report/attempts/first/stop", "").await, 400, "");
    expect_response(&send("POST", "services/shop/report/run", "{\"cmd\":[]}").await, 400, "unknown field");

    for (action, availability) in [("drain", Availability::Drain), ("undrain", Availability::Serve)] {
        expect_response(&send("POST", &format!("nodes/one/{action}"), "").await, 200, "generation");
        node.wait_until(action, |state| state.nodes.values().all(|node| node.availability == availability)).await;
    }
    expect_response(&send("POST", "nodes/two/drain", "").await, 404, "there is no node two");
    node.stop().await;
}

#[tokio::test]
async fn a_failed_storage_operation_never_returns_a_complete_success_response() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let send = async |method: &str, path: &str, body: &str| {
        http(&node, Some(&token), method, &format!("/api/v1/{path}"), body).await
    };
    expect_response(&send("PUT", "projects/shop", PROJECT).await, 200, "");

    node.wait_settled("shop/db").await;

    assert_eq!(send("GET", "volumes", "").await.json()["volumes"][0]["services"], json!(["shop/db"]));
    expect_response(&send("DELETE", "volumes/shop/data", "").await, 409, "in use by shop/db");
    expect_response(&send("DELETE", "volumes/shop/data?retained=true", "").await, 404, "no such retained copy");
    expect_response(&send("DELETE", "volumes/shop/data?generation=1", "").await, 400, "retained=true");
    expect_response(&send("DELETE", "volumes/shop/other", "").await, 404, "there is no volume");
    expect_response(&send("DELETE", "volumes/shop/data?copy=copy-0", "").await, 404, "no such retained copy");
    expect_response(&send("POST", "volumes/shop/data/use", "{\"copies\":[\"x\"]}").await, 404, "there is no copy x");
    expect_response(&send("POST", "volumes/shop/data/move", "{\"to\":\"two\"}").await, 404, "there is no node two");

    let renamed = PROJECT.replace("name = \"data\"", "name = \"store\"");
    expect_response(&send("PUT", "projects/shop", &renamed).await, 409, "orca volume rename shop/data store");
    expect_response(
        &send("PUT", "projects/shop?dry_run=true&allow_empty_volumes=true", &renamed).await,
        200,
        "without its data",
    );
    expect_response(&send("POST", "volumes/shop/data/rename", "{\"to\":\"store\"}").await, 200, "");
    expect_response(&send("PUT", "projects/shop", &renamed).await, 200, "unchanged");

    let second_writer = renamed.replace("name = \"db\"", "name = \"pg\"");
    expect_response(&send("PUT", "projects/shop?only=pg", &second_writer).await, 409, "would both write");

    expect_response(
        &send("POST", "volumes/shop/data/restore", "{\"path\":\"../etc\"}").await,
        400,
        "root of the volume",
    );
    expect_response(&send("POST", "services/shop/db/backups/restore?snapshot=ab", "").await, 400, "snapshot");
    expect_response(
        &send("POST", "services/shop/db/backups/restore", "{\"force\":true}").await,
        400,
        "requires `node`",
    );

    let unconfigured = send("POST", "backups", "").await;
    assert!(unconfigured.status >= 400, "{}", unconfigured.body);

    // The agent of this test fails every backup task.
    expect_response(&send("PUT", "settings", "[backup]\nrepository = \"/var/backups/orca\"\n").await, 200, "");
    let (response, is_complete) = http_allow_incomplete(&node, Some(&token), "POST", "/api/v1/backups", "", None).await;
    assert!(!is_complete || response.status != 200, "{}", response.body);
    expect_response(&send("GET", "backups", "").await, 200, "/var/backups/orca");
    node.stop().await;
}

#[tokio::test]
async fn a_viewer_and_a_token_of_another_project_change_nothing() {
    let node = Node::bootstrap().await;
    for (role, project) in [(Role::Viewer, None), (Role::Admin, Some("blog"))] {
        let (_, token) = node.create_user(role, project).await;
        for (method, path) in [
            ("POST", "services/shop/report/run"),
            ("POST", "services/shop/report/attempts/1/stop"),
            ("POST", "backups"),
            ("POST", "backups/drill"),
            ("POST", "backups/repair"),
            ("POST", "services/shop/db/backups"),
            ("POST", "services/shop/db/backups/drill"),
            ("POST", "services/shop/db/backups/restore"),
            ("DELETE", "volumes/shop/data"),
            ("POST", "volumes/shop/data/restore"),
            ("POST", "volumes/shop/data/move"),
            ("POST", "nodes/one/drain"),
            ("POST", "nodes/one/undrain"),
        ] {
            let response = http(&node, Some(&token), method, &format!("/api/v1/{path}"), "").await;
            assert_eq!(response.status, 403, "{role:?} {method} {path}: {}", response.body);
        }
    }
    node.stop().await;
}
