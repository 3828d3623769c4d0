//! Pushes to a real Git repository, served over HTTP by Git itself, update the services. No other webhook delivery
//! does.
//!
//! A *delivery* is one signed HTTP request in which a Git host announces an event. An *infra* hook deploys the service
//! files in its repository. Other hooks belong to an application's repository, and redeploy one service or create
//! previews. Orca responds to a delivery with 202 if it starts work, and with 200 if it ignores the delivery.

#![expect(clippy::print_stdout, reason = "how long a push took is worth knowing")]

mod compose;
mod environments;
mod pipeline;
mod projects;
mod statuses;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use crate::support::{
    Node, Registry, WAIT_TIMEOUT, container_toml, docker, request, requires_docker, serve_git, signature,
    standard_signature, wait_until,
};

const INFRA_SECRET: &str = "the infra repository signs with this";
const APP_SECRET: &str = "and the application's with this";
/// The Git host's IDs of the repository that receives pull requests, and of a fork of it.
const BASE_REPO_ID: u64 = 1;
const FORK_REPO_ID: u64 = 9;

/// A bare repository behind a web server, and a working copy of it.
pub struct Origin {
    directory: PathBuf,
    address: SocketAddr,
}

impl Origin {
    fn new(node: &Node) -> Origin {
        Origin::at(node.directory().join("git"), Ipv4Addr::LOCALHOST)
    }

    pub fn at(directory: PathBuf, host: Ipv4Addr) -> Origin {
        std::fs::create_dir_all(&directory).unwrap();
        let listener = TcpListener::bind((host, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let origin = Origin { directory, address };
        origin.git(&["init", "--quiet", "--bare", "--initial-branch=main", "myorg/infra.git"]);
        origin.git(&["init", "--quiet", "--initial-branch=main", "work"]);
        serve_git(listener, origin.directory.clone(), statuses::handle_request);
        origin
    }

    pub fn url(&self) -> String {
        format!("http://{}/myorg/infra.git", self.address)
    }

    fn git(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("git");
        command.current_dir(&self.directory).env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        for role in ["AUTHOR", "COMMITTER"] {
            command.env(format!("GIT_{role}_NAME"), "Anna Berg").env(format!("GIT_{role}_EMAIL"), "anna@example.com");
        }
        let output = command.args(arguments).output().expect("the tests need git");
        assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Commits this file and pushes it. Returns the commits before and after.
    pub fn push(&self, path: &str, content: &[u8]) -> (String, String) {
        let file = self.working_copy().join(path);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, content).unwrap();
        self.push_working_copy(&format!("Change {path}"))
    }

    pub fn working_copy(&self) -> PathBuf {
        self.directory.join("work")
    }

    /// Commits all changes and pushes them. Returns the commits before and after.
    pub fn push_working_copy(&self, message: &str) -> (String, String) {
        let head = || self.git(&["-C", "work", "rev-parse", "--quiet", "--verify", "HEAD"]);
        let is_first = !self.directory.join("work/.git/refs/heads/main").exists();
        let before = if is_first { "0".repeat(40) } else { head() };
        self.git(&["-C", "work", "add", "."]);
        self.git(&["-C", "work", "commit", "--quiet", "--message", message]);
        self.git(&["-C", "work", "push", "--quiet", "--force", "../myorg/infra.git", "main"]);
        (before, head())
    }
}

fn percent_encoded(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02X}")).collect()
}

/// GitHub's payload for a push.
pub fn payload(repo: &str, before: &str, after: &str) -> Vec<u8> {
    let commit = json!({"id": after, "message": "Change it", "author": {"name": "Anna Berg"}});
    let repository = json!({"full_name": repo});
    json!({"ref": "refs/heads/main", "before": before, "after": after, "commits": [commit], "repository": repository})
        .to_string()
        .into_bytes()
}

/// The path of a webhook's URL.
fn url_path(url: &str) -> &str {
    &url[url.find("/api/").unwrap()..]
}

/// Sends a push event as GitHub does, with `delivery` as its ID. Returns the status and the body of the response.
#[track_caller]
fn send_delivery(node: &Node, url: &str, delivery: &str, signature: &str, body: &[u8]) -> (u16, String) {
    let path = url_path(url);
    let fields = [
        ("x-github-event", "push"),
        ("x-github-delivery", delivery),
        ("x-hub-signature-256", signature),
        ("content-type", "application/json"),
    ];
    let response = request(node.control_address(), "POST", path, &fields, body).unwrap();
    (response.status, response.body)
}

/// Announces a push to `myorg/infra`, given as the commits before and after.
fn deliver_push(node: &Node, url: &str, (before, after): &(String, String)) {
    let body = payload("myorg/infra", before, after);
    let (status, response) = send_delivery(node, url, after, &signature(INFRA_SECRET, &body), &body);
    assert_eq!(status, 202, "{response}");
}

/// Announces a push to the only webhook, and returns its result.
fn run_push(node: &Node, url: &str, push: &(String, String)) -> Value {
    deliver_push(node, url, push);
    wait_until("the end of the push", WAIT_TIMEOUT, || are_webhooks_idle(node));
    node.json(&["webhooks", "list"])["webhooks"][0]["last"].clone()
}

/// Sends the head of a delivery that is one byte over the limit of 25 MiB. It is refused without its body.
fn send_oversized_delivery(node: &Node, url: &str, delivery: &str, signature: &str) -> (u16, String) {
    let path = url_path(url);
    let mut stream = TcpStream::connect(node.control_address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = format!(
        "POST {path} HTTP/1.0\r\nhost: localhost\r\nx-github-delivery: {delivery}\r\nx-hub-signature-256: {signature}\r\n\
         content-length: {}\r\n\r\n",
        (25 << 20) + 1
    );
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response)
}

/// Adds a hook as a user would, with the content type of `curl -d`. Returns the URL for its deliveries.
fn add_webhook(node: &Node, hook: &Value) -> String {
    let bearer = format!("Bearer {}", node.token());
    let fields = [("authorization", bearer.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    let added =
        request(node.control_address(), "POST", "/api/v1/webhooks", &fields, hook.to_string().as_bytes()).unwrap();
    assert_eq!(added.status, 200, "{}", added.body);
    // These words are in `INFRA_SECRET`.
    assert!(!added.body.contains("signs with"), "the response omits the secret: {}", added.body);
    added.json()["url"].as_str().unwrap().to_owned()
}

/// Allows these Git hosts, although they have a private address and use plain HTTP.
fn allow_hosts(node: &Node, hosts: &[&str]) {
    let file = node.directory().join("cluster.toml");
    std::fs::write(&file, format!("[gitops]\nallow_hosts = {hosts:?}\n")).unwrap();
    node.orca(&["deploy", "-y", "-f", file.to_str().unwrap()]).assert_success();
}

fn module_toml(node: &Node, version: u32) -> String {
    format!(
        "project = \"{}\"\n[[service]]\nname = \"web\"\nmodule = \"../../web.wasm\"\ndomain = \"web.test\"\nroutes = [\"/*\"]\n\
         env = {{ VERSION = \"{version}\" }}\n",
        node.project()
    )
}

fn serves(node: &Node, service: &str, version: &str) -> bool {
    matches!(node.get(service, "/version"), Ok(response) if response.status == 200 && response.body.trim() == version)
}

#[test]
fn a_push_is_served_and_a_thousand_forged_replayed_reordered_and_oversized_deliveries_change_nothing() {
    let node = Node::start();
    let origin = Origin::new(&node);
    let hook =
        json!({"repo": origin.url(), "service_name": "infra", "branch": "main", "secret": INFRA_SECRET, "infra": true});
    let refused = node.api("POST", "/api/v1/webhooks", &hook.to_string());
    assert!(refused.status == 400 && refused.body.contains("allow_hosts"), "{}", refused.body);
    allow_hosts(&node, &["127.0.0.1"]);
    let infra = add_webhook(&node, &hook);

    let wasm = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap();
    origin.push("web.wasm", &wasm);

    // Three pushes create revisions 1 to 3. Their payloads are kept to replay them later.
    let mut pushed = Vec::new();
    for version in 1..=3 {
        let (before, after) = origin.push("services/shop/service.toml", module_toml(&node, version).as_bytes());
        let body = payload("myorg/infra", &before, &after);

        // The second push arrives while its host is not allowed. It must stay pending until the host is allowed again.
        let is_unreadable = version == 2;
        if is_unreadable {
            allow_hosts(&node, &[]);
        }
        let start_time = Instant::now();
        let response = send_delivery(&node, &infra, &format!("d{version}"), &signature(INFRA_SECRET, &body), &body);
        assert_eq!(response.0, 202, "{}", response.1);
        if is_unreadable {
            wait_until("the reason", WAIT_TIMEOUT, || webhook_list_contains(&node, "the push is pending"));
            allow_hosts(&node, &["127.0.0.1"]);
        }
        wait_until("the pushed version", WAIT_TIMEOUT, || serves(&node, "web", &version.to_string()));
        println!("push to serving, a module: {:?}", start_time.elapsed());
        pushed.push(body);
        wait_until("the end of the push", WAIT_TIMEOUT, || {
            !node.json(&["webhooks", "list"])["webhooks"][0]["busy"].as_bool().unwrap()
        });
    }

    let history = node.orca(&["history", &node.qualified_name("web")]).assert_success();
    assert!(history.stdout.contains("Anna Berg, commit"), "{history}");

    // This push is not announced until the end of the test.
    let (readme_parent, readme_commit) = origin.push("README", b"It changes nothing that runs.");

    // A hook for one service replaces its replicas, like `orca redeploy`.
    let app = add_webhook(
        &node,
        &json!({"repo": "myorg/web", "service_name": node.qualified_name("web"), "secret": APP_SECRET}),
    );
    let app_push = payload("myorg/web", &"1".repeat(40), &"2".repeat(40));
    let app_signature = signature(APP_SECRET, &app_push);
    let response = send_delivery(&node, &app, "a1", &app_signature, &app_push);
    assert_eq!(response.0, 202, "{}", response.1);
    wait_until("a revision by the push", WAIT_TIMEOUT, || revision_count(&node) == 4);
    wait_until("the end of all pushes", WAIT_TIMEOUT, || are_webhooks_idle(&node));

    // Cycle through eight kinds of bad delivery. Forgeries use the `new` push, and replays an `old` one.
    let before = node.json(&["webhooks", "list"]);
    let new = payload("myorg/infra", &readme_parent, &readme_commit);
    let valid_signature = signature(INFRA_SECRET, &new);
    let mut counts = orca_model::collections::SortedMap::new();
    for number in 0..1_000usize {
        let delivery = format!("x{number}");
        let old = &pushed[number / 8 % pushed.len()];
        let (kind, expected_status, (status, response)) = match number % 8 {
            0 => ("another secret", 401, send_delivery(&node, &infra, &delivery, &signature(APP_SECRET, &new), &new)),
            1 => ("no signature", 401, send_delivery(&node, &infra, &delivery, "", &new)),
            2 => {
                let mut changed = new.clone();
                changed[number % new.len()] ^= 1;
                ("a changed body", 401, send_delivery(&node, &infra, &delivery, &valid_signature, &changed))
            }
            3 => ("another hook's signature", 401, send_delivery(&node, &app, &delivery, &valid_signature, &new)),
            4 => ("a replay", 200, send_delivery(&node, &infra, "d1", &signature(INFRA_SECRET, old), old)),
            5 => ("a replay as new", 200, send_delivery(&node, &infra, &delivery, &signature(INFRA_SECRET, old), old)),
            6 => ("a replay at a service", 200, send_delivery(&node, &app, &delivery, &app_signature, &app_push)),
            _ => ("too large", 413, send_oversized_delivery(&node, &infra, &delivery, &valid_signature)),
        };
        assert_eq!(status, expected_status, "{kind}: {response}");
        *counts.entry(kind).or_insert(0) += 1;
    }

    println!("refused or ignored: {counts:?}");
    assert_eq!(node.json(&["webhooks", "list"]), before, "no delivery started a deploy");
    assert_eq!(revision_count(&node), 4);
    assert!(serves(&node, "web", "3"));

    // None of these prevents a real push from being accepted.
    assert_eq!(send_delivery(&node, &infra, "last", &valid_signature, &new).0, 202);
    wait_until("the end of the last push", WAIT_TIMEOUT, || are_webhooks_idle(&node));
    let list = node.orca(&["webhooks", "list"]).assert_success();
    assert!(list.stdout.contains("nothing to change"), "{list}");
    assert_eq!(revision_count(&node), 4);
}

fn are_webhooks_idle(node: &Node) -> bool {
    let hooks = node.json(&["webhooks", "list"]);
    hooks["webhooks"].as_array().unwrap().iter().all(|hook| !hook["busy"].as_bool().unwrap())
}

fn revision_count(node: &Node) -> usize {
    node.history("web")["revisions"].as_array().unwrap().len()
}

#[test]
#[ignore = "full tier"]
fn a_broken_push_is_reported_and_changes_nothing_and_polling_follows_the_branch() {
    let node = Node::start();
    let origin = Origin::new(&node);
    let wasm = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap();
    origin.push("web.wasm", &wasm);
    origin.push("services/shop/service.toml", module_toml(&node, 1).as_bytes());
    let file = node.directory().join("cluster.toml");

    // The URL as users copy it from a browser.
    let repo = origin.url().replace(".git", "");
    let text = format!("[gitops]\nrepo = \"{repo}\"\ninterval = 5\nallow_hosts = [\"127.0.0.1\"]\nprune = true\n");
    std::fs::write(&file, text).unwrap();
    node.orca(&["deploy", "-y", "-f", file.to_str().unwrap()]).assert_success();
    wait_until("the first version", WAIT_TIMEOUT, || serves(&node, "web", "1"));

    // A misspelled key fails the push.
    origin.push("services/shop/service.toml", module_toml(&node, 2).replace("domain", "domian").as_bytes());
    wait_until("the reason", WAIT_TIMEOUT, || {
        event_log(&node).contains("did not pass") || event_log(&node).contains("service.toml:")
    });
    assert!(serves(&node, "web", "1"));
    assert!(event_log(&node).contains("push-failed"), "{}", event_log(&node));

    // So does a symbolic link that leaves the repository.
    let linked = origin.directory.join("work/services/linked");
    std::fs::create_dir(&linked).unwrap();
    std::os::unix::fs::symlink("../../../service.toml", linked.join("service.toml")).unwrap();
    origin.push("services/shop/service.toml", module_toml(&node, 1).as_bytes());
    wait_until("the link", WAIT_TIMEOUT, || event_log(&node).contains("outside the repository"));
    std::fs::remove_dir_all(&linked).unwrap();

    // A service that a user stopped stays stopped, and is not removed.
    node.orca(&["stop", "-y", &node.qualified_name("web")]).assert_success();
    origin.push("services/shop/service.toml", module_toml(&node, 3).as_bytes());
    wait_until("the revision", WAIT_TIMEOUT, || node.history("web")["revisions"].as_array().unwrap().len() == 2);
    assert_eq!(node.status("web")["state"], "stopped");
}

#[test]
#[ignore = "full tier"]
fn a_push_is_suspended_after_two_crashes_and_orderly_restarts_do_not_count() {
    let mut node = Node::start();
    allow_hosts(&node, &["127.0.0.1"]);
    // The Git host never responds, so the push stays in progress.
    let host = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    host.set_nonblocking(true).unwrap();
    let repo = format!("http://{}/myorg/infra.git", host.local_addr().unwrap());
    let url =
        add_webhook(&node, &json!({"repo": repo, "service_name": "infra", "secret": INFRA_SECRET, "infra": true}));

    let first = payload("myorg/infra", &"1".repeat(40), &"2".repeat(40));
    assert_eq!(send_delivery(&node, &url, "d1", &signature(INFRA_SECRET, &first), &first).0, 202);
    // Each server process that resumes the push fetches again. The connections are kept open, so that no fetch fails.
    let mut fetches = vec![wait_for_fetch(&host)];

    // The first crash, an orderly restart and a handover all resume the push.
    node.kill9();
    node.boot();
    fetches.push(wait_for_fetch(&host));
    node.terminate();
    node.boot();
    fetches.push(wait_for_fetch(&host));
    node.hand_over();
    fetches.push(wait_for_fetch(&host));

    // The second crash suspends it.
    node.kill9();
    node.boot();
    wait_until("the result", WAIT_TIMEOUT, || webhook_list_contains(&node, "set aside"));
    assert!(are_webhooks_idle(&node));
    assert!(event_log(&node).contains("push-failed"), "{}", event_log(&node));

    // A later push is processed as usual.
    let second = payload("myorg/infra", &"2".repeat(40), &"3".repeat(40));
    assert_eq!(send_delivery(&node, &url, "d2", &signature(INFRA_SECRET, &second), &second).0, 202);
    wait_for_fetch(&host);
}

fn wait_for_fetch(host: &TcpListener) -> TcpStream {
    let mut connection = None;
    wait_until("a fetch", WAIT_TIMEOUT, || {
        connection = host.accept().ok();
        connection.is_some()
    });
    connection.unwrap().0
}

fn event_log(node: &Node) -> String {
    node.orca(&["events"]).assert_success().stdout
}

#[test]
fn a_pushed_container_whose_image_exists_is_served() {
    requires_docker!();
    let node = Node::start();
    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);
    let hook = json!({"repo": origin.url(), "service_name": "infra", "secret": INFRA_SECRET, "infra": true});
    let infra = add_webhook(&node, &hook);
    for version in ["1", "2"] {
        let text = format!("project = \"{}\"\n{}", node.project(), container_toml("web", version, ""));
        let (before, after) = origin.push("service.toml", text.as_bytes());
        let body = payload("myorg/infra", &before, &after);
        let start_time = Instant::now();
        assert_eq!(send_delivery(&node, &infra, version, &signature(INFRA_SECRET, &body), &body).0, 202);
        wait_until("the pushed version", WAIT_TIMEOUT, || serves(&node, "web", version));
        println!("push to serving, a container: {:?}", start_time.elapsed());
    }
}

#[test]
#[ignore = "full tier"]
fn an_image_that_is_published_after_its_push_is_deployed() {
    requires_docker!();
    let registry = Registry::start(None);
    let image = format!("{}/myorg/web:main", registry.address);
    publish_version(&image, "1");
    let node = Node::start();
    let toml = format!(
        "[[service]]\nname = \"web\"\nimage = \"{image}\"\nport = 8080\ndomain = \"web.test\"\nroutes = [\"/*\"]\n"
    );

    node.deploy(&toml).assert_success();
    let url = add_webhook(&node, &json!({"repo": "myorg/web", "service_name": "web", "secret": APP_SECRET}));
    let path = url_path(&url);

    let commit = "2".repeat(40);
    let body = payload("myorg/web", &"1".repeat(40), &commit);
    assert_eq!(send_delivery(&node, &url, "push", &signature(APP_SECRET, &body), &body).0, 202);
    wait_until("the old image", WAIT_TIMEOUT, || webhook_list_contains(&node, "no new image yet"));

    // The CI workflow publishes the image, and its completion is announced.
    publish_version(&image, "2");
    let run = json!({"conclusion": "success", "event": "push", "head_branch": "main", "head_sha": commit});
    let body = json!({"workflow_run": run, "repository": {"full_name": "myorg/web"}}).to_string();
    let signed = signature(APP_SECRET, body.as_bytes());
    let fields = [("x-github-event", "workflow_run"), ("x-hub-signature-256", signed.as_str())];
    let send_workflow_run = || request(node.control_address(), "POST", path, &fields, body.as_bytes()).unwrap().status;
    assert_eq!(send_workflow_run(), 202);
    wait_until("the new image", WAIT_TIMEOUT, || {
        webhook_list_contains(&node, "with a new image") && serves(&node, "web", "2")
    });
    assert_eq!(send_workflow_run(), 200, "the commit is complete");

    // Docker Hub signs nothing, so the secret is in the URL. Only the service's own tag causes a redeploy.
    assert_eq!(send_docker_hub_delivery(&node, path, INFRA_SECRET, "main"), 401);
    assert_eq!(send_docker_hub_delivery(&node, path, APP_SECRET, "other"), 200);
    assert_eq!(send_docker_hub_delivery(&node, path, APP_SECRET, "main"), 202);
    assert_eq!(send_docker_hub_delivery(&node, path, APP_SECRET, "main"), 200, "a replay");
    wait_until("a revision by Docker Hub", WAIT_TIMEOUT, || {
        node.history("web")["revisions"].as_array().unwrap().len() == 4
    });
}

fn send_docker_hub_delivery(node: &Node, path: &str, token: &str, tag: &str) -> u16 {
    let body = json!({"push_data": {"tag": tag}, "repository": {"repo_name": "myorg/web"}}).to_string();
    let path = format!("{path}?token={}", percent_encoded(token.as_bytes()));
    request(node.control_address(), "POST", &path, &[], body.as_bytes()).unwrap().status
}

fn webhook_list_contains(node: &Node, text: &str) -> bool {
    node.orca(&["webhooks", "list"]).assert_success().stdout.contains(text)
}

fn publish_version(image: &str, version: &str) {
    docker(&["tag", &format!("orca-test/app:{version}"), image]);
    docker(&["push", image]);
    docker(&["rmi", image]);
}

#[test]
#[ignore = "full tier"]
fn an_image_that_moves_its_data_is_refused_by_a_deploy_a_redeploy_and_a_push() {
    requires_docker!();
    let registry = Registry::start(None);
    let node = Node::start();
    node.deploy(&publish_with_pgdata(&registry, "1", "/data")).assert_success();
    node.orca(&["exec", &node.qualified_name("db"), "--", "/orca-test-app", "write", "/data/row"]).assert_success();
    let serving = crate::support::container_ids(&node, "db");
    let assert_still_serving = || {
        wait_until("the end of the rollout", WAIT_TIMEOUT, || {
            node.status("db")["rollout"].is_null() && crate::support::container_ids(&node, "db") == serving
        });
    };

    let deployed = node.deploy(&publish_with_pgdata(&registry, "2", "/data/deployed"));
    assert!(deployed.code != 0 && deployed.stderr.contains("PGDATA is now /data/deployed"), "{deployed}");
    assert_still_serving();

    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);
    let hook = json!({"repo": origin.url(), "service_name": "infra", "secret": INFRA_SECRET, "infra": true});
    let url = add_webhook(&node, &hook);
    let text = format!("project = '{}'\n{}", node.project(), publish_with_pgdata(&registry, "3", "/data/pushed"));
    let (before, after) = origin.push("service.toml", text.as_bytes());
    let body = payload("myorg/infra", &before, &after);
    assert_eq!(send_delivery(&node, &url, "push", &signature(INFRA_SECRET, &body), &body).0, 202);
    wait_until("the cause in the result of the push", WAIT_TIMEOUT, || {
        node.orca(&["webhooks", "list", "--json"]).assert_success().stdout.contains("PGDATA is now /data/pushed")
    });
    assert_still_serving();

    publish_with_pgdata(&registry, "1", "/redeployed");
    let redeployed = node.orca(&["redeploy", &node.qualified_name("db")]);
    assert!(redeployed.code != 0 && redeployed.stderr.contains("/redeployed"), "{redeployed}");
    assert_still_serving();
}

/// Pushes an image with this `PGDATA`, and returns a service that uses it.
fn publish_with_pgdata(registry: &Registry, tag: &str, pgdata: &str) -> String {
    let image = format!("{}/myorg/db:{tag}", registry.address);
    let container = docker(&["create", "orca-test/app:1"]).trim().to_owned();
    docker(&["commit", "--change", &format!("ENV PGDATA={pgdata}"), &container, &image]);
    docker(&["rm", &container]);
    docker(&["push", &image]);
    docker(&["rmi", &image]);
    format!(
        "[[service]]\nname = 'db'\nimage = '{image}'\nuser = '0'\nport = 8080\nvolume = {{ name = 'data', path = '/data' }}\n"
    )
}

#[test]
#[ignore = "full tier"]
fn a_form_from_gitea_is_deployed_and_a_force_push_raises_an_alert() {
    let node = Node::start();
    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);
    let url = add_webhook(
        &node,
        &json!({"repo": origin.url(), "service_name": "infra", "secret": INFRA_SECRET, "infra": true}),
    );
    let path = url_path(&url);
    let wasm = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm")).unwrap();
    origin.push("web.wasm", &wasm);
    let first = origin.push("services/shop/service.toml", module_toml(&node, 1).as_bytes());
    assert_eq!(send_gitea_form(&node, path, APP_SECRET, &first), 401);
    assert_eq!(send_gitea_form(&node, path, INFRA_SECRET, &first), 202);
    wait_until("the first version", WAIT_TIMEOUT, || serves(&node, "web", "1"));

    // Replace the deployed commit. The rewritten branch is deployed only when a user requests it.
    origin.git(&["-C", "work", "reset", "--quiet", "--hard", "HEAD~1"]);
    let (_, rewritten) = origin.push("services/shop/service.toml", module_toml(&node, 2).as_bytes());
    let (_, deployed_commit) = first;
    assert_eq!(send_gitea_form(&node, path, INFRA_SECRET, &(deployed_commit, rewritten)), 202);
    wait_until("the alert", WAIT_TIMEOUT, || {
        let events = node.orca(&["events"]).assert_success().stdout;
        events.contains("push-failed") && events.contains("was rewritten")
    });
    assert!(serves(&node, "web", "1"));
    node.orca(&["webhooks", "test", "infra", "--deploy"]).assert_success();
    wait_until("the rewritten branch", WAIT_TIMEOUT, || serves(&node, "web", "2"));

    // Many new commits are not mistaken for a rewrite, although a shallow fetch then lacks the deployed commit.
    for _ in 0..5 {
        origin.git(&["-C", "work", "commit", "--quiet", "--allow-empty", "--message", "Change nothing"]);
    }

    let later = origin.push("services/shop/service.toml", module_toml(&node, 3).as_bytes());
    assert_eq!(send_gitea_form(&node, path, INFRA_SECRET, &later), 202);
    wait_until("the later commit", WAIT_TIMEOUT, || serves(&node, "web", "3"));
}

/// Delivers a push as a form, and returns the status. Gitea signs the JSON, not the form.
fn send_gitea_form(node: &Node, path: &str, secret: &str, (before, after): &(String, String)) -> u16 {
    let json = payload("myorg/infra", before, after);
    let signed = signature(secret, &json);
    let fields = [("x-gitea-event", "push"), ("x-gitea-signature", signed.trim_start_matches("sha256="))];
    let form = format!("payload={}", percent_encoded(&json));
    request(node.control_address(), "POST", path, &fields, form.as_bytes()).unwrap().status
}

#[test]
fn every_server_accepts_webhook_deliveries() {
    let node = Node::start();
    let other = node.join("n2", &[]);
    node.deploy(&crate::support::probe_module_toml("web", "")).assert_success();
    let url = add_webhook(&node, &json!({"repo": "myorg/web", "service_name": "web", "secret": APP_SECRET}));
    let body = payload("myorg/web", &"1".repeat(40), &"2".repeat(40));
    assert_eq!(send_delivery(&other, &url, "a", &signature(INFRA_SECRET, &body), &body).0, 401);

    // The other server may learn of the webhook slightly later.
    let valid_signature = signature(APP_SECRET, &body);
    // 200 if an earlier attempt was accepted and its response was lost.
    let is_accepted = || matches!(send_delivery(&other, &url, "a", &valid_signature, &body).0, 200 | 202);
    wait_until("a server that knows the webhook", WAIT_TIMEOUT, is_accepted);
    wait_until("a revision by the push", WAIT_TIMEOUT, || {
        node.history("web")["revisions"].as_array().unwrap().len() == 2
    });

    let (status, response) = send_delivery(&node, &url, "b", &signature(APP_SECRET, &body), &body);
    assert!(status == 200 && response.contains("already been processed"), "{response}");
}

#[test]
#[ignore = "full tier"]
fn a_pull_request_has_a_preview_until_it_is_closed_and_a_fork_has_none() {
    requires_docker!();
    let node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();
    let origin = Origin::new(&node);
    allow_hosts(&node, &["127.0.0.1"]);
    statuses::store_token(&node, "GIT_TOKEN", statuses::WRITER_TOKEN);
    let repo = origin.url().replace("infra", "web");
    let add = ["webhooks", "add", &repo, "--previews", node.project(), "--credential", "GIT_TOKEN"];
    node.orca(&add).assert_exit_code(2).assert_stderr_contains(&["would change nothing"]);
    let hook = node.json(&[&add[..], &["--image", "web=orca-test/app:{number}"]].concat());
    let url = hook["url"].as_str().unwrap();
    let secret = hook["secret"].as_str().unwrap();

    // The times of the events, in seconds.
    let (opened_at, closed_at) = (1, 2);
    let (status, body) = send_pull_request_event(&node, url, secret, "opened", opened_at, FORK_REPO_ID);
    assert!(status == 200 && body.contains("fork"), "{body}");
    assert_eq!(send_pull_request_event(&node, url, secret, "opened", opened_at, BASE_REPO_ID).0, 202);
    wait_until("the preview", WAIT_TIMEOUT, || {
        let response = request(node.proxy_address(), "GET", "/version", &[("host", "pr-2.web.test")], b"");
        response.is_ok_and(|response| response.status == 200 && response.body.trim() == "2")
    });
    assert!(serves(&node, "web", "1"));
    assert_eq!(statuses::wait_for_state(&origin, &"2".repeat(40), "success")["target_url"], "https://pr-2.web.test");
    assert_eq!(send_pull_request_event(&node, url, secret, "closed", closed_at, BASE_REPO_ID).0, 202);
    wait_until("the removal", WAIT_TIMEOUT, || preview_count(&node) == 0);
    assert_eq!(
        send_pull_request_event(&node, url, secret, "opened", opened_at, BASE_REPO_ID).0,
        200,
        "a replay does not create it again"
    );
    node.orca(&["webhooks", "list"]).assert_success().assert_stdout_contains(&["pull request 2: closed; removed"]);
}

#[test]
fn only_the_named_workflow_deploys_and_a_signing_token_authenticates_it() {
    let node = Node::start();
    node.deploy(&crate::support::probe_module_toml("web", "")).assert_success();
    // A Standard Webhooks secret is `whsec_` and the key in Base64. This key is the word `key`.
    let hook = json!({
        "repo": "myorg/web", "service_name": "web", "secret": "whsec_a2V5", "filter": {"workflows": ["publish"]},
    });
    let url = add_webhook(&node, &hook);
    let path = url_path(&url);
    assert!(webhook_list_contains(&node, "after workflow publish"));

    let commit = "2".repeat(40);
    for (event, workflow, expected) in [
        ("push", "", "not for the push"),
        ("workflow_run", "lint", "not one of"),
        ("workflow_run", "Publish", "accepted"),
    ] {
        let run = json!({"name": workflow, "conclusion": "success", "head_branch": "main", "head_sha": commit});
        let repository = json!({"full_name": "myorg/web"});
        let body = json!({"ref": "refs/heads/main", "after": commit, "workflow_run": run, "repository": repository})
            .to_string();

        // The signature covers the ID, the timestamp and the body.
        let signed = standard_signature(b"key", &format!("id.1.{body}"));
        let fields = [
            ("x-github-event", event),
            ("webhook-id", "id"),
            ("webhook-timestamp", "1"),
            ("webhook-signature", &signed),
        ];
        let response = request(node.control_address(), "POST", path, &fields, body.as_bytes()).unwrap();
        assert!(response.body.contains(expected), "{event} {workflow}: {}", response.body);
    }
}

/// Delivers an event for pull request 2, whose branch is in the repository with the ID `source`.
fn send_pull_request_event(
    node: &Node,
    url: &str,
    secret: &str,
    action: &str,
    timestamp_second: u8,
    source: u64,
) -> (u16, String) {
    let repo = |id: u64| json!({"id": id, "full_name": "myorg/web"});
    let pull_request = json!({
        "number": 2, "updated_at": format!("2026-01-02T03:04:0{timestamp_second}Z"),
        "head": {"ref": "fix(q&a)/don't-crash", "sha": "2".repeat(40), "repo": repo(source)},
        "base": {"ref": "main", "repo": repo(BASE_REPO_ID)},
    });
    let body = json!({"action": action, "pull_request": pull_request}).to_string();
    let signed = signature(secret, body.as_bytes());
    let fields = [("x-github-event", "pull_request"), ("x-hub-signature-256", signed.as_str())];
    let response = request(node.control_address(), "POST", url_path(url), &fields, body.as_bytes()).unwrap();
    (response.status, response.body)
}

fn preview_count(node: &Node) -> usize {
    node.json(&["env", "list"])["previews"].as_array().unwrap().len()
}
