//! Jobs, backups, volumes and drain over HTTP.

use orca_model::state::{Availability, Role};
use serde_json::json;

use crate::support::{Answered, Node, http, http_cut_or_whole};

const PROJECT: &str = "[[service]]\nname = \"db\"\nimage = \"db:1\"\nvolume = { name = \"data\", path = \"/data\" }\n\
    [[job]]\nname = \"report\"\nimage = \"report:1\"\n";

#[track_caller]
fn expect(answered: &Answered, status: u16, text: &str) {
    assert!(answered.status == status && answered.body.contains(text), "{}: {}", answered.status, answered.body);
}

#[tokio::test]
async fn a_job_runs_and_a_node_is_drained() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    let token = node.token();
    let ask = async |method: &str, path: &str, body: &str| {
        http(&node, Some(&token), method, &format!("/api/v1/{path}"), body).await
    };
    expect(&ask("PUT", "projects/shop", PROJECT).await, 200, "");
    node.settled("shop/db").await;

    assert_eq!(ask("POST", "services/shop/report/run", "").await.json()["attempt"], 1);
    let report = "shop/report".parse().unwrap();
    node.until("the end of the run", |state| state.services[&report].attempts.going().next().is_none()).await;
    let found = ask("GET", "services/shop/report/attempts", "").await.json();
    assert!(found["job"] == true && found["attempts"][0]["result"].is_object(), "{found}");
    assert_eq!(ask("GET", "jobs", "").await.json()["services"], json!([found]));
    expect(&ask("POST", "services/shop/report/attempts/1/stop", "").await, 200, "generation");
    expect(&ask("POST", "services/shop/report/attempts/first/stop", "").await, 400, "");
    expect(&ask("POST", "services/shop/report/run", "{\"cmd\":[]}").await, 400, "unknown field");

    for (action, duty) in [("drain", Availability::Drain), ("undrain", Availability::Serve)] {
        expect(&ask("POST", &format!("nodes/one/{action}"), "").await, 200, "generation");
        node.until(action, |state| state.nodes.values().all(|node| node.duty == duty)).await;
    }
    expect(&ask("POST", "nodes/two/drain", "").await, 404, "there is no node two");
    node.stop().await;
}

#[tokio::test]
async fn a_storage_operation_that_fails_is_never_a_complete_success() {
    let node = Node::found().await;
    let _agent = node.agent().await;
    let token = node.token();
    let ask = async |method: &str, path: &str, body: &str| {
        http(&node, Some(&token), method, &format!("/api/v1/{path}"), body).await
    };
    expect(&ask("PUT", "projects/shop", PROJECT).await, 200, "");
    node.settled("shop/db").await;

    assert_eq!(ask("GET", "volumes", "").await.json()["volumes"][0]["services"], json!(["shop/db"]));
    expect(&ask("DELETE", "volumes/shop/data", "").await, 409, "in use by shop/db");
    expect(&ask("DELETE", "volumes/shop/data?retained=true", "").await, 404, "no such retained copy");
    expect(&ask("DELETE", "volumes/shop/data?generation=1", "").await, 400, "retained=true");
    expect(&ask("DELETE", "volumes/shop/other", "").await, 404, "there is no volume");
    expect(&ask("POST", "volumes/shop/data/move", "{\"to\":\"two\"}").await, 404, "there is no node two");

    let renamed = PROJECT.replace("name = \"data\"", "name = \"store\"");
    expect(&ask("PUT", "projects/shop", &renamed).await, 409, "orca volume rename shop/data store");
    expect(&ask("PUT", "projects/shop?dry_run=true&allow_empty_volumes=true", &renamed).await, 200, "without its data");
    expect(&ask("POST", "volumes/shop/data/rename", "{\"to\":\"store\"}").await, 200, "");
    expect(&ask("PUT", "projects/shop", &renamed).await, 200, "unchanged");
    let second_writer = renamed.replace("name = \"db\"", "name = \"pg\"");
    expect(&ask("PUT", "projects/shop?only=pg", &second_writer).await, 409, "would both write");

    expect(&ask("POST", "services/shop/db/backups/restore?snapshot=ab", "").await, 400, "snapshot");
    expect(&ask("POST", "services/shop/db/backups/restore", "{\"force\":true}").await, 400, "requires `node`");
    let unconfigured = ask("POST", "backups", "").await;
    assert!(unconfigured.status >= 400, "{}", unconfigured.body);

    // The agent of this test fails every backup task.
    expect(&ask("PUT", "settings", "[backup]\nrepository = \"/var/backups/orca\"\n").await, 200, "");
    let (answered, is_complete) = http_cut_or_whole(&node, Some(&token), "POST", "/api/v1/backups", "", None).await;
    assert!(!is_complete || answered.status != 200, "{}", answered.body);
    expect(&ask("GET", "backups", "").await, 200, "/var/backups/orca");
    node.stop().await;
}

#[tokio::test]
async fn a_viewer_and_a_token_of_another_project_change_nothing() {
    let node = Node::found().await;
    for (role, project) in [(Role::Viewer, None), (Role::Admin, Some("blog"))] {
        let (_, token) = node.user(role, project).await;
        for (method, path) in [
            ("POST", "services/shop/report/run"),
            ("POST", "services/shop/report/attempts/1/stop"),
            ("POST", "backups"),
            ("POST", "backups/drill"),
            ("POST", "services/shop/db/backups"),
            ("POST", "services/shop/db/backups/drill"),
            ("POST", "services/shop/db/backups/restore"),
            ("DELETE", "volumes/shop/data"),
            ("POST", "volumes/shop/data/move"),
            ("POST", "nodes/one/drain"),
            ("POST", "nodes/one/undrain"),
        ] {
            let answered = http(&node, Some(&token), method, &format!("/api/v1/{path}"), "").await;
            assert_eq!(answered.status, 403, "{role:?} {method} {path}: {}", answered.body);
        }
    }
    node.stop().await;
}
