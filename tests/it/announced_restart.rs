//! A node that is stopped on request tells the servers, which then wait for it longer than for one that has failed.

use orca_cluster::inventory::DEAD_AFTER;
use serde_json::Value;

use crate::support::{Node, PATIENCE, probe, wait_for, wait_until};

/// The status as the given server's leader sees it; nothing during an election.
fn status(node: &Node) -> Option<Value> {
    Some(node.orca(&["status", "--json"])).filter(|ran| ran.code == 0).map(|ran| ran.json())
}

fn replicas(node: &Node) -> Vec<(Value, Value)> {
    let status = node.status("web");
    status["replicas"]
        .as_array()
        .unwrap()
        .iter()
        .map(|replica| (replica["id"].clone(), replica["node"].clone()))
        .collect()
}

fn deaths(node: &Node) -> Vec<Value> {
    let events = node.json_lines(&["events"]);
    assert!(events.iter().any(|event| event["kind"] == "node_admitted"), "{events:?}");
    events.into_iter().filter(|event| event["kind"] == "node_dead").collect()
}

#[test]
fn a_leader_that_restarts_slowly_is_not_declared_dead_and_keeps_its_replica() {
    let first = Node::start();
    let (second, third) = (first.join("n2", &[]), first.join("n3", &[]));
    let mut nodes = [first, second, third];
    nodes[0].deploy(&probe("web", "replicas = 3")).succeeded();
    let before = replicas(&nodes[0]);
    let (leader, _) = wait_for("three voters", PATIENCE, || {
        let status = status(&nodes[0])?;
        let all = status["nodes"].as_array().unwrap();
        all.iter().position(|node| node["leads"] == true).filter(|_| all.iter().all(|node| node["votes"] == true))
    });
    let other = (leader + 1) % 3;

    let deaths_before = deaths(&nodes[other]);
    nodes[leader].terminate();
    // The new leader counts from the start of its term at the latest.
    let now = || status(&nodes[other])?["at"].as_u64();
    let until = wait_for("a new leader", PATIENCE, now).0 + DEAD_AFTER.as_millis() as u64 + 1_000;
    wait_until("a silence after which a failed node is dead", PATIENCE, || now() > Some(until));
    assert_eq!(nodes[other].json(&["nodes"])["nodes"][leader]["restarting"], true);
    nodes[leader].spawn();
    wait_until("all replicas to be ready", PATIENCE, || nodes[other].status("web")["ready"] == 3);

    assert_eq!(replicas(&nodes[other]), before);
    assert_eq!(deaths(&nodes[other]), deaths_before);
}
