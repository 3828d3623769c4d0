//! The ownership of domains and ports applies to every request that makes a specification current.

use orca_model::state::Role;
use orca_wire::identity::Token;

use crate::node::support::{HttpResponse, Node, expect_response, http, web_service_file};

async fn send(node: &Node, token: &Token, method: &str, path: &str, body: &str) -> HttpResponse {
    http(node, Some(token), method, &format!("/api/v1/{path}"), body).await
}

async fn deploy(node: &Node, token: &Token, project: &str, keys: &str) -> HttpResponse {
    send(node, token, "PUT", &format!("projects/{project}"), &format!("{}{keys}\n", web_service_file("web:1"))).await
}

#[tokio::test]
async fn grants_apply_to_deploys_previews_and_rollbacks() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.token();
    let (_, blog) = node.create_user(Role::Deployer, Some("blog")).await;
    expect_response(&deploy(&node, &admin, "shop", "routes = ['/*']").await, 200, "");

    expect_response(&deploy(&node, &blog, "blog", "domain = 'old.test'").await, 400, "[project.blog]");
    expect_response(&deploy(&node, &blog, "blog", "expose = ['443/tcp']").await, 400, "Orca's proxy");

    let grant = "[project.blog]\ndomains = ['old.test', 'new.test']\n";
    expect_response(&send(&node, &admin, "PUT", "settings", grant).await, 200, "");
    for keys in ["domain = 'old.test'", "domain = 'new.test'\nexpose = ['2222/tcp']", "domain = 'new.test'"] {
        expect_response(&deploy(&node, &blog, "blog", keys).await, 200, "");
        node.wait_settled("blog/web").await;
    }

    let regrant = "[project.wiki]\ndomains = ['old.test']\nports = ['2222/tcp']\n";
    expect_response(&send(&node, &admin, "PUT", "settings", regrant).await, 200, "");
    expect_response(&deploy(&node, &blog, "blog", "domain = 'new.test'").await, 200, "");
    expect_response(&send(&node, &blog, "POST", "projects/blog/previews", r#"{"name":"demo"}"#).await, 200, "");
    for (body, cause) in [(r#"{"to":1}"#, "`old.test` is reserved"), (r#"{"to":2}"#, "`2222/tcp` is reserved")] {
        expect_response(&send(&node, &blog, "POST", "services/blog/web/rollback", body).await, 400, cause);
    }

    let api_domain = "[cluster]\ndomain = 'new.test'\n";
    expect_response(&send(&node, &admin, "PUT", "settings", api_domain).await, 400, "is a domain of blog/web");
    node.stop().await;
}
