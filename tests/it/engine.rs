//! Docker engine failures: running services are served throughout, and the node recovers automatically when the engine
//! returns.
//!
//! The tests start their own engine, which requires root, so they are skipped where machines cannot be created.

use crate::support::{
    Engine, Load, Node, NodeSetup, Rates, WAIT_TIMEOUT, container_toml, requires_machines, signal, wait_until,
};

/// Values for Docker's `live-restore`, which decides whether containers keep running without their engine.
const KEEP_CONTAINERS: bool = true;
const STOP_CONTAINERS: bool = false;

fn start_node_with_engine(engine: &Engine) -> Node {
    Node::start_with(NodeSetup { env: vec![("DOCKER_HOST".to_owned(), engine.host())], ..NodeSetup::default() })
}

fn is_web_ready(node: &Node, replicas: u64) -> bool {
    let status = node.status("web");
    status["state"] == "running" && status["ready"] == replicas
}

/// Whether a replica of `web` last exited with 137, the code after SIGKILL.
fn has_killed_replica(node: &Node) -> bool {
    let status = node.status("web");
    status["replicas"].as_array().is_some_and(|all| all.iter().any(|replica| replica["last_exit"]["code"] == 137))
}

/// Waits until `orca why` prints these words. On timeout, shows its last output.
#[track_caller]
fn wait_for_why(node: &Node, words: &str) {
    let mut last = String::new();

    // `wait_until` panics on timeout. The panic is caught to fail with the last output instead.
    let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_until(&format!("{words:?} from `orca why`"), WAIT_TIMEOUT, || {
            last = node.orca(&["why", &node.qualified_name("web")]).stdout;
            last.contains(words)
        })
    }));
    assert!(waited.is_ok(), "{last}");
}

fn running_container_ids(engine: &Engine) -> Vec<String> {
    let mut ids: Vec<String> = engine.docker(&["ps", "--quiet", "--no-trunc"]).lines().map(str::to_owned).collect();
    ids.sort();
    ids
}

#[test]
#[ignore = "full tier"]
fn killing_and_restarting_the_engine_costs_no_request_and_no_container() {
    requires_machines!();
    let mut engine = Engine::start(KEEP_CONTAINERS);
    let node = start_node_with_engine(&engine);
    node.deploy(&container_toml("web", "1", "replicas = 2")).assert_success();
    let before = running_container_ids(&engine);
    assert_eq!(before.len(), 2);

    let load = Load::start(node.target("web"), Rates::default());
    load.wait_for_responses(200);
    engine.kill9();
    load.wait_for_responses(1_000);
    wait_for_why(&node, "Docker on n1 does not answer");
    engine.boot();
    load.wait_for_responses(500);
    wait_until("two ready replicas with the engine back", WAIT_TIMEOUT, || is_web_ready(&node, 2));
    assert_eq!(running_container_ids(&engine), before, "no container was recreated");
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{tally}");

    // The event stream is reconnected, so changes are seen immediately.
    engine.docker(&["kill", &before[0]]);
    wait_until("another start after the engine came back", WAIT_TIMEOUT, || {
        is_web_ready(&node, 2) && has_killed_replica(&node)
    });

    node.deploy(&container_toml("web", "2", "replicas = 2")).assert_success();
    assert_eq!(node.get_body("web", "/version").trim(), "2");
}

#[test]
#[ignore = "full tier"]
fn a_restart_of_orca_without_the_engine_keeps_the_containers_in_service() {
    requires_machines!();
    let mut engine = Engine::start(KEEP_CONTAINERS);
    let mut node = start_node_with_engine(&engine);

    // The readiness probe of `db` is a command in its container, which cannot run without the engine.
    let db = "[[service]]\nname = \"db\"\nimage = \"orca-test/app:2\"\nport = 8080\ndomain = \"db.test\"\n\
              readiness.exec = [\"/orca-test-app\", \"fetch\", \"127.0.0.1:8080\", \"/version\"]\n";

    node.deploy(&(container_toml("web", "1", "replicas = 2") + db)).assert_success();
    let before = running_container_ids(&engine);
    let web =
        engine.docker(&["ps", "--quiet", "--filter", &format!("label=orca.service={}", node.qualified_name("web"))]);
    let pid = engine.docker(&["inspect", "--format", "{{.State.Pid}}", web.lines().next().unwrap()]);

    engine.kill9();
    node.kill9();
    node.boot();
    wait_for_why(&node, "Docker on n1 does not answer");
    wait_until("two ready replicas", WAIT_TIMEOUT, || is_web_ready(&node, 2));
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    assert_eq!(node.get_body("db", "/version").trim(), "2");
    assert_eq!(node.status("db")["ready"], 1);

    // A replica that exits is noticed even without the engine, and is restarted when the engine returns.
    signal(pid.trim().parse().unwrap(), "KILL");
    wait_until("the exited replica to leave the routes", WAIT_TIMEOUT, || node.status("web")["ready"] == 1);

    engine.boot();
    wait_until("the restart of the exited replica", WAIT_TIMEOUT, || is_web_ready(&node, 2));
    assert_eq!(running_container_ids(&engine), before);
    assert_eq!(node.status("db")["replicas"][0]["restarts"], 0);
}

#[test]
#[ignore = "full tier"]
fn the_containers_of_another_engine_are_not_adopted() {
    requires_machines!();
    let mut node = Node::start();
    node.deploy(&container_toml("web", "1", "")).assert_success();

    // The container keeps running, but the new process is configured for a different engine, which does not exist.
    node.kill9();
    node.set_env("DOCKER_HOST", "unix:///nonexistent/docker.sock");
    node.boot();

    wait_until("the first report of the new process", WAIT_TIMEOUT, || {
        node.json(&["nodes"])["nodes"][0]["facts"]["containers"].to_string().contains("/nonexistent/docker.sock")
    });
    assert_eq!(node.status("web")["ready"], 0);
}

#[test]
#[ignore = "full tier"]
fn containers_that_stop_with_their_engine_are_restarted() {
    requires_machines!();
    let mut engine = Engine::start(STOP_CONTAINERS);
    let node = start_node_with_engine(&engine);
    node.deploy(&container_toml("web", "1", "replicas = 2")).assert_success();
    engine.terminate();
    wait_for_why(&node, "Docker on n1 does not answer");
    engine.boot();
    let elapsed = wait_until("two ready replicas without intervention", WAIT_TIMEOUT, || is_web_ready(&node, 2));
    eprintln!("two replicas were ready {elapsed:.1?} after the engine answered");
    assert_eq!(node.get_body("web", "/version").trim(), "1");
    wait_for_why(&node, "it stopped when Docker on its node was stopped");
}

#[test]
#[ignore = "full tier"]
fn containers_that_swap_addresses_never_receive_each_others_requests() {
    requires_machines!();
    let engine = Engine::start(KEEP_CONTAINERS);
    let mut node = start_node_with_engine(&engine);

    // One of them also has a liveness probe, which the network change could fail and so cause a restart.
    let extra = "liveness = { path = \"/healthz\", interval_secs = 1 }";
    node.deploy(&[container_toml("web", "1", ""), container_toml("other", "2", extra)].concat()).assert_success();
    let network = format!("orca-{}", node.project());
    let names = engine.docker(&["ps", "--format", "{{.Names}}"]);
    let web = container_name(&node, &names, "web");
    let other = container_name(&node, &names, "other");
    let loads =
        ["web", "other"].map(|service| Load::start(node.target(service).with_path("/version"), Rates::http_only()));
    loads.iter().for_each(|load| load.wait_for_responses(200));

    for container in [&web, &other] {
        engine.docker(&["network", "disconnect", "--force", &network, container]);
    }
    wait_for_why(&node, &format!("its container was disconnected from its network {network}"));

    // Docker assigns the lowest free address, so reconnecting them in the reverse order swaps their addresses.
    for container in [&other, &web] {
        engine.docker(&["network", "connect", &network, container]);
    }
    for service in ["web", "other"] {
        wait_until("both serve again, each at the other's address", WAIT_TIMEOUT, || {
            node.status(service)["ready"] == 1
                && node.get(service, "/version").is_ok_and(|response| response.status == 200)
        });
    }

    loads.iter().for_each(|load| load.wait_for_responses(200));
    for (load, version) in loads.into_iter().zip(["1", "2"]) {
        let tally = load.stop();
        let others: Vec<&str> = tally.counts_by_body().into_keys().filter(|body| *body != version).collect();
        assert!(others.is_empty(), "{others:?} answered for version {version}: {tally}");
    }
    assert_eq!(node.status("other")["replicas"][0]["restarts"], 0, "the liveness probe caused no restart");

    // Swap the addresses back while the server is down, so that the addresses that it has stored may be stale.
    for container in [&web, &other] {
        engine.docker(&["network", "disconnect", "--force", &network, container]);
    }

    node.kill9();
    for container in [&web, &other] {
        engine.docker(&["network", "connect", &network, container]);
    }

    node.boot();
    for (service, version) in [("web", "1"), ("other", "2")] {
        wait_until("it serves after a start", WAIT_TIMEOUT, || {
            let Ok(response) = node.get(service, "/version") else { return false };
            if response.status != 200 {
                return false;
            }

            // No response may come from the other service.
            assert_eq!(response.body.trim(), version);
            true
        });
    }
}

fn container_name(node: &Node, names: &str, service: &str) -> String {
    let start = format!("orca-{}-{service}-", node.project());
    names.lines().find(|name| name.starts_with(&start)).unwrap().to_owned()
}
