//! Tests what clients, load balancers and the CLI see while Orca hangs on a node, or while a node is isolated.

use std::net::SocketAddr;

use orca_test_bed::{Direction, MachinePart};
use serde_json::Value;

use crate::support::{Cluster, ExecSession, WAIT_TIMEOUT, container_toml, request, wait_for, wait_until};

const NODES: [u8; 3] = [1, 2, 3];
const HEALTH_PATH: &str = "/.orca/health";
const EXPOSED_PORT: u16 = 15432;

fn start_cluster() -> Cluster {
    let cluster = Cluster::start(3, 0);
    cluster.wait_for_voters(1, NODES.len());
    let settings = format!("[network]\ntunnel = \"vxlan\"\n[proxy]\nhealth_path = \"{HEALTH_PATH}\"\n");
    cluster.write(1, "/root/cluster.toml", settings);
    cluster.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();
    cluster.wait_for_paths("vxlan", "");
    cluster
}

/// A service with a volume on one node.
fn pinned_toml(name: &str, version: &str, node: u8, extra: &str) -> String {
    let volume = format!("volume = [{{ name = \"{name}\", path = \"/data\" }}]");
    container_toml(name, version, &format!("placement.node = \"n{node}\"\n{volume}\n{extra}"))
}

fn get(cluster: &Cluster, node: u8, port: u16, host: &str, path: &str) -> Option<u16> {
    let address = SocketAddr::from((cluster.machine(node).address(), port));
    request(address, "GET", path, &[("host", host)], b"").ok().map(|response| response.status)
}

/// The first node that matches, as this machine lists them.
fn find_node(cluster: &Cluster, machine: u8, is_match: impl Fn(&Value) -> bool) -> Option<u8> {
    let listed = Some(cluster.orca(machine, &["nodes", "--json"])).filter(|listed| listed.code == 0)?.json();
    let node = listed["nodes"].as_array()?.iter().find(|node| is_match(node))?;
    node["name"].as_str()?.strip_prefix('n')?.parse().ok()
}

/// The node that hangs is the leader, so its successor never has a report from it.
#[test]
fn a_pinned_database_stays_reachable_while_orca_hangs_until_its_name_moves() {
    let cluster = start_cluster();
    let hanging = wait_for("a leader", WAIT_TIMEOUT, || find_node(&cluster, 1, |node| node["leads"] == true)).0;
    let client = hanging % 3 + 1;
    let other = client % 3 + 1;

    let alias = "aliases = [\"db\"]";
    let expose = format!("expose = [\"{EXPOSED_PORT}:8080/tcp\"]");
    let app = container_toml("app", "1", &format!("placement.node = \"n{client}\""));
    let primary = pinned_toml("primary", "1", hanging, &format!("{expose}\n{alias}"));
    cluster.deploy(client, &format!("{app}{primary}{}", pinned_toml("standby", "2", other, ""))).assert_success();

    let container = cluster.container(client, "it/app");
    let mut open = ExecSession::connect(&cluster, client, &container, "db:8080");
    open.receive();
    assert_eq!(open.request("/version"), "1");

    cluster.machine(hanging).pause(MachinePart::Orca).unwrap();
    wait_until("the node to be declared dead", WAIT_TIMEOUT, || {
        find_node(&cluster, client, |node| node["condition"] == "dead") == Some(hanging)
    });

    let fetch = ["docker", "exec", container.as_str(), "/orca-test-app", "fetch", "db:8080", "/version"];
    assert_eq!(cluster.run(client, &fetch).assert_success().stdout.trim(), "1");
    assert_eq!(open.request("/version"), "1");
    for node in [client, other] {
        assert_eq!(get(&cluster, node, 80, "primary.test", "/version"), Some(200), "the proxy of n{node}");
        assert_eq!(get(&cluster, node, EXPOSED_PORT, "any.test", "/version"), Some(200), "the port of n{node}");
    }

    let primary = pinned_toml("primary", "1", hanging, &expose);
    let standby = pinned_toml("standby", "2", other, alias);
    cluster.deploy_detached(client, &format!("{app}{primary}{standby}")).assert_success();
    let response = open.request("/hang");
    assert!(response.starts_with("db:8080: "), "{response}");
    assert_eq!(cluster.run(client, &fetch).assert_success().stdout.trim(), "2");
    cluster.machine(hanging).resume(MachinePart::Orca).unwrap();
}

#[test]
fn an_isolated_node_fails_its_health_path_and_streams_use_another_server() {
    let cluster = start_cluster();
    cluster.deploy(1, &pinned_toml("db", "1", 2, "")).assert_success();
    // The context's first address is that of the node that is isolated next.
    cluster.orca_on_host(&["nodes"], "").assert_success();

    cluster.testbed().partition(1, &[2, 3], Direction::Both).unwrap();
    wait_until("a failing health path", WAIT_TIMEOUT, || get(&cluster, 1, 80, "any.test", HEALTH_PATH) == Some(503));
    wait_until("the node to be declared dead", WAIT_TIMEOUT, || {
        find_node(&cluster, 2, |node| node["condition"] == "dead") == Some(1)
    });
    for _ in 0..6 {
        let exec = ["exec", "it/db", "--", "/orca-test-app", "fetch", "127.0.0.1:8080", "/version"];
        assert_eq!(cluster.orca_on_host(&exec, "").assert_success().stdout.trim(), "1");
    }
    for node in [2, 3] {
        assert_eq!(get(&cluster, node, 80, "any.test", HEALTH_PATH), Some(200), "n{node}");
    }

    cluster.testbed().heal(1).unwrap();
    wait_until("a passing health path", WAIT_TIMEOUT, || get(&cluster, 1, 80, "any.test", HEALTH_PATH) == Some(200));
}
