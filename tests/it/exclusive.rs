//! A service with `exclusive = true` on real Docker engines.

use orca_test_bed::Direction;

use crate::support::{Cluster, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

/// A replica that needs two seconds to stop, so that a successor that starts too early overlaps it.
const SLOW_STOP: &str = "env.IGNORE_SIGTERM = \"1\"\ndeploy.stop_grace_secs = 2";

fn bot(version: &str, is_exclusive: bool) -> String {
    container_toml("bot", version, &format!("exclusive = {is_exclusive}\n{SLOW_STOP}"))
}

/// The number of running containers on n1 and n2.
fn running(cluster: &Cluster) -> [usize; 2] {
    [1, 2].map(|machine| cluster.shell(machine, "docker ps --quiet").lines().count())
}

/// The starts and exits of containers that the engines have recorded, in the order of the machines' common clock.
fn starts_and_exits(cluster: &Cluster) -> Vec<String> {
    let script = "docker events --since 1 --until $(date +%s.%N) --filter event=start --filter event=die \
                  --format '{{.TimeNano}} {{.Action}}'";
    let mut events = Vec::new();
    for machine in [1, 2] {
        events.extend(cluster.shell(machine, script).lines().map(|line| format!("{line} n{machine}")));
    }
    events.sort();
    events.iter().map(|event| event.split_once(' ').unwrap().1.to_owned()).collect()
}

fn wait_for_advice_to_remove_n2(cluster: &Cluster) {
    wait_until("n2 to be declared dead", WAIT_TIMEOUT, || {
        cluster.orca(1, &["nodes", "--json"]).json()["nodes"][1]["condition"] == "dead"
    });
    wait_until("the advice", WAIT_TIMEOUT, || {
        cluster.orca(1, &["why", "it/bot"]).stdout.contains("orca node rm n2 --force")
    });
}

#[test]
#[ignore = "full tier"]
fn an_exclusive_service_never_has_two_running_containers() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    let partition = || cluster.testbed().partition(2, &[1], Direction::Both).unwrap();
    let wait_until_ready = || cluster.deploy(1, &bot("2", true)).assert_success();

    // A service without the key is removed during a partition, and leaves its container on n2.
    cluster.orca(1, &["drain", "n1"]).assert_success();
    cluster.deploy(1, &bot("1", false)).assert_success();
    cluster.orca(1, &["undrain", "n1"]).assert_success();
    partition();
    cluster.orca(1, &["down", "it", "-y"]).assert_success();
    cluster.deploy_detached(1, &bot("2", true)).assert_success();
    wait_for_advice_to_remove_n2(&cluster);
    assert_eq!(running(&cluster), [0, 1]);
    cluster.testbed().heal(2).unwrap();
    wait_until_ready();

    // A drain moves the replica to n2, where a deploy replaces it.
    cluster.orca(1, &["drain", "n1"]).assert_success();
    cluster.deploy(1, &bot("1", true)).assert_success();
    cluster.orca(1, &["undrain", "n1"]).assert_success();

    // Neither the partition nor a deploy during it starts a replica on n1.
    partition();
    wait_for_advice_to_remove_n2(&cluster);
    cluster.deploy_detached(1, &bot("2", true)).assert_success();
    wait_until("the prepared successor", WAIT_TIMEOUT, || !cluster.shell(1, "docker ps --all --quiet").is_empty());
    assert_eq!(running(&cluster), [0, 1]);
    cluster.testbed().heal(2).unwrap();
    wait_until_ready();

    assert_eq!(
        starts_and_exits(&cluster).join(", "),
        "start n2, die n2, start n1, die n1, start n2, die n2, start n2, die n2, start n1"
    );
}
