//! Using every node: rebalancing under load, and replacing a database that has idle connections from several nodes.

use std::net::SocketAddr;

use serde_json::Value;

use crate::expose::{Client, PORT};
use crate::support::{Cluster, Load, Rates, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

/// The lines of `orca rebalance --json`.
fn rebalance(cluster: &Cluster, flag: &str) -> Vec<Value> {
    cluster.orca(1, &["rebalance", "--json", flag]).assert_success().json_lines()
}

fn replicas_per_node(cluster: &Cluster) -> Vec<u64> {
    let nodes = cluster.orca(1, &["nodes", "--json"]).assert_success().json();
    nodes["nodes"].as_array().unwrap().iter().map(|node| node["replicas"].as_u64().unwrap()).collect()
}

#[test]
#[ignore = "full tier"]
fn a_rebalance_drops_no_request_and_a_database_is_replaced_despite_idle_connections() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    cluster.orca(1, &["drain", "n2"]).assert_success();

    // A drain of the idle connections would outlast the test.
    let web = container_toml("web", "1", "");
    cluster.deploy(1, &(db_service("1") + &web)).assert_success();
    cluster.orca(1, &["undrain", "n2"]).assert_success();

    let plan = &rebalance(&cluster, "--dry-run")[0];
    assert_eq!((&plan["moves"][0]["service"], &plan["moves"][0]["to"]), (&"it/web".into(), &"n2".into()), "{plan}");
    assert_eq!(plan["fixed"][0]["reason"]["volume"], "data", "{plan}");

    let shown = cluster.orca(1, &["rebalance"]).assert_exit_code(2).assert_stderr_contains(&["pass -y"]).stdout;
    assert!(shown.contains("n1 -> n2") && shown.contains("its volume `data` is on this node"), "{shown}");
    assert_eq!(replicas_per_node(&cluster), [2, 0]);

    // A low rate: after the move every request crosses the mesh, which is slow in a debug build on a busy machine.
    let load = Load::start(
        cluster.target(1, "web"),
        Rates { keep_alive_rps: 10, new_connection_rps: 5, ..Rates::http_only() },
    );
    load.wait_for_responses(20);
    let result = &rebalance(&cluster, "-y")[1];
    assert_eq!((&result["outcome"], replicas_per_node(&cluster)), (&"done".into(), vec![1, 1]), "{result}");
    load.wait_for_responses(20);
    let tally = load.stop();
    assert_eq!(tally.failure_count(), 0, "{:?}", tally.failures().next());
    assert_eq!(rebalance(&cluster, "-y")[1]["outcome"], "unchanged");
    let events = cluster.orca(1, &["events"]).assert_success().stdout;
    assert!(events.contains("rebalance started: moving 1 replica of 1 service"), "{events}");

    let pool = [1, 1, 1, 2, 2, 2].map(|node| connect_and_get_version(&cluster, node));
    let slow = db_service("2") + "env = { START_DELAY_MS = \"3000\" }\n";
    cluster.deploy_detached(1, &(slow + &web)).assert_success();
    wait_until("the old replica to close its connections", WAIT_TIMEOUT, || {
        cluster.orca(1, &["events", "it/db"]).assert_success().stdout.contains("was removed")
    });

    // The new replica does not listen yet, so both nodes hold these connections until it does.
    std::thread::scope(|scope| {
        let cluster = &cluster;
        let held = [1, 2].map(|node| scope.spawn(move || connect_and_get_version(cluster, node).0));
        assert_eq!(held.map(|held| held.join().unwrap()), ["2", "2"]);
    });
    wait_until("the receipt", WAIT_TIMEOUT, || !update_receipt(&cluster).is_null());
    assert_eq!(update_receipt(&cluster)["during"]["cut"], pool.len());
}

/// The receipt of the database's update: the record of the rollout and its effect on traffic.
fn update_receipt(cluster: &Cluster) -> Value {
    cluster.orca(1, &["history", "it/db", "--json"]).assert_success().json()["receipts"][1].clone()
}

fn connect_and_get_version(cluster: &Cluster, node: u8) -> (String, Client) {
    let mut client = Client::try_connect(SocketAddr::from((cluster.machine(node).address(), PORT))).unwrap();
    (client.get("/version").unwrap(), client)
}

fn db_service(version: &str) -> String {
    let volume = "volume = [{ name = \"data\", path = \"/data\" }]";
    container_toml("db", version, &format!("expose = [\"{PORT}:8080/tcp\"]\n{volume}\ndeploy.drain_timeout_secs = 600"))
}
