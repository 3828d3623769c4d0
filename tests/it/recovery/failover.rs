//! Writes continue on another server when the leader is cut off from its peers but not from the client.

use std::time::Duration;

use orca_test_bed::Direction;

use crate::support::{Cluster, requires_machines};

/// Below Raft's 5 s deadline for a read, with a margin for a busy machine. `bench/cluster.sh` measures the actual time.
const WRITE_TIME_MAX: Duration = Duration::from_secs(4);

#[test]
fn a_write_fails_over_from_a_partitioned_leader() {
    requires_machines!();
    let cluster = Cluster::start(3, 0);
    cluster.wait_for_voters(1, 3);
    let listing = cluster.json_on_host(&["nodes"]);
    let leader = listing["nodes"].as_array().unwrap().iter().find(|node| node["leads"] == true).unwrap();
    let leader = (1..=3).find(|number| leader["name"] == format!("n{number}")).unwrap();

    cluster.testbed().partition(leader, &[1, 2, 3], Direction::Both).unwrap();
    let write = cluster.orca_on_host(&["secrets", "set", "AFTER_CUT"], "value").assert_success();
    assert!(write.elapsed < WRITE_TIME_MAX, "the write took {:?}", write.elapsed);
    cluster.orca_on_host(&["secrets", "list"], "").assert_success().assert_stdout_contains(&["AFTER_CUT"]);
}
