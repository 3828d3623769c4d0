//! Requests that need a node whose agent is not connected.

use std::sync::Arc;

use orca_control::Config;
use orca_wire::identity::Token;
use orca_wire::message::client::{Request, Response};
use tempfile::TempDir;

use crate::node::support::{Node, WAIT_TIMEOUT, config, http, http_allow_incomplete, web_service_file};

/// A stopped server with a service, a backup repository and its key.
async fn stopped_server() -> (Config, Arc<TempDir>, Token) {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    node.admin().await.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    let settings = "[backup]\nrepository = \"/var/backups/orca\"\n";
    assert_eq!(http(&node, Some(&token), "PUT", "/api/v1/settings", settings).await.status, 200);
    // The backup fails, but generates the key.
    http_allow_incomplete(&node, Some(&token), "POST", "/api/v1/backups", "", None).await;
    node.wait_until("the repository key", |state| state.backups.key.is_some()).await;
    let root = node.stop().await;
    (config(root.path()), root, token)
}

#[tokio::test]
async fn requests_after_a_start_wait_for_the_agent() {
    let (config, root, token) = stopped_server().await;
    let node = Node::with_config(root, Config { reconnect_wait: WAIT_TIMEOUT, ..config }).await.unwrap();
    let late_agent = async {
        // A request that needs no agent does not wait.
        let status = node.admin().await.request(Request::Status { service: None }).await;
        assert!(matches!(status, Response::Status(_)), "{status:?}");
        node.agent().await
    };
    let get = |path| http(&node, Some(&token), "GET", path, "");
    let (logs, backups, _agent) =
        tokio::join!(get("/api/v1/services/shop/web/logs"), get("/api/v1/backups"), late_agent);
    assert!(logs.status == 200 && logs.body.contains("line 2"), "{}", logs.body);
    assert!(backups.body.contains("one: this node keeps no volumes"), "{}", backups.body);
    node.stop().await;
}

#[tokio::test]
async fn the_backups_of_a_disconnected_node_are_unreadable_and_not_missing() {
    let (config, root, token) = stopped_server().await;
    let node = Node::with_config(root, config).await.unwrap();
    let backups = http(&node, Some(&token), "GET", "/api/v1/backups", "").await;
    assert!(backups.body.contains("node one is not connected"), "{}", backups.body);
    let response = node.admin().await.request(Request::ReadStateBackup { backup: None }).await;
    let Response::Refused(refused) = response else { panic!("{response:?}") };
    assert_eq!(refused.message, "the repository cannot be read: one: node one is not connected");
    node.stop().await;
}
