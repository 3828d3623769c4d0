//! A repository with a Compose project is deployed by a push as it is from a clone.

use serde_json::json;

use super::{INFRA_SECRET, Origin, allow_hosts, run_push};
use crate::support::{Node, WAIT_TIMEOUT, request, requires_docker, wait_until};

fn compose_file(project: &str) -> String {
    format!(
        "name: {project}
volumes: {{db: {{}}}}
services:
  api:
    image: orca-test/app:1
    expose: [8080]
    labels: ['traefik.http.routers.api.rule=Host(`api.test`)', traefik.http.services.api.loadbalancer.server.port=8080]
    environment: {{API_KEY: committed-key}}
    volumes: ['db:/db', './uploads:/uploads', './site:/site:ro']
"
    )
}

fn wait_for_file(node: &Node, path: &str, content: &str) {
    wait_until(path, WAIT_TIMEOUT, || {
        node.get("api", &format!("/file?{path}")).is_ok_and(|response| response.body == content)
    });
}

#[test]
#[ignore = "full tier"]
fn a_push_deploys_a_compose_project_with_its_secrets_and_directories() {
    requires_docker!();
    let node = Node::start();
    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);

    let create = ["token", "create", "owner", "--role", "admin", "--project", node.project()];
    let bearer = format!("Bearer {}", node.json(&create)["token"].as_str().unwrap());
    let hook = json!({"repo": origin.url(), "service_name": "app", "secret": INFRA_SECRET, "infra": true}).to_string();
    let fields = [("authorization", bearer.as_str())];
    let added = request(node.control_address(), "POST", "/api/v1/webhooks", &fields, hook.as_bytes());
    let url = added.unwrap().json()["url"].as_str().unwrap().to_owned();

    origin.push("uploads/photo", b"a photo");
    origin.push("site/logo.png", &[0xff, 0xfe]);
    origin.push("site/index.html", b"first");
    let result = run_push(&node, &url, &origin.push("compose.yaml", compose_file("another").as_bytes()));
    assert!(result["ending"] == "failed" && result["outcome"].as_str().unwrap().contains("another"), "{result}");

    let push = origin.push("compose.yaml", compose_file(node.project()).as_bytes());
    node.orca(&["webhooks", "test", "app"]).assert_success().assert_stdout_contains(&["api: created", "copies files"]);
    let result = run_push(&node, &url, &push);
    assert_eq!(result["ending"], "done", "{result}");
    wait_for_file(&node, "/site/index.html", "first");
    assert_eq!(node.get_body("api", "/file?/uploads/photo"), "a photo");
    assert_eq!(node.get_body("api", "/env?API_KEY"), "committed-key");

    let result = run_push(&node, &url, &origin.push("site/index.html", b"second"));
    assert_eq!(result["ending"], "done", "{result}");
    wait_for_file(&node, "/site/index.html", "second");

    let clone = origin.directory.join("work");
    node.orca(&["plan", "--exit-code", "-f", clone.to_str().unwrap()]).assert_success();

    // The build fails, so the secret was stored before it and not by the deploy.
    origin.push("npm-token", b"a token");
    origin.push("Dockerfile", b"INVALID\n");
    let built = compose_file(node.project()).replace("image: orca-test/app:1", "build: {secrets: [npm_token]}");
    let built = format!("{built}secrets: {{npm_token: {{file: npm-token}}}}\n");
    let result = run_push(&node, &url, &origin.push("compose.yaml", built.as_bytes()));
    assert_eq!(result["ending"], "failed", "{result}");
    let secrets = node.orca(&["secrets", "list", "--project", node.project()]).assert_success();
    assert!(secrets.stdout.contains("NPM_TOKEN"), "{result}\n{secrets}");
}
