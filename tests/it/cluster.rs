//! Behaviour that only several machines can show.

use orca_test_bed::Init;

use crate::support::{Cluster, Load, Rates, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

#[test]
#[ignore = "full tier"]
fn systemd_starts_an_installed_server_and_restarts_it_after_a_kill() {
    requires_machines!();
    let machines = Cluster::create_machines(1, Init::Systemd);
    machines.run(1, &["sh", "-c", "orca install-service && systemctl start orca"]).assert_success();
    machines.deploy(1, &container_toml("web", "1", "expose = [\"7000:8080/tcp\"]")).assert_success();
    let ports = machines.orca(1, &["dataplane"]).assert_success().stdout;
    assert!(ports.contains("balances and drops in the kernel"), "{ports}");

    // Repeating the command changes nothing.
    let again = machines.orca(1, &["install-service"]).assert_success();
    assert!(again.stderr.contains("nothing has changed"), "{again}");

    let load = Load::start(machines.target(1, "web"), Rates::across_nodes());
    load.wait_for_responses(100);
    let before = running_container_ids(&machines);
    machines.run(1, &["systemctl", "kill", "--signal=KILL", "orca"]).assert_success();
    wait_until("a start after a kill", WAIT_TIMEOUT, || {
        restart_count(&machines) == 1 && machines.machine(1).is_healthy()
    });
    drop(load);
    assert_eq!(running_container_ids(&machines), before, "the containers keep running");
}

fn restart_count(machines: &Cluster) -> u32 {
    let shown = machines.run(1, &["systemctl", "show", "--value", "--property=NRestarts", "orca"]).assert_success();
    shown.stdout.trim().parse::<u32>().unwrap()
}

fn running_container_ids(machines: &Cluster) -> String {
    machines.run(1, &["docker", "ps", "--quiet"]).assert_success().stdout
}
