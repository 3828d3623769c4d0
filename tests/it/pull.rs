//! Images: a slow pull reports its progress and does not count against the revision, a pushed image needs no registry, and
//! an image belongs to the project that pushed it or pulled it privately.

pub mod login;

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use crate::support::{Node, PASSWORD_HASH, Registry, WAIT_TIMEOUT, docker, requires_docker, wait_until};

/// The size of the layer that the image adds to its base.
const LAYER_BYTES: usize = 8_400_000;
/// The bytes that are forwarded before the proxy is opened. The engine reports less when data arrives in one burst.
const INITIAL_BUDGET_BYTES: usize = 4_200_000;

/// Forwards client requests to a registry, but only a limited number of response bytes until it is opened.
#[derive(Clone)]
struct ThrottlingProxy {
    address: String,
    /// The response bytes that may still be forwarded, or `None` once the proxy is open.
    budget: Arc<(Mutex<Option<usize>>, Condvar)>,
}

impl ThrottlingProxy {
    fn start(registry: &Registry) -> ThrottlingProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy =
            ThrottlingProxy { address, budget: Arc::new((Mutex::new(Some(INITIAL_BUDGET_BYTES)), Condvar::new())) };
        let shared = proxy.clone();
        let registry_address = registry.address.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let client = client.unwrap();
                let upstream = TcpStream::connect(&registry_address).unwrap();
                let mut request_source = client.try_clone().unwrap();
                let mut request_sink = upstream.try_clone().unwrap();
                thread::spawn(move || {
                    // The client notices a broken connection itself.
                    drop(io::copy(&mut request_source, &mut request_sink));
                    drop(request_sink.shutdown(Shutdown::Write));
                });
                let shared = shared.clone();
                thread::spawn(move || drop(shared.forward_responses(upstream, client)));
            }
        });
        proxy
    }

    fn forward_responses(&self, mut upstream: TcpStream, mut client: TcpStream) -> io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let length = upstream.read(&mut buffer)?;
            if length == 0 {
                return client.shutdown(Shutdown::Both);
            }
            let (budget, opened) = &*self.budget;
            let mut budget = opened.wait_while(budget.lock().unwrap(), |budget| *budget == Some(0)).unwrap();
            *budget = budget.map(|budget| budget.saturating_sub(length));
            drop(budget);
            client.write_all(&buffer[..length])?;
        }
    }

    fn open(&self) {
        *self.budget.0.lock().unwrap() = None;
        self.budget.1.notify_all();
    }
}

/// Pushes `orca-test/app:1` plus a unique layer, which exists only in the registry.
fn push(registry: &Registry) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("layer");
    let mut bytes = Vec::new();
    std::fs::File::open("/dev/urandom").unwrap().take(LAYER_BYTES as u64).read_to_end(&mut bytes).unwrap();
    std::fs::write(&file, bytes).unwrap();
    let image = format!("{}/org/large:1", registry.address);
    let container = docker(&["create", "orca-test/app:1"]).trim().to_owned();
    docker(&["cp", file.to_str().unwrap(), &format!("{container}:/layer")]);
    docker(&["commit", &container, &image]);
    docker(&["rm", &container]);
    docker(&["push", &image]);
    docker(&["rmi", &image]);
}

#[test]
#[ignore = "full tier"]
fn a_pull_that_exceeds_the_ready_timeout_reports_progress_and_is_awaited() {
    requires_docker!();
    let registry = Registry::start(None);
    push(&registry);
    let proxy = ThrottlingProxy::start(&registry);
    let image = format!("{}/org/large:1", proxy.address);
    let node = Node::start();
    let toml = format!(
        "[[service]]\nname = \"web\"\nimage = \"{image}\"\nport = 8080\ndomain = \"web.test\"\nroutes = [\"/*\"]\n\
         [service.deploy]\nready_timeout_secs = 9\n"
    );
    let deploying = node.start_deploy(&toml, &[]);
    wait_until("the progress of the pull, after the ready timeout", WAIT_TIMEOUT, || {
        // The first such line is printed after 10 s, or later on a busy machine.
        let parts = ["still waiting after ", ": for the image of r1: pulling ", " of 8.4 MB"];
        deploying.stderr().lines().any(|line| parts.iter().all(|part| line.contains(part)))
    });

    let why = node.orca(&["why", &node.qualified_name("web")]);
    assert!(why.stdout.contains(" of 8.4 MB"), "{why}");
    let replica = &node.status("web")["replicas"][0];
    let [bytes, total] = ["bytes", "total"].map(|key| replica["pulling"][key].as_u64().unwrap());
    assert!(bytes < total && total > LAYER_BYTES as u64, "{replica}");

    proxy.open();
    let deployed = deploying.wait();
    eprintln!("{deployed}");
    deployed.assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    assert_eq!(node.status("web")["replicas"][0]["pulling"], serde_json::Value::Null);
    drop(node);
    drop(Command::new("docker").args(["rmi", "--force", &image]).output());
}

#[test]
fn a_pushed_image_is_deployed_and_survives_a_cleanup_for_a_rollback() {
    requires_docker!();
    let node = Node::start();
    let image = format!("orca-test/{}:latest", node.project());
    let toml = format!(
        "[[service]]\nname = \"web\"\nimage = \"{image}\"\nport = 8080\ndomain = \"web.test\"\nroutes = [\"/*\"]\n"
    );
    let missing = node.orca(&["push", &image]);
    assert!(missing.stderr.contains("this machine has no image"), "{missing}");

    for version in ["1", "2"] {
        // The label makes the image unique, so it has no other name.
        let container = docker(&["create", &format!("orca-test/app:{version}")]).trim().to_owned();
        docker(&["commit", "--change", &format!("LABEL test={}", node.project()), &container, &image]);
        docker(&["rm", &container]);
        let pushed = node.json(&["push", &image]);
        node.deploy(&toml).assert_success();
        assert_eq!(node.status("web")["digest"], pushed["content"]);
        assert_eq!(node.get_body("web", "/version").trim(), version);
    }

    node.orca(&["cleanup", "--recent"]).assert_success();
    node.orca(&["rollback", &node.qualified_name("web")]).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    drop(node);
    drop(Command::new("docker").args(["rmi", "--force", &image]).output());
}

/// Tags a variant of the test application that only this test has.
fn commit_version(node: &Node, version: &str, image: &str) {
    let container = docker(&["create", &format!("orca-test/app:{version}")]).trim().to_owned();
    docker(&["commit", "--change", &format!("LABEL test={}", node.project()), &container, image]);
    docker(&["rm", &container]);
}

fn service_toml(project: &str, name: &str, image: &str, keys: &str) -> String {
    format!("project = \"{project}\"\n[[service]]\nname = \"{name}\"\nimage = \"{image}\"\nport = 8080\n{keys}\n")
}

#[test]
#[ignore = "full tier"]
fn a_pushed_image_belongs_to_its_project_and_is_not_replaced_by_a_public_one() {
    requires_docker!();
    let registry = Registry::start(None);
    let node = Node::start();
    let image = format!("{}/api:latest", registry.address);
    commit_version(&node, "2", &image);
    docker(&["push", &image]);
    docker(&["rmi", &image]);

    commit_version(&node, "1", &image);
    let id = docker(&["inspect", "--format", "{{.Id}}", &image]).trim().to_owned();
    node.orca(&["push", &image]).assert_success();
    let pushed = node.json(&["push", &image, "--project", node.project()]);
    let toml = service_toml(node.project(), "web", &image, "pull_policy = \"always\"");
    node.deploy(&toml).assert_success();

    let other = format!("{}-other", node.project());
    let refused = node.deploy(&service_toml(&other, "web", &id[..19], ""));
    assert!(refused.code != 0 && refused.stderr.contains("belongs to another project"), "{refused}");

    // The other project gets the registry's image, which moves the tag on the node.
    node.deploy(&service_toml(&other, "web", &image, "")).assert_success();
    assert_ne!(docker(&["inspect", "--format", "{{.Id}}", &image]).trim(), id);
    node.deploy(&toml).assert_success().assert_stdout_contains(&["Nothing to change"]);
    node.orca(&["redeploy", &node.qualified_name("web")]).assert_success();
    assert_eq!(node.status("web")["digest"], pushed["content"]);
    drop(node);
    drop(Command::new("docker").args(["rmi", "--force", &image]).output());
}

#[test]
#[ignore = "full tier"]
fn a_private_image_runs_from_the_cache_only_in_the_project_that_pulled_it() {
    requires_docker!();
    let registry = Registry::start(Some(PASSWORD_HASH));
    let directory = tempfile::tempdir().unwrap();
    let image = login::push_private_image(&registry, directory.path());

    let node = Node::start();
    node.set_secret("PASSWORD", login::PASSWORD);
    let keys = "registry = { username = \"reader\", password = \"${secrets.PASSWORD}\" }";
    node.deploy(&service_toml(node.project(), "web", &image, keys)).assert_success();
    assert_eq!(node.json(&["outdated"])["images"][0]["state"], "current");

    let other = format!("{}-other", node.project());
    let by_digest = format!("{image}@{}", node.status("web")["digest"].as_str().unwrap());
    for (name, image) in [("by-tag", &image), ("by-digest", &by_digest)] {
        let denied = node.deploy(&service_toml(&other, name, image, ""));
        assert!(denied.code != 0 && denied.to_string().contains("login"), "{denied}");
    }

    drop(registry);
    node.deploy(&service_toml(node.project(), "second", &image, keys)).assert_success();
    node.orca(&["redeploy", &node.qualified_name("web")]).assert_exit_code(7).assert_stderr_contains(&["cannot check"]);
    drop(node);
    drop(Command::new("docker").args(["rmi", "--force", &image]).output());
}
