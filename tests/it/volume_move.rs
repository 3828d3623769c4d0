//! Volumes that change their node: by a move, by a drain, and by a restore after the node was lost.

use std::fs;

use orca_test_bed::MachinePart;
use serde_json::Value;

use crate::support::{Cluster, RunningCommand, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

const VOLUME: &str = "volume = [{ name = \"data\", path = \"/data\" }]";

fn first_volume(cluster: &Cluster) -> Value {
    cluster.orca(1, &["volume", "ls", "--json"]).assert_success().json()["volumes"][0].clone()
}

/// The node, status and generation of the current copy, then of each retained one.
fn copies(cluster: &Cluster) -> Vec<String> {
    let volume = first_volume(cluster);
    let all = std::iter::once(&volume).chain(volume["retained"].as_array().into_iter().flatten());
    all.map(|copy| format!("{} {} {}", node_name(copy), copy["status"], copy["generation"]).replace('"', "")).collect()
}

fn node_name(copy: &Value) -> Value {
    if copy["node_removed"] == true { "removed".into() } else { copy["node"].clone() }
}

/// Runs a script in the directory of the current copy.
fn in_volume(cluster: &Cluster, machine: u8, script: &str) -> String {
    let name = first_volume(cluster)["location"]["docker"].as_str().unwrap().to_owned();
    let script = format!("set -e; cd \"/var/lib/docker/volumes/$1/_data\"; {script}");
    cluster.run(machine, &["sh", "-c", &script, "sh", &name]).assert_success().stdout
}

fn docker_list(cluster: &Cluster, machine: u8, list: &str) -> String {
    cluster.run(machine, &["docker", list, "ls", "--quiet"]).assert_success().stdout
}

fn wait_for_copies(cluster: &Cluster, expected: &[&str]) {
    wait_until(&format!("the copies {expected:?}"), WAIT_TIMEOUT, || copies(cluster) == expected);
}

#[test]
fn a_volume_keeps_its_data_through_moves_a_lost_node_and_its_return() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    cluster.orca(1, &["drain", "n2"]).assert_success();
    cluster.deploy(1, &container_toml("db", "1", VOLUME)).assert_success();
    wait_for_copies(&cluster, &["n1 ready 1"]);
    cluster
        .orca(1, &["volume", "move", "db", "--to", "n2", "-y"])
        .assert_exit_code(6)
        .assert_stderr_contains(&["n2 cannot take", "orca undrain n2"]);
    cluster.orca(1, &["volume", "rm", "data", "-y"]).assert_exit_code(6).assert_stderr_contains(&["in use by it/db"]);
    cluster.orca(1, &["undrain", "n2"]).assert_success();

    let describe = "stat -c '%n %a %u:%g %h %y' rows twin; sha256sum rows";
    in_volume(&cluster, 1, "head -c 3000000 /dev/urandom >rows; chown 70:71 rows; ln rows twin");
    let original = in_volume(&cluster, 1, describe);

    // A container that Orca does not manage could write after the final copy.
    let other = ["docker", "run", "--detach", "--name=other", "--volume=orca-it.data:/data", "orca-test/app:1"];
    cluster.run(1, &other).assert_success();
    cluster
        .orca(1, &["volume", "move", "db", "--to", "n2", "-y"])
        .assert_exit_code(1)
        .assert_stderr_contains(&["the container other still uses"]);
    cluster.run(1, &["docker", "rm", "--force", "other"]).assert_success();
    wait_for_copies(&cluster, &["n1 ready 1"]);
    assert_eq!(docker_list(&cluster, 2, "volume"), "", "the incomplete copy is deleted");

    cluster.orca(1, &["volume", "move", "it/data", "--node", "n2", "-y"]).assert_success();
    assert_eq!(copies(&cluster), ["n2 ready 2", "n1 superseded 1"]);
    assert_eq!(in_volume(&cluster, 2, describe), original);
    assert_eq!(
        (docker_list(&cluster, 1, "container").lines().count(), docker_list(&cluster, 2, "container").lines().count()),
        (0, 1)
    );

    // Moving the volume back does not reuse the superseded copy.
    in_volume(&cluster, 2, "echo newer >later");
    cluster
        .orca(1, &["drain", "n2", "--detach"])
        .assert_success()
        .assert_stderr_contains(&["it/data (it/db)", "--move-volumes"]);
    cluster.orca(1, &["drain", "n2"]).assert_exit_code(9).assert_stderr_contains(&["n2 still runs it/db"]);
    cluster.orca(1, &["drain", "n2", "--move-volumes"]).assert_success();
    assert_eq!(copies(&cluster), ["n1 ready 3", "n1 superseded 1", "n2 superseded 2"]);
    assert_eq!(in_volume(&cluster, 1, "cat later"), "newer\n");

    cluster
        .orca(1, &["volume", "rm", "data", "--retained"])
        .assert_exit_code(2)
        .assert_stderr_contains(&["orca-it.data on n2", "pass -y"]);
    cluster.orca(1, &["volume", "rm", "data", "--retained", "-y"]).assert_success();
    wait_for_copies(&cluster, &["n1 ready 3"]);
    assert_eq!(docker_list(&cluster, 2, "volume"), "");

    // Each node has its own directory, so the backup is made on n1, where it is restored later.
    let settings = cluster.machine(1).directory().join("orca/cluster.toml");
    fs::write(settings, "[backup]\nrepository = \"/var/backups/orca\"\n").unwrap();
    cluster.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/cluster.toml"]).assert_success();
    cluster.orca(1, &["backup", "create", "db"]).assert_success();
    cluster.orca(1, &["undrain", "n2"]).assert_success();
    cluster.orca(1, &["volume", "move", "db", "--to", "n2", "-y"]).assert_success();
    cluster.machine(2).kill(MachinePart::Machine).unwrap();
    let restore = ["backup", "restore", "db", "--node", "n1", "-y"];
    // The next step in the message depends on whether n2 has been declared dead yet.
    cluster.orca(1, &restore).assert_exit_code(6).assert_stderr_contains(&["n2, which is still a member", "--force"]);
    cluster.orca(1, &["node", "rm", "n2", "--force", "-y"]).assert_success();
    assert_eq!(copies(&cluster)[0], "removed lost 4");

    cluster.orca(1, &restore).assert_success();
    assert_eq!(copies(&cluster), ["n1 ready 5", "n1 superseded 3", "removed superseded 4"]);
    assert_eq!(in_volume(&cluster, 1, "cat later"), "newer\n");

    cluster.machine(2).restart().unwrap();
    wait_until("the removed node to remove its replica", WAIT_TIMEOUT, || remaining_containers(&cluster).is_empty());
    assert_eq!(docker_list(&cluster, 2, "volume"), "orca-it.data\n");
}

fn remaining_containers(cluster: &Cluster) -> String {
    cluster.run(2, &["docker", "ps", "--all", "--quiet"]).assert_success().stdout
}

#[test]
#[ignore = "full tier"]
fn a_clone_of_a_node_is_refused_and_reported() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    let copy = "mkdir /var/tmp/clone && cp -a /var/lib/orca/. /var/tmp/clone";
    cluster.run(2, &["sh", "-c", copy]).assert_success();
    let mut clone = cluster.machine(2).command("orca").unwrap();
    clone.args(["server", "--data-dir", "/var/tmp/clone", "--http", "127.0.0.1:8081", "--listen", "127.0.0.1:7880"]);
    let _clone = RunningCommand::start(clone, b"");
    wait_until("the event", WAIT_TIMEOUT, || cluster.orca(1, &["events"]).stdout.contains("is a clone of node n2"));
    wait_until("the marker", WAIT_TIMEOUT, || cluster.run(2, &["test", "-e", "/var/tmp/clone/node/cloned"]).code == 0);

    cluster.run(2, &["test", "!", "-e", "/var/lib/orca/node/cloned"]).assert_success();
    cluster.deploy(1, &container_toml("web", "1", "placement.node = \"n2\"")).assert_success();
}
