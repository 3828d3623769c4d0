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

#[test]
fn an_environment_does_not_receive_a_global_secret_through_an_inherited_reference() {
    const FILE: &str = "extends = '../shop/service.toml'\n[[service]]\nname = 'web'\ndomain = 'staging.test'\n";
    const NEXT_STEP: &str = "orca secrets set KEY --project staging";
    let node = Node::start();
    let origin = Origin::new(&node);
    let root = origin.working_copy();
    for project in ["shop", "staging"] {
        fs::create_dir_all(root.join("services").join(project)).unwrap();
    }
    let wasm = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm");
    fs::copy(wasm, root.join("services/shop/probe.wasm")).unwrap();
    let base = module_toml("web", Path::new("./probe.wasm"), "env.VERSION = '${secrets.KEY}'");
    fs::write(root.join("services/shop/service.toml"), base).unwrap();
    let (before, after) = origin.push("services/staging/service.toml", FILE.as_bytes());
    assert_eq!(node.api("PUT", "/api/v1/secrets/KEY", "production").status, 200);

    let directory = root.to_str().unwrap();
    let plan = ["plan", "-f", directory];
    let deploy = ["deploy", "-y", "-f", directory];
    for arguments in [&plan[..], &deploy[..]] {
        let refused = node.orca(arguments);
        assert!(refused.stderr.contains(NEXT_STEP), "{}{}", refused.stdout, refused.stderr);
    }

    allow_hosts(&node, &["127.0.0.1"]);
    let hook =
        json!({"repo": origin.url(), "service_name": "infra", "branch": "main", "secret": INFRA_SECRET, "infra": true});
    let url = add_webhook(&node, &hook);
    let body = payload("myorg/infra", &before, &after);
    assert_eq!(send_delivery(&node, &url, &after, &signature(INFRA_SECRET, &body), &body).0, 202);
    wait_until("the refusal of the push", WAIT_TIMEOUT, || {
        node.api("GET", "/api/v1/webhooks", "").body.contains(NEXT_STEP)
    });
    assert!(!node.api("GET", "/api/v1/status", "").body.contains("staging/web"));

    let file = root.join("services/staging/service.toml");
    fs::write(&file, format!("{FILE}env.VERSION = '${{secrets.KEY}}'\n")).unwrap();
    node.orca(&plan).assert_success();

    fs::write(&file, FILE).unwrap();
    assert_eq!(node.api("PUT", "/api/v1/projects/staging/secrets/KEY", "own").status, 200);
    node.orca(&deploy).assert_success();
    assert_eq!(node.get_body("staging", "/version").trim(), "own");
    assert_eq!(node.get_body("web", "/version").trim(), "production");
}
