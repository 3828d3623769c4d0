//! Several servers on this machine, each with its own ports: joining, consensus, replica spreading and failover.

use std::time::{Duration, Instant};

use crate::support::{Node, WAIT_TIMEOUT, probe_module_toml, wait_for, wait_until};

/// The product promises two seconds at the 95th percentile; a loaded machine gets more.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(15);

/// Three servers, all of them voters.
fn start_three_servers() -> [Node; 3] {
    let first = Node::start();
    let second = first.join("n2", &[]);
    let third = first.join("n3", &[]);
    wait_until("three voters", WAIT_TIMEOUT, || voter_count(&first) == 3);
    [first, second, third]
}

fn voter_count(node: &Node) -> usize {
    let nodes = node.json(&["nodes"]);
    nodes["nodes"].as_array().unwrap().iter().filter(|node| node["votes"] == true).count()
}

#[test]
fn three_servers_accept_commands_on_any_node_and_survive_the_loss_of_one() {
    let [mut first, second, third] = start_three_servers();
    // The leader handles the request, whichever server receives it.
    third.deploy(&probe_module_toml("web", "replicas = 3")).assert_success();
    for node in [&first, &second, &third] {
        let status = node.status("web");
        assert_eq!((&status["state"], &status["ready"]), (&"running".into(), &3.into()), "{status}");
        assert_eq!(node.api("GET", "/api/v1/services", "").status, 200);
    }

    let mut replica_nodes: Vec<_> =
        second.status("web")["replicas"].as_array().unwrap().iter().map(|replica| replica["node"].clone()).collect();
    replica_nodes.sort_by_key(ToString::to_string);
    replica_nodes.dedup();
    assert_eq!(replica_nodes.len(), 3, "one on each: {replica_nodes:?}");

    for node in [&first, &second, &third] {
        node.get_body("web", "/version");
    }

    // If followers exported zeros, a leader change would look like a sudden increase by the whole count.
    // During an election, possibly no server exports the counter.
    wait_until("exactly one server to export the counter", WAIT_TIMEOUT, || {
        [&first, &second, &third].into_iter().filter(|node| exports_request_counter(node)).count() == 1
    });

    let killed = Instant::now();
    first.kill9();
    let (_, waited) = wait_for("a change after the leader was killed", FAILOVER_TIME_MAX, || {
        second.orca(&["scale", &second.qualified_name("web"), "4", "--detach"]).code.eq(&0).then_some(())
    });
    eprintln!("writes again after {:?} ({:?})", killed.elapsed(), waited);
    wait_until("four replicas on the other two", WAIT_TIMEOUT, || {
        let status = third.status("web");
        status["ready"] == 4
    });

    first.spawn();
    wait_until("the first to be back", WAIT_TIMEOUT, || {
        first.is_healthy() && first.status("web")["ready"] == 4 && voter_count(&third) == 3
    });
}

fn exports_request_counter(node: &Node) -> bool {
    node.api("GET", "/metrics", "").body.contains("\norca_requests_total{")
}
