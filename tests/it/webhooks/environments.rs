//! A service file that extends another one is the same project in the CLI and in a Git push.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::{INFRA_SECRET, Origin, add_webhook, allow_hosts, payload, send_delivery};
use crate::support::{Node, WAIT_TIMEOUT, module_toml, signature, wait_until};

const STAGING: &str = "extends = '../shop/service.toml'\nomit = ['admin']\n\
                       [[service]]\nname = 'web'\ndomain = 'staging.test'\n";

#[test]
fn an_environment_is_deployed_beside_its_base_by_the_cli_and_by_a_push() {
    let node = Node::start();
    let origin = Origin::new(&node);
    let root = origin.working_copy();
    let write = |path: &str, content: &[u8]| {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), content).unwrap();
    };

    let service = |name| module_toml(name, Path::new("./probe.wasm"), "env.VERSION = '${VERSION:-1}'");
    let wasm = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap();
    write("services/shop/probe.wasm", &wasm);
    write("services/shop/service.toml", (service("web") + &service("admin")).as_bytes());
    write("services/staging/service.toml", STAGING.as_bytes());
    write("services/staging/.env", b"VERSION=2\n");

    let directory = root.to_str().unwrap();
    node.orca(&["deploy", "-y", "-f", directory]).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    assert_eq!(node.get_body("staging", "/version").trim(), "2");

    let export = node.orca(&["export", "staging/"]).assert_success().stdout;
    assert!(export.contains("../shop/probe.wasm") && export.contains("staging.test"), "{export}");
    assert!(!export.contains("admin") && !export.contains("web.test"), "{export}");

    let refused = node.api("PUT", "/api/v1/projects/staging", STAGING);
    assert!(refused.status >= 400 && refused.body.contains("`extends` needs other files"), "{}", refused.body);

    allow_hosts(&node, &["127.0.0.1"]);
    let hook =
        json!({"repo": origin.url(), "service_name": "infra", "branch": "main", "secret": INFRA_SECRET, "infra": true});
    let url = add_webhook(&node, &hook);
    let (before, after) = origin.push("services/staging/.env", b"VERSION=3\n");
    let body = payload("myorg/infra", &before, &after);
    assert_eq!(send_delivery(&node, &url, &after, &signature(INFRA_SECRET, &body), &body).0, 202);

    wait_until("the pushed version", WAIT_TIMEOUT, || {
        node.get("staging", "/version").is_ok_and(|response| response.body.trim() == "3")
    });
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    // The CLI finds nothing to change in what the push has deployed.
    node.orca(&["plan", "--exit-code", "-f", directory]).assert_success();
}
