//! Limits that depend on the cluster: the sizes of secrets, and the number of nodes.

use crate::node::support::{Node, http};

/// A service with a file that refers to the secret `KEY` this many times.
fn service_with_file(reference_count: usize) -> String {
    let content = "${secrets.KEY}".repeat(reference_count);
    format!("[[service]]\nname = 'web'\nimage = 'web:1'\n[[service.file]]\npath = '/a'\ncontent = '{content}'\n")
}

#[track_caller]
fn assert_names_limit(status: u16, body: &str) {
    assert!(status >= 400 && body.contains("the files of shop/web") && body.contains("262144"), "{status}: {body}");
}

#[tokio::test]
async fn neither_a_deploy_nor_a_larger_secret_takes_files_beyond_their_limit() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();
    let secret_path = "/api/v1/secrets/KEY";
    assert!(http(&node, Some(&token), "PUT", secret_path, &"x".repeat(1024)).await.status < 300);

    for (method, path) in [("PUT", "/api/v1/projects/shop?dry_run=true"), ("PUT", "/api/v1/projects/shop")] {
        let refused = http(&node, Some(&token), method, path, &service_with_file(257)).await;
        assert_names_limit(refused.status, &refused.body);

        let accepted = http(&node, Some(&token), method, path, &service_with_file(256)).await;
        assert!(accepted.status < 300, "{}", accepted.body);
    }

    let refused = http(&node, Some(&token), "PUT", secret_path, &"x".repeat(1025)).await;
    assert_names_limit(refused.status, &refused.body);
    assert!(http(&node, Some(&token), "PUT", secret_path, &"y".repeat(1024)).await.status < 300);
    node.stop().await;
}

#[tokio::test]
async fn a_plan_warns_about_more_containers_than_a_node_has_addresses() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let token = node.token();

    for (replicas, is_reported) in [(238, false), (239, true)] {
        let service = format!("[[service]]\nname = 'web'\nimage = 'web:1'\nreplicas = {replicas}\n");
        let plan = http(&node, Some(&token), "PUT", "/api/v1/projects/shop?dry_run=true", &service).await;
        assert_eq!(plan.body.contains("a project can have at most 238 on one node"), is_reported, "{}", plan.body);
    }
    node.stop().await;
}
