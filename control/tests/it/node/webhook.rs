//! Adding, editing, confirming and testing a webhook. No test delivers a push, so no Git host is contacted.

use orca_model::git::webhook::WebhookTarget;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::state::Role;
use orca_wire::identity::Token;
use orca_wire::message::client::{Reason, Request, Response};
use serde_json::{Value, json};

use crate::node::support::{Client, Node, expect_response, http, web_service_file};

async fn send(node: &Node, token: &Token, method: &str, path: &str, body: &str) {
    let response = http(node, Some(token), method, &format!("/api/v1/{path}"), body).await;
    assert!((200..300).contains(&response.status), "{method} {path}: {}", response.body);
}

/// Sets a webhook to `myorg/other` and the deployer role, with these changes.
async fn edit(client: &Client, webhook: &str, changes: Value) -> Response {
    let mut settings = json!({ "repo": "myorg/other", "branch": "main", "role": Role::Deployer });
    for (key, value) in changes.as_object().unwrap() {
        settings[key.as_str()] = value.clone();
    }
    let settings: WebhookSettings = serde_json::from_value(settings).unwrap();
    client.request(Request::EditWebhook { webhook: webhook.to_owned(), settings: Box::new(settings) }).await
}

#[track_caller]
fn expect_refusal(response: &Response, reason: Reason, text: &str) {
    let Response::Refused(refused) = response else { panic!("not refused: {response:?}") };
    assert!(refused.reason == reason && refused.message.contains(text), "{refused:?}");
}

#[tokio::test]
async fn an_edit_passes_the_checks_of_a_new_webhook() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    let admin = node.admin().await;

    send(&node, &token, "PUT", "projects/shop", &web_service_file("web:1")).await;
    for new in [
        json!({ "repo": "myorg/infra", "service_name": "infra", "infra": true }),
        json!({ "repo": "myorg/shop", "service_name": "shop/web" }),
        json!({ "repo": "myorg/shop", "service_name": "shop", "previews": { "images": { "web": "web:{commit}" } } }),
    ] {
        send(&node, &token, "POST", "webhooks", &new.to_string()).await;
    }
    let before = node.handle.state().borrow().webhooks.clone();
    for (webhook, changes, reason, text) in [
        ("missing", json!({}), Reason::NotFound, "there is no webhook missing"),
        ("infra", json!({ "repo": "http://git.example.com/a/b" }), Reason::Invalid, "is not encrypted"),
        ("infra", json!({ "path": "../up" }), Reason::Invalid, "not a directory within the repository"),
        ("infra", json!({ "credential": "UNSET" }), Reason::NotFound, "UNSET"),
        ("infra", json!({ "role": Role::Viewer }), Reason::Invalid, "a viewer cannot deploy"),
        ("shop/web", json!({ "path": "app" }), Reason::Invalid, "does not read a repository"),
        ("shop/web", json!({ "credential": "UNSET" }), Reason::Invalid, "does not read a repository"),
        ("shop-pr", json!({}), Reason::Invalid, "cannot be edited"),
    ] {
        expect_refusal(&edit(&admin, webhook, changes).await, reason, text);
    }
    assert_eq!(node.handle.state().borrow().webhooks, before);

    let edited = edit(&admin, "infra", json!({ "path": "./prod/" })).await;
    assert!(!matches!(edited, Response::Refused(_)), "{edited:?}");

    let after = node.handle.state().borrow().webhooks.clone();
    let (old_id, old) = before.find("infra").unwrap();
    let (new_id, new) = after.find("infra").unwrap();
    assert_eq!(new.target, WebhookTarget::Infra { path: Some("prod".to_owned()) });
    assert!(new.repo.has_full_name("myorg/other") && new_id == old_id && new.secret == old.secret);
    node.stop().await;
}

#[tokio::test]
async fn a_token_edits_only_its_own_webhooks_and_uses_only_its_own_secrets() {
    let node = Node::bootstrap().await;
    let token = node.token();

    let (blog, blog_token) = node.create_user(Role::Admin, Some("blog")).await;
    let (deployer, _) = node.create_user(Role::Deployer, None).await;
    for (token, name) in [(&token, "infra"), (&blog_token, "blog-infra")] {
        let new = json!({ "repo": "myorg/infra", "service_name": name, "infra": true });
        send(&node, token, "POST", "webhooks", &new.to_string()).await;
    }
    send(&node, &token, "PUT", "secrets/GIT_TOKEN", "hunter2").await;
    let before = node.handle.state().borrow().webhooks.clone();
    expect_refusal(&edit(&deployer, "infra", json!({})).await, Reason::Unauthorised, "");
    expect_refusal(&edit(&blog, "infra", json!({})).await, Reason::NotFound, "there is no webhook infra");
    expect_refusal(&edit(&blog, "blog-infra", json!({ "credential": "GIT_TOKEN" })).await, Reason::Unauthorised, "");
    assert_eq!(node.handle.state().borrow().webhooks, before);

    let edited = edit(&blog, "blog-infra", json!({})).await;
    assert!(!matches!(edited, Response::Refused(_)), "{edited:?}");
    node.stop().await;
}

#[tokio::test]
async fn only_an_admin_of_the_cluster_may_fetch_with_the_ssh_keys_of_the_server() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    let (shop, shop_token) = node.create_user(Role::Admin, Some("shop")).await;
    send(&node, &token, "PUT", "projects/shop", &web_service_file("web:1")).await;
    let own = json!({ "repo": "myorg/infra", "service_name": "own", "infra": true });
    send(&node, &shop_token, "POST", "webhooks", &own.to_string()).await;
    for repo in ["ssh://git@git.example.com/a/b", "git@git.example.com:a/b"] {
        expect_refusal(&edit(&shop, "own", json!({ "repo": repo })).await, Reason::Invalid, "needs an SSH key");
        for new in [
            json!({ "repo": repo, "service_name": "other", "infra": true }),
            json!({ "repo": repo, "service_name": "shop", "previews": { "images": { "web": "web:{commit}" } } }),
        ] {
            let response = http(&node, Some(&shop_token), "POST", "/api/v1/webhooks", &new.to_string()).await;
            assert!(response.status >= 400 && response.body.contains("needs an SSH key"), "{}", response.body);
        }
    }

    let repo = "git@git.example.com:a/b";
    let redeploy = json!({ "repo": repo, "service_name": "shop/web" });
    send(&node, &shop_token, "POST", "webhooks", &redeploy.to_string()).await;
    let infra = json!({ "repo": repo, "service_name": "infra", "infra": true });
    send(&node, &token, "POST", "webhooks", &infra.to_string()).await;
    node.stop().await;
}

#[tokio::test]
async fn the_polled_repository_is_edited_only_in_the_settings() {
    let node = Node::bootstrap().await;
    // The poll fails, because this private address is not in `allow_hosts`.
    let host = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = format!("[gitops]\nrepo = \"https://{}/ops/infra.git\"\n", host.local_addr().unwrap());
    send(&node, &node.token(), "PUT", "settings", &settings).await;
    let response = edit(&node.admin().await, "gitops", json!({})).await;
    expect_refusal(&response, Reason::Invalid, "configured in cluster.toml");
    node.stop().await;
}

const HOST_SERVICE: &str =
    "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[[service.volume]]\nhost = \"/srv/data\"\npath = \"/data\"\n";

async fn test_webhook(client: &Client, webhook: &str, deploy: bool) -> Response {
    client.request(Request::TestWebhook { webhook: webhook.to_owned(), deploy }).await
}

/// Asserts whether `shop/web` is listed as confirmed, and that its test passes only then.
async fn expect_confirmed(client: &Client, is_confirmed: bool) {
    let Response::Webhooks { webhooks } = client.request(Request::ListWebhooks).await else { panic!("no list") };
    assert_eq!(webhooks[0].confirmed, Some(is_confirmed));

    match test_webhook(client, "shop/web", false).await {
        Response::Refused(refused) => {
            assert!(!is_confirmed && refused.message.contains("access to a host"), "{refused:?}");
            assert!(refused.hint.unwrap().contains("orca webhooks confirm shop/web"));
        }
        response => assert!(is_confirmed, "{response:?}"),
    }
}

#[tokio::test]
async fn a_webhook_has_host_access_only_from_an_admin_of_the_cluster() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    let admin = node.admin().await;
    let (shop, shop_token) = node.create_user(Role::Admin, Some("shop")).await;
    send(&node, &token, "PUT", "settings", "[policy]\nallow_host = [\"/srv\"]\n").await;
    send(&node, &token, "PUT", "projects/shop", HOST_SERVICE).await;
    let new = json!({ "repo": "myorg/shop", "service_name": "shop/web", "role": "admin" }).to_string();

    send(&node, &shop_token, "POST", "webhooks", &new).await;
    expect_confirmed(&admin, false).await;

    let confirm = Request::ConfirmWebhook { webhook: "shop/web".to_owned() };
    expect_refusal(&shop.request(confirm).await, Reason::Unauthorised, "cannot confirm webhooks");
    edit(&admin, "shop/web", json!({ "role": Role::Admin, "branch": "next" })).await;
    expect_confirmed(&admin, false).await;

    send(&node, &token, "POST", "webhooks/shop%2Fweb/confirm", "").await;
    expect_confirmed(&shop, true).await;
    expect_refusal(&test_webhook(&shop, "shop/web", true).await, Reason::Unauthorised, "cannot trigger");

    edit(&admin, "shop/web", json!({ "role": Role::Admin, "branch": "stable" })).await;
    expect_confirmed(&admin, true).await;
    edit(&shop, "shop/web", json!({ "role": Role::Admin, "branch": "mine" })).await;
    expect_confirmed(&admin, false).await;

    send(&node, &token, "DELETE", "webhooks/shop%2Fweb", "").await;
    send(&node, &token, "POST", "webhooks", &new).await;
    expect_confirmed(&admin, true).await;

    let infra = json!({ "repo": "myorg/shop", "service_name": "own", "infra": true, "role": "admin" });
    send(&node, &shop_token, "POST", "webhooks", &infra.to_string()).await;
    let response = http(&node, Some(&token), "POST", "/api/v1/webhooks/own/confirm", "").await;
    assert!(response.status >= 400 && response.body.contains("cannot be confirmed"), "{}", response.body);
    node.stop().await;
}

#[tokio::test]
async fn only_an_admin_of_the_cluster_chooses_what_a_confirmed_webhook_builds() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    let (_, shop_token) = node.create_user(Role::Admin, Some("shop")).await;
    let path = "/api/v1/projects/shop?dry_run=true";
    let built = "[[service]]\nname = \"web\"\nbuild = { repo = \"https://git.invalid/other/private\" }\n";

    send(&node, &token, "PUT", "projects/shop", &web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    expect_response(&http(&node, Some(&shop_token), "PUT", path, built).await, 200, "");

    let new = json!({ "repo": "myorg/shop", "service_name": "shop/web", "role": "admin" });
    send(&node, &token, "POST", "webhooks", &new.to_string()).await;
    expect_response(&http(&node, Some(&shop_token), "PUT", path, built).await, 403, "has a confirmed webhook");
    assert_eq!(http(&node, Some(&shop_token), "PUT", path, &web_service_file("web:2")).await.status, 200);
    assert_eq!(http(&node, Some(&token), "PUT", path, built).await.status, 200);
    node.stop().await;
}

#[tokio::test]
async fn a_new_webhook_is_authorized_before_it_is_validated() {
    let node = Node::bootstrap().await;
    let (_, token) = node.create_user(Role::Deployer, None).await;
    let new = json!({ "repo": "myorg/shop", "service_name": "shop/missing" }).to_string();

    let response = http(&node, Some(&token), "POST", "/api/v1/webhooks", &new).await;
    expect_response(&response, 403, "cannot change webhooks of the cluster");
    node.stop().await;
}
