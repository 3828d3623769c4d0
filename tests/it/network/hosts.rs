//! Tests container traffic between two nodes on hosts whose packet filters differ.

use std::path::Path;
use std::thread;

use orca_test_bed::{Init, MachinePart};

use crate::scenario;
use crate::support::Cluster;

/// The directory with the unpacked Debian packages of Docker and containerd.
const DOCKER_ROOT_VARIABLE: &str = "ORCA_TEST_DOCKER_ROOT";
const DOCKER_PROGRAMS: [&str; 4] =
    ["usr/sbin/dockerd", "usr/sbin/docker-proxy", "usr/bin/containerd", "usr/bin/containerd-shim-runc-v2"];

/// From version 28, Docker drops packets for a container that do not arrive on its bridge.
#[test]
fn the_tunnel_works_with_docker_28() {
    scenario::run(&create_machines_with_docker_28(2));
}

pub(super) fn create_machines_with_docker_28(count: u8) -> Cluster {
    let packages = std::env::var(DOCKER_ROOT_VARIABLE).expect("`cargo xtask long network` sets the variable");
    let machines = Cluster::create_machines(count, Init::Systemd);
    thread::scope(|scope| {
        for machine in machines.testbed().machines() {
            let packages = Path::new(&packages);
            scope.spawn(move || {
                machine.run("systemctl", &["stop", "docker.socket", "docker", "containerd"]).unwrap();
                // A new boot has none of the old engine's firewall rules.
                machine.kill(MachinePart::Machine).unwrap();
                for program in DOCKER_PROGRAMS {
                    machine.replace_file(program, &packages.join(program)).unwrap();
                }
                machine.boot().unwrap();
                let version = machine.run("docker", &["version", "--format", "{{.Server.Version}}"]).unwrap();
                eprintln!("{} has Docker {}", machine.name(), version.trim());
                assert!(version.split('.').next().unwrap().parse::<u32>().unwrap() >= 28, "{version}");
            });
        }
    });
    machines
}

#[test]
fn the_tunnel_works_behind_ufw_with_the_suggested_rules() {
    let machines = Cluster::create_machines(2, Init::Systemd);
    for node in [1, 2] {
        machines.run(node, &["ufw", "--force", "enable"]).assert_success();
        machines.run(node, &["ufw", "status", "verbose"]).assert_success().assert_stdout_contains(&["deny (incoming)"]);
    }

    // The second machine needs its rules before it joins, and both have the same ports.
    let rules = missing_firewall_rules(&machines, 1);
    eprintln!("rules: {rules:#?}");
    for node in [1, 2] {
        machines.run(node, &["sh", "-ec", &rules.join("\n")]).assert_success();
    }

    scenario::run(&machines);
    // The scenario leaves the second machine switched off.
    assert_eq!(missing_firewall_rules(&machines, 1), Vec::<String>::new());
}

fn missing_firewall_rules(machines: &Cluster, node: u8) -> Vec<String> {
    let report = machines.orca(node, &["install-service", "--json"]).assert_success().json();
    serde_json::from_value(report["firewall_missing"].clone()).unwrap()
}
