//! Previews: inherited secrets, and names that other projects have or had.

use orca_model::state::Role;
use orca_wire::identity::Token;
use orca_wire::message::client::{Progress, Request};
use serde_json::{Value, json};

use crate::node::support::{HttpResponse, Node, WAIT_TIMEOUT, expect_response, http, web_service_file};

async fn create_preview(node: &Node, token: &Token, body: Value) -> HttpResponse {
    http(node, Some(token), "POST", "/api/v1/projects/shop/previews", &body.to_string()).await
}

/// Sends a PUT request that must succeed.
async fn put(node: &Node, token: &Token, path: &str, body: &str) {
    expect_response(&http(node, Some(token), "PUT", path, body).await, 200, "");
}

#[tokio::test]
async fn a_secret_with_the_original_projects_address_must_be_overridden_or_accepted() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    put(&node, &token, "/api/v1/projects/shop/secrets/URL", "postgres://app:hunter2@web.shop/app").await;
    put(&node, &token, "/api/v1/secrets/KEY", "harmless").await;
    let env = "env = { URL = \"${secrets.URL}\", KEY = \"${secrets.KEY}\", PEER = \"http://web.shop\" }\n";
    put(&node, &token, "/api/v1/projects/shop", &(web_service_file("web:1") + env)).await;

    let refused = create_preview(&node, &token, json!({ "name": "a" })).await;
    expect_response(&refused, 409, "--inherit URL");
    assert!(!refused.body.contains("hunter2") && node.handle.state().borrow().previews.is_empty());

    let accepted = create_preview(&node, &token, json!({ "name": "a", "inherit": ["URL"] })).await;
    expect_response(&accepted, 200, "warning: web connects to an address of the original");
    assert_eq!(accepted.json()["inherited_secrets"], json!(["KEY", "shop/URL"]));

    for _ in 0..2 {
        let overridden =
            create_preview(&node, &token, json!({ "name": "b", "secrets": { "URL": "postgres://web/app" } })).await;
        assert_eq!(overridden.json()["inherited_secrets"], json!(["KEY"]), "{}", overridden.body);
    }
    let state = node.handle.state().borrow().clone();
    let (name, record) = state.secret(&"shop-b".parse().unwrap(), "URL").unwrap();
    assert_eq!((name.to_string().as_str(), record.version), ("shop-b/URL", 1));
    assert_eq!(state.services[&"shop-b/web".parse().unwrap()].spec().env["PEER"].to_string(), "http://web.shop-b");
    node.stop().await;
}

#[tokio::test]
async fn an_inherited_password_for_an_external_database_host_is_refused_until_it_is_accepted() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    put(&node, &token, "/api/v1/projects/shop/secrets/PW", "hunter2").await;
    let env = "env = { PGHOST = \"rds.example\", PGPASSWORD = \"${secrets.PW}\" }\n";
    put(&node, &token, "/api/v1/projects/shop", &(web_service_file("web:1") + env)).await;
    expect_response(&create_preview(&node, &token, json!({ "name": "a" })).await, 409, "--inherit PW");
    let created = create_preview(&node, &token, json!({ "name": "a", "inherit": ["PW"] })).await;
    expect_response(&created, 200, "a database outside the preview with the inherited secret shop/PW");
    node.stop().await;
}

#[tokio::test]
async fn rights_to_a_preview_name_do_not_extend_to_another_project_with_that_name() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.token();

    let send = async |token: &Token, method: &str, path: &str, body: &str| {
        http(&node, Some(token), method, &format!("/api/v1/{path}"), body).await
    };
    let (_, shop) = node.create_user(Role::Admin, Some("shop")).await;
    expect_response(&send(&admin, "PUT", "projects/shop", &web_service_file("web:1")).await, 200, "");
    expect_response(
        &send(&admin, "PUT", "projects/shop-old", &web_service_file("web:1").replace("\"web\"", "\"ledger\"")).await,
        200,
        "",
    );
    expect_response(&send(&admin, "DELETE", "services/shop-old/ledger", "").await, 200, "");

    node.wait_until("the removal", |state| state.services.len() == 1).await;

    expect_response(&create_preview(&node, &shop, json!({ "name": "old" })).await, 200, "");
    let events = send(&shop, "GET", "events?project=shop-old", "").await;
    assert!(events.body.contains("shop-old/web") && !events.body.contains("ledger"), "{}", events.body);
    expect_response(
        &send(&admin, "PUT", "projects/shop-old", &web_service_file("web:2")).await,
        409,
        "is a preview of shop",
    );

    let preview_token = json!({ "name": "later", "role": "admin", "project": "shop-old" }).to_string();
    expect_response(&send(&shop, "POST", "tokens", &preview_token).await, 403, "limited to project shop");

    expect_response(&send(&shop, "DELETE", "previews/shop-old", "").await, 200, "");
    node.wait_until("the end of the preview", |state| state.previews.is_empty()).await;
    let (_, successor) = node.create_user(Role::Deployer, Some("shop-old")).await;
    let events = send(&successor, "GET", "events", "").await;
    assert!(events.status == 200 && !events.body.contains("shop-old/web"), "{}", events.body);
    expect_response(&create_preview(&node, &shop, json!({ "name": "old" })).await, 409, "tokens");
    expect_response(&send(&admin, "PUT", "projects/shop-old", &web_service_file("web:2")).await, 200, "");
    node.stop().await;
}

#[tokio::test]
async fn the_watch_of_a_limited_token_includes_the_previews_of_its_project() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    put(&node, &token, "/api/v1/projects/shop", &web_service_file("web:1")).await;
    expect_response(&create_preview(&node, &token, json!({ "name": "a" })).await, 200, "");

    let (viewer, _) = node.create_user(Role::Viewer, Some("shop")).await;
    let mut stream = viewer.open(Request::Watch { services: Vec::new(), changes: false }).await;
    loop {
        let progress: Progress = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
        if progress.services.iter().any(|service| service.name.to_string() == "shop-a/web") {
            assert_eq!(progress.services.len(), 2);
            break;
        }
    }
    node.stop().await;
}
