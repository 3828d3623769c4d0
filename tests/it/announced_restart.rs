//! A node that is stopped on request notifies the servers, which then wait for it longer than for a failed node.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use orca_cluster::inventory::DEAD_AFTER;
use serde_json::Value;

use crate::support::{Node, WAIT_TIMEOUT, probe_module_toml, signal, wait_for, wait_until};

/// The status as the given server's leader sees it; nothing during an election.
fn status(node: &Node) -> Option<Value> {
    Some(node.orca(&["status", "--json"])).filter(|output| output.code == 0).map(|output| output.json())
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

fn node_dead_events(node: &Node) -> Vec<Value> {
    let events = node.json_lines(&["events"]);
    assert!(events.iter().any(|event| event["kind"] == "node_admitted"), "{events:?}");
    events.into_iter().filter(|event| event["kind"] == "node_dead").collect()
}

#[test]
#[ignore = "full tier"]
fn a_leader_that_restarts_slowly_is_not_declared_dead_and_keeps_its_replica() {
    let first = Node::start();
    let second = first.join("n2", &[]);
    let third = first.join("n3", &[]);
    let mut nodes = [first, second, third];
    nodes[0].deploy(&probe_module_toml("web", "replicas = 3")).assert_success();
    let before = replicas(&nodes[0]);
    let (leader, _) = wait_for("three voters", WAIT_TIMEOUT, || {
        let status = status(&nodes[0])?;
        let all = status["nodes"].as_array().unwrap();
        all.iter().position(|node| node["leads"] == true).filter(|_| all.iter().all(|node| node["votes"] == true))
    });
    let other = (leader + 1) % 3;

    let deaths_before = node_dead_events(&nodes[other]);
    nodes[leader].terminate();
    // The new leader measures the node's silence from the start of its term at the latest.
    let until = wait_for("a new leader", WAIT_TIMEOUT, || cluster_time_ms(&nodes[other])).0
        + DEAD_AFTER.as_millis() as u64
        + 1_000;
    wait_until("the time after which a failed node is declared dead", WAIT_TIMEOUT, || {
        cluster_time_ms(&nodes[other]) > Some(until)
    });
    assert_eq!(nodes[other].json(&["nodes"])["nodes"][leader]["restarting"], true);
    nodes[leader].spawn();
    wait_until("all replicas to be ready", WAIT_TIMEOUT, || nodes[other].status("web")["ready"] == 3);

    assert_eq!(replicas(&nodes[other]), before);
    assert_eq!(node_dead_events(&nodes[other]), deaths_before);
}

/// The leader's clock, or `None` during an election.
fn cluster_time_ms(node: &Node) -> Option<u64> {
    status(node)?["at"].as_u64()
}

/// A stopping node's last requests may depend on connections from other nodes, for example when an application there
/// reconnects to a database on this node.
#[test]
#[ignore = "full tier"]
fn a_stopping_node_accepts_other_nodes_until_its_last_requests_have_finished() {
    /// A stopping server waits only for recent requests. Sending one this often ensures that there is always one.
    const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
    let first = Node::start();
    let second = first.join("n2", &[]);
    first.deploy(&probe_module_toml("web", "[service.placement]\nnode = \"n1\"")).assert_success();
    wait_until("a route through n2", WAIT_TIMEOUT, || {
        second.get("web", "/").is_ok_and(|response| response.status == 200)
    });

    let mut requests = vec![send_slow_request(TcpStream::connect(first.proxy_address()).unwrap())];
    signal(first.pid(), "TERM");
    wait_until("the listener to close", WAIT_TIMEOUT, || {
        let Ok(client) = TcpStream::connect(first.proxy_address()) else { return true };
        if requests.last().is_some_and(|(_, sent)| sent.elapsed() >= REQUEST_INTERVAL) {
            requests.push(send_slow_request(client));
        }
        false
    });
    assert_eq!(second.get_body("web", "/"), "probe\n");
}

/// Sends a request that takes 25 seconds, and returns the connection and the time of sending.
fn send_slow_request(mut client: TcpStream) -> (TcpStream, Instant) {
    // The listener may have closed since the connection was accepted.
    let _ = client.write_all(b"GET /sleep?25000 HTTP/1.1\r\nHost: web.test\r\n\r\n");
    (client, Instant::now())
}
