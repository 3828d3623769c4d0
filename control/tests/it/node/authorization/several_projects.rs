//! A token with the projects `blog` and `shop`, in a cluster that also has `wiki`.

use orca_model::state::Role;
use orca_wire::identity::Token;
use serde_json::{Value, json};

use crate::node::support::{HttpResponse, Node, expect_response, http};

const SERVICE: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n";

async fn send(node: &Node, token: &Token, method: &str, path: &str, body: &str) -> HttpResponse {
    http(node, Some(token), method, &format!("/api/v1/{path}"), body).await
}

async fn create_token(node: &Node, creator: &Token, name: &str, project: Value) -> HttpResponse {
    let body = json!({ "name": name, "role": "admin", "project": project });
    send(node, creator, "POST", "tokens", &body.to_string()).await
}

#[track_caller]
fn parse_token(response: &HttpResponse) -> Token {
    expect_response(response, 200, "");
    serde_json::from_str::<Value>(&response.body).unwrap()["text"].as_str().unwrap().parse().unwrap()
}

async fn team_token(node: &Node) -> Token {
    parse_token(&create_token(node, &node.token(), "team", json!(["shop", "blog"])).await)
}

#[tokio::test]
async fn a_token_has_its_role_in_each_of_its_projects_and_in_no_other() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let team = team_token(&node).await;

    for (project, status) in [("blog", 200), ("shop", 200), ("wiki", 403)] {
        for (path, body) in [(format!("projects/{project}"), SERVICE), (format!("projects/{project}/secrets/A"), "a")] {
            expect_response(&send(&node, &team, "PUT", &path, body).await, status, "");
            expect_response(&send(&node, &node.token(), "PUT", &path, body).await, 200, "");
        }
        node.wait_settled(&format!("{project}/web")).await;
    }

    for path in ["/api/v1/status", "/api/v1/events", "/api/v1/secrets", "/api/v1/operations", "/metrics"] {
        let body = http(&node, Some(&team), "GET", path, "").await.body;
        assert!(body.contains("blog") && body.contains("shop") && !body.contains("wiki"), "{path}: {body}");
    }
    for path in ["certificates", "nodes", "previews", "webhooks"] {
        expect_response(&send(&node, &team, "GET", path, "").await, 200, "");
    }
    for (method, path, body) in [
        ("GET", "services/wiki/web/why", ""),
        ("GET", "doctor", ""),
        ("PUT", "settings", ""),
        ("PUT", "secrets/A", "a"),
    ] {
        expect_response(&send(&node, &team, method, path, body).await, 403, "is limited to projects blog, shop");
    }

    let whoami: Value = serde_json::from_str(&send(&node, &team, "GET", "whoami", "").await.body).unwrap();
    assert_eq!((&whoami["project"], &whoami["projects"]), (&json!("blog"), &json!(["blog", "shop"])));
    node.stop().await;
}

#[tokio::test]
async fn a_token_with_several_projects_manages_only_tokens_within_them() {
    let node = Node::bootstrap().await;
    let team = team_token(&node).await;
    let wider = parse_token(&create_token(&node, &node.token(), "wider", json!(["shop", "wiki"])).await);

    for (project, status) in
        [(json!(null), 403), (json!("wiki"), 403), (json!(["shop", "wiki"]), 403), (json!([]), 400)]
    {
        expect_response(&create_token(&node, &team, "other", project).await, status, "");
    }
    let misspelled = json!({ "name": "other", "role": "admin", "projects": ["shop"] }).to_string();
    expect_response(&send(&node, &node.token(), "POST", "tokens", &misspelled).await, 400, "unknown field `projects`");
    let too_many = Value::from_iter((0..101).map(|index| format!("p{index}")));
    expect_response(&create_token(&node, &node.token(), "other", too_many).await, 400, "at most 100 projects");

    let equal = parse_token(&create_token(&node, &team, "equal", json!(["blog", "shop"])).await);
    let narrow = parse_token(&create_token(&node, &team, "narrow", json!("blog")).await);
    for (caller, target, is_allowed) in
        [(&team, &wider, false), (&narrow, &team, false), (&team, &narrow, true), (&team, &equal, true)]
    {
        let listed = send(&node, caller, "GET", "tokens", "").await.body;
        assert_eq!(listed.contains(target.id.as_str()), is_allowed, "{listed}");
        let revoked = send(&node, caller, "DELETE", &format!("tokens/{}", target.id), "").await;
        expect_response(&revoked, if is_allowed { 200 } else { 403 }, "");
    }
    node.stop().await;
}

#[tokio::test]
async fn the_infra_webhook_of_a_token_with_several_projects_is_limited_to_one_of_them() {
    let node = Node::bootstrap().await;
    let team = team_token(&node).await;
    let (_, wiki) = node.create_user(Role::Admin, Some("wiki")).await;

    for (token, name, projects, status, text) in [
        (&team, "a", json!([]), 400, "one webhook for each project"),
        (&team, "b", json!(["blog", "shop"]), 400, "one webhook for each project"),
        (&team, "c", json!(["wiki"]), 403, "project wiki"),
        (&wiki, "d", json!(["shop"]), 403, "project shop"),
        (&team, "of-shop", json!(["shop"]), 200, ""),
        (&wiki, "of-wiki", json!([]), 200, ""),
        (&node.token(), "of-cluster", json!(["shop"]), 200, ""),
    ] {
        let new =
            json!({ "repo": "myorg/infra", "service_name": name, "infra": true, "filter": { "projects": projects } });
        expect_response(&send(&node, token, "POST", "webhooks", &new.to_string()).await, status, text);
    }

    let rights = node.handle.state().borrow().webhooks.find("of-shop").unwrap().1.rights();
    assert_eq!(rights.projects.unwrap().to_string(), "shop");
    let listed = send(&node, &team, "GET", "webhooks", "").await.body;
    assert!(listed.contains("of-shop") && !listed.contains("of-wiki") && !listed.contains("of-cluster"), "{listed}");
    node.stop().await;
}
