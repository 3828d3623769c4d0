//! Single links between machines fail: the nodes report them, and services stay available over the other links.

use std::net::SocketAddr;
use std::time::Duration;

use orca_test_bed::{Direction, MachinePart};
use serde_json::Value;

use crate::support::{
    Cluster, DiagnosisChecker, ExpectedCause, Load, Rates, WAIT_TIMEOUT, container_toml, request, requires_machines,
    wait_until,
};

const DETECTION_TIME_MAX: Duration = Duration::from_secs(10);

fn node(cluster: &Cluster, machine: u8) -> Value {
    let listing = cluster.orca(1, &["nodes", "--json"]).assert_success().json();
    listing["nodes"].as_array().unwrap().iter().find(|node| node["name"] == format!("n{machine}")).unwrap().clone()
}

/// The probe result that one machine reports for the first mesh port of another.
fn link(cluster: &Cluster, from: u8, to: u8) -> Value {
    let address = format!("{}:6881", cluster.machine(to).address());
    let node = node(cluster, from);
    let link = node["facts"]["peers"].as_array().into_iter().flatten().find(|link| link["address"] == address);
    link.map_or(Value::Null, |link| link["status"].clone())
}

fn db_status(cluster: &Cluster, machine: u8) -> Option<u16> {
    let address = SocketAddr::from((cluster.machine(machine).address(), 80));
    request(address, "GET", "/version", &[("host", "db.test")], b"").ok().map(|response| response.status)
}

/// Inserts (`-I`) or deletes (`-D`) the rule that blocks the mesh ports of the second machine.
fn change_firewall(cluster: &Cluster, action: &str) {
    cluster.run(2, &["iptables", action, "INPUT", "-p", "udp", "--dport", "6881:6884", "-j", "DROP"]).assert_success();
}

#[test]
fn a_blocked_mesh_port_is_reported_and_a_cut_link_to_the_leader_keeps_the_database_available() {
    requires_machines!();
    let cluster = Cluster::start(1, 2);
    let db =
        container_toml("db", "1", "placement = { node = \"n2\" }\nvolume = [{ name = \"data\", path = \"/data\" }]");
    let web = |version| container_toml("web", version, "replicas = 3");
    cluster.deploy(1, &format!("{db}\n{}", web("1"))).assert_success();
    let is_reachable = |from, to| link(&cluster, from, to) == "reachable";
    let times_out = |from, to| link(&cluster, from, to)["unreachable"]["failure"] == "timeout";
    wait_until("successful probes", WAIT_TIMEOUT, || is_reachable(1, 2) && is_reachable(3, 2));

    change_firewall(&cluster, "-I");
    wait_until("failed probes in both directions", DETECTION_TIME_MAX, || times_out(1, 2) && times_out(2, 1));
    assert!(is_reachable(1, 3));
    change_firewall(&cluster, "-D");
    wait_until("the end of the block", WAIT_TIMEOUT, || {
        is_reachable(1, 2) && is_reachable(3, 2) && db_status(&cluster, 3) == Some(200)
    });

    let loads = [3, 2].map(|machine| Load::start(cluster.target(machine, "db"), Rates::http_only()));
    cluster.testbed().partition(2, &[1], Direction::Both).unwrap();
    wait_until("n2 to be declared dead", WAIT_TIMEOUT, || node(&cluster, 2)["condition"] == "dead");
    cluster.deploy(1, &web("2")).assert_success();
    for load in loads {
        load.wait_for_responses(100);
        let tally = load.stop();
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }
    assert_eq!(db_status(&cluster, 1), Some(503));
    let mut diagnosis = DiagnosisChecker::default();
    diagnosis.check_broken(
        &cluster,
        "cut link",
        &[1],
        &[ExpectedCause::new("node-cut-off", "n2 leader").affecting("db")],
    );

    cluster.machine(2).pause(MachinePart::Orca).unwrap();
    wait_until("the frozen node to leave the tables", DETECTION_TIME_MAX, || {
        times_out(3, 2) && db_status(&cluster, 3) == Some(503)
    });
    diagnosis.check_broken(&cluster, "frozen node", &[1], &[ExpectedCause::unreachable_node(2).affecting("db")]);
    cluster.machine(2).resume(MachinePart::Orca).unwrap();
    wait_until("the database to return over the working link", WAIT_TIMEOUT, || db_status(&cluster, 3) == Some(200));

    cluster.testbed().heal(2).unwrap();
    wait_until("the database to return for the leader", WAIT_TIMEOUT, || db_status(&cluster, 1) == Some(200));
    diagnosis.check_healthy(&cluster, "after the cut link", &[1]);
    diagnosis.finish(&[]);
}
